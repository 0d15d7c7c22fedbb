//! (Ours, operating) A replacement never enlarges the quorum, and the nodes that leave do not pass the leadership around.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::id::{NodeId, Term};
use rivven_cluster::knobs::Knob;
use rivven_cluster::primitives::to_u64;
use rivven_cluster::raft::Membership;
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, broken};

/// Longest time between the leader's last contact with a ready node and the end of that node.
const LAST_CONTACT_AGE_MAX: Duration = Duration::from_secs(1);

/// It is a violation if nodes that are being removed transfer the leadership among themselves this often.
const FUTILE_TRANSFERS_LIMIT: usize = 3;

/// Default time for which a member must be silent before its replacement takes its vote, in milliseconds.
const REPLACEMENT_SILENCE_MILLIS: usize = 30_000;

/// Remembers which nodes replace which.
#[derive(Default)]
pub struct Procedures {
    /// The nodes that each joining node replaces.
    predecessors: SortedMap<NodeId, Vec<NodeId>>,
    /// Time at which each replaced node was stopped while it was ready.
    wiped_at: SortedMap<NodeId, Duration>,
    /// Terms in which a leader that is being removed has chosen a successor that is being removed, too.
    futile_transfer_terms: BTreeSet<Term>,
}

impl Procedures {
    /// Records that a node is stopped for good while it is ready.
    pub fn on_ready_node_wiped(&mut self, node: NodeId, now: Duration) {
        self.wiped_at.insert(node, now);
    }

    /// Records that a node has joined at the address of another one.
    pub fn record_replacement(&mut self, node: NodeId, predecessor: NodeId) {
        let predecessors = self.predecessors(predecessor).iter().copied().chain([predecessor]).collect();
        self.predecessors.insert(node, predecessors);
    }

    /// Returns the nodes that a node replaces.
    pub fn predecessors(&self, node: NodeId) -> &[NodeId] {
        self.predecessors.get(&node).map_or(&[], Vec::as_slice)
    }

    /// Checks a leadership transfer between two nodes that are being removed. A leader may not know of the removal yet.
    pub fn check_futile_transfer(&mut self, term: Term) -> Verdict {
        self.futile_transfer_terms.insert(term);
        if self.futile_transfer_terms.len() < FUTILE_TRANSFERS_LIMIT {
            return Ok(());
        }
        broken(
            Rule::Procedures,
            format!(
                "the nodes to be removed hand over to each other in the terms {:?}",
                self.futile_transfer_terms
            ),
        )
    }

    /// Checks the committed membership: a replacement waits for the former member, and never enlarges the quorum.
    pub fn check_members(&mut self, members: &Membership, now: Duration) -> Verdict {
        let is_voter = |node: &NodeId| members.voters().contains(node);
        if let Some((node, predecessors)) = self
            .predecessors
            .iter()
            .find(|(node, predecessors)| is_voter(node) && predecessors.iter().any(is_voter))
        {
            return broken(
                Rule::Procedures,
                format!("node {node} votes next to one of its predecessors {predecessors:?}"),
            );
        }
        let required_silence =
            Duration::from_millis(to_u64(Knob::ReplacementMillis.or(REPLACEMENT_SILENCE_MILLIS)));
        let mut demoted_nodes = self.wiped_at.extract_if(.., |node, _| !is_voter(node));
        match demoted_nodes.find(|(_, at)| now + LAST_CONTACT_AGE_MAX < *at + required_silence) {
            None => Ok(()),
            Some((node, at)) => broken(
                Rule::Procedures,
                format!("node {node} has lost its vote after {:?} of silence", now - at),
            ),
        }
    }
}
