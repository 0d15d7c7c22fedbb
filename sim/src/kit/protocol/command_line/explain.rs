//! The commands that explain a violation.
//!
//! `report` draws the run as an HTML timeline. `inevitable` finds the time from which the violation no longer depended
//! on random draws.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use clap::{ArgMatches, FromArgMatches as _};
use rivven_cluster::primitives::{lock, to_usize};

use super::arguments::{path_argument, write_file};
use crate::kit::protocol::{Protocol, Report, Scenario, Trace, inevitable, run};
use crate::kit::report::{Caption, Picture, SharedPicture, Verdict, html};
use crate::kit::search::argument_value;
use crate::kit::search::inevitable::Question;

/// Makes a picture keep all events.
const ALL_EVENTS: usize = usize::MAX;

/// Runs a scenario, records its events in `picture`, and prints its violation, if it has one.
fn run_into_picture<P: Protocol>(protocol: &P, scenario: &Scenario, picture: &SharedPicture) -> Report {
    let text_writer = None;
    let report = run(protocol, scenario, Trace::new(text_writer, Some(Arc::clone(picture))));
    if let Some(violation) = &report.violation {
        println!("VIOLATION {violation}");
    }
    report
}

/// Runs a scenario, and writes its HTML timeline to a file. `program` is the name of this binary.
pub(super) fn write_timeline<P: Protocol>(
    protocol: &P,
    scenario: &Scenario,
    matches: &ArgMatches,
    program: &str,
) -> Result<(), String> {
    // A picture keeps at least one event.
    let events_max = to_usize(argument_value::<u64>(matches, "events")).max(1);
    let picture = Arc::new(Mutex::new(Picture::new(events_max)));
    let report = run_into_picture(protocol, scenario, &picture);
    let picture = lock(&picture);
    let event_count = picture.event_count();
    let output_path = argument_value::<PathBuf>(matches, "out");
    let drawn_count = event_count.min(events_max);
    let mut caption = build_caption(matches, scenario, &report, program);
    if drawn_count < event_count {
        caption.summary_lines.push(format!("of {event_count} events the last {drawn_count} are drawn"));
    }
    write_file(&output_path, &html(&picture, &caption))?;
    println!("{drawn_count} of {event_count} events are drawn in {}", output_path.display());
    Ok(())
}

/// Returns the header of the timeline: a summary of the run, and the command that reproduces it.
fn build_caption(matches: &ArgMatches, scenario: &Scenario, report: &Report, program: &str) -> Caption {
    let Scenario { seed, nodes: node_count, faults, .. } = scenario;
    let fault_count = faults.len();
    let effective_count = report.effects.effective_fault_count();
    let Report { simulated: duration, requests: request_count, replies: reply_count, .. } = report;
    let replay_command = match path_argument(matches, "file") {
        Some(file) => format!("{program} replay {}", file.display()),
        None => format!("{program} run --seed {seed}"),
    };
    let summary_lines = vec![
        format!("{node_count} nodes; {fault_count} faults, of which {effective_count} had an effect"),
        format!(
            "{reply_count} of {request_count} requests were answered in {duration:.1?} of simulated time"
        ),
    ];
    let verdict = report
        .violation
        .as_ref()
        .map(|violation| Verdict { rule: violation.rule.clone(), text: violation.what.clone() });
    Caption { title: format!("seed {seed}"), command: replay_command, summary_lines, verdict }
}

/// Searches for the time from which a violation was inevitable, and prints the result.
pub(super) fn print_inevitable<P: Protocol + Sync>(
    protocol: &P,
    scenario: &Scenario,
    matches: &ArgMatches,
) -> Result<(), String> {
    // The result quotes the events around that time from the picture.
    let picture = Arc::new(Mutex::new(Picture::new(ALL_EVENTS)));
    run_into_picture(protocol, scenario, &picture);
    let search_parameters = Question::from_arg_matches(matches).map_err(|error| error.to_string())?;
    match inevitable(protocol, scenario, &search_parameters) {
        Some(search_result) => print!("{}", search_result.to_text(&lock(&picture))),
        None => println!("no violation: there is nothing to analyze"),
    }
    Ok(())
}
