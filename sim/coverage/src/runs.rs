//! Runs an instrumented program once for each line of arguments, and keeps the results.

use std::collections::BTreeSet;
use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

use crate::build;
use crate::condition::{Branch, Catalog};
use crate::mapping::Mapping;

/// The result of one process.
#[derive(Deserialize, Serialize)]
pub struct Outcome {
    pub arguments: String,
    pub has_passed: bool,
    pub branches: BTreeSet<Branch>,
}

/// Returns the arguments that run the first seeds of both cluster worlds.
pub fn seeds(pure: u64, turmoil: u64) -> Vec<String> {
    let pure = (1..=pure).map(|seed| format!("run --seed {seed}"));
    pure.chain((1..=turmoil).map(|seed| format!("run --seed {seed} --world turmoil"))).collect()
}

/// Returns the arguments that run the component worlds.
pub fn components(tree: &Path) -> Result<Vec<String>> {
    let text = crate::read(&tree.join("sim/components.txt"))?;
    Ok(text
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with('#'))
        // Threads would contend for the counters.
        .map(|line| format!("component {}", line.replace("--seeds", "--jobs 1 --seeds")))
        .collect())
}

pub struct Runner<'a> {
    pub tree: &'a Path,
    pub program: &'a Path,
    pub mapping: &'a Mapping,
    pub catalog: &'a Catalog,
}

impl Runner<'_> {
    /// Runs the lines that have no saved result, one on each core. Returns the results of all.
    pub fn run(&self, lines: &[String]) -> Result<Vec<Outcome>> {
        let directory = self.prepare_results_directory()?;
        let path = |line: &String| directory.join(format!("{:016x}.json", hash(line)));
        let pending: Vec<&String> = lines.iter().filter(|line| !path(line).exists()).collect();
        let next = AtomicUsize::new(0);
        let work = || -> Result<()> {
            loop {
                let index = next.fetch_add(1, Ordering::Relaxed);
                let Some(line) = pending.get(index) else { return Ok(()) };
                if index.is_multiple_of(100) {
                    eprintln!("{index} of {} runs", pending.len());
                }
                self.run_one(line, &path(line))?;
            }
        };
        thread::scope(|scope| {
            let cores = thread::available_parallelism().map_or(1, usize::from);
            let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
            workers.into_iter().try_for_each(|worker| worker.join().expect("a worker does not panic"))
        })?;
        lines.iter().map(|line| Ok(serde_json::from_str(&crate::read(&path(line))?)?)).collect()
    }

    /// Returns the directory with the results of this build, and deletes those of earlier ones.
    fn prepare_results_directory(&self) -> Result<PathBuf> {
        let parent =
            build::directory(self.tree).join("results").join(self.program.file_name().unwrap_or_default());
        let current = parent.join(format!("{:016x}", hash(&(fs::read(self.program)?, self.catalog))));
        if parent.exists() && !current.exists() {
            fs::remove_dir_all(&parent).with_context(|| format!("cannot delete {}", parent.display()))?;
        }
        fs::create_dir_all(&current).with_context(|| format!("cannot create {}", current.display()))?;
        Ok(current)
    }

    fn run_one(&self, line: &str, result: &Path) -> Result<()> {
        let scratch = result.with_extension("profraw");
        let status = Command::new(self.program)
            .current_dir(self.tree)
            .args(line.split_whitespace())
            .env("LLVM_PROFILE_FILE", &scratch)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .status()
            .with_context(|| format!("cannot start {}", self.program.display()))?;
        status
            .code()
            .with_context(|| format!("`{} {line}` has ended with {status}", self.program.display()))?;
        if !status.success() {
            eprintln!("`{line}` has failed");
        }
        let branches = self.mapping.taken_branches(&scratch, self.catalog)?;
        let outcome = Outcome { arguments: line.to_owned(), has_passed: status.success(), branches };
        // An interruption must not leave half a result.
        crate::write(&scratch, &serde_json::to_string(&outcome)?)?;
        fs::rename(&scratch, result).with_context(|| format!("cannot write {}", result.display()))
    }
}

fn hash(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
