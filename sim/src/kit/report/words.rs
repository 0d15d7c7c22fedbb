//! Describes inputs and outputs in one line of text.

use core::fmt::Debug;

use rivven_cluster::node::{Input, Output};
use rivven_cluster::swim;

/// Length beyond which the text of an event is truncated.
pub(super) const EVENT_TEXT_BYTES_MAX: usize = 400;

/// Kind of an event. The HTML timeline has a symbol for each.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum EventKind {
    /// A process starts.
    Start,
    /// A process ends.
    End,
    /// A node gets an input that is not a message.
    Input,
    /// A timer of a node fires.
    Timeout,
    /// A node returns an output that is not a message.
    Output,
    /// A message is sent.
    Sent,
    /// A message arrives.
    Arrived,
    /// The outcome of a client's command is known.
    Outcome,
    /// A fault begins or ends.
    Fault,
}

impl EventKind {
    /// Names of the kinds in the timeline, in the order of [`Kind::index`].
    pub(super) const NAMES: [&'static str; 9] =
        ["start", "end", "input", "timeout", "output", "sent", "arrived", "outcome", "fault"];

    pub(super) fn name(self) -> &'static str {
        EventKind::NAMES[self.index()]
    }

    /// Returns the index of the kind in [`Kind::NAMES`].
    pub(super) fn index(self) -> usize {
        match self {
            EventKind::Start => 0,
            EventKind::End => 1,
            EventKind::Input => 2,
            EventKind::Timeout => 3,
            EventKind::Output => 4,
            EventKind::Sent => 5,
            EventKind::Arrived => 6,
            EventKind::Outcome => 7,
            EventKind::Fault => 8,
        }
    }
}

/// Formats a value with `Debug`, and truncates the text to a limited length.
pub fn truncated_debug(value: &impl Debug) -> String {
    truncate(format!("{value:?}"), EVENT_TEXT_BYTES_MAX)
}

/// If a text is longer than `bytes_max`, truncates it at a character boundary and appends an ellipsis.
pub(super) fn truncate(mut text: String, bytes_max: usize) -> String {
    if text.len() > bytes_max {
        text.truncate(text.floor_char_boundary(bytes_max));
        text.push('…');
    }
    text
}

/// Returns the kind and the text of the event for an input of a node.
#[expect(clippy::wildcard_enum_match_arm, reason = "all others are written down as they are")]
pub(super) fn describe_input(input: &Input) -> (EventKind, String) {
    match input {
        Input::Message { from, message } => {
            (EventKind::Arrived, format!("from node {from}: {}", truncated_debug(message)))
        }
        Input::Gossip(swim::Input::Datagram { from, bytes, .. }) => {
            (EventKind::Arrived, format!("from node {from}: {}", describe_datagram(bytes)))
        }
        Input::Gossip(input) => (EventKind::Input, format!("gossip: {}", truncated_debug(input))),
        Input::Request { id, from, request } => {
            (EventKind::Arrived, format!("request {id} of {from:?}: {}", truncated_debug(request)))
        }
        other => (EventKind::Input, truncated_debug(other)),
    }
}

/// Returns the kind and the text of the event for an output of a node.
#[expect(clippy::wildcard_enum_match_arm, reason = "all others are written down as they are")]
pub(super) fn describe_output(output: &Output) -> (EventKind, String) {
    match output {
        Output::Send { to, message } => (EventKind::Sent, format!("to {to:?}: {}", truncated_debug(message))),
        Output::Gossip(swim::Output::Datagram { to, bytes }) => {
            (EventKind::Sent, format!("to {}: {}", truncated_debug(to), describe_datagram(bytes)))
        }
        Output::Gossip(output) => (EventKind::Output, format!("gossip: {}", truncated_debug(output))),
        Output::Reply { id, reply } => {
            (EventKind::Sent, format!("reply to request {id}: {}", truncated_debug(reply)))
        }
        other => (EventKind::Output, truncated_debug(other)),
    }
}

fn describe_datagram(bytes: &[u8]) -> String {
    let length = bytes.len();
    match swim::Kind::of_datagram(bytes) {
        Some(message_type) => format!("{message_type:?}, {length} bytes"),
        None => format!("datagram, {length} bytes"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_is_truncated_at_a_character_boundary() {
        assert_eq!(truncate("äöü".to_owned(), 3), "ä…");
        assert_eq!(truncate("abc".to_owned(), 3), "abc");
    }
}
