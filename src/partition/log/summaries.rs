//! Log summaries that are built from the changes to a log, without keeping its batches.
//!
//! A store that relocates batches finds them out of order during recovery. A log therefore consists of *runs* of
//! consecutive batches, each with its own summary. The runs are merged when the log is complete.
//!
//! A placeholder for lost records has no payload. It is a run of its own, so that recovered records can replace it.
//!
//! A summary is a [`Stored`]: the offsets of a log or a run, with indexes of its leader epochs, its producers, and its sizes and
//! timestamps (`chunks`). An [`Entry`] is a batch, and a [`What`] is an operation on a log.

use serde::{Deserialize, Serialize};

use super::change::What;
use super::entry::Entry;
use super::stored::Stored;
use crate::base::id::{Offset, PartitionId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::WallSeconds;

/// High watermark that marks no record as committed.
const UNKNOWN_HIGH_WATERMARK: Offset = Offset::new(0);

/// The runs of each log, by ascending offsets.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Summaries(SortedMap<PartitionId, Vec<Stored>>);

impl Summaries {
    /// Makes each summary the only run of its log.
    pub(super) fn from_whole_logs(summaries: Vec<Stored>) -> Summaries {
        Summaries(summaries.into_iter().map(|summary| (summary.partition, vec![summary])).collect())
    }

    /// Returns whether the size of each run is the sum of the sizes of its chunks.
    #[cfg(feature = "storage")]
    pub(crate) fn has_consistent_sizes(&self) -> bool {
        self.0.values().flatten().all(|run| run.chunks.is_size_consistent())
    }

    /// Adds a batch, unless a run contains it already.
    pub(crate) fn add_batch<T>(&mut self, partition: PartitionId, batch: &Entry<T>) {
        self.add_batch_with_watermark(partition, batch, UNKNOWN_HIGH_WATERMARK);
    }

    /// Adds a batch like [`add_batch`](Summaries::add_batch), and forgets the old batches of its producer that are below `high_watermark`.
    ///
    /// The caller supplies the high watermark because a run misses the commits from before it began.
    pub(crate) fn add_batch_with_watermark<T>(
        &mut self,
        partition: PartitionId,
        batch: &Entry<T>,
        high_watermark: Offset,
    ) {
        // A tombstone log lists deleted batches. It has no high watermark, because only committed batches are deleted.
        let is_tombstone_log = partition.tombstones_of().is_some();
        let committed_end = if is_tombstone_log { batch.end() } else { high_watermark };
        let runs = self.0.entry(partition).or_default();
        split_placeholder(runs, batch);
        let next_position = runs.partition_point(|run| run.start < batch.end());
        // Neither a new nor an existing placeholder may share its run.
        let can_merge =
            |previous_run: &Stored| !batch.is_placeholder() && to_placeholder(previous_run).is_none();
        let position = match runs[..next_position].last() {
            // The run contains the batch already.
            Some(previous_run) if batch.first < previous_run.end => return,
            // The batch extends the run.
            Some(previous_run) if batch.first == previous_run.end && can_merge(previous_run) => {
                next_position - 1
            }
            // The batch begins a new run.
            Some(_) | None => {
                runs.insert(next_position, Stored::new(partition, batch.first, UNKNOWN_HIGH_WATERMARK));
                next_position
            }
        };
        runs[position].push(batch);
        if let Some(producer_sequence) = batch.stamp {
            runs[position].producers.keep_recent_batches(producer_sequence.producer, committed_end);
        }
    }

    /// Applies a change other than an append.
    pub(crate) fn apply_change(&mut self, partition: PartitionId, operation: &What) {
        let Some(runs) = self.0.get_mut(&partition) else { return };
        match *operation {
            What::Append(_) => {}
            // A restart discards all batches, and begins an empty log at a new offset.
            What::Restart(_) | What::Remove => {
                self.0.remove(&partition);
            }
            What::Committed(high_watermark) => {
                for run in runs.iter_mut() {
                    run.producers.on_commit(run.high_watermark..high_watermark);
                    run.high_watermark = high_watermark;
                }
            }
            What::Truncate(end) => {
                runs.retain(|run| run.start < end);
                if let Some(last_run) = runs.last_mut()
                    && end < last_run.end
                {
                    last_run.end = end;
                    last_run.high_watermark = last_run.high_watermark.min(end);
                    last_run.epochs.truncate(end);
                    last_run.producers.truncate(end);
                    last_run.chunks.truncate(end);
                }
            }
            What::Trim(start) => {
                runs.retain(|run| start < run.end);
                if let Some(first_run) = runs.first_mut()
                    && first_run.start < start
                {
                    first_run.start = start;
                    first_run.epochs.trim(start);
                    first_run.producers.forget_before(start);
                    first_run.chunks.trim(start);
                }
            }
        }
    }

    /// Merges all runs of a partition into `summary`, which must be the summary of its empty log.
    pub(crate) fn merge_runs_into(&self, summary: &mut Stored) {
        let Some(runs) = self.0.get(&summary.partition) else { return };
        for run in runs {
            summary.end = run.end;
            for (epoch, first_offset) in run.epochs.iter() {
                summary.epochs.begin(epoch, first_offset.max(summary.start));
            }
            summary.producers.extend(&run.producers, summary.high_watermark);
            summary.chunks.extend(&run.chunks);
        }
    }
}

/// If a batch overlaps a placeholder, replaces the placeholder with its parts before and after the batch.
fn split_placeholder<T>(runs: &mut Vec<Stored>, batch: &Entry<T>) {
    let position = runs.partition_point(|run| run.end <= batch.first);
    let Some(run) = runs.get(position) else { return };
    if run.start >= batch.end() {
        return;
    }
    let Some(placeholder) = to_placeholder(run) else { return };
    let partition = run.partition;
    let to_run = |remainder: Entry<()>| {
        let mut new_run = Stored::new(partition, remainder.first, UNKNOWN_HIGH_WATERMARK);
        new_run.push(&remainder);
        new_run
    };
    runs.splice(position..=position, placeholder.remainders_around(batch).map(to_run));
}

/// Returns the run as a placeholder for lost records, or `None` if it has real batches.
fn to_placeholder(run: &Stored) -> Option<Entry<()>> {
    let has_payload = run.chunks.bytes() > 0;
    // The last timestamp keeps its default until a batch with a known time is added. The time of a placeholder is unknown.
    let has_timestamp = run.chunks.last_timestamp() != WallSeconds::default();
    if has_payload || has_timestamp {
        return None;
    }
    // A placeholder is a single batch, so it has one epoch.
    if run.epochs.iter().count() != 1 {
        return None;
    }
    let (epoch, _) = run.epochs.iter().next()?;
    let count = u32::try_from(run.end.value() - run.start.value()).ok()?;
    let time = WallSeconds::UNKNOWN;
    Some(Entry { first: run.start, epoch, count, stamp: None, time, length: 0, records: () })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::{LeaderEpoch, ProducerId, TopicId};
    use crate::partition::replica::io::Stamp;

    fn partition() -> PartitionId {
        PartitionId { topic: TopicId::new(1), number: 0 }
    }

    /// Returns a summary of batches of one record each, all from the same producer.
    fn with_batches(id: PartitionId, count: u64) -> Summaries {
        let mut summaries = Summaries::default();
        for sequence in 0..count {
            let producer_sequence = Some(Stamp { producer: ProducerId::new(7), sequence });
            let first = Offset::new(sequence);
            let epoch = LeaderEpoch::new(1);
            let time = WallSeconds(1);
            summaries.add_batch(
                id,
                &Entry { first, epoch, count: 1, stamp: producer_sequence, time, length: 100, records: () },
            );
        }
        summaries
    }

    fn sequences(summaries: &Summaries, id: PartitionId) -> Vec<u64> {
        let run = &summaries.0[&id][0];
        run.producers.batches_within(run.start..run.end).iter().map(|(_, written)| written.sequence).collect()
    }

    #[test]
    fn last_batch_is_remembered_after_any_truncation() {
        for end in 3..20 {
            let mut summaries = with_batches(partition(), 20);
            summaries.apply_change(partition(), &What::Committed(Offset::new(3)));
            summaries.apply_change(partition(), &What::Truncate(Offset::new(end)));
            assert_eq!(sequences(&summaries, partition()).last(), Some(&(end - 1)));
        }
    }

    #[test]
    fn batches_of_a_producer_are_bounded() {
        let mut summaries = with_batches(partition(), 2000);
        assert_eq!(sequences(&summaries, partition()).len(), 1025);
        summaries.apply_change(partition(), &What::Committed(Offset::new(2000)));
        assert_eq!(sequences(&summaries, partition()).len(), 5);
        let tombstones = partition().tombstone_log_id();
        assert_eq!(sequences(&with_batches(tombstones, 20), tombstones).len(), 5);
    }
}
