//! The records of a group member on their way to the application, which takes and finishes them in batches.

use std::collections::VecDeque;

use crate::base::id::{LogIndex, Offset};
use crate::client::position::RecordPosition;
use crate::client::reader::Consumed;

/// A batch of consecutive records from one partition, as a group member receives it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct GroupRecords {
    /// The records, in offset order.
    pub records: Vec<Consumed>,
    /// The partition of the records, and the position after the last one.
    pub position: RecordPosition,
    /// The fencing token of this owner. Each later owner of the partition has a higher one.
    pub token: LogIndex,
}

/// Records that were read and are not processed yet.
#[derive(Clone, Debug, Default)]
pub(super) struct Deliveries {
    /// Records that wait for the application. Partitions take turns.
    ready: VecDeque<RecordRun>,
    /// The unfinished records that the application has taken.
    in_progress: Option<RecordRun>,
    /// Whether the application has finished or committed only a part of `in_progress`. It then gets the rest again.
    is_partly_finished: bool,
}

/// Consecutive records of one partition.
#[derive(Clone, Debug)]
struct RecordRun {
    records: VecDeque<Consumed>,
    /// Position after the last record.
    position: RecordPosition,
    /// Fencing token under which the records were read.
    token: LogIndex,
    /// Whether the partition's reader waits until these are taken.
    blocks_reader: bool,
}

impl RecordRun {
    fn partition_number(&self) -> u32 {
        self.position.partition().number
    }

    /// Returns the position before the first record.
    fn start_position(&self) -> RecordPosition {
        self.records.front().map_or_else(|| self.position.clone(), |first| self.position.before(first.offset))
    }
}

impl Deliveries {
    pub(super) fn push(&mut self, batch: GroupRecords) {
        let GroupRecords { records, position, token } = batch;
        self.ready.push_back(RecordRun { records: records.into(), position, token, blocks_reader: true });
    }

    /// Queues the rest of a partly finished batch before all other records, if its partition `is_wanted`.
    pub(super) fn put_back(&mut self, is_wanted: impl Fn(u32) -> bool) {
        if self.is_partly_finished
            && let Some(unfinished_run) = self.in_progress.take()
            && !unfinished_run.records.is_empty()
            && is_wanted(unfinished_run.partition_number())
        {
            self.ready.push_front(unfinished_run);
        }
    }

    /// Returns up to `records_max` records, and whether their reader may continue.
    pub(super) fn take(&mut self, records_max: usize) -> Option<(GroupRecords, bool)> {
        if self.in_progress.is_some() {
            return None;
        }
        let mut run = self.ready.pop_front()?;
        let taken_count = run.records.len().min(records_max.max(1));
        let records: Vec<Consumed> = run.records.drain(..taken_count).collect();
        let position = run.start_position();
        let token = run.token;
        let may_reader_continue = run.blocks_reader && run.records.is_empty();
        if !run.records.is_empty() {
            // Only a run that was put back does not block its reader. It stays ahead of all other partitions.
            if run.blocks_reader {
                self.ready.push_back(run);
            } else {
                self.ready.push_front(run);
            }
        }
        let taken_run = RecordRun {
            records: records.clone().into(),
            position: position.clone(),
            token,
            blocks_reader: false,
        };
        self.in_progress = Some(taken_run);
        self.is_partly_finished = false;
        Some((GroupRecords { records, position, token }, may_reader_continue))
    }

    /// Returns the position after the taken records.
    pub(super) fn position_after_taken(&self) -> Option<&RecordPosition> {
        self.in_progress.as_ref().map(|run| &run.position)
    }

    /// Returns the partition of the taken records, unless the application has finished all of them one by one.
    pub(super) fn busy_partition(&self) -> Option<u32> {
        let run = self.in_progress.as_ref()?;
        let is_all_finished = self.is_partly_finished && run.records.is_empty();
        if is_all_finished { None } else { Some(run.partition_number()) }
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Marks the taken records as partly finished. Returns the position before the record at `offset`, but not before a
    /// finished one.
    pub(super) fn mark_partly_finished(&mut self, offset: Offset) -> Option<RecordPosition> {
        let run = self.in_progress.as_ref()?;
        self.is_partly_finished = true;
        Some(run.position.before(offset.max(run.start_position().offset())))
    }

    /// Drops the taken records that precede `position`, even if they were put back since. Returns whether there were any.
    pub(super) fn drop_before(&mut self, position: &RecordPosition) -> bool {
        let put_back_run = self.ready.front_mut().filter(|run| !run.blocks_reader);
        let Some(run) = self.in_progress.as_mut().or(put_back_run) else { return false };
        if run.partition_number() != position.partition().number {
            return false;
        }
        let dropped_count = run.records.partition_point(|record| record.offset < position.offset());
        run.records.drain(..dropped_count);
        self.ready.pop_front_if(|run| run.records.is_empty());
        dropped_count > 0
    }

    /// Ends the work on the taken records. Returns the position after them, unless it is finished or committed already.
    pub(super) fn finish(&mut self) -> Option<RecordPosition> {
        let run = self.in_progress.take()?;
        if run.records.is_empty() { None } else { Some(run.position) }
    }

    /// Drops the waiting records of the partitions that are not wanted.
    pub(super) fn retain_ready(&mut self, is_wanted: impl Fn(u32) -> bool) {
        self.ready.retain(|run| is_wanted(run.partition_number()));
    }

    /// Forgets the taken records if they belong to this partition.
    pub(super) fn forget_taken(&mut self, partition_number: u32) {
        self.in_progress.take_if(|run| run.partition_number() == partition_number);
    }
}
