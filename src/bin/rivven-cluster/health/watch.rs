//! `health --watch`: redraws the view on a terminal, and otherwise prints it once, followed by the events.

use std::collections::VecDeque;
use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use serde::Serialize;
use tokio::time::{MissedTickBehavior, interval};

use super::changes::Changes;
use super::json::Report;
use super::problems::{self, Finding};
use super::survey::{Survey, Surveyor};
use super::text;
use crate::clock::{time_of_day, timestamp};
use crate::output::Failure;
use crate::plural::counted;
use crate::waiting::announced;

/// Time between two rounds. A round takes longer while a node does not answer.
const INTERVAL: Duration = Duration::from_secs(1);
/// Most and least events on the screen. The least come before problems that do not fit.
const EVENTS_MAX: usize = 12;
const EVENTS_MIN: usize = 3;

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
    let is_screen = io::stdout().is_terminal() && std::env::var_os("TERM").is_none_or(|name| name != "dumb");
    let mut changes = Changes::default();
    let mut recent = VecDeque::new();
    let mut rounds = interval(INTERVAL);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    rounds.tick().await;
    let mut survey = announced("all members to answer", surveyor.survey()).await?;
    let mut is_first = true;
    loop {
        let time = timestamp();
        let problems = problems::find(&survey);
        let events = changes.note(&survey, &problems);
        let output = if json {
            let round = Round { time: &time, report: Report::new(&survey, &problems), events: &events };
            serde_json::to_string(&round)? + "\n"
        } else if is_screen {
            recent.extend(events.iter().map(|event| format!("{}  {event}", time_of_day(&time))));
            recent.drain(..recent.len().saturating_sub(EVENTS_MAX));
            screen(&survey, &problems, recent.make_contiguous(), &time)
        } else {
            let mut lines = if is_first { text::view(&survey, &problems) } else { Vec::new() };
            lines.extend(events.iter().flat_map(|event| text::wrap(&format!("{time}  {event}"), "  ")));
            lines.iter().map(|line| format!("{line}\n")).collect()
        };
        if !crate::output::note(io::stdout().write_all(output.as_bytes()).and_then(|()| io::stdout().flush()))
        {
            return Ok(());
        }
        is_first = false;
        rounds.tick().await;
        survey = surveyor.survey().await?;
    }
}

/// Returns what overwrites the whole terminal with the view. It changes no mode, so an interruption leaves the last view.
fn screen(survey: &Survey, problems: &[Finding], events: &[String], time: &str) -> String {
    let size =
        rustix::termios::tcgetwinsize(io::stdout()).ok().filter(|size| size.ws_row > 0 && size.ws_col > 0);
    let rows = size.map_or(24, |size| usize::from(size.ws_row));
    let columns = size.map_or(text::COLUMNS, |size| usize::from(size.ws_col));
    let mut lines = fit(survey, problems, events, time, rows.saturating_sub(1));
    for line in &mut lines {
        // Erasing comes first, because after a full line it would remove the last character.
        *line = format!("\x1b[2K{}\n", text::cut(line, columns));
    }
    format!("\x1b[H{}\x1b[J", lines.concat())
}

/// Returns at most this many lines: the table, the first problems, the verdict and the last events.
fn fit(survey: &Survey, problems: &[Finding], events: &[String], time: &str, rows: usize) -> Vec<String> {
    let mut lines = text::overview(survey);
    let mut footer = text::verdict(survey);
    footer.extend([String::new(), format!("events (UTC), as of {}:", time_of_day(time))]);
    let room = rows.saturating_sub(footer.len() + events.len().min(EVENTS_MIN));
    for (shown, problem) in problems.iter().enumerate() {
        let mut next = text::finding(problem);
        let is_last = shown + 1 == problems.len();
        if shown > 0 && lines.len() + next.len() + usize::from(!is_last) > room {
            lines.push(format!("{}: see `health`", counted(problems.len() - shown, "more problem")));
            break;
        }
        lines.append(&mut next);
    }
    lines.append(&mut footer);
    let hidden = events.len().saturating_sub(rows.saturating_sub(lines.len()));
    lines.extend(events[hidden..].iter().map(|event| text::cut(&text::printable(event), text::COLUMNS)));
    lines.truncate(rows);
    lines
}
