//! Checks the sources for rules that the compiler does not know, and reports what to do instead.
//!
//! * Each layer imports only the layers below it, see [`LAYERS`].
//! * No two modules import each other, directly or in a cycle. A re-export counts as an import.
//! * No part of a node can change another one.
//! * Only `node::compat` knows a carrier, and the parts of a node never see a released input.
//! * The cores contain no floats, no `as` casts, no clock, no randomness, no hash maps, no files, no sockets, no
//!   threads and no tasks.
//! * The drivers use only the documented interface of a node, and few items are hidden.
//! * No `let` packs several variables, and no `filter` ignores its value.
//! * Each file begins with a description of its purpose.
//! * Each mutant still applies.
//! * `.ci/run` runs every test target, and the hosted workflows run each of its stages.
#![expect(clippy::disallowed_methods, reason = "it reads the sources")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The entries of each source directory, from the lowest layer up. Entries of the same layer do not import each other.
const LAYERS: &[(&str, &str)] = &[
    (
        "src",
        "base < application raft swim partition formation < cluster_state < node < wire < flight \
         < client < storage < driver < quic < config testing < bin proto guide",
    ),
    ("sim/src", "printing < kit < cluster < application components < cli guide released"),
];

/// Modules that re-export items of a higher layer under their released paths.
const FACADES: &[&str] = &["client", "cluster::storage"];

/// The entries of `src` that may have side effects. All others are the cores.
const WITH_IO: &[&str] = &["storage", "driver", "quic", "config", "testing", "bin"];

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
    ("HashMap", "use SortedMap: the order of a HashMap is random"),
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

/// The marks and sentinel values of the carriers.
const CARRIERS: &[&str] = &[
    "node query",
    "Tagged::",
    "Said::",
    "LeaderEpoch::new(u64::MAX)",
    "Token::new(u64::MAX)",
    "TopicId::new(0), number: 0",
    "<< 62",
];

/// The released enums whose variants may be carriers.
const RELEASED_INPUTS: &[&str] = &["Input::", "Message::", "Request::"];

fn root() -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
}

fn sources(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in fs::read_dir(folder).expect("a folder of sources") {
        let path = entry.expect("an entry").path();
        if path.is_dir() && !path.ends_with("target") {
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
    Some(first.trim_end_matches(".rs").to_owned())
}

/// Returns the numbered code lines of a file, without comments and tests.
fn code(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let lines = (1..).zip(text.lines()).take_while(|(_, line)| !line.ends_with("mod tests {"));
    lines.filter(|(_, line)| !line.trim_start().starts_with("//"))
}

fn is_test(path: &Path) -> bool {
    let inside = path.strip_prefix(root()).expect("a file of the project");
    inside.with_extension("").iter().any(|name| name == "tests")
}

fn complain(complaints: &[String]) {
    assert!(complaints.is_empty(), "\n{}\n", complaints.join("\n"));
}

#[test]
fn sans_io_modules_are_pure() {
    let mut complaints = Vec::new();
    for (path, text) in all_sources() {
        let is_core = part_of(&path).is_some_and(|part| !WITH_IO.contains(&part.as_str()));
        if !is_core {
            continue;
        }
        // A test may give a node the state of an application that ignores these rules.
        let mut lines = code(&text);
        while let Some((number, line)) = lines.next() {
            if is_test(&path) && line.starts_with("#[expect(clippy::disallowed_types") {
                lines.next();
                continue;
            }
            // serde's traits have methods for the floats of a user's type.
            let line = line.replace("deserialize_f32 deserialize_f64", "");
            let line = line.replace("serialize_f32(f32) serialize_f64(f64)", "");
            let line = line.replace("visit_f64<E: Error>(self, value: f64)", "");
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

/// Returns whether a statement packs several variables into one `let`, as in `let (a, b) = (x, y)`.
fn is_packed_let(statement: &str) -> bool {
    let Some((_, binding)) = statement.rsplit_once("let (") else { return false };
    let Some((pattern, value)) = binding.split_once(") =") else { return false };
    let only_binds = !pattern.contains(['(', '{', '[', '=', '.', ':']);
    // `(function)(x, y)` and `(*pair).clone()` are no tuples.
    let value = value.trim_start();
    let starts_tuple = value.strip_prefix('(').is_some_and(has_comma_at_top_level);
    only_binds && starts_tuple && value.ends_with(')')
}

/// Returns whether a comma precedes the parenthesis that closes a group.
fn has_comma_at_top_level(group: &str) -> bool {
    let mut depth = 0;
    for letter in group.chars() {
        match letter {
            ',' if depth == 0 => return true,
            ')' if depth == 0 => return false,
            '(' | '[' | '{' => depth += 1,
            ')' | ']' | '}' => depth -= 1,
            _ => {}
        }
    }
    false
}

#[test]
fn statements_are_plain() {
    assert!(is_packed_let("let (a, mut b) =\n (f(x), y)") && !is_packed_let("let (a, b) = f(x, y)"));
    let mut complaints = Vec::new();
    for (path, text) in all_sources() {
        // The programs of earlier releases stay as they were written.
        if path.ends_with("tidy.rs") || path.starts_with(root().join("tests/released")) {
            continue;
        }
        for statement in text.split(';') {
            let problem = if statement.contains(".filter(|_|") {
                "write the condition of `.filter(|_| …)` as an `if`"
            } else if is_packed_let(statement) {
                "give each variable its own `let`"
            } else {
                continue;
            };
            complaints.push(format!("{}: {problem}: {}", path.display(), statement.trim()));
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

/// Path of a module from its source directory.
type Module = Vec<String>;

/// The modules in a directory, and what they import.
#[derive(Default)]
struct Imports {
    modules: BTreeSet<Module>,
    /// Path from which each module re-exports a name.
    names: BTreeMap<(Module, String), Module>,
    paths: Vec<(Module, Module)>,
    /// The re-exports that are not among `paths`, and the paths that begin with the name of a child module.
    indirect: Vec<(Module, Module)>,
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
    let mut depth = 0;
    let mut parts = vec![String::new()];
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

/// Returns the path from the root of the crate, or `None` for a child module or another crate.
fn from_root(module: &[String], path: &[String]) -> Option<Module> {
    let ups = path.iter().take_while(|word| *word == "super").count();
    match path.first()?.as_str() {
        "crate" if module.first().is_some_and(|name| name == "bin") => {
            Some([&module[..2], &path[1..]].concat())
        }
        "crate" => Some(path[1..].to_vec()),
        "self" => Some([module, &path[1..]].concat()),
        "super" => Some([&module[..module.len().checked_sub(ups)?], &path[ups..]].concat()),
        _ => None,
    }
}

impl Imports {
    /// Reads the imports and the qualified paths of a directory. Re-exports within a layer are not imports.
    fn read(directory: &str) -> Imports {
        let mut imports = Imports::default();
        for (path, text) in all_sources().iter().filter(|(path, _)| !is_test(path)) {
            let Ok(inside) = path.strip_prefix(root().join(directory)) else { continue };
            let mut module = words(&inside.with_extension("").to_string_lossy().replace('/', "::"));
            module.pop_if(|name| ["mod", "lib", "main"].contains(&name.as_str()));
            let mut lines = vec![String::new()];
            let mut is_inline = false;
            for (_, line) in code(text) {
                // The parent of an inline module is this file.
                is_inline = line.contains("mod ") && line.ends_with('{') || is_inline && line != "}";
                lines.push(line.trim().replacen("super::", "self::", is_inline.into()));
            }
            for statement in lines.join("\n").replace("pub(in crate::", "pub(").split(';') {
                imports.add(&module, statement);
            }
            imports.modules.insert(module);
        }
        assert!(imports.paths.len() > 500, "the imports were not found");
        imports
    }

    fn add(&mut self, module: &Module, statement: &str) {
        let exported = statement.split_once("pub use ").or_else(|| statement.split_once(") use "));
        let (code, tree) = exported.or_else(|| statement.split_once("\nuse ")).unwrap_or((statement, ""));
        for path in leaves(tree).iter().filter_map(|path| from_root(module, path)) {
            self.names.extend(path.last().map(|name| ((module.clone(), name.clone()), path.clone())));
            let is_foreign = module.first().is_some_and(|part| path.first() != Some(part));
            let is_import =
                exported.is_none() || is_foreign && !FACADES.contains(&module.join("::").as_str());
            let list = if is_import { &mut self.paths } else { &mut self.indirect };
            list.push((module.clone(), path));
        }
        let paths = code.split(|letter: char| !letter.is_alphanumeric() && !"_:".contains(letter));
        for path in paths.filter(|path| path.contains("::")).map(words) {
            match from_root(module, &path) {
                Some(path) => self.paths.push((module.clone(), path)),
                None => self.indirect.push((module.clone(), [module.clone(), path].concat())),
            }
        }
    }

    /// Counts the indirect paths as imports, except those of the crate's root, where only macros are defined.
    fn with_indirect(mut self) -> Imports {
        self.paths.extend(self.indirect.drain(..).filter(|(module, _)| !module.is_empty()));
        self
    }

    /// Returns the other modules that each module imports.
    fn arrows(&self) -> BTreeMap<Module, BTreeSet<Module>> {
        let mut arrows: BTreeMap<Module, BTreeSet<Module>> = BTreeMap::new();
        for (module, path) in &self.paths {
            arrows.entry(module.clone()).or_default().extend(self.home(path).filter(|home| home != module));
        }
        arrows
    }

    /// Returns the module that defines an item, even if other modules re-export it.
    fn home(&self, path: &[String]) -> Option<Module> {
        let length = (0..=path.len()).rev().find(|length| self.modules.contains(&path[..*length]))?;
        let (module, rest) = path.split_at(length);
        let handed_on = rest.first().and_then(|name| self.names.get(&(module.to_vec(), name.clone())));
        match handed_on {
            Some(origin) if !path.starts_with(origin) => self.home(&[origin, &rest[1..]].concat()),
            Some(_) | None => Some(module.to_vec()),
        }
    }
}

#[test]
fn imports_follow_the_layering() {
    let mut complaints = Vec::new();
    for (directory, layers) in LAYERS {
        let layer = |module: &Module| {
            let found = layers.split('<').position(|layer| layer.split(' ').any(|name| name == module[0]));
            found.unwrap_or_else(|| panic!("add {directory}/{} to LAYERS", module[0]))
        };
        for (module, imported) in
            Imports::read(directory).arrows().iter().filter(|(module, _)| !module.is_empty())
        {
            let others = imported.iter().filter(|other| other.first().is_some_and(|name| *name != module[0]));
            for other in others.filter(|other| layer(other) >= layer(module)) {
                complaints.push(format!(
                    "{directory}: {} must not import {}",
                    module.join("::"),
                    other.join("::")
                ));
            }
        }
    }
    complain(&complaints);
}

#[test]
fn modules_have_no_import_cycles() {
    assert_no_cycle(Imports::read("src").with_indirect().arrows());
    assert_no_cycle(Imports::read("sim/src").with_indirect().arrows());
}

fn assert_no_cycle(mut arrows: BTreeMap<Module, BTreeSet<Module>>) {
    // A module is in no cycle if it imports no remaining module, or no remaining module imports it.
    loop {
        let left: BTreeSet<Module> = arrows.keys().cloned().collect();
        for to in arrows.values_mut() {
            to.retain(|module| left.contains(module));
        }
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
    for (path, (number, line)) in lines().filter(|(path, _)| !path.ends_with("node/parts/state.rs")) {
        for part in &parts {
            if line.contains(&format!("&mut {part}")) || line.ends_with(&format!(": {part},")) {
                complaints
                    .push(format!("{}:{number}: return what {part} has to do, and route it", path.display()));
            }
        }
    }
    complain(&complaints);
}

/// Returns whether a line names a variant of one of [`RELEASED_INPUTS`], other than a message of Raft.
fn names_released_input(line: &str) -> bool {
    let mut paths = line.split(|letter: char| !letter.is_alphanumeric() && !"_:".contains(letter));
    paths.any(|path| {
        let path = path.trim_start_matches("crate::node::");
        let variant = RELEASED_INPUTS.iter().find_map(|name| path.strip_prefix(name));
        variant.is_some_and(|variant| variant.starts_with(char::is_uppercase) && variant != "Raft")
    })
}

#[test]
fn only_the_translating_module_knows_a_carrier() {
    let is_in = |path: &Path, directory: &str| path.starts_with(root().join(directory));
    let mut complaints = Vec::new();
    let mut found = BTreeSet::new();
    for (path, text) in all_sources().iter().filter(|(path, _)| is_in(path, "src") && !is_test(path)) {
        // The segment log has marks of its own, which never leave the store.
        if is_in(path, "src/storage") {
            continue;
        }
        // The interface takes released inputs from drivers, and shows them to observers.
        let is_part =
            is_in(path, "src/node") && !is_in(path, "src/node/api") && !is_in(path, "src/node/interface");
        for (number, line) in code(text) {
            let carriers = CARRIERS.iter().filter(|carrier| line.contains(**carrier));
            if is_in(path, "src/node/compat") {
                found.extend(carriers);
            } else if carriers.count() > 0 || is_part && names_released_input(line) {
                let instead = "use a variant of `node::protocol`, and translate it in `node::compat`";
                complaints.push(format!("{}:{number}: {instead}", path.display()));
            }
        }
    }
    complain(&complaints);
    assert_eq!(found, CARRIERS.iter().collect(), "the list of carriers is out of date");
}

/// Returns the attributes and comments above a line.
fn preamble<'a>(lines: &'a [&'a str], index: usize) -> impl Iterator<Item = &'a str> {
    let above = lines[..index].iter().rev().map(|line| line.trim_start());
    above.take_while(|line| line.starts_with("#[") || line.starts_with("///"))
}

/// Returns the methods of the sans-IO interface that a custom driver cannot use, each with whether it only reads.
fn private_doors() -> BTreeMap<String, bool> {
    let types = [" Node<", " NodeMachine<", " NodeInput ", " NodeJob ", " StoreTask ", " Input "];
    let mut doors = BTreeMap::new();
    let mut documented = BTreeSet::new();
    for (_, text) in all_sources().iter().filter(|(path, _)| part_of(path).as_deref() == Some("node")) {
        let lines = Vec::from_iter(text.lines());
        let mut is_interface = false;
        for (index, line) in lines.iter().enumerate() {
            if line.starts_with("impl") {
                let is_for_tests = preamble(&lines, index).any(|line| line == "#[cfg(test)]");
                is_interface = !is_for_tests && types.iter().any(|name| line.contains(name));
            }
            let method = line.strip_prefix("    pub fn ").or_else(|| line.strip_prefix("    pub(crate) fn "));
            if !is_interface {
                continue;
            }
            let Some(method) = method else { continue };
            let name = method.split(['(', '<']).next().unwrap_or_default().to_owned();
            if line.contains("pub(crate)") || preamble(&lines, index).any(|line| line == "#[doc(hidden)]") {
                doors.insert(name, method.contains("(&self"));
            } else {
                documented.insert(name);
            }
        }
    }
    doors.retain(|name, _| !documented.contains(name));
    doors
}

#[test]
fn drivers_use_only_the_documented_interface() {
    // Neither drives a node: one translates for the released trait `Disk`, and the other is the checker of images.
    let exceptions = [("src/driver/disk/adapter.rs", "unpack_for_disk"), ("pure/process.rs", "replace_node")];
    let doors = private_doors();
    assert!(exceptions.iter().all(|(_, name)| doors.get(*name) == Some(&false)), "{doors:?}");
    let mut complaints = Vec::new();
    for (path, text) in all_sources().iter().filter(|(path, _)| !is_test(path)) {
        let path = path.strip_prefix(root()).unwrap();
        let is_world = path.starts_with("sim/src/cluster/world/pure");
        if !is_world && !path.starts_with("src/driver") && !path.ends_with("quic/node/embedded.rs") {
            continue;
        }
        // The checkers of the world may look at anything.
        for (name, _) in doors.iter().filter(|(_, only_reads)| !(is_world && **only_reads)) {
            let is_call = |line: &str| {
                line.contains(&format!(".{name}("))
                    || [")", "("].iter().any(|end| line.contains(&format!("::{name}{end}")))
            };
            let is_excepted = exceptions.iter().any(|(file, door)| path.ends_with(file) && door == name);
            for (number, _) in code(text).filter(|(_, line)| is_call(line) && !is_excepted) {
                complaints.push(format!(
                    "{}:{number}: `{name}` is private; move the work into the node",
                    path.display()
                ));
            }
        }
    }
    complain(&complaints);
}

/// Deprecated names do not count, nor do the second paths of documented items, which `cfg_attr` hides.
#[test]
fn few_items_are_hidden() {
    let mut hidden = Vec::new();
    for (path, text) in
        all_sources().iter().filter(|(path, _)| part_of(path).is_some() && !path.ends_with("renamed.rs"))
    {
        let lines = Vec::from_iter(text.lines());
        for index in (0..lines.len()).filter(|index| lines[*index].trim() == "#[doc(hidden)]") {
            let below =
                lines[index..].iter().map(|line| line.trim()).take_while(|line| line.starts_with("#["));
            if !below
                .chain(preamble(&lines, index))
                .any(|line| line.starts_with("#[") && line.contains("deprecated"))
            {
                hidden.push(format!("{}:{}", path.display(), index + 1));
            }
        }
    }
    assert!((1..=50).contains(&hidden.len()), "make one of these {} private: {hidden:#?}", hidden.len());
}

#[test]
fn node_directory_shows_its_subjects() {
    let entries = fs::read_dir(root().join("src/node")).expect("a directory").count();
    assert!(entries <= 22, "src/node has {entries} entries: put the new module under its subject");
}

#[test]
fn each_checker_names_its_source_on_its_first_line() {
    let mut found = Vec::new();
    sources(&root().join("sim/src/cluster/checkers"), &mut found);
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

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Returns the entries of an array of tables in a TOML file.
fn tables(path: &str, name: &str) -> Vec<toml::Value> {
    let file: toml::Table = toml::from_str(&read(path)).unwrap_or_else(|error| panic!("{path}: {error}"));
    file[name].as_array().expect("an array of tables").clone()
}

#[test]
fn every_mutant_of_the_list_still_applies() {
    let mutants = tables("sim/mutants.toml", "mutant");
    assert!(mutants.len() > 100);
    let mut complaints = Vec::new();
    for mutant in &mutants {
        let text = |key: &str| mutant.get(key).and_then(toml::Value::as_str);
        let [id, file, find, ..] = ["id", "file", "find", "rule", "replace", "world"]
            .map(|key| text(key).unwrap_or_else(|| panic!("mutant {mutant:?} has no `{key}`")));
        let times = read(file).matches(find).count();
        if times != 1 {
            complaints.push(format!(
                "mutant {id}: its `find` text occurs {times} times in {file}, but must occur once"
            ));
        }
    }
    complain(&complaints);
}

/// `cargo test` builds neither a target with `test = false` nor the tests of an example, unless they are named.
#[test]
fn ci_runs_every_target_of_the_full_tier() {
    let mut targets = Vec::new();
    for target in ["Cargo.toml", "sim/Cargo.toml"].iter().flat_map(|manifest| tables(manifest, "test")) {
        if target.get("test").and_then(toml::Value::as_bool) == Some(false) {
            targets.push(format!("--test {}", target["name"].as_str().expect("a name")));
        }
    }
    let mut examples = Vec::new();
    for directory in ["examples", "sim/examples"] {
        sources(&root().join(directory), &mut examples);
    }
    // That package has a stage of its own.
    examples.retain(|path| !path.starts_with(root().join("examples/sqlite")));
    for example in
        examples.iter().filter(|path| fs::read_to_string(path).expect("readable").contains("#[test]"))
    {
        targets.push(format!("--example {}", example.file_stem().expect("a name").display()));
    }
    let script = read(".ci/run");
    let listed: String = script.lines().filter(|line| line.contains("_TESTS=(")).collect();
    targets.retain(|target| !listed.replace(')', " ").contains(&format!("{target} ")));
    complain(
        &targets
            .iter()
            .map(|target| format!(".ci/run: add `{target}` to PROCESS_TESTS or SIMULATION_TESTS"))
            .collect::<Vec<_>>(),
    );
}

#[test]
fn hosted_workflows_have_a_job_for_each_stage() {
    let script = read(".ci/run");
    let list = |name: &str| -> Vec<&str> {
        let stages =
            script.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix("=(")?.strip_suffix(')'));
        stages.expect("a list of stages").split(' ').collect()
    };
    let mut listed = BTreeSet::new();
    for (workflow, stages) in [("ci.yml", list("DEFAULT")), ("scheduled.yml", list("RELEASE"))] {
        let matrix = format!("stage: [{}]", stages.join(", "));
        assert!(
            read(&format!(".github/workflows/{workflow}")).contains(&matrix),
            "{workflow} must have `{matrix}`"
        );
        listed.extend(stages);
    }
    let defined = script.lines().filter_map(|line| line.strip_prefix("stage_")?.strip_suffix("() {"));
    assert_eq!(defined.collect::<BTreeSet<_>>(), listed, "list each stage of .ci/run in one of its lists");
    assert!(list("RELEASE").len() <= 9, "make a slow check cheaper instead of moving it out of DEFAULT");
}
