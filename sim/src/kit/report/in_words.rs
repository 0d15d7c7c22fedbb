//! Draws the timeline of a user's protocol or application, whose types are not known here.
//!
//! The caller describes each event and each state as text. It also numbers the messages, so each arrow ends at the
//! arrival of exactly the message that was sent.

use super::node_view::{NodeView, Role};
use super::picture::{Lane, MessageKey, Picture};
use super::words::{EVENT_TEXT_BYTES_MAX, EventKind, truncate};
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

impl MessageId {
    fn key(self) -> MessageKey {
        MessageKey::new(self.from, self.to, self.number)
    }
}

impl Picture {
    /// Adds an event that neither begins nor ends an arrow.
    pub fn add_event(&mut self, at_ns: u64, lane: Lane, kind: EventKind, text: String) {
        self.push_truncated(at_ns, lane, kind, text);
    }

    /// Adds the sending of a message.
    ///
    /// Unless the message [arrives](Picture::add_arrival), it is drawn as lost, or as in flight at the end of the run.
    pub fn add_send(&mut self, at_ns: u64, message: MessageId, text: String) {
        let event_number = self.push_truncated(at_ns, message.from, EventKind::Sent, text);
        self.begin_arrow(event_number, message.key());
    }

    /// Adds the arrival of a message. A second arrival is drawn as a duplicate.
    pub fn add_arrival(&mut self, at_ns: u64, message: MessageId, text: String) {
        let event_number = self.push_truncated(at_ns, message.to, EventKind::Arrived, text);
        self.end_arrow(event_number, message.key());
    }

    /// Adds the state of a running node, if it has changed.
    pub fn add_state(&mut self, at_ns: u64, node: u64, state: String) {
        let node_view = NodeView::text_only(Role::Running, truncate(state, EVENT_TEXT_BYTES_MAX));
        self.add_node_view(at_ns, node, node_view);
    }

    /// Adds the end of a node's process.
    pub fn add_process_end(&mut self, at_ns: u64, node: u64) {
        self.add_event(at_ns, Lane::Node(node), EventKind::End, "the process ends".to_owned());
        self.add_node_view(at_ns, node, NodeView::text_only(Role::Down, "does not run".to_owned()));
    }

    /// Adds an event whose text is truncated to [`EVENT_TEXT_BYTES_MAX`], and returns its number.
    fn push_truncated(&mut self, at_ns: u64, lane: Lane, kind: EventKind, text: String) -> usize {
        self.push_event(at_ns / MICROSECOND, lane, kind, truncate(text, EVENT_TEXT_BYTES_MAX))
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
            picture.add_send(number * 1000, message(number), "the same".to_owned());
        }
        for number in [3, 1, 3] {
            picture.add_arrival(4000, message(number), "the same".to_owned());
        }
        let ends: Vec<(usize, ArrowEnd)> =
            picture.arrows.iter().map(|arrow| (arrow.send_event_number, arrow.end)).collect();
        assert_eq!(
            ends,
            [
                (0, ArrowEnd::Arrived(4)),
                (1, ArrowEnd::NotArrived),
                (2, ArrowEnd::Arrived(3)),
                (2, ArrowEnd::Duplicated(5))
            ]
        );
    }
}
