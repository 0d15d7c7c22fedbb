//! KIP-455 and `min.insync.replicas`: no reassignment command drops a complete copy that is needed.
//!
//! A replica is *complete* if it is in sync, or eligible to lead (KIP-966). Acknowledged data may be on only `min_in_sync`
//! disks. So after each start, replacement or cancellation of a reassignment, at least `min_in_sync` complete copies must be
//! left, or all of them if there are fewer. Copies on nodes that are not active do not count.
//!
//! The checker replays the committed log itself, so it can check each command against the state to which it is applied. The
//! other checkers read that state, too. The leader validates a command earlier, when it appends the command to its log. In
//! between, nodes may be fenced and unfenced, which does not change the partition's *record*, its entry in the metadata. So it
//! is enough that the command was harmless at some time since that record last changed.

use std::collections::{BTreeSet, VecDeque};

use rivven_cluster::id::{LogIndex, NodeId, PartitionEpoch, PartitionId, TopicId};
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::partition::metadata::{Command, Delta, Metadata, NodeState, Outcome, Partition};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::raft::{BIRTH, Content, Entry, Position, Snapshot};
use rivven_cluster::session::{Applied, Ordered};
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, violated};

/// Number of metadata commands for which the active nodes are kept. At most that many are applied between the validation of a
/// command and its own application.
const HISTORY_COMMANDS_MAX: usize = 200;

/// Applies the committed log and checks the reassignments in it.
pub struct CompleteCopies {
    /// The checker's own replica of the cluster state.
    state: ClusterState,
    /// Index of the last entry in `state`.
    applied_index: LogIndex,
    /// Entries that are on some disk and not applied here yet.
    unapplied_entries: SortedMap<Position, Content>,
    /// Number of metadata commands that were applied.
    command_count: u64,
    /// The history of each partition that exists after the last command.
    partitions: SortedMap<PartitionId, PartitionHistory>,
    /// Active nodes after each of the last commands, oldest first.
    active_node_history: VecDeque<BTreeSet<NodeId>>,
    /// Whether an entry is missing. The checker then waits for the next snapshot.
    has_missed_entry: bool,
    /// The last metadata command with its result, until [`Self::take_metadata_command`] takes it.
    last_metadata_command: Option<Ordered>,
}

/// A partition record and its history.
struct PartitionHistory {
    record: Partition,
    /// The value of `command_count` when the record last changed.
    changed_at_command: u64,
    /// Lowest `min_in_sync` of its topic since then.
    lowest_min_in_sync: usize,
}

impl Default for CompleteCopies {
    fn default() -> CompleteCopies {
        CompleteCopies {
            state: ClusterState::default(),
            // The first entry follows the position `BIRTH`.
            applied_index: BIRTH.index,
            unapplied_entries: SortedMap::new(),
            command_count: 0,
            partitions: SortedMap::new(),
            active_node_history: VecDeque::new(),
            has_missed_entry: false,
            last_metadata_command: None,
        }
    }
}

impl CompleteCopies {
    /// Records entries that are on some disk.
    pub fn on_entries_written(&mut self, entries: &[Entry]) {
        for entry in entries.iter().filter(|entry| entry.at.index > self.applied_index) {
            self.unapplied_entries.entry(entry.at).or_insert_with(|| entry.content.clone());
        }
    }

    /// Records a snapshot that is on some disk. The checker continues from it if an entry is missing.
    pub fn on_snapshot_saved(&mut self, snapshot: &Snapshot) {
        if !self.has_missed_entry || snapshot.at.index <= self.applied_index {
            return;
        }
        let Ok((state, _application_state)) = ClusterState::restore(&snapshot.state) else { return };
        self.state = state;
        self.applied_index = snapshot.at.index;
        self.has_missed_entry = false;
        self.unapplied_entries.retain(|at, _| at.index > snapshot.at.index);
        // The histories restart, as if one command had changed all topics.
        self.partitions.clear();
        self.active_node_history.clear();
        let topic_ids: Vec<TopicId> = self.state.metadata().topics().map(|(id, _)| id).collect();
        self.update_histories(topic_ids.into_iter().map(Delta::Topic));
    }

    /// Records a forced recovery: the cluster continues with one node, whose log begins with a new snapshot. The checker waits
    /// for that snapshot, as after a missed entry.
    pub fn on_forced_recovery(&mut self) {
        *self = CompleteCopies { has_missed_entry: true, ..CompleteCopies::default() };
    }

    /// Returns an entry that is on some disk and not applied here yet.
    pub fn unapplied_content(&self, at: Position) -> Option<&Content> {
        self.unapplied_entries.get(&at)
    }

    /// Takes the metadata command that was applied last, and returns it with the state after it.
    pub fn take_metadata_command(&mut self) -> Option<(Ordered, &ClusterState)> {
        let command = self.last_metadata_command.take()?;
        Some((command, &self.state))
    }

    /// Returns the state at an index, if that is the last one that was applied here.
    pub(super) fn state_at(&self, index: LogIndex) -> Option<&ClusterState> {
        (!self.has_missed_entry && self.applied_index == index).then_some(&self.state)
    }

    /// Returns the metadata command that was applied last, until it is taken.
    pub(super) fn last_metadata_command(&self) -> Option<&Ordered> {
        self.last_metadata_command.as_ref()
    }

    /// Returns the metadata after all committed entries, unless the checker has missed one.
    pub fn metadata(&self) -> Option<&Metadata> {
        if self.has_missed_entry { None } else { Some(self.state.metadata()) }
    }

    /// Returns the feature level of the cluster after the last entry that was applied here.
    pub fn feature_level(&self) -> u16 {
        self.state.metadata().feature_level()
    }

    /// Returns the active version of the state machine.
    pub fn state_machine_version(&self) -> u16 {
        // A cluster that has recorded no rules runs the first version.
        self.state.rules().map_or(1, |rules| rules.version)
    }

    /// Applies and checks the committed entry at `at`. Call it for each committed entry, in order.
    pub fn on_commit(&mut self, at: Position) -> Verdict {
        if self.has_missed_entry || at.index <= self.applied_index {
            return Ok(());
        }
        let content = match self.unapplied_entries.remove(&at) {
            Some(content) if at.index == self.applied_index.next() => content,
            Some(_) | None => {
                self.has_missed_entry = true;
                return Ok(());
            }
        };
        self.applied_index = at.index;
        // Drops the entries of other terms up to this index, which can no longer be committed.
        while self
            .unapplied_entries
            .first_key_value()
            .is_some_and(|(oldest_at, _)| oldest_at.index <= at.index)
        {
            self.unapplied_entries.pop_first();
        }
        match content {
            Content::Change(change) => self.state.apply_change(&change),
            // A new leader appends an empty entry.
            Content::Command(command) if command.is_empty() => {}
            Content::Command(command) => {
                // This replica has no state machine.
                let skip_execution = |_: &[u8]| bytes::Bytes::new();
                if let Applied::Metadata(committed) = self.state.apply(at, &command, skip_execution) {
                    let has_changed = committed.answer == Ok(Outcome::Changed);
                    let verdict =
                        if has_changed { self.check_reassignment(at, &committed.command) } else { Ok(()) };
                    self.update_histories(committed.deltas.iter().cloned());
                    self.last_metadata_command = Some(*committed);
                    return verdict;
                }
            }
        }
        Ok(())
    }

    /// Counts the last metadata command, and records its changes and the nodes that are active after it.
    fn update_histories(&mut self, deltas: impl IntoIterator<Item = Delta>) {
        self.command_count += 1;
        for delta in deltas {
            if let Delta::Partition(id) | Delta::MayHaveLost(id) = delta {
                self.update_partition_history(id);
            }
            if let Delta::Topic(topic) | Delta::TopicGone(topic) = delta {
                self.update_topic_history(topic);
            }
        }
        let nodes = self.state.metadata().nodes();
        let active_nodes = nodes.filter(|(_, node)| node.state == NodeState::Active).map(|(id, _)| id);
        self.active_node_history.push_back(active_nodes.collect());
        if self.active_node_history.len() > HISTORY_COMMANDS_MAX {
            self.active_node_history.pop_front();
        }
    }

    /// Updates the histories of all partitions of a topic, including those that no longer exist.
    fn update_topic_history(&mut self, topic_id: TopicId) {
        let current_count = self.state.metadata().topic(topic_id).map_or(0, |topic| topic.partitions.len());
        let tracked_partitions = self.partitions.range(PartitionId { topic: topic_id, number: 0 }..);
        let tracked_count = tracked_partitions.take_while(|(id, _)| id.topic == topic_id).count();
        for number in (0..).take(current_count.max(tracked_count)) {
            self.update_partition_history(PartitionId { topic: topic_id, number });
        }
    }

    /// Updates the history of a partition from the current metadata.
    fn update_partition_history(&mut self, id: PartitionId) {
        let metadata = self.state.metadata();
        let Some(record) = metadata.partition(id) else {
            self.partitions.remove(&id);
            return;
        };
        let topic = metadata.topic(id.topic).expect("a partition has a topic");
        let min_in_sync = usize::from(topic.spec.min_in_sync);
        match self.partitions.get_mut(&id) {
            Some(history) if history.record == *record => {
                history.lowest_min_in_sync = history.lowest_min_in_sync.min(min_in_sync);
            }
            Some(_) | None => {
                let history = PartitionHistory {
                    record: record.clone(),
                    changed_at_command: self.command_count,
                    lowest_min_in_sync: min_in_sync,
                };
                self.partitions.insert(id, history);
            }
        }
    }

    /// Checks a command that was applied, before its changes are recorded.
    fn check_reassignment(&self, at: Position, command: &Command) -> Verdict {
        let Some((id, expected_epoch)) = reassigned_partition(command) else { return Ok(()) };
        let Some(new_record) = self.state.metadata().partition(id) else { return Ok(()) };
        let Some(history) = self.partitions.get(&id) else { return Ok(()) };
        // The history says nothing about a command that refers to another version of the record.
        if history.record.epoch != expected_epoch {
            return Ok(());
        }
        // One set of active nodes for the command that has changed the record, and one for each later command.
        let set_count = to_usize(self.command_count - history.changed_at_command + 1);
        let mut active_sets = self.active_node_history.iter().rev().take(set_count);
        if active_sets.any(|active_nodes| history.keeps_enough_copies(active_nodes, &new_record.replicas)) {
            return Ok(());
        }
        let old_record = &history.record;
        let description = format!(
            "{command:?} at {} leaves too few complete copies of {old_record:?}: {new_record:?}",
            at.index
        );
        violated(Rule::CompleteCopies, description)
    }
}

impl PartitionHistory {
    /// Returns whether `new_replicas` keep enough complete copies while the nodes in `active_nodes` are active.
    fn keeps_enough_copies(&self, active_nodes: &BTreeSet<NodeId>, new_replicas: &[NodeId]) -> bool {
        let Partition { in_sync, eligible, replicas, .. } = &self.record;
        let complete_replicas = || in_sync.iter().chain(eligible).filter(|node| active_nodes.contains(node));
        let remaining_count = complete_replicas().filter(|node| new_replicas.contains(node)).count();
        let effective_min_in_sync = self.lowest_min_in_sync.min(replicas.len());
        let required_count = effective_min_in_sync.min(complete_replicas().count());
        remaining_count >= required_count
    }
}

/// Returns the partition whose replicas a command changes, and the epoch of the record that it refers to.
fn reassigned_partition(command: &Command) -> Option<(PartitionId, PartitionEpoch)> {
    if let Command::CancelReassignment { partition, epoch }
    | Command::StartReassignment { partition, epoch, .. } = command
    {
        return Some((*partition, *epoch));
    }
    None
}

#[cfg(test)]
mod tests {
    use super::super::metadata::tests::{create_topic, fence, id, register};
    use super::*;
    use rivven_cluster::id::{NodeEpoch, Term};
    use rivven_cluster::partition::metadata::Alteration;
    use rivven_cluster::session::{ClusterTime, Proposal};

    /// Five nodes, and a partition on 1, 2 and 3 that moves to 4, 5 and 2. Its replicas in sync are 1 and 4.
    struct Log {
        copies: CompleteCopies,
        at: Position,
    }

    impl Log {
        fn run(&mut self, command: Command) -> Verdict {
            self.at.index = self.at.index.next();
            let entry = Proposal::Metadata(Box::new(command)).seal(ClusterTime::default());
            self.copies.on_entries_written(&[Entry::of_command(self.at, entry)]);
            self.copies.on_commit(self.at)
        }

        fn partition(&self) -> (PartitionId, Partition) {
            let (id, record) = self.copies.state.metadata().all_partitions().next().unwrap();
            (id, record.clone())
        }

        fn epoch_of(&self, node: u64) -> NodeEpoch {
            self.copies.state.metadata().node(id(node)).unwrap().epoch
        }

        fn moving() -> Log {
            let at = Position { index: BIRTH.index, term: Term::new(2) };
            let mut log = Log { copies: CompleteCopies::default(), at };
            for node in 1..=5 {
                log.run(register(node)).unwrap();
                let seen = log.at.index;
                let epoch = log.epoch_of(node);
                log.run(Command::UnfenceNode { node: id(node), epoch, seen, applied: seen }).unwrap();
            }
            log.run(create_topic()).unwrap();
            let (partition, record) = log.partition();
            let target = vec![id(4), id(5), id(2)];
            log.run(Command::StartReassignment { partition, epoch: record.epoch, target }).unwrap();
            let record = log.partition().1;
            let in_sync = [1, 4].map(|node| (id(node), log.epoch_of(node))).to_vec();
            log.run(Command::AlterPartition(Alteration {
                partition,
                leader: id(1),
                node_epoch: log.epoch_of(1),
                leader_epoch: record.leader_epoch,
                epoch: record.epoch,
                in_sync,
                is_recovered: false,
                voids_earlier: false,
            }))
            .unwrap();
            assert_eq!(log.partition().1.in_sync, [id(1), id(4)]);
            log
        }

        fn cancel(&mut self) -> Verdict {
            let (partition, record) = self.partition();
            self.run(Command::CancelReassignment { partition, epoch: record.epoch })
        }
    }

    #[test]
    fn canceling_a_reassignment_that_holds_a_needed_replica_is_a_violation() {
        assert!(Log::moving().cancel().is_err(), "what is on 1 and 4 would be on 1 alone");
    }

    #[test]
    fn replica_on_an_unavailable_node_is_not_needed() {
        let mut log = Log::moving();
        log.run(fence(log.copies.state.metadata(), 4)).unwrap();
        assert_eq!(log.cancel(), Ok(()));
    }
}
