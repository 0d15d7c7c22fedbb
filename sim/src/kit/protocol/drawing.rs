//! Adds the events of a run to its *picture*, the data from which the [HTML timeline](crate::kit::report) is rendered.
//!
//! The picture has one lane for each node, and one for all clients. These functions do nothing unless the trace has a
//! picture. Values appear as their `Debug` output, which [`truncated_debug`] truncates.

use core::fmt::Debug;

use super::{Action, RequestId, Trace};
use crate::kit::faults::Host;
use crate::kit::report::in_words::MessageId;
use crate::kit::report::{EventKind, Lane, truncated_debug};

/// Reason why a node gets an input.
#[derive(Clone, Copy, Debug)]
pub(super) enum Cause {
    /// A message or a request arrives.
    Message(MessageTag),
    /// A disk sync has ended.
    Sync,
    /// The timer of an [`Action::Wait`] is due.
    Timer,
}

/// Travels with a message, so that the picture can connect its arrival with its sending.
#[derive(Clone, Copy, Debug)]
pub(super) struct MessageTag {
    /// Unique within a run.
    pub(super) number: u64,
    pub(super) from: Host,
}

impl MessageTag {
    /// Returns the ID by which the picture knows the message.
    fn id_with_receiver(self, to: Host) -> MessageId {
        MessageId { number: self.number, from: lane_of(self.from), to: lane_of(to) }
    }
}

fn lane_of(host: Host) -> Lane {
    match host {
        Host::CLIENTS => Lane::Clients,
        Host(node) => Lane::Node(node),
    }
}

/// Draws the start of a process, which has recovered `record_count` records from its disk.
pub(super) fn draw_process_start(trace: &Trace, now_ns: u64, node: u64, record_count: usize) {
    trace.update_timeline(|picture| {
        let text = format!("a process starts with {record_count} records");
        picture.add_event(now_ns, Lane::Node(node), EventKind::Start, text);
    });
}

/// Draws an input of a node.
pub(super) fn draw_input(trace: &Trace, now_ns: u64, node: u64, cause: Cause, input: &impl Debug) {
    let lane = Lane::Node(node);
    trace.update_timeline(|picture| match cause {
        Cause::Message(tag) => {
            let text = format!("from {}: {}", lane_of(tag.from), truncated_debug(input));
            picture.add_arrival(now_ns, tag.id_with_receiver(Host(node)), text);
        }
        Cause::Sync => picture.add_event(
            now_ns,
            lane,
            EventKind::Input,
            format!("the sync is done: {}", truncated_debug(input)),
        ),
        Cause::Timer => picture.add_event(now_ns, lane, EventKind::Timeout, truncated_debug(input)),
    });
}

/// Draws a call of `handle_timeout` on the sans-IO machine of a node, whose own deadline has come.
pub(super) fn draw_timeout(trace: &Trace, now_ns: u64, node: u64) {
    trace.update_timeline(|picture| {
        picture.add_event(now_ns, Lane::Node(node), EventKind::Timeout, "a deadline has come".to_owned());
    });
}

/// Draws an output of a node for which the simulator has no [`Action`] to carry out.
pub(super) fn draw_output_without_action(trace: &Trace, now_ns: u64, node: u64, text: String) {
    trace.update_timeline(|picture| picture.add_event(now_ns, Lane::Node(node), EventKind::Output, text));
}

/// Returns the text for [`draw_output_without_action`], or `None` if the trace has no picture.
pub(super) fn describe_if_drawing(trace: &Trace, output: &impl Debug) -> Option<String> {
    let mut text = None;
    // The closure runs only if there is a picture.
    trace.update_timeline(|_picture| text = Some(truncated_debug(output)));
    text
}

/// Draws an action of a node, unless it sends something.
pub(super) fn draw_action<I: Debug, R: Debug, A>(
    trace: &Trace,
    now_ns: u64,
    node: u64,
    action: &Action<I, R, A>,
) {
    trace.update_timeline(|picture| {
        let text = match action {
            // `draw_send` and `draw_reply` draw these.
            Action::Send { .. } | Action::Reply { .. } => return,
            Action::Write(record) => format!("writes {}", truncated_debug(record)),
            Action::Sync(input) => format!("syncs, then {}", truncated_debug(input)),
            Action::Wait { after, input } => format!("waits {after:?}, then {}", truncated_debug(input)),
            Action::Mark(mark) => format!("mark: {mark}"),
        };
        picture.add_event(now_ns, Lane::Node(node), EventKind::Output, text);
    });
}

/// Draws a message that a node sends, or a request that a client sends.
pub(super) fn draw_send(trace: &Trace, now_ns: u64, tag: MessageTag, to: u64, input: &impl Debug) {
    trace.update_timeline(|picture| {
        picture.add_send(
            now_ns,
            tag.id_with_receiver(Host(to)),
            format!("to node {to}: {}", truncated_debug(input)),
        );
    });
}

/// Draws a reply that a node sends to a client.
pub(super) fn draw_reply(
    trace: &Trace,
    now_ns: u64,
    tag: MessageTag,
    request_id: RequestId,
    reply: &impl Debug,
) {
    trace.update_timeline(|picture| {
        picture.add_send(
            now_ns,
            tag.id_with_receiver(Host::CLIENTS),
            format!("reply to request {}: {}", request_id.0, truncated_debug(reply)),
        );
    });
}

/// Draws the arrival of a reply at the client.
pub(super) fn draw_reply_arrival(
    trace: &Trace,
    now_ns: u64,
    tag: MessageTag,
    request_id: RequestId,
    reply: &impl Debug,
) {
    trace.update_timeline(|picture| {
        let text = format!("request {} is answered: {}", request_id.0, truncated_debug(reply));
        picture.add_arrival(now_ns, tag.id_with_receiver(Host::CLIENTS), text);
    });
}
