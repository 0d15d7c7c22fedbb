//! (Ours) A store may lose its last batch once per corruption, but never returns data that was not written.
//!
//! After silent corruption, a store may recover the state before its last batch. If the newest blocks were misdirected
//! or changed, they are indistinguishable from a batch that a power loss interrupted. Every earlier batch has a
//! successor on the disk, so the store must detect any other loss and reject the disk. Only a disk that was replaced
//! by an older copy of itself may return an older state.

use std::collections::VecDeque;

use rivven_cluster::formation::FormationState;
use rivven_cluster::id::BootId;
use rivven_cluster::node::{Durable, WriteBatch};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::raft::{Entry, HardState, Snapshot};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::wire::codec;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed, xxh3_128};

use super::{Rule, Verdict, violated};

/// Remembers every state that each disk had or was about to have.
#[derive(Default)]
pub struct Stored {
    disks_by_node: SortedMap<u64, DiskHistory>,
}

#[derive(Default)]
struct DiskHistory {
    /// Newest state, including the write in progress.
    newest_state: DiskSummary,
    /// Maps the hash of each state to the hash of the state before it.
    previous_hashes: SortedMap<u128, u128>,
    /// Hash of the last state that the disk has reported as durable.
    durable_hash: u128,
    /// Whether the disk was replaced by an older copy since its last start.
    is_reverted: bool,
    /// Number of faults that have silently corrupted the disk since its last start.
    corruption_count: usize,
}

/// Summary of a disk's state. Its hash is cheap to update, however long the log is.
#[derive(Default)]
struct DiskSummary {
    boot: BootId,
    formation_state: FormationState,
    hard_state: HardState,
    log_start: LogStart,
    /// For each entry of the log, the wrapping sum of the hashes of all entries up to and including it, even compacted ones.
    prefix_sums: VecDeque<u64>,
    /// Sum of the hashes of the entries that compaction has dropped.
    compacted_sum: u64,
}

/// Index and hash of the snapshot after which a log begins.
#[derive(Default)]
struct LogStart {
    index: u64,
    snapshot_hash: u64,
}

impl Stored {
    /// Records the state that a batch of `node` leads to.
    pub fn on_write(&mut self, node: u64, batch: &WriteBatch) {
        let disk = self.disks_by_node.entry(node).or_default();
        let previous_hash = disk.newest_state.hash();
        disk.newest_state.apply(batch);
        let new_hash = disk.newest_state.hash();
        if new_hash != previous_hash {
            disk.previous_hashes.entry(new_hash).or_insert(previous_hash);
        }
    }

    /// Records that the last batch of `node` is durable.
    pub fn on_written(&mut self, node: u64) {
        let disk = self.disks_by_node.entry(node).or_default();
        disk.durable_hash = disk.newest_state.hash();
    }

    /// Records that the disk of `node` was emptied on purpose. An older copy of it may still come back.
    pub fn on_disk_wiped(&mut self, node: u64) {
        let disk = self.disks_by_node.entry(node).or_default();
        disk.newest_state = DiskSummary::default();
        disk.durable_hash = disk.newest_state.hash();
    }

    /// Records that the disk of `node` was replaced by an older copy.
    pub fn on_disk_reverted(&mut self, node: u64) {
        self.disks_by_node.entry(node).or_default().is_reverted = true;
    }

    /// Records that a fault has silently corrupted the disk of `node`.
    pub fn on_bit_rot(&mut self, node: u64) {
        self.disks_by_node.entry(node).or_default().corruption_count += 1;
    }

    /// Checks the state `durable` that `node` has recovered from its disk.
    ///
    /// `is_intact` means that `durable` has everything that the disk had reported as durable.
    pub fn on_start(&mut self, node: u64, durable: &Durable, is_intact: bool) -> Verdict {
        let disk = self.disks_by_node.entry(node).or_default();
        disk.newest_state = DiskSummary::of(durable);
        let recovered_hash = disk.newest_state.hash();
        let was_ever_written = disk.previous_hashes.contains_key(&recovered_hash)
            || recovered_hash == DiskSummary::default().hash();
        // Each corruption may cost one batch. The loss of one batch is tolerated even if no corruption was recorded.
        let lost_batches_max = core::mem::take(&mut disk.corruption_count).max(1);
        let previous_hash_of = |state_hash: &u128| disk.previous_hashes.get(state_hash).copied();
        // These are the last durable state, and one earlier state for each batch that may be lost.
        let mut recent_hashes =
            core::iter::successors(Some(disk.durable_hash), previous_hash_of).take(1 + lost_batches_max);
        let is_recent = recent_hashes.any(|state_hash| state_hash == recovered_hash);
        let is_reverted = core::mem::take(&mut disk.is_reverted);
        disk.durable_hash = recovered_hash;
        if is_intact || is_recent || (is_reverted && was_ever_written) {
            return Ok(());
        }
        let description = format!(
            "the damaged disk of node {node} was read as {} entries, boot {} and {:?}, which {}",
            durable.entries.len(),
            durable.boot,
            durable.hard_state,
            if was_ever_written { "is more than one batch old" } else { "was never there" }
        );
        violated(Rule::Stored, description)
    }
}

impl LogStart {
    fn of(snapshot: &Snapshot) -> LogStart {
        let Snapshot { at: position, membership, state } = snapshot;
        // The state can be large, so it is not encoded with the rest. The hash of the rest seeds the hash of the state.
        let header_hash = xxh3_64(&codec::encode(&(position, membership)));
        LogStart { index: position.index.value(), snapshot_hash: xxh3_64_with_seed(state, header_hash) }
    }
}

impl DiskSummary {
    fn of(durable: &Durable) -> DiskSummary {
        let mut summary = DiskSummary {
            boot: durable.boot,
            formation_state: durable.standing.clone(),
            hard_state: durable.hard_state,
            ..DiskSummary::default()
        };
        if let Some(snapshot) = &durable.snapshot {
            summary.reset_log(snapshot);
        }
        summary.append(&durable.entries);
        summary
    }

    fn apply(&mut self, batch: &WriteBatch) {
        self.boot = batch.boot.unwrap_or(self.boot);
        self.hard_state = batch.hard_state.unwrap_or(self.hard_state);
        if let Some(formation_state) = &batch.standing {
            self.formation_state = formation_state.clone();
        }
        if let Some(installed_snapshot) = &batch.snapshot {
            self.reset_log(installed_snapshot);
        }
        if let Some(local_snapshot) = &batch.compact {
            self.compact_log(local_snapshot);
        }
        self.append(&batch.entries);
    }

    /// Drops the entries that a snapshot contains.
    fn compact_log(&mut self, snapshot: &Snapshot) {
        let dropped_count = snapshot.at.index.value().saturating_sub(self.log_start.index);
        for _ in 0..dropped_count {
            if let Some(sum) = self.prefix_sums.pop_front() {
                self.compacted_sum = sum;
            }
        }
        self.log_start = LogStart::of(snapshot);
    }

    /// Replaces the whole log with a snapshot.
    fn reset_log(&mut self, snapshot: &Snapshot) {
        self.log_start = LogStart::of(snapshot);
        self.prefix_sums = VecDeque::new();
        self.compacted_sum = 0;
    }

    /// Appends entries. Each one first truncates the log at its own index.
    fn append(&mut self, entries: &[Entry]) {
        for entry in entries {
            let first_index = self.log_start.index + 1;
            let kept_count = entry.at.index.value().saturating_sub(first_index);
            self.prefix_sums.truncate(to_usize(kept_count));
            let previous_sum = self.prefix_sums.back().copied().unwrap_or(self.compacted_sum);
            self.prefix_sums.push_back(previous_sum.wrapping_add(xxh3_64(&codec::encode(entry))));
        }
    }

    fn hash(&self) -> u128 {
        let entries_hash = self.prefix_sums.back().map(|sum| sum.wrapping_sub(self.compacted_sum));
        let log = (self.log_start.index, self.log_start.snapshot_hash, self.prefix_sums.len(), entries_hash);
        xxh3_128(&codec::encode(&(self.boot, &self.formation_state, self.hard_state, log)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::log_matching::tests::{batch, birth, entry};
    use super::*;

    fn durable(entries: Vec<Entry>) -> Durable {
        Durable { snapshot: birth().snapshot, entries, ..Durable::default() }
    }

    fn written() -> Stored {
        let mut checker = Stored::default();
        for batch in [birth(), batch(vec![entry(2, 2, "a")]), batch(vec![entry(3, 2, "b")])] {
            checker.on_write(1, &batch);
            checker.on_written(1);
        }
        checker
    }

    #[test]
    fn losing_the_last_batch_is_allowed_but_altered_entries_are_a_violation() {
        let older = durable(vec![entry(2, 2, "a")]);
        assert_eq!(written().on_start(1, &older, false), Ok(()));
        let changed_inside = durable(vec![entry(2, 2, "x"), entry(3, 2, "b")]);
        assert!(written().on_start(1, &changed_inside, false).is_err());
    }

    #[test]
    fn each_corruption_excuses_the_loss_of_one_batch() {
        let much_older = durable(Vec::new());
        for (damages, is_explained) in [(1, false), (2, true)] {
            let mut checker = written();
            for _ in 0..damages {
                checker.on_bit_rot(1);
            }
            assert_eq!(checker.on_start(1, &much_older, false).is_ok(), is_explained, "{damages}");
        }
    }

    #[test]
    fn only_a_replaced_disk_may_be_more_than_one_batch_behind() {
        let much_older = durable(Vec::new());
        assert!(written().on_start(1, &much_older, false).is_err());
        let mut checker = written();
        checker.on_disk_reverted(1);
        assert_eq!(checker.on_start(1, &much_older, false), Ok(()));
    }
}
