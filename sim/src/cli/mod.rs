//! The commands, each in its own file, and the helpers that they share. An error is a message for the user.

pub mod component;
pub mod explore;
pub mod flight;
pub mod hunt;
pub mod inevitable;
pub mod merge;
pub mod mutants;
pub mod releases;
pub mod replicas;
pub mod report;
pub mod run;
pub mod shrink;
mod source;
pub mod sweep;
pub mod swim;
pub mod worlds;

use core::ops::Range;
use std::ffi::OsStr;
use std::path::Path;

use rivven_sim::checkers::Rule;
use rivven_sim::scenario::Scenario;

/// The result of a command that has run to its end. It decides the exit code.
#[derive(Clone, Copy)]
pub enum Status {
    Passed,
    /// The command has found a violation, a coverage gap or another unexpected result.
    Failed,
}

impl Status {
    fn passed_if(condition: bool) -> Status {
        if condition { Status::Passed } else { Status::Failed }
    }
}

/// Returns the source tree from which this binary was built.
fn project_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap_or(Path::new("."))
}

/// Describes the current commit of the [project](project_root). The text follows the word "commit" in messages.
pub fn describe_commit() -> String {
    // Excluding all tags makes git print the hash. `--dirty` is the suffix for uncommitted changes.
    let output = std::process::Command::new("git")
        .arg("-C")
        .arg(project_root())
        .args(["describe", "--always", "--exclude=*", "--dirty=, and changed since"])
        .output();
    match output {
        Ok(output) if output.status.success() => String::from_utf8_lossy(&output.stdout).trim().to_owned(),
        Ok(_) | Err(_) => "of an unknown commit".to_owned(),
    }
}

/// Reads a scenario file, and warns of unknown fields.
pub fn load_scenario(path: &Path) -> Result<Scenario, String> {
    let file = path.display();
    let text = read_text(path)?;
    // Some editors begin a file with a byte order mark.
    let text = text.trim_start_matches('\u{feff}');
    let scenario = Scenario::parse(text).map_err(|error| format!("{file}: {error}"))?;
    let warn_of_unknown_field =
        |field: serde_ignored::Path<'_>| eprintln!("warning: {file}: the unknown field {field} is ignored");
    // This second pass only finds the unknown fields.
    let _: Result<Scenario, _> =
        serde_ignored::deserialize(&mut serde_json::Deserializer::from_str(text), warn_of_unknown_field);
    Ok(scenario)
}

pub fn read_text(path: &Path) -> Result<String, String> {
    std::fs::read_to_string(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

pub fn write_text(path: &Path, text: &str) -> Result<(), String> {
    std::fs::write(path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))
}

/// Writes a file and creates its directory. An unchanged file keeps its timestamp, so cargo does not rebuild it.
fn write_if_changed(path: &Path, bytes: &[u8]) -> Result<(), String> {
    if std::fs::read(path).is_ok_and(|existing_bytes| existing_bytes == bytes) {
        return Ok(());
    }
    let directory = path.parent().unwrap_or(Path::new("."));
    let write_result = std::fs::create_dir_all(directory).and_then(|()| std::fs::write(path, bytes));
    write_result.map_err(|error| format!("cannot write {}: {error}", path.display()))
}

/// Formats the `--ignore` flags for a replay command, each with a leading space.
fn ignore_flags(ignored: &[Rule]) -> String {
    ignored.iter().map(|rule| format!(" --ignore {rule}")).collect()
}

/// Returns the start of a command that runs this program with the same Cargo profile, which avoids a rebuild of several minutes.
fn cargo_run_prefix() -> &'static str {
    let program = std::env::current_exe().unwrap_or_default();
    // The program is in `target/PROFILE`.
    let profile_directory = program.parent().and_then(Path::file_name).and_then(OsStr::to_str);
    match profile_directory {
        Some("debug") => "cargo run --bin rivven-sim --",
        Some("full") => "cargo run --profile full --bin rivven-sim --",
        Some("quick") => "cargo run --profile quick -p rivven-sim --",
        Some("dist") => "cargo run --profile dist -p rivven-sim --",
        _ => "cargo run --release --bin rivven-sim --",
    }
}

/// Returns the range of `seed_count` seeds from `first_seed` on. Fails if it is empty or overflows.
fn seed_range(first_seed: u64, seed_count: u64) -> Result<Range<u64>, &'static str> {
    match first_seed.checked_add(seed_count) {
        Some(end) if seed_count > 0 => Ok(first_seed..end),
        Some(_) | None => Err("--seeds must be at least 1, and the last seed must fit into 64 bits"),
    }
}
