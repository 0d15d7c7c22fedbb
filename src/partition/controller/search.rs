//! Computes a plan that moves all replicas off the nodes that are being evacuated.
//!
//! With thousands of partitions this can take seconds, and a leader that blocks for that long loses its leadership. The
//! driver can therefore run the search on another thread, with a copy of the metadata. Because the metadata may change
//! in the meantime, each change lists the replicas that it was computed for, and the controller compares them with the
//! partition before it starts the move.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::base::id::NodeId;
use crate::partition::metadata::{Metadata, Shared};
use crate::partition::planner::Change;
use crate::partition::planning;

/// State of the search for a plan.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum SearchState {
    /// The controller searches itself, inside its review.
    #[default]
    Inline,
    /// The driver runs searches; none is requested.
    Idle,
    /// The driver has not taken the requested search yet.
    Requested,
    /// The driver runs a search.
    Running,
    /// The search has finished; its plan has not been compared with the current set of nodes yet.
    Finished,
}

/// Input of a search for a plan: a copy of everything it reads.
#[derive(Clone, Debug)]
pub(crate) struct Search {
    pub(super) given_up: BTreeSet<NodeId>,
    pub(super) absent: BTreeSet<NodeId>,
    pub(super) metadata: Shared,
}

impl Search {
    /// Runs the search. Returns no changes if there are no nodes that can take the replicas.
    pub(crate) fn run(self) -> Vec<Change> {
        plan_evacuation(&self.given_up, &self.absent, &self.metadata.into()).unwrap_or_default()
    }
}

/// Plans the moves after which the nodes that are being evacuated have no replicas.
///
/// Returns `None` if these nodes have no replicas, or if no replica can leave them.
///
/// A move completes only when all its replicas are in sync. So once nothing else can move, the remaining partitions also leave the
/// `absent` nodes.
pub(super) fn plan_evacuation(
    given_up: &BTreeSet<NodeId>,
    absent: &BTreeSet<NodeId>,
    metadata: &Metadata,
) -> Option<Vec<Change>> {
    if !have_replicas(given_up, metadata) {
        return None;
    }
    let relieves = |change: &Change| removes(change, &change.from, given_up);
    // A move in progress keeps its old replicas for as long as it waits for an absent node.
    let unblocks = |change: &Change| {
        let partition = metadata.partition(change.partition);
        removes(change, &change.from, absent)
            && partition.is_some_and(|partition| removes(change, &partition.replicas, given_up))
    };
    let changes = possible_moves(given_up, metadata);
    if changes.iter().any(relieves) {
        return Some(changes);
    }
    if absent.is_subset(given_up) {
        return None;
    }
    let mut changes = possible_moves(&(given_up | absent), metadata);
    changes.retain(|change| relieves(change) || unblocks(change));
    (!changes.is_empty()).then_some(changes)
}

/// Returns whether a change removes one of these `replicas` that is on one of these `nodes`.
fn removes(change: &Change, replicas: &[NodeId], nodes: &BTreeSet<NodeId>) -> bool {
    replicas.iter().any(|node| nodes.contains(node) && !change.to.contains(node))
}

/// Returns those moves of a rebalance without some nodes that can complete.
fn possible_moves(without: &BTreeSet<NodeId>, metadata: &Metadata) -> Vec<Change> {
    let nodes = planning::nodes(metadata, |node| without.contains(&node));
    let Ok(mut plan) = planning::rebalance(metadata, &nodes) else { return Vec::new() };
    let can_move = |change: &Change| {
        let found = metadata.partition(change.partition).filter(|found| found.leader.is_some());
        found.is_some_and(|found| stays_in_sync(change, &found.replicas, &found.in_sync))
    };
    plan.changes.retain(can_move);
    plan.changes
}

/// Returns whether one of these nodes has a replica.
pub(super) fn have_replicas(nodes: &BTreeSet<NodeId>, metadata: &Metadata) -> bool {
    nodes.iter().any(|node| metadata.partitions_of(*node).next().is_some())
}

/// Returns whether all replicas that stay are in sync. A move that keeps another one would wait for it forever.
fn stays_in_sync(change: &Change, replicas: &[NodeId], in_sync: &[NodeId]) -> bool {
    replicas.iter().all(|node| !change.to.contains(node) || in_sync.contains(node))
}
