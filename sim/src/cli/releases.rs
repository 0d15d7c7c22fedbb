//! `releases`: tests rolling upgrades of simulated clusters whose nodes start on an earlier release.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use rivven_sim::cluster::releases::{Release, upgrade_scenario};
use rivven_sim::kit::search::{UNSHARDED, cpu_count, for_each_seed};
use rivven_sim::world::{self, Options};

use super::Status;

/// The arguments of `releases`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Git commit of the release to upgrade from; may be repeated. The default is a built-in list of releases.
    #[arg(long, value_name = "COMMIT")]
    release: Vec<String>,
    /// Number of seeds for each release. Seeds whose scenario has no upgrade are skipped.
    #[arg(long, default_value_t = 300)]
    seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// Number of runs in parallel. The default is the number of CPUs.
    #[arg(long)]
    jobs: Option<usize>,
}

/// Commits of the releases whose data and messages this version understands.
const RELEASE_COMMITS: [&str; 5] = ["6dd7fb8", "eb9ebe3", "e801d50", "89d4a56", "f48c68a"];

/// Manifest of the program that runs a node of a release. The directory `tree` has the sources of that release.
const MANIFEST: &str = r#"[package]
name = "released-node"
edition = "2024"

[[bin]]
name = "released_node"
path = "examples/released_node/main.rs"

[dependencies]
rivven-cluster = { path = "tree", default-features = false, features = ["driver"] }
bytes = "1"
serde = { version = "1", features = ["derive"] }

[workspace]
exclude = ["tree"]
"#;

/// Runs the seeds with each release. Passes if each release had at least one upgrade, and all invariants held.
pub fn run(arguments: &Arguments) -> Result<Status, String> {
    let seeds_end =
        arguments.from.checked_add(arguments.seeds).ok_or("--from plus --seeds must fit into 64 bits")?;
    let jobs = arguments.jobs.unwrap_or_else(cpu_count);
    let requested_commits: Vec<&str> = arguments.release.iter().map(String::as_str).collect();
    let commits = if requested_commits.is_empty() { &RELEASE_COMMITS[..] } else { &requested_commits };
    let mut has_passed = true;
    for commit in commits {
        let release = build_release(commit)?;
        let started_at = Instant::now();
        let upgrade_count = AtomicU64::new(0);
        let violation_count = AtomicU64::new(0);
        // The closure always returns `true`, so that all seeds run.
        for_each_seed(arguments.from..seeds_end, UNSHARDED, jobs, |seed| {
            let Some(scenario) = upgrade_scenario(seed) else { return true };
            let options = Options { release: Some(release.clone()), is_untraced: true, ..Options::default() };
            upgrade_count.fetch_add(1, Ordering::Relaxed);
            if let Some(violation) = world::run(&scenario, options).violation {
                println!("{commit}, seed {seed}: VIOLATION {violation}");
                println!("  replay: rivven-sim dev releases --release {commit} --from {seed} --seeds 1");
                violation_count.fetch_add(1, Ordering::Relaxed);
            }
            true
        });
        let upgrade_count = upgrade_count.into_inner();
        let violation_count = violation_count.into_inner();
        let seconds = started_at.elapsed().as_secs_f64();
        println!(
            "{commit}: {upgrade_count} upgraded clusters in {seconds:.1} s, {violation_count} violations"
        );
        if violation_count > 0 || upgrade_count == 0 {
            has_passed = false;
        }
    }
    Ok(Status::passed_if(has_passed))
}

/// Builds the program that runs a node of a release, and returns it with its feature level.
fn build_release(commit: &str) -> Result<Release, String> {
    let root = super::project_root();
    let directory = root.join("target/releases").join(commit);
    let release_tree = directory.join("tree");
    if !release_tree.join("Cargo.toml").exists() {
        std::fs::create_dir_all(&release_tree)
            .map_err(|error| format!("cannot create {}: {error}", release_tree.display()))?;
        extract_commit(root, commit, &release_tree)?;
    }
    let write_file = |file: &str, text: &str| super::write_if_changed(&directory.join(file), text.as_bytes());
    write_file("Cargo.toml", MANIFEST)?;
    write_file("examples/released_node/main.rs", include_str!("../../examples/released_node/main.rs"))?;
    write_file("src/cluster/releases/protocol.rs", include_str!("../cluster/releases/protocol.rs"))?;
    if !directory.join("Cargo.lock").exists() {
        std::fs::copy(release_tree.join("Cargo.lock"), directory.join("Cargo.lock"))
            .map_err(|error| error.to_string())?;
    }
    // The location of the trait `StateMachine` depends on the release.
    let trait_source = super::read_text(&release_tree.join("src/state_machine.rs"))
        .or_else(|_| super::read_text(&release_tree.join("src/application/state_machine/mod.rs")))?;
    let target_directory = root.join("target/releases/build");
    let mut cargo = Command::new("cargo");
    cargo.current_dir(&directory).args(["rustc", "--quiet", "--release", "--bin", "released_node"]);
    cargo.arg("--target-dir").arg(&target_directory);
    // All further arguments are for rustc.
    cargo.args(["--", "--cap-lints", "allow"]);
    // If the trait of the release lacks a method, a `cfg` flag keeps the program from implementing it.
    for (trait_method, cfg_if_missing) in
        [("fn apply_in", "first_release"), ("fn rules", "unversioned"), ("fn authorizer", "unrestricted")]
    {
        if !trait_source.contains(trait_method) {
            cargo.args(["--cfg", cfg_if_missing]);
        }
    }
    eprintln!("building a node of {commit}");
    run_to_success(&mut cargo)?;
    // All releases share the target directory, so the next build overwrites this executable.
    let program = directory.join("released_node");
    std::fs::copy(target_directory.join("release/released_node"), &program)
        .map_err(|error| error.to_string())?;
    query_release(program)
}

/// Asks the program for its feature level, which is the version of the protocol that it speaks, and returns its release.
fn query_release(program: PathBuf) -> Result<Release, String> {
    let output = Command::new(&program).arg("feature-level").output().map_err(|error| error.to_string())?;
    let parsed_level = String::from_utf8_lossy(&output.stdout).trim().parse();
    let feature_level = parsed_level
        .map_err(|error| format!("{} did not print its feature level: {error}", program.display()))?;
    Ok(Release { program, feature_level })
}

/// Copies the files of a commit into a directory, with `git archive | tar -x`.
fn extract_commit(root: &Path, commit: &str, release_tree: &Path) -> Result<(), String> {
    let mut git = Command::new("git");
    git.current_dir(root).args(["archive", commit]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut git_process = git.spawn().map_err(|error| format!("cannot start git: {error}"))?;
    let archive = git_process.stdout.take().map_or_else(Stdio::null, Stdio::from);
    let tar_result = run_to_success(Command::new("tar").arg("-x").arg("-C").arg(release_tree).stdin(archive));
    let git_output = git_process.wait_with_output().map_err(|error| error.to_string())?;
    // If git fails, tar fails as well, so the error of git comes first.
    if !git_output.status.success() {
        let stderr = String::from_utf8_lossy(&git_output.stderr);
        return Err(format!("git has no commit {commit}; fetch the whole history: {stderr}"));
    }
    tar_result
}

/// Runs a command. If it fails, the error is its standard error.
fn run_to_success(command: &mut Command) -> Result<(), String> {
    let output = command.output().map_err(|error| format!("cannot start {command:?}: {error}"))?;
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy_owned(output.stderr)) }
}
