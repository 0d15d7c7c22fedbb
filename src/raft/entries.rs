//! A list of entries that is cheap to copy.
//!
//! An [image](super::image), a copy of the whole state of a Raft node, contains the log. The log can have a million entries in
//! memory, and images are taken often. So the entries are kept in chunks that copies share. Only the last chunk is ever
//! extended, and it is copied first if it is shared.
//!
//! Freeing the memory of a million entries takes a tenth of a second. So the chunks of removed entries become
//! *garbage*, of which a little is freed in each *step*, that is, for each input or timeout of the node. While the
//! log grows quickly, garbage is reused for new chunks instead. Otherwise the allocator would return its memory to the
//! system after each snapshot, and fault it in again at once.

use std::collections::VecDeque;
use std::sync::Arc;

use raft::eraftpb;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::message::Entry;
use crate::base::effort;
use crate::base::primitives::to_u64;

/// Number of entries in a full chunk.
const CHUNK_ENTRIES: usize = 256;
/// Maximum number of chunks that one step frees.
const FREED_CHUNKS_PER_STEP: usize = 16;
/// Number of freed bytes after which a step frees no more entries.
const FREED_BYTES_PER_STEP: u64 = 8 * 1024 * 1024;
/// Number of steps without a new chunk after which removed chunks are no longer kept for reuse.
const REUSE_STEPS: u32 = 256;
/// Maximum size of a *small* chunk, in bytes. Only small chunks are kept for reuse.
const SMALL_CHUNK_BYTES_MAX: u64 = 1024 * 1024;
/// Size of an entry without its content, in bytes. It is not `size_of`, so that a node behaves the same with either
/// protobuf library that raft-rs supports.
const ENTRY_OVERHEAD_BYTES: usize = 96;

/// Entries in the order of the log.
///
/// An *offset* counts from the first entry that is not removed, a *physical offset* from the start of the first chunk.
///
/// Invariant: every chunk but the last is full, and at least one entry of the first chunk is not removed.
#[derive(Debug, Default)]
pub(super) struct Entries {
    chunks: VecDeque<Arc<Chunk>>,
    /// Number of entries at the start of the first chunk that are removed.
    removed_prefix_len: usize,
    /// Memory that the entries take, in bytes.
    bytes: u64,
    /// Offsets of the membership changes, in ascending order. They are rare, and a search for them would read every entry.
    change_offsets: Vec<usize>,
    /// Chunks of removed entries that are still to be freed.
    garbage: Vec<Arc<Chunk>>,
    /// Number of further steps for which the chunks in `garbage` are kept for reuse.
    reuse_steps_left: u32,
}

#[derive(Clone, Debug, Default)]
struct Chunk {
    entries: Vec<eraftpb::Entry>,
    /// Memory that the entries take, in bytes.
    bytes: u64,
}

impl Chunk {
    fn is_small(&self) -> bool {
        self.bytes <= SMALL_CHUNK_BYTES_MAX
    }
}

/// Returns the memory that an entry takes, in bytes.
fn entry_memory_bytes(entry: &eraftpb::Entry) -> u64 {
    to_u64(entry.data.len() + entry.context.len() + ENTRY_OVERHEAD_BYTES)
}

/// A clone shares the chunks, and has no garbage.
impl Clone for Entries {
    fn clone(&self) -> Entries {
        let Entries { chunks, removed_prefix_len, bytes, change_offsets, garbage: _, reuse_steps_left: _ } =
            self;
        Entries {
            chunks: chunks.clone(),
            removed_prefix_len: *removed_prefix_len,
            bytes: *bytes,
            change_offsets: change_offsets.clone(),
            ..Entries::default()
        }
    }
}

impl PartialEq for Entries {
    fn eq(&self, other: &Entries) -> bool {
        self.len() == other.len() && self.iter_from(0).eq(other.iter_from(0))
    }
}

impl Entries {
    pub(super) fn len(&self) -> usize {
        let Some(last_chunk) = self.chunks.back() else { return 0 };
        let full_chunk_count = self.chunks.len() - 1;
        (full_chunk_count * CHUNK_ENTRIES + last_chunk.entries.len()).saturating_sub(self.removed_prefix_len)
    }

    pub(super) fn get(&self, offset: usize) -> Option<&eraftpb::Entry> {
        effort::spend(1);
        let physical_offset = offset + self.removed_prefix_len;
        let chunk = self.chunks.get(physical_offset / CHUNK_ENTRIES)?;
        chunk.entries.get(physical_offset % CHUNK_ENTRIES)
    }

    pub(super) fn last(&self) -> Option<&eraftpb::Entry> {
        self.chunks.back()?.entries.last()
    }

    /// Returns the entries from offset `start` on.
    pub(super) fn iter_from(&self, start: usize) -> impl Iterator<Item = &eraftpb::Entry> {
        (start..).map_while(|offset| self.get(offset))
    }

    /// Returns the membership changes from offset `start` on.
    pub(super) fn changes_from(&self, start: usize) -> impl Iterator<Item = &eraftpb::Entry> {
        let earlier_count = self.change_offsets.partition_point(|offset| *offset < start);
        self.change_offsets[earlier_count..].iter().filter_map(|offset| self.get(*offset))
    }

    /// Returns the memory that the entries take, in bytes.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Counts backward from offset `end` (exclusive), and returns how many entries fit into `count_max` and `bytes_max`.
    pub(super) fn count_fitting_before(&self, end: usize, count_max: usize, bytes_max: u64) -> usize {
        let start_min = end.saturating_sub(count_max);
        let mut start = end;
        let mut remaining_bytes = bytes_max;
        while start > start_min {
            // The entries are counted backward, so the next one is the one before `start`.
            let physical_offset = start - 1 + self.removed_prefix_len;
            let offset_in_chunk = physical_offset % CHUNK_ENTRIES;
            let Some(chunk) = self.chunks.get(physical_offset / CHUNK_ENTRIES) else { break };
            let Some(entry) = chunk.entries.get(offset_in_chunk) else { break };
            // Count a whole chunk at once where possible, because a million entries would take too long one by one.
            let is_last_of_chunk = offset_in_chunk + 1 == chunk.entries.len();
            let whole_chunk_fits = chunk.entries.len() <= start - start_min && chunk.bytes <= remaining_bytes;
            let (counted_entries, counted_bytes) = if is_last_of_chunk && whole_chunk_fits {
                (chunk.entries.len(), chunk.bytes)
            } else {
                (1, entry_memory_bytes(entry))
            };
            if counted_bytes > remaining_bytes {
                break;
            }
            start -= counted_entries;
            remaining_bytes -= counted_bytes;
        }
        let fitting_count = end - start;
        // The simulated CPU cost (*effort*) must not depend on chunk boundaries, which can differ in a restored copy. So it
        // assumes the worst case: two partial chunks that are counted entry by entry, and one unit per whole chunk.
        let partial_chunks_cost = fitting_count.min(2 * CHUNK_ENTRIES);
        let whole_chunks_cost = fitting_count / CHUNK_ENTRIES;
        effort::spend(to_u64(partial_chunks_cost + whole_chunks_cost));
        fitting_count
    }

    pub(super) fn push(&mut self, entry: eraftpb::Entry) {
        if entry.get_entry_type() != eraftpb::EntryType::EntryNormal {
            self.change_offsets.push(self.len());
        }
        if self.chunks.back().is_none_or(|last_chunk| last_chunk.entries.len() == CHUNK_ENTRIES) {
            self.add_chunk();
        }
        let last_chunk = Arc::make_mut(self.chunks.back_mut().expect("there is room in the last one"));
        let entry_bytes = entry_memory_bytes(&entry);
        last_chunk.bytes += entry_bytes;
        self.bytes += entry_bytes;
        last_chunk.entries.push(entry);
    }

    /// Appends an empty chunk, in the memory of a removed one if possible.
    fn add_chunk(&mut self) {
        // Garbage is kept only while the entries are small. Reuse would save little compared with large entries.
        let has_small_entries = self.chunks.back().is_some_and(|full_chunk| full_chunk.is_small());
        self.reuse_steps_left = if has_small_entries { REUSE_STEPS } else { 0 };
        // A chunk that an image still shares cannot be reused.
        let mut entries = if let Some(garbage_chunk) = self.garbage.pop_if(|chunk| chunk.is_small())
            && let Some(unshared_chunk) = Arc::into_inner(garbage_chunk)
        {
            unshared_chunk.entries
        } else {
            Vec::new()
        };
        entries.clear();
        entries.reserve_exact(CHUNK_ENTRIES);
        self.chunks.push_back(Arc::new(Chunk { entries, bytes: 0 }));
    }

    /// Removes the first `count` entries.
    pub(super) fn remove_prefix(&mut self, count: usize) {
        if count >= self.len() {
            self.truncate(0);
            return;
        }
        self.change_offsets.retain(|offset| *offset >= count);
        for offset in &mut self.change_offsets {
            *offset -= count;
        }
        let physical_start = self.removed_prefix_len + count;
        for chunk in self.chunks.drain(..physical_start / CHUNK_ENTRIES) {
            self.bytes -= chunk.bytes;
            self.garbage.push(chunk);
        }
        self.removed_prefix_len = physical_start % CHUNK_ENTRIES;
        self.clear_removed_prefix();
    }

    /// Drops the content of the removed entries that remain in the first chunk.
    fn clear_removed_prefix(&mut self) {
        if self.removed_prefix_len == 0 {
            return;
        }
        let Some(first_chunk) = self.chunks.front_mut() else { return };
        if first_chunk.bytes > FREED_BYTES_PER_STEP {
            // With this reference, `make_mut` copies the chunk, and the original's large contents are freed in steps.
            self.garbage.push(Arc::clone(first_chunk));
        }
        let first_chunk = Arc::make_mut(first_chunk);
        for entry in first_chunk.entries.iter_mut().take(self.removed_prefix_len) {
            let bytes_before = entry_memory_bytes(entry);
            drop(entry.take_data());
            drop(entry.take_context());
            let content_bytes = bytes_before - entry_memory_bytes(entry);
            first_chunk.bytes -= content_bytes;
            self.bytes -= content_bytes;
        }
    }

    /// Keeps the first `len` entries.
    pub(super) fn truncate(&mut self, len: usize) {
        self.change_offsets.retain(|offset| *offset < len);
        if len == 0 {
            self.garbage.extend(self.chunks.drain(..));
            self.removed_prefix_len = 0;
            self.bytes = 0;
            return;
        }
        if len >= self.len() {
            return;
        }
        let physical_len = len + self.removed_prefix_len;
        let kept_chunk_count = physical_len.div_ceil(CHUNK_ENTRIES);
        for chunk in self.chunks.drain(kept_chunk_count..) {
            self.bytes -= chunk.bytes;
            self.garbage.push(chunk);
        }
        if let Some(last_chunk) = self.chunks.back_mut() {
            let last_chunk = Arc::make_mut(last_chunk);
            let kept_in_last_chunk = physical_len - (kept_chunk_count - 1) * CHUNK_ENTRIES;
            let removed_bytes: u64 =
                last_chunk.entries.drain(kept_in_last_chunk..).map(|entry| entry_memory_bytes(&entry)).sum();
            last_chunk.bytes -= removed_bytes;
            self.bytes -= removed_bytes;
        }
    }

    /// Frees one step's share of the garbage, unless it is kept for reuse.
    pub(super) fn free_garbage(&mut self) {
        self.reuse_steps_left = self.reuse_steps_left.saturating_sub(1);
        let is_garbage_reusable = self.garbage.last().is_some_and(|chunk| chunk.is_small());
        let has_small_entries = self.chunks.back().is_some_and(|chunk| chunk.is_small());
        if self.reuse_steps_left > 0 && is_garbage_reusable && has_small_entries {
            return;
        }
        let mut freed_bytes = 0;
        for _ in 0..FREED_CHUNKS_PER_STEP {
            let Some(chunk) = self.garbage.last_mut() else { break };
            // `get_mut` fails for a chunk that an image shares. Such a chunk is freed with the image.
            while let Some(unshared_chunk) = Arc::get_mut(chunk)
                && let Some(entry) = unshared_chunk.entries.pop()
            {
                freed_bytes += entry_memory_bytes(&entry);
                if freed_bytes >= FREED_BYTES_PER_STEP {
                    return;
                }
            }
            self.garbage.pop();
        }
        if self.garbage.is_empty() {
            // Releases the capacity of the vector.
            self.garbage = Vec::new();
        }
    }
}

impl FromIterator<eraftpb::Entry> for Entries {
    fn from_iter<I: IntoIterator<Item = eraftpb::Entry>>(source: I) -> Entries {
        let mut entries = Entries::default();
        for entry in source {
            entries.push(entry);
        }
        entries
    }
}

/// Uses the format of [`Entry`], not that of raft-rs.
impl Serialize for Entries {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let entries: Vec<Entry> = self.iter_from(0).cloned().map(Entry::from_raft).collect();
        entries.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Entries {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Entries, D::Error> {
        Ok(Vec::<Entry>::deserialize(deserializer)?.into_iter().map(Entry::into_raft).collect())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Clone, Debug)]
    enum Operation {
        Push(usize),
        RemovePrefix(usize),
        Truncate(usize),
        Copy,
    }

    fn operations() -> impl Strategy<Value = Vec<Operation>> {
        let operation = prop_oneof![
            (0..3 * CHUNK_ENTRIES).prop_map(Operation::Push),
            (0..2 * CHUNK_ENTRIES).prop_map(Operation::RemovePrefix),
            (0..4 * CHUNK_ENTRIES).prop_map(Operation::Truncate),
            // Whole chunks. A random length rarely ends with one.
            (1..4_usize).prop_map(|chunks| Operation::Truncate(chunks * CHUNK_ENTRIES)),
            Just(Operation::Copy),
        ];
        proptest::collection::vec(operation, 0..12)
    }

    fn indexes(entries: &Entries) -> Vec<u64> {
        entries.iter_from(0).map(|entry| entry.index).collect()
    }

    #[test]
    fn removed_chunks_are_reused_while_the_log_grows_and_freed_afterwards() {
        let mut entries: Entries = (0..4 * CHUNK_ENTRIES).map(|_| eraftpb::Entry::default()).collect();
        entries.remove_prefix(3 * CHUNK_ENTRIES);
        entries.free_garbage();
        let memory = entries.garbage[2].entries.as_ptr();
        entries.push(eraftpb::Entry::default());
        assert_eq!((entries.chunks[1].entries.as_ptr(), entries.garbage.len()), (memory, 2));
        assert_eq!(entries.len(), CHUNK_ENTRIES + 1);
        for _ in 0..REUSE_STEPS {
            entries.free_garbage();
        }
        assert!(entries.garbage.is_empty());
    }

    fn with_indexes(indexes: &[u64]) -> Entries {
        indexes.iter().map(|&index| eraftpb::Entry { index, ..eraftpb::Entry::default() }).collect()
    }

    #[test]
    fn equality_compares_the_entries_that_are_not_removed() {
        let mut entries = with_indexes(&[1, 2, 3]);
        entries.remove_prefix(1);
        assert_eq!(entries, with_indexes(&[2, 3]));
        assert_ne!(entries, with_indexes(&[2, 4]));
        assert_ne!(entries, with_indexes(&[2]));
    }

    #[test]
    fn nothing_fits_before_a_position_beyond_the_end() {
        let entries = with_indexes(&[1, 2]);
        assert_eq!(
            [2, 3, CHUNK_ENTRIES + 1].map(|end| entries.count_fitting_before(end, 2, u64::MAX)),
            [2, 0, 0]
        );
    }

    proptest! {
        #[test]
        fn chunked_entries_match_a_vec_and_clones_are_independent(operations in operations()) {
            let mut entries = Entries::default();
            let mut model = Vec::new();
            let mut last_index = 0;
            let mut copies = Vec::new();
            for operation in operations {
                match operation {
                    Operation::Push(count) => for _ in 0..count {
                        last_index += 1;
                        entries.push(eraftpb::Entry { index: last_index, ..eraftpb::Entry::default() });
                        model.push(last_index);
                    },
                    Operation::RemovePrefix(count) => {
                        entries.remove_prefix(count);
                        entries.free_garbage();
                        model.drain(..count.min(model.len()));
                    }
                    Operation::Truncate(len) => {
                        entries.truncate(len);
                        model.truncate(len);
                    }
                    Operation::Copy => copies.push((entries.clone(), model.clone())),
                }
                prop_assert_eq!(entries.len(), model.len());
                prop_assert_eq!(indexes(&entries), model.clone());
                prop_assert_eq!(entries.last().map(|last| last.index), model.last().copied());
                let memory_bytes: u64 = entries.chunks.iter().flat_map(|chunk| &chunk.entries).map(entry_memory_bytes).sum();
                prop_assert_eq!(entries.bytes(), memory_bytes);
                let count_max = entries.len() / 3 * 2;
                let bytes_max = memory_bytes / 2;
                let fitting_count = (0..=count_max).rev().find(|count| {
                    let end = entries.len();
                    entries.iter_from(end - count).map(entry_memory_bytes).sum::<u64>() <= bytes_max
                });
                prop_assert_eq!(Some(entries.count_fitting_before(entries.len(), count_max, bytes_max)), fitting_count);
            }
            for (copy, model) in copies {
                prop_assert_eq!(indexes(&copy), model);
            }
        }
    }
}
