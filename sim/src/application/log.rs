//! The text log of a run.

use core::fmt::Write as _;
use std::collections::VecDeque;

use crate::kit::report::Lane;

/// Number of lines that a log keeps. Older ones are dropped.
const LINES_MAX: usize = 200_000;
/// Number of lines in the section "Last events" of a failure report.
const LAST_EVENTS_MAX: usize = 12;
/// Number of characters after which the text of such a line is truncated.
const LAST_EVENT_CHARS_MAX: usize = 200;
/// Number of consecutive calls of one [`Resource`](super::Resource) among the last events.
///
/// More would hide the events that explain them.
const CONSECUTIVE_CALLS_MAX: usize = 3;
/// A limit of characters that no line reaches.
const UNTRUNCATED: usize = usize::MAX;

#[derive(Default)]
pub(super) struct Log {
    lines: VecDeque<Line>,
    /// Number of old lines that were dropped, which is also the number of the first line in `lines`.
    dropped_count: usize,
}

pub(super) struct Line {
    /// Time in milliseconds.
    pub(super) at: u64,
    /// The source of the event, such as a host or a resource.
    pub(super) lane: Lane,
    pub(super) text: String,
    /// Whether only the full log shows the line, and not the last events. Details are frequent, or internal to a node.
    pub(super) is_detail: bool,
}

impl Log {
    /// Adds a line, and returns its number.
    pub(super) fn push(&mut self, line: Line) -> usize {
        if self.lines.len() == LINES_MAX {
            self.lines.pop_front();
            self.dropped_count += 1;
        }
        self.lines.push_back(line);
        self.dropped_count + self.lines.len() - 1
    }

    /// Appends text to the line with this number, unless that line has been dropped.
    pub(super) fn append_to_line(&mut self, line_number: usize, text: &str) {
        if line_number < self.dropped_count {
            return;
        }
        if let Some(line) = self.lines.get_mut(line_number - self.dropped_count) {
            line.text.push_str(text);
        }
    }

    /// Returns the latest events of the application and of the faults. `lane_label` names a lane.
    pub(super) fn last_events(&self, lane_label: impl Fn(Lane) -> String) -> Vec<String> {
        let mut events = Vec::new();
        let mut previous_lane = None;
        let mut consecutive_call_count = 0;
        for line in self.lines.iter().rev().filter(|line| !line.is_detail) {
            let is_same_resource = matches!(line.lane, Lane::Resource(_)) && previous_lane == Some(line.lane);
            consecutive_call_count = if is_same_resource { consecutive_call_count + 1 } else { 1 };
            previous_lane = Some(line.lane);
            if consecutive_call_count <= CONSECUTIVE_CALLS_MAX {
                events.push(line.format(&lane_label, LAST_EVENT_CHARS_MAX));
            } else if consecutive_call_count == CONSECUTIVE_CALLS_MAX + 1 {
                // One ellipsis stands for all further calls in a row.
                events.push("  ...".to_owned());
            }
            if events.len() == LAST_EVENTS_MAX {
                break;
            }
        }
        events.reverse();
        events
    }

    /// Returns all lines. `lane_label` names a lane.
    pub(super) fn to_text(&self, lane_label: impl Fn(Lane) -> String) -> String {
        let mut text = String::new();
        if self.dropped_count > 0 {
            let _ = writeln!(text, "{} earlier lines are left out", self.dropped_count);
        }
        for line in &self.lines {
            let _ = writeln!(text, "{}", line.format(&lane_label, UNTRUNCATED));
        }
        text
    }
}

impl Line {
    /// Formats the line, and truncates its text after `chars_max` characters.
    ///
    /// Control characters are escaped, so that the application's text stays on one line and cannot control a terminal.
    fn format(&self, lane_label: impl Fn(Lane) -> String, chars_max: usize) -> String {
        let mut text = format!("{:>10}  {:<9} ", format_seconds(self.at), lane_label(self.lane));
        let mut characters = self.text.chars();
        for character in characters.by_ref().take(chars_max) {
            if character.is_control() {
                text.extend(character.escape_default());
            } else {
                text.push(character);
            }
        }
        if characters.next().is_some() {
            text.push('…');
        }
        text
    }
}

/// Formats milliseconds as seconds.
pub(super) fn format_seconds(millis: u64) -> String {
    format!("{}.{:03} s", millis / 1000, millis % 1000)
}
