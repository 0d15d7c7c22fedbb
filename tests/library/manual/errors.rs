//! Checks that the manual explains the errors of applications, and the messages and alerts of operators.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;

use crate::pages::{assert_none, files, read, root, words};

/// The types whose variants differ in whether a call took effect, so that one remedy cannot cover them.
const LISTED_BY_VARIANT: [&str; 8] = [
    "ClientError",
    "ConsumeFailure",
    "GroupFailure",
    "PartitionError",
    "PartitionRequestError",
    "ProduceFailure",
    "Rejection",
    "kv::Refusal",
];

/// The library's code without comments and tests, by file.
type Sources = BTreeMap<PathBuf, String>;

#[test]
fn errors_page_has_every_error_that_reaches_an_application() {
    assert_none(&check_errors(&read(&root().join("docs/develop/errors.md")), &sources()));
}

#[test]
fn error_that_the_page_lacks_is_detected() {
    let page = read(&root().join("docs/develop/errors.md"));
    let sources = sources();
    for name in ["`NotFree`", "`Ended`", "`SessionFull`", "`TokenError`", "`ChangeError`", "## `Rejection`"] {
        assert!(!check_errors(&page.replace(name, ""), &sources).is_empty(), "{name}");
    }
    let mut extended = sources;
    extended
        .insert(root().join("src/quic/new.rs"), "pub async fn call() -> Result<(), NewError> {}".to_owned());
    assert_eq!(check_errors(&page, &extended), ["errors.md lacks the type NewError"]);
}

#[test]
fn troubleshooting_quotes_only_messages_that_the_code_has() {
    let page = read(&root().join("docs/operate/troubleshooting.md"));
    let quotations: Vec<&str> =
        first_cells(&page).flat_map(|cell| cell.split('"').skip(1).step_by(2)).collect();
    assert!(quotations.len() > 30, "the messages were not found");
    let sources = sources();
    let unknown =
        quotations.iter().filter(|quotation| sources.values().all(|code| !code.contains(*quotation)));
    assert_none(&unknown.map(|quotation| format!("no message says {quotation:?}")).collect::<Vec<_>>());
}

#[test]
fn monitoring_page_lists_exactly_the_alerts() {
    let output =
        Command::new(env!("CARGO_BIN_EXE_rivven-cluster")).args(["monitoring", "alerts"]).output().unwrap();
    let rules = String::from_utf8(output.stdout).unwrap();
    let alerts: BTreeSet<&str> =
        rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: ")).collect();
    let page = read(&root().join("docs/operate/monitoring.md"));
    assert_eq!(words(&page).filter(|word| word.starts_with("Rivven")).collect::<BTreeSet<_>>(), alerts);
}

/// Returns what the page of errors lacks, or has in excess.
///
/// It must name each type that a public function of a node or a client returns. A type with a section of its own needs a row for
/// each variant, and the page must also name the errors that those wrap.
fn check_errors(page: &str, sources: &Sources) -> Vec<String> {
    let sections: BTreeMap<&str, &str> =
        page.split("\n## ").filter_map(|section| section.strip_prefix('`')?.split_once('`')).collect();
    let mut complaints = Vec::new();
    let mut types = returned_errors(sources);
    for name in sections.keys().copied().chain(LISTED_BY_VARIANT).collect::<BTreeSet<_>>() {
        let body = enum_body(name, sources);
        let declarations = body
            .lines()
            .filter_map(|line| line.strip_prefix("    "))
            .filter(|line| line.starts_with(char::is_uppercase));
        let variants: BTreeSet<&str> = declarations.filter_map(|line| words(line).next()).collect();
        let listed: BTreeSet<&str> = names_in_rows(sections.get(name).unwrap_or(&"")).collect();
        complaints
            .extend(variants.difference(&listed).map(|variant| format!("errors.md lacks {name}::{variant}")));
        complaints
            .extend(listed.difference(&variants).map(|variant| format!("there is no {name}::{variant}")));
        types.extend(words(body).filter(|word| is_error(word)));
    }
    let explained: BTreeSet<&str> =
        names_in_rows(page).chain(sections.keys().copied()).flat_map(words).collect();
    complaints.extend(types.difference(&explained).map(|name| format!("errors.md lacks the type {name}")));
    complaints
}

fn returned_errors(sources: &Sources) -> BTreeSet<&str> {
    let directories = ["src/quic", "src/config", "src/testing", "src/application/state_machine/stored"]
        .map(|directory| root().join(directory));
    let public =
        sources.iter().filter(|(path, _)| directories.iter().any(|directory| path.starts_with(directory)));
    let items = public.flat_map(|(_, code)| code.split("pub "));
    let functions = items.filter(|item| item.starts_with("fn ") || item.starts_with("async fn "));
    let results = functions.filter_map(|function| Some(function.split('{').next()?.split_once("->")?.1));
    results.flat_map(words).filter(|word| is_error(word)).collect()
}

fn is_error(name: &str) -> bool {
    let stem =
        ["Error", "Failure", "Refusal", "Rejection"].iter().find_map(|suffix| name.strip_suffix(suffix));
    stem.is_some_and(|stem| !stem.is_empty())
}

/// Returns the declarations of the variants of an enum. A name that is not unique begins with its module.
fn enum_body<'a>(path: &str, sources: &'a Sources) -> &'a str {
    let (module, name) = path.split_once("::").unwrap_or(("src", path));
    let mut candidates = sources.iter().filter(|(file, _)| file.iter().any(|part| part == module));
    let head = format!("pub enum {name} {{");
    let body = candidates.find_map(|(_, code)| Some(code.split_once(&head)?.1.split_once("\n}")?.0));
    body.unwrap_or_else(|| panic!("there is no enum {path}"))
}

/// Returns the code spans in the first column of all tables.
fn names_in_rows(text: &str) -> impl Iterator<Item = &str> {
    first_cells(text).flat_map(|cell| cell.split('`').skip(1).step_by(2))
}

fn first_cells(text: &str) -> impl Iterator<Item = &str> {
    text.lines().filter_map(|line| line.strip_prefix('|')?.split('|').next())
}

fn sources() -> Sources {
    let mut sources = Sources::new();
    for path in files(&root().join("src"), "rs") {
        if path.ends_with("tests.rs") || path.parent().is_some_and(|parent| parent.ends_with("tests")) {
            continue;
        }
        let text = read(&path);
        let lines = text.lines().take_while(|line| *line != "mod tests {");
        let code: Vec<&str> = lines.filter(|line| !line.trim_start().starts_with("//")).collect();
        sources.insert(path, code.join("\n"));
    }
    sources
}
