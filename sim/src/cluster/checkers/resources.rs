//! (Ours) Queues, batches, steps and disks stay within their limits.
//!
//! The limits on disk usage are the documented formulas. The other limits are generous, so that they catch unbounded growth but
//! not a short peak.

use rivven_cluster::effort;
use rivven_cluster::knobs::Knob;
use rivven_cluster::node::WriteBatch;
use rivven_cluster::primitives::{saturating_u32, to_u64};

use super::{Rule, Verdict, violated};

/// Maximum number of outputs of one step. It allows for several hundred inputs that each cause a message to every peer.
const OUTPUTS_MAX: u64 = 100_000;
/// Maximum size of the Raft entries in one write batch: what a leader may hold uncommitted, and one more command.
const BATCH_BYTES_MAX: usize = 33 * 1024 * 1024;

/// Maximum work of one step, in units of [`effort::UNIT`]: about 20 ms.
const EFFORT_MAX: u64 = 200_000;

/// Bytes by which readers may keep a journal above its target size, unless the run lowers this with [`Knob::ReaderBytes`].
const READER_RETAINED_BYTES: usize = 16 * 1024 * 1024;

/// Deleted records may stay on disk up to the size of the retained records, plus this many segments.
const UNRECLAIMED_SEGMENTS: u64 = 3;
/// Lowest allowance for the active segment and the preallocated ones.
const PREALLOCATED_SEGMENTS_MIN: u64 = 9;
/// Segments that may be preallocated beyond those that the log has used between two snapshots.
const PREALLOCATED_SEGMENTS_MARGIN: u64 = 5;

/// The size of a data directory, and what the documented formula for it depends on, in bytes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogUsage {
    /// Size of the directory.
    pub(crate) directory_bytes: u64,
    /// Size of the records in all partitions.
    pub(crate) record_bytes: u64,
    /// Size of the state in a snapshot.
    pub(crate) state_bytes: u64,
    /// The snapshot threshold: the size of the Raft entries after which a snapshot is due.
    pub(crate) snapshot_bytes: u64,
    /// Size of a segment.
    pub(crate) segment_bytes: u64,
    /// The most segments that the log has used between two snapshots.
    pub(crate) segments_per_snapshot: u64,
}

impl LogUsage {
    /// Space that a record batch takes in addition to its records.
    pub(crate) const BATCH_OVERHEAD_BYTES: u64 = 64;
}

/// Checks the number of outputs that `node` returned at once.
pub(super) fn check_outputs(node: u64, output_count: u64) -> Verdict {
    if output_count <= OUTPUTS_MAX {
        return Ok(());
    }
    violated(Rule::Resources, format!("node {node} gave {output_count} outputs at once"))
}

/// Checks the work of one step of `node`.
pub(super) fn check_effort(node: u64, effort_units: u64) -> Verdict {
    if effort_units <= EFFORT_MAX {
        return Ok(());
    }
    let duration = effort::UNIT * saturating_u32(effort_units);
    violated(
        Rule::Resources,
        format!("one step of node {node} is work for {duration:?}, and stops its heartbeats"),
    )
}

/// Checks the bytes by which the journal of a disk-backed state machine exceeds its target size. `sent_bytes` is how much of its
/// state the node has sent to other nodes.
pub(super) fn check_journal(node: u64, excess_bytes: u64, sent_bytes: u64) -> Verdict {
    // A state transfer is a reader, too. It may retain the bytes that were sent, and as many again for the database row that
    // follows each chunk.
    let transfer_bytes = 2 * sent_bytes;
    let reader_bytes = to_u64(Knob::ReaderBytes.or(READER_RETAINED_BYTES));
    let limit_bytes = reader_bytes + transfer_bytes;
    if excess_bytes <= limit_bytes {
        return Ok(());
    }
    violated(
        Rule::Resources,
        format!(
            "the journal of node {node} is {excess_bytes} bytes too long, but readers may retain only {limit_bytes}"
        ),
    )
}

/// Checks a data directory against the bounds in the library's `storage/segments/reclamation.rs`.
pub(super) fn check_directory(node: u64, usage: LogUsage) -> Verdict {
    let LogUsage {
        directory_bytes,
        record_bytes,
        state_bytes,
        snapshot_bytes: snapshot_threshold_bytes,
        segment_bytes,
        segments_per_snapshot,
    } = usage;
    // The Raft log grows until a snapshot is due, or to twice the state if that is larger.
    let raft_log_bytes = snapshot_threshold_bytes.max(2 * state_bytes).next_multiple_of(segment_bytes);
    // Deleted records may take as much space as the retained ones.
    let unreclaimed_bytes = record_bytes + UNRECLAIMED_SEGMENTS * segment_bytes;
    // A simulated segment holds only a few writes, so up to half of it stays unused.
    let filled_segment_bytes = 2 * (record_bytes + unreclaimed_bytes + raft_log_bytes);
    let preallocated_segments =
        (segments_per_snapshot + PREALLOCATED_SEGMENTS_MARGIN).max(PREALLOCATED_SEGMENTS_MIN);
    let two_snapshots_bytes = 2 * state_bytes;
    let limit_bytes = filled_segment_bytes + preallocated_segments * segment_bytes + two_snapshots_bytes;
    if directory_bytes <= limit_bytes {
        return Ok(());
    }
    violated(
        Rule::Resources,
        format!("the data directory of node {node} may have {limit_bytes} bytes: {usage:?}"),
    )
}

/// Checks the size of a batch that `node` writes.
pub(super) fn check_batch(node: u64, batch: &WriteBatch) -> Verdict {
    let bytes: usize = batch.entries.iter().map(|entry| entry.length()).sum();
    if bytes <= BATCH_BYTES_MAX {
        return Ok(());
    }
    violated(Rule::Resources, format!("node {node} writes {bytes} bytes of entries at once"))
}

#[cfg(test)]
mod tests {
    use super::super::log_matching::tests::{batch, entry};
    use super::*;
    use bytes::Bytes;
    use rivven_cluster::raft::Content;

    #[test]
    fn resource_usage_above_its_bound_is_a_violation() {
        assert_eq!(check_outputs(1, 10), Ok(()));
        assert!(check_outputs(1, OUTPUTS_MAX + 1).is_err());
        assert_eq!(check_effort(1, EFFORT_MAX), Ok(()));
        assert!(check_effort(1, EFFORT_MAX + 1).is_err());
        assert!(check_journal(1, 17 << 20, 1 << 20).is_ok() && check_journal(1, 17 << 20, 0).is_err());
        let usage = LogUsage {
            directory_bytes: 2102,
            record_bytes: 100,
            state_bytes: 1,
            snapshot_bytes: 50,
            segment_bytes: 100,
            segments_per_snapshot: 4,
        };
        assert!(
            check_directory(1, usage).is_ok()
                && check_directory(1, LogUsage { directory_bytes: 2103, ..usage }).is_err()
        );
        let mut large = entry(2, 2, "");
        large.content = Content::Command(Bytes::from(vec![0; BATCH_BYTES_MAX + 1]));
        assert!(check_batch(1, &batch(vec![large])).is_err());
    }
}
