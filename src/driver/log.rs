//! Logs the events of a node. Events that need the attention of an operator are warnings or errors. Changes of
//! the leader and of the members have level info, and all others debug.
//!
//! Each line is in a span with the node's term. The code that starts the node may add an outer span with the node's ID.

use core::ops::Range;

use super::audit::AuditLog;
use crate::base::id::{NodeId, Offset, PartitionId};
use crate::node::{Event, NotReady, Unfitness};
use crate::partition::metadata::{Delta, Metadata};
use crate::raft::{Membership, Role, SoftState};
use crate::swim;

/// Logs an event of a node.
#[expect(clippy::too_many_lines, reason = "a table with one message for each event")]
pub(super) fn event(event: &Event, soft_state: Option<SoftState>, metadata: &Metadata, audit: &AuditLog) {
    let term = soft_state.map(|soft_state| soft_state.term.value());
    // The span has the highest level, so that it is enabled for every line.
    let _span_guard = tracing::error_span!("raft", term).entered();
    match event {
        Event::Alarm { from, refusal } => {
            tracing::error!(%from, ?refusal, "a peer violated the Raft protocol; its message was dropped");
        }
        Event::FormationRefused(refusal) => tracing::warn!("{refusal}"),
        Event::AddressConflict(conflict) => tracing::warn!("{conflict}"),
        Event::RecordsUnreadable { reason } => tracing::error!("{reason}"),
        Event::RecordsRepaired { partition, offsets, from } => log_repair(*partition, offsets, *from),
        Event::SnapshotRepaired { at: index } => {
            tracing::warn!("the damaged snapshot at index {index} was saved again")
        }
        Event::SnapshotUnrepaired { reason } => tracing::error!("the damaged snapshot stays: {reason}"),
        Event::ManySeemGone => {
            tracing::warn!("many nodes seem to have failed at once: they are fenced one at a time");
        }
        Event::SnapshotUnreadable { reason } => {
            tracing::error!(
                "the leader's snapshot cannot be restored, so this node stays behind and tries again later: {reason}"
            );
        }
        Event::SnapshotPostponed { reason } => tracing::warn!(
            "the disk is full, so this node rejects commands that grow its state; delete keys or topics, or free \
             some space ({reason})"
        ),
        Event::Diverged(difference) => tracing::error!(
            "{difference}; run the same binary on all nodes, and check that `apply` is deterministic"
        ),
        Event::QueryPanicked { reason } => {
            tracing::error!(?reason, "a query was rejected, because the state machine panicked on it")
        }
        Event::StateUnreadable { at: index, reason } => tracing::error!(
            "the state machine cannot decode its own state at index {index}, so the log is not compacted; fix `save` and \
             `load`: {reason}"
        ),
        Event::StateNearLimit { bytes, limit: bytes_max } => tracing::warn!(
            "the state has {bytes} bytes, and above {bytes_max} no node can catch up from a snapshot; raise \
             `limits.snapshot_state_bytes_max` on all nodes, or delete data"
        ),
        Event::SnapshotTooLarge { bytes, limit: bytes_max } => {
            tracing::error!("{}", NotReady::SnapshotTooLarge { bytes: *bytes, limit: *bytes_max });
        }
        Event::StateMachineBusy { applied, duration } => tracing::warn!(
            "the state machine has been in one call for {} s, after index {applied}; commands and queries wait for it",
            duration.as_secs()
        ),
        Event::FetchingState(gap) => tracing::warn!("{gap}, so this node fetches the state from its leader"),
        Event::StateFetched { bytes } => {
            tracing::info!("the database has the state again, after {bytes} bytes")
        }
        Event::QueryFailed { reason } => {
            tracing::error!(?reason, "a query was rejected, because the database failed")
        }
        Event::DatabaseUnreadable { reader, reason } => {
            tracing::error!(?reason, "the database could not be read for {reader}")
        }
        Event::ReaderDropped { reader } => tracing::warn!(
            "{reader} was ended, because too much was written meanwhile; check its speed and the free disk space"
        ),
        Event::DatabaseAdopted { rows: database_index, snapshot: snapshot_index } => tracing::warn!(
            "this node was catching up to index {snapshot_index}, and continues with its database at index {database_index}; later changes \
             of the database are lost"
        ),
        Event::Resigning { to, unfitness: ineligibility } => log_resignation(*to, *ineligibility),
        Event::MessageDenied { from } => audit.log_dropped_message(*from),
        Event::Problem(problem) => tracing::warn!("{problem}"),
        Event::ProblemEnded(problem) => tracing::info!("resolved: {problem}"),
        Event::DutyViolated { reason, .. } => tracing::error!("{reason}"),
        Event::Halted { reason } => tracing::error!("the node has halted: {reason}"),
        // SWIM fences this process when another one has taken over its ID.
        Event::Gossip(swim::Event::IdConflict(_) | swim::Event::Fenced) => {
            tracing::error!(?event, "another process uses this node's id and certificate; stop one of them");
        }
        Event::Metadata { deltas, .. } => {
            for delta in deltas {
                log_metadata_change(*delta, metadata);
            }
        }
        Event::Formed { voters } => tracing::info!(voters = ?node_ids(voters), "the cluster has formed"),
        Event::TakenIn => tracing::info!("this node has joined the cluster"),
        Event::Standing(new_soft_state) => log_leader(new_soft_state),
        Event::Membership(membership) => log_members(membership),
        Event::Gossip(_) => tracing::debug!(?event),
    }
}

fn log_leader(soft_state: &SoftState) {
    match (soft_state.role, soft_state.leader) {
        (Role::Leader, _) => tracing::info!("this node is the leader"),
        (_, Some(leader)) => tracing::info!("node {leader} is the leader"),
        (role, None) => tracing::info!(%role, "this node knows no leader"),
    }
}

fn log_members(membership: &Membership) {
    let voters = node_ids(membership.voters());
    let learners = node_ids(membership.learners());
    tracing::info!(?voters, ?learners, is_joint = membership.is_joint(), "the members have changed");
}

fn node_ids<'a>(nodes: impl IntoIterator<Item = &'a NodeId>) -> Vec<u64> {
    nodes.into_iter().map(|node| node.value()).collect()
}

/// Logs a leadership transfer. `ineligibility` is the reason why this node should not lead, if there is one.
fn log_resignation(to: NodeId, ineligibility: Option<Unfitness>) {
    match ineligibility {
        Some(ineligibility) => {
            tracing::warn!("this leader transfers its leadership to node {to}, because {ineligibility}")
        }
        None => {
            tracing::info!("this leader transfers its leadership to node {to}, which has a higher priority")
        }
    }
}

fn log_repair(partition: PartitionId, offsets: &Range<Offset>, from: NodeId) {
    let PartitionId { topic, number } = partition;
    let offsets = offsets.start.value()..offsets.end.value();
    tracing::warn!(
        "the damaged records {offsets:?} of partition {number} of topic {topic} were repaired from node {from}"
    );
}

fn log_metadata_change(delta: Delta, metadata: &Metadata) {
    // `MayHaveLost` reports an unclean leader election.
    let (Delta::Partition(id) | Delta::MayHaveLost(id)) = delta else {
        tracing::debug!(?delta);
        return;
    };
    let topic = metadata.topic(id.topic).map(|topic| topic.spec.name.as_str());
    let partition = id.number;
    if matches!(delta, Delta::MayHaveLost(_)) {
        tracing::warn!(topic, partition, "the new leader may lack acknowledged records");
    } else if let Some(state) = metadata.partition(id) {
        let leader = state.leader.map(NodeId::value);
        let epoch = state.leader_epoch.value();
        tracing::debug!(topic, partition, leader, epoch, in_sync = ?state.in_sync, "a partition has changed");
    }
}
