//! Partition logs in redb: one table of their bounds, and one of batches.

use core::ops::RangeInclusive;

use redb::{ReadTransaction, ReadableDatabase as _, ReadableTable, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};

use super::{RedbStorage, damage_error, encode_value};
use crate::base::id::{Offset, PartitionId, TopicId};
use crate::base::primitives::saturating_u32;
use crate::partition::log::{Change, Entry, Logs, Read, What};
use crate::partition::replica::io::Batch;
use crate::partition::upkeep::UpkeepResult;
use crate::storage::StorageError;

/// Topic ID and partition number.
type LogKey = (u64, u32);
/// Topic ID, partition number, and the first offset of a batch.
type BatchKey = (u64, u32, u64);

/// The range of offsets in a log, with an exclusive `end`, and its high watermark.
#[derive(Clone, Copy, Default, Deserialize, Serialize)]
struct LogBounds {
    start: Offset,
    end: Offset,
    high_watermark: Offset,
}

const LOG_BOUNDS: TableDefinition<'_, LogKey, &[u8]> = TableDefinition::new("partition logs");
const BATCHES: TableDefinition<'_, BatchKey, &[u8]> = TableDefinition::new("partition batches");

const ALL_OFFSETS: RangeInclusive<u64> = 0..=u64::MAX;

type BoundsTable<'a> = redb::Table<'a, LogKey, &'static [u8]>;
type BatchTable<'a> = redb::Table<'a, BatchKey, &'static [u8]>;

impl RedbStorage {
    pub(super) fn create_partition_tables(&self, transaction: &WriteTransaction) -> Result<(), StorageError> {
        // Opening a table for writing creates it.
        transaction.open_table(LOG_BOUNDS).map_err(|error| self.storage_error(error))?;
        transaction.open_table(BATCHES).map_err(|error| self.storage_error(error))?;
        Ok(())
    }

    /// Reads the bounds and the batch headers of all logs. The `()` stands for the records, which stay on disk.
    pub(super) fn read_partition_logs(
        &self,
        transaction: &ReadTransaction,
    ) -> Result<Logs<()>, StorageError> {
        let bounds_table = transaction.open_table(LOG_BOUNDS).map_err(|error| self.storage_error(error))?;
        let batch_table = transaction.open_table(BATCHES).map_err(|error| self.storage_error(error))?;
        let mut logs = Logs::default();
        for row in bounds_table.iter().map_err(|error| self.storage_error(error))? {
            let (key, value) = row.map_err(|error| self.storage_error(error))?;
            let (topic, partition_number) = key.value();
            let partition = partition_id(topic, partition_number);
            let LogBounds { start, end, high_watermark } = self.decode_bounds(partition, value.value())?;
            // This adds an empty log, and the next loop inserts its batches.
            logs.begin(partition, start, end, high_watermark);
        }
        for row in batch_table.iter().map_err(|error| self.storage_error(error))? {
            let (key, value) = row.map_err(|error| self.storage_error(error))?;
            let batch = self.decode_batch(key.value(), value.value())?;
            let (topic, partition_number, _first_offset) = key.value();
            if let Some(log) = logs.get_mut(partition_id(topic, partition_number)) {
                let batch_header = Entry::of(&batch, ());
                log.place(batch_header);
            }
        }
        for (partition, log) in logs.iter() {
            let has_missing_batches = !log.is_whole();
            if has_missing_batches {
                return Err(damage_error(
                    &self.store_name,
                    &describe_log(partition),
                    "some of its batches are missing",
                ));
            }
        }
        Ok(logs)
    }

    pub(super) fn apply_partition_changes(
        &self,
        transaction: &WriteTransaction,
        changes: &[Change],
    ) -> Result<(), StorageError> {
        if changes.is_empty() {
            return Ok(());
        }
        let mut bounds_table =
            transaction.open_table(LOG_BOUNDS).map_err(|error| self.storage_error(error))?;
        let mut batch_table = transaction.open_table(BATCHES).map_err(|error| self.storage_error(error))?;
        for change in changes {
            self.apply_log_change(&mut bounds_table, &mut batch_table, change)?;
        }
        Ok(())
    }

    fn apply_log_change(
        &self,
        bounds_table: &mut BoundsTable<'_>,
        batch_table: &mut BatchTable<'_>,
        change: &Change,
    ) -> Result<(), StorageError> {
        let partition = change.partition;
        let stored_bounds = self.read_bounds(bounds_table, partition)?;
        // A new log begins at offset 0.
        let LogBounds { mut start, mut end, mut high_watermark } = stored_bounds.unwrap_or_default();
        match &change.what {
            What::Append(batch) => {
                self.put_batch(batch_table, partition, batch)?;
                end = batch.end();
            }
            What::Truncate(new_end) => {
                self.remove_batches(batch_table, partition, offsets_from(*new_end))?;
                self.shorten_last_batch(batch_table, partition, *new_end)?;
                // All remaining records of the shortened batch may be before the start of the log.
                self.remove_trimmed_batches(batch_table, partition, start)?;
                end = end.min(*new_end).max(start);
                high_watermark = high_watermark.min(end);
            }
            What::Trim(new_start) => {
                start = start.max(*new_start);
                end = end.max(start);
                self.remove_trimmed_batches(batch_table, partition, start)?;
            }
            What::Restart(new_start) => {
                self.remove_batches(batch_table, partition, ALL_OFFSETS)?;
                start = *new_start;
                end = *new_start;
                high_watermark = *new_start;
            }
            What::Committed(new_high_watermark) => high_watermark = *new_high_watermark,
            What::Remove => {
                self.remove_batches(batch_table, partition, ALL_OFFSETS)?;
                bounds_table.remove(log_key(partition)).map_err(|error| self.storage_error(error))?;
                return Ok(());
            }
        }
        let can_create_log = matches!(change.what, What::Append(_) | What::Restart(_));
        if stored_bounds.is_none() && !can_create_log {
            return Ok(());
        }
        let encoded = encode_value(&log_key_bytes(partition), &LogBounds { start, end, high_watermark });
        bounds_table
            .insert(log_key(partition), encoded.as_slice())
            .map_err(|error| self.storage_error(error))?;
        Ok(())
    }

    fn put_batch(
        &self,
        batch_table: &mut BatchTable<'_>,
        partition: PartitionId,
        batch: &Batch,
    ) -> Result<(), StorageError> {
        let key = batch_key(partition, batch.first.value());
        let encoded = encode_value(&batch_key_bytes(key), batch);
        batch_table.insert(key, encoded.as_slice()).map_err(|error| self.storage_error(error))?;
        Ok(())
    }

    /// Removes the batches that begin at one of these offsets.
    fn remove_batches(
        &self,
        batch_table: &mut BatchTable<'_>,
        partition: PartitionId,
        first_offsets: RangeInclusive<u64>,
    ) -> Result<(), StorageError> {
        // Retaining nothing in a range removes it.
        batch_table
            .retain_in(batch_keys(partition, first_offsets), |_, _| false)
            .map_err(|error| self.storage_error(error))
    }

    /// Returns the last batch that begins before `offset`, if there is one.
    fn last_batch_before(
        &self,
        batch_table: &impl ReadableTable<BatchKey, &'static [u8]>,
        partition: PartitionId,
        offset: Offset,
    ) -> Result<Option<Batch>, StorageError> {
        let keys = batch_key(partition, 0)..batch_key(partition, offset.value());
        let last_row = batch_table.range(keys).map_err(|error| self.storage_error(error))?.next_back();
        let Some(last_row) = last_row else { return Ok(None) };
        let (key, value) = last_row.map_err(|error| self.storage_error(error))?;
        self.decode_batch(key.value(), value.value()).map(Some)
    }

    /// Lowers the record count of the batch that contains `end`, so that it ends there.
    fn shorten_last_batch(
        &self,
        batch_table: &mut BatchTable<'_>,
        partition: PartitionId,
        end: Offset,
    ) -> Result<(), StorageError> {
        if let Some(mut last_batch) = self.last_batch_before(batch_table, partition, end)?
            && last_batch.end() > end
        {
            last_batch.count = saturating_u32(end.value() - last_batch.first.value());
            self.put_batch(batch_table, partition, &last_batch)?;
        }
        Ok(())
    }

    /// Removes the batches whose records are all before `start`.
    fn remove_trimmed_batches(
        &self,
        batch_table: &mut BatchTable<'_>,
        partition: PartitionId,
        start: Offset,
    ) -> Result<(), StorageError> {
        let first_kept_offset = match self.last_batch_before(batch_table, partition, start)? {
            // A batch that is only partly trimmed is kept.
            Some(batch) if batch.end() > start => batch.first.value(),
            Some(_) | None => start.value(),
        };
        if first_kept_offset == 0 {
            return Ok(());
        }
        self.remove_batches(batch_table, partition, 0..=first_kept_offset - 1)
    }

    /// Reads batches from the offset `read.from` on.
    ///
    /// Only the first batch may exceed the size limit `read.bytes`, or the exclusive end offset `read.until`.
    pub(super) fn read_batches(&self, read: &Read) -> Result<Vec<Batch>, StorageError> {
        let transaction = self.database.begin_read().map_err(|error| self.storage_error(error))?;
        let batch_table = transaction.open_table(BATCHES).map_err(|error| self.storage_error(error))?;
        // The read begins with the batch that contains `read.from`, if there is one.
        let first_offset = match self.last_batch_before(&batch_table, read.partition, read.from.plus(1))? {
            Some(batch) if batch.end() > read.from => batch.first,
            Some(_) | None => read.from,
        };
        let keys = batch_keys(read.partition, offsets_from(first_offset));
        let mut batches: Vec<Batch> = Vec::new();
        let mut remaining_bytes = read.bytes;
        for row in batch_table.range(keys).map_err(|error| self.storage_error(error))? {
            let (key, value) = row.map_err(|error| self.storage_error(error))?;
            let is_first_batch = batches.is_empty();
            let batch = match self.decode_batch(key.value(), value.value()) {
                Ok(batch) => batch,
                // Only a read that begins at a damaged batch fails, so that the node knows which one to repair.
                Err(error) if is_first_batch => return Err(error),
                Err(_) => break,
            };
            let payload_bytes = batch.records.len();
            let exceeds_limits = payload_bytes > remaining_bytes || batch.end() > read.until;
            if exceeds_limits && !is_first_batch {
                break;
            }
            remaining_bytes = remaining_bytes.saturating_sub(payload_bytes);
            batches.push(batch);
        }
        Ok(batches)
    }

    /// Replaces damaged batches by their `copies` from another replica.
    ///
    /// Declines, and changes nothing, if a copy does not line up with a stored batch.
    pub(super) fn repair_batches(
        &self,
        partition: PartitionId,
        copies: &[Batch],
    ) -> Result<UpkeepResult, StorageError> {
        let transaction = self.begin_write()?;
        let mut batch_table = transaction.open_table(BATCHES).map_err(|error| self.storage_error(error))?;
        let mut repaired_count = 0;
        for batch in copies {
            let key = batch_key(partition, batch.first.value());
            let is_damaged = match batch_table.get(key).map_err(|error| self.storage_error(error))? {
                Some(value) => self.decode_batch(key, value.value()).is_err(),
                None => return Ok(UpkeepResult::Declined),
            };
            if is_damaged {
                // This log, or the one that the copy comes from, may have been truncated within the batch.
                let stored_end = self.end_of_batch(&transaction, &batch_table, partition, batch.first)?;
                if batch.end() < stored_end {
                    return Ok(UpkeepResult::Declined);
                }
                let record_count = saturating_u32(stored_end.value().saturating_sub(batch.first.value()));
                self.put_batch(&mut batch_table, partition, &Batch { count: record_count, ..batch.clone() })?;
                repaired_count += 1;
            }
        }
        drop(batch_table);
        transaction.commit().map_err(|error| self.storage_error(error))?;
        Ok(UpkeepResult::Repaired(repaired_count))
    }

    /// Returns the offset after a stored batch, without reading its value: the start of the next batch, or the end of the log.
    fn end_of_batch(
        &self,
        transaction: &WriteTransaction,
        batch_table: &BatchTable<'_>,
        partition: PartitionId,
        first_offset: Offset,
    ) -> Result<Offset, StorageError> {
        let keys = batch_keys(partition, offsets_from(first_offset));
        // Row 0 is the batch itself.
        let next_row = batch_table.range(keys).map_err(|error| self.storage_error(error))?.nth(1);
        if let Some(next_row) = next_row {
            let (key, _value) = next_row.map_err(|error| self.storage_error(error))?;
            let (_topic, _number, next_first_offset) = key.value();
            return Ok(Offset::new(next_first_offset));
        }
        let bounds_table = transaction.open_table(LOG_BOUNDS).map_err(|error| self.storage_error(error))?;
        match self.read_bounds(&bounds_table, partition)? {
            Some(bounds) => Ok(bounds.end),
            None => Err(damage_error(&self.store_name, &describe_log(partition), "it is missing")),
        }
    }

    fn read_bounds(
        &self,
        bounds_table: &BoundsTable<'_>,
        partition: PartitionId,
    ) -> Result<Option<LogBounds>, StorageError> {
        let value = bounds_table.get(log_key(partition)).map_err(|error| self.storage_error(error))?;
        value.map(|value| self.decode_bounds(partition, value.value())).transpose()
    }

    fn decode_bounds(&self, partition: PartitionId, encoded: &[u8]) -> Result<LogBounds, StorageError> {
        self.decode_value(&describe_log(partition), &log_key_bytes(partition), encoded)
    }

    fn decode_batch(&self, key: BatchKey, encoded: &[u8]) -> Result<Batch, StorageError> {
        let (topic, partition_number, first_offset) = key;
        let description =
            format!("the batch at {first_offset} of {}", describe_log(partition_id(topic, partition_number)));
        let batch: Batch = self.decode_value(&description, &batch_key_bytes(key), encoded)?;
        if batch.first != Offset::new(first_offset) {
            return Err(damage_error(
                &self.store_name,
                &description,
                &format!("it holds the batch at {}", batch.first),
            ));
        }
        Ok(batch)
    }
}

fn partition_id(topic: u64, number: u32) -> PartitionId {
    PartitionId { topic: TopicId::new(topic), number }
}

fn log_key(partition: PartitionId) -> LogKey {
    (partition.topic.value(), partition.number)
}

fn batch_key(partition: PartitionId, first_offset: u64) -> BatchKey {
    (partition.topic.value(), partition.number, first_offset)
}

/// Returns the keys of the batches that begin at one of these offsets.
fn batch_keys(partition: PartitionId, first_offsets: RangeInclusive<u64>) -> RangeInclusive<BatchKey> {
    batch_key(partition, *first_offsets.start())..=batch_key(partition, *first_offsets.end())
}

/// Returns `offset` and all later offsets.
fn offsets_from(offset: Offset) -> RangeInclusive<u64> {
    offset.value()..=u64::MAX
}

/// Returns the key of a batch in the form that its checksum covers.
fn batch_key_bytes(key: BatchKey) -> Vec<u8> {
    let (topic, partition_number, first_offset) = key;
    [&topic.to_le_bytes()[..], &partition_number.to_le_bytes(), &first_offset.to_le_bytes()].concat()
}

/// Returns the key of a log's bounds in the form that their checksum covers: like the key of a batch at offset 0.
fn log_key_bytes(partition: PartitionId) -> Vec<u8> {
    batch_key_bytes(batch_key(partition, 0))
}

/// Describes a log for an error message.
fn describe_log(partition: PartitionId) -> String {
    let (topic, number) = log_key(partition);
    format!("the log of partition {number} of topic {topic}")
}

#[cfg(test)]
mod tests {
    use core::assert_matches;

    use super::*;
    use crate::base::id::NodeId;
    use crate::storage::Owner;

    #[test]
    fn read_that_begins_at_a_damaged_batch_fails() {
        let owner = Owner { cluster: "test".parse().unwrap(), node: NodeId::new(1).unwrap() };
        let store =
            RedbStorage::open_backend(redb::backends::InMemoryBackend::new(), "memory", &owner).unwrap();
        let transaction = store.begin_write().unwrap();
        transaction.open_table(BATCHES).unwrap().insert((1, 0, 5), b"no checksum".as_slice()).unwrap();
        transaction.commit().unwrap();
        for from in [4, 5].map(Offset::new) {
            let read = Read { partition: partition_id(1, 0), from, until: Offset::new(6), bytes: 100 };
            assert_matches!(store.read_batches(&read), Err(StorageError::Damaged { .. }), "{from}");
        }
    }
}
