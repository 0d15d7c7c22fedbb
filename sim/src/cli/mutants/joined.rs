//! Puts all mutants of a file into it at once. Each process selects one of them by a variable of its environment.
//!
//! A function with mutants gets one more body for each of them:
//!
//! ```text
//! fn vote(&mut self) -> bool {          fn vote(&mut self) -> bool {
//!     self.term > 0                         { static MUTANT: …; match *MUTANT {
//! }                                             7 => { true }
//!                                               _ => { self.term > 0 }
//!                                           } }
//!                                       }
//! ```
//!
//! So the whole list needs one build. Mutants outside of functions are left out, and so are those in functions that
//! cannot have several bodies: `const` functions, and those that return an `impl Trait`. In the latter, a mutant that
//! replaces an expression is selected in its place.

use core::ops::Range;

use proc_macro2::{Delimiter, TokenStream, TokenTree};
use rivven_cluster::sorted_map::SortedMap;

/// Variable that selects a mutant by its number. Without it, the program has no mutant.
pub const VARIABLE: &str = "RIVVEN_MUTANT";

/// A change of a file.
pub struct Change<'a> {
    /// Number that selects the mutant, from 1.
    pub number: usize,
    /// Position of the replaced text.
    pub range: Range<usize>,
    pub replace: &'a str,
    /// Whether it replaces an expression by one of the same type.
    pub is_expression: bool,
}

/// Returns the text with all changes that can be selected at runtime, and the numbers of the others.
pub fn join(text: &str, changes: &[Change<'_>]) -> Result<(String, Vec<usize>), String> {
    let tokens: TokenStream = text.parse().map_err(|error| format!("this is not Rust: {error}"))?;
    let mut bodies: SortedMap<usize, (Range<usize>, Vec<&Change<'_>>)> = SortedMap::new();
    let mut left_out = Vec::new();
    for change in changes {
        let expression = change.is_expression.then(|| change.range.clone());
        match body_around(tokens.clone(), &change.range).or(expression) {
            Some(body) => bodies.entry(body.start).or_insert((body, Vec::new())).1.push(change),
            None => left_out.push(change.number),
        }
    }
    let (mut joined, mut copied) = (String::new(), 0);
    for (body, changes) in bodies.into_values() {
        joined += &text[copied..body.start];
        joined += "{ static MUTANT: std::sync::LazyLock<usize> = std::sync::LazyLock::new(|| ";
        joined += &format!("std::env::var({VARIABLE:?}).map_or(0, |number| number.parse().unwrap_or(0)));\n");
        joined += "match *MUTANT {\n";
        for Change { number, range, replace, .. } in changes {
            let (before, after) = (&text[body.start..range.start], &text[range.end..body.end]);
            joined += &format!("{number} => {before}{replace}{after},\n");
        }
        joined += &format!("_ => {}\n}} }}", &text[body.clone()]);
        copied = body.end;
    }
    joined += &text[copied..];
    Ok((joined, left_out))
}

/// Returns the position of the body of the outermost function around `range`, with its braces. `None` if there is none, or
/// if it cannot have several bodies.
fn body_around(tokens: TokenStream, range: &Range<usize>) -> Option<Range<usize>> {
    let (mut is_function, mut is_single) = (false, false);
    for token in tokens {
        match token {
            TokenTree::Ident(word) if word == "fn" => is_function = true,
            // The arguments are a group of their own, so an `impl` after `fn` belongs to the returned type.
            TokenTree::Ident(word) if word == "const" || (word == "impl" && is_function) => is_single = true,
            TokenTree::Punct(mark) if mark.as_char() == ';' => {
                is_function = false;
                is_single = false;
            }
            TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => {
                let body = group.span().byte_range();
                if body.start < range.start && range.end < body.end {
                    return match (is_function, is_single) {
                        (true, true) => None,
                        (true, false) => Some(body),
                        (false, _) => body_around(group.stream(), range),
                    };
                }
                is_function = false;
                is_single = false;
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

    fn change(number: usize) -> Change<'static> {
        let start = TEXT.find(&format!("7{number}")).unwrap();
        Change { number, range: start..start + 2, replace: "9", is_expression: false }
    }

    #[test]
    fn function_gets_one_body_per_mutant_and_keeps_the_original() {
        let (text, left_out) = join(TEXT, &[change(2), change(5), change(6)]).unwrap();
        assert!(left_out.is_empty());
        assert!(
            text.contains(
                "2 => { let one = '}'; self.sum + 9 },\n_ => { let one = '}'; self.sum + 72 }\n} }"
            )
        );
        assert!(text.contains("5 => { fn within() -> u32 { 9 } within() + 76 }"));
        assert!(text.contains("6 => { fn within() -> u32 { 75 } within() + 9 }"));
        assert_eq!(text.matches(VARIABLE).count(), 2, "each function selects once");
        assert!(text.parse::<TokenStream>().is_ok());
    }

    #[test]
    fn expression_is_selected_in_a_function_that_cannot_have_several_bodies() {
        let (text, left_out) = join(TEXT, &[Change { is_expression: true, ..change(4) }]).unwrap();
        assert!(left_out.is_empty());
        assert!(text.contains("4 => 9,\n_ => 74\n} }].into_iter()"), "{text}");
    }

    #[test]
    fn mutants_that_cannot_be_selected_at_runtime_are_skipped() {
        let (text, left_out) = join(TEXT, &[change(1), change(3), change(4)]).unwrap();
        assert_eq!(left_out, [1, 3, 4]);
        assert_eq!(text, TEXT);
    }
}
