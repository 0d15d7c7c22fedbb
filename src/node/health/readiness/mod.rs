//! Readiness: whether the cluster can rely on this node while an operator stops another one.
//!
//! # The problem
//!
//! A follower cannot tell from its own log that it is behind: a heartbeat carries only as much of the commit index as the
//! follower has. A node that waits for a snapshot has applied everything that it knows to be committed.
//!
//! # The idea
//!
//! Every node *probes* its leader for the commit index periodically, and measures how long it needs to apply the log up to
//! there. This is the test of Raft thesis §4.2.1 for a new member, from the other side.
//!
//! ```text
//!   probe ─► leader: commit index ─► applied within 2 intervals? ─► caught up, until 6 intervals after the probe
//! ```
//!
//! A result outlasts an election, so the failure of the leader does not make the other nodes unready. A node that has caught
//! up has the current membership and metadata, and reads the other conditions from them.
//!
//! Leaders of all releases answer a probe. A leader of this release does so without confirming its leadership with a quorum
//! (ReadIndex), because no read depends on the answer.
//!
//! # The conditions
//!
//! | A ready node | Details |
//! |---|---|
//! | has caught up with the leader | It asks for the leader's commit index every second, and has applied that index within 2 s. |
//! | is in service | It is not shutting down, its disk completes writes, and it has not diverged. |
//! | has its intended role | It is a voter, unless it was configured as a learner or demoted. |
//! | is in sync | It is in the ISR of each of its partitions that has a leader, except partitions that a reassignment is still moving to it. |
//! | has replaced its predecessor | If it replaces a lost disk, the former member has lost its vote and its replicas have moved, except those of leaderless partitions. |
//! | is not waiting for re-replication | After a member is removed, the remaining member with the highest ID is unready until the removed member's replicas have been recreated, if any node can take them. The others stay ready. |
//!
//! While a quorum exists, one failed node normally leaves the others ready. The exception is a node that is waiting for
//! a former member's replicas to move: it stays unready while another node that hosts those partitions is down.
//!
//! A *copy* is the replication of a partition to a replica that is catching up. If the copies that a node waits for make no
//! progress for 20 probe intervals, the reason for its unreadiness says that they have stalled.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::id::{LogIndex, NodeId};
use crate::base::primitives::{to_u64, to_usize};
use crate::base::time::Instant;
use crate::node::NotReady;
use crate::node::context::Context;
use crate::node::membership::changes::enrolling::has_replicas_to_move;
use crate::node::parts::Part;
use crate::node::protocol::message::{PeerMessage, Probe};
use crate::partition::metadata::{FenceReason, NodeState, Partition};
use crate::raft::{Membership, SoftState};

/// Lower bound of the interval between successful probes, which is otherwise the maximum election timeout.
const PROBE_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Number of intervals within which a node must apply what was committed when it sent a probe.
const LAG_INTERVALS_MAX: u32 = 2;
/// Number of intervals for which a successful probe counts.
const CAUGHT_UP_FOR_INTERVALS: u32 = 6;
/// Number of intervals without progress after which the copies that a node waits for count as stalled.
const STALLED_AFTER_INTERVALS: u32 = 20;

/// The probes of this node, and the progress of the copies that it waits for.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Readiness {
    /// Time of the next probe.
    next_probe_at: Instant,
    target: Option<CatchUpTarget>,
    /// Send time of the latest probe whose commit index this node has applied within [`lag_max`].
    caught_up_probe_at: Option<Instant>,
    /// Time at which the progress of the copies is next compared with `awaited_copies`.
    next_progress_check_at: Instant,
    /// `None` unless the node is unready because it waits for copies.
    awaited_copies: Option<AwaitedCopies>,
}

/// A commit index of the leader that this node has not applied yet.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct CatchUpTarget {
    index: LogIndex,
    probed_at: Instant,
}

/// The copies that the node waits for.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct AwaitedCopies {
    progress: CopyProgress,
    unchanged_since: Instant,
}

/// What changes while copies make progress.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
struct CopyProgress {
    copied_bytes: u64,
    /// Number of the replicas that have yet to catch up or to move.
    remaining_replicas: usize,
}

/// Sends a probe. Every node answers it, but only the leader includes its commit index.
pub(in crate::node) fn send_probe(cx: &mut Context, to: NodeId) {
    let probe = Probe { node: cx.config.id, boot: cx.boot, sent_micros: as_micros(cx.now) };
    cx.send_to(to, PeerMessage::Probe(probe));
}

/// Answers the probe of another node.
pub(in crate::node) fn respond_to_probe(cx: &mut Context, from: NodeId, probe: Probe) {
    let commit = commit_index_if_leader(cx);
    cx.send_to(from, PeerMessage::ProbeResponse { probe, commit });
}

impl Readiness {
    /// Handles the leader's answer to a probe of this process, which the node ID and the boot number identify.
    pub(in crate::node) fn handle_probe_response(
        &mut self,
        cx: &Context,
        from: NodeId,
        probe: Probe,
        commit: Option<LogIndex>,
    ) {
        let is_own_probe = probe.node == cx.config.id && probe.boot == cx.boot;
        if is_own_probe && cx.leader() == Some(from) {
            // The peer echoes the send time. A time in the future is not believed.
            let sent_micros = probe.sent_micros.min(as_micros(cx.now));
            let probed_at = Instant::ORIGIN + Duration::from_micros(sent_micros);
            self.maybe_set_target(cx, commit, probed_at);
        }
    }

    /// Begins to wait for the leader's commit index, which is `None` if the leader has not committed in its term yet.
    fn maybe_set_target(&mut self, cx: &Context, commit_index: Option<LogIndex>, probed_at: Instant) {
        // The commit index of a busy leader keeps moving, so the earlier target stays while it can be reached in time.
        let has_pending_target =
            self.target.is_some_and(|earlier_target| cx.now < earlier_target.probed_at + lag_max(cx));
        if has_pending_target {
            return;
        }
        let Some(commit_index) = commit_index else { return };
        self.target = Some(CatchUpTarget { index: commit_index, probed_at });
        // No further probe is needed until the target is reached or missed.
        let target_deadline = probed_at + lag_max(cx);
        self.next_probe_at = self.next_probe_at.max(target_deadline);
        // The node may have applied the index already.
        self.on_applied(cx);
    }

    /// Completes the probe whose index the node has applied.
    pub(in crate::node) fn on_applied(&mut self, cx: &Context) {
        let Some(CatchUpTarget { probed_at, .. }) = self.target.take_if(|target| target.index <= cx.applied)
        else {
            return;
        };
        let is_in_time = cx.now <= probed_at + lag_max(cx);
        let is_latest = self.caught_up_probe_at.is_none_or(|previous_probe_at| previous_probe_at < probed_at);
        if is_in_time && is_latest {
            self.caught_up_probe_at = Some(probed_at);
        }
        self.next_probe_at = probed_at.next_periodic_run(probe_interval(cx)).max(cx.now);
    }

    /// Records whether the copies that this node waits for make progress. It has copied `copied_bytes` so far.
    pub(in crate::node) fn track_copy_progress(&mut self, cx: &Context, copied_bytes: u64) {
        if cx.now < self.next_progress_check_at {
            return;
        }
        self.next_progress_check_at = cx.now + probe_interval(cx);
        let Some(remaining_replicas) = self.awaited_replica_count(cx) else {
            self.awaited_copies = None;
            return;
        };
        let progress = CopyProgress { copied_bytes, remaining_replicas };
        let is_unchanged =
            self.awaited_copies.is_some_and(|awaited_copies| awaited_copies.progress == progress);
        if !is_unchanged {
            self.awaited_copies = Some(AwaitedCopies { progress, unchanged_since: cx.now });
        }
    }

    /// Returns the number of replicas that this node waits for, or `None` if it need not watch their progress.
    ///
    /// It watches only while the controller lists it as active. It leaves a reassignment that is copying to the controller.
    fn awaited_replica_count(&self, cx: &Context) -> Option<usize> {
        let metadata = cx.metadata();
        if !metadata.is_active(cx.config.id) {
            return None;
        }
        let has_copy_in_progress = |partition: &Partition| {
            partition.adding().any(|node| metadata.is_active(node) && !partition.in_sync.contains(&node))
        };
        // With a full store, the check would return `DiskFull` instead of the number of replicas.
        let is_store_full = false;
        match self.check_conditions(cx, is_store_full) {
            Err(NotReady::OutOfSync(lagging_count)) => Some(to_usize(lagging_count)),
            Err(NotReady::TakingOver(former_member))
                if !metadata.reassigning().any(|(_, partition)| has_copy_in_progress(partition)) =>
            {
                Some(metadata.replica_count(former_member))
            }
            Ok(()) | Err(_) => None,
        }
    }

    /// Checks that a node which has not halted is ready. `is_store_full` says whether its disk has no space left for the log.
    pub(in crate::node) fn check_ready(&self, cx: &Context, is_store_full: bool) -> Result<(), NotReady> {
        let has_stalled = self.awaited_copies.is_some_and(|awaited_copies| {
            awaited_copies.unchanged_since + probe_interval(cx) * STALLED_AFTER_INTERVALS <= cx.now
        });
        match self.check_conditions(cx, is_store_full) {
            Err(NotReady::OutOfSync(lagging_count)) if has_stalled => {
                Err(NotReady::CopyStalled(lagging_count))
            }
            Err(NotReady::TakingOver(node)) if has_stalled => Err(NotReady::TakeoverStalled(node)),
            result => result,
        }
    }

    fn check_conditions(&self, cx: &Context, is_store_full: bool) -> Result<(), NotReady> {
        let membership = cx.membership().ok_or(NotReady::NoCluster)?;
        self.check_caught_up(cx)?;
        let own_id = cx.config.id;
        // The members with a lost disk that this node replaces.
        let predecessors = || cx.cluster_state.enrollment().predecessors(own_id);
        let is_voter_or_suspended = |former_member: &NodeId| {
            membership.is_voter(*former_member) || membership.suspended().contains_key(former_member)
        };
        if let Some(former_member) = predecessors().find(is_voter_or_suspended) {
            return Err(NotReady::PredecessorVotes(former_member));
        }
        if !membership.contains(own_id) {
            return Err(NotReady::NoCluster);
        }
        let is_meant_to_vote = cx.own_listing().votes;
        if is_meant_to_vote && !membership.is_voter(own_id) {
            return Err(NotReady::AwaitsPromotion);
        }
        if cx.config.partitioning.is_none() {
            return Ok(());
        }
        check_replicas_in_sync(cx, is_store_full)?;
        let mut former_members = predecessors().chain(awaited_removed_members(cx));
        match former_members.find(|former_member| has_replicas_to_move(cx, *former_member, own_id)) {
            Some(former_member) => {
                Err(blocking_reason(cx, is_store_full).unwrap_or(NotReady::TakingOver(former_member)))
            }
            None => Ok(()),
        }
    }

    /// Returns whether this node has a leader, but no recent proof that it keeps up with it.
    pub(in crate::node) fn is_lagging_follower(&self, cx: &Context) -> bool {
        !cx.is_leader() && cx.leader().is_some() && self.check_caught_up(cx).is_err()
    }

    /// Returns the time until which this node may assume that its state is current, or `None` if that time has passed.
    ///
    /// That is twice [`lag_max`] after the last successful probe: a healthy follower completes the next probe by then, even
    /// across an election. A leader needs no probe, but may be deposed, so it gets the same time from now.
    pub(in crate::node) fn state_current_until(&self, cx: &Context) -> Option<Instant> {
        let confirmed_at = if cx.is_leader() { cx.now } else { self.caught_up_probe_at? };
        let valid_until = confirmed_at + lag_max(cx) * 2;
        (cx.now < valid_until).then_some(valid_until)
    }

    pub(in crate::node) fn check_caught_up(&self, cx: &Context) -> Result<(), NotReady> {
        if let Some(probed_at) = self.caught_up_probe_at
            && cx.now < probed_at + probe_interval(cx) * CAUGHT_UP_FOR_INTERVALS
        {
            return Ok(());
        }
        if cx.leader().is_none() {
            return Err(NotReady::NoLeader);
        }
        match self.target {
            Some(target) => {
                let missing_entries = target.index.value().saturating_sub(cx.applied.value());
                Err(NotReady::Behind(missing_entries))
            }
            None => Err(NotReady::Unconfirmed),
        }
    }
}

impl Part for Readiness {
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        cx.leader().is_some().then_some(self.next_probe_at)
    }

    /// Sends a probe, and repeats it with each heartbeat interval until it is answered.
    fn handle_timeout(&mut self, cx: &mut Context) {
        if cx.now < self.next_probe_at {
            return;
        }
        let Some(leader) = cx.leader() else { return };
        self.next_probe_at = cx.now + cx.config.timing.heartbeat_interval;
        if leader == cx.config.id {
            self.maybe_set_target(cx, commit_index_if_leader(cx), cx.now);
        } else {
            send_probe(cx, leader);
        }
    }

    /// Probes a new leader soon. It can answer when it has committed its first entry.
    fn handle_soft_state_change(&mut self, cx: &mut Context, _: SoftState) {
        self.next_probe_at = cx.now + cx.config.timing.heartbeat_interval;
    }
}

/// Checks that this node is in sync for its partitions that have a leader.
fn check_replicas_in_sync(cx: &Context, is_store_full: bool) -> Result<(), NotReady> {
    let own_id = cx.config.id;
    let metadata = cx.metadata();
    // Until this process has registered with the controller, the ISRs describe the node's previous process.
    let is_registered = metadata.node(own_id).is_some_and(|registration| registration.boot == cx.boot);
    if !is_registered && metadata.partitions_of(own_id).next().is_some() {
        return Err(NotReady::Unregistered);
    }
    let is_fenced = metadata.node(own_id).is_some_and(|registration| registration.state == NodeState::Fenced);
    let lagging_count = metadata.lagging_count(own_id);
    if lagging_count > 0 {
        return Err(blocking_reason(cx, is_store_full).unwrap_or(NotReady::OutOfSync(to_u64(lagging_count))));
    }
    // A fenced node that lags nowhere has only leaderless partitions, which may be waiting for this very node.
    if is_fenced && metadata.partitions_of(own_id).next().is_some() {
        return Err(blocking_reason(cx, is_store_full).unwrap_or(NotReady::AwaitsUnfencing));
    }
    Ok(())
}

/// Iterates over the removed members that are still registered, if this node is the one that waits for their replicas to move.
///
/// Nothing records which node replaces a member that an operator has removed. One unready node is enough to show that
/// replicas are missing, so only the one with the highest ID waits. The others remain available to a load balancer.
fn awaited_removed_members(cx: &Context) -> impl Iterator<Item = NodeId> {
    let membership = cx.membership();
    let is_responsible = membership.is_some_and(|membership| has_highest_eligible_id(cx, membership));
    let is_removed =
        move |node: &NodeId| membership.is_some_and(|membership| membership.removed().contains(node));
    let registered_nodes = cx.metadata().nodes().map(|(node, _)| node);
    registered_nodes.filter(move |node| is_responsible && is_removed(node))
}

/// Returns whether this node is eligible for new replicas (it is not draining), and no member with a higher ID is.
fn has_highest_eligible_id(cx: &Context, membership: &Membership) -> bool {
    let own_id = cx.config.id;
    let metadata = cx.metadata();
    let mut eligible_nodes = metadata
        .nodes()
        .filter(|(node, registration)| membership.contains(*node) && !registration.is_draining);
    let has_highest_id = eligible_nodes.all(|(node, _)| node <= own_id);
    has_highest_id && metadata.node(own_id).is_none_or(|registration| !registration.is_draining)
}

/// Returns the reason why the replicas of this node cannot catch up without an operator, if there is one.
fn blocking_reason(cx: &Context, is_store_full: bool) -> Option<NotReady> {
    if is_store_full {
        return Some(NotReady::DiskFull);
    }
    let registration = cx.metadata().node(cx.config.id);
    let is_fenced_by_operator_or_disk = registration.is_some_and(|registration| {
        registration.state == NodeState::Fenced
            && matches!(registration.reason, FenceReason::Operator | FenceReason::Disk)
    });
    is_fenced_by_operator_or_disk.then_some(NotReady::Fenced)
}

/// Returns the commit index if this node leads, and has committed an entry in its term (Raft §8).
fn commit_index_if_leader(cx: &Context) -> Option<LogIndex> {
    let raft = cx.raft.as_ref()?;
    raft.has_committed_in_its_term().then(|| raft.indexes().commit)
}

fn probe_interval(cx: &Context) -> Duration {
    cx.election_timeout_max().max(PROBE_INTERVAL_MIN)
}

/// Returns the time within which a node must apply the commit index of a probe.
fn lag_max(cx: &Context) -> Duration {
    probe_interval(cx) * LAG_INTERVALS_MAX
}

/// Returns the microseconds since [`Instant::ORIGIN`].
fn as_micros(time: Instant) -> u64 {
    time.as_nanos() / 1000
}

#[cfg(test)]
mod tests;
