//! Opens a segment log as a node does, from its checkpoint, and compares the result with a full read.

use rivven_cluster::driver::{Folder, Owner, ReadOnly, SegmentStorage, Storage as _, StorageError};
use rivven_cluster::formation::FormationState;
use rivven_cluster::id::{Offset, PartitionId};
use rivven_cluster::node::Durable;
use rivven_cluster::partition::log::{Log, Logs, Stored};
use rivven_cluster::partition::replica::producers::Sequel;
use rivven_cluster::sorted_map::SortedMap;

/// The salt with which a store is opened only to be read. Its value does not matter.
pub(crate) const READ_ONLY_SALT: u64 = 0;

/// Adds all batches, which the checkers need, to the durable state of a start from the checkpoint.
///
/// # Errors
///
/// The error of the full read, which also finds damage before the checkpoint.
///
/// # Panics
///
/// If that state differs from the result of a full read.
pub(crate) fn with_batches<F: Folder>(
    resumed: Durable,
    folder: F,
    owner: &Owner,
) -> Result<Durable, StorageError> {
    let full_read = SegmentStorage::open(ReadOnly(folder), owner, READ_ONLY_SALT)?.recover()?;
    // A marker beside the log says that the store replaces a quarantined one. The full read does not look at it.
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
    if let Some((part, _)) = comparisons.into_iter().find(|(_, is_equal)| !is_equal) {
        panic!("a start from the checkpoint and a full read differ in the {part}");
    }
    Ok(with_batches_from_logs(resumed, &full_read.logs))
}

/// Checks that a start has found logs with the offsets and epochs of these batches.
pub(crate) fn has_extents(resumed: &Durable, full_logs: &Logs<()>) -> bool {
    let extent = |log: Stored| (log.partition, log.start, log.end, log.epochs);
    resumed.logs.stored().into_iter().map(extent).eq(full_logs.stored().into_iter().map(extent))
        && watermarks(&resumed.logs).eq(watermarks(full_logs))
}

fn watermarks<T>(logs: &Logs<T>) -> impl Iterator<Item = Offset> {
    logs.iter().map(|(_, log)| log.high_watermark())
}

/// Adds the batches in `full_logs` to the durable state of a start, which has only summaries of the logs.
///
/// # Panics
///
/// If the summaries do not match the batches.
pub(crate) fn with_batches_from_logs(mut resumed: Durable, full_logs: &Logs<()>) -> Durable {
    let extents = |logs: Vec<Stored>| {
        Vec::from_iter(
            logs.into_iter().map(|log| (log.partition, log.start..log.end, log.high_watermark, log.epochs)),
        )
    };
    assert!(
        has_extents(&resumed, full_logs),
        "a start finds {:?}, but the store has {:?}",
        extents(resumed.logs.stored()),
        extents(full_logs.stored())
    );
    for (partition, log) in full_logs.iter() {
        let resumed_log = resumed.logs.get_mut(partition).expect("it has a summary");
        assert!(Log::batches(resumed_log).next().is_none(), "a start lists each batch");
        for batch in log.batches() {
            resumed_log.place(batch.with(()));
        }
    }
    resumed
}

/// Checks that a start has found the last batch of each producer, by which the node detects a retry.
///
/// A summary has only the last few committed batches of a producer, so a truncation below the high watermark may leave none.
/// The partitions for which `may_lack_producers` holds are skipped.
///
/// # Panics
///
/// If such a batch is missing from any other partition.
pub(crate) fn check_producers(durable: &Durable, may_lack_producers: impl Fn(PartitionId) -> bool) {
    let logs = durable.logs.stored().into_iter().zip(durable.logs.iter());
    for (summary, (partition, log)) in logs.filter(|(summary, _)| !may_lack_producers(summary.partition)) {
        let mut last_by_producer = SortedMap::new();
        for batch in log.batches() {
            if batch.first >= log.start()
                && let Some(stamp) = batch.stamp
            {
                last_by_producer.insert(stamp.producer, (stamp, batch));
            }
        }
        for (stamp, batch) in last_by_producer.into_values() {
            let verdict_on_retry = summary.producers.judge(stamp, batch.count);
            let is_detected_as_retry =
                matches!(verdict_on_retry, Sequel::Repeats(original) if original.first == batch.first);
            assert!(
                is_detected_as_retry,
                "a start forgets the last batch of a producer in {partition}: {batch:?}"
            );
        }
    }
}
