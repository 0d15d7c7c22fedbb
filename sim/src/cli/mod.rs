//! The commands, each in its own file.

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

use std::path::Path;

use rivven_sim::checkers::Rule;
use rivven_sim::scenario::Scenario;

/// Returns the source tree from which this binary was built.
fn project_root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap_or(Path::new("."))
}

/// Returns the current commit of the source tree from which this binary was built, if that tree still exists.
pub fn describe_commit() -> String {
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
    let text = text.trim_start_matches('\u{feff}');
    let scenario = Scenario::parse(text).map_err(|error| format!("{file}: {error}"))?;
    let warn_of_unknown_field =
        |field: serde_ignored::Path<'_>| eprintln!("warning: {file}: the unknown field {field} is ignored");
    // This second pass only finds the unknown fields.
    let _: Result<Scenario, _> =
        serde_ignored::deserialize(&mut serde_json::Deserializer::from_str(text), warn_of_unknown_field);
    Ok(scenario)
}

/// Reads a text file.
pub fn read_text(path: &Path) -> Result<String, String> {
    std::fs::read_to_string(path).map_err(|error| format!("cannot read {}: {error}", path.display()))
}

/// Writes a text to a file.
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

/// Formats the `--ignore` flags for a replay command.
fn ignore_flags(ignored: &[Rule]) -> String {
    ignored.iter().map(|rule| format!(" --ignore {rule}")).collect()
}

/// Returns the start of a command that runs this program. It keeps the profile, because another one takes minutes to build.
fn cargo_run_prefix() -> &'static str {
    let program = std::env::current_exe().unwrap_or_default();
    match program.parent().and_then(|directory| directory.file_name()?.to_str()) {
        Some("debug") => "cargo run --bin rivven-sim --",
        Some("full") => "cargo run --profile full --bin rivven-sim --",
        Some("quick") => "cargo run --profile quick -p rivven-sim --",
        Some("dist") => "cargo run --profile dist -p rivven-sim --",
        _ => "cargo run --release --bin rivven-sim --",
    }
}

/// Returns the seeds that start at `first_seed`.
fn seed_range(first_seed: u64, seed_count: u64) -> Result<core::ops::Range<u64>, &'static str> {
    match first_seed.checked_add(seed_count) {
        Some(end) if seed_count > 0 => Ok(first_seed..end),
        Some(_) | None => Err("--seeds must be at least 1, and the last seed must fit into 64 bits"),
    }
}
