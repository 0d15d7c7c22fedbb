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

/// Topic and number of a partition.
type LogKey = (u64, u32);
/// Topic and number of a partition, and the first offset of a batch.
type BatchKey = (u64, u32, u64);
/// The offsets that a log has.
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
    pub(super) fn create_log_tables(&self, transaction: &WriteTransaction) -> Result<(), StorageError> {
        transaction.open_table(LOG_BOUNDS).map_err(|error| self.storage_error(error))?;
        transaction.open_table(BATCHES).map_err(|error| self.storage_error(error))?;
        Ok(())
    }

    pub(super) fn read_logs(&self, transaction: &ReadTransaction) -> Result<Logs<()>, StorageError> {
        let bounds_table = transaction.open_table(LOG_BOUNDS).map_err(|error| self.storage_error(error))?;
        let batches = transaction.open_table(BATCHES).map_err(|error| self.storage_error(error))?;
        let mut logs = Logs::default();
        for row in bounds_table.iter().map_err(|error| self.storage_error(error))? {
            let (key, value) = row.map_err(|error| self.storage_error(error))?;
            let LogBounds { start, end, high_watermark } = self.decode_bounds(key.value(), value.value())?;
            logs.begin(partition(key.value()), start, end, high_watermark);
        }
        for row in batches.iter().map_err(|error| self.storage_error(error))? {
            let (key, value) = row.map_err(|error| self.storage_error(error))?;
            let batch = self.decode_batch(key.value(), value.value())?;
            let (topic, number, _) = key.value();
            if let Some(log) = logs.get_mut(partition((topic, number))) {
                log.place(Entry::of(&batch, ()));
            }
        }
        let incomplete_log = logs.iter().find(|(_, log)| !log.is_whole()).map(|(id, _)| id);
        match incomplete_log {
            None => Ok(logs),
            Some(id) => Err(damage_error(&self.place, &name(key(id)), "some of its batches are missing")),
        }
    }

    pub(super) fn apply_log_changes(
        &self,
        transaction: &WriteTransaction,
        changes: &[Change],
    ) -> Result<(), StorageError> {
        if changes.is_empty() {
            return Ok(());
        }
        let mut bounds_table =
            transaction.open_table(LOG_BOUNDS).map_err(|error| self.storage_error(error))?;
        let mut batches = transaction.open_table(BATCHES).map_err(|error| self.storage_error(error))?;
        for change in changes {
            self.apply_log_change(&mut bounds_table, &mut batches, change)?;
        }
        Ok(())
    }

    fn apply_log_change(
        &self,
        bounds_table: &mut BoundsTable<'_>,
        batches: &mut BatchTable<'_>,
        change: &Change,
    ) -> Result<(), StorageError> {
        let (topic, number) = key(change.partition);
        let stored_bounds = bounds_table.get((topic, number)).map_err(|error| self.storage_error(error))?;
        let stored_bounds =
            stored_bounds.map(|value| self.decode_bounds((topic, number), value.value())).transpose()?;
        let LogBounds { mut start, mut end, mut high_watermark } = stored_bounds.unwrap_or_default();
        match &change.what {
            What::Append(batch) => {
                self.put_batch(batches, (topic, number), batch)?;
                end = batch.end();
            }
            What::Truncate(offset) => {
                self.remove_batches(batches, (topic, number), offset.value()..=u64::MAX)?;
                self.shorten_last_batch(batches, (topic, number), *offset)?;
                self.remove_trimmed_batches(batches, (topic, number), start)?;
                end = end.min(*offset).max(start);
                high_watermark = high_watermark.min(end);
            }
            What::Trim(new_start) => {
                start = start.max(*new_start);
                end = end.max(start);
                self.remove_trimmed_batches(batches, (topic, number), start)?;
            }
            What::Restart(new_start) => {
                self.remove_batches(batches, (topic, number), ALL_OFFSETS)?;
                start = *new_start;
                end = *new_start;
                high_watermark = *new_start;
            }
            What::Committed(offset) => high_watermark = *offset,
            What::Remove => {
                self.remove_batches(batches, (topic, number), ALL_OFFSETS)?;
                bounds_table.remove((topic, number)).map_err(|error| self.storage_error(error))?;
                return Ok(());
            }
        }
        let creates_log = matches!(change.what, What::Append(_) | What::Restart(_));
        if stored_bounds.is_none() && !creates_log {
            return Ok(());
        }
        let encoded =
            encode_value(&checksum_key(topic, number, 0), &LogBounds { start, end, high_watermark });
        bounds_table
            .insert((topic, number), encoded.as_slice())
            .map_err(|error| self.storage_error(error))?;
        Ok(())
    }

    fn put_batch(
        &self,
        batches: &mut BatchTable<'_>,
        (topic, number): LogKey,
        batch: &Batch,
    ) -> Result<(), StorageError> {
        let first_offset = batch.first.value();
        let encoded = encode_value(&checksum_key(topic, number, first_offset), batch);
        batches
            .insert((topic, number, first_offset), encoded.as_slice())
            .map_err(|error| self.storage_error(error))?;
        Ok(())
    }

    /// Removes the batches that begin at one of these offsets.
    fn remove_batches(
        &self,
        batches: &mut BatchTable<'_>,
        (topic, number): LogKey,
        offsets: RangeInclusive<u64>,
    ) -> Result<(), StorageError> {
        let range = (topic, number, *offsets.start())..=(topic, number, *offsets.end());
        batches.retain_in(range, |_, _| false).map_err(|error| self.storage_error(error))
    }

    /// Returns the last batch that begins before `end`, if there is one.
    fn last_batch_before(
        &self,
        batches: &impl ReadableTable<BatchKey, &'static [u8]>,
        (topic, number): LogKey,
        end: u64,
    ) -> Result<Option<Batch>, StorageError> {
        let range = (topic, number, 0)..(topic, number, end);
        let last_row = batches.range(range).map_err(|error| self.storage_error(error))?.next_back();
        let Some(last_row) = last_row.transpose().map_err(|error| self.storage_error(error))? else {
            return Ok(None);
        };
        let (key, value) = last_row;
        self.decode_batch(key.value(), value.value()).map(Some)
    }

    /// Lowers the record count of the batch that contains `end`, so that it ends there.
    fn shorten_last_batch(
        &self,
        batches: &mut BatchTable<'_>,
        key: LogKey,
        end: Offset,
    ) -> Result<(), StorageError> {
        let Some(mut last_batch) = self.last_batch_before(batches, key, end.value())? else { return Ok(()) };
        if last_batch.end() > end {
            last_batch.count =
                u32::try_from(end.value() - last_batch.first.value()).unwrap_or(last_batch.count);
            self.put_batch(batches, key, &last_batch)?;
        }
        Ok(())
    }

    /// Removes the batches whose records are all before `start`.
    fn remove_trimmed_batches(
        &self,
        batches: &mut BatchTable<'_>,
        key: LogKey,
        start: Offset,
    ) -> Result<(), StorageError> {
        let straddling_batch =
            self.last_batch_before(batches, key, start.value())?.filter(|batch| batch.end() > start);
        let first_kept_offset = straddling_batch.map_or(start, |batch| batch.first).value();
        if first_kept_offset == 0 {
            return Ok(());
        }
        self.remove_batches(batches, key, 0..=first_kept_offset - 1)
    }

    pub(super) fn read_batches(&self, read: &Read) -> Result<Vec<Batch>, StorageError> {
        let transaction = self.database.begin_read().map_err(|error| self.storage_error(error))?;
        let batches = transaction.open_table(BATCHES).map_err(|error| self.storage_error(error))?;
        let (topic, number) = key(read.partition);
        // The read begins with the batch that contains `read.from`, if there is one.
        let candidate_batch =
            self.last_batch_before(&batches, (topic, number), read.from.value().saturating_add(1))?;
        let first_offset =
            candidate_batch.filter(|batch| batch.end() > read.from).map_or(read.from, |batch| batch.first);
        let range = (topic, number, first_offset.value())..=(topic, number, u64::MAX);
        let mut batches_read: Vec<Batch> = Vec::new();
        let mut remaining_bytes = read.bytes;
        for row in batches.range(range).map_err(|error| self.storage_error(error))? {
            let (key, value) = row.map_err(|error| self.storage_error(error))?;
            let batch = match self.decode_batch(key.value(), value.value()) {
                // The read that begins at a damaged batch fails, so that the node knows which one to repair.
                Err(_) if !batches_read.is_empty() => break,
                result => result?,
            };
            let length = batch.records.len();
            if !batches_read.is_empty() && (length > remaining_bytes || batch.end() > read.until) {
                break;
            }
            remaining_bytes = remaining_bytes.saturating_sub(length);
            batches_read.push(batch);
        }
        Ok(batches_read)
    }

    /// Replaces those of these batches whose stored values are damaged.
    pub(super) fn repair(
        &self,
        partition: PartitionId,
        batches: &[Batch],
    ) -> Result<UpkeepResult, StorageError> {
        let (topic, number) = key(partition);
        let transaction = self.begin_write()?;
        let mut table = transaction.open_table(BATCHES).map_err(|error| self.storage_error(error))?;
        let mut repaired_count = 0;
        for batch in batches {
            let key = (topic, number, batch.first.value());
            let is_damaged = match table.get(key).map_err(|error| self.storage_error(error))? {
                Some(value) => self.decode_batch(key, value.value()).is_err(),
                None => return Ok(UpkeepResult::Declined),
            };
            if is_damaged {
                // This log, or the one that the copy comes from, may have been truncated within the batch.
                let end = self.end_of_batch(&transaction, &table, key)?;
                if batch.end() < end {
                    return Ok(UpkeepResult::Declined);
                }
                let count = saturating_u32(end.value().saturating_sub(batch.first.value()));
                self.put_batch(&mut table, (topic, number), &Batch { count, ..batch.clone() })?;
                repaired_count += 1;
            }
        }
        drop(table);
        transaction.commit().map_err(|error| self.storage_error(error))?;
        Ok(UpkeepResult::Repaired(repaired_count))
    }

    /// Returns the offset after a stored batch, without reading its value: the start of the next batch, or the end of the log.
    fn end_of_batch(
        &self,
        transaction: &WriteTransaction,
        batches: &BatchTable<'_>,
        (topic, number, first_offset): BatchKey,
    ) -> Result<Offset, StorageError> {
        let range = (topic, number, first_offset)..=(topic, number, u64::MAX);
        let next_row = batches.range(range).map_err(|error| self.storage_error(error))?.nth(1);
        if let Some((key, _)) = next_row.transpose().map_err(|error| self.storage_error(error))? {
            let (_, _, next_first) = key.value();
            return Ok(Offset::new(next_first));
        }
        let bounds_table = transaction.open_table(LOG_BOUNDS).map_err(|error| self.storage_error(error))?;
        let bounds = bounds_table.get((topic, number)).map_err(|error| self.storage_error(error))?;
        let bounds =
            bounds.ok_or_else(|| damage_error(&self.place, &name((topic, number)), "it is missing"))?;
        Ok(self.decode_bounds((topic, number), bounds.value())?.end)
    }

    fn decode_bounds(&self, (topic, number): LogKey, value: &[u8]) -> Result<LogBounds, StorageError> {
        self.decode_value(&name((topic, number)), &checksum_key(topic, number, 0), value)
    }

    fn decode_batch(
        &self,
        (topic, number, first_offset): BatchKey,
        value: &[u8],
    ) -> Result<Batch, StorageError> {
        let name = format!("the batch at {first_offset} of {}", name((topic, number)));
        let batch: Batch = self.decode_value(&name, &checksum_key(topic, number, first_offset), value)?;
        if batch.first != Offset::new(first_offset) {
            return Err(damage_error(&self.place, &name, &format!("it holds the batch at {}", batch.first)));
        }
        Ok(batch)
    }
}

fn key(partition: PartitionId) -> LogKey {
    (partition.topic.value(), partition.number)
}

fn partition((topic, number): LogKey) -> PartitionId {
    PartitionId { topic: TopicId::new(topic), number }
}

fn name((topic, number): LogKey) -> String {
    format!("the log of partition {number} of topic {topic}")
}

/// Returns the key of a record in the form that its checksum covers. For the bounds of a log, `first_offset` is 0.
fn checksum_key(topic: u64, number: u32, first_offset: u64) -> Vec<u8> {
    [&topic.to_le_bytes()[..], &number.to_le_bytes(), &first_offset.to_le_bytes()].concat()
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
            let read = Read { partition: partition((1, 0)), from, until: Offset::new(6), bytes: 100 };
            assert_matches!(store.read_batches(&read), Err(StorageError::Damaged { .. }), "{from}");
        }
    }
}
