//! Each public method of a client type has a caller in a workload.
//!
//! The test reads the sources. If a name could also be that of another method, one caller must spell out the type, as in
//! `Consumer::next(&mut consumer)`.
#![expect(clippy::disallowed_methods, reason = "it reads the sources")]

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// The methods that no workload calls, and why. Hidden methods and the deprecated aliases in `renamed.rs` need no entry.
const UNCALLED: [(&str, &str); 6] = [
    ("Client::open", "the turmoil world opens the clients of the workloads"),
    ("Client::certificate_reloader", "the turmoil world renews their certificates"),
    ("Client::attach", "`RaftNode` calls it for its own client"),
    ("Client::from_file", "it reads real files"),
    ("Client::expect_lineage", "`from_file` calls it with the lineage in those files"),
    ("Client::back_up_to_file", "it writes a real file, with the code of `back_up`"),
];

/// Names that the workloads also call on other types.
const COMMON: [&str; 8] = ["count", "find", "get", "partition", "plan", "position", "send", "store"];

/// Returns the code in a directory, without comments and tests.
fn code_in(path: &Path) -> String {
    if path.is_dir() {
        return fs::read_dir(path)
            .expect("a directory")
            .map(|entry| code_in(&entry.expect("an entry").path()))
            .collect();
    }
    let is_source = path.extension().is_some_and(|it| it == "rs") && !path.ends_with("renamed.rs");
    let text = if is_source { fs::read_to_string(path).expect("a source file") } else { String::new() };
    let lines = text.split_inclusive('\n').take_while(|line| !line.starts_with("mod tests {"));
    lines.filter(|line| !line.trim_start().starts_with("//")).collect()
}

struct Method<'a> {
    owner: &'a str,
    name: &'a str,
    is_async: bool,
}

/// Returns the public methods in formatted code, except hidden ones.
fn methods_in(code: &str) -> Vec<Method<'_>> {
    let mut methods = Vec::new();
    let mut owner = "";
    let mut is_hidden = false;
    for line in code.lines() {
        if line.starts_with("impl") {
            let header = if line.starts_with("impl<") { line.split_once("> ") } else { line.split_once(' ') };
            owner = header.and_then(|(_, rest)| rest.split([' ', '<']).next()).unwrap_or_default();
        } else if let Some((qualifiers, rest)) =
            line.strip_prefix("    pub ").and_then(|it| it.split_once("fn "))
            && !is_hidden
        {
            let name = rest.split(['(', '<']).next().unwrap_or_default();
            methods.push(Method { owner, name, is_async: qualifiers.contains("async") });
        }
        is_hidden = line == "    #[doc(hidden)]" || (is_hidden && line.starts_with("    #["));
    }
    methods
}

#[test]
fn each_public_method_of_a_client_type_has_a_caller_in_a_workload() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let [clients, library, workloads] =
        ["../src/quic/client", "../src", "src/cluster/workload"].map(|it| code_in(&root.join(it)));
    let types: BTreeSet<&str> =
        methods_in(&clients).iter().filter(|it| it.is_async).map(|it| it.owner).collect();
    let mut methods = methods_in(&library);
    methods.retain(|method| types.contains(method.owner));
    let words: BTreeSet<&str> = workloads
        .split(|it: char| !it.is_alphanumeric() && !"_:".contains(it))
        .map(|word| word.trim_end_matches(':'))
        .collect();

    let mut uncalled = BTreeSet::new();
    for Method { owner, name, .. } in &methods {
        let is_unique =
            !COMMON.contains(name) && methods.iter().filter(|other| other.name == *name).count() == 1;
        let is_called = is_unique && workloads.contains(&format!(".{name}("));
        let path = format!("{owner}::{name}");
        if !is_called && !words.contains(path.as_str()) {
            uncalled.insert(path);
        }
    }
    let excused = BTreeSet::from(UNCALLED.map(|(method, _)| method.to_owned()));
    assert_eq!(
        uncalled, excused,
        "call each method in sim/src/cluster/workload/generator, or give the reason in UNCALLED"
    );
}
