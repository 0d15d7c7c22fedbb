//! The checkpoint: the cached result of replaying a prefix of the segments, so that startup reads only the rest.
//!
//! ```text
//!   checkpoint:   XXH3-64 of the rest, seeded with the format 8 │ a `Replay`
//! ```
//!
//! The checkpoint holds nothing that the segments lack, and is valid only if the next segment continues after its last
//! record. A checkpoint that is missing, damaged, stale or in another format is ignored. It therefore need not be
//! durable, and versions without checkpoints can use the same directory.
//!
//! A background job advances it by replaying the newly filled segments. No write waits for that job.
//!
//! The job runs each time that the log has grown by two segments or by eight times the size of the checkpoint,
//! whichever is more.

use std::io;
use std::sync::mpsc::{self, TryRecvError};

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::content::{LoadedSegment, read_file};
use super::current::SegmentInfo;
use super::folder::DynFolder;
use super::gap::Gap;
use super::replay::{Replay, Successor};
use crate::base::codec;
use crate::base::primitives::to_usize;
use crate::storage::folder::Bytes as FileBytes;

pub(super) const FILE_NAME: &str = "checkpoint";
const TEMPORARY_NAME: &str = "checkpoint.new";
/// Format of the file. Raise it when a type inside of `Replay` changes.
const FORMAT: u64 = 1;
const CHECKSUM_BYTES: usize = 8;
/// Minimum number of segments between two checkpoints.
pub(super) const INTERVAL_SEGMENTS_MIN: u64 = 2;
/// Minimum ratio of the bytes of segments between two checkpoints to those of a checkpoint.
const SEGMENT_BYTES_PER_CHECKPOINT_BYTE: u64 = 8;
/// Maximum number of intervals that one job replays, because a store that is closed waits for it.
const INTERVALS_PER_JOB: u64 = 16;

/// Reads the checkpoint, if it belongs to a log that consists of the segments `segment_numbers`.
pub(super) fn load(folder: &dyn DynFolder, owner_hash: u64, segment_numbers: &[u64]) -> Option<Replay> {
    let bytes = read_file(folder, FILE_NAME, FileBytes::read).ok()?;
    let (checksum, body) = bytes.split_first_chunk()?;
    if u64::from_le_bytes(*checksum) != xxh3_64_with_seed(body, FORMAT) {
        return None;
    }
    let mut replay: Replay = codec::decode_state(body).ok()?;
    if !replay.summaries.has_consistent_sizes() || !replay.index.is_consistent() {
        return None;
    }
    replay.trim_summaries();
    let first_number = *segment_numbers.first()?;
    let last_segment = *replay.full_segments.back()?;
    while let Some(released_segment) =
        replay.full_segments.pop_front_if(|segment| segment.number < first_number)
    {
        replay.required_snapshot_index = replay.required_snapshot_index.max(released_segment.highest_index);
    }
    let expected_segments: Vec<u64> =
        replay.full_segments.iter().map(|segment| segment.number).chain([last_segment.number + 1]).collect();
    if !segment_numbers.starts_with(&expected_segments) {
        return None;
    }
    let is_continued = match Successor::after(folder, last_segment.number, owner_hash)? {
        Successor::Record(first_record) => replay.continues_with(first_record.header),
        Successor::Gap(gap) => gap.previous_end == last_segment.end,
    };
    is_continued.then_some(replay)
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
    u64::try_from(bytes.len()).ok()
}

/// Replays up to `segments_max` of the `full_segments` after the checkpoint, and saves the result. Returns its length in bytes.
///
/// It gives up if a segment is released meanwhile, or has damage outside of payloads.
fn advance(
    folder: &dyn DynFolder,
    owner_hash: u64,
    full_segments: &[SegmentInfo],
    segments_max: u64,
) -> Option<u64> {
    let segment_numbers: Vec<u64> = full_segments.iter().map(|segment| segment.number).collect();
    let mut replay = load(folder, owner_hash, &segment_numbers).unwrap_or_default();
    for (replayed_count, expected_segment) in
        full_segments.iter().skip(replay.full_segments.len()).enumerate()
    {
        let number = expected_segment.number;
        // Only the last record ties a checkpoint to its log, so it cannot end with a gap.
        if replayed_count >= to_usize(segments_max) && replay.knows_last_record() {
            break;
        }
        if expected_segment.is_gap() {
            let Ok(Some(gap)) = Gap::load(folder, number, owner_hash) else { return None };
            replay.apply_gap(number, &gap);
            continue;
        }
        let mut loaded_segment =
            LoadedSegment::load_with_bad_blocks_zeroed(folder, number, owner_hash).ok()?;
        let replayed_segment = replay
            .replay_segment(&mut loaded_segment, || Successor::after(folder, number, owner_hash))
            .ok()?
            .info;
        if replayed_segment.end != expected_segment.end {
            return None;
        }
        replay.full_segments.push_back(replayed_segment);
        replay.entries.clear();
    }
    if !replay.knows_last_record() {
        return None;
    }
    save(folder, &replay)
}

/// Runs the jobs that bring the checkpoint forward, one at a time.
pub(super) struct Checkpointer {
    folder: Box<dyn DynFolder>,
    /// Receives the length of the checkpoint when the running job has released the directory.
    job_result: Option<mpsc::Receiver<Option<u64>>>,
    /// Number of the segment that was the current one when the last job began.
    last_job_segment: u64,
    /// Length of the last checkpoint, in bytes.
    checkpoint_bytes: u64,
}

impl Checkpointer {
    pub(super) fn new(folder: Box<dyn DynFolder>, segment: u64) -> Checkpointer {
        Checkpointer { folder, job_result: None, last_job_segment: segment, checkpoint_bytes: 0 }
    }

    /// Starts a job if the previous job has ended, and enough segments were filled since it began.
    pub(super) fn start_if_due(&mut self, owner_hash: u64, full_segments: &[SegmentInfo]) {
        match self.job_result.as_ref().map(mpsc::Receiver::try_recv) {
            Some(Err(TryRecvError::Empty)) => return,
            Some(Ok(Some(length))) => self.checkpoint_bytes = length,
            Some(Ok(None) | Err(TryRecvError::Disconnected)) | None => {}
        }
        self.job_result = None;
        let Some(last_segment) = full_segments.last() else { return };
        if last_segment.is_gap() {
            return;
        }
        let interval_segments = INTERVAL_SEGMENTS_MIN
            .max(self.checkpoint_bytes * SEGMENT_BYTES_PER_CHECKPOINT_BYTE / last_segment.length);
        if last_segment.number + 1 < self.last_job_segment + interval_segments {
            return;
        }
        let (sender, job) = mpsc::channel();
        self.job_result = Some(job);
        self.last_job_segment = last_segment.number + 1;
        let folder = self.folder.share();
        let full_segments = full_segments.to_vec();
        self.folder.run(Box::new(move || {
            let length = advance(&*folder, owner_hash, &full_segments, interval_segments * INTERVALS_PER_JOB);
            drop(folder);
            let _ = sender.send(length);
        }));
    }
}

/// Releases the directory, so that it can be opened again at once.
impl Drop for Checkpointer {
    fn drop(&mut self) {
        if let Some(job) = self.job_result.take() {
            self.folder.wait_for_jobs();
            let _ = job.recv();
        }
    }
}
