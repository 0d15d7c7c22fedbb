//! The lines of the library that a change has added or edited.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::place::Place;

pub struct Diff {
    /// The added or edited lines of each file.
    changed_lines: BTreeMap<String, Vec<Range<usize>>>,
}

impl Diff {
    /// Compares the working tree with a revision. Files that git does not track yet are new.
    pub fn since(tree: &Path, revision: &str) -> Result<Diff> {
        let options =
            ["diff", "--unified=0", "--inter-hunk-context=0", "--no-prefix", "--no-color", "--no-ext-diff"];
        let patch = git(tree, &[&options[..], &["--end-of-options", revision, "--", "src"]].concat())?;
        let mut diff = Diff::parse(&patch).context("cannot parse the output of `git diff`")?;
        for file in git(tree, &["ls-files", "--others", "--exclude-standard", "src"])?.lines() {
            diff.changed_lines.entry(file.to_owned()).or_default().push(0..usize::MAX);
        }
        Ok(diff)
    }

    fn parse(patch: &str) -> Option<Diff> {
        let mut diff = Diff { changed_lines: BTreeMap::new() };
        let mut file = "";
        for line in patch.lines() {
            if let Some(name) = line.strip_prefix("+++ ") {
                file = name;
            } else if line.starts_with("@@ ") {
                let added = line.split(' ').nth(2)?;
                let (first, count) = added.split_once(',').unwrap_or((added, "1"));
                let first: usize = first.parse().ok()?;
                let count: usize = count.parse().ok()?;
                diff.changed_lines.entry(file.to_owned()).or_default().push(first..first + count);
            }
        }
        Some(diff)
    }

    /// Returns the changed source files.
    pub fn files(&self) -> impl Iterator<Item = &str> {
        self.changed_lines.keys().map(String::as_str).filter(|file| file.ends_with(".rs"))
    }

    pub fn touches(&self, place: &Place) -> bool {
        let Some(ranges) = self.changed_lines.get(&place.file) else { return false };
        ranges.iter().any(|range| place.lines().any(|line| range.contains(&line)))
    }
}

fn git(tree: &Path, arguments: &[&str]) -> Result<String> {
    let output =
        Command::new("git").current_dir(tree).args(arguments).output().context("cannot start git")?;
    ensure!(output.status.success(), "git has failed: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(String::from_utf8_lossy_owned(output.stdout))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::place::Position;

    #[test]
    fn condition_is_touched_if_any_of_its_lines_is_new() {
        let diff =
            Diff::parse("+++ src/a.rs\n@@ -3 +3 @@ fn f() {\n+a\n@@ -9,2 +8,0 @@\n@@ -20,0 +19,2 @@\n")
                .unwrap();
        let touches = |file: &str, first, last| {
            let at = |line| Position { line, column: 1 };
            diff.touches(&Place { file: file.to_owned(), start: at(first), end: at(last) })
        };
        assert!(touches("src/a.rs", 1, 3));
        assert!(touches("src/a.rs", 20, 22));
        assert!(!touches("src/a.rs", 4, 18));
        assert!(!touches("src/b.rs", 3, 3));
    }
}
