//! The copy of the source tree that contains all mutants, and its build.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::joined::join;
use super::list::Mutant;
use crate::cli::{read, write_if_changed};

/// Names of the files and directories that are not copied.
const SKIPPED: [&str; 2] = [".git", "target"];

/// Copies the tree at `root` with these mutants in it, and returns the path of the copy.
///
/// A file that has not changed keeps its timestamp, so cargo does not build it again.
pub(super) fn copy_with_mutants(root: &Path, mutants: &[Mutant]) -> Result<PathBuf, String> {
    let mut by_file: BTreeMap<PathBuf, Vec<&Mutant>> = BTreeMap::new();
    for mutant in mutants {
        by_file.entry(root.join(&mutant.file)).or_default().push(mutant);
    }
    let mut joined = BTreeMap::new();
    for (file, mutants) in by_file {
        let text = join(&read(&file)?, &mutants)?;
        joined.insert(file, text);
    }
    let copy = root.join("target/mutants");
    mirror(root, &copy, &joined)?;
    Ok(copy)
}

/// Builds the simulator of a copy, and returns its path.
pub(super) fn build(copy: &Path) -> Result<PathBuf, String> {
    let mut cargo = Command::new("cargo");
    cargo.current_dir(copy).args([
        "build",
        "--workspace",
        "--bin=rivven-sim",
        "--profile=full",
        "--target-dir=target",
    ]);
    if !cargo.status().map_err(|error| format!("cannot start cargo: {error}"))?.success() {
        return Err(format!("the mutants in {} do not compile", copy.display()));
    }
    Ok(copy.join("target/full/rivven-sim"))
}

/// Makes `to` a copy of a file or a directory, except that the files in `replaced` get another text.
fn mirror(from: &Path, to: &Path, replaced: &BTreeMap<PathBuf, String>) -> Result<(), String> {
    let describe_error =
        |error: std::io::Error| format!("cannot copy {} to {}: {error}", from.display(), to.display());
    if let Some(text) = replaced.get(from) {
        return write_if_changed(to, text.as_bytes());
    }
    if !from.is_dir() {
        return write_if_changed(to, &std::fs::read(from).map_err(describe_error)?);
    }
    std::fs::create_dir_all(to).map_err(describe_error)?;
    for name in names(to).map_err(describe_error)?.into_iter().filter(|name| !from.join(name).exists()) {
        let stale = to.join(name);
        let removed =
            if stale.is_dir() { std::fs::remove_dir_all(stale) } else { std::fs::remove_file(stale) };
        removed.map_err(describe_error)?;
    }
    for name in names(from).map_err(describe_error)? {
        mirror(&from.join(&name), &to.join(&name), replaced)?;
    }
    Ok(())
}

fn names(directory: &Path) -> std::io::Result<Vec<PathBuf>> {
    let names = std::fs::read_dir(directory)?.map(|entry| Ok(PathBuf::from(entry?.file_name())));
    let mut names = names.collect::<std::io::Result<Vec<_>>>()?;
    names.retain(|name| !SKIPPED.iter().any(|skipped| name == Path::new(skipped)));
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
        assert_eq!(read(&to.join("kept.rs")).unwrap(), "two");
    }
}
