//! The commands that explain a failure: `report` draws the run, and `inevitable` finds the time of the cause.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use clap::{ArgMatches, FromArgMatches as _};
use rivven_cluster::primitives::{lock, to_usize};

use super::arguments::{path_argument, write_file};
use crate::kit::protocol::{Protocol, Report, Scenario, Trace, inevitable, run};
use crate::kit::report::{Caption, Picture, Verdict, html};
use crate::kit::search::argument_value;
use crate::kit::search::inevitable::Question;

/// Runs a scenario, and returns its report and its picture. The picture has at most `events_max` events.
fn run_with_picture<P: Protocol>(
    protocol: &P,
    scenario: &Scenario,
    events_max: usize,
) -> (Report, Arc<Mutex<Picture>>) {
    let picture = Arc::new(Mutex::new(Picture::new(events_max)));
    let report = run(protocol, scenario, Trace::new(None, Some(Arc::clone(&picture))));
    if let Some(violation) = &report.violation {
        println!("VIOLATION {violation}");
    }
    (report, picture)
}

/// Draws a run. Returns true even if the run has a violation, because the picture explains it.
pub(super) fn write_timeline<P: Protocol>(
    protocol: &P,
    scenario: &Scenario,
    matches: &ArgMatches,
    program: &str,
) -> Result<bool, String> {
    let events_max = to_usize(argument_value::<u64>(matches, "events"));
    let (report, picture) = run_with_picture(protocol, scenario, events_max);
    let picture = lock(&picture);
    let event_count = picture.events();
    let output_path = argument_value::<PathBuf>(matches, "out");
    let drawn_count = event_count.min(events_max.max(1));
    let mut caption = caption(matches, scenario, &report, program);
    if drawn_count < event_count {
        caption.about.push(format!("of {event_count} events the last {drawn_count} are drawn"));
    }
    write_file(&output_path, &html(&picture, &caption))?;
    println!("{drawn_count} of {event_count} events are drawn in {}", output_path.display());
    Ok(true)
}

fn caption(matches: &ArgMatches, scenario: &Scenario, report: &Report, program: &str) -> Caption {
    let Scenario { seed, nodes, faults, .. } = scenario;
    let fault_count = faults.len();
    let effective_count = report.effects.effective();
    let Report { simulated, requests, replies, violation, .. } = report;
    let command = match path_argument(matches, "file") {
        Some(file) => format!("{program} replay {}", file.display()),
        None => format!("{program} run --seed {seed}"),
    };
    let about = vec![
        format!("{nodes} nodes; {fault_count} faults, of which {effective_count} had an effect"),
        format!("{replies} of {requests} requests were answered in {simulated:.1?} of simulated time"),
    ];
    let verdict = violation.as_ref();
    let verdict =
        verdict.map(|violation| Verdict { rule: violation.rule.clone(), text: violation.what.clone() });
    Caption { title: format!("seed {seed}"), command, about, verdict }
}

/// Searches for the time from which a violation was inevitable, and prints the result. Returns true as [`write_timeline`] does.
pub(super) fn print_inevitable<P: Protocol + Sync>(
    protocol: &P,
    scenario: &Scenario,
    matches: &ArgMatches,
) -> Result<bool, String> {
    let (_, picture) = run_with_picture(protocol, scenario, usize::MAX);
    let question = Question::from_arg_matches(matches).map_err(|error| error.to_string())?;
    match inevitable(protocol, scenario, &question) {
        Some(answer) => print!("{}", answer.to_text(&lock(&picture))),
        None => println!("no violation: there is nothing to analyze"),
    }
    Ok(true)
}
