//! The commands that explain a failure: `report` draws the run, and `inevitable` finds the time of the cause.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use anstream::{print, println};
use clap::Args;

use super::{Which, save};
use crate::protocol::{Protocol, Report, Scenario, Trace, inevitable, run};
use crate::report::{Caption, Picture, Verdict, html};
use crate::runtime::lock::lock;
use crate::search::inevitable::SearchArguments;

#[derive(Args)]
pub(super) struct ReportArguments {
    #[command(flatten)]
    which: Which,
    /// Write the HTML to this file.
    #[arg(long, value_name = "FILE", default_value = "report.html")]
    out: PathBuf,
    /// Draw only the last N events.
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    events: usize,
}

#[derive(Args)]
pub(super) struct InevitableArguments {
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    search: SearchArguments,
}

/// Runs a scenario, and returns its report and its picture. The picture has at most `events` events.
fn picture_of<P: Protocol>(
    protocol: &P,
    scenario: &Scenario,
    events: usize,
) -> (Report, Arc<Mutex<Picture>>) {
    let picture = Arc::new(Mutex::new(Picture::new(events)));
    let report = run(protocol, scenario, Trace::new(None, Some(Arc::clone(&picture))));
    if let Some(violation) = &report.violation {
        println!("VIOLATION {violation}");
    }
    (report, picture)
}

/// Draws a run. Returns true even if the run has a violation, because the picture explains it.
pub(super) fn draw<P: Protocol>(
    protocol: &P,
    arguments: &ReportArguments,
    program: &str,
) -> Result<bool, String> {
    let scenario = arguments.which.scenario(protocol)?;
    let (report, picture) = picture_of(protocol, &scenario, arguments.events);
    let picture = lock(&picture);
    let (all, out) = (picture.events(), arguments.out.display());
    let drawn = all.min(arguments.events.max(1));
    let mut caption = caption(arguments, &scenario, &report, program);
    if drawn < all {
        caption.about.push(format!("of {all} events the last {drawn} are drawn"));
    }
    save(&arguments.out, &html(&picture, &caption))?;
    println!("{drawn} of {all} events are drawn in {out}");
    Ok(true)
}

fn caption(arguments: &ReportArguments, scenario: &Scenario, report: &Report, program: &str) -> Caption {
    let Scenario { seed, nodes, faults, .. } = scenario;
    let (count, effective) = (faults.len(), report.effects.effective());
    let Report { simulated, requests, replies, violation, .. } = report;
    let command = match &arguments.which.file {
        Some(file) => format!("{program} replay {}", file.display()),
        None => format!("{program} run --seed {seed}"),
    };
    let about = vec![
        format!("{nodes} nodes; {count} faults, of which {effective} had an effect"),
        format!("{replies} of {requests} requests were answered in {simulated:.1?} of simulated time"),
    ];
    let verdict = violation.as_ref();
    let verdict = verdict.map(|found| Verdict { rule: found.rule.clone(), text: found.what.clone() });
    Caption { title: format!("seed {seed}"), command, about, verdict }
}

/// Searches for the time from which a violation was inevitable, and prints the result. Returns true as [`draw`] does.
pub(super) fn ask<P: Protocol + Sync>(protocol: &P, arguments: &InevitableArguments) -> Result<bool, String> {
    let scenario = arguments.which.scenario(protocol)?;
    let (_, picture) = picture_of(protocol, &scenario, usize::MAX);
    let question = arguments.search.question(BTreeSet::new());
    match inevitable(protocol, &scenario, &question) {
        Some(answer) => print!("{}", answer.to_text(&lock(&picture))),
        None => println!("no violation: there is nothing to analyze"),
    }
    Ok(true)
}
