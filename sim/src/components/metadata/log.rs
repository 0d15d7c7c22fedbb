//! Applies commands to the metadata, and checks the effect of each.
//!
//! A replica is *complete* if it has every committed record: it is in the ISR, or an eligible leader replica (KIP-966).

use rivven_cluster::id::{LogIndex, NodeId};
use rivven_cluster::partition::metadata::{
    Alteration, Command, Delta, FenceReason, Metadata, Outcome, Refusal,
};

use super::validity::{complete_replicas, is_valid};

/// Stands in for the Raft log: it gives each command the next index, and keeps only the resulting metadata.
#[derive(Default)]
pub(super) struct Log {
    pub(super) metadata: Metadata,
    /// Index of the last command.
    pub(super) last_index: LogIndex,
}

impl Log {
    /// Applies and checks a command. Returns its result, and the changes that the metadata reports.
    pub(super) fn apply(&mut self, command: &Command) -> (Result<Outcome, Refusal>, Vec<Delta>) {
        let previous_metadata = self.metadata.clone();
        self.last_index = self.last_index.next();
        let (result, deltas) = self.metadata.apply(self.last_index, command);
        let should_be_accepted = is_valid(&previous_metadata, command);
        assert_eq!(result.is_ok(), should_be_accepted, "{command:?}: {result:?}");
        assert!(
            !deltas.is_empty() || self.metadata == previous_metadata,
            "{command:?} did not report its change"
        );
        if let Err(refusal) = &result {
            assert_eq!(deltas, [], "{command:?} was rejected: {refusal}");
            // Some errors name the allowed values as "1 to N". That range must not be empty.
            assert!(!refusal.to_string().contains("1 to 0"), "the advice cannot be followed: {refusal}");
        } else {
            assert_eq!(self.metadata.check(), Ok(()), "{command:?}");
            self.check_partitions(&previous_metadata, command, &deltas);
        }
        // A batch of ISR changes must have the same results as its single changes.
        if let Command::AlterPartitions(alterations) = command {
            let unbatched_log = Log { metadata: previous_metadata, last_index: self.last_index };
            let single_results = unbatched_log.apply_one_by_one(alterations);
            assert_eq!(
                result,
                Ok(Outcome::Each(single_results)),
                "{command:?} differs from its single changes"
            );
        }
        (result, deltas)
    }

    /// Applies each ISR change of a batch as a command of its own, and returns the results.
    fn apply_one_by_one(mut self, alterations: &[Alteration]) -> Vec<Result<Outcome, Refusal>> {
        let mut results = Vec::new();
        for alteration in alterations {
            let (result, _deltas) = self.apply(&Command::AlterPartition(alteration.clone()));
            results.push(result);
        }
        results
    }

    /// Checks how an accepted command has changed the existing partitions.
    ///
    /// Epochs grow with each change. A replica becomes complete only through its leader's proposal, or with a report of
    /// possible data loss. The last complete replica is dropped only if it may have lost records.
    fn check_partitions(&self, previous_metadata: &Metadata, command: &Command, deltas: &[Delta]) {
        let node_with_loss = node_with_possible_data_loss(previous_metadata, command);
        let is_from_leader = matches!(command, Command::AlterPartition(_) | Command::AlterPartitions(_));
        for (id, new_partition) in self.metadata.all_partitions() {
            let Some(old_partition) = previous_metadata.partition(id) else { continue };
            let require = |condition: bool, rule: &str| {
                assert!(condition, "{rule}: {command:?} turned {old_partition:?} into {new_partition:?}")
            };
            let has_changed = new_partition != old_partition;
            require(deltas.contains(&Delta::Partition(id)) == has_changed, "the deltas are wrong");
            require(
                !has_changed || new_partition.epoch > old_partition.epoch,
                "the partition epoch did not grow",
            );
            require(
                new_partition.leader == old_partition.leader
                    || new_partition.leader_epoch > old_partition.leader_epoch,
                "an epoch has two leaders",
            );
            let mut previously_complete = complete_replicas(old_partition);
            if let Some(node_with_loss) = node_with_loss {
                previously_complete.retain(|node| *node != node_with_loss);
            }
            let now_complete = complete_replicas(new_partition);
            require(
                previously_complete.is_empty() || !now_complete.is_empty(),
                "the last complete replica was dropped",
            );
            let reports_possible_loss = deltas.contains(&Delta::MayHaveLost(id));
            if !is_from_leader && !reports_possible_loss {
                require(
                    now_complete.iter().all(|node| previously_complete.contains(node)),
                    "an incomplete replica is eligible",
                );
            }
        }
    }

    /// Checks how many partitions are reported to lose their last complete replica if `node` is removed together with
    /// `other_removed_nodes`.
    pub(super) fn check_last_replica_losses(&self, node: NodeId, other_removed_nodes: &[NodeId]) {
        let survives = |replica: NodeId| !other_removed_nodes.contains(&replica);
        let lost_partitions = self.metadata.all_partitions().filter(|(_, partition)| {
            let complete_nodes = complete_replicas(partition);
            let has_surviving_copy =
                complete_nodes.iter().any(|&replica| replica != node && survives(replica));
            complete_nodes.contains(&node) && !has_surviving_copy
        });
        let reported_partitions = self.metadata.partitions_lost_with(node, survives);
        assert_eq!(
            reported_partitions.count(),
            lost_partitions.count(),
            "partitions lost with {node} and {other_removed_nodes:?}"
        );
    }
}

/// Returns the node that may have lost records according to an accepted command.
fn node_with_possible_data_loss(previous_metadata: &Metadata, command: &Command) -> Option<NodeId> {
    if let Command::FenceNode { node, reason: FenceReason::Disk, .. } = command {
        return Some(*node);
    }
    let Command::RegisterNode(registration) = command else { return None };
    let node_record = previous_metadata.node(registration.node)?;
    // A token identifies a disk, and a boot ID a process. `ended` is the node epoch that ended with a clean shutdown.
    let has_other_disk = registration.token != node_record.token;
    let has_restarted = registration.boot != node_record.boot;
    let has_crashed = has_restarted && registration.ended != Some(node_record.epoch);
    let had_disk_failure = has_restarted && node_record.reason == FenceReason::Disk;
    let syncs_before_acknowledging = node_record.is_durable;
    let may_have_lost_records =
        has_other_disk || had_disk_failure || (has_crashed && !syncs_before_acknowledging);
    may_have_lost_records.then_some(registration.node)
}
