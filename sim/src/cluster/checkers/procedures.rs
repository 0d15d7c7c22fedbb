//! (Ours, operating) A documented procedure never costs the quorum or the availability of a partition.
//!
//! The operator takes each step as soon as the manual allows. The checker judges the step when it is taken: the nodes that
//! remain must be enough. Other faults can make any signal stale, so that part applies only while there are none.

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use rivven_cluster::id::{NodeId, Term};
use rivven_cluster::knobs::Knob;
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::primitives::to_u64;
use rivven_cluster::raft::Membership;

use super::{Rule, Verdict, broken};

/// Longest time between the leader's last contact with a ready node and the end of that node.
const LAST_CONTACT: Duration = Duration::from_secs(1);

/// Remembers which nodes replace which.
#[derive(Clone, Default)]
pub struct Procedures {
    /// The nodes that each joining node replaces.
    predecessors: BTreeMap<NodeId, Vec<NodeId>>,
    /// Time at which each replaced node was stopped while it was ready.
    stopped: BTreeMap<NodeId, Duration>,
    /// Terms in which a leader that is being removed has chosen a successor that is being removed, too.
    futile: BTreeSet<Term>,
}

impl Procedures {
    /// Records that a node is stopped for good while it is ready.
    pub fn wiped(&mut self, node: NodeId, now: Duration) {
        self.stopped.insert(node, now);
    }

    /// Records that a node has joined at the address of another one.
    pub fn replaces(&mut self, node: NodeId, former: NodeId) {
        let all = self.predecessors(former).iter().copied().chain([former]).collect();
        self.predecessors.insert(node, all);
    }

    /// Returns the nodes that a node replaces.
    pub fn predecessors(&self, node: NodeId) -> &[NodeId] {
        self.predecessors.get(&node).map_or(&[], Vec::as_slice)
    }

    /// Checks a leadership transfer between two nodes that are being removed. A leader may not know of the removal yet.
    pub fn transfers_among_leavers(&mut self, term: Term) -> Verdict {
        self.futile.insert(term);
        if self.futile.len() < 3 {
            return Ok(());
        }
        broken(
            Rule::Procedures,
            format!("the nodes to be removed hand over to each other in the terms {:?}", self.futile),
        )
    }

    /// Checks the committed membership: a replacement waits for the former member, and never enlarges the quorum.
    pub fn judge_members(&mut self, members: &Membership, now: Duration) -> Verdict {
        let votes = |node: &NodeId| members.voters().contains(node);
        if let Some((node, formers)) =
            self.predecessors.iter().find(|(node, formers)| votes(node) && formers.iter().any(votes))
        {
            return broken(
                Rule::Procedures,
                format!("node {node} votes next to one of its predecessors {formers:?}"),
            );
        }
        let silence = Duration::from_millis(to_u64(Knob::ReplacementMillis.or(30_000)));
        match self
            .stopped
            .extract_if(.., |node, _| !votes(node))
            .find(|(_, at)| now + LAST_CONTACT < *at + silence)
        {
            None => Ok(()),
            Some((node, at)) => broken(
                Rule::Procedures,
                format!("node {node} has lost its vote after {:?} of silence", now - at),
            ),
        }
    }
}

/// Checks that the cluster can spare a node that an operator stops. `running` are the nodes that have caught up.
pub fn judge_stop(
    node: NodeId,
    running: &BTreeSet<NodeId>,
    members: &Membership,
    metadata: Option<&Metadata>,
) -> Verdict {
    let violation = |why: String| {
        broken(Rule::Procedures, format!("the manual lets an operator stop node {node}, although {why}"))
    };
    let others: BTreeSet<NodeId> = running.iter().copied().filter(|other| *other != node).collect();
    if !members.is_quorum(&others) {
        return violation(format!("{others:?} are no quorum of {members:?}"));
    }
    let Some(metadata) = metadata else { return Ok(()) };
    for id in metadata.partitions_of(node) {
        let (Some(record), Some(topic)) = (metadata.partition(id), metadata.topic(id.topic)) else {
            continue;
        };
        let needed = usize::from(topic.spec.min_in_sync);
        let can_spare =
            record.leader.is_some() && record.reassignment.is_none() && record.replicas.len() > needed;
        if can_spare && record.in_sync.iter().filter(|other| others.contains(other)).count() < needed {
            return violation(format!("too few other replicas are in sync for {id}: {record:?}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopping_a_node_that_the_quorum_needs_is_a_violation() {
        let all = [1, 2, 3].map(|id| NodeId::new(id).unwrap());
        let passes = |running: &[NodeId]| {
            judge_stop(all[0], &running.iter().copied().collect(), &Membership::of_voters(all), None).is_ok()
        };
        assert_eq!([passes(&all), passes(&all[..2])], [true, false]);
    }
}
