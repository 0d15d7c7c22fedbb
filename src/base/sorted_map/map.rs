//! The map itself: its chunks, and the operations on single entries.
//!
//! Each type of map instantiates this code, so it is written to compile to little: it avoids generic helpers of the standard
//! library, and marks its larger functions `#[inline(never)]`.

use core::borrow::Borrow;
use core::cmp::Ordering;
use core::mem;
use core::ops::{Bound, RangeBounds};

/// Number of entries up to which no chunk is split.
const CHUNK_CAPACITY_MIN: usize = 32;

/// Entries in ascending order of their keys.
pub(super) type Chunk<K, V> = Vec<(K, V)>;

/// An ordered map. Methods that `BTreeMap` also has behave the same.
#[derive(Clone)]
pub struct SortedMap<K, V> {
    /// The chunks before the last one. None of them is empty.
    pub(super) leading_chunks: Vec<Chunk<K, V>>,
    /// The chunk with the greatest keys, which may be empty. It is separate, so that a small map needs only one allocation.
    pub(super) last_chunk: Chunk<K, V>,
    /// Number of entries in all chunks.
    pub(super) length: usize,
}

/// The position of an entry, or the position just past the last entry of a chunk.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Position {
    /// Index of the chunk. The last chunk has the index `leading_chunks.len()`.
    pub(super) chunk_index: usize,
    /// Index within that chunk.
    pub(super) entry_index: usize,
}

const FIRST_POSITION: Position = Position { chunk_index: 0, entry_index: 0 };

impl<K, V> SortedMap<K, V> {
    /// Creates an empty map, without allocating.
    #[must_use]
    pub const fn new() -> SortedMap<K, V> {
        SortedMap { leading_chunks: Vec::new(), last_chunk: Vec::new(), length: 0 }
    }

    /// Returns the number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.length
    }

    /// Returns whether there are no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.length == 0
    }

    /// Removes all entries.
    pub fn clear(&mut self) {
        *self = SortedMap::new();
    }

    /// Returns the value of a key.
    #[must_use]
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.search(key) else { return None };
        let (_, value) = &self.chunk(position.chunk_index)[position.entry_index];
        Some(value)
    }

    /// Returns a mutable reference to the value of a key.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let Ok(position) = self.search(key) else { return None };
        let (_, value) = self.entry_at_mut(position);
        Some(value)
    }

    /// Returns whether a key has a value.
    #[must_use]
    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.search(key).is_ok()
    }

    /// Returns the entry with the least key.
    #[must_use]
    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        let [(key, value), ..] = self.chunk(0) else { return None };
        Some((key, value))
    }

    /// Returns the entry with the greatest key.
    #[must_use]
    pub fn last_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next_back()
    }

    /// Returns the entry with the greatest key that is at most `key`.
    pub(crate) fn floor_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(&K, &mut V)>
    where
        K: Borrow<Q>,
    {
        let position = self.position_before(self.upper_bound_position(Bound::Included(key)))?;
        let (key, value) = self.entry_at_mut(position);
        Some((key, value))
    }

    /// Sets the value of a key, and returns the previous value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V>
    where
        K: Ord,
    {
        // Most keys are IDs that ascend, and need no search.
        let search_result = match self.last_chunk.as_slice() {
            [.., (last_key, _)] if last_key.cmp(&key).is_lt() => Err(self.end_position()),
            _ => self.search(&key),
        };
        match search_result {
            Ok(position) => {
                let (_, stored_value) = self.entry_at_mut(position);
                Some(mem::replace(stored_value, value))
            }
            Err(position) => {
                self.insert_at(position, key, value);
                None
            }
        }
    }

    /// Removes a key, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let Ok(mut position) = self.search(key) else { return None };
        let (_, value) = self.remove_at(&mut position);
        Some(value)
    }

    /// Removes the entry with the least key.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        if self.is_empty() {
            return None;
        }
        let mut position = FIRST_POSITION;
        Some(self.remove_at(&mut position))
    }

    /// Removes the entry with the least key, if it meets a condition.
    pub fn pop_first_if(&mut self, condition: impl FnOnce(&K, &V) -> bool) -> Option<(K, V)> {
        let (key, value) = self.first_key_value()?;
        if condition(key, value) { self.pop_first() } else { None }
    }

    /// Removes the entry with the greatest key.
    pub fn pop_last(&mut self) -> Option<(K, V)> {
        let mut position = self.position_before(self.end_position())?;
        Some(self.remove_at(&mut position))
    }

    /// Keeps only the entries that meet a condition, which sees them in order.
    pub fn retain(&mut self, mut condition: impl FnMut(&K, &mut V) -> bool) {
        self.retain_dyn(&mut condition);
    }

    /// Removes and yields the entries in a range that meet a condition. Those that the iterator has not reached stay.
    pub fn extract_if(
        &mut self,
        range: impl RangeBounds<K>,
        mut condition: impl FnMut(&K, &mut V) -> bool,
    ) -> impl Iterator<Item = (K, V)>
    where
        K: Ord,
    {
        let mut position = self.lower_bound_position(range.start_bound());
        core::iter::from_fn(move || {
            while position < self.end_position() {
                let Some((key, value)) = self.chunk_mut(position.chunk_index).get_mut(position.entry_index)
                else {
                    // The position is at the end of its chunk.
                    position = Position { chunk_index: position.chunk_index + 1, entry_index: 0 };
                    continue;
                };
                if !range.contains(key) {
                    break;
                }
                if condition(key, value) {
                    return Some(self.remove_at(&mut position));
                }
                position.entry_index += 1;
            }
            None
        })
    }

    /// Removes the entries from `key` on, and returns them.
    pub fn split_off<Q: Ord + ?Sized>(&mut self, key: &Q) -> SortedMap<K, V>
    where
        K: Borrow<Q>,
    {
        let (Ok(position) | Err(position)) = self.search(key);
        let mut upper_map = SortedMap::new();
        upper_map.leading_chunks = self.leading_chunks.split_off(position.chunk_index);
        upper_map.last_chunk = mem::take(&mut self.last_chunk);
        if position.entry_index > 0 {
            // The first chunk that was moved also has entries below `key`. They become the last chunk of this map.
            let upper_entries = upper_map.chunk_mut(0).split_off(position.entry_index);
            self.last_chunk = mem::replace(upper_map.chunk_mut(0), upper_entries);
        }
        for chunk_index in 0..=upper_map.leading_chunks.len() {
            upper_map.length += upper_map.chunk(chunk_index).len();
        }
        self.length -= upper_map.length;
        upper_map
    }

    /// Returns `Ok` with the position of a key, or `Err` with the position at which it belongs. That position is past the
    /// end of its chunk only in the last chunk.
    ///
    /// The binary searches of the standard library would instantiate several more functions for each map.
    pub(super) fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, Position>
    where
        K: Borrow<Q>,
    {
        let leading_chunks = self.leading_chunks.as_slice();
        // Find the first chunk whose last key is at least `key`, or else the last chunk.
        let mut candidate_chunks = 0..leading_chunks.len();
        while candidate_chunks.start < candidate_chunks.end {
            let middle = (candidate_chunks.start + candidate_chunks.end) / 2;
            match leading_chunks[middle].as_slice() {
                [.., (last_key, _)] if last_key.borrow().cmp(key).is_lt() => {
                    candidate_chunks.start = middle + 1
                }
                _ => candidate_chunks.end = middle,
            }
        }
        let chunk_index = candidate_chunks.start;
        let entries = self.chunk(chunk_index);
        let mut candidate_entries = 0..entries.len();
        while candidate_entries.start < candidate_entries.end {
            let entry_index = (candidate_entries.start + candidate_entries.end) / 2;
            let (candidate_key, _) = &entries[entry_index];
            match candidate_key.borrow().cmp(key) {
                Ordering::Less => candidate_entries.start = entry_index + 1,
                Ordering::Equal => return Ok(Position { chunk_index, entry_index }),
                Ordering::Greater => candidate_entries.end = entry_index,
            }
        }
        Err(Position { chunk_index, entry_index: candidate_entries.start })
    }

    /// Returns the position at which a range with this lower bound starts.
    pub(super) fn lower_bound_position<Q: Ord + ?Sized>(&self, bound: Bound<&Q>) -> Position
    where
        K: Borrow<Q>,
    {
        // A range starts where its complement ends: `key..` starts at the end of `..key`.
        match bound {
            Bound::Included(key) => self.upper_bound_position(Bound::Excluded(key)),
            Bound::Excluded(key) => self.upper_bound_position(Bound::Included(key)),
            Bound::Unbounded => FIRST_POSITION,
        }
    }

    /// Returns the position at which a range with this upper bound ends (exclusive).
    pub(super) fn upper_bound_position<Q: Ord + ?Sized>(&self, bound: Bound<&Q>) -> Position
    where
        K: Borrow<Q>,
    {
        let (Bound::Included(key) | Bound::Excluded(key)) = bound else { return self.end_position() };
        match self.search(key) {
            Ok(position) if matches!(bound, Bound::Included(_)) => {
                Position { entry_index: position.entry_index + 1, ..position }
            }
            Ok(position) | Err(position) => position,
        }
    }

    /// Returns the position past the last entry of the map.
    fn end_position(&self) -> Position {
        Position { chunk_index: self.leading_chunks.len(), entry_index: self.last_chunk.len() }
    }

    /// Returns the position of the last entry before `position`, if there is one.
    fn position_before(&self, position: Position) -> Option<Position> {
        if position.entry_index > 0 {
            return Some(Position { entry_index: position.entry_index - 1, ..position });
        }
        if position.chunk_index == 0 {
            return None;
        }
        let chunk_index = position.chunk_index - 1;
        Some(Position { chunk_index, entry_index: self.chunk(chunk_index).len() - 1 })
    }

    pub(super) fn chunk(&self, chunk_index: usize) -> &[(K, V)] {
        let leading_chunks = self.leading_chunks.as_slice();
        if chunk_index < leading_chunks.len() {
            leading_chunks[chunk_index].as_slice()
        } else {
            self.last_chunk.as_slice()
        }
    }

    fn chunk_mut(&mut self, chunk_index: usize) -> &mut Chunk<K, V> {
        let leading_chunks = self.leading_chunks.as_mut_slice();
        if chunk_index < leading_chunks.len() {
            &mut leading_chunks[chunk_index]
        } else {
            &mut self.last_chunk
        }
    }

    pub(super) fn entry_at_mut(&mut self, position: Position) -> &mut (K, V) {
        &mut self.chunk_mut(position.chunk_index).as_mut_slice()[position.entry_index]
    }

    /// Inserts an entry, and returns its position, which differs from `position` if a split has moved it.
    #[inline(never)]
    pub(super) fn insert_at(&mut self, mut position: Position, key: K, value: V) -> Position {
        let chunk_length = self.chunk(position.chunk_index).len();
        if let Some(split_index) = split_point(chunk_length, position.entry_index, self.length) {
            let chunk = self.chunk_mut(position.chunk_index);
            let upper_half = chunk.split_off(split_index);
            let lower_half = mem::replace(chunk, upper_half);
            self.leading_chunks.insert(position.chunk_index, lower_half);
            if position.entry_index >= split_index {
                position = Position {
                    chunk_index: position.chunk_index + 1,
                    entry_index: position.entry_index - split_index,
                };
            }
        }
        self.chunk_mut(position.chunk_index).insert(position.entry_index, (key, value));
        self.length += 1;
        position
    }

    /// Removes an entry, and merges its chunk with short neighbors. Updates `position`, so that an iteration can continue there.
    #[inline(never)]
    fn remove_at(&mut self, position: &mut Position) -> (K, V) {
        let entry = self.chunk_mut(position.chunk_index).remove(position.entry_index);
        self.length -= 1;
        if position.chunk_index < self.leading_chunks.len() {
            self.merge_with_next_if_short(position.chunk_index);
        }
        if position.chunk_index > 0
            && let Some(previous_chunk_length) = self.merge_with_next_if_short(position.chunk_index - 1)
        {
            *position = Position {
                chunk_index: position.chunk_index - 1,
                entry_index: previous_chunk_length + position.entry_index,
            };
        }
        entry
    }

    /// Merges a chunk with the next one if it is empty, or if together they fill at most half a chunk.
    ///
    /// Returns the length that the chunk at `chunk_index` had before the merge, or `None` if nothing was merged.
    #[inline(never)]
    fn merge_with_next_if_short(&mut self, chunk_index: usize) -> Option<usize> {
        let chunk_length = self.chunk(chunk_index).len();
        let merged_length = chunk_length + self.chunk(chunk_index + 1).len();
        let should_merge = chunk_length == 0 || merged_length <= chunk_capacity(self.length) / 2;
        if !should_merge {
            return None;
        }
        let mut merged = self.leading_chunks.remove(chunk_index);
        // The removal has shifted the next chunk to `chunk_index`.
        let next_chunk = self.chunk_mut(chunk_index);
        merged.append(next_chunk);
        *next_chunk = merged;
        Some(chunk_length)
    }

    /// Implements [`retain`](Self::retain) once for all types of conditions.
    #[inline(never)]
    fn retain_dyn(&mut self, condition: &mut dyn FnMut(&K, &mut V) -> bool) {
        let mut chunk_index = 0;
        while chunk_index <= self.leading_chunks.len() {
            let entries = self.chunk_mut(chunk_index);
            let previous_length = entries.len();
            entries.retain_mut(|(key, value)| condition(key, value));
            self.length -= previous_length - entries.len();
            let was_merged = chunk_index > 0 && self.merge_with_next_if_short(chunk_index - 1).is_some();
            if !was_merged {
                chunk_index += 1;
            }
        }
    }
}

/// Returns the index at which a chunk must be split before an insertion at `entry_index`, if it is full.
#[inline]
fn split_point(chunk_length: usize, entry_index: usize, map_length: usize) -> Option<usize> {
    // The first comparison is a fast path.
    if chunk_length < CHUNK_CAPACITY_MIN || chunk_length < chunk_capacity(map_length) {
        return None;
    }
    // An append starts a new chunk instead of halving this one, so that ascending keys fill their chunks completely.
    let is_append = entry_index == chunk_length;
    Some(if is_append { chunk_length } else { chunk_length / 2 })
}

/// Returns the number of entries in a full chunk, which is about the square root of the length of the map.
///
/// It is a power of two, like the capacity of a growing vector.
fn chunk_capacity(map_length: usize) -> usize {
    // The logarithm of zero would panic.
    let length_log2 = map_length.max(1).ilog2();
    let square_root = 1 << (length_log2 / 2);
    CHUNK_CAPACITY_MIN.max(square_root)
}
