//! Checks the sources for rules that the compiler does not know, and reports what to do instead.
//!
//! * Which part may import which other parts, see [`MAY_IMPORT`]. Roughly: `bin -> config -> quic -> driver -> node`,
//!   and `node -> {raft, swim, formation, partition, state_machine}`. The protocols import only basic parts such as
//!   `machine`, `time`, `id` and `rng`, never each other.
//! * No two modules of the library import each other, directly or in a cycle.
//! * No part of a node can change another one.
//! * The cores contain no floats, no `as` casts, no clock, no randomness, no hash maps, no files, no sockets, no
//!   threads and no tasks.
//! * Each file begins with a description of its purpose.
#![expect(clippy::disallowed_methods, reason = "it reads the sources")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Parts of the library, and the parts that each one may import. Each part must be listed.
const MAY_IMPORT: &[(&str, &[&str])] = &[
    ("effort", &[]),
    ("id", &[]),
    ("knobs", &[]),
    ("guide", &[]),
    ("proto", &[]),
    ("time", &[]),
    ("payload", &[]),
    ("rng", &[]),
    ("machine", &["time"]),
    ("flow", &["time"]),
    ("rules", &[]),
    ("about", &["directory", "id", "rules"]),
    ("state_machine", &["access", "id", "rules", "wire"]),
    ("typed", &["access", "id", "kv", "state_machine", "wire"]),
    ("shared_map", &["rng", "wire"]),
    ("access", &["id", "shared_map"]),
    ("history", &["id"]),
    ("formation", &["id", "machine", "rng", "time"]),
    ("raft", &["effort", "id", "machine", "payload", "rng", "time", "state_machine"]),
    ("swim", &["id", "machine", "rng", "time"]),
    ("partition", &["effort", "flow", "id", "machine", "payload", "rng", "time"]),
    ("wire", &["node"]),
    ("kv", &["access", "history", "id", "shared_map", "state_machine", "wire"]),
    ("description", &["id", "wire"]),
    ("directory", &["id"]),
    ("enrollment", &["id", "wire"]),
    (
        "session",
        &[
            "access",
            "directory",
            "enrollment",
            "id",
            "partition",
            "payload",
            "raft",
            "shared_map",
            "state_machine",
            "wire",
        ],
    ),
    (
        "ledger",
        &["access", "directory", "enrollment", "id", "partition", "raft", "session", "state_machine", "wire"],
    ),
    (
        "node",
        &[
            "access",
            "about",
            "description",
            "directory",
            "effort",
            "enrollment",
            "flow",
            "formation",
            "id",
            "kv",
            "ledger",
            "machine",
            "partition",
            "payload",
            "raft",
            "rng",
            "rules",
            "session",
            "state_machine",
            "swim",
            "time",
            "wire",
        ],
    ),
    (
        "flight",
        &[
            "id",
            "ledger",
            "machine",
            "node",
            "partition",
            "payload",
            "raft",
            "rng",
            "session",
            "state_machine",
            "time",
            "wire",
        ],
    ),
    (
        "driver",
        &[
            "access",
            "enrollment",
            "session",
            "flight",
            "formation",
            "id",
            "kv",
            "machine",
            "node",
            "partition",
            "raft",
            "state_machine",
            "swim",
            "time",
            "wire",
        ],
    ),
    (
        "client",
        &[
            "access",
            "flow",
            "history",
            "id",
            "kv",
            "machine",
            "node",
            "partition",
            "quic",
            "raft",
            "rng",
            "session",
            "state_machine",
            "time",
            "wire",
        ],
    ),
    (
        "config",
        &[
            "driver",
            "enrollment",
            "flight",
            "formation",
            "id",
            "node",
            "partition",
            "quic",
            "raft",
            "state_machine",
            "swim",
            "wire",
        ],
    ),
    (
        "quic",
        &[
            "access",
            "client",
            "driver",
            "enrollment",
            "flight",
            "flow",
            "id",
            "kv",
            "machine",
            "node",
            "partition",
            "raft",
            "rng",
            "session",
            "state_machine",
            "swim",
            "time",
            "typed",
            "wire",
        ],
    ),
];

/// Parts without side effects.
const CORES: &[&str] = &[
    "about",
    "access",
    "client",
    "description",
    "directory",
    "effort",
    "enrollment",
    "flight",
    "flow",
    "formation",
    "history",
    "id",
    "knobs",
    "kv",
    "ledger",
    "machine",
    "node",
    "partition",
    "payload",
    "raft",
    "rng",
    "rules",
    "session",
    "shared_map",
    "state_machine",
    "swim",
    "time",
    "typed",
    "wire",
];

/// Text that the cores must not contain, and what to do instead.
const BANNED_IN_CORES: &[(&str, &str)] = &[
    ("f32", "use integers: floats differ between platforms"),
    ("f64", "use integers: floats differ between platforms"),
    (" as u8", "use From or try_from: `as` loses bits in silence"),
    (" as u16", "use From or try_from: `as` loses bits in silence"),
    (" as u32", "use From or try_from: `as` loses bits in silence"),
    (" as u64", "use From or try_from: `as` loses bits in silence"),
    (" as usize", "use From or try_from: `as` loses bits in silence"),
    (" as i32", "use From or try_from: `as` loses bits in silence"),
    (" as i64", "use From or try_from: `as` loses bits in silence"),
    ("std::time::Instant", "take time::Instant as an argument"),
    ("SystemTime", "take the wall clock as an argument"),
    ("HashMap", "use BTreeMap: the order of a HashMap is random"),
    ("HashSet", "use BTreeSet: the order of a HashSet is random"),
    ("std::fs", "files belong to driver and quic"),
    ("std::net::", "sockets belong to quic"),
    ("std::thread", "threads belong to driver"),
    ("tokio", "tasks belong to driver"),
    ("thread_rng", "draw from an rng::Stream"),
];

/// Text that no source may contain, and what to do instead.
const BANNED_EVERYWHERE: &[(&str, &str)] = &[
    ("todo!(", "do it now, or leave it out"),
    ("unimplemented!(", "do it now, or leave it out"),
    ("#[ignore", "a test that does not run tests nothing"),
    ("dbg!(", "remove it"),
];

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn sources(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).expect("a folder of sources") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            sources(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
}

fn all_sources() -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    for folder in ["src", "sim", "tests", "fuzz/src", "fuzz/fuzz_targets"] {
        sources(&root().join(folder), &mut found);
    }
    found.sort();
    found.into_iter().map(|path| (path.clone(), fs::read_to_string(path).expect("readable"))).collect()
}

/// Returns the part of the library that a file belongs to.
fn part_of(path: &Path) -> Option<String> {
    let inside = path.strip_prefix(root().join("src")).ok()?;
    let first = inside.iter().next()?.to_str()?;
    let name = first.trim_end_matches(".rs");
    (name != "lib" && name != "bin").then(|| name.to_owned())
}

/// Returns the numbered code lines of a file, without comments and tests.
fn code(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = (1..).zip(text.lines()).take_while(|(_, line)| !line.starts_with("#[cfg(test)]"));
    lines.filter(|(_, line)| !line.trim_start().starts_with("//"))
}

fn is_test(path: &Path) -> bool {
    path.ends_with("tests.rs")
}

fn complain(complaints: &[String]) {
    assert!(complaints.is_empty(), "\n{}\n", complaints.join("\n"));
}

#[test]
fn imports_follow_the_layering() {
    let mut complaints = Vec::new();
    for (path, text) in all_sources().iter().filter(|(path, _)| !is_test(path)) {
        let Some(part) = part_of(path) else { continue };
        let Some((_, allowed)) = MAY_IMPORT.iter().find(|(name, _)| *name == part) else {
            complaints.push(format!(
                "{}: {part} is no part yet: say in tests/tidy.rs what it may import",
                path.display()
            ));
            continue;
        };
        // These only show items at a second place in the documentation.
        let is_shown =
            |line: &str| ["proto", "state_machine"].contains(&part.as_str()) && line.contains("pub use ");
        for (number, line) in code(text).filter(|(_, line)| !is_shown(line)) {
            for named in line.match_indices("crate::").map(|(place, _)| &line[place + 7..]) {
                let name: String = named.chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
                // Every part has limits.
                if name != part && name != "knobs" && !allowed.contains(&name.as_str()) {
                    let place = format!("{}:{number}", path.display());
                    complaints.push(format!(
                        "{place}: {part} must not know {name}; route between them in node/route.rs"
                    ));
                }
            }
        }
    }
    complain(&complaints);
}

#[test]
fn sans_io_modules_are_pure() {
    let mut complaints = Vec::new();
    for (path, text) in all_sources() {
        let is_core = part_of(&path).is_some_and(|part| CORES.contains(&part.as_str()));
        for (number, line) in code(&text).filter(|_| is_core) {
            // serde's traits have methods for the floats of a user's type.
            let line = line.replace("deserialize_f32 deserialize_f64", "");
            let line = line.replace("serialize_f32(f32) serialize_f64(f64)", "");
            for (banned, instead) in BANNED_IN_CORES {
                if line.contains(banned) {
                    complaints.push(format!("{}:{number}: {banned}: {instead}", path.display()));
                }
            }
        }
    }
    complain(&complaints);
}

#[test]
fn no_placeholders_debug_macros_or_ignored_tests() {
    let mut complaints = Vec::new();
    for (path, text) in all_sources().iter().filter(|(path, _)| !path.ends_with("tidy.rs")) {
        for (number, line) in (1..).zip(text.lines()) {
            for (banned, instead) in BANNED_EVERYWHERE {
                if line.contains(banned) {
                    complaints.push(format!("{}:{number}: {banned}: {instead}", path.display()));
                }
            }
        }
    }
    complain(&complaints);
}

#[test]
fn every_file_has_a_module_doc() {
    let mut complaints = Vec::new();
    for (path, text) in all_sources() {
        let is_target = path.components().any(|part| part.as_os_str() == "fuzz_targets");
        if !text.starts_with("//!") && !is_target {
            complaints.push(format!("{}: open with `//!` and why the file exists", path.display()));
        }
    }
    complain(&complaints);
}

/// Path of a module from the root of the library.
type Module = Vec<String>;

/// Modules of the library, and what they import.
struct Imports {
    modules: BTreeSet<Module>,
    /// Path from which each module re-exports a name.
    names: BTreeMap<(Module, String), Module>,
    paths: Vec<(Module, Module)>,
}

fn words(path: &str) -> Module {
    path.split("::").map(|word| word.trim().to_owned()).filter(|word| !word.is_empty()).collect()
}

/// Returns the paths in the tree of a `use`.
fn leaves(tree: &str) -> Vec<Module> {
    let tree = tree.trim();
    let Some((prefix, inner)) = tree.split_once('{') else {
        return vec![words(tree.split(" as ").next().unwrap_or_default())];
    };
    let inner = inner.strip_suffix('}').unwrap_or(inner);
    let (mut depth, mut parts) = (0, vec![String::new()]);
    for letter in inner.chars() {
        match letter {
            ',' if depth == 0 => parts.push(String::new()),
            letter => {
                depth += i32::from(letter == '{') - i32::from(letter == '}');
                parts.last_mut().expect("there is one").push(letter);
            }
        }
    }
    let whole = |leaf: Module| words(prefix).into_iter().chain(leaf).collect();
    parts.iter().filter(|part| !part.trim().is_empty()).flat_map(|part| leaves(part)).map(whole).collect()
}

/// Returns the path from the root of the crate, or `None` for another crate.
fn from_root(module: &[String], path: &[String]) -> Option<Module> {
    let ups = path.iter().take_while(|word| *word == "super").count();
    match path.first()?.as_str() {
        "crate" => Some(path[1..].to_vec()),
        "self" => Some([module, &path[1..]].concat()),
        "super" => Some([&module[..module.len().checked_sub(ups)?], &path[ups..]].concat()),
        _ => None,
    }
}

impl Imports {
    fn read() -> Imports {
        let mut imports = Imports { modules: BTreeSet::new(), names: BTreeMap::new(), paths: Vec::new() };
        let sources: Vec<(Module, String)> = all_sources()
            .into_iter()
            .filter(|(path, _)| part_of(path).is_some() && !is_test(path))
            .filter_map(|(path, text)| {
                let inside = path.strip_prefix(root().join("src")).ok()?.with_extension("");
                let words = inside.iter().filter_map(|word| word.to_str()).filter(|word| *word != "mod");
                Some((words.map(ToOwned::to_owned).collect(), text))
            })
            .collect();
        imports.modules.extend(sources.iter().map(|(module, _)| module.clone()));
        for (module, text) in &sources {
            let lines: Vec<&str> = code(text).map(|(_, line)| line).collect();
            for statement in lines.join("\n").split("\nuse ").skip(1) {
                let tree = statement.split(';').next().unwrap_or_default().replace('\n', " ");
                let found = leaves(&tree).into_iter().filter_map(|path| from_root(module, &path));
                imports.paths.extend(found.map(|path| (module.clone(), path)));
            }
            for statement in lines.join("\n").split("\npub use ").skip(1) {
                let tree = statement.split(';').next().unwrap_or_default().replace('\n', " ");
                for path in leaves(&tree) {
                    if let (Some(path), Some(name)) = (from_root(module, &path), path.last()) {
                        imports.names.insert((module.clone(), name.clone()), path);
                    }
                }
            }
        }
        imports
    }

    /// Returns the module that defines an item, even if other modules re-export it.
    fn home(&self, path: &[String]) -> Option<Module> {
        let length = (1..=path.len()).rev().find(|length| self.modules.contains(&path[..*length]))?;
        let (module, rest) = path.split_at(length);
        let handed_on = rest.first().and_then(|name| self.names.get(&(module.to_vec(), name.clone())));
        match handed_on {
            Some(origin) if origin != path => self.home(origin),
            Some(_) | None => Some(module.to_vec()),
        }
    }
}

#[test]
fn modules_have_no_import_cycles() {
    let imports = Imports::read();
    let mut arrows: BTreeMap<Module, BTreeSet<Module>> = BTreeMap::new();
    for (module, path) in &imports.paths {
        let home = imports.home(path).filter(|home| home != module);
        arrows.entry(module.clone()).or_default().extend(home);
    }
    assert!(arrows.values().map(BTreeSet::len).sum::<usize>() > 500, "the imports were not found");
    // A module is in no cycle if it imports no remaining module, or no remaining module imports it.
    loop {
        let left: BTreeSet<Module> = arrows.keys().cloned().collect();
        arrows.values_mut().for_each(|to| to.retain(|module| left.contains(module)));
        let imported: BTreeSet<Module> = arrows.values().flatten().cloned().collect();
        arrows.retain(|module, to| !to.is_empty() && imported.contains(module));
        if arrows.len() == left.len() {
            break;
        }
    }
    let complaint = |(module, to): (&Module, &BTreeSet<Module>)| {
        let to: Vec<String> = to.iter().map(|module| module.join("::")).collect();
        format!("{} imports {}, which imports it, perhaps by way of others", module.join("::"), to.join(", "))
    };
    complain(&arrows.iter().map(complaint).collect::<Vec<_>>());
}

/// Only the node owns the parts, and a part that imported it would be in a cycle. So a part could change another one only
/// through a mutable argument, or if the context held one.
#[test]
fn no_part_of_a_node_can_change_another_one() {
    let mut sources = all_sources();
    sources.retain(|(path, _)| part_of(path).as_deref() == Some("node") && !is_test(path));
    let lines = || sources.iter().flat_map(|(path, text)| code(text).map(move |line| (path, line)));
    let parts: Vec<&str> = lines()
        .filter_map(|(_, (_, line))| line.strip_prefix("impl Part for ")?.strip_suffix(" {"))
        .collect();
    assert!(parts.len() >= 20, "the parts were not found");
    let mut complaints = Vec::new();
    for (path, (number, line)) in lines().filter(|(path, _)| !path.ends_with("node/state.rs")) {
        for part in &parts {
            if line.contains(&format!("&mut {part}")) || line.ends_with(&format!(": {part},")) {
                complaints
                    .push(format!("{}:{number}: return what {part} has to do, and route it", path.display()));
            }
        }
    }
    complain(&complaints);
}

#[test]
fn each_checker_names_its_source_on_its_first_line() {
    let mut found = Vec::new();
    sources(&root().join("sim/src/checkers"), &mut found);
    for path in found.iter().filter(|path| !path.ends_with("mod.rs")) {
        let text = fs::read_to_string(path).expect("readable");
        let first = text.lines().next().unwrap_or_default();
        assert!(
            ["Raft", "SWIM", "KIP", "Herlihy", "(Ours"].iter().any(|source| first.contains(source)),
            "{}: name the source of the rule on line one: {first}",
            path.display()
        );
    }
}
