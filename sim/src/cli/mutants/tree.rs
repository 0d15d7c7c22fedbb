//! The copy of the source tree that contains all mutants, and its build.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::joined::join_mutants;
use super::list::Mutant;
use crate::cli::{read_text, write_if_changed};

/// Names of the files and directories that are neither copied nor removed from the copy.
const SKIPPED_NAMES: [&str; 2] = [".git", "target"];

/// Copies the tree at `root` with these mutants in it, and returns the path of the copy.
///
/// A file that has not changed keeps its timestamp, so cargo does not build it again.
pub(super) fn copy_with_mutants(root: &Path, mutants: &[Mutant]) -> Result<PathBuf, String> {
    let mut mutants_by_file: BTreeMap<PathBuf, Vec<&Mutant>> = BTreeMap::new();
    for mutant in mutants {
        mutants_by_file.entry(root.join(&mutant.file)).or_default().push(mutant);
    }
    let mut mutated_sources = BTreeMap::new();
    for (file, file_mutants) in mutants_by_file {
        let text = join_mutants(&read_text(&file)?, &file_mutants)?;
        mutated_sources.insert(file, text);
    }
    let tree_copy = root.join("target/mutants");
    mirror(root, &tree_copy, &mutated_sources)?;
    Ok(tree_copy)
}

/// Builds the simulator of a copy, and returns its path.
pub(super) fn build(tree_copy: &Path) -> Result<PathBuf, String> {
    let mut cargo = Command::new("cargo");
    cargo.current_dir(tree_copy).args([
        "build",
        "--workspace",
        "--bin=rivven-sim",
        "--profile=full",
        "--target-dir=target",
    ]);
    let status = cargo.status().map_err(|error| format!("cannot start cargo: {error}"))?;
    if !status.success() {
        return Err(format!("the mutants in {} do not compile", tree_copy.display()));
    }
    Ok(tree_copy.join("target/full/rivven-sim"))
}

/// Makes `destination` a copy of the file or directory `source`, and removes the entries that `source` no longer has.
///
/// `replacements` maps the path of a source file to the text that its copy gets instead.
fn mirror(source: &Path, destination: &Path, replacements: &BTreeMap<PathBuf, String>) -> Result<(), String> {
    let describe_error = |error: std::io::Error| {
        format!("cannot copy {} to {}: {error}", source.display(), destination.display())
    };
    if let Some(text) = replacements.get(source) {
        return write_if_changed(destination, text.as_bytes());
    }
    if !source.is_dir() {
        return write_if_changed(destination, &std::fs::read(source).map_err(describe_error)?);
    }
    std::fs::create_dir_all(destination).map_err(describe_error)?;
    for name in mirrored_entry_names(destination).map_err(describe_error)? {
        if source.join(&name).exists() {
            continue;
        }
        let stale_path = destination.join(name);
        let removal = if stale_path.is_dir() {
            std::fs::remove_dir_all(stale_path)
        } else {
            std::fs::remove_file(stale_path)
        };
        removal.map_err(describe_error)?;
    }
    for name in mirrored_entry_names(source).map_err(describe_error)? {
        mirror(&source.join(&name), &destination.join(&name), replacements)?;
    }
    Ok(())
}

/// Returns the names of the entries of a directory, except for [`SKIPPED_NAMES`].
fn mirrored_entry_names(directory: &Path) -> std::io::Result<Vec<OsString>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(directory)? {
        let name = entry?.file_name();
        if !SKIPPED_NAMES.iter().any(|skipped| name == *skipped) {
            names.push(name);
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_follows_its_source_and_keeps_its_own_build() {
        let directory = tempfile::tempdir().unwrap();
        let from = directory.path().join("from");
        let to = directory.path().join("to");
        for file in [from.join("old/mod.rs"), from.join("kept.rs"), to.join("target/build")] {
            write_if_changed(&file, b"one").unwrap();
        }
        mirror(&from, &to, &BTreeMap::new()).unwrap();
        std::fs::remove_dir_all(from.join("old")).unwrap();
        mirror(&from, &to, &BTreeMap::from([(from.join("kept.rs"), "two".to_owned())])).unwrap();
        assert!(!to.join("old").exists() && to.join("target/build").exists());
        assert_eq!(read_text(&to.join("kept.rs")).unwrap(), "two");
    }
}
