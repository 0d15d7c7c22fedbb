//! Damages snapshots of the metadata. Decoding must accept exactly those that are still consistent.
//!
//! In the terms of KIP-966, a partition's `in_sync` is the ISR, `eligible` the ELR, and `doubted` the last known ELR.

use std::collections::BTreeSet;

use rivven_cluster::id::{NodeId, PartitionEpoch, TopicId};
use rivven_cluster::partition::metadata::{
    ActivePlan, Metadata, NodeRecord, NodeState, Partition, PlanId, Reassignment, Topic,
};
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::wire::codec;
use serde::{Deserialize, Serialize};

use super::commands::{random_below, random_node, random_nodes};
use super::validity::{is_replica_set, is_valid_spec};

/// Highest valid partition epoch, which is `i64::MAX`.
const PARTITION_EPOCH_MAX: u64 = u64::MAX / 2;

/// The fields of [`Metadata`]. It has the same encoding, but is not validated when it is decoded.
#[derive(Deserialize, Serialize)]
struct Snapshot {
    feature_level: u16,
    nodes: SortedMap<NodeId, NodeRecord>,
    topics: SortedMap<TopicId, Topic>,
    /// The index of the topics by name.
    names: SortedMap<String, TopicId>,
    plan: Option<ActivePlan>,
    last_plan: Option<PlanId>,
}

pub(super) fn check_round_trip(metadata: &Metadata) {
    assert_eq!(codec::decode_state::<Metadata>(&codec::encode(metadata)).as_ref(), Ok(metadata));
}

/// Decodes a damaged snapshot of the metadata. Returns whether it was accepted.
pub(super) fn check_damaged_decoding(rng: &mut Stream, metadata: &Metadata) -> bool {
    let mut snapshot: Snapshot = codec::decode_state(&codec::encode(metadata)).expect("the same encoding");
    snapshot.damage(rng);
    let error = codec::decode_state::<Metadata>(&codec::encode(&snapshot)).err();
    let is_accepted = error.is_none();
    assert_eq!(is_accepted, snapshot.is_consistent(), "{error:?} for {:?}", snapshot.topics);
    is_accepted
}

impl Snapshot {
    /// Makes one random change, usually to one of the first four partitions. The result may still be consistent.
    fn damage(&mut self, rng: &mut Stream) {
        let mut partitions = self.topics.values_mut().flat_map(|topic| &mut topic.partitions);
        let Some(partition) = partitions.nth(random_below(rng, 4)) else {
            // There are too few partitions, so a name is pointed at a topic that does not exist.
            let unknown_topic = TopicId::new(0);
            self.names.insert(format!("topic{}", rng.below(4)), unknown_topic);
            return;
        };
        // Each arm changes one field. The last one is twice as likely as the others.
        match rng.below(10) {
            0 => _ = self.nodes.remove(&random_node(rng)),
            1 => partition.replicas = random_nodes(rng),
            2 => partition.in_sync = random_subset(rng, &partition.replicas),
            3 => partition.eligible = random_subset(rng, &partition.replicas),
            4 => partition.doubted = random_subset(rng, &partition.replicas),
            // Any node, or no leader if the drawn list is empty.
            5 => partition.leader = random_nodes(rng).pop(),
            // The highest valid epoch, or the one after it.
            6 => partition.epoch = PartitionEpoch::new(PARTITION_EPOCH_MAX + rng.below(2)),
            7 => _ = self.names.pop_first(),
            _ => {
                let original = random_subset(rng, &partition.replicas);
                let target = random_subset(rng, &partition.replicas);
                partition.reassignment = Some(Box::new(Reassignment { original, target }));
            }
        }
    }

    fn is_consistent(&self) -> bool {
        let expected_names: SortedMap<_, _> =
            self.topics.iter().map(|(id, topic)| (topic.spec.name.clone(), *id)).collect();
        let is_valid_topic = |topic: &Topic| {
            is_valid_spec(&topic.spec)
                && topic.partitions.iter().all(|partition| self.is_valid_partition(topic, partition))
        };
        self.names == expected_names && self.topics.values().all(is_valid_topic)
    }

    fn is_valid_partition(&self, topic: &Topic, partition: &Partition) -> bool {
        let Partition { replicas, in_sync, eligible, doubted, .. } = partition;
        let is_active =
            |node| self.nodes.get(node).is_some_and(|node_record| node_record.state == NodeState::Active);
        let replica_lists = [&in_sync[..], eligible, doubted];
        let listed_nodes = replica_lists.concat();
        let has_valid_leader = match partition.leader {
            Some(leader) => in_sync.contains(&leader),
            // An active replica in the ISR or the ELR would have been elected.
            None => !in_sync.iter().chain(eligible).any(is_active),
        };
        let has_valid_replicas =
            is_replica_set(replicas) && replicas.iter().all(|node| self.nodes.contains_key(node));
        let are_lists_sorted = replica_lists.iter().all(|nodes| nodes.is_sorted());
        let lists_only_replicas = listed_nodes.iter().all(|node| replicas.contains(node));
        let lists_no_node_twice = BTreeSet::from_iter(&listed_nodes).len() == listed_nodes.len();
        let has_valid_lists = are_lists_sorted && lists_only_replicas && lists_no_node_twice;
        let is_under_min_isr = in_sync.len() < usize::from(topic.spec.min_in_sync);
        let has_valid_isr = in_sync.iter().all(is_active);
        let has_valid_elr = eligible.is_empty() || is_under_min_isr;
        let has_valid_epoch = partition.epoch.value() <= PARTITION_EPOCH_MAX;
        let has_valid_reassignment = partition.reassignment.as_ref().is_none_or(|reassignment| {
            let involved_nodes =
                BTreeSet::from_iter(reassignment.original.iter().chain(&reassignment.target));
            is_replica_set(&reassignment.original)
                && is_replica_set(&reassignment.target)
                && involved_nodes == replicas.iter().collect()
        });
        has_valid_leader
            && has_valid_replicas
            && has_valid_lists
            && has_valid_isr
            && has_valid_elr
            && has_valid_epoch
            && has_valid_reassignment
    }
}

/// Returns a sorted subset of the replicas. One time in four, it appends a random node, which may make the list invalid.
fn random_subset(rng: &mut Stream, replicas: &[NodeId]) -> Vec<NodeId> {
    let mut nodes = replicas.to_vec();
    nodes.retain(|_| rng.chance(1, 2));
    nodes.sort_unstable();
    if rng.chance(1, 4) {
        nodes.push(random_node(rng));
    }
    nodes
}
