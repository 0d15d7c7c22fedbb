//! Followers forward their callers' proposals to the leader, and relay its replies.
//!
//! A follower forwards only proposals that are safe to retry: a command in a session, the opening of a session, and a
//! metadata command. A client that sends a command without a session is redirected to the leader.
//!
//! A message between nodes may be duplicated or delayed, but *rejected* must mean that the command was not appended and
//! never will be. A forwarded proposal therefore names the leader's term, and that leader drops duplicates within its
//! term. Only that leader replies *rejected*, and only to the first copy. Any other node that the proposal reaches
//! cannot know the outcome of another copy, and replies that the outcome is unknown.
//!
//! Each forwarded proposal is a *call*, identified by the follower's boot number and a sequence number. With access control, it
//! also carries its sender, because the leader checks the permissions.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::base::id::{BootId, NodeId, RequestId, Term};
use crate::base::knobs::Knob;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::protocol::message::PeerMessage;
use crate::node::protocol::request::Submitted;
use crate::node::upgrades::features::supports_batched_forwards;
use crate::node::{CallId, Reply};
use crate::raft::SoftState;

/// Time after which a forwarded proposal expires, in multiples of the longest election timeout.
const EXPIRY_ELECTION_TIMEOUTS: u32 = 4;
/// Maximum number of calls that a leader remembers for each node. It treats an older call as a duplicate.
const RECEIVED_CALLS_MAX: usize = 16_384;
/// Maximum number of proposal bytes in one message, unless a single proposal is larger.
const BATCH_BYTES_MAX: usize = 1024 * 1024;

/// Proposals that this node has forwarded, and those that other nodes have forwarded to it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Forwards {
    last_call_number: u64,
    /// Forwarded proposals by call number.
    pending_forwards: SortedMap<u64, PendingForward>,
    /// Proposals to forward when the node next produces its outputs.
    batch: Vec<(CallId, Submitted)>,
    /// The leader and the term for `batch`. `None` if the batch is empty.
    destination: Option<(NodeId, Term)>,
    /// Term in which the calls in `received_calls` arrived.
    received_term: Term,
    /// The calls that other nodes have forwarded to this leader, by which it recognizes duplicates.
    received_calls: SortedMap<StoreId, ReceivedCalls>,
}

/// A forwarded proposal that waits for the leader's reply.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct PendingForward {
    /// ID of the caller's request to this node.
    id: RequestId,
    leader: NodeId,
    expires_at: Instant,
}

/// Identifies the store of a node. A node that has lost its store draws a new boot number, which may be lower.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
struct StoreId {
    node: NodeId,
    /// The upper 32 bits of the boot number, which all processes on one store share.
    boot_prefix: u64,
}

/// The call numbers of the last known process of a node.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct ReceivedCalls {
    boot: BootId,
    numbers: BTreeSet<u64>,
}

impl ReceivedCalls {
    /// Records a call. Returns `false` if it is a duplicate, or so old that it may be one.
    fn insert(&mut self, call: CallId) -> bool {
        // The numbers of an earlier process are forgotten.
        if call.boot < self.boot {
            return false;
        }
        if call.boot > self.boot {
            *self = ReceivedCalls { boot: call.boot, numbers: BTreeSet::new() };
        }
        let is_full = self.numbers.len() >= RECEIVED_CALLS_MAX;
        let is_before_oldest = self.numbers.first().is_some_and(|oldest_number| call.number < *oldest_number);
        if is_full && is_before_oldest {
            return false;
        }
        let is_first_copy = self.numbers.insert(call.number);
        if is_first_copy && is_full {
            self.numbers.pop_first();
        }
        is_first_copy
    }
}

impl Forwards {
    /// Records a forwarded proposal of this term. Returns whether it is the first copy.
    pub(in crate::node) fn record_received_call(&mut self, term: Term, from: NodeId, call: CallId) -> bool {
        if self.received_term != term {
            self.received_term = term;
            self.received_calls = SortedMap::new();
        }
        let store = StoreId { node: from, boot_prefix: call.boot.value() >> u32::BITS };
        self.received_calls.entry(store).or_default().insert(call)
    }

    /// Returns the number of forwarded proposals that wait for a leader's reply.
    pub(in crate::node) fn pending_count(&self) -> usize {
        self.pending_forwards.len()
    }

    /// Queues a proposal to be forwarded to the leader.
    pub(in crate::node) fn forward(
        &mut self,
        cx: &mut Context,
        id: RequestId,
        leader: NodeId,
        submitted: Submitted,
    ) {
        let SoftState { term, .. } = cx.soft_state().expect("only Raft knows a leader");
        cx.stats.forwarded += 1;
        self.last_call_number += 1;
        let call_number = self.last_call_number;
        let expires_at = cx.now + cx.election_timeout_max() * EXPIRY_ELECTION_TIMEOUTS;
        self.pending_forwards.insert(call_number, PendingForward { id, leader, expires_at });
        let call = cx.call_id(call_number);
        let has_other_destination = self.destination.is_some_and(|destination| destination != (leader, term));
        if has_other_destination {
            self.send_batch(cx);
        }
        self.destination = Some((leader, term));
        self.batch.push((call, submitted));
    }

    /// Sends the queued proposals in as few messages as possible, or one by one until all nodes support batches.
    pub(in crate::node) fn send_batch(&mut self, cx: &mut Context) {
        let batch = core::mem::take(&mut self.batch);
        let Some((leader, term)) = self.destination.take() else { return };
        // Only a batch can carry the senders that access control needs.
        let uses_batches = supports_batched_forwards(cx) || cx.has_access_control();
        if !uses_batches {
            for (call, Submitted { proposal, sender: _ }) in batch {
                cx.send_to(leader, PeerMessage::Forward { call, term, proposal });
            }
            return;
        }
        let mut proposals = Vec::new();
        let mut message_bytes = 0;
        for (call, mut submitted) in batch {
            let proposal_bytes = submitted.proposal.length();
            // A knob lets the simulator lower the limit.
            let message_bytes_max = Knob::CommandBatchBytes.or(BATCH_BYTES_MAX);
            let exceeds_limit = message_bytes + proposal_bytes > message_bytes_max;
            if exceeds_limit && !proposals.is_empty() {
                cx.send_to(
                    leader,
                    PeerMessage::Forwards { term, proposals: core::mem::take(&mut proposals) },
                );
                message_bytes = 0;
            }
            if !cx.has_access_control() {
                submitted.sender = None;
            }
            message_bytes += proposal_bytes;
            proposals.push((call, submitted));
        }
        cx.send_to(leader, PeerMessage::Forwards { term, proposals });
    }

    /// Relays the leader's reply to the caller that waits for it.
    pub(in crate::node) fn handle_reply(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        call: CallId,
        reply: Reply,
    ) {
        let is_from_this_process = call == cx.call_id(call.number);
        if !is_from_this_process {
            return;
        }
        let Some(&PendingForward { id, leader, .. }) = self.pending_forwards.get(&call.number) else {
            return;
        };
        if leader != from {
            return;
        }
        self.pending_forwards.remove(&call.number);
        let reply = match reply {
            // `Opened` and `Expired` refer to a session. `Ordered` is the reply to a metadata command.
            reply @ (Reply::Done { .. }
            | Reply::Opened { .. }
            | Reply::Ordered { .. }
            | Reply::Expired
            | Reply::Rejected(_)
            | Reply::Unknown) => reply,
            // None of these is a valid reply to a proposal.
            Reply::Answer { .. }
            | Reply::Metadata { .. }
            | Reply::Followed { .. }
            | Reply::Explained(_)
            | Reply::Told(_)
            | Reply::Status(_)
            | Reply::Entries(_)
            | Reply::Members(_)
            | Reply::HandedOver { .. }
            | Reply::Recorded { .. } => cx.unknown_outcome_reply(),
        };
        cx.reply(id, reply);
    }
}

impl Part for Forwards {
    /// Returns the time at which the next forwarded proposal expires. The lowest call number has the earliest deadline.
    fn deadline(&self, _: &Context) -> Option<Instant> {
        self.pending_forwards.first_key_value().map(|(_, pending)| pending.expires_at)
    }

    /// Answers forwarded proposals that have timed out: their outcome is unknown.
    fn handle_timeout(&mut self, cx: &mut Context) {
        while self.deadline(cx).is_some_and(|expires_at| expires_at <= cx.now) {
            let (_, PendingForward { id, .. }) =
                self.pending_forwards.pop_first().expect("a request has this deadline");
            reply_unknown(cx, id);
        }
    }

    /// Answers all forwarded proposals with an unknown outcome, because their leader may be gone.
    fn handle_leader_lost(&mut self, cx: &mut Context) {
        self.batch.clear();
        self.destination = None;
        for PendingForward { id, .. } in core::mem::take(&mut self.pending_forwards).into_values() {
            reply_unknown(cx, id);
        }
    }

    /// Answers proposals that were forwarded to `node`, because a message to it was lost: their outcome is unknown.
    fn handle_unreachable(&mut self, cx: &mut Context, node: NodeId) {
        let pending_forwards = core::mem::take(&mut self.pending_forwards).into_iter();
        let (lost_forwards, remaining_forwards) =
            pending_forwards.partition(|(_, pending)| pending.leader == node);
        self.pending_forwards = remaining_forwards;
        for PendingForward { id, .. } in lost_forwards.into_values() {
            reply_unknown(cx, id);
        }
    }
}

fn reply_unknown(cx: &mut Context, id: RequestId) {
    let reply = cx.unknown_outcome_reply();
    cx.reply(id, reply);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_state::session::Proposal;
    use crate::node::tests::{follower, id};
    use crate::node::{Output, Peer};

    #[test]
    fn a_rebuilt_node_with_a_lower_boot_number_can_forward() {
        let mut forwards = Forwards::default();
        let node = NodeId::new(2).unwrap();
        let mut is_new = |boot| {
            forwards.record_received_call(
                Term::new(3),
                node,
                CallId { node, boot: BootId::new(boot), number: 1 },
            )
        };
        assert!(is_new(7 << 59) && is_new(5 << 59) && is_new((5 << 59) + 1));
        assert!(
            !is_new(7 << 59) && !is_new(5 << 59) && !is_new((5 << 59) + 1),
            "copies are still recognized"
        );
    }

    #[test]
    fn queued_proposal_goes_to_the_leader_whose_answer_it_awaits() {
        let mut cx = follower().core.cx;
        let mut forwards = Forwards::default();
        for leader in [2, 3] {
            let submitted = Submitted { sender: None, proposal: Proposal::Command("command".into()) };
            forwards.forward(&mut cx, RequestId::new(leader), id(leader), submitted);
        }
        forwards.send_batch(&mut cx);
        for leader in [2, 3] {
            let Some(Output::Send { to, .. }) = cx.outputs.pop_front() else { panic!("nothing is sent") };
            assert_eq!(to, Peer::Node(id(leader)));
        }
    }
}
