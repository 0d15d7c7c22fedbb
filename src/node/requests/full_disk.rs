//! Decides what a full disk means for the commands that a node accepts.
//!
//! The predicates differ in the disks that they consider:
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

/// Returns whether the database of this leader is full, or the voters with free space are no quorum.
pub(in crate::node) fn databases_reject_growth(cx: &Context) -> bool {
    if !cx.has_database {
        return false;
    }
    let Some(membership) = cx.membership() else { return false };
    if cx.database.resources.is_full {
        return true;
    }
    let reports_full_disk =
        |node: &NodeId| *node != cx.config.id && cx.fitness_of(*node).obstacle == Some(Unfitness::DiskFull);
    let has_space = |node: &NodeId| {
        !reports_full_disk(node) && !cx.is_fetching_state(*node) && !cx.links.has_lost_connection_to(*node)
    };
    if !membership.voters().iter().any(reports_full_disk) {
        return false;
    }
    let members_with_space = membership.members().filter(has_space).collect();
    !membership.is_quorum(&members_with_space)
}
