//! `health --watch`: redraws the view on a terminal, and otherwise prints it once, followed by the events.

use std::io::{self, IsTerminal as _, Write as _};
use std::pin::pin;
use std::time::Duration;

use serde::Serialize;
use tokio::time::{Instant, sleep, timeout};

use super::changes::ChangeTracker;
use super::json::Report;
use super::problems;
use super::screen::Screen;
use super::survey::Surveyor;
use super::text;
use crate::clock::timestamp;
use crate::output::{Failure, record_write_result};
use crate::waiting::with_wait_notice;

/// Pause between two rounds.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the screen shows the age of its view while a survey is overdue.
const OVERDUE_REDRAW_INTERVAL: Duration = Duration::from_secs(1);

/// A line of `--watch --json`.
#[derive(Serialize)]
struct Round<'a> {
    time: &'a str,
    #[serde(flatten)]
    report: Report<'a>,
    events: &'a [String],
}

/// Runs until the process is interrupted or its output is closed.
pub async fn watch(mut surveyor: Surveyor, json: bool) -> Result<(), Failure> {
    let is_dumb_terminal = std::env::var_os("TERM").is_some_and(|terminal_type| terminal_type == "dumb");
    let can_redraw = io::stdout().is_terminal() && !is_dumb_terminal;
    let mut screen = if can_redraw && !json { Some(Screen::default()) } else { None };
    let mut change_tracker = ChangeTracker::default();
    let mut survey = with_wait_notice("all members to answer", surveyor.survey()).await?;
    let mut is_first_round = true;
    loop {
        let time = timestamp();
        let findings = problems::find(&survey);
        let events = change_tracker.update(&survey, &findings);
        let output = if let Some(screen) = &mut screen {
            screen.record_round(&time, &events);
            screen.render(&survey, &findings, text::verdict(&survey))
        } else if json {
            let round = Round { time: &time, report: Report::new(&survey, &findings), events: &events };
            serde_json::to_string(&round)? + "\n"
        } else {
            let mut lines = if is_first_round { text::report_lines(&survey, &findings) } else { Vec::new() };
            for event in &events {
                lines.extend(text::wrap(&format!("{time}  {event}"), text::INDENT));
            }
            lines.iter().map(|line| format!("{line}\n")).collect()
        };
        let is_output_open = print_and_flush(&output);
        if !is_output_open {
            return Ok(());
        }
        is_first_round = false;
        let shown_at = Instant::now();
        sleep(ROUND_INTERVAL).await;
        let mut pending_survey = pin!(surveyor.survey());
        survey = loop {
            if let Ok(survey_result) = timeout(OVERDUE_REDRAW_INTERVAL, &mut pending_survey).await {
                break survey_result?;
            }
            // The cluster may be failing, so a notice replaces the previous verdict.
            if let Some(screen) = &screen {
                let age_seconds = shown_at.elapsed().as_secs();
                let delay_notice =
                    format!("waiting for a node that does not answer; this view is {age_seconds} s old");
                print_and_flush(&screen.render(&survey, &findings, vec![delay_notice]));
            }
        };
    }
}

/// Returns `false` if the output is closed.
fn print_and_flush(text: &str) -> bool {
    let mut stdout = io::stdout().lock();
    record_write_result(stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()))
}
