//! The tests that take the branches which no seed takes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::build;
use crate::condition::{Branch, Catalog};
use crate::mapping::Mapping;
use crate::runs::Runner;

/// Runs each test alone, and returns one for each branch that is not `reached`: the one that takes the fewest others.
pub fn find(tree: &Path, catalog: &Catalog, reached: &BTreeSet<Branch>) -> Result<BTreeMap<Branch, String>> {
    let mut tests = BTreeMap::new();
    for artifact in build::tests(tree)? {
        let program = &artifact.executable;
        let runner = Runner { tree, program, mapping: &Mapping::read(program)?, catalog };
        let mut outcomes = runner.run(&test_arguments(program)?)?;
        outcomes.sort_by_key(|outcome| outcome.branches.len());
        let prefix = if artifact.target.name == "library" { "library/" } else { "" };
        for outcome in outcomes {
            let test = format!("{prefix}{}", outcome.arguments.trim_start_matches("--exact "));
            ensure!(outcome.has_passed, "the test {test} fails; fix that first");
            for branch in outcome.branches.difference(reached) {
                tests.entry(*branch).or_insert_with(|| test.clone());
            }
        }
    }
    Ok(tests)
}

/// Returns the arguments that run each test of a program.
fn test_arguments(program: &Path) -> Result<Vec<String>> {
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
