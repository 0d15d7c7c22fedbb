//! KIP-500, KIP-966: equal logs produce equal metadata, an epoch has one leader, and all ISR members are active.
//!
//! The invariants are implemented from these sources, independently of the code that they check.

use std::collections::BTreeSet;

use rivven_cluster::id::{LeaderEpoch, LogIndex, NodeId, PartitionEpoch, PartitionId};
use rivven_cluster::partition::metadata::{Metadata, NodeRecord, NodeState, Partition};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::wire::codec;
use xxhash_rust::xxh3::xxh3_64;

use super::{Rule, Verdict, broken};

/// Remembers the metadata of each node.
#[derive(Default)]
pub struct MetadataRules {
    /// The metadata after the command at each index.
    first_hashes: SortedMap<LogIndex, FirstHash>,
    /// Leader in each leader epoch; `None` for an epoch without a leader.
    leaders: SortedMap<(PartitionId, LeaderEpoch), Option<NodeId>>,
    /// Last epochs of each partition that each node had.
    epochs: SortedMap<(u64, PartitionId), (PartitionEpoch, LeaderEpoch)>,
    /// Nodes whose metadata has changed since their last check, with the index of the last command.
    unchecked_changes: SortedMap<u64, LogIndex>,
    /// Newest metadata of any node, and the index of its last command.
    newest: Option<(LogIndex, Metadata)>,
    /// Hash of the metadata of each running node.
    current_hashes: SortedMap<u64, u64>,
    /// Whether the cluster continues with one node whose metadata was not checked yet.
    is_recovering: bool,
}

/// The hash of the metadata at an index, and the first node that had it.
#[derive(Clone, Copy)]
struct FirstHash {
    hash: u64,
    node: u64,
}

impl MetadataRules {
    /// Records that a process of `node` started. Its state may be older than before.
    pub fn on_start(&mut self, node: u64) {
        self.epochs.retain(|(owner, _), _| *owner != node);
        self.unchecked_changes.remove(&node);
        self.current_hashes.remove(&node);
    }

    /// Records that the cluster continues with one node, which has the committed log up to `common_prefix_end`.
    pub fn on_recovery(&mut self, common_prefix_end: LogIndex) {
        self.first_hashes.split_off(&common_prefix_end.next());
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

    /// Checks the metadata of `node`. Also returns whether it has changed since the last check.
    pub fn on_drained(&mut self, node: u64, metadata: &Metadata) -> (Verdict, bool) {
        let Some(index) = self.unchecked_changes.remove(&node) else { return (Ok(()), false) };
        let hash = xxh3_64(&codec::encode(metadata));
        self.current_hashes.insert(node, hash);
        if self.is_recovering {
            self.is_recovering = false;
            // Partitions that the node does not know are gone. A topic that grows again assigns the same partition
            // numbers again.
            self.leaders.retain(|(id, _), _| metadata.partition(*id).is_some());
        }
        let verdict = self.check(node, index, hash, metadata);
        if self.newest.as_ref().is_none_or(|(newest_index, _)| *newest_index < index) {
            self.newest = Some((index, metadata.clone()));
        }
        (verdict, true)
    }

    fn check(&mut self, node: u64, index: LogIndex, hash: u64, metadata: &Metadata) -> Verdict {
        let violation =
            |description: String| broken(Rule::Metadata, format!("node {node} at {index}: {description}"));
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
                let key = (id, partition.leader_epoch);
                let leader = *self.leaders.entry(key).or_insert(partition.leader);
                if leader != partition.leader {
                    let epoch = partition.leader_epoch;
                    let current_leader = partition.leader;
                    return violation(format!(
                        "partition {id} is led by {leader:?} and {current_leader:?} in epoch {epoch}"
                    ));
                }
                let epochs = (partition.epoch, partition.leader_epoch);
                let previous_epochs = self.epochs.insert((node, id), epochs).unwrap_or_default();
                let (previous_epoch, previous_leader_epoch) = previous_epochs;
                if partition.epoch < previous_epoch || partition.leader_epoch < previous_leader_epoch {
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
        self.newest.as_ref().map(|(_, metadata)| metadata)
    }

    /// Checks whether the run waits for a placement plan that cannot proceed: a plan is active or needed, while some node is not
    /// active or a partition that is being reassigned has no leader.
    pub(crate) fn has_blocked_plan(&self, removed_nodes: &BTreeSet<u64>) -> bool {
        let Some(metadata) = self.newest() else { return false };
        if metadata.last_plan().is_none() {
            return false;
        }
        let lacks_node = metadata.nodes().any(|(_, record)| record.state != NodeState::Active);
        let mut partitions = metadata.topics().flat_map(|(_, topic)| &topic.partitions);
        let lacks_leader =
            partitions.any(|partition| partition.reassignment.is_some() && partition.leader.is_none());
        if !lacks_node && !lacks_leader {
            return false;
        }
        metadata.plan().is_some() || describe_undrained_partition(metadata, removed_nodes).is_some()
    }

    /// Returns a description of what is missing at the end of the run. `running_nodes` are the running nodes.
    pub fn describe_unsettled(
        &self,
        running_nodes: &BTreeSet<u64>,
        removed_nodes: impl IntoIterator<Item = u64>,
    ) -> Option<String> {
        let Some((newest_index, metadata)) = &self.newest else {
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
            let change = plan.changes.iter().find(|change| {
                // The first change that has not taken effect.
                metadata.partition(change.partition).is_some_and(|record| record.replicas != change.to)
            });
            let current_record = change.and_then(|change| metadata.partition(change.partition));
            let is_complete = plan.is_complete;
            let is_cancelled = plan.is_cancelled;
            return Some(format!(
                "plan {} has not ended, complete: {is_complete}, cancelled: {is_cancelled}; {change:?} is to become of {current_record:?}",
                plan.id
            ));
        }
        if let Some(description) = describe_undrained_partition(metadata, &removed_nodes) {
            return Some(description);
        }
        let is_active = |node: &NodeId| state_of(node.value()) == Some(NodeState::Active);
        for (topic, record) in metadata.topics() {
            for (number, partition) in (0..).zip(&record.partitions) {
                let id = PartitionId { topic, number };
                let is_out_of_sync = |node: &&NodeId| is_active(node) && !partition.in_sync.contains(node);
                if partition.leader.is_some()
                    && let Some(node) = partition.replicas.iter().find(is_out_of_sync)
                {
                    return Some(format!("node {node} is there, and not in sync in partition {id}"));
                }
                if partition.leader.is_some()
                    && let Some(reassignment) = &partition.reassignment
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
            let min_in_sync = metadata.topic(id.topic).map_or(1, |topic| usize::from(topic.spec.min_in_sync));
            // Only a leader can supply a copy.
            metadata.partition(*id).is_some_and(|partition| {
                partition.leader.is_some()
                    && partition.replicas.len().max(min_in_sync) <= accepting_node_count
            })
        };
        if let Some(id) = metadata.partitions_of(node).find(could_move) {
            return Some(format!("node {node} drains, or was removed, and still holds partition {id}"));
        }
    }
    None
}

/// Checks the replicas, the replicas in sync, the eligible replicas and the leader of a partition (KIP-966).
fn check_partition(partition: &Partition, min_in_sync: u16, metadata: &Metadata) -> Result<(), &'static str> {
    let Partition { replicas, in_sync, eligible, leader, .. } = partition;
    let is_active =
        |node: &NodeId| metadata.node(*node).is_some_and(|record| record.state == NodeState::Active);
    let distinct_replicas: BTreeSet<&NodeId> = replicas.iter().collect();
    if distinct_replicas.is_empty() || distinct_replicas.len() != replicas.len() {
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
    if in_sync.len() >= usize::from(min_in_sync).min(replicas.len()) && !eligible.is_empty() {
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
        assert_eq!(rules.on_drained(1, &state), (Ok(()), false), "nothing is new");
        for node in [1, 2] {
            rules.on_change(node, at);
            assert_eq!(rules.on_drained(node, &state), (Ok(()), true));
        }
        rules.on_change(3, at);
        assert!(rules.on_drained(3, &Metadata::default()).0.is_err());

        let mut other = state.clone();
        assert_eq!(other.apply(at.next(), &fence(&state, 1)).0, Ok(Outcome::Changed));
        let mut rules = MetadataRules::default();
        rules.leaders.insert((place(&other), LeaderEpoch::new(2)), Some(id(3)));
        rules.on_change(1, at.next());
        assert!(rules.on_drained(1, &other).0.is_err(), "node 3 led in epoch 2, and now node 2 does");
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
            assert_eq!(rules.on_drained(node, &state), (Ok(()), true));
        }
        assert_eq!(rules.describe_unsettled(&BTreeSet::from([1, 2, 3]), []), None);
        assert!(rules.describe_unsettled(&BTreeSet::from([1, 2, 4]), []).is_some(), "node 4 never came");
        assert!(rules.describe_unsettled(&BTreeSet::from([1, 2]), [3]).is_some(), "node 3 was removed");
        rules.on_start(2);
        assert!(rules.describe_unsettled(&BTreeSet::from([1, 2, 3]), []).is_some(), "node 2 has only begun");
    }
}
