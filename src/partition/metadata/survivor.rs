//! Forced recovery of the metadata, when one node survives and all others are permanently lost.
//!
//! The metadata must stop referring to the lost nodes. Otherwise partitions would wait for them forever, and a change
//! that needs all nodes, such as raising the feature level, would be impossible. Each partition therefore keeps a
//! single replica, on the surviving node. Once that node is active, it leads every partition of which it had a replica.
//! The replica may be incomplete, but there is no better copy to wait for. Any other partition has no leader until an
//! operator restarts it empty with [`Election::Unclean`](super::Election::Unclean).
//!
//! A topic keeps its replication factor, so the controller copies its partitions to new nodes. Until then a partition
//! may have fewer replicas than `min_in_sync`, and commits records with the replicas that it has.

use std::sync::Arc;

use super::holding::{Copies, Holding};
use super::node::{NodeRecord, NodeState};
use super::{FenceReason, Metadata, Partition, Why};
use crate::base::id::{
    BootId, LeaderEpoch, LogIndex, NodeEpoch, NodeId, PartitionEpoch, PartitionId, PeerName, Token,
};
use crate::base::sorted_map::SortedMap;

impl Partition {
    /// Returns whether `node` has a complete replica, a partial one or none, according to the metadata.
    #[must_use]
    pub fn holding(&self, node: NodeId) -> Holding {
        if self.in_sync.contains(&node) || self.eligible.contains(&node) {
            Holding::Complete
        } else if self.replicas.contains(&node) {
            Holding::Partial
        } else {
            Holding::Nothing
        }
    }

    /// Keeps only the replica of `survivor`.
    ///
    /// Both epochs are set to the log index `recovery_index`. Each earlier increment took a log entry, so no earlier
    /// epoch is higher. Clients therefore accept the new epochs, even if a backup is restored twice.
    fn keep_only_survivor(&mut self, recovery_index: LogIndex, survivor: NodeId) {
        let holding = self.holding(survivor);
        let has_replica = holding != Holding::Nothing;
        *self = Partition {
            replicas: vec![survivor],
            reassignment: None,
            in_sync: Vec::new(),
            // The eligible leader replicas (ELR) of KIP-966, and the last known ELR.
            eligible: if has_replica { vec![survivor] } else { Vec::new() },
            doubted: Vec::new(),
            leader: None,
            leader_epoch: LeaderEpoch::new(recovery_index.value()),
            epoch: PartitionEpoch::new(recovery_index.value()),
            // The flag marks the winner of an unclean election, and electing a partial replica is such an election.
            is_recovering: match holding {
                Holding::Complete => self.is_recovering,
                Holding::Partial => true,
                Holding::Nothing => false,
            },
            // The cause of the leader change.
            why: Why::Reassigned,
        };
    }
}

impl Metadata {
    /// Rewrites each partition so that the node that was restored from a backup is its only replica. `copies` lists
    /// the partitions that the backup lacks, fully or in part, for [`holding`](Partition::holding) to report.
    ///
    /// The result violates the invariants until [`keep_only_survivor`](Self::keep_only_survivor) is called.
    pub(crate) fn adopt_restored_replicas(&mut self, copies: &Copies) {
        let mut state = core::mem::take(self).state;
        state.topics.retain(|topic_id, _| !copies.deleted.contains(topic_id));
        state.names.retain(|_, topic_id| !copies.deleted.contains(topic_id));
        for (topic_id, topic) in &mut state.topics {
            let partitions = &mut Arc::make_mut(topic).partitions;
            for (number, partition) in (0..).zip(partitions) {
                let id = PartitionId { topic: *topic_id, number };
                let replicas = if copies.missing.contains(&id) { Vec::new() } else { vec![copies.node] };
                let in_sync = if copies.partial.contains(&id) { Vec::new() } else { replicas.clone() };
                *partition = Partition {
                    in_sync,
                    is_recovering: partition.is_recovering,
                    ..Partition::new(&replicas)
                };
            }
        }
        *self = Metadata::from_state(state);
    }

    /// Removes all nodes but `survivor`, whose address is `address`. The log continues at index `recovery_index`.
    pub(crate) fn keep_only_survivor(
        &mut self,
        recovery_index: LogIndex,
        survivor: NodeId,
        address: &PeerName,
    ) {
        let mut state = core::mem::take(self).state;
        // For a survivor that never registered. No real token, boot ID or node epoch has the default value, so the
        // survivor must register before it leads.
        let placeholder_record = NodeRecord {
            token: Token::default(),
            boot: BootId::default(),
            address: address.clone(),
            epoch: NodeEpoch::default(),
            changed: recovery_index,
            is_durable: true,
            state: NodeState::Fenced,
            reason: FenceReason::New,
            is_draining: false,
            weight: 1,
            rack: None,
            features: state.feature_level,
        };
        let mut survivor_record = state.nodes.remove(&survivor);
        if survivor_record.is_none() && !state.topics.is_empty() {
            // Each partition will list the survivor, and a replica needs a node record.
            survivor_record = Some(placeholder_record);
        }
        state.nodes = SortedMap::new();
        if let Some(old_record) = survivor_record {
            let record = NodeRecord {
                // Boot IDs start over in a restored data directory. With the lowest one here, no process looks stale.
                boot: BootId::default(),
                // The version of a record is the index of its last change.
                changed: recovery_index,
                // This keeps the survivor's replicas eligible when it registers again. They are the only ones left.
                is_durable: true,
                state: NodeState::Fenced,
                reason: FenceReason::New,
                is_draining: false,
                ..old_record
            };
            state.nodes.insert(survivor, record);
        }
        for topic in state.topics.values_mut() {
            for partition in &mut Arc::make_mut(topic).partitions {
                partition.keep_only_survivor(recovery_index, survivor);
            }
        }
        // A rebalancing plan would move replicas between the lost nodes.
        state.plan = None;
        *self = Metadata::from_state(state);
    }
}
