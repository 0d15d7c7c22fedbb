//! (Ours, survivor) The only survivor of a forced recovery or a restore leads every partition of which it has a replica.
//!
//! It must do so without operator action, because no better copy will ever appear. Its logs are checked like those of
//! any other leader; see [`Records::on_recovery`](super::Records::on_recovery).

use std::collections::BTreeSet;

use rivven_cluster::id::PartitionId;
use rivven_cluster::node::Holdings;
use rivven_cluster::partition::metadata::{Metadata, Why};

use super::{Rule, Verdict, violated};

/// Remembers the partitions that still need a leader.
#[derive(Default)]
pub struct Survivor {
    /// Set from a recovery until the survivor's metadata is checked for the first time.
    unchecked_recovery: Option<Recovery>,
    /// Partitions of which the survivor has a replica, and that have had no leader since the recovery.
    leaderless_partitions: BTreeSet<PartitionId>,
}

struct Recovery {
    survivor: u64,
    /// Which replicas the survivor has, and which it lacks.
    holdings: Holdings,
}

impl Survivor {
    /// Records that the cluster continues with `node` alone.
    pub fn on_recovery(&mut self, node: u64, holdings: &Holdings) {
        self.unchecked_recovery = Some(Recovery { survivor: node, holdings: holdings.clone() });
    }

    /// Checks the metadata of `node` at the end of a step. No partition of the survivor may have needed an unclean election.
    pub fn on_outputs_drained(&mut self, node: u64, metadata: &Metadata) -> Verdict {
        if let Some(recovery) = self.unchecked_recovery.take_if(|recovery| recovery.survivor == node) {
            let is_missing = |id: &PartitionId| {
                let Some(topic) = metadata.topic(id.topic) else { return false };
                recovery
                    .holdings
                    .missing
                    .iter()
                    .any(|(name, number)| *name == topic.spec.name && *number == id.number)
            };
            self.leaderless_partitions =
                metadata.all_partitions().map(|(id, _)| id).filter(|id| !is_missing(id)).collect();
        }
        // A new node has no metadata yet. That does not mean that the partitions were deleted.
        let has_metadata = metadata.nodes().next().is_some();
        if !has_metadata {
            return Ok(());
        }
        let has_unclean_leader = |id: &PartitionId| {
            metadata
                .partition(*id)
                .is_some_and(|partition| partition.leader.is_some() && partition.why == Why::Unclean)
        };
        let uncleanly_elected = self.leaderless_partitions.iter().copied().find(has_unclean_leader);
        self.leaderless_partitions
            .retain(|id| metadata.partition(*id).is_some_and(|partition| partition.leader.is_none()));
        if let Some(id) = uncleanly_elected {
            let description =
                format!("the node that is left holds {id}, and led it only when it was told to");
            return violated(Rule::Survivor, description);
        }
        Ok(())
    }

    /// Returns a partition that still needs a leader.
    pub fn leaderless_partition(&self) -> Option<PartitionId> {
        self.leaderless_partitions.first().copied()
    }
}

#[cfg(test)]
mod tests {
    use super::super::metadata::tests::{fence, id, metadata, place};
    use super::*;
    use rivven_cluster::id::LogIndex;
    use rivven_cluster::partition::metadata::{Command, Election, Outcome};

    #[test]
    fn unclean_election_after_recovery_is_allowed_only_for_a_missing_partition() {
        let (mut at, mut metadata) = metadata();
        let mut run = |metadata: &mut Metadata, command: Command| {
            at = at.next();
            assert_eq!(metadata.apply(at, &command).0, Ok(Outcome::Changed), "{command:?}");
        };
        let partition = place(&metadata);
        let survivor = |metadata: &Metadata, missing| {
            let mut checker = Survivor::default();
            checker.on_recovery(1, &Holdings { missing, ..Holdings::default() });
            assert_eq!(checker.on_outputs_drained(2, metadata), Ok(()), "another node");
            assert_eq!(checker.on_outputs_drained(1, metadata), Ok(()));
            checker
        };
        assert_eq!(survivor(&metadata, vec![]).leaderless_partition(), None);
        // Node 1 is fenced first, while enough others are in sync. So it is no longer eligible.
        for node in [1, 2, 3] {
            let command = fence(&metadata, node);
            run(&mut metadata, command);
        }
        let mut held = survivor(&metadata, vec![]);
        let mut missing = survivor(&metadata, vec![("t".to_owned(), 0)]);
        assert_eq!(held.on_outputs_drained(4, &Metadata::default()), Ok(()), "a new node");
        assert_eq!((held.leaderless_partition(), missing.leaderless_partition()), (Some(partition), None));
        let record = metadata.node(id(1)).unwrap().clone();
        let applied = LogIndex::new(100);
        run(
            &mut metadata,
            Command::UnfenceNode { node: id(1), epoch: record.epoch, seen: record.changed, applied },
        );
        let epoch = metadata.partition(partition).unwrap().epoch;
        let election = Election::Unclean(id(1));
        run(&mut metadata, Command::ElectLeader { partition, epoch, election });
        assert!(held.on_outputs_drained(1, &metadata).is_err());
        assert_eq!(missing.on_outputs_drained(1, &metadata), Ok(()));
    }
}
