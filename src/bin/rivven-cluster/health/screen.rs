//! Fits the view and the recent events into a terminal.

use std::io;

use super::problems::Finding;
use super::survey::Survey;
use super::text;
use crate::clock::time_of_day;
use crate::plural::counted;

/// Maximum number of events on the screen.
const EVENTS_MAX: usize = 12;
/// Number of events that stay on the screen even if not all problems fit.
const EVENTS_MIN: usize = 3;
/// Height of a terminal that does not report its size.
const DEFAULT_HEIGHT: usize = 24;

// ANSI escape sequences.
const CURSOR_HOME: &str = "\x1b[H";
const ERASE_LINE: &str = "\x1b[2K";
const ERASE_BELOW: &str = "\x1b[J";

#[derive(Default)]
pub struct Screen {
    events: Vec<String>,
    /// Time of day of the last round.
    last_round_time: String,
}

impl Screen {
    /// Notes a round with this timestamp, and its events.
    pub fn record_round(&mut self, timestamp: &str, events: &[String]) {
        time_of_day(timestamp).clone_into(&mut self.last_round_time);
        self.events.extend(
            events
                .iter()
                .map(|event| text::escape_control_characters(&format!("{}  {event}", self.last_round_time))),
        );
        self.events.drain(..self.events.len().saturating_sub(EVENTS_MAX));
    }

    /// Returns what overwrites the whole terminal. It changes no mode, so an interruption leaves the last view.
    pub fn render(&self, survey: &Survey, findings: &[Finding], verdict: Vec<String>) -> String {
        let size = rustix::termios::tcgetwinsize(io::stdout())
            .ok()
            .filter(|size| size.ws_row > 0 && size.ws_col > 0);
        let height = size.map_or(DEFAULT_HEIGHT, |size| usize::from(size.ws_row));
        let width = size.map_or(text::view_width(), |size| usize::from(size.ws_col));
        let mut frame = CURSOR_HOME.to_owned();
        for line in self.lines(survey, findings, verdict, height - 1) {
            // Erasing comes first, because after a full line it would remove the last character.
            frame += &format!("{ERASE_LINE}{}\n", text::truncate_to_width(&line, width));
        }
        frame + ERASE_BELOW
    }

    /// Returns at most this many lines: the table, the first problems, the verdict and the last events.
    fn lines(
        &self,
        survey: &Survey,
        findings: &[Finding],
        mut footer: Vec<String>,
        height: usize,
    ) -> Vec<String> {
        let mut lines = text::overview(survey);
        footer.extend([String::new(), format!("events until {} UTC:", self.last_round_time)]);
        let findings_end = height.saturating_sub(footer.len() + self.events.len().min(EVENTS_MIN));
        for (shown_count, finding) in findings.iter().enumerate() {
            let mut finding_lines = text::finding_lines(finding);
            let remaining_count = findings.len() - shown_count;
            // If more problems follow, one line must stay free to say so.
            let reserved_rows = if remaining_count > 1 { 1 } else { 0 };
            if shown_count > 0 && lines.len() + finding_lines.len() + reserved_rows > findings_end {
                lines.push(format!("{}: see `health`", counted(remaining_count, "more finding")));
                break;
            }
            lines.append(&mut finding_lines);
        }
        lines.append(&mut footer);
        let rows_for_events = height.saturating_sub(lines.len());
        let hidden_event_count = self.events.len().saturating_sub(rows_for_events);
        lines.extend_from_slice(&self.events[hidden_event_count..]);
        lines.truncate(height);
        lines
    }
}
