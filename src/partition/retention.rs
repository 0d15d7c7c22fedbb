//! Time-based and size-based retention of partition logs.
//!
//! ```text
//!   log      │ 60 s ago │ 40 s ago │ 20 s ago │ now │     kept: 30 seconds
//!   chunks   └─ dropped ┴─ dropped ┴─ kept ───┴ kept┘
//! ```
//!
//! The leader deletes committed records from the start of the log when they are older than the topic's retention time,
//! or when the log exceeds the topic's retention size. Followers learn the new start offset from the leader.
//!
//! Exact retention would have to track the timestamp and size of every batch. Instead, batches are grouped into
//! [`Chunks`], each of which covers a small fraction of the log's size and time span. A chunk is deleted as a whole, so
//! records may be kept slightly longer than configured, but never shorter.
//!
//! # Incorrect clocks
//!
//! A clock that is briefly wrong must not expire a topic, so a batch of unknown age never expires by its timestamp. An
//! uncommitted batch counts as just written, regardless of its timestamp. A leader that does not know the time writes
//! batches without a timestamp, and they inherit the timestamp of the next batch. Independently of the wall clock, a
//! batch expires once this process has held it for the retention time.
//!
//! A wrong clock must not prevent expiry either. If a timestamp is far below an earlier one in the log, one of the two
//! is wrong, and the leader's trusted clock decides which. If the earlier timestamp lies in the future, it is the wrong
//! one, and otherwise the later one is. A batch with a wrong timestamp also inherits the timestamp of the next batch.
//!
//! # Producer retries
//!
//! A retried batch cannot be deduplicated once the original has been deleted, because a restarted process or a follower
//! that reset its log knows only the producers of the batches that it has. Retention therefore keeps each batch until
//! the [retry window](Keep::retries_within) of its producer has passed.

use core::fmt;
use core::ops::Range;
use core::time::Duration;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::base::id::Offset;
use crate::base::time::{Instant, WallSeconds};

/// Divisor for the size of a chunk. A batch that would make a chunk larger than 1/`CHUNK_DIVISOR` of the log, in bytes or in
/// time, begins a new chunk.
const CHUNK_DIVISOR: u32 = 512;
/// Divisor for small chunks, of up to [`SMALL_CHUNK_BYTES`] and [`SMALL_CHUNK_SECONDS`]. They may take 1/`SMALL_CHUNK_DIVISOR`
/// of the log, so that a short log does not get one chunk for each batch.
const SMALL_CHUNK_DIVISOR: u32 = 16;
/// Size up to which a chunk counts as small.
const SMALL_CHUNK_BYTES: u64 = 16 * 1024;
/// Time span up to which a chunk counts as small.
const SMALL_CHUNK_SECONDS: u64 = CLOCK_SKEW_SECONDS_MAX;
/// Number of seconds by which two clocks may differ although both are right.
const CLOCK_SKEW_SECONDS_MAX: u64 = 60;

/// Value of `Chunk::contradicted_by` if no earlier timestamp contradicts the chunk's own.
const NO_CONTRADICTION: WallSeconds = WallSeconds(0);
/// Value of `Chunks::newest_timestamp` and `Chunks::last_timestamp` until a batch has a timestamp. It is below every timestamp.
const NO_TIMESTAMP_YET: WallSeconds = WallSeconds(0);

/// The retention policy of a topic, which applies to each of its partitions separately.
///
/// Records are deleted when they exceed either limit. The default keeps all records.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Hash, PartialEq, Serialize)]
pub struct Retention {
    /// Retention size: how many bytes of the most recent records to keep, or `None` for no size limit.
    pub bytes: Option<u64>,
    /// Retention time: how many seconds to keep records, or `None` for no time limit.
    ///
    /// Age is measured with the wall clocks of the partition leaders. A clock that stays ahead deletes records too
    /// early.
    pub seconds: Option<u32>,
}

impl Retention {
    pub(super) fn keeps_everything(self) -> bool {
        self.bytes.is_none() && self.seconds.is_none()
    }
}

impl fmt::Display for Retention {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Retention { bytes: None, seconds: None } => f.write_str("everything"),
            Retention { bytes: Some(bytes), seconds: None } => {
                write!(f, "the last {bytes} bytes of each partition")
            }
            Retention { bytes: None, seconds: Some(seconds) } => {
                write!(f, "the records of the last {seconds} s")
            }
            Retention { bytes: Some(bytes), seconds: Some(seconds) } => {
                write!(f, "the last {bytes} bytes of each partition, except records older than {seconds} s")
            }
        }
    }
}

/// A coarse index of a log's size and age by offset, for applying retention.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Chunks {
    /// The chunks, in the order of the log.
    #[serde(rename = "all")]
    chunks: VecDeque<Chunk>,
    /// Total size of the chunks.
    bytes: u64,
    /// Highest timestamp of any batch, or [`NO_TIMESTAMP_YET`].
    #[serde(rename = "newest")]
    newest_timestamp: WallSeconds,
    /// Timestamp of the last batch that has one. It is below `newest_timestamp` after a clock was set back.
    #[serde(rename = "last")]
    last_timestamp: WallSeconds,
    /// Earliest timestamp in the log, or `None` if no batch has had one.
    #[serde(rename = "oldest")]
    oldest_timestamp: Option<WallSeconds>,
}

/// Consecutive batches that retention deletes together.
///
/// A missing time is [`WallSeconds::UNKNOWN`], which compares as later than any real time.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct Chunk {
    /// Offset of its first record.
    first: Offset,
    /// Offset after its last record.
    end: Offset,
    bytes: u64,
    /// Timestamp of its first batch, except at a *peak*: if the next timestamp in the log is lower than that of this chunk's last
    /// batch, this field has the timestamp of that last batch.
    #[serde(rename = "began")]
    first_timestamp: WallSeconds,
    /// Time at which its last record was written, if known.
    #[serde(rename = "latest")]
    last_written_at: WallSeconds,
    /// Evidence of a wrong clock: the lowest timestamp earlier in the log that exceeds this chunk's by more than
    /// [`CLOCK_SKEW_SECONDS_MAX`]. It is [`NO_CONTRADICTION`] if there is none.
    contradicted_by: WallSeconds,
    /// Time at which this process received its last batch, or `None` until [`Chunks::set_missing_receive_times`] is called.
    #[serde(rename = "known")]
    received_at: Option<Instant>,
}

impl Chunks {
    /// Appends a batch of `batch_bytes` bytes that was written at `timestamp`.
    pub fn push(
        &mut self,
        first_offset: Offset,
        end_offset: Offset,
        batch_bytes: u32,
        timestamp: WallSeconds,
    ) {
        let written_at = timestamp;
        self.push_written_at(first_offset, end_offset, batch_bytes, timestamp, written_at);
    }

    /// Appends an uncommitted batch of `batch_bytes` bytes. Its age is unknown, regardless of `timestamp`.
    pub(crate) fn push_uncommitted(
        &mut self,
        first_offset: Offset,
        end_offset: Offset,
        batch_bytes: u32,
        timestamp: WallSeconds,
    ) {
        let written_at = WallSeconds::UNKNOWN;
        self.push_written_at(first_offset, end_offset, batch_bytes, timestamp, written_at);
    }

    /// Appends a batch with `timestamp` in its header. Its age counts from `written_at`, which may be unknown.
    fn push_written_at(
        &mut self,
        first_offset: Offset,
        end_offset: Offset,
        batch_bytes: u32,
        timestamp: WallSeconds,
        written_at: WallSeconds,
    ) {
        let contradicted_by = self.lowest_contradiction(timestamp);
        let bytes = u64::from(batch_bytes);
        let new_chunk = Chunk {
            first: first_offset,
            end: end_offset,
            bytes,
            first_timestamp: timestamp,
            last_written_at: written_at,
            contradicted_by,
            received_at: None,
        };
        let has_timestamp_fallen = timestamp < self.last_timestamp;
        self.update_timestamps(&new_chunk);
        self.bytes += bytes;
        let chunk_bytes_max = chunk_limit(self.bytes, SMALL_CHUNK_BYTES);
        let log_span_seconds = match self.oldest_timestamp {
            Some(oldest_timestamp) => seconds_ahead(self.last_timestamp, oldest_timestamp),
            None => 0,
        };
        let span_seconds_max = chunk_limit(log_span_seconds, SMALL_CHUNK_SECONDS);
        let can_merge = |last_chunk: &Chunk| {
            let span_seconds = timestamp.unix().abs_diff(last_chunk.first_timestamp.unix());
            let has_same_clock = !has_timestamp_fallen && last_chunk.contradicted_by == contradicted_by;
            last_chunk.bytes + bytes <= chunk_bytes_max && span_seconds <= span_seconds_max && has_same_clock
        };
        match self.chunks.back_mut() {
            Some(last_chunk) if can_merge(last_chunk) => {
                last_chunk.end = end_offset;
                last_chunk.bytes += bytes;
                last_chunk.received_at = None;
                // `UNKNOWN` is the highest value, so a batch of unknown age makes the age of the whole chunk unknown.
                last_chunk.last_written_at = last_chunk.last_written_at.max(written_at);
            }
            Some(_) | None => self.chunks.push_back(new_chunk),
        }
    }

    /// Returns the lowest timestamp in the log that is far ahead of `timestamp`, or [`NO_CONTRADICTION`].
    ///
    /// The lowest is enough: if it lies in the future, so do all others that contradict `timestamp`.
    fn lowest_contradiction(&self, timestamp: WallSeconds) -> WallSeconds {
        if !is_far_ahead(self.newest_timestamp, timestamp) {
            return NO_CONTRADICTION;
        }
        // Avoid the scan below if the contradiction of the last chunk holds for this timestamp, too.
        if let Some(last_chunk) = self.chunks.back()
            && last_chunk.first_timestamp <= timestamp
            && is_far_ahead(last_chunk.contradicted_by, timestamp)
        {
            return last_chunk.contradicted_by;
        }
        let earlier_timestamps =
            self.chunks.iter().map(|chunk| chunk.first_timestamp).chain(self.oldest_timestamp);
        let mut lowest_timestamp = self.newest_timestamp;
        for earlier_timestamp in earlier_timestamps {
            if is_far_ahead(earlier_timestamp, timestamp) {
                lowest_timestamp = lowest_timestamp.min(earlier_timestamp);
            }
        }
        lowest_timestamp
    }

    /// Updates the timestamps of the index for `new_chunk`, which is about to be appended.
    fn update_timestamps(&mut self, new_chunk: &Chunk) {
        let timestamp = new_chunk.first_timestamp;
        // When timestamps fall, the last chunk that has a timestamp remembers the peak.
        if timestamp < self.last_timestamp
            && let Some(peak_chunk) =
                self.chunks.iter_mut().rfind(|chunk| chunk.first_timestamp != WallSeconds::UNKNOWN)
        {
            peak_chunk.first_timestamp = self.last_timestamp;
        }
        if timestamp != WallSeconds::UNKNOWN {
            self.newest_timestamp = self.newest_timestamp.max(timestamp);
            self.last_timestamp = timestamp;
            if self.oldest_timestamp.is_none_or(|oldest_timestamp| timestamp < oldest_timestamp) {
                self.oldest_timestamp = Some(timestamp);
            }
        }
        if new_chunk.last_written_at != WallSeconds::UNKNOWN {
            // The preceding chunks of unknown age were written no later than this one, so they inherit its time.
            for chunk in
                self.chunks.iter_mut().rev().take_while(|chunk| chunk.last_written_at == WallSeconds::UNKNOWN)
            {
                chunk.last_written_at = new_chunk.last_written_at;
                chunk.contradicted_by = new_chunk.contradicted_by;
            }
        }
    }

    /// Appends the chunks of a later part of the log.
    pub(crate) fn extend(&mut self, later_chunks: &Chunks) {
        let previous_newest_timestamp = self.newest_timestamp;
        self.chunks.reserve_exact(later_chunks.chunks.len());
        for mut chunk in later_chunks.chunks.iter().copied() {
            // `later_chunks` has not seen the earlier timestamps, which may contradict its own.
            let is_contradicted = is_far_ahead(previous_newest_timestamp, chunk.last_written_at);
            if is_contradicted {
                let earlier_contradiction = self.lowest_contradiction(chunk.last_written_at);
                let has_own_contradiction = chunk.contradicted_by != NO_CONTRADICTION;
                chunk.contradicted_by = if has_own_contradiction {
                    earlier_contradiction.min(chunk.contradicted_by)
                } else {
                    earlier_contradiction
                };
            }
            self.update_timestamps(&chunk);
            self.chunks.push_back(chunk);
        }
        self.bytes += later_chunks.bytes;
        if later_chunks.newest_timestamp != NO_TIMESTAMP_YET {
            self.newest_timestamp = self.newest_timestamp.max(later_chunks.newest_timestamp);
            self.last_timestamp = later_chunks.last_timestamp;
        }
    }

    /// Records `now` as the time at which this process received the new chunks.
    ///
    /// They must have been written before `now`, whatever the clock of their leader showed.
    pub(crate) fn set_missing_receive_times(&mut self, now: Instant) {
        for chunk in self.chunks.iter_mut().rev().take_while(|chunk| chunk.received_at.is_none()) {
            chunk.received_at = Some(now);
        }
    }

    /// Records `now` as the time at which this process received all chunks that have no such time yet.
    #[deprecated(note = "`Replicas` does this automatically")]
    pub fn are_known(&mut self, now: Instant, _wall: Option<WallSeconds>) {
        self.set_missing_receive_times(now);
    }

    /// Does nothing. A batch expires once this process has held it for the retention time, whatever its timestamp.
    #[deprecated(note = "this method has no effect; remove the call")]
    pub fn were_written_by(&mut self, _wall: WallSeconds) {}

    /// Returns the timestamp for a batch that is written now. It is lower than the last one only if a clock was wrong.
    pub(crate) fn next_timestamp(&self, wall_clock_time: Option<WallSeconds>) -> WallSeconds {
        let Some(wall_clock_time) = wall_clock_time else { return WallSeconds::UNKNOWN };
        let was_clock_wrong = is_far_ahead(self.last_timestamp, wall_clock_time);
        if was_clock_wrong { wall_clock_time } else { wall_clock_time.max(self.last_timestamp) }
    }

    /// Returns the timestamp of the last batch that has one.
    pub(crate) fn last_timestamp(&self) -> WallSeconds {
        self.last_timestamp
    }

    /// Narrows down the search for the first batch that may have been written at or after `time`.
    ///
    /// That batch is in the returned range, or follows it. Timestamps never decrease within the range.
    ///
    /// A timestamp that is missing, or below an earlier one, does not show that its batch was written before `time`.
    pub(crate) fn search_by_timestamp(&self, time: WallSeconds) -> Range<Offset> {
        // The offsets of the chunk with the highest timestamp so far. The range is empty until there is such a chunk.
        let mut peak_offsets = Offset::new(0)..Offset::new(0);
        let mut highest_timestamp = NO_TIMESTAMP_YET;
        for chunk in self.chunks.iter().filter(|chunk| chunk.first_timestamp != WallSeconds::UNKNOWN) {
            if time <= chunk.first_timestamp {
                // The result includes this chunk only if no chunk with a missing or lower timestamp lies in between.
                let is_first_chunk = || chunk.first == self.chunks[0].first;
                let is_adjacent = peak_offsets.end == chunk.first || is_first_chunk();
                let end = if is_adjacent { chunk.end } else { peak_offsets.end };
                return peak_offsets.start..end;
            }
            if highest_timestamp <= chunk.first_timestamp {
                peak_offsets = chunk.first..chunk.end;
                highest_timestamp = chunk.first_timestamp;
            }
        }
        peak_offsets
    }

    /// Returns the size of the log's records in bytes, as far as it is known.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns whether the total size equals the sum of the chunk sizes. This validates an index that was read from disk.
    #[cfg(feature = "storage")]
    pub(crate) fn is_size_consistent(&self) -> bool {
        let mut sum: u64 = 0;
        for chunk in &self.chunks {
            let Some(new_sum) = sum.checked_add(chunk.bytes) else { return false };
            sum = new_sum;
        }
        sum == self.bytes
    }

    /// Returns the highest timestamp of any batch.
    #[must_use]
    pub fn latest(&self) -> WallSeconds {
        self.newest_timestamp
    }

    /// Removes everything from `end_offset` on.
    pub fn truncate(&mut self, end_offset: Offset) {
        while let Some(last_chunk) = self.chunks.pop_back_if(|chunk| chunk.first >= end_offset) {
            self.bytes -= last_chunk.bytes;
        }
        if let Some(last_chunk) = self.chunks.back_mut()
            && last_chunk.end > end_offset
        {
            // The size of the remaining part is unknown. Counting it as zero makes retention keep more records, never fewer.
            self.bytes -= last_chunk.bytes;
            last_chunk.bytes = 0;
            last_chunk.end = end_offset;
        }
    }

    /// Removes the chunks that end at or before `start_offset`.
    pub fn trim(&mut self, start_offset: Offset) {
        while let Some(first_chunk) = self.chunks.pop_front_if(|chunk| chunk.end <= start_offset) {
            self.bytes -= first_chunk.bytes;
            if first_chunk.first_timestamp != WallSeconds::UNKNOWN {
                self.oldest_timestamp = Some(first_chunk.first_timestamp);
            }
        }
    }

    /// Removes all chunks.
    pub fn clear(&mut self) {
        *self = Chunks::default();
    }

    /// Returns the offset at which the log begins after applying retention, or `None` if nothing can be deleted.
    #[must_use]
    pub fn begin(&self, inputs: &Keep) -> Option<Offset> {
        // Uncommitted records may be truncated. So they do not count towards the size that is kept.
        let is_uncommitted = |chunk: &&Chunk| chunk.end > inputs.committed;
        let uncommitted_bytes: u64 =
            self.chunks.iter().rev().take_while(is_uncommitted).map(|chunk| chunk.bytes).sum();
        let mut remaining_bytes = self.bytes - uncommitted_bytes;
        let mut new_start = None;
        let mut plausible_chunks =
            self.chunks.iter().filter(|chunk| inputs.has_plausible_time(chunk)).peekable();
        for chunk in self.chunks.iter().take_while(|chunk| inputs.may_delete(chunk)) {
            remaining_bytes -= chunk.bytes;
            // A chunk was written no later than the first plausible chunk at or after it. Advance to that chunk.
            plausible_chunks.next_if(|plausible_chunk| plausible_chunk.end < chunk.end);
            let written_at = match plausible_chunks.peek() {
                Some(plausible_chunk) => plausible_chunk.last_written_at,
                None => WallSeconds::UNKNOWN,
            };
            let should_delete =
                inputs.meets_retention_size(remaining_bytes) || inputs.is_expired(chunk, written_at);
            if !should_delete {
                break;
            }
            new_start = Some(chunk.end);
        }
        new_start
    }
}

/// Returns the maximum size of a chunk in a log of `log_size`. All sizes are in the same unit: bytes or seconds.
///
/// A chunk of up to `small_chunk_max` may be a larger fraction of the log.
fn chunk_limit(log_size: u64, small_chunk_max: u64) -> u64 {
    let regular_limit = log_size / u64::from(CHUNK_DIVISOR);
    let small_limit = (log_size / u64::from(SMALL_CHUNK_DIVISOR)).min(small_chunk_max);
    regular_limit.max(small_limit)
}

/// Returns the number of seconds by which `time` is later than `reference`, or 0 if it is not later.
fn seconds_ahead(time: WallSeconds, reference: WallSeconds) -> u64 {
    time.unix().saturating_sub(reference.unix())
}

/// Returns whether `time` is later than `reference` by more than clock skew can explain.
pub(super) fn is_far_ahead(time: WallSeconds, reference: WallSeconds) -> bool {
    seconds_ahead(time, reference) > CLOCK_SKEW_SECONDS_MAX
}

/// The inputs that determine which records retention may delete.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub struct Keep {
    /// Retention policy of the topic.
    pub retention: Retention,
    /// Wall-clock time, if it is trusted.
    pub wall: Option<WallSeconds>,
    /// Current time.
    pub now: Instant,
    /// Retry window of producers. A batch is kept for at least this long after this process received it.
    pub retries_within: Duration,
    /// High watermark: records before this offset are committed.
    pub committed: Offset,
}

impl Keep {
    fn may_delete(&self, chunk: &Chunk) -> bool {
        let is_past_retry_window =
            chunk.received_at.is_some_and(|received_at| received_at + self.retries_within <= self.now);
        is_past_retry_window && chunk.end <= self.committed
    }

    /// Returns whether the log still has its retention size if only `remaining_bytes` are left.
    fn meets_retention_size(&self, remaining_bytes: u64) -> bool {
        self.retention.bytes.is_some_and(|retention_bytes| remaining_bytes >= retention_bytes)
    }

    /// Returns whether nothing shows that the clock was wrong when this chunk was written.
    fn has_plausible_time(&self, chunk: &Chunk) -> bool {
        let Some(wall_clock_time) = self.wall else { return true };
        if chunk.last_written_at == WallSeconds::UNKNOWN {
            return true;
        }
        let is_future = |time: WallSeconds| is_far_ahead(time, wall_clock_time);
        // If the contradicting timestamp is not in the future, it is right, and the clock was behind when this chunk was written.
        let was_clock_behind = chunk.contradicted_by != NO_CONTRADICTION && !is_future(chunk.contradicted_by);
        !is_future(chunk.last_written_at) && !was_clock_behind
    }

    /// Returns whether a chunk has exceeded the retention time, counted from its receipt by this process or from `written_at`.
    fn is_expired(&self, chunk: &Chunk, written_at: WallSeconds) -> bool {
        let Some(retention_seconds) = self.retention.seconds else { return false };
        let retention_time = Duration::from_secs(retention_seconds.into());
        if chunk.received_at.is_some_and(|received_at| received_at + retention_time < self.now) {
            return true;
        }
        let Some(wall_clock_time) = self.wall else { return false };
        // An unknown `written_at` is later than any real time, so its age is 0.
        let age_seconds = seconds_ahead(wall_clock_time, written_at);
        age_seconds > u64::from(retention_seconds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::primitives::to_usize;

    const FOR_EVER: Retention = Retention { bytes: None, seconds: None };
    const NOW: Instant = Instant::from_nanos(1000);

    /// Batches of 100 bytes and ten records, a second apart.
    fn chunks(batches: u32) -> Chunks {
        let mut chunks = Chunks::default();
        for batch in 0..batches {
            let first = Offset::new(u64::from(batch) * 10);
            chunks.push(first, first.plus(10), 100, WallSeconds(1000 + batch));
        }
        chunks.set_missing_receive_times(Instant::ORIGIN);
        chunks
    }

    fn keep(retention: Retention, wall: u32) -> Keep {
        let wall = Some(WallSeconds(wall));
        let committed = Offset::new(u64::MAX);
        Keep { retention, wall, now: NOW, retries_within: Duration::from_nanos(1000), committed }
    }

    fn begin(chunks: &Chunks, retention: Retention, wall: u32) -> Option<u64> {
        chunks.begin(&keep(retention, wall)).map(Offset::value)
    }

    #[test]
    fn size_retention_keeps_at_least_configured_bytes() {
        let chunks = chunks(10);
        let kept = |bytes| begin(&chunks, Retention { bytes: Some(bytes), seconds: None }, 5000);
        assert_eq!(kept(1000), None);
        assert_eq!(kept(901), None);
        assert_eq!(kept(900), Some(10));
        assert_eq!(kept(250), Some(70));
        assert_eq!(kept(0), Some(100));
        assert_eq!(begin(&chunks, FOR_EVER, 5000), None);
    }

    #[test]
    fn records_within_retention_time_are_kept() {
        let chunks = chunks(10);
        let kept = |wall| begin(&chunks, Retention { bytes: None, seconds: Some(60) }, wall);
        assert_eq!(kept(1060), None);
        assert_eq!(kept(1061), Some(10));
        assert_eq!(kept(1065), Some(50));
        assert_eq!(kept(9999), Some(100));
        assert_eq!(kept(0), None, "a clock that is behind drops nothing");
        let second = keep(Retention { bytes: None, seconds: Some(1) }, 0);
        assert_eq!(chunks.begin(&Keep { wall: None, ..second }), None);
    }

    #[test]
    fn batches_within_retry_window_are_kept() {
        let mut chunks = chunks(10);
        let nothing = keep(Retention { bytes: Some(0), seconds: None }, 5000);
        chunks.push(Offset::new(100), Offset::new(110), 100, WallSeconds(1010));
        let later = Keep { now: Instant::from_nanos(1500), ..nothing };
        assert_eq!(chunks.begin(&later), Some(Offset::new(100)), "it is not noted since when it is known");
        chunks.set_missing_receive_times(Instant::from_nanos(500));
        assert_eq!(chunks.begin(&nothing), Some(Offset::new(100)));
        assert_eq!(chunks.begin(&later), Some(Offset::new(110)));
    }

    #[test]
    fn uncommitted_records_do_not_count_toward_retention_size() {
        let chunks = chunks(10);
        let keep = keep(Retention { bytes: Some(300), seconds: None }, 5000);
        let committed = |committed| chunks.begin(&Keep { committed: Offset::new(committed), ..keep });
        assert_eq!(committed(100), Some(Offset::new(70)));
        assert_eq!(committed(50), Some(Offset::new(20)), "300 bytes of what is committed are kept");
        assert_eq!(committed(30), None);
    }

    #[test]
    fn fast_clock_does_not_retain_records_forever() {
        let day = Duration::from_secs(86_400);
        let keep = keep(Retention { bytes: None, seconds: Some(7 * 86_400) }, 2000 + 8 * 86_400);
        let mut chunks = Chunks::default();
        chunks.push(Offset::new(0), Offset::new(1), 10, WallSeconds(u32::MAX - 5));
        chunks.set_missing_receive_times(Instant::ORIGIN);
        assert_eq!(chunks.begin(&Keep { now: Instant::ORIGIN + day * 6, ..keep }), None);
        let after_a_week = Keep { now: Instant::ORIGIN + day * 8, ..keep };
        assert_eq!(chunks.begin(&after_a_week), Some(Offset::new(1)), "it was there a week ago");
    }

    /// One record for each of these timestamps.
    fn stamped(times: &[u32]) -> Chunks {
        let mut chunks = Chunks::default();
        for (first, time) in (0..).map(Offset::new).zip(times) {
            chunks.push(first, first.next(), 10, WallSeconds(*time));
        }
        chunks.set_missing_receive_times(Instant::ORIGIN);
        chunks
    }

    #[test]
    fn future_timestamp_does_not_affect_later_batches_and_expires_with_next() {
        let hour = Retention { bytes: None, seconds: Some(3600) };
        assert_eq!(stamped(&[1000, 90_000_000]).next_timestamp(Some(WallSeconds(2000))), WallSeconds(2000));
        let chunks = stamped(&[1000, 90_000_000, 2000, 3000]);
        assert_eq!([5000, 5700, 6700].map(|wall| begin(&chunks, hour, wall)), [Some(1), Some(3), Some(4)]);
    }

    #[test]
    fn a_timestamp_far_before_a_credible_one_expires_nothing() {
        let hour = Retention { bytes: None, seconds: Some(3600) };
        let mut chunks = stamped(&[90_000, 1000, 93_000]);
        assert_eq!(begin(&chunks, hour, 94_000), Some(1));
        chunks.trim(Offset::new(1));
        assert_eq!([94_000, 97_000].map(|wall| begin(&chunks, hour, wall)), [None, Some(3)]);
    }

    #[test]
    fn future_timestamp_does_not_hide_that_a_later_one_is_too_early() {
        let hour = Retention { bytes: None, seconds: Some(3600) };
        let mut chunks = stamped(&[90_000, 90_000_000, 1000, 1001]);
        assert_eq!(begin(&chunks, hour, 94_000), Some(1));
        chunks.trim(Offset::new(1));
        assert_eq!(begin(&chunks, hour, 94_000), None);
    }

    #[test]
    fn search_skips_nothing_where_timestamps_fall() {
        let times: Vec<u32> = (5000..5400).chain(4000..4100).chain([u32::MAX]).chain(5500..5600).collect();
        let chunks = stamped(&times);
        let found = |time: u32| {
            let part = chunks.search_by_timestamp(WallSeconds(time));
            let start = to_usize(part.start.value());
            let end = to_usize(part.end.value());
            start + times[start..end].partition_point(|own| *own < time)
        };
        assert_eq!([0, 4050, 5000].map(found), [0; 3]);
        assert!((5001..5400).all(|time| found(time) == to_usize(time - 5000)));
        assert_eq!([5400, 5500, 5501, 5600].map(found), [400, 400, 502, 601]);
    }

    #[test]
    fn small_batches_share_chunks_also_after_one_without_a_time() {
        let times: Vec<u32> = [u32::MAX].into_iter().chain(1000..3000).collect();
        let chunks = stamped(&times).chunks.len();
        assert!(chunks < 150, "{chunks} chunks");
    }

    #[test]
    fn batch_without_timestamp_inherits_age_of_next_batch() {
        let hour = keep(Retention { bytes: None, seconds: Some(3600) }, 900_000);
        let mut chunks = Chunks::default();
        assert_eq!(chunks.next_timestamp(None), WallSeconds::UNKNOWN);
        chunks.push(Offset::new(0), Offset::new(1), 10, WallSeconds::UNKNOWN);
        chunks.set_missing_receive_times(Instant::ORIGIN);
        assert_eq!(chunks.begin(&hour), None);
        chunks.push(Offset::new(1), Offset::new(2), 10, WallSeconds(1000));
        chunks.set_missing_receive_times(Instant::ORIGIN);
        assert_eq!(chunks.begin(&hour), Some(Offset::new(2)));
        assert_eq!(
            chunks.next_timestamp(Some(WallSeconds(990))),
            WallSeconds(1000),
            "clocks differ a little"
        );
    }

    #[test]
    fn new_batch_does_not_expire_by_its_timestamp() {
        let hour = keep(Retention { bytes: None, seconds: Some(3600) }, 900_000);
        let mut old = Chunks::default();
        let mut new = Chunks::default();
        old.push(Offset::new(0), Offset::new(1), 10, WallSeconds(1000));
        new.push_uncommitted(Offset::new(0), Offset::new(1), 10, WallSeconds(1000));
        for chunks in [&mut old, &mut new] {
            chunks.set_missing_receive_times(Instant::ORIGIN);
        }
        assert_eq!((old.begin(&hour), new.begin(&hour)), (Some(Offset::new(1)), None));
    }

    #[test]
    fn truncated_and_trimmed_bytes_are_not_counted() {
        let mut chunks = chunks(10);
        chunks.truncate(Offset::new(75));
        assert_eq!(
            (chunks.chunks.len(), chunks.bytes),
            (8, 700),
            "the length of a part of a batch is unknown"
        );
        chunks.truncate(Offset::new(70));
        assert_eq!((chunks.chunks.len(), chunks.bytes), (7, 700), "the part is gone");
        chunks.trim(Offset::new(35));
        assert_eq!((chunks.chunks.len(), chunks.bytes), (4, 400), "the first one is a part of a batch");
        chunks.truncate(Offset::new(35));
        assert_eq!(chunks.bytes, 0);
        chunks.clear();
        assert_eq!(chunks, Chunks::default());
    }

    #[test]
    fn chunks_are_few_however_long_the_log_is() {
        let mut chunks = chunks(1_000_000);
        assert!(chunks.chunks.len() < 10_000, "{} chunks", chunks.chunks.len());
        let kept = Retention { bytes: Some(10_000_000), seconds: None };
        let start = begin(&chunks, kept, 0).expect("most is dropped");
        // Of a log of 100,000,000 bytes a share is 195,312.
        assert!((8_980_000..=9_000_000).contains(&start), "{start}");
        chunks.trim(Offset::new(start));
        assert!((10_000_000..10_200_000).contains(&chunks.bytes), "{} bytes", chunks.bytes);
    }

    #[test]
    fn slow_writes_after_burst_expire_on_time() {
        let mut chunks = chunks(1000);
        for day in 1..=700_u32 {
            let first = Offset::new(u64::from(10_000 + day - 1));
            chunks.push(first, first.plus(1), 1, WallSeconds(1000 + day * 86_400));
        }
        chunks.set_missing_receive_times(Instant::ORIGIN);
        let week = Retention { bytes: None, seconds: Some(7 * 86_400) };
        let start = begin(&chunks, week, 1000 + 700 * 86_400).expect("most is old");
        assert!((10_690..=10_693).contains(&start), "{start}");
    }
}
