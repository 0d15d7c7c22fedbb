//! Raft §5.3, log matching: logs that hold an entry of the same index and term are identical up to it.
//!
//! Each durable entry gets a hash that covers the entry and, through the hash of its predecessor, the whole log
//! before it. Log matching then means that each pair of index and term has only one hash. Entries that were in flight
//! to a disk and never arrived do not count, because the only voter of a cluster may reuse their term for other entries.

use rivven_cluster::id::{LogIndex, Term};
use rivven_cluster::node::{Durable, WriteBatch};
use rivven_cluster::raft::{Change, Content, Entry, Position, Snapshot};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::wire::codec;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Rule, Verdict, violated};

/// Remembers the hash of each log prefix.
#[derive(Default)]
pub struct LogMatching {
    /// The durable log of each node, by its ID.
    logs: SortedMap<u64, HashedLog>,
    /// The first write of the entry at each index and term.
    first_writes: SortedMap<Position, FirstWrite>,
    /// Membership changes that any node has written.
    membership_changes: SortedMap<Position, Change>,
}

/// The hash of a log prefix, and the first node that has written it.
#[derive(Clone, Copy)]
struct FirstWrite {
    node: u64,
    hash: u64,
}

/// A log as its terms and prefix hashes, from its snapshot on.
#[derive(Default)]
struct HashedLog {
    snapshot_index: u64,
    /// Prefix of the snapshot, followed by one prefix per entry.
    prefixes: Vec<Prefix>,
}

/// A log up to one entry.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Prefix {
    /// Term of that entry.
    pub term: Term,
    /// Hash of the log up to and including that entry.
    pub hash: u64,
}

impl LogMatching {
    /// Records the log that `node` started with.
    pub fn on_start(&mut self, node: u64, durable: &Durable) -> Verdict {
        self.logs.insert(node, HashedLog::default());
        self.check_write(node, durable.snapshot.as_ref(), &durable.entries)
    }

    /// Checks a write to the Raft log of `node`, once that write is durable.
    pub fn on_written(&mut self, node: u64, batch: &WriteBatch) -> Verdict {
        self.check_write(node, batch.snapshot.as_ref(), &batch.entries)
    }

    /// Applies a snapshot and entries to the log of `node`, and compares each new prefix with its first write.
    fn check_write(&mut self, node: u64, snapshot: Option<&Snapshot>, entries: &[Entry]) -> Verdict {
        let log = self.logs.entry(node).or_default();
        if let Some(snapshot) = snapshot {
            // A snapshot gets the hash of the log prefix that it replaces, if any node has written that prefix.
            let replaced_prefix_hash =
                self.first_writes.get(&snapshot.at).map(|first_write| first_write.hash);
            log.reset_to(snapshot, replaced_prefix_hash);
        }
        for entry in entries {
            if let Content::Change(change) = &entry.content {
                self.membership_changes.insert(entry.at, change.clone());
            }
            let Some(hash) = log.append(entry) else {
                return violated(Rule::LogMatching, format!("node {node} writes {:?} after a gap", entry.at));
            };
            let FirstWrite { node: first_node, hash: first_hash } =
                *self.first_writes.entry(entry.at).or_insert(FirstWrite { node, hash });
            if hash != first_hash {
                let description =
                    format!("the logs of nodes {first_node} and {node} differ up to {:?}", entry.at);
                return violated(Rule::LogMatching, description);
            }
        }
        Ok(())
    }

    /// Returns the prefixes of the log on a disk, from its snapshot on.
    pub fn prefixes_on_disk(&self, durable: &Durable) -> Vec<(LogIndex, Prefix)> {
        let Some(snapshot) = &durable.snapshot else { return Vec::new() };
        let mut log = HashedLog::default();
        let replaced_prefix_hash = self.first_writes.get(&snapshot.at).map(|first_write| first_write.hash);
        log.reset_to(snapshot, replaced_prefix_hash);
        for entry in &durable.entries {
            log.append(entry);
        }
        let indexes = (log.snapshot_index..).map(LogIndex::new);
        indexes.zip(log.prefixes).collect()
    }

    /// Returns the membership change at this position, if there is one.
    pub fn membership_change(&self, at: Position) -> Option<&Change> {
        self.membership_changes.get(&at)
    }

    /// Returns the index of the snapshot with which the log of `node` begins, or 0 if the node has no log.
    pub fn snapshot_index(&self, node: u64) -> LogIndex {
        LogIndex::new(self.logs.get(&node).map_or(0, |log| log.snapshot_index))
    }

    /// Returns the log prefix of `node` up to an index.
    pub fn prefix_up_to(&self, node: u64, index: LogIndex) -> Option<Prefix> {
        let log = self.logs.get(&node)?;
        log.prefixes.get(log.offset_of(index)?).copied()
    }
}

impl HashedLog {
    /// Replaces the log by a snapshot. Without the hash of the prefix that it replaces, the snapshot itself is hashed.
    fn reset_to(&mut self, snapshot: &Snapshot, replaced_prefix_hash: Option<u64>) {
        self.snapshot_index = snapshot.at.index.value();
        let term = snapshot.at.term;
        let hash = replaced_prefix_hash.unwrap_or_else(|| xxh3_64_with_seed(&snapshot.state, term.value()));
        self.prefixes = vec![Prefix { term, hash }];
    }

    /// Truncates the log before the index of `entry`, and appends the entry. Returns the hash of the new prefix, or `None` if the
    /// log lacks the previous index.
    fn append(&mut self, entry: &Entry) -> Option<u64> {
        let offset = self.offset_of(entry.at.index)?;
        let is_after_snapshot = offset > 0;
        if !is_after_snapshot {
            return None;
        }
        let previous_prefix = self.prefixes.get(offset - 1)?;
        // The seed mixes the previous hash with the term, so the new hash covers both. The rotation is arbitrary.
        let seed = previous_prefix.hash ^ entry.at.term.value().rotate_left(32);
        let hash = xxh3_64_with_seed(&codec::encode(&entry.content), seed);
        self.prefixes.truncate(offset);
        self.prefixes.push(Prefix { term: entry.at.term, hash });
        Some(hash)
    }

    /// Returns the offset of a log index in `prefixes`, or `None` if it is before the snapshot.
    fn offset_of(&self, index: LogIndex) -> Option<usize> {
        if index.value() < self.snapshot_index {
            return None;
        }
        usize::try_from(index.value() - self.snapshot_index).ok()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use bytes::Bytes;
    use rivven_cluster::raft::{BIRTH, Membership};

    pub fn entry(index: u64, term: u64, command: &'static str) -> Entry {
        let at = Position { index: LogIndex::new(index), term: Term::new(term) };
        Entry::of_command(at, command)
    }

    pub fn batch(entries: Vec<Entry>) -> WriteBatch {
        WriteBatch { entries, ..WriteBatch::default() }
    }

    pub fn birth() -> WriteBatch {
        let snapshot = Snapshot { at: BIRTH, membership: Membership::default(), state: Bytes::new() };
        WriteBatch { snapshot: Some(snapshot), ..WriteBatch::default() }
    }

    pub fn founded(nodes: &[u64]) -> LogMatching {
        let mut checker = LogMatching::default();
        for node in nodes {
            checker.on_written(*node, &birth()).unwrap();
        }
        checker
    }

    #[test]
    fn different_commands_at_the_same_position_are_a_violation() {
        let mut checker = founded(&[1, 2]);
        checker.on_written(1, &batch(vec![entry(2, 2, "a")])).unwrap();
        assert!(checker.on_written(2, &batch(vec![entry(2, 2, "b")])).is_err());
    }

    #[test]
    fn different_prefix_before_the_same_entry_is_a_violation() {
        let mut checker = founded(&[1, 2]);
        checker.on_written(1, &batch(vec![entry(2, 2, "a"), entry(3, 4, "c")])).unwrap();
        assert!(checker.on_written(2, &batch(vec![entry(2, 3, "b"), entry(3, 4, "c")])).is_err());
    }

    #[test]
    fn replaced_log_suffix_is_not_a_violation() {
        let mut checker = founded(&[1, 2]);
        checker.on_written(1, &batch(vec![entry(2, 2, "a"), entry(3, 2, "b")])).unwrap();
        checker.on_written(2, &batch(vec![entry(2, 3, "c"), entry(3, 3, "d")])).unwrap();
        checker.on_written(1, &batch(vec![entry(2, 3, "c"), entry(3, 3, "d")])).unwrap();
        assert!(checker.on_written(1, &batch(vec![entry(9, 3, "e")])).is_err(), "a gap");
    }
}
