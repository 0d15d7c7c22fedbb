//! Checks the YAML keys, commands, flags and other names in the manual against the product.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use rivven_cluster::config::Settings;

use crate::help::Program;
use crate::pages::{Page, assert_none, files, pages, read, root, words};

/// Last words of the dotted names that are files or certificates, and not YAML keys.
const SUFFIXES: [&str; 9] = ["begun", "client", "html", "key", "operator", "pem", "rivven", "rs", "yaml"];
/// First words of the dotted names that are Rust expressions or settings of Kafka.
const PREFIXES: [&str; 2] = ["context", "min"];
/// Names from X.509, other projects and the tutorial.
const FOREIGN_NAMES: [&str; 11] = [
    "Stock",
    "block_in_place",
    "clientAuth",
    "getData",
    "install_default",
    "keyCertSign",
    "keyUsage",
    "run_upkeep",
    "serverAuth",
    "set_buckets",
    "skip_deserializing",
];

#[test]
fn manual_names_only_commands_and_flags_that_exist() {
    command_line().assert_manual_is_true(300);
}

#[test]
fn manual_names_only_yaml_keys_that_exist() {
    let known = keys_of_the_product();
    let mut complaints = Vec::new();
    let mut checked = 0;
    for page in pages() {
        for result in check_keys(&page, &known) {
            checked += 1;
            complaints.extend(result.err().map(|problem| page.complaint(&problem)));
        }
    }
    assert_none(&complaints);
    assert!(checked > 80, "only {checked} keys were found");
}

#[test]
fn configuration_page_has_a_row_for_each_key_and_for_no_other() {
    let page = read(&root().join("docs/reference/configuration.md"));
    let rows = page.lines().filter_map(|line| line.strip_prefix("| `")?.split('`').next());
    assert_eq!(rows.map(str::to_owned).collect::<BTreeSet<_>>(), keys_of_the_product());
}

/// A word alone can be a key without its section, a command, an item or a metric. Each of them occurs in the code.
#[test]
fn manual_names_only_identifiers_that_the_code_has() {
    let directories = ["src", "sim", "examples", "fuzz/src", "benches"];
    let sources = directories.iter().flat_map(|directory| files(&root().join(directory), "rs"));
    let others = ["Cargo.toml", ".ci/run"].map(|name| root().join(name));
    let sources: Vec<String> = sources.chain(others).map(|path| read(&path)).collect();
    let code =
        sources.iter().flat_map(|source| source.lines()).filter(|line| !line.trim_start().starts_with("//"));
    let known: BTreeSet<&str> = code.flat_map(words).chain(FOREIGN_NAMES).collect();
    let mut complaints = Vec::new();
    for page in pages() {
        let shown: BTreeSet<&str> = page.blocks.iter().flat_map(|(_, code)| words(code)).collect();
        let paths = page.spans.iter().map(|span| without_value(span)).filter(|span| is_rust_path(span));
        for name in paths.flat_map(words) {
            if !known.contains(name) && !shown.contains(name) {
                complaints.push(page.complaint(&format!("the code has no `{name}`")));
            }
        }
    }
    assert_none(&complaints);
}

#[test]
fn manual_names_only_stages_and_cargo_targets_that_exist() {
    let script = read(&root().join(".ci/run"));
    let is_target = |directory: &str, name: &str| {
        let paths = [".", "sim"].map(|package| root().join(package).join(directory).join(name));
        paths.iter().any(|path| path.join("main.rs").exists() || path.with_extension("rs").exists())
    };
    let mut complaints = Vec::new();
    let mut checked = 0;
    for page in pages() {
        let code = page.blocks.iter().map(|(_, code)| code).chain(&page.spans);
        for line in code.flat_map(|code| code.lines()) {
            for pair in line.split_whitespace().collect::<Vec<_>>().windows(2) {
                let exists = match *pair {
                    [".ci/run", stage] if is_lower_case_word(stage) => {
                        script.contains(&format!("stage_{stage}()"))
                    }
                    // A page can show the tests of its own package.
                    ["--test", name] => {
                        is_target("tests", name) || page.text.contains(&format!("// tests/{name}.rs"))
                    }
                    ["--example", name] => is_target("examples", name),
                    ["--bench", name] => is_target("benches", name),
                    _ => continue,
                };
                checked += 1;
                complaints.extend(
                    (!exists).then(|| page.complaint(&format!("`{}` does not exist", pair.join(" ")))),
                );
            }
        }
    }
    assert_none(&complaints);
    assert!(checked > 20, "only {checked} names were found");
}

#[test]
fn false_statements_about_keys_commands_and_flags_are_detected() {
    let program = command_line();
    let known = keys_of_the_product();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("page.md");
    let is_rejected = |text: &str| {
        std::fs::write(&path, text).unwrap();
        let page = Page::parse(&path);
        program.check_page(&page).iter().chain(&check_keys(&page, &known)).any(Result::is_err)
    };
    assert!(!is_rejected("`gossip.known_peers`, `member promote 4 --remove 3`, `--json`"));
    for text in [
        "`gossip.seeds`",
        "`gossip.members`",
        "`seeds: []`",
        "```yaml\nraft: { seeds: [] }\n```",
        "```sh\nRUST_LOG=info sudo rivven-cluster run --fund\n```",
        "```sh\nTOKEN=$(rivven-cluster token make)\n```",
        "`gosip.known_peers: []`",
        "```yaml\ncluster:\n  raft: { learners: true }\n```",
        "`member elevate 4`",
        "`members list`",
        "`member list --remove 3`",
        "`--jason`",
        "```sh\nkubectl exec pod -- rivven-cluster init \\\n  --clutser prod\n```",
        "```sh\necho a | ./rivven-cluster produce orders --ack all\n```",
        "`cargo run --release -- demo --round 2`",
    ] {
        assert!(is_rejected(text), "{text}");
    }
}

fn command_line() -> Program {
    let run = |arguments: &[&str]| {
        let output = Command::new(env!("CARGO_BIN_EXE_rivven-cluster")).args(arguments).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    Program::read("rivven-cluster", &run)
}

/// Returns the keys under `cluster`, such as `raft.peers`. The parser lists those of a section when it rejects one.
fn keys_of_the_product() -> BTreeSet<String> {
    let expected = |yaml: String| -> Option<Vec<String>> {
        let problem = Settings::parse(&yaml, Path::new(".")).err()?.problem;
        let list = problem.split_once("expected one of ")?.1.split(';').next()?;
        Some(list.split(", ").map(|key| key.trim_matches('`').to_owned()).collect())
    };
    let mut keys = BTreeSet::new();
    for name in expected("cluster: { unknown: 1 }".to_owned()).expect("a list of keys") {
        match expected(format!("cluster: {{ {name}: {{ unknown: 1 }} }}")) {
            Some(section) => keys.extend(section.iter().map(|key| format!("{name}.{key}"))),
            None => _ = keys.insert(name),
        }
    }
    keys
}

/// Returns one result for each key and each configuration file on a page.
fn check_keys(page: &Page, known: &BTreeSet<String>) -> Vec<Result<(), String>> {
    let mut results = Vec::new();
    for span in page.spans.iter().filter(|span| is_key(span, known)) {
        let name = without_value(span);
        let key = name.strip_prefix("cluster.").unwrap_or(name);
        let exists = known.iter().any(|known| known == key || known.split('.').any(|part| part == key));
        results.push(if exists { Ok(()) } else { Err(format!("there is no YAML key `{name}`")) });
    }
    // The other blocks are Kubernetes manifests.
    let files =
        page.blocks.iter().filter(|(language, code)| language == "yaml" && !code.contains("apiVersion:"));
    for (_, yaml) in files {
        results.push(match Settings::parse(yaml, Path::new(".")) {
            // An excerpt lacks the required keys. The parser reports that last.
            Err(error) if error.problem.contains("missing field") && yaml.starts_with("cluster:") => Ok(()),
            Err(error) => Err(error.to_string()),
            Ok(_) => Ok(()),
        });
    }
    results
}

/// Checks whether a code span names a YAML key: with its section, or with a value.
fn is_key(span: &str, known: &BTreeSet<String>) -> bool {
    let name = without_value(span);
    if !name.split('.').all(is_lower_case_word) {
        return false;
    }
    match name.split('.').collect::<Vec<_>>()[..] {
        [first, .., last] => {
            let is_section =
                first == "cluster" || known.iter().any(|key| key.starts_with(&format!("{first}.")));
            is_section || !(PREFIXES.contains(&first) || SUFFIXES.contains(&last))
        }
        // A value in upper case is Rust.
        _ => span.split_once(": ").is_some_and(|(_, value)| !value.starts_with(char::is_uppercase)),
    }
}

/// Returns the key of `key: value`.
fn without_value(span: &str) -> &str {
    span.split_once(": ").map_or(span, |(key, _)| key)
}

/// Checks whether a code span is an identifier, or a path of them. A word in capitals is a placeholder or a variable.
fn is_rust_path(span: &str) -> bool {
    span.starts_with(char::is_alphabetic)
        && span.contains(char::is_lowercase)
        && span.split("::").all(|name| words(name).eq([name]))
}

fn is_lower_case_word(text: &str) -> bool {
    text.starts_with(|letter: char| letter.is_ascii_lowercase())
        && text.chars().all(|letter| letter.is_ascii_lowercase() || letter.is_ascii_digit() || letter == '_')
}
