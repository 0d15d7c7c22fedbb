//! Rebuilds a node with damaged records from the other nodes, but only when the cluster can spare it.
//!
//! # The problem
//!
//! A rebuild discards the whole store: votes, the Raft log, and the intact copies of all other records. Damage
//! accumulates unnoticed, so one consumer can reveal it on several nodes at once. If each of them concluded on its own
//! that the others are up, together they would destroy the quorum.
//!
//! # The idea
//!
//! The node keeps running with the damage, and asks the Raft leader for permission. The permission is a log entry that
//! fences the node with [`FenceReason::Disk`] until it is restarted. No other node receives permission until this node
//! is a voter and in sync again, even after a failover.
//!
//! ```text
//!   read fails ─► node ── request, repeated ──► leader: can the cluster spare it? ── FenceNode ──► log
//!                 node: applies the entry, checks again, halts ─► next start: verification, quarantine, join
//! ```
//!
//! The rebuilt node may need a record that is damaged at the leader of a partition. That leader then transfers the partition
//! to another replica in sync, from which the follower fetches the record. The controller does not move the
//! partition back before all its replicas are in sync.
//!
//! # Earlier versions
//!
//! Both requests are a [`Message::Forward`]. A leader that does not know this protocol rejects the fence as forbidden, so the
//! node keeps its store.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::replicas::own_session;
use crate::effort;
use crate::id::{NodeId, Offset, PartitionId};
use crate::node::context::Context;
use crate::node::membership::changes::MemberTracker;
use crate::node::part::Part;
use crate::node::{Event, Halt, Message};
use crate::partition::log::Logs;
use crate::partition::metadata::{Command, Delta, Election, FenceReason, NodeState};
use crate::payload;
use crate::session::{Ordered, Proposal};
use crate::time::Instant;

/// Call number of the requests, which get no answer. The numbers of forwarded proposals begin at 1.
pub(in crate::node) const CALL: u64 = 0;
/// Feature level that a leader supports if it knows this protocol.
const GRANTS: u16 = 5;
/// Minimum number of other replicas in sync for each partition of the node. A single one may have undetected damage itself.
const COPIES_MIN: usize = 2;
/// Interval between reviews, as a multiple of the longest election timeout.
const INTERVAL_FACTOR: u32 = 2;
/// Time after which damage is reported again.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum number of partitions that wait for a transfer. Others are noted when their followers repeat the fetch.
const BLOCKED_MAX: usize = 64;
/// Maximum number of times that the pause between transfers doubles while they do not help.
const DOUBLINGS_MAX: u32 = 7;

/// What a node knows of damage in its records.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Repair {
    /// Error of the disk, once records were found to be damaged.
    damage: Option<Damage>,
    reviews_at: Option<Instant>,
    reported_at: Option<Instant>,
    /// Offsets at which followers wait for records that this node cannot read.
    blocked: BTreeMap<PartitionId, Offset>,
    /// Value of `blocked` at the last transfer, and the number of transfers before it with the same value.
    transferred: BTreeMap<PartitionId, Offset>,
    repetitions: u32,
    transfers_at: Option<Instant>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
struct Damage(#[serde(serialize_with = "payload::text")] String);

impl Repair {
    /// Starts with the damage that the disk has found while it was opened.
    pub(in crate::node) fn start(logs: &Logs<()>, now: Instant) -> Repair {
        let damage = logs.damage().map(|reason| Damage(reason.to_owned()));
        Repair { reviews_at: damage.is_some().then_some(now), damage, ..Repair::default() }
    }

    /// Handles a failed read. `blocked` is the position at which a follower waits for it.
    pub(in crate::node) fn handle_damage(
        &mut self,
        cx: &mut Context,
        reason: String,
        blocked: Option<(PartitionId, Offset)>,
    ) {
        if self.reported_at.is_none_or(|at| at + REPORT_INTERVAL <= cx.now) {
            self.reported_at = Some(cx.now);
            cx.event(Event::RecordsUnreadable { reason: reason.clone() });
        }
        self.damage = Some(Damage(reason));
        // The first request waits, so that the leader notices a node that has failed just before.
        self.reviews_at.get_or_insert(cx.now + interval(cx));
        if self.blocked.len() < BLOCKED_MAX {
            self.blocked.extend(blocked);
        }
    }

    /// Returns whether this node is about to be rebuilt: it has damage, and the leader can grant its request.
    pub(in crate::node) fn is_rebuild_due(&self, cx: &Context) -> bool {
        let leader = cx.leader().and_then(|leader| cx.metadata().node(leader));
        self.damage.is_some()
            && leader.is_none_or(|leader| leader.features >= GRANTS)
            && substitutes(cx, cx.config.id).is_some()
    }

    /// Sends the requests that are due. Returns the reason to halt if this node may be rebuilt now.
    pub(in crate::node) fn review(&mut self, cx: &mut Context, tracker: &MemberTracker) -> Result<(), Halt> {
        if self.reviews_at.is_none_or(|at| at > cx.now) {
            return Ok(());
        }
        self.reviews_at = Some(cx.now + interval(cx));
        self.transfer_blocked(cx, tracker);
        let node = cx.config.id;
        let Some(epoch) = own_session(cx).filter(|_| substitutes(cx, node).is_some()) else { return Ok(()) };
        if let Some(Damage(reason)) = self.damage.take_if(|_| has_permission(cx)) {
            return Err(Halt::ReadFailed { reason });
        }
        if let Some(record) = cx.metadata().node(node).filter(|record| record.state == NodeState::Active) {
            let (seen, reason) = (record.changed, FenceReason::Disk);
            request(cx, tracker, Command::FenceNode { node, epoch, seen, reason });
        }
        Ok(())
    }

    /// Asks for other leaders of the partitions whose followers are blocked. Backs off if the records are damaged there, too.
    fn transfer_blocked(&mut self, cx: &mut Context, tracker: &MemberTracker) {
        let is_repeated = self.blocked == self.transferred;
        let blocked = core::mem::take(&mut self.blocked);
        if blocked.is_empty() || (is_repeated && self.transfers_at.is_some_and(|at| at > cx.now)) {
            return;
        }
        self.repetitions = if is_repeated { self.repetitions.saturating_add(1) } else { 0 };
        self.transfers_at = Some(cx.now + interval(cx) * (1 << self.repetitions.min(DOUBLINGS_MAX)));
        for partition in blocked.keys() {
            if let Some(command) = transfer(cx, *partition, self.repetitions) {
                request(cx, tracker, command);
            }
        }
        self.transferred = blocked;
    }
}

impl Part for Repair {
    fn deadline(&self, _: &Context) -> Option<Instant> {
        self.reviews_at
    }

    /// A review depends on other parts, so the node asks for it after each timeout.
    fn handle_timeout(&mut self, _: &mut Context) {}

    fn handle_ordered(&mut self, cx: &mut Context, ordered: &Ordered) {
        if self.damage.is_some() && ordered.deltas.contains(&Delta::Node(cx.config.id)) && has_permission(cx)
        {
            self.reviews_at = Some(cx.now);
        }
    }
}

/// Handles the request of a node with damaged records, if this node is the leader.
pub(in crate::node) fn handle_request(
    cx: &mut Context,
    tracker: &MemberTracker,
    from: NodeId,
    proposal: Proposal,
) {
    let (Proposal::Metadata(command), true) = (proposal, cx.leads()) else { return };
    if let Command::ElectLeader { partition, election: Election::Designated(_), .. } = *command {
        if cx.metadata().partition(partition).is_some_and(|record| record.leader == Some(from)) {
            cx.propose_metadata(*command);
        }
    } else if matches!(*command, Command::FenceNode { node, reason: FenceReason::Disk, .. } if node == from)
        // An earlier permission may be in the log, from this leader or from another one.
        && cx.has_applied_decisions()
        && substitutes(cx, from).is_some_and(|nodes| are_responsive(cx, tracker, &nodes))
    {
        cx.propose_metadata(*command);
        cx.decided_at = cx.last_index();
    }
}

fn request(cx: &mut Context, tracker: &MemberTracker, command: Command) {
    let Some((leader, standing)) = cx.leader().zip(cx.standing()) else { return };
    let proposal = Proposal::Metadata(Box::new(command));
    if leader == cx.config.id {
        return handle_request(cx, tracker, leader, proposal);
    }
    cx.send_to(leader, Message::Forward { call: cx.call_id(CALL), term: standing.term, proposal });
}

/// Returns the command that transfers a partition from this node. Repeated attempts try the replicas in sync in turn.
fn transfer(cx: &Context, partition: PartitionId, attempt: u32) -> Option<Command> {
    let own = cx.config.id;
    let record = cx.metadata().partition(partition).filter(|record| record.leader == Some(own))?;
    let others: Vec<NodeId> = record.in_sync.iter().copied().filter(|node| *node != own).collect();
    let successor = others[usize::try_from(attempt).ok()?.checked_rem(others.len())?];
    Some(Command::ElectLeader { partition, epoch: record.epoch, election: Election::Designated(successor) })
}

/// Returns the nodes on which the cluster depends while `node` is rebuilt, or `None` if the applied log shows that it cannot
/// spare the node.
fn substitutes(cx: &Context, node: NodeId) -> Option<BTreeSet<NodeId>> {
    let (membership, metadata) = (cx.membership()?, cx.metadata());
    let mut nodes: BTreeSet<NodeId> =
        membership.voters().iter().copied().filter(|voter| *voter != node).collect();
    let is_active =
        |voter: &NodeId| metadata.node(*voter).is_none_or(|record| record.state == NodeState::Active);
    let awaits_promotion = |learner: &NodeId| cx.listed(*learner).is_some_and(|listing| listing.votes);
    let is_changing = membership.is_joint()
        || !membership.suspended().is_empty()
        || membership.learners().iter().any(awaits_promotion);
    if is_changing || !membership.is_quorum(&nodes) || !nodes.iter().all(is_active) {
        return None;
    }
    for id in metadata.partitions_of(node) {
        effort::spend(1);
        let partition = metadata.partition(id)?;
        let others = || partition.replicas.iter().filter(|replica| **replica != node);
        if others().count() < COPIES_MIN || !others().all(|replica| partition.in_sync.contains(replica)) {
            return None;
        }
        nodes.extend(others());
    }
    Some(nodes)
}

/// Checks that this leader has just heard from all these nodes. The metadata shows a failure only after seconds.
fn are_responsive(cx: &Context, tracker: &MemberTracker, nodes: &BTreeSet<NodeId>) -> bool {
    let limit = cx.election_timeout();
    // A new leader treats every member as active at first.
    let has_listened = cx.leads_since.is_some_and(|(since, _)| cx.now.saturating_since(since) >= limit);
    let members = tracker.members(cx).into_iter().flat_map(|all| all.members);
    let heard = members.filter(|member| member.silent.is_some_and(|silent| silent < limit));
    has_listened && nodes.is_subset(&heard.map(|member| member.node).chain([cx.config.id]).collect())
}

/// Checks whether the record of this node is fenced because of its disk.
fn has_permission(cx: &Context) -> bool {
    let record = cx.metadata().node(cx.config.id);
    record.is_some_and(|record| (record.state, record.reason) == (NodeState::Fenced, FenceReason::Disk))
}

fn interval(cx: &Context) -> Duration {
    cx.election_timeout() * INTERVAL_FACTOR
}

#[cfg(test)]
mod tests;
