//! `report`: draws a run as an HTML timeline.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use rivven_cluster::primitives::lock;
use rivven_sim::kit::report::{Caption, Picture, Verdict, html};
use rivven_sim::kit::trace::Trace;
use rivven_sim::scenario::Scenario;
use rivven_sim::world::{self, Options, Report};

use super::Status;
use super::source::Source;

/// The arguments of `report`.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    flight: super::flight::FlightArguments,
    /// Write the HTML to this file.
    #[arg(long, value_name = "FILE", default_value = "report.html")]
    out: PathBuf,
    /// Draw only the last N events.
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    events: usize,
}

/// Runs a scenario and draws it. A violation is not a failure of this command, whose purpose is to explain it.
pub fn run(arguments: &Arguments) -> Result<Status, String> {
    let events_max = arguments.events;
    let timeline = Arc::new(Mutex::new(Picture::new(events_max)));
    if let Some(path) = &arguments.flight.flight {
        let text_writer = None;
        let trace = Trace::new(text_writer, Some(Arc::clone(&timeline)));
        let caption = super::flight::replay_and_print(path, &arguments.flight, trace)?.caption;
        return write_html(arguments, &lock(&timeline), &caption);
    }
    let scenario = arguments.source.scenario()?;
    let options = Options { picture: Some(Arc::clone(&timeline)), ..arguments.source.variation.options() };
    let report = world::run(&scenario, options);
    let timeline = lock(&timeline);
    if let Some(violation) = &report.violation {
        println!("VIOLATION {violation}");
    }
    let caption = describe_run(arguments, &scenario, &report, timeline.event_count());
    write_html(arguments, &timeline, &caption)
}

fn write_html(arguments: &Arguments, timeline: &Picture, caption: &Caption) -> Result<Status, String> {
    super::write_text(&arguments.out, &html(timeline, caption))?;
    let event_count = timeline.event_count();
    let drawn_count = event_count.min(arguments.events);
    println!("{drawn_count} of {event_count} events are drawn in {}", arguments.out.display());
    Ok(Status::Passed)
}

/// Returns the text above the timeline. `event_count` includes the events that are not drawn.
fn describe_run(arguments: &Arguments, scenario: &Scenario, report: &Report, event_count: usize) -> Caption {
    let Scenario { seed, world, shape, faults, .. } = scenario;
    let command_counts = report.history.counts();
    let replay_command = arguments.source.replay_command(scenario);
    let mut description_lines = vec![
        format!("{} nodes, {} clients, commit {}", shape.nodes, shape.clients, super::describe_commit()),
        format!(
            "{:.1} simulated seconds; {} faults, of which {} had an effect; {} elections, {} restarts",
            report.simulated.as_secs_f64(),
            faults.len(),
            report.effects.effective_fault_count(),
            report.elections,
            report.restarts
        ),
        format!(
            "{} commands acknowledged, {} failed, {} unknown",
            command_counts.done, command_counts.failed, command_counts.unknown
        ),
    ];
    if event_count > arguments.events {
        description_lines.push(format!("of {event_count} events the last {} are drawn", arguments.events));
    }
    let verdict = report
        .violation
        .as_ref()
        .map(|violation| Verdict { rule: violation.rule.to_string(), text: violation.what.clone() });
    Caption {
        title: format!("seed {seed} in the {world} world"),
        command: replay_command,
        summary_lines: description_lines,
        verdict,
    }
}
