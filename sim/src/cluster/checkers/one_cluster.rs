//! (Ours, formation) No two clusters with the same name acknowledge writes (split brain).
//!
//! Two mistakes can create a second cluster: a sole initial voter loses its disk and bootstraps again, or a node that
//! should join is started without peers and bootstraps instead. The nodes of the second cluster are *foreign*. Most
//! other checkers ignore them, because they would compare two unrelated logs.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::formation::{FormationState, VoterSet};
use rivven_cluster::node::{Reply, WriteBatch};
use rivven_cluster::partition::replicas::io::Answer;

use super::{Rule, Verdict, violated};
use crate::cluster::observe::questions::partition_responses_in;

/// Remembers which nodes have bootstrapped which cluster.
#[derive(Default)]
pub struct OneCluster {
    /// Initial voters of the first cluster.
    first_cluster_voters: Option<VoterSet>,
    /// Nodes whose bootstrap is durable.
    bootstrapped: BTreeSet<u64>,
    /// Nodes that are still writing their bootstrap. If that write is lost, the node bootstraps the same cluster again.
    bootstrapping: BTreeSet<u64>,
    foreign_nodes: BTreeSet<u64>,
    /// Whether the first cluster has acknowledged a write since a second one exists.
    has_first_cluster_acknowledged: bool,
    /// A node of the second cluster that has acknowledged a write.
    foreign_writer: Option<u64>,
    /// Until this time, both clusters may acknowledge writes, because they cannot have found each other.
    excused_until: Duration,
}

impl OneCluster {
    /// Records a batch that `node` writes. The batch bootstraps a cluster if its formation state (`standing`) is `Formed`.
    pub fn on_write(&mut self, node: u64, batch: &WriteBatch) {
        let Some(FormationState::Formed(initial_voters)) = &batch.standing else { return };
        let first_cluster_voters = self.first_cluster_voters.get_or_insert_with(|| initial_voters.clone());
        let is_sole_voter = initial_voters.voters().len() == 1;
        let bootstraps_again = is_sole_voter && self.bootstrapped.contains(&node);
        if first_cluster_voters != initial_voters || bootstraps_again {
            self.foreign_nodes.insert(node);
        }
        self.bootstrapping.insert(node);
    }

    /// Records that the batch of `node` is durable.
    pub fn on_written(&mut self, node: u64) {
        if self.bootstrapping.remove(&node) {
            self.bootstrapped.insert(node);
        }
    }

    /// Treats `node` as a member of another cluster.
    pub fn mark_foreign(&mut self, node: u64) {
        self.foreign_nodes.insert(node);
    }

    /// Allows both clusters to acknowledge writes until a time.
    pub fn allow_writes_to_both_until(&mut self, until: Duration) {
        self.excused_until = until;
    }

    /// Checks whether `node` belongs to another cluster than the first one.
    pub fn is_foreign(&self, node: u64) -> bool {
        self.foreign_nodes.contains(&node)
    }

    /// Checks the reply of `node` to a request.
    pub fn on_reply(&mut self, node: u64, reply: &Reply, now: Duration) -> Verdict {
        if self.foreign_nodes.is_empty() || now < self.excused_until || !acknowledges_write(reply) {
            return Ok(());
        }
        if self.is_foreign(node) {
            self.foreign_writer = Some(node);
        } else {
            self.has_first_cluster_acknowledged = true;
        }
        if self.has_first_cluster_acknowledged
            && let Some(foreign_writer) = self.foreign_writer
        {
            let description =
                format!("node {foreign_writer} has founded a second cluster, and both acknowledge writes");
            return violated(Rule::OneCluster, description);
        }
        Ok(())
    }
}

fn acknowledges_write(reply: &Reply) -> bool {
    // These replies confirm a command, a new session and a metadata command.
    let acknowledges_entry =
        matches!(reply, Reply::Done { .. } | Reply::Opened { .. } | Reply::Ordered { .. });
    let acknowledges_records = || {
        partition_responses_in(reply)
            .iter()
            .any(|(_tag, answer)| matches!(answer, Some(Answer::Produced { .. })))
    };
    acknowledges_entry || acknowledges_records()
}

#[cfg(test)]
mod tests {
    use super::*;
    use rivven_cluster::id::{LogIndex, NodeId};

    fn bootstrap_batch(initial_voters: &[u64]) -> WriteBatch {
        let initial_voters = initial_voters.iter().copied().filter_map(NodeId::new).collect();
        let standing = VoterSet::new(initial_voters).map(FormationState::Formed);
        WriteBatch { standing, ..WriteBatch::default() }
    }

    fn opened() -> Reply {
        Reply::Opened { session: LogIndex::new(7) }
    }

    #[test]
    fn two_clusters_that_acknowledge_writes_are_a_violation() {
        let mut checker = OneCluster::default();
        checker.on_write(1, &bootstrap_batch(&[1]));
        checker.on_write(1, &bootstrap_batch(&[1]));
        assert!(!checker.is_foreign(1), "the first time its disk had not done it");
        checker.on_written(1);
        assert_eq!(checker.on_reply(1, &opened(), Duration::ZERO), Ok(()));
        checker.on_write(1, &bootstrap_batch(&[1]));
        assert!(checker.is_foreign(1), "it has founded twice");
        assert_eq!(checker.on_reply(1, &opened(), Duration::ZERO), Ok(()), "the first one is silent");
        assert!(checker.on_reply(2, &opened(), Duration::ZERO).is_err());
    }

    #[test]
    fn founding_nodes_that_bootstrap_in_sequence_form_one_cluster() {
        let mut checker = OneCluster::default();
        for node in [1, 2, 2] {
            checker.on_write(node, &bootstrap_batch(&[1, 2]));
            assert!(!checker.is_foreign(node));
        }
        checker.on_write(3, &bootstrap_batch(&[3]));
        assert!(checker.is_foreign(3));
    }
}
