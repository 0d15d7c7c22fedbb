//! Compares the two ways to open a segment log.
//!
//! A node *resumes* from the checkpoint, which yields only a summary of each partition log. A *full read* scans all
//! segments, and also lists each record batch.

use rivven_cluster::driver::{Folder, Owner, ReadOnly, SegmentStorage, Storage as _, StorageError};
use rivven_cluster::formation::FormationState;
use rivven_cluster::id::{Offset, PartitionId};
use rivven_cluster::node::Durable;
use rivven_cluster::partition::log::{Log, Logs, Stored as LogSummary};
use rivven_cluster::partition::replica::producers::Sequel as SequenceCheck;
use rivven_cluster::sorted_map::SortedMap;

/// The checksum salt with which a store is opened only to be read. Its value does not matter.
pub(crate) const READ_ONLY_SALT: u64 = 0;

/// Adds the record batches that a full read of `folder` finds to the `resumed` state. The checkers need them.
///
/// # Errors
///
/// The error of the full read, which also finds damage before the checkpoint.
///
/// # Panics
///
/// If `resumed` differs from the result of a full read.
pub(crate) fn with_batches_from_full_read<F: Folder>(
    resumed: Durable,
    folder: F,
    owner: &Owner,
) -> Result<Durable, StorageError> {
    let full_read = SegmentStorage::open(ReadOnly(folder), owner, READ_ONLY_SALT)?.recover()?;
    // `standing` is the formation state. A store that replaces a quarantined one resumes as `Damaged`, because of a
    // marker file that the full read ignores.
    let has_quarantine_marker =
        resumed.standing == FormationState::Damaged && full_read.standing == FormationState::Fresh;
    let comparisons = [
        ("boot number", resumed.boot == full_read.boot),
        ("formation state", resumed.standing == full_read.standing || has_quarantine_marker),
        ("snapshot", resumed.snapshot == full_read.snapshot),
        ("entries", resumed.entries == full_read.entries),
        ("high watermarks", watermarks(&resumed.logs).eq(watermarks(&full_read.logs))),
        ("hard state", resumed.hard_state == full_read.hard_state),
    ];
    for (part, is_equal) in comparisons {
        assert!(is_equal, "a start from the checkpoint and a full read differ in the {part}");
    }
    Ok(with_batches_from_logs(resumed, &full_read.logs))
}

/// Returns whether the logs in `resumed` have the same offsets, leader epochs and high watermarks as `full_logs`.
pub(crate) fn has_same_log_summaries(resumed: &Durable, full_logs: &Logs<()>) -> bool {
    // `Logs::stored` returns the summary of each log.
    let compared_fields =
        |summary: LogSummary| (summary.partition, summary.start, summary.end, summary.epochs);
    let resumed_summaries = resumed.logs.stored().into_iter().map(compared_fields);
    let full_summaries = full_logs.stored().into_iter().map(compared_fields);
    resumed_summaries.eq(full_summaries) && watermarks(&resumed.logs).eq(watermarks(full_logs))
}

fn watermarks<T>(logs: &Logs<T>) -> impl Iterator<Item = Offset> {
    logs.iter().map(|(_, log)| log.high_watermark())
}

/// Adds the batches in `full_logs` to the `resumed` state. In a `Logs<()>`, batches have no records.
///
/// # Panics
///
/// If the summaries do not match the batches.
pub(crate) fn with_batches_from_logs(mut resumed: Durable, full_logs: &Logs<()>) -> Durable {
    let describe = |logs: &Logs<()>| {
        let shown_fields = |summary: LogSummary| {
            (summary.partition, summary.start..summary.end, summary.high_watermark, summary.epochs)
        };
        Vec::from_iter(logs.stored().into_iter().map(shown_fields))
    };
    assert!(
        has_same_log_summaries(&resumed, full_logs),
        "a start finds {:?}, but the store has {:?}",
        describe(&resumed.logs),
        describe(full_logs)
    );
    for (partition, log) in full_logs.iter() {
        let resumed_log = resumed.logs.get_mut(partition).expect("it has a summary");
        let is_summary_only = Log::batches(resumed_log).next().is_none();
        assert!(is_summary_only, "a start lists each batch");
        for batch in log.batches() {
            // `with` copies the header of the batch, and `place` inserts the copy at its offset.
            let batch_without_records = batch.with(());
            resumed_log.place(batch_without_records);
        }
    }
    resumed
}

/// Checks that the summaries in `durable` have the last batch of each producer, by which the node detects a retry.
///
/// A summary has only the last few committed batches of a producer, so a truncation below the high watermark may leave none.
/// The partitions for which `may_lack_producers` holds are skipped.
///
/// # Panics
///
/// If such a batch is missing from any other partition.
pub(crate) fn check_producers(durable: &Durable, may_lack_producers: impl Fn(PartitionId) -> bool) {
    let summaries = durable.logs.stored();
    for (summary, (partition, log)) in summaries.into_iter().zip(durable.logs.iter()) {
        if may_lack_producers(summary.partition) {
            continue;
        }
        // The `stamp` of a batch is its producer ID and sequence number, and `first` is its base offset.
        let mut last_by_producer = SortedMap::new();
        for batch in log.batches() {
            if batch.first >= log.start()
                && let Some(stamp) = batch.stamp
            {
                last_by_producer.insert(stamp.producer, (stamp, batch));
            }
        }
        for (stamp, batch) in last_by_producer.into_values() {
            // A retry of the batch must be recognized as a duplicate.
            let sequence_check = summary.producers.judge(stamp, batch.count);
            let is_detected_as_retry =
                matches!(sequence_check, SequenceCheck::Repeats(original) if original.first == batch.first);
            assert!(
                is_detected_as_retry,
                "a start forgets the last batch of a producer in {partition}: {batch:?}"
            );
        }
    }
}
