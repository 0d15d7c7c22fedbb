//! `run` and `replay`: run one scenario, and print its faults, its result and its trace hash.

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use rivven_sim::checkers::Rule;
use rivven_sim::kit::trace::{TRACE_FORMAT, Trace};
use rivven_sim::scenario::Scenario;
use rivven_sim::workload::default_app::DefaultApp;
use rivven_sim::world::{self, Options, Report};

use super::Status;
use super::source::Source;

/// The arguments of `run`.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    source: Source,
    /// Write the scenario to this file, so that you can edit it and `replay` it.
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    #[command(flatten)]
    outputs: Outputs,
}

/// The arguments of `replay`.
#[derive(clap::Args)]
pub struct ReplayArguments {
    /// Scenario file written by `run --save` or `shrink --save`.
    #[arg(required_unless_present = "flight", conflicts_with = "flight")]
    file: Option<PathBuf>,
    #[command(flatten)]
    flight: super::flight::FlightArguments,
    /// Do not check this invariant; may be repeated.
    #[arg(long, value_name = "INVARIANT")]
    ignore: Vec<Rule>,
    #[command(flatten)]
    outputs: Outputs,
}

/// Files that are written besides the summary.
#[derive(clap::Args)]
struct Outputs {
    /// Write every record of the trace to this file, one per line.
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// Write the client requests and their outcomes to this file, one JSON object per line.
    #[arg(long, value_name = "FILE")]
    history: Option<PathBuf>,
    /// Has no effect: every violation fails the run.
    #[arg(long = "strict", hide = true)]
    _strict: bool,
}

/// Runs one seed.
pub fn run(Arguments { source, save, outputs }: Arguments) -> Result<Status, String> {
    let scenario = source.scenario()?;
    if let Some(path) = &save {
        super::write_text(path, &scenario.to_text())?;
    }
    run_and_print(&scenario, &source.variation.ignore, &outputs, &source.replay_command(&scenario))
}

/// Runs a scenario file, or replays a flight recording.
pub fn replay(arguments: ReplayArguments) -> Result<Status, String> {
    if let Some(recording_path) = &arguments.flight.flight {
        let no_timeline = None;
        let trace = Trace::new(trace_writer(&arguments.outputs)?, no_timeline);
        let result = super::flight::replay_and_print(recording_path, &arguments.flight, trace)?;
        return Ok(Status::passed_if(result.has_passed));
    }
    let Some(scenario_path) = &arguments.file else {
        return Err("specify a scenario file or --flight".to_owned());
    };
    let ignore_flags = super::ignore_flags(&arguments.ignore);
    let replay_command =
        format!("{} replay {}{ignore_flags}", super::cargo_run_prefix(), scenario_path.display());
    run_and_print(
        &super::load_scenario(scenario_path)?,
        &arguments.ignore,
        &arguments.outputs,
        &replay_command,
    )
}

/// Creates the file of `--trace`, if that flag is set.
fn trace_writer(outputs: &Outputs) -> Result<Option<Box<dyn Write + Send>>, String> {
    let Some(path) = &outputs.trace else { return Ok(None) };
    Ok(Some(Box::new(create_file(path)?)))
}

fn run_and_print(
    scenario: &Scenario,
    ignored_rules: &[Rule],
    outputs: &Outputs,
    replay_command: &str,
) -> Result<Status, String> {
    let trace = trace_writer(outputs)?;
    let ignored = ignored_rules.iter().copied().collect();
    let report = world::run(scenario, Options { ignored, trace, ..Options::default() });
    if let Some(path) = &outputs.history {
        let mut file = create_file(path)?;
        // The simulated application formats the commands and their results.
        let app = DefaultApp::new(&scenario.shape);
        let write_result = report.history.write_json_lines(&app, &mut file).and_then(|()| file.flush());
        write_result.map_err(|error| format!("cannot write {}: {error}", path.display()))?;
    }
    print_report(scenario, &report, replay_command);
    Ok(Status::passed_if(report.violation.is_none()))
}

fn create_file(path: &Path) -> Result<BufWriter<File>, String> {
    let file = File::create(path).map_err(|error| format!("cannot write {}: {error}", path.display()))?;
    Ok(BufWriter::new(file))
}

fn print_report(scenario: &Scenario, report: &Report, replay_command: &str) {
    let Scenario { seed, world, shape, faults, .. } = scenario;
    println!("seed {seed}, {world} world: {} nodes, {} clients", shape.nodes, shape.clients);
    let format_seconds = |millis: u64| format!("{:>3}.{:03}s", millis / 1000, millis % 1000);
    // Each window is a fault with its ID, its start and its end.
    for window in faults {
        let effect_marker = if report.effects.had_effect(window.id) { ' ' } else { '-' };
        println!(
            " {effect_marker}{:>5} {} to {}  {}",
            window.id,
            format_seconds(window.begins),
            format_seconds(window.ends),
            window.fault
        );
    }
    let command_counts = report.history.counts();
    println!(
        "{:.1} simulated seconds, {} events; commands: {} acknowledged, {} failed, {} unknown",
        report.simulated.as_secs_f64(),
        report.events,
        command_counts.done,
        command_counts.failed,
        command_counts.unknown
    );
    println!(
        "{} of {} faults had an effect (- marks the others); {} elections, {} restarts",
        report.effects.effective_fault_count(),
        faults.len(),
        report.elections,
        report.restarts
    );
    let had_intolerable_fault = report.forgiven;
    if had_intolerable_fault {
        println!(
            "a disk lost synced data, or another fault that Raft does not tolerate occurred; most invariants were not checked after it"
        );
    }
    match &report.violation {
        None => println!("no violation"),
        Some(violation) => {
            println!(
                "VIOLATION {violation}\n  commit {}, trace format {TRACE_FORMAT}",
                super::describe_commit()
            );
            println!("  replay: {replay_command}");
        }
    }
    println!("trace: {} records", report.records);
    println!("trace-hash: {:016x}", report.hash);
}
