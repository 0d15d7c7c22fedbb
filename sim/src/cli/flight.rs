//! `replay --flight` and `report --flight`: replay the flight recording of a production node.
//!
//! A *flight recording* has the latest inputs and outputs of a node. A *branch* is a replay that omits one of the inputs.

use core::time::Duration;
use std::path::{Path, PathBuf};

use rivven_cluster::flight::{Flight, Payloads, Step};
use rivven_cluster::raft::SoftState;
use rivven_sim::cluster::flight::branch::{BranchOptions, BranchOutcome, Divergence, branch};
use rivven_sim::cluster::flight::decode_flight;
use rivven_sim::cluster::flight::{Ending, ReplayOutcome, replay};
use rivven_sim::kit::report::{Caption, Verdict, truncated_debug};
use rivven_sim::kit::trace::Trace;

/// Arguments that select a flight recording, and optionally an input to omit from it.
#[derive(clap::Args)]
pub struct FlightArguments {
    /// Flight recording of a node, such as one written by `rivven-cluster record`.
    #[arg(long, value_name = "FILE")]
    pub flight: Option<PathBuf>,
    /// Omit this input of the recording (counted from 1), and show how the node behaves without it.
    #[arg(long, value_name = "INPUT", requires = "flight")]
    branch: Option<usize>,
    /// With --branch, keep the node running for this many seconds after the recording ends.
    #[arg(long, value_name = "SECONDS", default_value_t = 5, requires = "branch")]
    then: u64,
}

/// The result of replaying a flight recording.
pub struct ReplayResult {
    /// Whether the replay matched the recording or, with `--branch`, violated no invariant.
    pub has_passed: bool,
    /// The caption for the report.
    pub caption: Caption,
}

/// Replays a flight recording and prints the result.
pub fn replay_and_print(
    path: &Path,
    arguments: &FlightArguments,
    mut trace: Trace,
) -> Result<ReplayResult, String> {
    let flight = load_flight(path)?;
    let mut lines = describe_recording(path, &flight);
    // A verdict is the violation that the report highlights. A panic that the replay reproduces has one, but passes.
    let (has_passed, verdict) = match arguments.branch {
        None => {
            let replayed = replay(&flight, &mut trace);
            lines.extend(describe_replay(&flight, &replayed));
            (replayed.matches_recording(), replay_verdict(&flight, &replayed))
        }
        Some(input_number) => {
            let branch_options = BranchOptions {
                omitted_input_number: input_number,
                extra_time: Duration::from_secs(arguments.then),
            };
            let branched = branch(&flight, branch_options, &mut trace).map_err(|error| error.to_string())?;
            lines.extend(describe_branch(&branched, input_number));
            let verdict =
                branched.violation.clone().map(|text| Verdict { rule: "invariant".to_owned(), text });
            (verdict.is_none(), verdict)
        }
    };
    for line in &lines {
        println!("{line}");
    }
    println!("trace: {} records\ntrace-hash: {:016x}", trace.record_count(), trace.hash());
    let mut command = format!("{} replay --flight {}", super::cargo_run_prefix(), path.display());
    if let Some(input_number) = arguments.branch {
        command = format!("{command} --branch {input_number} --then {}", arguments.then);
    }
    let title = format!("flight recording of node {}", flight.node());
    Ok(ReplayResult { has_passed, caption: Caption { title, command, summary_lines: lines, verdict } })
}

fn load_flight(path: &Path) -> Result<Flight, String> {
    let file = path.display();
    let bytes = std::fs::read(path).map_err(|error| format!("cannot read {file}: {error}"))?;
    decode_flight(&bytes).map_err(|error| format!("{file}: {error}"))
}

fn describe_recording(path: &Path, flight: &Flight) -> Vec<String> {
    let (begins_at, ends_at) = flight.times();
    let input_count = flight.steps.iter().filter(|step| matches!(step, Step::Input(..))).count();
    let payload_description = match flight.payloads {
        Payloads::Hashed => "payloads are hashed",
        Payloads::Whole => "payloads are included",
    };
    vec![
        format!("{}: node {}, {}", path.display(), flight.node(), flight.reason),
        format!(
            "{:.3} seconds, {} steps, of which {input_count} inputs; {payload_description}",
            ends_at.saturating_since(begins_at).as_secs_f64(),
            flight.steps.len()
        ),
    ]
}

fn describe_replay(flight: &Flight, replayed: &ReplayOutcome) -> Vec<String> {
    let ReplayOutcome {
        ending,
        replayed_step_count: step_count,
        matching_output_count,
        missing_result_count,
    } = replayed;
    let headline = match ending {
        Ending::Identical => {
            format!("the replay matches the recording: {matching_output_count} outputs in {step_count} steps")
        }
        Ending::PanickedAgain(text) => {
            format!(
                "the replay matches the recording ({matching_output_count} outputs), and panics again: {text}"
            )
        }
        Ending::PanickedInStateMachine => {
            format!(
                "the replay matches the recording ({matching_output_count} outputs) up to the state machine's panic"
            )
        }
        Ending::PanicNotReproduced => {
            format!("the replay matches the recording ({matching_output_count} outputs), but does not panic")
        }
        Ending::Differs(step_index, difference) => {
            format!("step {step_index} of {} DIFFERS\n{difference}", flight.steps.len())
        }
        Ending::NodeFailed(step_index, text) => {
            format!("step {step_index} of {}: BROKEN: {text}", flight.steps.len())
        }
    };
    let mut lines = vec![headline];
    if *missing_result_count > 0 {
        lines.push(format!(
            "{missing_result_count} calls to the state machine have no result in the recording"
        ));
    }
    lines
}

/// Returns the violation that the report highlights, or `None` if the replay matches a recording without a panic.
fn replay_verdict(flight: &Flight, replayed: &ReplayOutcome) -> Option<Verdict> {
    let (rule, text) = match &replayed.ending {
        Ending::Identical => return None,
        Ending::PanicNotReproduced => {
            ("panic", "the recorded node panicked, but the replay does not".to_owned())
        }
        Ending::PanickedAgain(text) => ("panic", text.clone()),
        Ending::PanickedInStateMachine => ("panic", flight.reason.to_string()),
        Ending::Differs(step_index, difference) => {
            ("determinism", format!("step {step_index}: {}", truncated_debug(&difference.found)))
        }
        Ending::NodeFailed(step_index, text) => ("invariant", format!("step {step_index}: {text}")),
    };
    Some(Verdict { rule: rule.to_owned(), text })
}

fn describe_branch(branched: &BranchOutcome, input_number: usize) -> Vec<String> {
    let BranchOutcome {
        omitted_input,
        omitted_at,
        divergence,
        empty_read_count,
        violation,
        final_soft_state: replayed_state,
        recorded_soft_state: recorded_state,
    } = branched;
    let mut lines = vec![format!(
        "omitting input {input_number} at {:.3} s: {}",
        omitted_at.as_secs_f64(),
        truncated_debug(omitted_input)
    )];
    match divergence {
        None => lines.push("all outputs match the recording".to_owned()),
        Some(Divergence { diverged_at, replayed_output, recorded_output }) => {
            let describe_output =
                |output: &Option<_>| output.as_ref().map_or("nothing".to_owned(), truncated_debug);
            lines.push(format!("the outputs first differ at {:.3} s", diverged_at.as_secs_f64()));
            lines.push(format!("  recorded: {}", describe_output(recorded_output)));
            lines.push(format!("  replayed: {}", describe_output(replayed_output)));
        }
    }
    let describe_role = |soft_state: &Option<SoftState>| match soft_state {
        Some(state) => format!("{} in term {}", state.role, state.term),
        None => "unknown".to_owned(),
    };
    lines.push(format!(
        "final role: {}; in the recording: {}",
        describe_role(replayed_state),
        describe_role(recorded_state)
    ));
    if *empty_read_count > 0 {
        lines.push(format!(
            "{empty_read_count} record reads returned nothing, because a branch has no partition logs"
        ));
    }
    if let Some(text) = violation {
        lines.push(format!("BROKEN: {text}"));
    }
    lines
}
