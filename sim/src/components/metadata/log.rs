//! Applies commands to the metadata, and checks the effect of each.

use rivven_cluster::id::{LogIndex, NodeId};
use rivven_cluster::partition::metadata::{Command, Delta, FenceReason, Metadata, Outcome, Refusal};

use super::validity::{complete_replicas, is_valid};

/// The metadata, and its position in the log of commands.
#[derive(Default)]
pub(super) struct Log {
    pub(super) metadata: Metadata,
    /// Index of the last command.
    pub(super) index: LogIndex,
}

impl Log {
    pub(super) fn apply(&mut self, command: &Command) -> (Result<Outcome, Refusal>, Vec<Delta>) {
        let before = self.metadata.clone();
        self.index = self.index.next();
        let (result, deltas) = self.metadata.apply(self.index, command);
        assert_eq!(result.is_ok(), is_valid(&before, command), "{command:?}: {result:?}");
        assert!(!deltas.is_empty() || self.metadata == before, "{command:?} did not report its change");
        if let Err(refusal) = &result {
            assert_eq!(deltas, [], "{command:?} was rejected: {refusal}");
            assert!(!refusal.to_string().contains("1 to 0"), "the advice cannot be followed: {refusal}");
        } else {
            assert_eq!(self.metadata.check(), Ok(()), "{command:?}");
            self.check_partitions(&before, command, &deltas);
        }
        if let Command::AlterPartitions(all) = command {
            let mut unbatched_log = Log { metadata: before, index: self.index };
            let mut single_results = Vec::new();
            for alteration in all {
                let (single_result, _) = unbatched_log.apply(&Command::AlterPartition(alteration.clone()));
                single_results.push(single_result);
            }
            assert_eq!(
                result,
                Ok(Outcome::Each(single_results)),
                "{command:?} differs from its single changes"
            );
        }
        (result, deltas)
    }

    /// Epochs grow with each change. A replica becomes complete only if its leader says so or a loss is reported, and the
    /// last complete replica is dropped only if it may have lost records (KIP-966).
    fn check_partitions(&self, before: &Metadata, command: &Command, deltas: &[Delta]) {
        let doubted = doubted_node(before, command);
        let is_from_leader = matches!(command, Command::AlterPartition(_) | Command::AlterPartitions(_));
        for (id, new) in self.metadata.all_partitions() {
            let Some(old) = before.partition(id) else { continue };
            let require =
                |holds: bool, rule: &str| assert!(holds, "{rule}: {command:?} turned {old:?} into {new:?}");
            require(deltas.contains(&Delta::Partition(id)) == (new != old), "the deltas are wrong");
            require(new == old || new.epoch > old.epoch, "the partition epoch did not grow");
            require(
                new.leader == old.leader || new.leader_epoch > old.leader_epoch,
                "an epoch has two leaders",
            );
            let mut trusted = complete_replicas(old);
            trusted.retain(|node| Some(*node) != doubted);
            let complete = complete_replicas(new);
            require(trusted.is_empty() || !complete.is_empty(), "the last complete replica was dropped");
            if !is_from_leader && !deltas.contains(&Delta::MayHaveLost(id)) {
                require(
                    complete.iter().all(|node| trusted.contains(node)),
                    "an incomplete replica is eligible",
                );
            }
        }
    }

    /// Checks which partitions are reported as lost if `node` is removed together with `others`.
    pub(super) fn check_losses(&self, node: NodeId, others: &[NodeId]) {
        let lost = self.metadata.all_partitions().filter(|(_, record)| {
            let complete = complete_replicas(record);
            complete.contains(&node)
                && complete.iter().all(|replica| *replica == node || others.contains(replica))
        });
        let survives = |replica| !others.contains(&replica);
        let reported = self.metadata.partitions_lost_with(node, survives);
        assert_eq!(reported.count(), lost.count(), "partitions lost with {node} and {others:?}");
    }
}

/// Returns the node that may have lost records according to an accepted command.
fn doubted_node(before: &Metadata, command: &Command) -> Option<NodeId> {
    if let Command::FenceNode { node, reason: FenceReason::Disk, .. } = command {
        return Some(*node);
    }
    let Command::RegisterNode(registration) = command else { return None };
    let record = before.node(registration.node)?;
    let has_other_disk = registration.token != record.token;
    let has_restarted = registration.boot != record.boot;
    let has_crashed = has_restarted && registration.ended != Some(record.epoch);
    let had_disk_failure = has_restarted && record.reason == FenceReason::Disk;
    let may_have_lost_records = has_other_disk || had_disk_failure || (has_crashed && !record.is_durable);
    may_have_lost_records.then_some(registration.node)
}
