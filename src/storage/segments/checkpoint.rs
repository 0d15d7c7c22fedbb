//! The checkpoint: the cached result of replaying a prefix of the segments, so that startup reads only the rest.
//!
//! ```text
//!   checkpoint:   checksum (8 bytes: XXH3-64 of the body, seeded with `FORMAT`) │ body: an encoded `Replay`
//! ```
//!
//! The checkpoint holds nothing that the segments lack, and is valid only if the next segment continues after its last
//! record. A checkpoint that is missing, damaged, stale or in another format is ignored. It therefore need not be
//! durable, and versions without checkpoints can use the same directory.
//!
//! A background job advances the checkpoint by replaying the newly filled segments. No write waits for that job. It runs once per
//! *interval*: each time that the log has grown by two segments or by eight times the size of the checkpoint, whichever is more.
//!
//! A segment is *released* when it leaves the start of the log. A [`Gap`] stands in for a damaged segment that was removed from
//! the middle. The `owner_hash` identifies this node and its cluster in the header of each segment.

use std::io;
use std::sync::mpsc::{self, TryRecvError};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::content::{LoadedSegment, read_file};
use super::current::SegmentInfo;
use super::folder::DynFolder;
use super::gap::Gap;
use super::replay::{Replay, Successor};
use crate::base::codec;
use crate::base::primitives::{to_u64, to_usize};
use crate::storage::folder::Bytes as FileBytes;

pub(super) const FILE_NAME: &str = "checkpoint";
const TEMPORARY_NAME: &str = "checkpoint.new";
/// Format of the file. Raise it when a type inside of `Replay` changes.
const FORMAT: u64 = 1;
const CHECKSUM_BYTES: usize = 8;
/// Minimum number of segments between two checkpoints.
pub(super) const INTERVAL_SEGMENTS_MIN: u64 = 2;
/// The log must grow by this multiple of a checkpoint's size before the next one, which bounds the write amplification.
const SEGMENT_BYTES_PER_CHECKPOINT_BYTE: u64 = 8;
/// Maximum number of checkpoint intervals that one job replays, because closing the store waits for the job.
const INTERVALS_PER_JOB_MAX: u64 = 16;

/// Reads the checkpoint, if it belongs to a log that consists of the segments `segment_numbers`.
pub(super) fn load(folder: &dyn DynFolder, owner_hash: u64, segment_numbers: &[u64]) -> Option<Replay> {
    let mut replay = read_and_verify(folder)?;
    let oldest_number = *segment_numbers.first()?;
    let last_covered_segment = *replay.full_segments.back()?;

    // Segments may have been released since the checkpoint. The snapshot must then cover their highest Raft index.
    while let Some(released_segment) =
        replay.full_segments.pop_front_if(|segment| segment.number < oldest_number)
    {
        replay.required_snapshot_index = replay.required_snapshot_index.max(released_segment.highest_index);
    }

    // The log must begin with the remaining covered segments, and the next segment must continue the last of them.
    let mut expected_numbers: Vec<u64> = replay.full_segments.iter().map(|segment| segment.number).collect();
    expected_numbers.push(last_covered_segment.number + 1);
    if !segment_numbers.starts_with(&expected_numbers) {
        return None;
    }
    let is_continued = match Successor::read_after(folder, last_covered_segment.number, owner_hash)? {
        Successor::Record(first_record) => replay.is_continued_by(first_record.header),
        // A gap records the byte offset at which the records of the previous segment end.
        Successor::Gap(gap) => gap.previous_end == last_covered_segment.end,
    };
    is_continued.then_some(replay)
}

/// Reads the checkpoint file. Returns `None` if it is missing, damaged, inconsistent or in another format.
fn read_and_verify(folder: &dyn DynFolder) -> Option<Replay> {
    // With this read function, a bad block is an error.
    let bytes = read_file(folder, FILE_NAME, FileBytes::read).ok()?;
    let (checksum, body) = bytes.split_first_chunk::<CHECKSUM_BYTES>()?;
    if u64::from_le_bytes(*checksum) != xxh3_64_with_seed(body, FORMAT) {
        return None;
    }
    let mut replay: Replay = codec::decode_state(body).ok()?;
    if !replay.summaries.has_consistent_sizes() || !replay.index.is_consistent() {
        return None;
    }
    // The per-partition summaries in a checkpoint of version 0.1.3 may include trimmed records.
    replay.trim_summaries();
    Some(replay)
}

/// Replaces the checkpoint. Returns its length in bytes, or `None` if it cannot be written.
pub(super) fn save(folder: &dyn DynFolder, replay: &Replay) -> Option<u64> {
    let mut bytes = vec![0; CHECKSUM_BYTES];
    codec::encode_into(replay, &mut bytes);
    let checksum = xxh3_64_with_seed(&bytes[CHECKSUM_BYTES..], FORMAT);
    bytes[..CHECKSUM_BYTES].copy_from_slice(&checksum.to_le_bytes());
    let write = || -> io::Result<()> {
        let mut file = folder.create(TEMPORARY_NAME)?;
        file.write(0, &bytes)?;
        file.sync()?;
        folder.rename(TEMPORARY_NAME, FILE_NAME)
    };
    if let Err(error) = write() {
        tracing::debug!(%error, "cannot write a checkpoint");
        let _ = folder.remove(TEMPORARY_NAME);
        return None;
    }
    Some(to_u64(bytes.len()))
}

/// Replays up to `segments_max` of the `full_segments` that the checkpoint does not cover yet, and saves a new checkpoint.
///
/// Returns its length in bytes, or `None` if a segment is released meanwhile, or has damage outside of payloads.
fn advance(
    folder: &dyn DynFolder,
    owner_hash: u64,
    full_segments: &[SegmentInfo],
    segments_max: u64,
) -> Option<u64> {
    let segment_numbers: Vec<u64> = full_segments.iter().map(|segment| segment.number).collect();
    // Without a valid checkpoint, the replay begins at the first segment.
    let mut replay = load(folder, owner_hash, &segment_numbers).unwrap_or_default();
    let uncovered_segments = full_segments.iter().skip(replay.full_segments.len());
    for (replayed_count, expected_segment) in uncovered_segments.enumerate() {
        let number = expected_segment.number;
        // A checkpoint is tied to its log by its last record, which is unknown after a gap. So a gap extends the limit.
        if replayed_count >= to_usize(segments_max) && replay.knows_last_record() {
            break;
        }
        if expected_segment.is_replaced_by_gap() {
            let Ok(Some(gap)) = Gap::load(folder, number, owner_hash) else { return None };
            replay.apply_gap(number, &gap);
            continue;
        }
        let mut loaded_segment =
            LoadedSegment::load_with_bad_blocks_zeroed(folder, number, owner_hash).ok()?;
        let read_successor = || Successor::read_after(folder, number, owner_hash);
        let replayed_segment = replay.replay_segment(&mut loaded_segment, read_successor).ok()?.info;
        let has_stopped_at_damage = replayed_segment.end != expected_segment.end;
        if has_stopped_at_damage {
            return None;
        }
        replay.full_segments.push_back(replayed_segment);
        // A checkpoint has no Raft entries, so they need not stay in memory.
        replay.entries.clear();
    }
    if !replay.knows_last_record() {
        return None;
    }
    save(folder, &replay)
}

/// Runs the background jobs that advance the checkpoint, one at a time.
pub(super) struct Checkpointer {
    folder: Box<dyn DynFolder>,
    /// Receives the result of the running job, if there is one.
    running_job: Option<JobResultReceiver>,
    /// Number of the segment that was the current one when the last job began.
    segment_at_last_job: u64,
    /// Length of the last checkpoint that a job has saved, or 0 before the first one.
    last_checkpoint_bytes: u64,
}

/// Receives the length of the checkpoint that a job has saved, or `None` if it has saved none.
type JobResultReceiver = mpsc::Receiver<Option<u64>>;

impl Checkpointer {
    pub(super) fn new(folder: Box<dyn DynFolder>, current_segment: u64) -> Checkpointer {
        Checkpointer {
            folder,
            running_job: None,
            segment_at_last_job: current_segment,
            last_checkpoint_bytes: 0,
        }
    }

    /// Starts a job if the previous job has ended, and enough segments were filled since it began.
    pub(super) fn start_if_due(&mut self, owner_hash: u64, full_segments: &[SegmentInfo]) {
        if let Some(running_job) = &self.running_job {
            match running_job.try_recv() {
                Err(TryRecvError::Empty) => return,
                Ok(Some(checkpoint_bytes)) => self.last_checkpoint_bytes = checkpoint_bytes,
                // The job has saved no checkpoint, or could not be started.
                Ok(None) | Err(TryRecvError::Disconnected) => {}
            }
        }
        self.running_job = None;
        let Some(last_segment) = full_segments.last() else { return };
        // A checkpoint cannot end with a gap.
        if last_segment.is_replaced_by_gap() {
            return;
        }
        let interval_bytes = self.last_checkpoint_bytes * SEGMENT_BYTES_PER_CHECKPOINT_BYTE;
        let segment_bytes = last_segment.length;
        let interval_segments = (interval_bytes / segment_bytes).max(INTERVAL_SEGMENTS_MIN);
        let current_segment = last_segment.number + 1;
        if current_segment < self.segment_at_last_job + interval_segments {
            return;
        }
        let (sender, receiver) = mpsc::channel();
        self.running_job = Some(receiver);
        self.segment_at_last_job = current_segment;
        let segments_max = interval_segments * INTERVALS_PER_JOB_MAX;
        // The job runs on another thread, with its own handle to the directory.
        let folder = self.folder.clone_handle();
        let full_segments = full_segments.to_vec();
        self.folder.run_in_background(Box::new(move || {
            let checkpoint_bytes = advance(&*folder, owner_hash, &full_segments, segments_max);
            // The handle keeps the directory locked, so it is dropped before the job reports its end.
            drop(folder);
            let _ = sender.send(checkpoint_bytes);
        }));
    }
}

/// Waits for the running job, which holds the lock of the directory, so that the store can be opened again at once.
impl Drop for Checkpointer {
    fn drop(&mut self) {
        if let Some(running_job) = self.running_job.take() {
            self.folder.wait_for_jobs();
            let _ = running_job.recv();
        }
    }
}
