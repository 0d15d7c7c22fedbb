//! Builds the simulator and the library's tests with coverage counters.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use serde::Deserialize;

/// A message of cargo about a program that it has built.
#[derive(Deserialize)]
pub struct Artifact {
    pub executable: PathBuf,
    pub target: Target,
    profile: Profile,
}

#[derive(Deserialize)]
pub struct Target {
    pub name: String,
}

#[derive(Deserialize)]
struct Profile {
    test: bool,
}

/// Returns the directory for the builds and their results.
pub fn directory(tree: &Path) -> PathBuf {
    tree.join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into())).join("coverage")
}

pub fn simulator(tree: &Path) -> Result<PathBuf> {
    // The whole workspace would enable `config`, which no world runs.
    let arguments = "build -p rivven-sim --bin rivven-sim --profile full";
    Ok(cargo(tree, arguments)?.pop().context("cargo has built no simulator")?.executable)
}

/// Builds the unit tests and the tests of the public API.
pub fn tests(tree: &Path) -> Result<Vec<Artifact>> {
    let mut programs = cargo(tree, "test -p rivven-cluster --no-run --lib --test library")?;
    programs.retain(|program| program.profile.test);
    // Unit tests first, since they are closest to a condition.
    programs.sort_by_key(|program| program.target.name == "library");
    Ok(programs)
}

fn cargo(tree: &Path, arguments: &str) -> Result<Vec<Artifact>> {
    let output = Command::new("cargo")
        .current_dir(tree)
        .args(arguments.split(' '))
        .args(["--message-format", "json-render-diagnostics", "--target-dir"])
        .arg(directory(tree))
        .env("RUSTC_WORKSPACE_WRAPPER", concat!(env!("CARGO_MANIFEST_DIR"), "/rustc"))
        .stderr(Stdio::inherit())
        .output()
        .context("cannot start cargo")?;
    ensure!(output.status.success(), "`cargo {arguments}` has failed in {}", tree.display());
    let messages = String::from_utf8_lossy(&output.stdout);
    Ok(messages.lines().filter_map(|line| serde_json::from_str(line).ok()).collect())
}
