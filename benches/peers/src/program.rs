//! Builds `rivven-cluster`, and measures it with its own command `bench`, which starts and loads a new cluster.

use std::io::{self, Seek};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use tokio::process::Command;
use tokio::time::timeout;

use crate::process::ProcessGroup;
use crate::results::Measurement;
use crate::workload::{Operation, PARTITION_COUNT, Timing, Workload};

/// Time that `bench` gets to start its cluster and to create the keys.
const SETUP_TIMEOUT: Duration = Duration::from_secs(300);

/// A `rivven-cluster` binary.
pub struct Program {
    path: PathBuf,
    /// The heading of its column.
    pub name: String,
}

impl Program {
    /// Returns the binaries at these paths. Without any, builds the one of this repository.
    pub async fn find_or_build(paths: &[PathBuf]) -> Result<Vec<Program>> {
        if paths.is_empty() {
            return Ok(vec![Program::open(&build().await?).await?]);
        }
        let mut programs = Vec::new();
        for path in paths {
            let mut program = Program::open(path).await?;
            // Two builds may have the same version.
            if paths.len() > 1 {
                program.name = format!("{} (`{}`)", program.name, path.display());
            }
            programs.push(program);
        }
        Ok(programs)
    }

    async fn open(path: &Path) -> Result<Program> {
        // A name without a directory would be searched in PATH.
        let path = path.canonicalize().with_context(|| format!("cannot find {}", path.display()))?;
        let name = capture(Command::new(&path).arg("--version")).await?.trim().to_owned();
        ensure!(name.starts_with("rivven-cluster"), "{} is not a rivven-cluster binary", path.display());
        Ok(Program { path, name })
    }

    pub async fn measure(&self, workload: Workload, timing: Timing, parent: &Path) -> Result<Measurement> {
        // A `bench` that is killed leaves its data behind.
        let directory = tempfile::tempdir_in(parent)?;
        let mut command = Command::new(&self.path);
        command.args(["bench", "--json", "--op", workload.operation.name()]);
        command.arg("--dir").arg(directory.path());
        command.arg(format!("--clients={}", workload.clients));
        command.arg(format!("--connections={}", workload.connection_count()));
        command.arg(format!("--warm-up={}", timing.warm_up_seconds));
        command.arg(format!("--seconds={}", timing.seconds));
        if workload.operation == Operation::Produce {
            command.arg(format!("--partitions={PARTITION_COUNT}"));
        }
        if let Some(pause) = workload.pause {
            command.arg(format!("--pause-ms={}", pause.as_millis()));
        }
        let output = timeout(SETUP_TIMEOUT + timing.total(), capture(&mut command)).await;
        parse_report(&output.context("`bench` timed out")??)
    }
}

/// Builds the binary as it is released, and returns its path.
async fn build() -> Result<PathBuf> {
    #[derive(Deserialize)]
    struct Artifact {
        executable: PathBuf,
    }

    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."));
    command.args(["build", "--locked", "--profile=dist", "--bin=rivven-cluster"]);
    command.arg("--message-format=json-render-diagnostics");
    // `cargo run` describes this package in variables that some build scripts watch. They would cause a rebuild.
    for (name, _) in std::env::vars_os() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_"].iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    eprintln!("building rivven-cluster with the profile dist; --program skips this");
    let messages = capture(&mut command).await?;
    let artifact = messages.lines().find_map(|line| serde_json::from_str::<Artifact>(line).ok());
    Ok(artifact.context("cargo has built no binary")?.executable)
}

/// Runs a command, and returns its standard output. Its standard error is that of this process.
async fn capture(command: &mut Command) -> Result<String> {
    let mut output = tempfile::tempfile()?;
    let status = ProcessGroup::spawn(command.stdout(output.try_clone()?))?.wait().await?;
    ensure!(status.success(), "{} has failed ({status})", command.as_std().get_program().display());
    output.rewind()?;
    Ok(io::read_to_string(output)?)
}

fn parse_report(json: &str) -> Result<Measurement> {
    #[derive(Deserialize)]
    struct Report {
        rows: [Row; 1],
    }

    #[derive(Deserialize)]
    struct Row {
        ops_s: f64,
        p50_us: u64,
        p99_us: u64,
        cpu_s_per_op: f64,
    }

    let Report { rows: [row] } = serde_json::from_str(json).context("cannot parse the output of `bench`")?;
    Ok(Measurement {
        per_second: row.ops_s,
        p50: Duration::from_micros(row.p50_us),
        p99: Duration::from_micros(row.p99_us),
        cores: row.cpu_s_per_op * row.ops_s,
    })
}
