//! The map itself: its chunks, and the operations on single entries.

use core::borrow::Borrow;
use core::cmp::Ordering;
use core::mem;
use core::ops::{Bound, RangeBounds};

/// Number of entries up to which no chunk is split.
const SMALL_CHUNK: usize = 32;

pub(super) type Chunk<K, V> = Vec<(K, V)>;

/// An ordered map. Methods that `BTreeMap` also has behave the same.
#[derive(Clone)]
pub struct SortedMap<K, V> {
    /// The chunks before the last one. None is empty.
    pub(super) earlier: Vec<Chunk<K, V>>,
    /// It is separate, so that a small map needs only one allocation. It may be empty.
    pub(super) last: Chunk<K, V>,
    pub(super) length: usize,
}

/// The position of an entry, or the end of a chunk.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Position {
    pub(super) chunk: usize,
    pub(super) index: usize,
}

const FIRST: Position = Position { chunk: 0, index: 0 };

impl<K, V> SortedMap<K, V> {
    /// Creates an empty map, without allocating.
    #[must_use]
    pub const fn new() -> SortedMap<K, V> {
        SortedMap { earlier: Vec::new(), last: Vec::new(), length: 0 }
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
        let Ok(at) = self.search(key) else { return None };
        let (_, value) = &self.chunk(at.chunk)[at.index];
        Some(value)
    }

    /// Returns a mutable reference to the value of a key.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let Ok(at) = self.search(key) else { return None };
        let (_, value) = self.at_mut(at);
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
        let at = self.before(self.end_at(Bound::Included(key)))?;
        let (key, value) = self.at_mut(at);
        Some((key, value))
    }

    /// Sets the value of a key, and returns the previous value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V>
    where
        K: Ord,
    {
        // Most keys are ids that ascend.
        let found = match self.last.as_slice() {
            [.., (last, _)] if last.cmp(&key).is_lt() => Err(self.end()),
            _ => self.search(&key),
        };
        match found {
            Ok(at) => {
                let (_, stored) = self.at_mut(at);
                Some(mem::replace(stored, value))
            }
            Err(at) => {
                self.insert_at(at, key, value);
                None
            }
        }
    }

    /// Removes a key, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let Ok(mut at) = self.search(key) else { return None };
        let (_, value) = self.remove_at(&mut at);
        Some(value)
    }

    /// Removes the entry with the least key.
    pub fn pop_first(&mut self) -> Option<(K, V)> {
        let mut at = FIRST;
        if self.length == 0 { None } else { Some(self.remove_at(&mut at)) }
    }

    /// Removes the entry with the least key, if it meets a condition.
    pub fn pop_first_if(&mut self, condition: impl FnOnce(&K, &V) -> bool) -> Option<(K, V)> {
        let (key, value) = self.first_key_value()?;
        if condition(key, value) { self.pop_first() } else { None }
    }

    /// Removes the entry with the greatest key.
    pub fn pop_last(&mut self) -> Option<(K, V)> {
        let mut at = self.before(self.end())?;
        Some(self.remove_at(&mut at))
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
        let mut at = self.start_at(range.start_bound());
        core::iter::from_fn(move || {
            while at < self.end() {
                let Some((key, value)) = self.chunk_mut(at.chunk).get_mut(at.index) else {
                    at = Position { chunk: at.chunk + 1, index: 0 };
                    continue;
                };
                if !range.contains(key) {
                    break;
                }
                if condition(key, value) {
                    return Some(self.remove_at(&mut at));
                }
                at.index += 1;
            }
            None
        })
    }

    /// Removes the entries from `key` on, and returns them.
    pub fn split_off<Q: Ord + ?Sized>(&mut self, key: &Q) -> SortedMap<K, V>
    where
        K: Borrow<Q>,
    {
        let (Ok(at) | Err(at)) = self.search(key);
        let mut upper = SortedMap::new();
        upper.earlier = self.earlier.split_off(at.chunk);
        upper.last = mem::take(&mut self.last);
        if at.index > 0 {
            let rest = upper.chunk_mut(0).split_off(at.index);
            self.last = mem::replace(upper.chunk_mut(0), rest);
        }
        for chunk in 0..=upper.earlier.len() {
            upper.length += upper.chunk(chunk).len();
        }
        self.length -= upper.length;
        upper
    }

    /// Returns the position of a key, or the position at which it belongs. Only the last chunk has one at its end.
    ///
    /// The searches of the standard library would instantiate several more functions for each map.
    pub(super) fn search<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, Position>
    where
        K: Borrow<Q>,
    {
        let earlier = self.earlier.as_slice();
        let mut chunks = 0..earlier.len();
        while chunks.start < chunks.end {
            let middle = (chunks.start + chunks.end) / 2;
            match earlier[middle].as_slice() {
                [.., (last, _)] if last.borrow().cmp(key).is_lt() => chunks.start = middle + 1,
                _ => chunks.end = middle,
            }
        }
        let chunk = chunks.start;
        let entries = self.chunk(chunk);
        let mut indexes = 0..entries.len();
        while indexes.start < indexes.end {
            let index = (indexes.start + indexes.end) / 2;
            let (candidate, _) = &entries[index];
            match candidate.borrow().cmp(key) {
                Ordering::Less => indexes.start = index + 1,
                Ordering::Equal => return Ok(Position { chunk, index }),
                Ordering::Greater => indexes.end = index,
            }
        }
        Err(Position { chunk, index: indexes.start })
    }

    /// Returns the position before the entries that a lower bound admits.
    pub(super) fn start_at<Q: Ord + ?Sized>(&self, bound: Bound<&Q>) -> Position
    where
        K: Borrow<Q>,
    {
        match bound {
            Bound::Included(key) => self.end_at(Bound::Excluded(key)),
            Bound::Excluded(key) => self.end_at(Bound::Included(key)),
            Bound::Unbounded => FIRST,
        }
    }

    /// Returns the position after the entries that an upper bound admits.
    pub(super) fn end_at<Q: Ord + ?Sized>(&self, bound: Bound<&Q>) -> Position
    where
        K: Borrow<Q>,
    {
        let (Bound::Included(key) | Bound::Excluded(key)) = bound else { return self.end() };
        match self.search(key) {
            Ok(at) if matches!(bound, Bound::Included(_)) => Position { index: at.index + 1, ..at },
            Ok(at) | Err(at) => at,
        }
    }

    fn end(&self) -> Position {
        Position { chunk: self.earlier.len(), index: self.last.len() }
    }

    fn before(&self, at: Position) -> Option<Position> {
        if at.index > 0 {
            return Some(Position { index: at.index - 1, ..at });
        }
        let chunk = at.chunk.checked_sub(1)?;
        Some(Position { chunk, index: self.chunk(chunk).len() - 1 })
    }

    pub(super) fn chunk(&self, chunk: usize) -> &[(K, V)] {
        let earlier = self.earlier.as_slice();
        if chunk < earlier.len() { earlier[chunk].as_slice() } else { self.last.as_slice() }
    }

    fn chunk_mut(&mut self, chunk: usize) -> &mut Chunk<K, V> {
        let earlier = self.earlier.as_mut_slice();
        if chunk < earlier.len() { &mut earlier[chunk] } else { &mut self.last }
    }

    pub(super) fn at_mut(&mut self, at: Position) -> &mut (K, V) {
        &mut self.chunk_mut(at.chunk).as_mut_slice()[at.index]
    }

    /// Inserts an entry, and returns its position.
    #[inline(never)]
    pub(super) fn insert_at(&mut self, mut at: Position, key: K, value: V) -> Position {
        if let Some(middle) = split_point(self.chunk(at.chunk).len(), at.index, self.length) {
            let chunk = self.chunk_mut(at.chunk);
            let upper = chunk.split_off(middle);
            let lower = mem::replace(chunk, upper);
            self.earlier.insert(at.chunk, lower);
            if at.index >= middle {
                at = Position { chunk: at.chunk + 1, index: at.index - middle };
            }
        }
        self.chunk_mut(at.chunk).insert(at.index, (key, value));
        self.length += 1;
        at
    }

    /// Removes an entry. Afterwards, `at` is the position that follows it.
    #[inline(never)]
    fn remove_at(&mut self, at: &mut Position) -> (K, V) {
        let entry = self.chunk_mut(at.chunk).remove(at.index);
        self.length -= 1;
        if at.chunk < self.earlier.len() {
            self.merge_with_next(at.chunk);
        }
        if at.chunk > 0
            && let Some(before) = self.merge_with_next(at.chunk - 1)
        {
            *at = Position { chunk: at.chunk - 1, index: before + at.index };
        }
        entry
    }

    /// Merges a chunk with the next one if it is empty, or if both are short. Then returns the length that it had.
    #[inline(never)]
    fn merge_with_next(&mut self, chunk: usize) -> Option<usize> {
        let length = self.chunk(chunk).len();
        if length > 0 && length + self.chunk(chunk + 1).len() > chunk_max(self.length) / 2 {
            return None;
        }
        let mut merged = self.earlier.remove(chunk);
        let next = self.chunk_mut(chunk);
        merged.append(next);
        *next = merged;
        Some(length)
    }

    #[inline(never)]
    fn retain_dyn(&mut self, condition: &mut dyn FnMut(&K, &mut V) -> bool) {
        let mut chunk = 0;
        while chunk <= self.earlier.len() {
            let entries = self.chunk_mut(chunk);
            let before = entries.len();
            entries.retain_mut(|(key, value)| condition(key, value));
            self.length -= before - entries.len();
            let was_merged = chunk > 0 && self.merge_with_next(chunk - 1).is_some();
            if !was_merged {
                chunk += 1;
            }
        }
    }
}

/// Returns the index at which a chunk must be split before an insertion at `index`, if it is full.
#[inline]
fn split_point(chunk_length: usize, index: usize, map_length: usize) -> Option<usize> {
    if chunk_length < SMALL_CHUNK || chunk_length < chunk_max(map_length) {
        return None;
    }
    // Ascending keys leave full chunks behind.
    Some(if index == chunk_length { chunk_length } else { chunk_length / 2 })
}

/// Returns about the square root of the length of a map. It is a power of two, like the capacity of a growing vector.
fn chunk_max(map_length: usize) -> usize {
    SMALL_CHUNK.max(1 << (map_length.max(1).ilog2() / 2))
}
