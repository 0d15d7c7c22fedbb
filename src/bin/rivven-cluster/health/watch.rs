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
use crate::output::Failure;
use crate::waiting::with_wait_notice;

/// Pause between two rounds, and the time after which a round is late.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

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
    let can_redraw = io::stdout().is_terminal()
        && std::env::var_os("TERM").is_none_or(|terminal_type| terminal_type != "dumb");
    let mut screen = (can_redraw && !json).then(Screen::default);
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
            let mut lines = if is_first_round { text::view(&survey, &findings) } else { Vec::new() };
            lines.extend(events.iter().flat_map(|event| text::wrap(&format!("{time}  {event}"), "  ")));
            lines.iter().map(|line| format!("{line}\n")).collect()
        };
        if !print_and_flush(&output) {
            return Ok(());
        }
        is_first_round = false;
        let shown_at = Instant::now();
        sleep(ROUND_INTERVAL).await;
        let mut pending_survey = pin!(surveyor.survey());
        survey = loop {
            if let Ok(next_survey) = timeout(ROUND_INTERVAL, &mut pending_survey).await {
                break next_survey?;
            }
            // The last verdict must not stay on the screen while the cluster fails.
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
    let mut output = io::stdout().lock();
    crate::output::record_write_result(output.write_all(text.as_bytes()).and_then(|()| output.flush()))
}
