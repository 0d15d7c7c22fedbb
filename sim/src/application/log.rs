//! The text log of a run.

use core::fmt::Write as _;
use std::collections::VecDeque;

use crate::kit::report::Lane;

/// Number of lines that a log keeps. Older ones are dropped.
const LINES_MAX: usize = 200_000;
/// Number of events that a failure prints, and the characters of each.
const LAST_EVENTS_MAX: usize = 12;
const LAST_EVENT_CHARS_MAX: usize = 200;
/// Number of consecutive calls of one resource among the last events. More would hide the events that explain them.
const CONSECUTIVE_CALLS_MAX: usize = 3;

#[derive(Default)]
pub(super) struct Log {
    lines: VecDeque<Line>,
    dropped_count: usize,
}

pub(super) struct Line {
    /// Time in milliseconds.
    pub(super) at: u64,
    pub(super) lane: Lane,
    pub(super) text: String,
    /// Whether it is too frequent or too remote from the application to be one of the last events.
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

    /// Appends text to the line with this number.
    pub(super) fn append_to_line(&mut self, line_number: usize, text: &str) {
        if let Some(line) =
            line_number.checked_sub(self.dropped_count).and_then(|index| self.lines.get_mut(index))
        {
            line.text.push_str(text);
        }
    }

    /// Returns the latest events of the application and of the faults. `lane_label` names a lane.
    pub(super) fn last_events(&self, lane_label: impl Fn(Lane) -> String) -> Vec<String> {
        let mut events = Vec::new();
        let mut previous_lane = Lane::World;
        let mut consecutive_call_count = 0;
        for line in self.lines.iter().rev().filter(|line| !line.is_detail) {
            let is_same_resource = line.lane == previous_lane && matches!(previous_lane, Lane::Resource(_));
            consecutive_call_count = if is_same_resource { consecutive_call_count + 1 } else { 1 };
            previous_lane = line.lane;
            if consecutive_call_count <= CONSECUTIVE_CALLS_MAX {
                events.push(line.format(&lane_label, LAST_EVENT_CHARS_MAX));
            } else if consecutive_call_count == CONSECUTIVE_CALLS_MAX + 1 {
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
            let _ = writeln!(text, "{}", line.format(&lane_label, usize::MAX));
        }
        text
    }
}

impl Line {
    /// Escapes control characters, so that a text of the application stays one line and cannot steer a terminal.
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
