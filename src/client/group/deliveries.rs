//! The records of a group member on their way to the application, which takes and finishes them in batches.
//!
//! ```text
//!   reader ── push ──► ready ── take ──► in progress ── finish ──► position to commit
//!                        ▲                    │
//!                        └───── put back ─────┘   the rest of a partly finished batch
//! ```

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

/// The result of [`Deliveries::take`].
pub(super) struct TakenBatch {
    pub(super) batch: GroupRecords,
    /// Whether the partition's reader was waiting for these records to be taken, and may now read more.
    pub(super) may_reader_continue: bool,
}

/// Records that were read and are not processed yet.
#[derive(Clone, Debug, Default)]
pub(super) struct Deliveries {
    /// Records that wait for the application. Partitions take turns.
    ready: VecDeque<RecordRun>,
    /// The *taken records*: those of the application's current batch that are not finished yet.
    in_progress: Option<RecordRun>,
    /// Whether the application has finished or committed only a part of `in_progress`. It then gets the rest again.
    is_partly_finished: bool,
}

/// Consecutive records of one partition.
#[derive(Clone, Debug)]
struct RecordRun {
    records: VecDeque<Consumed>,
    /// Position after the last record.
    end_position: RecordPosition,
    /// Fencing token under which the records were read.
    token: LogIndex,
    /// Whether the application has taken these records before. If not, the partition's reader waits until it does.
    was_taken: bool,
}

impl RecordRun {
    fn partition_number(&self) -> u32 {
        self.end_position.partition().number
    }

    /// Returns the position before the first record, or the end position if no record is left.
    fn start_position(&self) -> RecordPosition {
        match self.records.front() {
            Some(first_record) => self.end_position.before(first_record.offset),
            None => self.end_position.clone(),
        }
    }
}

impl Deliveries {
    pub(super) fn push(&mut self, batch: GroupRecords) {
        let GroupRecords { records, position, token } = batch;
        self.ready.push_back(RecordRun {
            records: records.into(),
            end_position: position,
            token,
            was_taken: false,
        });
    }

    /// Queues the rest of a partly finished batch before all other records. Drops it unless its partition number `is_wanted`.
    pub(super) fn put_back(&mut self, is_wanted: impl Fn(u32) -> bool) {
        if self.is_partly_finished
            && let Some(unfinished_run) = self.in_progress.take()
            && !unfinished_run.records.is_empty()
            && is_wanted(unfinished_run.partition_number())
        {
            self.ready.push_front(unfinished_run);
        }
    }

    /// Takes the next batch, of at most `records_max` records. A limit of 0 counts as 1.
    ///
    /// Returns `None` if no records are ready, or if the previous batch is still in progress.
    pub(super) fn take(&mut self, records_max: usize) -> Option<TakenBatch> {
        if self.in_progress.is_some() {
            return None;
        }
        let mut run = self.ready.pop_front()?;
        let taken_count = run.records.len().min(records_max.max(1));
        let records: Vec<Consumed> = run.records.drain(..taken_count).collect();
        // The batch ends where the rest of the run starts.
        let end_position = run.start_position();
        let token = run.token;
        let may_reader_continue = !run.was_taken && run.records.is_empty();
        if !run.records.is_empty() {
            // A run that was put back stays ahead of all other partitions.
            if run.was_taken {
                self.ready.push_front(run);
            } else {
                self.ready.push_back(run);
            }
        }
        self.in_progress = Some(RecordRun {
            records: records.clone().into(),
            end_position: end_position.clone(),
            token,
            was_taken: true,
        });
        self.is_partly_finished = false;
        Some(TakenBatch {
            batch: GroupRecords { records, position: end_position, token },
            may_reader_continue,
        })
    }

    /// Returns the position after the taken records.
    pub(super) fn in_progress_end_position(&self) -> Option<&RecordPosition> {
        self.in_progress.as_ref().map(|run| &run.end_position)
    }

    /// Returns the number of the partition on whose records the application is still working.
    pub(super) fn busy_partition(&self) -> Option<u32> {
        let run = self.in_progress.as_ref()?;
        // A batch that is finished in parts remains in `in_progress` even without records, until `put_back` removes it.
        let is_last_part_finished = self.is_partly_finished && run.records.is_empty();
        if is_last_part_finished { None } else { Some(run.partition_number()) }
    }

    pub(super) fn has_ready_records(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Marks the taken records as partly finished. Returns the position before the record at `offset`, or before the first
    /// unfinished record if that is later.
    pub(super) fn mark_partly_finished(&mut self, offset: Offset) -> Option<RecordPosition> {
        let run = self.in_progress.as_ref()?;
        self.is_partly_finished = true;
        let first_unfinished_offset = run.start_position().offset();
        Some(run.end_position.before(offset.max(first_unfinished_offset)))
    }

    /// Drops the taken records that precede `position`, even if they were put back since. Returns whether it has dropped any.
    pub(super) fn drop_taken_before(&mut self, position: &RecordPosition) -> bool {
        let run = if let Some(run) = &mut self.in_progress {
            run
        } else if let Some(run) = self.ready.front_mut()
            && run.was_taken
        {
            run
        } else {
            return false;
        };
        if run.partition_number() != position.partition().number {
            return false;
        }
        let dropped_count = run.records.partition_point(|record| record.offset < position.offset());
        run.records.drain(..dropped_count);
        // A run that was put back may be empty now.
        self.ready.pop_front_if(|front_run| front_run.records.is_empty());
        dropped_count > 0
    }

    /// Marks the taken records as finished. Returns the position after them, unless all of them were finished or committed before.
    pub(super) fn finish_taken(&mut self) -> Option<RecordPosition> {
        let run = self.in_progress.take()?;
        if run.records.is_empty() { None } else { Some(run.end_position) }
    }

    /// Drops the waiting records of the partitions that are not wanted.
    pub(super) fn retain_ready_records(&mut self, is_wanted: impl Fn(u32) -> bool) {
        self.ready.retain(|run| is_wanted(run.partition_number()));
    }

    /// Drops all waiting records.
    pub(super) fn clear_ready_records(&mut self) {
        self.ready.clear();
    }

    /// Forgets the taken records if they belong to this partition.
    pub(super) fn forget_in_progress(&mut self, partition_number: u32) {
        if let Some(run) = &self.in_progress
            && run.partition_number() == partition_number
        {
            self.in_progress = None;
        }
    }
}
