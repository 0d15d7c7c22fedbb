//! Draws protocols whose types this module does not know. Their world describes each event and each state in words.
//!
//! The world also numbers the messages, so each arrow ends at the arrival of exactly the message that was sent. Times
//! are in nanoseconds.

use super::node_view::{NodeView, Role};
use super::picture::{Lane, MessageKey, Picture};
use super::words::{EVENT_TEXT_BYTES_MAX, Kind, truncate};
use crate::kit::runtime::MICROSECOND;

/// Identifies a message of a run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct MessageId {
    /// Number of the message. No other message of the run has it.
    pub number: u64,
    /// Sender.
    pub from: Lane,
    /// Receiver.
    pub to: Lane,
}

impl Picture {
    /// Adds an event.
    pub fn event(&mut self, at_ns: u64, lane: Lane, kind: Kind, text: String) {
        self.push_event(at_ns / MICROSECOND, lane, kind, truncate(text, EVENT_TEXT_BYTES_MAX));
    }

    /// Adds the sending of a message.
    ///
    /// Unless the message [arrives](Picture::arrives), it is drawn as lost, or as in flight at the end of the run.
    pub fn sends(&mut self, at_ns: u64, message: MessageId, text: String) {
        let event_number = self.push_event(
            at_ns / MICROSECOND,
            message.from,
            Kind::Sent,
            truncate(text, EVENT_TEXT_BYTES_MAX),
        );
        self.begin_arrow(event_number, MessageKey::new(message.from, message.to, message.number));
    }

    /// Adds the arrival of a message. A second arrival is drawn as the arrival of a copy.
    pub fn arrives(&mut self, at_ns: u64, message: MessageId, text: String) {
        let event_number = self.push_event(
            at_ns / MICROSECOND,
            message.to,
            Kind::Arrived,
            truncate(text, EVENT_TEXT_BYTES_MAX),
        );
        self.end_arrow(event_number, MessageKey::new(message.from, message.to, message.number));
    }

    /// Adds the state of a running node, if it has changed.
    pub fn add_state(&mut self, at_ns: u64, node: u64, state: String) {
        self.add_node_view(
            at_ns,
            node,
            NodeView::text_only(Role::Running, truncate(state, EVENT_TEXT_BYTES_MAX)),
        );
    }

    /// Adds the end of a node's process.
    pub fn add_process_end(&mut self, at_ns: u64, node: u64) {
        self.event(at_ns, Lane::Node(node), Kind::End, "the process ends".to_owned());
        self.add_node_view(at_ns, node, NodeView::text_only(Role::Down, "does not run".to_owned()));
    }
}

#[cfg(test)]
mod tests {
    use super::super::picture::ArrowEnd;
    use super::*;

    #[test]
    fn arrivals_are_matched_by_message_id_not_by_text() {
        let mut picture = Picture::new(100);
        let message = |number| MessageId { number, from: Lane::Clients, to: Lane::Node(1) };
        for number in 1..=3 {
            picture.sends(number * 1000, message(number), "the same".to_owned());
        }
        for number in [3, 1, 3] {
            picture.arrives(4000, message(number), "the same".to_owned());
        }
        let ends: Vec<(usize, ArrowEnd)> =
            picture.arrows.iter().map(|arrow| (arrow.send_event_number, arrow.end)).collect();
        assert_eq!(
            ends,
            [
                (0, ArrowEnd::Arrived(4)),
                (1, ArrowEnd::Open),
                (2, ArrowEnd::Arrived(3)),
                (2, ArrowEnd::Duplicated(5))
            ]
        );
    }
}
