//! Node sessions: registration, fencing, unfencing, graceful shutdown and removal.
//!
//! ```text
//!              ┌────────────────── fence ◄──────────────┐
//!              ▼                                        │
//!   register ─► fenced ── unfence ──► active ── begin shutdown ──► shutting down
//!      ▲          │                                                     │
//!      └──────────┴────────────────────── fence ◄───────────────────────┘
//! ```
//!
//! A node can register again only while it is fenced, so two processes with one id cannot take part at the same time.
//! The id of a session, its *node epoch*, is the log index of the registration. So no two sessions have the same id,
//! not even after the node was removed.
//!
//! In a node record, `token` identifies the node's disk, `boot` its process, and `changed` is the record's version: the log
//! index of the last command that changed it. The parameter `index` is the log index of the current command.
//!
//! A replica that may have lost data is *doubted*: it leaves the ISR and the eligible leader replicas (ELR, KIP-966).

use super::command::Registration;
use super::node::{NodeRecord, NodeState};
use super::{Delta, FenceReason, Metadata, Outcome, Refusal, Why};
use crate::base::id::{LogIndex, NodeEpoch, NodeId, PartitionId};
use crate::base::primitives::to_u64;

impl Metadata {
    /// Starts a new session of a node. The node is fenced until it has caught up.
    pub(super) fn register(
        &mut self,
        index: LogIndex,
        registration: &Registration,
    ) -> Result<Outcome, Refusal> {
        let Registration {
            node, token, boot, known: expected_epoch, features: supported_level, weight, ..
        } = *registration;
        let cluster_level = self.state.feature_level;
        if supported_level < cluster_level {
            return Err(Refusal::NodeLacksFeatures { node, features: supported_level, level: cluster_level });
        }
        if weight == 0 {
            return Err(Refusal::Weightless);
        }
        let old_record = self.state.nodes.get(&node);
        // The same process repeats its registration.
        if let Some(old_record) = old_record
            && old_record.token == token
            && old_record.boot == boot
        {
            return Ok(Outcome::Registered(old_record.epoch));
        }
        let current_epoch = old_record.map(|old_record| old_record.epoch);
        if current_epoch != expected_epoch {
            return Err(Refusal::NodeEpochStale { node, current: current_epoch });
        }
        if let Some(old_record) = old_record
            && old_record.state != NodeState::Fenced
        {
            // The process of the previous session may still be running.
            return Err(Refusal::NodeIsHere { node, boot: old_record.boot });
        }
        // The previous session has lost no data if it synced each write (`is_durable`) or shut down cleanly, on a sound disk.
        let has_kept_data = old_record.is_some_and(|old_record| {
            let has_same_disk = old_record.token == token && old_record.reason != FenceReason::Disk;
            let cleanly_ended_epoch = registration.ended;
            let has_shut_down_cleanly = cleanly_ended_epoch == current_epoch;
            has_same_disk && (old_record.is_durable || has_shut_down_cleanly)
        });
        let epoch = NodeEpoch::new(index.value());
        let record = NodeRecord {
            token,
            boot,
            address: registration.address.clone(),
            epoch,
            changed: index,
            is_durable: registration.is_durable,
            state: NodeState::Fenced,
            reason: FenceReason::New,
            // The operator sets `is_draining` and `weight`, so they outlive a session.
            is_draining: old_record.is_some_and(|old_record| old_record.is_draining),
            weight: old_record.map_or(weight, |old_record| old_record.weight),
            rack: registration.rack.clone(),
            features: supported_level,
        };
        self.state.nodes.insert(node, record);
        self.deltas.push(Delta::Node(node));
        if !has_kept_data {
            // The node was fenced, so it is in no ISR, but it may still be in an ELR.
            for id in self.collect_partitions_of(node) {
                let is_eligible =
                    self.partition(id).is_some_and(|partition| partition.eligible.contains(&node));
                if is_eligible {
                    self.change_partition(id, Why::Fenced(node), |partition| {
                        partition.mark_possible_data_loss(node)
                    });
                }
            }
        }
        Ok(Outcome::Registered(epoch))
    }

    /// Fences a node, which removes it from all ISRs. The cost grows with the node's own partitions, not with all
    /// partitions of the cluster.
    pub(super) fn fence(
        &mut self,
        index: LogIndex,
        node: NodeId,
        epoch: NodeEpoch,
        expected_version: LogIndex,
        reason: FenceReason,
    ) -> Result<Outcome, Refusal> {
        let record = self.record_at_epoch(node, epoch)?;
        // A disk failure is recorded even if the node is already fenced for another reason.
        let is_new_disk_failure = reason == FenceReason::Disk && record.reason != FenceReason::Disk;
        if record.state == NodeState::Fenced && !is_new_disk_failure {
            return Ok(Outcome::Same);
        }
        record.check_version(node, expected_version)?;
        record.state = NodeState::Fenced;
        record.reason = reason;
        record.changed = index;
        self.deltas.push(Delta::Node(node));
        let may_have_lost_data = reason == FenceReason::Disk;
        self.remove_from_isrs(node, Why::Fenced(node), may_have_lost_data);
        Ok(Outcome::Changed)
    }

    /// Makes a fenced node active. `applied_index` is the last log index that the node has applied.
    pub(super) fn unfence(
        &mut self,
        index: LogIndex,
        node: NodeId,
        epoch: NodeEpoch,
        expected_version: LogIndex,
        applied_index: LogIndex,
    ) -> Result<Outcome, Refusal> {
        let record = self.record_at_epoch(node, epoch)?;
        match record.state {
            NodeState::Active => return Ok(Outcome::Same),
            NodeState::ShuttingDown => return Err(Refusal::NodeIsNotFenced(node)),
            NodeState::Fenced => {}
        }
        let has_applied_registration = applied_index.value() >= epoch.value();
        if !has_applied_registration {
            return Err(Refusal::NodeIsBehind { node, applied: applied_index, registered: epoch });
        }
        record.check_version(node, expected_version)?;
        record.state = NodeState::Active;
        record.changed = index;
        self.deltas.push(Delta::Node(node));
        for id in self.collect_partitions_of(node) {
            if self.leaderless.contains(&id) {
                self.reevaluate_partition(id, Why::Unfenced(node));
            }
        }
        Ok(Outcome::Changed)
    }

    pub(super) fn begin_shutdown(
        &mut self,
        index: LogIndex,
        node: NodeId,
        epoch: NodeEpoch,
        expected_version: LogIndex,
    ) -> Result<Outcome, Refusal> {
        let record = self.record_at_epoch(node, epoch)?;
        match record.state {
            NodeState::ShuttingDown => return Ok(Outcome::Same),
            NodeState::Fenced => return Err(Refusal::NodeIsNotActive(node)),
            NodeState::Active => {}
        }
        record.check_version(node, expected_version)?;
        record.state = NodeState::ShuttingDown;
        record.changed = index;
        self.deltas.push(Delta::Node(node));
        let may_have_lost_data = false;
        self.remove_from_isrs(node, Why::ShuttingDown(node), may_have_lost_data);
        Ok(Outcome::Changed)
    }

    pub(super) fn set_draining(
        &mut self,
        index: LogIndex,
        node: NodeId,
        expected_version: LogIndex,
        is_draining: bool,
    ) -> Result<Outcome, Refusal> {
        let record = self.state.nodes.get_mut(&node).ok_or(Refusal::NodeUnknown(node))?;
        if record.is_draining == is_draining {
            return Ok(Outcome::Same);
        }
        record.check_version(node, expected_version)?;
        record.is_draining = is_draining;
        record.changed = index;
        self.deltas.push(Delta::Node(node));
        Ok(Outcome::Changed)
    }

    /// Sets the weight and the rack of a node, which determine its share of the replicas.
    pub(super) fn set_weight_and_rack(
        &mut self,
        index: LogIndex,
        node: NodeId,
        expected_version: LogIndex,
        weight: u32,
        rack: Option<&str>,
    ) -> Result<Outcome, Refusal> {
        let record = self.state.nodes.get_mut(&node).ok_or(Refusal::NodeUnknown(node))?;
        if weight == 0 {
            return Err(Refusal::Weightless);
        }
        if record.weight == weight && record.rack.as_deref() == rack {
            return Ok(Outcome::Same);
        }
        record.check_version(node, expected_version)?;
        record.weight = weight;
        record.changed = index;
        record.rack = rack.map(str::to_owned);
        self.deltas.push(Delta::Node(node));
        Ok(Outcome::Changed)
    }

    pub(super) fn deregister(&mut self, node: NodeId, epoch: NodeEpoch) -> Result<Outcome, Refusal> {
        if self.record_at_epoch(node, epoch)?.state != NodeState::Fenced {
            return Err(Refusal::NodeIsNotFenced(node));
        }
        let replica_count = self.replica_count(node);
        if replica_count > 0 {
            return Err(Refusal::NodeHasReplicas { node, replicas: to_u64(replica_count) });
        }
        self.state.nodes.remove(&node);
        self.deltas.push(Delta::NodeGone(node));
        Ok(Outcome::Changed)
    }

    /// Returns the record of a node if it is registered with this node epoch.
    fn record_at_epoch(&mut self, node: NodeId, epoch: NodeEpoch) -> Result<&mut NodeRecord, Refusal> {
        let record = self.state.nodes.get_mut(&node).ok_or(Refusal::NodeUnknown(node))?;
        if record.epoch != epoch {
            return Err(Refusal::NodeEpochStale { node, current: Some(record.epoch) });
        }
        Ok(record)
    }

    /// Returns the partitions that have a replica on a node, as a list, so that the caller can change them.
    fn collect_partitions_of(&self, node: NodeId) -> Vec<PartitionId> {
        self.partitions_of(node).collect()
    }

    /// Removes a node from all ISRs. If it may have lost data, it also leaves all ELRs.
    fn remove_from_isrs(&mut self, node: NodeId, cause: Why, may_have_lost_data: bool) {
        for id in self.collect_partitions_of(node) {
            let Some(partition) = self.partition(id) else { continue };
            let is_in_sync = partition.in_sync.contains(&node);
            let is_eligible = partition.eligible.contains(&node);
            if may_have_lost_data && (is_in_sync || is_eligible) {
                self.change_partition(id, cause, |partition| partition.mark_possible_data_loss(node));
            } else if is_in_sync {
                self.change_partition(id, cause, |partition| {
                    partition.in_sync.retain(|member| *member != node)
                });
            }
        }
    }
}
