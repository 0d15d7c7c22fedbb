//! KIP-500, KIP-966: equal logs produce equal metadata, an epoch has one leader, and all ISR members are active.
//!
//! The invariants are implemented from these sources, independently of the code that they check.
//!
//! The ISR is `Partition::in_sync`, and `Partition::eligible` has the eligible leader replicas (ELR) of KIP-966. A node is
//! *active* if it is registered and not fenced. A `node` of type `u64` is the value of a node ID.

use std::collections::BTreeSet;

use rivven_cluster::id::{LeaderEpoch, LogIndex, NodeId, PartitionEpoch, PartitionId};
use rivven_cluster::partition::metadata::{Metadata, NodeRecord, NodeState, Partition};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::wire::codec;
use xxhash_rust::xxh3::xxh3_64;

use super::{Rule, Verdict, violated};

/// Checks the metadata of each node, against the invariants and against what all nodes have had before.
#[derive(Default)]
pub struct MetadataRules {
    /// Hash of the metadata after the command at each index, as first seen. All other nodes must match it.
    first_hashes: SortedMap<LogIndex, FirstHash>,
    /// Leader in each leader epoch; `None` for an epoch without a leader.
    leaders: SortedMap<(PartitionId, LeaderEpoch), Option<NodeId>>,
    /// The epochs at the last check, by node and partition.
    epochs: SortedMap<(u64, PartitionId), Epochs>,
    /// Nodes whose metadata has changed since their last check, with the index of the last command.
    unchecked_changes: SortedMap<u64, LogIndex>,
    /// Newest metadata of any node.
    newest: Option<IndexedMetadata>,
    /// Hash of the metadata, by running node.
    current_hashes: SortedMap<u64, u64>,
    /// Whether there was a forced recovery, and the survivor's metadata was not checked yet.
    is_recovering: bool,
}

/// The hash of the metadata at an index, and the first node that had it.
#[derive(Clone, Copy)]
struct FirstHash {
    hash: u64,
    node: u64,
}

#[derive(Clone, Copy)]
struct Epochs {
    partition: PartitionEpoch,
    leader: LeaderEpoch,
}

struct IndexedMetadata {
    /// Index of the last metadata command.
    index: LogIndex,
    metadata: Metadata,
}

impl MetadataRules {
    /// Records that a process of `node` started. Its state may be older than before.
    pub fn on_start(&mut self, node: u64) {
        self.epochs.retain(|(checked_node, _), _| *checked_node != node);
        self.unchecked_changes.remove(&node);
        self.current_hashes.remove(&node);
    }

    /// Records a forced recovery whose survivor has the committed log up to and including `common_prefix_end`.
    pub fn on_recovery(&mut self, common_prefix_end: LogIndex) {
        self.first_hashes.retain(|index, _| *index <= common_prefix_end);
        self.epochs.clear();
        self.unchecked_changes.clear();
        self.current_hashes.clear();
        self.newest = None;
        self.is_recovering = true;
    }

    /// Records that `node` has applied the command at this index, or has installed a snapshot of it.
    pub fn on_change(&mut self, node: u64, index: LogIndex) {
        self.unchecked_changes.insert(node, index);
    }

    /// Returns whether the metadata of `node` has changed since its last check.
    pub fn has_unchecked_change(&self, node: u64) -> bool {
        self.unchecked_changes.contains_key(&node)
    }

    /// Checks the metadata of `node` at the end of a step, if it has changed.
    pub fn on_outputs_drained(&mut self, node: u64, metadata: &Metadata) -> Verdict {
        let Some(index) = self.unchecked_changes.remove(&node) else { return Ok(()) };
        let hash = xxh3_64(&codec::encode(metadata));
        self.current_hashes.insert(node, hash);
        if self.is_recovering {
            self.is_recovering = false;
            // Partitions that the survivor does not know are lost. If their topic grows, new partitions reuse their numbers and epochs.
            self.leaders.retain(|(id, _), _| metadata.partition(*id).is_some());
        }
        let verdict = self.check(node, index, hash, metadata);
        if self.newest.as_ref().is_none_or(|newest| newest.index < index) {
            self.newest = Some(IndexedMetadata { index, metadata: metadata.clone() });
        }
        verdict
    }

    fn check(&mut self, node: u64, index: LogIndex, hash: u64, metadata: &Metadata) -> Verdict {
        let violation =
            |description: String| violated(Rule::Metadata, format!("node {node} at {index}: {description}"));
        let first = *self.first_hashes.entry(index).or_insert(FirstHash { hash, node });
        if first.hash != hash {
            return violation(format!("its metadata is not that of node {} at the same index", first.node));
        }
        for (topic, topic_record) in metadata.topics() {
            for (number, partition) in (0..).zip(&topic_record.partitions) {
                let id = PartitionId { topic, number };
                if let Err(description) = check_partition(partition, topic_record.spec.min_in_sync, metadata)
                {
                    return violation(format!("partition {id}: {description}: {partition:?}"));
                }
                let epoch = partition.leader_epoch;
                let current_leader = partition.leader;
                let first_leader = *self.leaders.entry((id, epoch)).or_insert(current_leader);
                if first_leader != current_leader {
                    return violation(format!(
                        "partition {id} is led by {first_leader:?} and {current_leader:?} in epoch {epoch}"
                    ));
                }
                let current = Epochs { partition: partition.epoch, leader: partition.leader_epoch };
                if let Some(previous) = self.epochs.insert((node, id), current)
                    && (current.partition < previous.partition || current.leader < previous.leader)
                {
                    let previous_epochs = (previous.partition, previous.leader);
                    let epochs = (current.partition, current.leader);
                    return violation(format!(
                        "the epochs of partition {id} went from {previous_epochs:?} to {epochs:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Returns the newest metadata of any node.
    pub fn newest(&self) -> Option<&Metadata> {
        self.newest.as_ref().map(|newest| &newest.metadata)
    }

    /// Checks whether the run waits for a placement plan that cannot proceed: a plan is active or needed, while some node is not
    /// active or a partition that is being reassigned has no leader.
    pub(crate) fn has_blocked_plan(&self, removed_nodes: &BTreeSet<u64>) -> bool {
        let Some(metadata) = self.newest() else { return false };
        let has_ever_had_plan = metadata.last_plan().is_some();
        if !has_ever_had_plan {
            return false;
        }
        let has_inactive_node = metadata.nodes().any(|(_, record)| record.state != NodeState::Active);
        let mut partitions = metadata.topics().flat_map(|(_, topic)| &topic.partitions);
        let has_leaderless_reassignment =
            partitions.any(|partition| partition.reassignment.is_some() && partition.leader.is_none());
        if !has_inactive_node && !has_leaderless_reassignment {
            return false;
        }
        metadata.plan().is_some() || describe_undrained_partition(metadata, removed_nodes).is_some()
    }

    /// Describes why the metadata has not converged at the end of the run, or returns `None` if it has.
    pub fn describe_unsettled(
        &self,
        running_nodes: &BTreeSet<u64>,
        removed_nodes: impl IntoIterator<Item = u64>,
    ) -> Option<String> {
        let Some(IndexedMetadata { index: newest_index, metadata }) = &self.newest else {
            // The first metadata command is the registration of a node with the controller.
            return Some("no node has begun a session".to_owned());
        };
        let hash = xxh3_64(&codec::encode(metadata));
        if let Some(node) = running_nodes.iter().find(|node| self.current_hashes.get(node) != Some(&hash)) {
            return Some(format!("node {node} has not the metadata of {newest_index}"));
        }
        let state_of =
            |node: u64| NodeId::new(node).and_then(|node| metadata.node(node)).map(|record| record.state);
        if let Some(node) = running_nodes.iter().find(|node| state_of(**node) != Some(NodeState::Active)) {
            return Some(format!("node {node} is {:?}, and there", state_of(*node)));
        }
        let removed_nodes: BTreeSet<u64> = removed_nodes.into_iter().collect();
        if let Some(node) = removed_nodes.iter().find(|node| state_of(**node) == Some(NodeState::Active)) {
            return Some(format!("node {node} is active, and was removed"));
        }
        if let Some(plan) = metadata.plan() {
            let pending_change = plan.changes.iter().find(|change| {
                let target_replicas = &change.to;
                metadata
                    .partition(change.partition)
                    .is_some_and(|partition| partition.replicas != *target_replicas)
            });
            let current_partition = pending_change.and_then(|change| metadata.partition(change.partition));
            let is_complete = plan.is_complete;
            let is_cancelled = plan.is_cancelled;
            return Some(format!(
                "plan {} has not ended, complete: {is_complete}, cancelled: {is_cancelled}; {pending_change:?} is to become of {current_partition:?}",
                plan.id
            ));
        }
        if let Some(description) = describe_undrained_partition(metadata, &removed_nodes) {
            return Some(description);
        }
        let is_active = |node: &NodeId| state_of(node.value()) == Some(NodeState::Active);
        for (topic, topic_record) in metadata.topics() {
            for (number, partition) in (0..).zip(&topic_record.partitions) {
                // Without a leader, no replica can catch up.
                if partition.leader.is_none() {
                    continue;
                }
                let id = PartitionId { topic, number };
                let is_out_of_sync = |node: &&NodeId| is_active(node) && !partition.in_sync.contains(node);
                if let Some(node) = partition.replicas.iter().find(is_out_of_sync) {
                    return Some(format!("node {node} is there, and not in sync in partition {id}"));
                }
                if let Some(reassignment) = &partition.reassignment
                    && reassignment.target.iter().all(is_active)
                {
                    return Some(format!("partition {id} has not come where it should be"));
                }
            }
        }
        None
    }
}

/// Returns a description of a partition that should have moved: it is still on a draining or removed node, although
/// other nodes could take it.
fn describe_undrained_partition(metadata: &Metadata, removed_nodes: &BTreeSet<u64>) -> Option<String> {
    let accepts_replicas =
        |(_, record): &(NodeId, &NodeRecord)| record.state == NodeState::Active && !record.is_draining;
    let accepting_node_count = metadata.nodes().filter(accepts_replicas).count();
    let is_leaving =
        |(node, record): &(NodeId, &NodeRecord)| record.is_draining || removed_nodes.contains(&node.value());
    for (node, _) in metadata.nodes().filter(is_leaving) {
        let could_move = |id: &PartitionId| {
            // Even without a topic, a partition needs one replica.
            let min_in_sync = metadata.topic(id.topic).map_or(1, |topic| usize::from(topic.spec.min_in_sync));
            let Some(partition) = metadata.partition(*id) else { return false };
            let needed_node_count = partition.replicas.len().max(min_in_sync);
            // Only a leader can supply a copy.
            partition.leader.is_some() && needed_node_count <= accepting_node_count
        };
        if let Some(id) = metadata.partitions_of(node).find(could_move) {
            return Some(format!("node {node} drains, or was removed, and still holds partition {id}"));
        }
    }
    None
}

/// Checks the replicas, the ISR, the ELR and the leader of a partition (KIP-966).
fn check_partition(partition: &Partition, min_in_sync: u16, metadata: &Metadata) -> Result<(), &'static str> {
    let Partition { replicas, in_sync, eligible, leader, .. } = partition;
    let is_active =
        |node: &NodeId| metadata.node(*node).is_some_and(|record| record.state == NodeState::Active);
    let distinct_replicas: BTreeSet<&NodeId> = replicas.iter().collect();
    let has_duplicates = distinct_replicas.len() != replicas.len();
    if distinct_replicas.is_empty() || has_duplicates {
        return Err("its replicas are not different ones");
    }
    if !in_sync.iter().chain(eligible).all(|node| distinct_replicas.contains(node)) {
        return Err("who is in sync or eligible has no replica");
    }
    if in_sync.iter().any(|node| eligible.contains(node)) {
        return Err("who is in sync is eligible beside that");
    }
    if !in_sync.iter().all(is_active) {
        return Err("who is fenced is in sync");
    }
    if leader.is_some_and(|leader| !in_sync.contains(&leader)) {
        return Err("the leader is not in sync");
    }
    if leader.is_none() && in_sync.iter().chain(eligible).any(is_active) {
        return Err("a complete replica is available, and the partition has no leader");
    }
    let effective_min_in_sync = usize::from(min_in_sync).min(replicas.len());
    if in_sync.len() >= effective_min_in_sync && !eligible.is_empty() {
        return Err("enough are in sync, and others are eligible, too");
    }
    Ok(())
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use rivven_cluster::id::{BootId, Token};
    use rivven_cluster::partition::metadata::command::Registration;
    use rivven_cluster::partition::metadata::{Command, FenceReason, Outcome, Recovery, TopicSpec};
    use rivven_cluster::partition::retention::Retention;

    pub fn id(number: u64) -> NodeId {
        NodeId::new(number).unwrap()
    }

    pub fn register(node: u64) -> Command {
        let address = format!("node{node}:1").parse().unwrap();
        Command::RegisterNode(Registration::new(id(node), Token::new(0), BootId::new(1), address))
    }

    /// Returns the command that creates a topic with one partition, on the nodes 1 to 3.
    pub fn create_topic() -> Command {
        let name = "t".to_owned();
        let recovery = Recovery::Manual;
        let spec = TopicSpec { name, replicas: 3, min_in_sync: 2, recovery, retention: Retention::default() };
        Command::CreateTopic { spec, assignments: vec![vec![id(1), id(2), id(3)]] }
    }

    /// Returns the command that fences a dead node.
    pub fn fence(metadata: &Metadata, node: u64) -> Command {
        let NodeRecord { epoch, changed, .. } = metadata.node(id(node)).unwrap();
        Command::FenceNode { node: id(node), epoch: *epoch, seen: *changed, reason: FenceReason::Dead }
    }

    /// Nodes 1 to 3, all active, and a topic of one partition.
    pub fn metadata() -> (LogIndex, Metadata) {
        let mut index = LogIndex::new(1);
        let mut metadata = Metadata::default();
        let mut run = |command: Command| {
            index = index.next();
            metadata.apply(index, &command).0.unwrap()
        };
        for node in 1..=3 {
            let Outcome::Registered(epoch) = run(register(node)) else { unreachable!() };
            let seen = LogIndex::new(epoch.value());
            run(Command::UnfenceNode { node: id(node), epoch, seen, applied: seen });
        }
        run(create_topic());
        (index, metadata)
    }

    #[test]
    fn two_states_at_one_index_and_two_leaders_in_one_epoch_are_violations() {
        let (at, state) = metadata();
        let mut rules = MetadataRules::default();
        assert!(!rules.has_unchecked_change(1), "nothing is new");
        assert_eq!(rules.on_outputs_drained(1, &state), Ok(()));
        for node in [1, 2] {
            rules.on_change(node, at);
            assert!(rules.has_unchecked_change(node));
            assert_eq!(rules.on_outputs_drained(node, &state), Ok(()));
        }
        rules.on_change(3, at);
        assert!(rules.on_outputs_drained(3, &Metadata::default()).is_err());

        let mut other = state.clone();
        assert_eq!(other.apply(at.next(), &fence(&state, 1)).0, Ok(Outcome::Changed));
        let mut rules = MetadataRules::default();
        rules.leaders.insert((place(&other), LeaderEpoch::new(2)), Some(id(3)));
        rules.on_change(1, at.next());
        assert!(rules.on_outputs_drained(1, &other).is_err(), "node 3 led in epoch 2, and now node 2 does");
    }

    pub fn place(metadata: &Metadata) -> PartitionId {
        PartitionId { topic: metadata.topic_named("t").unwrap().0, number: 0 }
    }

    #[test]
    fn every_partition_invariant_is_checked() {
        let (_, metadata) = metadata();
        let sound = metadata.partition(place(&metadata)).unwrap().clone();
        assert_eq!(check_partition(&sound, 2, &metadata), Ok(()));
        let broken: [&dyn Fn(&mut Partition); 6] = [
            &|partition| partition.replicas = vec![id(1), id(1)],
            &|partition| partition.replicas.truncate(2),
            &|partition| partition.eligible = vec![id(2)],
            &|partition| partition.in_sync.retain(|node| *node != id(1)),
            &|partition| partition.leader = None,
            &|partition| {
                partition.replicas[2] = id(9);
                partition.in_sync[2] = id(9);
            },
        ];
        for change in broken {
            let mut partition = sound.clone();
            change(&mut partition);
            assert!(check_partition(&partition, 2, &metadata).is_err(), "{partition:?}");
        }
        let mut partition = sound;
        partition.in_sync.truncate(2);
        partition.eligible = vec![id(3)];
        assert!(check_partition(&partition, 2, &metadata).is_err(), "enough are in sync");
        assert_eq!(check_partition(&partition, 3, &metadata), Ok(()));
    }

    #[test]
    fn metadata_converges_with_all_nodes_active_and_no_reassignments() {
        let (at, state) = metadata();
        let mut rules = MetadataRules::default();
        assert!(rules.describe_unsettled(&BTreeSet::from([1]), []).is_some(), "nothing was ever seen");
        for node in 1..=3 {
            rules.on_change(node, at);
            assert_eq!(rules.on_outputs_drained(node, &state), Ok(()));
        }
        assert_eq!(rules.describe_unsettled(&BTreeSet::from([1, 2, 3]), []), None);
        assert!(rules.describe_unsettled(&BTreeSet::from([1, 2, 4]), []).is_some(), "node 4 never came");
        assert!(rules.describe_unsettled(&BTreeSet::from([1, 2]), [3]).is_some(), "node 3 was removed");
        rules.on_start(2);
        assert!(rules.describe_unsettled(&BTreeSet::from([1, 2, 3]), []).is_some(), "node 2 has only begun");
    }
}
