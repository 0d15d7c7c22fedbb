//! Opens a segment log as a node does, from its checkpoint, and compares the result with a full read.

use rivven_cluster::driver::{Folder, Owner, ReadOnly, SegmentStorage, Storage as _, StorageError};
use rivven_cluster::node::Durable;
use rivven_cluster::partition::log::{Log, Stored};

/// Returns what a store has found at its checkpoint and after it, and with it all batches, which checkers need.
///
/// # Errors
///
/// The error of the full read, which also finds damage before the checkpoint.
///
/// # Panics
///
/// If the two differ.
pub(crate) fn with_batches<F: Folder>(
    resumed: Durable,
    folder: F,
    owner: &Owner,
) -> Result<Durable, StorageError> {
    let whole = SegmentStorage::open(ReadOnly(folder), owner, 0)?.recover()?;
    let (summaries, room) = (resumed.logs.stored(), resumed.logs.room());
    let extent = |log: &Stored| (log.partition, log.start, log.end, log.high_watermark, log.epochs.clone());
    let [found, expected] =
        [&summaries, &whole.logs.stored()].map(|all| Vec::from_iter(all.iter().map(extent)));
    assert_eq!(found, expected, "a start from the checkpoint finds other logs than a full read");
    assert!(
        resumed.entries == whole.entries,
        "a start from the checkpoint finds other entries than a full read"
    );
    assert!(
        resumed.logs.iter().all(|(_, log)| Log::batches(log).next().is_none()),
        "a start lists each batch"
    );
    Ok(Durable { logs: whole.logs.with_room(room).with_summaries(summaries), ..resumed })
}
