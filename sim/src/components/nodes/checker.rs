//! The rules for the replies and the messages of the nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::id::{LogIndex, NodeId, RequestId};
use rivven_cluster::node::{CallId, Event, Message, OpaqueReply, Rejection, Reply, SnapshotMessage};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::Instant;

use super::application::AppliedCommands;
use super::marks::Mark;
use crate::components::MarkCounts;
use crate::components::envelope::ExportResult;

/// Maximum number of open exports of a node. An export is a copy of the node's state, which a backup reads in fragments.
const EXPORTS_MAX: usize = 4;
/// Minimum time for which an export stays open, even if it is never read.
const EXPORT_LIFETIME_MIN: Duration = Duration::from_secs(10);

/// What the reply to a request must be. A node may reject any request.
#[derive(Clone, Debug)]
pub(super) enum ExpectedReply {
    Anything,
    Rejection,
    /// This answer to a query.
    Answer(Bytes),
    /// A reply that agrees with whether this command was applied. No other request has the same command.
    Outcome(Bytes),
    /// An answer about the export with this ID.
    Export(ExportId),
}

/// The ID that a caller has chosen for an export.
type ExportId = u64;

#[derive(Default)]
pub(super) struct Checker {
    pub(super) verbose: bool,
    /// Coverage: how often each situation of interest has occurred.
    pub(super) marks: MarkCounts,
    /// The log indexes at which each command was applied.
    pub(super) applied_commands: AppliedCommands,
    /// The client sessions that were opened, oldest first. The ID of a session is the index of the entry that opened it.
    pub(super) sessions: Vec<LogIndex>,
    /// Number of requests that have succeeded.
    pub(super) success_count: usize,
    /// The expected reply to each request that its node has not answered yet.
    pub(super) expected_replies: SortedMap<(NodeId, RequestId), ExpectedReply>,
    /// Whether messages are corrupted in ways that no node can detect.
    pub(super) corrupts_messages: bool,
    /// The commands of [`ExpectedReply::Outcome`] with their replies, which are checked at the end of a run.
    command_replies: Vec<(Bytes, Reply)>,
    /// The exports that are certainly still open, with the times at which they were opened.
    open_exports: SortedMap<NodeId, SortedMap<ExportId, Instant>>,
    /// The forwarded proposals that a leader has accepted or rejected.
    answered_forwards: BTreeSet<CallId>,
    /// The greatest length in bytes that a sender has announced for the snapshot at each index.
    announced_snapshot_lengths: SortedMap<LogIndex, u64>,
}

impl Checker {
    pub(super) fn new(corrupts_messages: bool) -> Checker {
        Checker { corrupts_messages, ..Checker::default() }
    }

    /// Forgets the pending requests and the open exports of a node whose process has ended.
    pub(super) fn forget_process(&mut self, node: NodeId) {
        self.expected_replies.retain(|(request_node, _), _| *request_node != node);
        self.open_exports.remove(&node);
    }

    pub(super) fn check_reply(
        &mut self,
        now: Instant,
        node: NodeId,
        request_id: RequestId,
        reply: OpaqueReply,
    ) {
        let round_tripped = OpaqueReply::decode(&reply.encode()).expect("a client can decode each reply");
        let reply = Reply::from(reply);
        // The encoding of a status omits the counters that earlier releases do not know.
        assert!(
            matches!(reply, Reply::Status(_)) || reply == round_tripped.into(),
            "{reply:?} changes on the wire"
        );
        if self.verbose {
            println!("{now} node {node} replies to {request_id}: {:.200}", format!("{reply:?}"));
        }
        self.record_reply(&reply);
        let expected =
            self.expected_replies.remove(&(node, request_id)).expect("a request has only one reply");
        match (expected, reply) {
            (ExpectedReply::Outcome(command), reply) => self.command_replies.push((command, reply)),
            (ExpectedReply::Export(export_id), reply) => self.check_export(now, node, export_id, &reply),
            // This also covers `ExpectedReply::Rejection`.
            (ExpectedReply::Anything, _) | (_, Reply::Rejected(_)) => {}
            (ExpectedReply::Answer(expected_answer), Reply::Answer { answer, .. })
                if answer == expected_answer => {}
            (expected, reply) => panic!("the reply to request {request_id} is {reply:?}, not {expected:?}"),
        }
    }

    /// Updates the sessions, the success count and the coverage marks.
    fn record_reply(&mut self, reply: &Reply) {
        if let Reply::Opened { session } = reply {
            self.sessions.push(*session);
        }
        // `Done` answers a proposal, and `Told` a produce or consume request.
        let has_succeeded = matches!(
            reply,
            Reply::Done { .. } | Reply::Answer { .. } | Reply::Opened { .. } | Reply::Told { .. }
        );
        if has_succeeded {
            self.success_count += 1;
        }
        self.marks.add_if(Mark::Busy, matches!(reply, Reply::Rejected(Rejection::Busy)));
        self.marks.add_if(Mark::Denied, matches!(reply, Reply::Rejected(Rejection::Denied(_))));
    }

    fn check_export(&mut self, now: Instant, node: NodeId, export_id: ExportId, reply: &Reply) {
        let exports = self.open_exports.entry(node).or_default();
        // The request may have closed its own export, and older exports may have expired.
        exports.retain(|id, opened_at| *id != export_id && now < *opened_at + EXPORT_LIFETIME_MIN);
        let Reply::Answer { answer, .. } = reply else { return };
        let result = ExportResult::decode(answer);
        if result == ExportResult::Opened {
            exports.insert(export_id, now);
            assert!(exports.len() <= EXPORTS_MAX, "node {node} has too many exports");
        }
        self.marks.add_if(Mark::Exported, result == ExportResult::Fragment);
    }

    /// Checks a message that `node` sends.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the other messages have no rule")]
    pub(super) fn check_message(&mut self, node: NodeId, message: &Message) {
        if self.corrupts_messages {
            return;
        }
        match message {
            // A leader answers a proposal that another node, `call.node`, has forwarded. `Reply::Unknown` neither accepts nor
            // rejects it.
            Message::Forwarded { call, reply } if call.node != node && **reply != Reply::Unknown => {
                let is_first_answer = self.answered_forwards.insert(*call);
                assert!(is_first_answer, "node {node} handles {call:?} twice");
            }
            Message::Transfer(SnapshotMessage::Part { parcel: snapshot, .. }) => {
                let announced_length = self.announced_snapshot_lengths.entry(snapshot.at.index).or_default();
                *announced_length = snapshot.length.max(*announced_length);
            }
            Message::Transfer(SnapshotMessage::Received { at, until: received_bytes, is_done, .. }) => {
                assert!(
                    *received_bytes <= self.announced_snapshot_lengths[&at.index],
                    "node {node} accepts bytes beyond a snapshot"
                );
                let has_completed_transfer = *is_done && *received_bytes > 0;
                self.marks.add_if(Mark::Transferred, has_completed_transfer);
            }
            _ => {}
        }
    }

    pub(super) fn check_event(&mut self, event: &Event) {
        if self.verbose {
            println!("{event:?}");
        }
        let is_snapshot_unreadable = matches!(event, Event::SnapshotUnreadable { .. });
        assert!(
            self.corrupts_messages || !is_snapshot_unreadable,
            "a corrupt snapshot has reached the state machine"
        );
        self.marks.add_if(Mark::Repaired, matches!(event, Event::RecordsRepaired { .. }));
    }

    /// Checks that each command was applied at most once, and as its reply says.
    pub(super) fn check_outcomes(&mut self) {
        let mut applied_commands = self.applied_commands.lock().expect("no command panics");
        for (command, reply) in &self.command_replies {
            let applied_indexes = applied_commands.remove(command).unwrap_or_default();
            let apply_count_max = if matches!(reply, Reply::Rejected(_)) { 0 } else { 1 };
            assert!(
                applied_indexes.len() <= apply_count_max,
                "{command:?} is applied at {applied_indexes:?} despite {reply:?}"
            );
            if let Reply::Done { at, .. } = reply {
                assert!(
                    applied_indexes.contains(&at.index),
                    "{command:?} is acknowledged at {at:?}, but not applied there"
                );
                self.marks.add(Mark::Acknowledged, 1);
            }
        }
    }
}
