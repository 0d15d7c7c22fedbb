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
    /// Returns how complete the copy on `node` is, according to the metadata.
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
    /// The epochs continue at the log index `recovery_index`. Each earlier epoch took a log entry, so none of them is higher. A
    /// client that knows one of them therefore accepts the new ones, even if a backup is restored twice.
    fn keep_only_survivor(&mut self, recovery_index: LogIndex, survivor: NodeId) {
        let holding = self.holding(survivor);
        let has_replica = holding != Holding::Nothing;
        *self = Partition {
            replicas: vec![survivor],
            reassignment: None,
            in_sync: Vec::new(),
            eligible: if has_replica { vec![survivor] } else { Vec::new() },
            doubted: Vec::new(),
            leader: None,
            leader_epoch: LeaderEpoch::new(recovery_index.value()),
            epoch: PartitionEpoch::new(recovery_index.value()),
            is_recovering: match holding {
                Holding::Complete => self.is_recovering,
                Holding::Partial => true,
                Holding::Nothing => false,
            },
            why: Why::Reassigned,
        };
    }
}

impl Metadata {
    /// Rewrites each partition so that [`holding`](Partition::holding) reports what the restored node has.
    ///
    /// The result violates the invariants until [`keep_only`](Self::keep_only) is called.
    pub(crate) fn adopt_copies(&mut self, copies: &Copies) {
        let mut state = core::mem::take(self).state;
        state.topics.retain(|topic, _| !copies.deleted.contains(topic));
        state.names.retain(|_, topic| !copies.deleted.contains(topic));
        for (topic, topic_record) in &mut state.topics {
            for (number, partition) in (0..).zip(&mut Arc::make_mut(topic_record).partitions) {
                let id = PartitionId { topic: *topic, number };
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
    pub(crate) fn keep_only(&mut self, recovery_index: LogIndex, survivor: NodeId, address: &PeerName) {
        let mut state = core::mem::take(self).state;
        // No disk, process or session has the default values, so the survivor must register before it leads.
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
        let reset = |record: NodeRecord| NodeRecord {
            // A restored data directory counts its starts from the beginning. So no process must look older than the
            // known one.
            boot: BootId::default(),
            changed: recovery_index,
            // There is no other copy. So its records must not be doubted because a process has ended.
            is_durable: true,
            state: NodeState::Fenced,
            reason: FenceReason::New,
            is_draining: false,
            ..record
        };
        state.nodes = SortedMap::new();
        if let Some(record) = survivor_record {
            state.nodes.insert(survivor, reset(record));
        }
        for topic in state.topics.values_mut() {
            for partition in &mut Arc::make_mut(topic).partitions {
                partition.keep_only_survivor(recovery_index, survivor);
            }
        }
        state.plan = None;
        *self = Metadata::from_state(state);
    }
}
