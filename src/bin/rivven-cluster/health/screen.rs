//! Fits the view and the recent events into a terminal.

use std::io;

use super::problems::Finding;
use super::survey::Survey;
use super::text;
use crate::clock::time_of_day;
use crate::plural::counted;

/// Maximum number of events on the screen.
const EVENTS_MAX: usize = 12;
/// Number of events that stay on the screen even if not all findings fit.
const EVENTS_MIN: usize = 3;
/// Number of rows of a terminal that does not report its size.
const DEFAULT_HEIGHT: usize = 24;

// ANSI escape sequences.
const CURSOR_HOME: &str = "\x1b[H";
const ERASE_LINE: &str = "\x1b[2K";
const ERASE_BELOW: &str = "\x1b[J";

#[derive(Default)]
pub struct Screen {
    /// The lines of the latest events, oldest first.
    events: Vec<String>,
    /// Time of day of the last round.
    last_round_time: String,
}

impl Screen {
    /// Records the time and the events of a round, and drops the oldest events beyond [`EVENTS_MAX`].
    pub fn record_round(&mut self, timestamp: &str, events: &[String]) {
        self.last_round_time = time_of_day(timestamp).to_owned();
        for event in events {
            let line = format!("{}  {event}", self.last_round_time);
            self.events.push(text::escape_control_characters(&line));
        }
        let excess_count = self.events.len().saturating_sub(EVENTS_MAX);
        self.events.drain(..excess_count);
    }

    /// Returns the text and the escape sequences that overwrite the whole terminal. `footer` follows the findings.
    ///
    /// The frame does not switch to the alternate screen, so the last view stays visible after Ctrl-C.
    pub fn render(&self, survey: &Survey, findings: &[Finding], footer: Vec<String>) -> String {
        let (height, width) = match rustix::termios::tcgetwinsize(io::stdout()) {
            Ok(size) if size.ws_row > 0 && size.ws_col > 0 => {
                (usize::from(size.ws_row), usize::from(size.ws_col))
            }
            Ok(_) | Err(_) => (DEFAULT_HEIGHT, text::view_width()),
        };
        // The last row stays free for the cursor, so that the terminal does not scroll.
        let lines_max = height - 1;
        let mut frame = CURSOR_HOME.to_owned();
        for line in self.lines(survey, findings, footer, lines_max) {
            // The row is erased first, because erasing after a line of full width would remove its last character.
            frame += &format!("{ERASE_LINE}{}\n", text::truncate_to_width(&line, width));
        }
        frame + ERASE_BELOW
    }

    /// Returns at most `lines_max` lines: the table, the first findings, the footer and the latest events.
    fn lines(
        &self,
        survey: &Survey,
        findings: &[Finding],
        mut footer: Vec<String>,
        lines_max: usize,
    ) -> Vec<String> {
        let mut lines = text::overview(survey);
        footer.extend([String::new(), format!("events until {} UTC:", self.last_round_time)]);
        let reserved_event_rows = self.events.len().min(EVENTS_MIN);
        let rows_above_footer = lines_max.saturating_sub(footer.len() + reserved_event_rows);
        for (index, finding) in findings.iter().enumerate() {
            let mut finding_lines = text::finding_lines(finding);
            let unshown_count = findings.len() - index;
            // If more findings follow, one row must stay free to say so.
            let notice_rows = if unshown_count > 1 { 1 } else { 0 };
            let fits = lines.len() + finding_lines.len() + notice_rows <= rows_above_footer;
            // The first finding is shown in any case.
            if !fits && index > 0 {
                lines.push(format!("{}: see `health`", counted(unshown_count, "more finding")));
                break;
            }
            lines.append(&mut finding_lines);
        }
        lines.append(&mut footer);
        let rows_for_events = lines_max.saturating_sub(lines.len());
        let hidden_event_count = self.events.len().saturating_sub(rows_for_events);
        lines.extend_from_slice(&self.events[hidden_event_count..]);
        lines.truncate(lines_max);
        lines
    }
}
