//! Compiles all mutants of a file into one program (*mutant schemata*). An environment variable selects one of them at runtime.
//!
//! A function with mutants gets one more body for each of them:
//!
//! ```text
//! fn vote(&mut self) -> bool {          fn vote(&mut self) -> bool {
//!     self.term > 0                         { static MUTANT: …; match *MUTANT {
//! }                                             Some(0) => { true }
//!                                               _ => { self.term > 0 }
//!                                           } }
//!                                       }
//! ```
//!
//! So one build suffices for all mutants. A body cannot be duplicated in a `const` function, or in one that returns an
//! `impl Trait`. In the latter, a mutant can still replace an expression: then only that expression is duplicated.

use core::ops::Range;
use std::collections::BTreeMap;

use proc_macro2::{Delimiter, TokenStream, TokenTree};

use super::list::Mutant;

/// Environment variable that selects a mutant by its ID. Without it, the program has no mutant.
pub const MUTANT_VARIABLE: &str = "RIVVEN_MUTANT";

/// A function body or an expression that gets one copy for each of its mutants.
struct MutatedBody<'a> {
    /// Its byte range in the original source.
    range: Range<usize>,
    mutants: Vec<&'a Mutant>,
}

/// Returns the text of a file with these mutants in it. Fails if one does not apply, or cannot be selected at runtime.
pub fn join_mutants(source: &str, mutants: &[&Mutant]) -> Result<String, String> {
    let mut bodies_by_start: BTreeMap<usize, MutatedBody<'_>> = BTreeMap::new();
    for mutant in mutants {
        let replaced_range = mutant.replaced_range_in(source)?;
        let file = mutant.file.display();
        let tokens: TokenStream = source.parse().map_err(|error| format!("{file} is not Rust: {error}"))?;
        let replaces_expression = mutant.expression;
        let range = match enclosing_function_body(tokens, &replaced_range) {
            Some(body_range) => body_range,
            None if replaces_expression => replaced_range,
            None => {
                return Err(format!(
                    "mutant {} cannot be selected at runtime; move it into an ordinary function",
                    mutant.id
                ));
            }
        };
        let body = bodies_by_start.entry(range.start).or_insert(MutatedBody { range, mutants: Vec::new() });
        body.mutants.push(mutant);
    }
    let mut joined_source = String::new();
    // Byte offset in `source` of the text that is not copied yet.
    let mut copied_until = 0;
    for body in bodies_by_start.into_values() {
        joined_source += &source[copied_until..body.range.start];
        joined_source += &selecting_block(source, &body)?;
        copied_until = body.range.end;
    }
    Ok(joined_source + &source[copied_until..])
}

/// Returns the block that replaces a body: a `match` with one arm for each mutant, and one for the original.
fn selecting_block(source: &str, body: &MutatedBody<'_>) -> Result<String, String> {
    let ids: Vec<&str> = body.mutants.iter().map(|mutant| mutant.id.as_str()).collect();
    // The generated `MUTANT` is the index in `ids` of the selected mutant, if it belongs to this body.
    let mut block =
        "{ static MUTANT: std::sync::LazyLock<Option<usize>> = std::sync::LazyLock::new(|| {\n".to_owned();
    block += &format!(
        "let id = std::env::var({MUTANT_VARIABLE:?}).ok()?; {ids:?}.iter().position(|it| id == *it) }});\n"
    );
    block += "match *MUTANT {\n";
    for (index, mutant) in body.mutants.iter().enumerate() {
        let replaced_range = mutant.replaced_range_in(source)?;
        let prefix = &source[body.range.start..replaced_range.start];
        let suffix = &source[replaced_range.end..body.range.end];
        block += &format!("#[allow(warnings)] Some({index}) => {prefix}{}{suffix},\n", mutant.replace);
    }
    block += &format!("_ => {}\n}} }}", &source[body.range.clone()]);
    Ok(block)
}

/// Returns the byte range of the body of the outermost function around `replaced_range`, with its braces.
///
/// Returns `None` if there is no such function, or if its body cannot be duplicated.
fn enclosing_function_body(tokens: TokenStream, replaced_range: &Range<usize>) -> Option<Range<usize>> {
    // Both flags describe the current item, which ends with a semicolon or a block.
    let mut is_function = false;
    let mut cannot_duplicate_body = false;
    for token in tokens {
        match token {
            TokenTree::Ident(identifier) if identifier == "fn" => is_function = true,
            TokenTree::Ident(identifier) if identifier == "const" => cannot_duplicate_body = true,
            // The parameters are a nested group of tokens, so an `impl` after `fn` belongs to the return type.
            TokenTree::Ident(identifier) if identifier == "impl" && is_function => {
                cannot_duplicate_body = true
            }
            TokenTree::Punct(punct) if punct.as_char() == ';' => {
                is_function = false;
                cannot_duplicate_body = false;
            }
            TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => {
                let body = group.span().byte_range();
                let contains_replacement = body.start < replaced_range.start && replaced_range.end < body.end;
                if contains_replacement {
                    if !is_function {
                        // This is a module or an `impl` block.
                        return enclosing_function_body(group.stream(), replaced_range);
                    }
                    return if cannot_duplicate_body { None } else { Some(body) };
                }
                is_function = false;
                cannot_duplicate_body = false;
            }
            TokenTree::Group(_) | TokenTree::Ident(_) | TokenTree::Punct(_) | TokenTree::Literal(_) => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "
        const LIMIT: u32 = 71;
        impl Counter {
            /// Adds é.
            pub fn add(&mut self, all: impl Iterator<Item = u32>) -> u32 { let one = '}'; self.sum + 72 }
            const fn fixed() -> u32 { 73 }
            fn all(&self) -> impl Iterator<Item = u32> { [74].into_iter() }
        }
        mod inner { fn last() -> u32 { fn within() -> u32 { 75 } within() + 76 } }
    ";

    fn mutant(find: &str) -> Mutant {
        Mutant {
            id: format!("not-{find}"),
            find: find.to_owned(),
            replace: "9".to_owned(),
            ..Mutant::default()
        }
    }

    #[test]
    fn function_gets_one_body_per_mutant_and_keeps_the_original() {
        let source = join_mutants(TEXT, &[&mutant("72"), &mutant("75"), &mutant("76")]).unwrap();
        assert!(
            source.contains(
                "(0) => { let one = '}'; self.sum + 9 },\n_ => { let one = '}'; self.sum + 72 }\n} }"
            )
        );
        assert!(source.contains(r#"["not-75", "not-76"]"#));
        assert!(source.contains("(0) => { fn within() -> u32 { 9 } within() + 76 }"));
        assert!(source.contains("(1) => { fn within() -> u32 { 75 } within() + 9 }"));
        assert_eq!(source.matches(MUTANT_VARIABLE).count(), 2, "each function selects once");
        assert!(source.parse::<TokenStream>().is_ok());
    }

    #[test]
    fn expression_is_selected_in_a_function_that_cannot_have_several_bodies() {
        let source = join_mutants(TEXT, &[&Mutant { expression: true, ..mutant("74") }]).unwrap();
        assert!(source.contains("(0) => 9,\n_ => 74\n} }].into_iter()"), "{source}");
    }

    #[test]
    fn mutant_that_cannot_be_selected_at_runtime_is_an_error() {
        for find in ["71", "73", "74"] {
            assert!(join_mutants(TEXT, &[&mutant(find)]).unwrap_err().contains("at runtime"), "{find}");
        }
    }
}
