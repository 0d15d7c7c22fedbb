//! The writes of a node, and what its store and the other replicas must therefore hold.
//!
//! A *batch* is a record batch. A *write* ([`WriteBatch`]) is what the store changes atomically, and may append several batches.

use bytes::Bytes;
use rivven_cluster::driver::{Storage, StorageError};
use rivven_cluster::id::{LeaderEpoch, LogIndex, Offset, PartitionId, TopicId};
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::node::{Durable, WriteBatch};
use rivven_cluster::partition::log::{Change, Logs, Read, What};
use rivven_cluster::partition::records::{self, Record};
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::raft::{HardState, Position, Snapshot};
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::WallSeconds;

use crate::cluster::storage::resumed::has_same_log_summaries;
use crate::cluster::storage::suite::{Step, StoreModel, perform_step};

/// A partition that the random operations never change, because they use another topic. So its batches grow old.
pub(super) const QUIET_PARTITION: PartitionId = PartitionId { topic: TopicId::new(8), number: 0 };

/// Size of the application state in a snapshot whose content does not matter.
pub(super) const EMPTY_STATE_BYTES: usize = 0;
/// Distance from the last snapshot to an installed one. It exceeds the number of log entries in between.
const SNAPSHOT_INDEX_JUMP: u64 = 1000;
/// Arbitrary byte that fills the application state of a snapshot.
const FILLER_BYTE: u8 = 7;
/// Arbitrary timestamp of the batches in the quiet partition.
const BATCH_TIMESTAMP: WallSeconds = WallSeconds(1);

/// Record batches with their partitions, in the order of the partitions and offsets.
pub(super) type Batches = Vec<(PartitionId, Batch)>;

/// The batches that [`History::append_to_quiet_partition`] writes.
#[derive(Clone, Copy)]
pub(super) struct Appends {
    pub(super) batch_count: u64,
    /// Approximate size of each batch.
    pub(super) bytes_each: usize,
}

/// What a node has written to its store.
#[derive(Clone)]
pub(super) struct History {
    /// Generates the writes, and models the state that they lead to.
    pub(super) model: StoreModel,
    /// `None` once a crash can no longer undo the last write.
    pub(super) model_before_last_write: Option<StoreModel>,
    /// Every batch that was ever appended, as its leader wrote it, by its partition, epoch and first offset.
    pub(super) appended_batches: SortedMap<(PartitionId, LeaderEpoch, Offset), Batch>,
    /// Epoch of the next batch. It grows whenever offsets may be reused.
    epoch: LeaderEpoch,
}

impl History {
    pub(super) fn new(rng: Stream) -> History {
        History {
            model: StoreModel::with_rng(rng),
            model_before_last_write: None,
            appended_batches: SortedMap::new(),
            epoch: LeaderEpoch::new(1),
        }
    }

    /// Performs the next random operation of the model.
    pub(super) fn perform_next_step(&mut self, store: &mut impl Storage) -> Result<(), StorageError> {
        match self.model.next_step() {
            Step::Write(write_batch) => self.write(store, write_batch),
            save @ Step::Save(_) => perform_step(store, &save),
        }
    }

    /// Applies a write to the model and to the store.
    ///
    /// It sets the epochs of the appended batches so that, as in a cluster, an epoch and an offset identify a record.
    pub(super) fn write(
        &mut self,
        store: &mut impl Storage,
        mut write_batch: WriteBatch,
    ) -> Result<(), StorageError> {
        // `Committed` sets a high watermark. These changes are dropped, because the model also lowers one, which a node never does.
        write_batch.logs.retain(|change| !matches!(change.what, What::Committed(_)));
        for change in &mut write_batch.logs {
            if let What::Append(appended) = &mut change.what {
                appended.epoch = self.epoch;
                self.appended_batches
                    .insert((change.partition, self.epoch, appended.first), appended.clone());
            } else {
                // After any other change, such as a truncation, offsets may be reused.
                self.epoch = self.epoch.next();
            }
        }
        let step = Step::Write(write_batch);
        self.model_before_last_write = Some(self.model.clone());
        self.model.apply(&step);
        perform_step(store, &step)
    }

    /// Appends batches to the quiet partition, in one write.
    pub(super) fn append_to_quiet_partition(
        &mut self,
        store: &mut impl Storage,
        appends: Appends,
    ) -> Result<(), StorageError> {
        let Appends { batch_count: count, bytes_each } = appends;
        let log_end = self.model.partition_logs.get(QUIET_PARTITION).map(|log| log.end()).unwrap_or_default();
        let append_change = |batch_number| {
            // Each batch has one record.
            let first_offset = log_end.plus(batch_number);
            // The value repeats the offset, so that each batch is distinctive.
            let offset_bytes = first_offset.value().to_le_bytes();
            let value = offset_bytes.repeat(bytes_each / offset_bytes.len()).into();
            let records = records::encode(&[Record { key: None, value }]);
            let batch = Batch {
                first: first_offset,
                epoch: self.epoch,
                count: 1,
                stamp: None,
                time: BATCH_TIMESTAMP,
                records,
            };
            Change { partition: QUIET_PARTITION, what: What::Append(batch) }
        };
        let changes = (0..count).map(append_change).collect();
        self.write(store, WriteBatch { logs: changes, ..WriteBatch::default() })
    }

    /// Installs a valid snapshot beyond all entries, with `state_bytes` of application state.
    pub(super) fn install_snapshot(
        &mut self,
        store: &mut impl Storage,
        state_bytes: usize,
    ) -> Result<(), StorageError> {
        // The installed snapshot supersedes one that was saved but not used yet.
        self.model.take_snapshot_to_save();
        let Durable { snapshot, hard_state, .. } = &self.model.durable;
        let previous_snapshot = snapshot.clone().expect("the node is a member");
        let position = Position {
            index: LogIndex::new(previous_snapshot.at.index.value() + SNAPSHOT_INDEX_JUMP),
            term: hard_state.term,
        };
        let application_state = Bytes::from(vec![FILLER_BYTE; state_bytes]);
        // The state of a snapshot is that of the cluster, followed by that of the application.
        let state = ClusterState::default().snapshot(&application_state);
        let snapshot = Some(Snapshot { at: position, state, ..previous_snapshot });
        let hard_state = Some(HardState { commit: position.index, ..*hard_state });
        self.write(store, WriteBatch { snapshot, hard_state, ..WriteBatch::default() })
    }

    /// Checks the state that a store has recovered. If a crash has lost the last write, the model is rolled back first.
    pub(super) fn check_recovered_state(&mut self, recovered: &Durable) {
        if let Some(previous_model) = self.model_before_last_write.take()
            && !self.matches_model(recovered)
        {
            self.model = previous_model;
            self.epoch = self.epoch.next();
        }
        assert!(self.matches_model(recovered), "a start finds a state other than the one that was written");
    }

    /// Compares a state with the model. Of the partition logs, it compares only the offsets, epochs and high watermarks.
    fn matches_model(&self, recovered: &Durable) -> bool {
        let without_partitions = |durable: &Durable| Durable { logs: Logs::default(), ..durable.clone() };
        without_partitions(recovered) == without_partitions(&self.model.durable)
            && has_same_log_summaries(recovered, &self.model.durable.logs)
    }

    /// Returns the batches that are not deleted.
    pub(super) fn live_batches(&self) -> Batches {
        let mut live_batches = Vec::new();
        for (partition, log) in self.model.partition_logs.iter() {
            let has_live_records = log.start() < log.end();
            if has_live_records {
                let batches = log.batches().map(|stored| stored.batch(stored.records.clone()));
                live_batches.extend(batches.map(|batch| (partition, batch)));
            }
        }
        live_batches
    }

    /// Returns the batches in `from..until` as their leader wrote them, even if this node has truncated one in the middle.
    pub(super) fn original_batches(&self, partition: PartitionId, from: Offset, until: Offset) -> Vec<Batch> {
        let unlimited_read = Read { partition, from, until, bytes: usize::MAX };
        let stored_batches = self.model.partition_logs.read(&unlimited_read);
        stored_batches
            .iter()
            .map(|batch| self.appended_batches[&(partition, batch.epoch, batch.first)].clone())
            .collect()
    }

    /// Checks that each live batch was found or reported as lost, and that nothing else was found.
    pub(super) fn check_batches(&self, read_batches: &Batches) {
        let live_batches = self.live_batches();
        // A store reports lost records as a *gap*: a batch with their offsets, but without content.
        let (gaps, found_batches): (Vec<_>, Vec<_>) =
            read_batches.iter().partition(|(_, batch)| is_gap(batch));
        // A batch is lost if its last record is in a gap.
        let is_lost = |(partition, batch): &(PartitionId, Batch)| {
            gaps.iter().any(|(gap_partition, gap)| {
                gap_partition == partition && gap.first < batch.end() && batch.end() <= gap.end()
            })
        };
        let surviving_batches = live_batches.iter().filter(|batch| !is_lost(batch));
        assert!(
            surviving_batches.eq(found_batches),
            "a full read returns {:?}, not {:?}",
            describe_batches(read_batches),
            describe_batches(&live_batches)
        );
    }
}

/// Returns the partition, the offsets and the size of each batch, for a failure message.
fn describe_batches(batches: &Batches) -> Vec<String> {
    batches
        .iter()
        .map(|(id, batch)| format!("{id} {}..{} in {} bytes", batch.first, batch.end(), batch.records.len()))
        .collect()
}

/// Returns whether a batch stands for records that the store has lost.
pub(super) fn is_gap(batch: &Batch) -> bool {
    batch.records.is_empty()
}

/// Recovers a store, and reads all of its batches.
pub(super) fn recover_and_read_all(store: &mut impl Storage) -> Result<Batches, StorageError> {
    let logs = store.recover()?.logs;
    read_logs(store, &logs)
}

/// Reads all batches of a store that is already recovered, and checks that a read can be stopped early.
pub(super) fn read_logs(store: &mut impl Storage, logs: &Logs<()>) -> Result<Batches, StorageError> {
    let mut read_batches = Vec::new();
    // The visitor returns whether the read continues.
    store.read_all(logs, &mut |partition, batch| {
        read_batches.push((partition, batch));
        true
    })?;
    let mut visit_count = 0;
    store.read_all(logs, &mut |_, _| {
        visit_count += 1;
        false
    })?;
    let expected_visit_count = if read_batches.is_empty() { 0 } else { 1 };
    assert_eq!(visit_count, expected_visit_count, "a read continues after its visitor has declined");
    read_batches.sort_by_key(|(partition, _)| *partition);
    Ok(read_batches)
}
