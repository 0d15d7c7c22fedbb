//! Emits a node's outputs: messages through the durability gate, replies, events, and values to free on another thread.

use core::time::Duration;

use super::Context;
use crate::base::id::{NodeId, PeerName, RequestId, Token, TopicId};
use crate::node::compat;
use crate::node::gate::OutboundMessage;
use crate::node::protocol::message::PeerMessage;
use crate::node::protocol::request::NodeReply;
use crate::node::{CallId, Event, Notice, Output, Peer, Rejection, Reply};
use crate::partition::metadata::Refusal;
use crate::raft::{self, Position};

/// Time after which an unconfirmed write counts as stalled, in maximum election timeouts.
const DISK_STALL_ELECTION_TIMEOUTS: u32 = 4;
/// Maximum length of a state that the node assembles, decodes or frees without a job, in multiples of `snapshot_part_bytes`.
const SNAPSHOT_PARTS_PER_STEP: u64 = 4;

impl Context {
    /// Sends a message that depends on no write.
    pub(in crate::node) fn send_to(&mut self, node: NodeId, message: PeerMessage) {
        let depends_on = None;
        self.send_when_durable(Peer::Node(node), message, depends_on);
    }

    /// Sends a message as soon as the Raft `Ready` that it depends on, if any, is durable.
    pub(in crate::node) fn send_when_durable(
        &mut self,
        to: Peer,
        message: PeerMessage,
        depends_on: Option<raft::ReadyNumber>,
    ) {
        match self.gate.pass_or_hold(self.encode_message(to, message), depends_on) {
            Some(outbound) => self.emit_message(outbound),
            None => self.stats.held += 1,
        }
    }

    fn encode_message(&self, to: Peer, message: PeerMessage) -> OutboundMessage {
        OutboundMessage { to, message: compat::message::encode(message, self.config.id, self.boot) }
    }

    /// Outputs a message that has passed the gate.
    pub(in crate::node) fn emit_message(&mut self, outbound: OutboundMessage) {
        self.stats.sent += 1;
        let to = self.resolve_ambiguous_peer(outbound.to);
        self.outputs.push_back(Output::Send { to, message: outbound.message });
    }

    /// Responds to a node that has announced itself. `token` identifies its disk, so that another disk with the same node ID
    /// ignores the notice.
    pub(in crate::node) fn send_notice(&mut self, to: NodeId, token: Token, notice: Notice) {
        self.send_to(to, PeerMessage::Notice { to, token: Some(token), notice });
    }

    /// Tells the member `to` that `node` is at `address`.
    pub(in crate::node) fn send_address(&mut self, to: NodeId, node: NodeId, address: PeerName) {
        // `Notice::Ask` is a redirect. Despite its name, the field `leader` may be any member that has moved.
        let notice = Notice::Ask { leader: node, address };
        self.send_to(to, PeerMessage::Notice { to, token: None, notice });
    }

    /// Notifies a removed node, as soon as this node knows durably that the removal is committed.
    ///
    /// The removed node stops when a majority has notified it. If those voters then forgot the removal in a crash, they
    /// would need the stopped node's vote, and could never elect a leader again.
    pub(in crate::node) fn notify_removed(&mut self, node: NodeId) {
        let outbound = self.encode_message(Peer::Node(node), PeerMessage::Dismissed { node });
        if let Some(outbound) = self.gate.pass_or_hold_for_commit(outbound) {
            self.emit_message(outbound);
        }
    }

    /// Returns whether the write in flight has taken several times as long as any voter waits for a leader.
    ///
    /// A stalled node drops Raft messages in both directions, and incoming replication messages. It must not lead a
    /// cluster that it cannot serve, nor queue votes and acks that it cannot make durable. Losing messages is always safe.
    pub(in crate::node) fn is_disk_stalled(&self) -> bool {
        self.in_flight_write_duration()
            .is_some_and(|duration| duration > self.election_timeout_max() * DISK_STALL_ELECTION_TIMEOUTS)
    }

    /// Returns how long the write in flight has taken so far.
    pub(in crate::node) fn in_flight_write_duration(&self) -> Option<Duration> {
        self.gate.write_started_at.map(|started_at| self.now.saturating_since(started_at))
    }

    /// Returns whether a message that depends on no write would leave at once.
    pub(in crate::node) fn can_send_without_delay(&self) -> bool {
        self.gate.is_boot_durable() && !self.is_disk_stalled()
    }

    /// Returns the ID of the request with this sequence number, from this process to another node.
    pub(in crate::node) fn call_id(&self, number: u64) -> CallId {
        CallId { node: self.config.id, boot: self.boot, number }
    }

    pub(in crate::node) fn emit_event(&mut self, event: Event) {
        self.outputs.push_back(Output::Event(event));
    }

    pub(in crate::node) fn reply(&mut self, id: RequestId, reply: Reply) {
        self.outputs.push_back(Output::Reply { id, reply });
    }

    /// Encodes a reply that [`Reply`] has no variant for.
    pub(in crate::node) fn encode_node_reply(&self, reply: &NodeReply<'_>) -> Reply {
        compat::reply::encode(reply, self.applied)
    }

    pub(in crate::node) fn reject_request(&mut self, id: RequestId, rejection: Rejection) {
        let reply = self.rejection_reply(rejection);
        self.reply(id, reply);
    }

    /// Returns the reply for a rejection, and counts it in the statistics. The caller sends it.
    pub(in crate::node) fn rejection_reply(&mut self, rejection: Rejection) -> Reply {
        self.stats.rejected += 1;
        Reply::Rejected(compat::rejection::encode(rejection, self.metadata().feature_level()))
    }

    /// Returns the reply to a metadata change that the leader refuses without appending it to the log.
    ///
    /// `is_ahead_of_metadata` says whether the change names a later version than the applied metadata has. The client may then
    /// know entries that this leader has yet to apply, so it is asked to retry.
    pub(in crate::node) fn metadata_refusal_reply(
        &mut self,
        refusal: Refusal,
        is_ahead_of_metadata: bool,
    ) -> Reply {
        if is_ahead_of_metadata && self.applied < self.last_index() {
            return self.rejection_reply(Rejection::Busy);
        }
        let term = self.soft_state().map(|soft_state| soft_state.term).unwrap_or_default();
        let position = Position { index: self.applied, term };
        // `Ordered` is the reply to every metadata command, whether it was applied or refused.
        Reply::Ordered { at: position, answer: Box::new(Err(refusal)) }
    }

    /// Returns whether an entry that is not applied yet may create this topic. The ID of a topic is the index of that entry.
    pub(in crate::node) fn unapplied_entry_may_create_topic(&self, topic: TopicId) -> bool {
        let unapplied_indexes = self.applied.value() + 1..=self.last_index().value();
        unapplied_indexes.contains(&topic.value())
    }

    /// Returns the reply to a command whose outcome is unknown, and counts it in the statistics. The caller sends it.
    pub(in crate::node) fn unknown_outcome_reply(&mut self) -> Reply {
        self.stats.unknown += 1;
        Reply::Unknown
    }

    /// Returns whether a state of this length is too large to be assembled, decoded or freed in one step of the node.
    pub(in crate::node) fn is_too_large_for_step(&self, length_bytes: impl TryInto<u64>) -> bool {
        let step_bytes_max = self.config.limits.snapshot_part_bytes.saturating_mul(SNAPSHOT_PARTS_PER_STEP);
        // A length that overflows `u64` is too large.
        let Ok(length_bytes) = length_bytes.try_into() else { return true };
        length_bytes > step_bytes_max
    }

    /// Drops a value of about `length_bytes` bytes: at once, or in a job if it is large.
    pub(in crate::node) fn drop_in_job_if_large(
        &mut self,
        length_bytes: impl TryInto<u64>,
        value: impl Send + 'static,
    ) {
        if self.is_too_large_for_step(length_bytes) {
            self.has_garbage = true;
            self.jobs.defer_drop(value);
        } else {
            drop(value);
        }
    }
}
