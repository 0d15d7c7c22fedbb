//! Names the conditions of a source file, and recognizes those that belong to assertions or logging.

use std::ops::Range;

use anyhow::{Context, Result};
use syn::spanned::Spanned;
use syn::visit::{self, Visit};
use syn::{Arm, Block, Expr, ExprIf, Ident, ImplItemFn, ItemFn, Local, Macro, Stmt, TraitItemFn};

use crate::place::{Place, Position};

/// Macros that assert or log, besides those with `assert` in their names.
const DIAGNOSTICS: [&str; 7] = ["panic", "unreachable", "trace", "debug", "info", "warn", "error"];

/// A source file. Ranges are in bytes.
#[derive(Default)]
pub struct Source {
    text: String,
    functions: Vec<(Range<usize>, String)>,
    diagnostics: Vec<Range<usize>>,
}

impl Source {
    pub fn parse(text: String) -> Result<Source> {
        let file = syn::parse_file(&text)?;
        let mut source = Source { text, ..Source::default() };
        source.visit_file(&file);
        Ok(source)
    }

    /// Returns the function and the text of a condition, or `None` if it does not count.
    pub fn name(&self, place: &Place) -> Result<Option<String>> {
        let start = self.offset(place.start);
        let text = self.text.get(start..self.offset(place.end));
        let text =
            text.with_context(|| format!("{} has changed since the build; build again", place.file))?;
        if self.diagnostics.iter().any(|range| range.contains(&start)) {
            return Ok(None);
        }
        let function = self.functions.iter().rfind(|(range, _)| range.contains(&start));
        let function = function.map_or("a macro", |(_, name)| name);
        Ok(Some(format!("{function}: {}", Vec::from_iter(text.split_whitespace()).join(" "))))
    }

    fn offset(&self, position: Position) -> usize {
        let before: usize = self.text.split_inclusive('\n').take(position.line - 1).map(str::len).sum();
        before + position.column - 1
    }

    fn add_function(&mut self, name: &Ident, item: &impl Spanned) {
        let name = name.to_string();
        if name.starts_with("assert_") {
            self.diagnostics.push(item.span().byte_range());
        }
        self.functions.push((item.span().byte_range(), name));
    }
}

impl Visit<'_> for Source {
    fn visit_item_fn(&mut self, item: &ItemFn) {
        self.add_function(&item.sig.ident, item);
        visit::visit_item_fn(self, item);
    }

    fn visit_impl_item_fn(&mut self, item: &ImplItemFn) {
        self.add_function(&item.sig.ident, item);
        visit::visit_impl_item_fn(self, item);
    }

    fn visit_trait_item_fn(&mut self, item: &TraitItemFn) {
        self.add_function(&item.sig.ident, item);
        visit::visit_trait_item_fn(self, item);
    }

    fn visit_macro(&mut self, call: &Macro) {
        if is_diagnostic_macro(call) {
            self.diagnostics.push(call.span().byte_range());
        }
    }

    fn visit_expr_if(&mut self, branch: &ExprIf) {
        if is_diagnostic_if(branch) {
            self.diagnostics.push(branch.span().byte_range());
        }
        visit::visit_expr_if(self, branch);
    }

    fn visit_local(&mut self, local: &Local) {
        let otherwise = local.init.as_ref().and_then(|init| init.diverge.as_ref());
        if otherwise.is_some_and(|(_, otherwise)| is_diagnostic(otherwise)) {
            self.diagnostics.push(local.pat.span().byte_range());
        }
        visit::visit_local(self, local);
    }

    fn visit_arm(&mut self, arm: &Arm) {
        // A guard that leads to logging also decides that the later arms are skipped, so it counts.
        if matches!(&*arm.body, Expr::Macro(call) if call.mac.path.is_ident("unreachable")) {
            self.diagnostics.push(arm.span().byte_range());
        }
        visit::visit_arm(self, arm);
    }
}

fn is_diagnostic_macro(call: &Macro) -> bool {
    let name = call.path.segments.last().map(|last| last.ident.to_string()).unwrap_or_default();
    name.contains("assert") || DIAGNOSTICS.contains(&name.as_str())
}

/// Checks that an expression only asserts or logs.
fn is_diagnostic(expression: &Expr) -> bool {
    match expression {
        Expr::Macro(call) => is_diagnostic_macro(&call.mac),
        Expr::MethodCall(call) => call.method.to_string().starts_with("assert_"),
        Expr::Block(block) => is_diagnostic_block(&block.block),
        Expr::If(branch) => is_diagnostic_if(branch),
        _ => false,
    }
}

fn is_diagnostic_if(branch: &ExprIf) -> bool {
    is_diagnostic_block(&branch.then_branch)
        && branch.else_branch.as_ref().is_none_or(|(_, otherwise)| is_diagnostic(otherwise))
}

fn is_diagnostic_block(block: &Block) -> bool {
    !block.stmts.is_empty()
        && block.stmts.iter().all(|statement| match statement {
            Stmt::Macro(call) => is_diagnostic_macro(&call.mac),
            Stmt::Expr(expression, _) => is_diagnostic(expression),
            Stmt::Local(_) | Stmt::Item(_) => false,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the name of the condition `it` in a function of one line.
    fn name_in(line: &str) -> Option<String> {
        let start = Position { line: 2, column: line.find("it").unwrap() + 1 };
        let place = Place { file: String::new(), start, end: Position { column: start.column + 2, ..start } };
        Source::parse(format!("// § 5\n{line}")).unwrap().name(&place).unwrap()
    }

    #[test]
    fn assertions_and_logging_do_not_count() {
        for line in [
            "fn f() { debug_assert!(a || it); }",
            "fn f() { if it { tracing::warn!(\"late\"); } }",
            "fn f() { let it = a else { unreachable!() }; }",
            "fn assert_invariants() { if it { return; } }",
        ] {
            assert_eq!(name_in(line), None, "{line}");
        }
    }

    #[test]
    fn condition_with_another_effect_counts() {
        for line in [
            "fn f() { if it { warn!(\"late\"); return; } }",
            "fn f() { if it { warn!(\"late\") } else { g() } }",
            "fn f() { let a = g(\"§\", it && b) else { unreachable!() }; }",
        ] {
            assert_eq!(name_in(line).as_deref(), Some("f: it"), "{line}");
        }
    }
}
