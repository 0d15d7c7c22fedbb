//! Decides what a full disk means for the commands that a node accepts.
//!
//! A node has a *store* for its Raft log and snapshots, and its state machine may have a *database*. The predicates differ in
//! the disks that they consider:
//!
//! | Predicate | This node's store | This node's database | The databases of the quorum |
//! |---|---|---|---|
//! | [`Snapshots::is_store_full`] | yes | | |
//! | [`is_local_disk_full`] | yes | yes | |
//! | [`databases_reject_growth`] | | yes | yes |
//! | [`rejects_growth`] | yes | yes | yes |
//!
//! The records of partitions have their own limit, which [`space`](crate::node::partitions::space) measures.

use crate::base::id::NodeId;
use crate::node::Unfitness;
use crate::node::context::Context;
use crate::node::snapshots::Snapshots;

/// Returns whether this node's store or its database is full. The node reports that, and is unfit to lead.
pub(in crate::node) fn is_local_disk_full(cx: &Context, snapshots: &Snapshots) -> bool {
    snapshots.is_store_full() || cx.database.resources.is_full
}

/// Returns whether this leader rejects the commands that grow the state.
pub(in crate::node) fn rejects_growth(cx: &Context, snapshots: &Snapshots) -> bool {
    snapshots.is_store_full() || databases_reject_growth(cx)
}

/// Returns whether the database of this leader is full, or full databases leave no quorum that can apply more commands.
pub(in crate::node) fn databases_reject_growth(cx: &Context) -> bool {
    if !cx.has_database {
        return false;
    }
    let Some(membership) = cx.membership() else { return false };
    if cx.database.resources.is_full {
        return true;
    }
    let reports_full_disk = |node: &NodeId| {
        let is_peer = *node != cx.config.id;
        is_peer && cx.fitness_of(*node).obstacle == Some(Unfitness::DiskFull)
    };
    if !membership.voters().iter().any(reports_full_disk) {
        return false;
    }
    let can_grow = |node: &NodeId| {
        !reports_full_disk(node) && !cx.is_fetching_state(*node) && !cx.links.has_lost_connection_to(*node)
    };
    let members_that_can_grow = membership.members().filter(can_grow).collect();
    !membership.is_quorum(&members_that_can_grow)
}
