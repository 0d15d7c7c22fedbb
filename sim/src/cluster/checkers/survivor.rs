//! (Ours, survivor) The only survivor of a recovery or a restore leads every partition of which it has a replica.
//!
//! It must do so without operator action, because no better copy will ever appear. Its logs are checked like those of
//! any other leader; see [`Records::continues_alone`](super::Records::continues_alone).

use std::collections::BTreeSet;

use rivven_cluster::id::PartitionId;
use rivven_cluster::node::Holdings;
use rivven_cluster::partition::metadata::{Metadata, Why};

use super::{Rule, Verdict, broken};

/// Remembers the partitions that still need a leader.
#[derive(Default)]
pub struct Survivor {
    /// The survivor and the replicas that it has, until its metadata is checked for the first time.
    begins: Option<(u64, Holdings)>,
    awaited: BTreeSet<PartitionId>,
}

impl Survivor {
    /// Records that the cluster continues with `node` alone.
    pub fn continues_alone(&mut self, node: u64, holdings: &Holdings) {
        self.begins = Some((node, holdings.clone()));
    }

    /// Checks the metadata of `node`.
    pub fn settled(&mut self, node: u64, metadata: &Metadata) -> Verdict {
        if let Some((_, holdings)) = self.begins.take_if(|(survivor, _)| *survivor == node) {
            let is_missing = |id: &PartitionId| {
                let name = metadata.topic(id.topic).map(|topic| &topic.spec.name);
                holdings.missing.iter().any(|(topic, number)| Some(topic) == name && *number == id.number)
            };
            self.awaited = metadata.all_partitions().map(|(id, _)| id).filter(|id| !is_missing(id)).collect();
        }
        // A new node has no metadata yet. That does not mean that the partitions were deleted.
        if metadata.nodes().next().is_none() {
            return Ok(());
        }
        let mut forced = None;
        self.awaited.retain(|id| match metadata.partition(*id) {
            Some(partition) if partition.leader.is_some() => {
                if partition.why == Why::Unclean {
                    forced.get_or_insert(*id);
                }
                false
            }
            Some(_) => true,
            None => false,
        });
        match forced {
            None => Ok(()),
            Some(id) => {
                let what = format!("the node that is left holds {id}, and led it only when it was told to");
                broken(Rule::Survivor, what)
            }
        }
    }

    /// Returns a partition that still needs a leader.
    pub fn unled(&self) -> Option<PartitionId> {
        self.awaited.first().copied()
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
            checker.continues_alone(1, &Holdings { missing, ..Holdings::default() });
            assert_eq!(checker.settled(2, metadata), Ok(()), "another node");
            assert_eq!(checker.settled(1, metadata), Ok(()));
            checker
        };
        assert_eq!(survivor(&metadata, vec![]).unled(), None);
        // Node 1 is fenced first, while enough others are in sync. So it is no longer eligible.
        for node in [1, 2, 3] {
            let command = fence(&metadata, node);
            run(&mut metadata, command);
        }
        let mut held = survivor(&metadata, vec![]);
        let mut missing = survivor(&metadata, vec![("t".to_owned(), 0)]);
        assert_eq!(held.settled(4, &Metadata::default()), Ok(()), "a new node");
        assert_eq!((held.unled(), missing.unled()), (Some(partition), None));
        let record = metadata.node(id(1)).unwrap().clone();
        let applied = LogIndex::new(100);
        run(
            &mut metadata,
            Command::UnfenceNode { node: id(1), epoch: record.epoch, seen: record.changed, applied },
        );
        let epoch = metadata.partition(partition).unwrap().epoch;
        let election = Election::Unclean(id(1));
        run(&mut metadata, Command::ElectLeader { partition, epoch, election });
        assert!(held.settled(1, &metadata).is_err());
        assert_eq!(missing.settled(1, &metadata), Ok(()));
    }
}
