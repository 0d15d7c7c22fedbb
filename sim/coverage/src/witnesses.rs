//! The tests that take the branches which no seed takes, as `sim/unreached.txt` lists them.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::build;
use crate::condition::{Branch, Catalog, Condition};
use crate::mapping::Mapping;
use crate::runs::Runner;

pub const FILE: &str = "sim/unreached.txt";

const HEADER: &str = "\
# Branches that no seed takes, each with a test that takes it. A name that begins with `library/` is in tests/library, and
# the others are unit tests. `.ci/coverage --renew` writes this file from instrumented runs of the tests.";

/// Separates a branch from its test.
const SEPARATOR: &str = "  # ";

/// The test of each branch, by its file and its description.
#[derive(Debug, Default, PartialEq)]
pub struct Witnesses(BTreeMap<String, BTreeMap<String, String>>);

impl Witnesses {
    /// Runs each test alone. Of those that take a branch, it names the one that takes the fewest others.
    pub fn find(tree: &Path, catalog: &Catalog, reached: &BTreeSet<Branch>) -> Result<Witnesses> {
        let mut witnesses = Witnesses::default();
        for artifact in build::tests(tree)? {
            let program = &artifact.executable;
            let runner = Runner { tree, program, mapping: &Mapping::read(program)?, catalog };
            let mut outcomes = runner.run(&tests_of(program)?)?;
            outcomes.sort_by_key(|outcome| outcome.branches.len());
            let prefix = if artifact.target.name == "library" { "library/" } else { "" };
            for outcome in outcomes {
                let test = format!("{prefix}{}", outcome.arguments.trim_start_matches("--exact "));
                ensure!(outcome.has_passed, "the test {test} fails; fix that first");
                for &Branch(number, value) in outcome.branches.difference(reached) {
                    let condition = &catalog.0[number];
                    let file = witnesses.0.entry(condition.place.file.clone()).or_default();
                    file.entry(describe(condition, value)).or_insert_with(|| test.clone());
                }
            }
        }
        Ok(witnesses)
    }

    pub fn parse(text: &str) -> Witnesses {
        let mut witnesses = Witnesses::default();
        let mut file = "";
        for line in text.lines().map(str::trim) {
            match line.rsplit_once(SEPARATOR) {
                Some((branch, test)) => {
                    witnesses
                        .0
                        .entry(file.to_owned())
                        .or_default()
                        .insert(branch.to_owned(), test.to_owned());
                }
                None => file = line,
            }
        }
        witnesses
    }

    pub fn of(&self, condition: &Condition, value: bool) -> Option<&str> {
        self.0.get(&condition.place.file)?.get(&describe(condition, value)).map(String::as_str)
    }
}

impl fmt::Display for Witnesses {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HEADER}")?;
        for (file, branches) in &self.0 {
            writeln!(f, "\n{file}")?;
            for (branch, test) in branches {
                writeln!(f, "  {branch}{SEPARATOR}{test}")?;
            }
        }
        Ok(())
    }
}

fn describe(condition: &Condition, value: bool) -> String {
    format!("{} is {value}", condition.name)
}

/// Returns the arguments that run each test of a program.
fn tests_of(program: &Path) -> Result<Vec<String>> {
    let output = Command::new(program)
        .arg("--list")
        .env("LLVM_PROFILE_FILE", program.with_extension("profraw"))
        .output()
        .with_context(|| format!("cannot start {}", program.display()))?;
    let list = String::from_utf8_lossy(&output.stdout);
    Ok(list
        .lines()
        .filter_map(|line| line.strip_suffix(": test"))
        .map(|test| format!("--exact {test}"))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_is_read_as_it_was_written() {
        let branches = BTreeMap::from([("f: a == '#' is true".to_owned(), "a::tests::b".to_owned())]);
        let witnesses = Witnesses(BTreeMap::from([("src/a.rs".to_owned(), branches)]));
        assert_eq!(Witnesses::parse(&witnesses.to_string()), witnesses);
        assert_eq!(Witnesses::parse(&witnesses.to_string().replace('\n', "\r\n")), witnesses);
    }
}
