//! (Ours, operating) A replacement never enlarges the quorum, and the nodes that leave do not pass the leadership around.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::id::{NodeId, Term};
use rivven_cluster::knobs::Knob;
use rivven_cluster::primitives::to_u64;
use rivven_cluster::raft::Membership;
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, violated};

/// Longest time for which a ready node may have been silent towards its leader when it is wiped.
const LAST_CONTACT_AGE_MAX: Duration = Duration::from_secs(1);

/// Number of futile transfers that is a violation. A leadership transfer is *futile* if both nodes are being removed.
const FUTILE_TRANSFERS_LIMIT: usize = 3;

/// Default time for which a member must be silent before its replacement takes its vote, in milliseconds.
const REPLACEMENT_SILENCE_MILLIS: usize = 30_000;

/// Checks the procedures of an operator: the replacement and the removal of nodes.
#[derive(Default)]
pub struct Procedures {
    /// The nodes that each joining node replaces: the previous node at its address, and the predecessors of that node.
    predecessors: SortedMap<NodeId, Vec<NodeId>>,
    /// Time at which each ready node was stopped and wiped. A node is removed from this map when it loses its vote.
    wiped_at: SortedMap<NodeId, Duration>,
    /// Terms whose leaders have begun a futile transfer.
    futile_transfer_terms: BTreeSet<Term>,
}

impl Procedures {
    /// Records that an operator stops a ready node, and wipes its disk.
    pub fn on_ready_node_wiped(&mut self, node: NodeId, now: Duration) {
        self.wiped_at.insert(node, now);
    }

    /// Records that `node` has joined at the address of `predecessor`.
    pub fn record_replacement(&mut self, node: NodeId, predecessor: NodeId) {
        let mut all_predecessors = self.predecessors(predecessor).to_vec();
        all_predecessors.push(predecessor);
        self.predecessors.insert(node, all_predecessors);
    }

    /// Returns the nodes that a node replaces.
    pub fn predecessors(&self, node: NodeId) -> &[NodeId] {
        self.predecessors.get(&node).map_or(&[], Vec::as_slice)
    }

    /// Counts a futile transfer. A few are tolerated, because a leader may not know of the removals yet.
    pub fn check_futile_transfer(&mut self, term: Term) -> Verdict {
        self.futile_transfer_terms.insert(term);
        if self.futile_transfer_terms.len() < FUTILE_TRANSFERS_LIMIT {
            return Ok(());
        }
        violated(
            Rule::Procedures,
            format!(
                "the nodes to be removed hand over to each other in the terms {:?}",
                self.futile_transfer_terms
            ),
        )
    }

    /// Checks the committed membership: no node votes beside its predecessor, and a wiped node loses its vote only after the
    /// required silence.
    pub fn check_members(&mut self, members: &Membership, now: Duration) -> Verdict {
        let is_voter = |node: &NodeId| members.voters().contains(node);
        for (node, predecessors) in &self.predecessors {
            if is_voter(node) && predecessors.iter().any(is_voter) {
                return violated(
                    Rule::Procedures,
                    format!("node {node} votes next to one of its predecessors {predecessors:?}"),
                );
            }
        }
        // A run may lower the default with a knob.
        let required_silence =
            Duration::from_millis(to_u64(Knob::ReplacementMillis.or(REPLACEMENT_SILENCE_MILLIS)));
        let demoted_nodes = self.wiped_at.extract_if(.., |node, _| !is_voter(node));
        for (node, wiped_at) in demoted_nodes {
            let time_since_wipe = now.saturating_sub(wiped_at);
            if time_since_wipe + LAST_CONTACT_AGE_MAX < required_silence {
                return violated(
                    Rule::Procedures,
                    format!("node {node} has lost its vote after {time_since_wipe:?} of silence"),
                );
            }
        }
        Ok(())
    }
}
