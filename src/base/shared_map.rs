//! A copy-on-write ordered map that is cheap to clone.
//!
//! # The problem
//!
//! A snapshot needs a copy of the replicated state, which the node's task makes between two inputs. Copying a million
//! keys takes longer than a follower waits for the leader's next heartbeat.
//!
//! # The idea
//!
//! The map stores its entries in chunks of up to 256, which clones share. Cloning copies only the list of chunks, which
//! is roughly a hundred times shorter than the list of entries. A write first copies the affected chunk if another
//! clone still shares it.

use core::borrow::Borrow;
use core::ops::Bound;
use std::sync::Arc;

use serde::ser::SerializeMap as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::base::knobs::Knob;
use crate::base::sorted_map::SortedMap;

/// Maximum number of entries in a chunk. A longer one is split.
const CHUNK_ENTRIES_MAX: usize = 256;
/// Number of entries below which a chunk is merged with the one before it, if together they fill at most half a chunk.
const MERGE_THRESHOLD_ENTRIES: usize = 32;

/// Chunks by their *chunk key*, which is a lower bound of the keys in the chunk.
type Chunks<K, V> = SortedMap<K, Arc<SortedMap<K, V>>>;

/// An ordered map whose clones share their entries until one of them is modified.
///
/// It serializes like a `BTreeMap` with the same entries, so it can replace one without changing the snapshot format.
#[derive(Clone, Debug)]
pub struct SharedMap<K, V> {
    chunks: Chunks<K, V>,
    length: usize,
}

impl<K, V> Default for SharedMap<K, V> {
    fn default() -> SharedMap<K, V> {
        SharedMap { chunks: SortedMap::new(), length: 0 }
    }
}

impl<K: Clone + Ord, V: Clone> SharedMap<K, V> {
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

    /// Returns the value of a key.
    #[must_use]
    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (_, chunk) = self.chunk_of(key)?;
        chunk.get(key)
    }

    /// Returns a mutable reference to the value of a key.
    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let (_, chunk) = chunk_for_update(&mut self.chunks, key)?;
        chunk.get_mut(key)
    }

    /// Sets the value of a key, and returns the previous value.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        let chunk = chunk_for_insert(&mut self.chunks, &key);
        let previous_value = chunk.insert(key, value);
        if previous_value.is_none() {
            self.length += 1;
            if let Some((middle_key, upper_half)) = split_if_too_long(chunk) {
                self.chunks.insert(middle_key, upper_half);
            }
        }
        previous_value
    }

    /// Calls `update` with the value of a key. If the key is absent, inserts the result of `make_value` instead.
    pub(crate) fn update_or_insert_with(
        &mut self,
        key: K,
        update: impl FnOnce(&mut V),
        make_value: impl FnOnce() -> V,
    ) {
        let chunk = chunk_for_insert(&mut self.chunks, &key);
        let previous_length = chunk.len();
        chunk.entry(key).and_modify(update).or_insert_with(make_value);
        if chunk.len() > previous_length {
            self.length += 1;
            if let Some((middle_key, upper_half)) = split_if_too_long(chunk) {
                self.chunks.insert(middle_key, upper_half);
            }
        }
    }

    /// Removes a key, and returns its value.
    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let (chunk_key, chunk) = chunk_for_update(&mut self.chunks, key)?;
        let removed = chunk.remove(key)?;
        self.length -= 1;
        if chunk.len() < MERGE_THRESHOLD_ENTRIES {
            let chunk_key = chunk_key.clone();
            self.merge_with_previous(&chunk_key);
        }
        Some(removed)
    }

    /// Iterates in key order from the bound `start` to the end of the map, like `BTreeMap::range`.
    pub fn from<'a, Q: Ord + ?Sized>(
        &'a self,
        start: Bound<&'a Q>,
    ) -> impl Iterator<Item = (&'a K, &'a V)> + use<'a, K, V, Q>
    where
        K: Borrow<Q>,
    {
        let first_chunk_key = match start {
            Bound::Included(key) | Bound::Excluded(key) => self.chunk_key_of(key),
            Bound::Unbounded => self.chunks.keys().next(),
        };
        // An empty map has no first chunk, and yields nothing.
        let chunks = first_chunk_key
            .into_iter()
            .flat_map(|first_chunk_key| self.chunks.range::<K, _>(first_chunk_key..));
        chunks.flat_map(move |(_, chunk)| chunk.range::<Q, _>((start, Bound::Unbounded)))
    }

    /// Iterates in key order, starting at the key `start` (inclusive).
    pub fn iter_from(&self, start: K) -> impl Iterator<Item = (&K, &V)> {
        let first_chunk_key = self.chunk_key_of(&start).cloned();
        // An empty map has no first chunk, and yields nothing.
        let chunks =
            first_chunk_key.into_iter().flat_map(|first_chunk_key| self.chunks.range(first_chunk_key..));
        chunks.flat_map(move |(_, chunk)| chunk.range(start.clone()..))
    }

    /// Counts the entries from `start` (inclusive) to `end`, in time proportional to the number of chunks.
    #[must_use]
    pub fn count<Q: Ord + ?Sized>(&self, start: &Q, end: Bound<&Q>) -> usize
    where
        K: Borrow<Q>,
    {
        let count_up_to = |upper_bound: Bound<&Q>| {
            let key = match upper_bound {
                Bound::Included(key) | Bound::Excluded(key) => key,
                Bound::Unbounded => return self.length,
            };
            let Some((last_chunk_key, last_chunk)) = self.chunk_of(key) else { return 0 };
            let entries_in_earlier_chunks: usize =
                self.chunks.range::<K, _>(..last_chunk_key).map(|(_, chunk)| chunk.len()).sum();
            entries_in_earlier_chunks + last_chunk.range::<Q, _>((Bound::Unbounded, upper_bound)).count()
        };
        // A range that ends before its start is empty.
        count_up_to(end).saturating_sub(count_up_to(Bound::Excluded(start)))
    }

    /// Iterates over all entries in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.chunks.values().flat_map(|chunk| chunk.iter())
    }

    /// Returns the chunk in which a key is, or would be, with its chunk key. `None` only if the map is empty.
    fn chunk_of<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &Arc<SortedMap<K, V>>)>
    where
        K: Borrow<Q>,
    {
        let floor_chunk = self.chunks.range::<Q, _>((Bound::Unbounded, Bound::Included(key))).next_back();
        // A key below all chunk keys belongs to the first chunk.
        floor_chunk.or_else(|| self.chunks.first_key_value())
    }

    fn chunk_key_of<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&K>
    where
        K: Borrow<Q>,
    {
        self.chunk_of(key).map(|(chunk_key, _)| chunk_key)
    }

    /// Merges a chunk into the one before it, if together they fill at most half a chunk. An empty chunk is always removed.
    fn merge_with_previous(&mut self, chunk_key: &K) {
        let chunk = &self.chunks[chunk_key];
        let previous = self.chunks.range::<K, _>(..chunk_key).next_back();
        let can_merge = previous
            .is_some_and(|(_, previous_chunk)| previous_chunk.len() + chunk.len() <= chunk_entries_max() / 2);
        if !can_merge && !chunk.is_empty() {
            return;
        }
        let previous_chunk_key = previous.map(|(previous_chunk_key, _)| previous_chunk_key.clone());
        let removed_chunk = self.chunks.remove(chunk_key).expect("the bound is that of a chunk");
        if let Some(previous_chunk_key) = previous_chunk_key
            && let Some(previous_chunk) = self.chunks.get_mut(&previous_chunk_key)
        {
            Arc::make_mut(previous_chunk).extend(Arc::unwrap_or_clone(removed_chunk));
        }
    }
}

/// Returns [`CHUNK_ENTRIES_MAX`], unless the simulator has lowered that limit.
#[inline]
fn chunk_entries_max() -> usize {
    Knob::MapChunk.or(CHUNK_ENTRIES_MAX)
}

/// Returns the chunk that a key belongs to, after copying it if other maps share it.
fn chunk_for_insert<'a, K: Clone + Ord, V: Clone>(
    chunks: &'a mut Chunks<K, V>,
    key: &K,
) -> &'a mut SortedMap<K, V> {
    if chunks.first_key_value().is_none_or(|(first_chunk_key, _)| key < first_chunk_key) {
        // The map is empty, or `key` is below all chunk keys. It becomes the chunk key of the first chunk, which may be new.
        let first_chunk = chunks.pop_first().map(|(_, chunk)| chunk).unwrap_or_default();
        chunks.insert(key.clone(), first_chunk);
    }
    let (_, chunk) = chunks.floor_mut(key).expect("no key is below the first bound");
    Arc::make_mut(chunk)
}

/// Removes the upper half of a chunk that is too long, and returns it with its chunk key.
fn split_if_too_long<K: Clone + Ord, V>(chunk: &mut SortedMap<K, V>) -> Option<(K, Arc<SortedMap<K, V>>)> {
    if chunk.len() <= chunk_entries_max() {
        return None;
    }
    let middle_key = chunk.keys().nth(chunk.len() / 2).cloned()?;
    let upper_half = chunk.split_off(&middle_key);
    Some((middle_key, Arc::new(upper_half)))
}

/// Returns the chunk that may contain a key, with its chunk key, after copying it if other maps share it.
///
/// Returns `None` instead of copying a chunk that lacks the key.
fn chunk_for_update<'a, K, V, Q>(
    chunks: &'a mut Chunks<K, V>,
    key: &Q,
) -> Option<(&'a K, &'a mut SortedMap<K, V>)>
where
    K: Borrow<Q> + Clone + Ord,
    V: Clone,
    Q: Ord + ?Sized,
{
    let (chunk_key, chunk) = chunks.floor_mut(key)?;
    let is_shared = Arc::strong_count(chunk) > 1;
    if is_shared && !chunk.contains_key(key) {
        return None;
    }
    Some((chunk_key, Arc::make_mut(chunk)))
}

impl<K: Clone + Ord, V: Clone + PartialEq> PartialEq for SharedMap<K, V> {
    fn eq(&self, other: &SharedMap<K, V>) -> bool {
        self.length == other.length && self.iter().eq(other.iter())
    }
}

impl<K: Clone + Ord, V: Clone + Eq> Eq for SharedMap<K, V> {}

impl<K: Clone + Ord, V: Clone> FromIterator<(K, V)> for SharedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> SharedMap<K, V> {
        let mut map = SharedMap::default();
        for (key, value) in entries {
            map.insert(key, value);
        }
        map
    }
}

/// Writes the same bytes as a `BTreeMap` with the same entries.
impl<K: Clone + Ord + Serialize, V: Clone + Serialize> Serialize for SharedMap<K, V> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(Some(self.length))?;
        for (key, value) in self.iter() {
            map.serialize_entry(key, value)?;
        }
        map.end()
    }
}

impl<'de, K, V> Deserialize<'de> for SharedMap<K, V>
where
    K: Clone + Deserialize<'de> + Ord,
    V: Clone + Deserialize<'de>,
{
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<SharedMap<K, V>, D::Error> {
        Ok(SortedMap::deserialize(deserializer)?.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::base::codec;
    use crate::base::rng::Seed;

    #[test]
    fn map_matches_btree_map_and_clones_are_isolated() {
        let mut draws = Seed::new(1).stream("shared map", 0);
        let mut shared = SharedMap::default();
        let mut plain = BTreeMap::new();
        let mut copies = Vec::new();
        for step in 0..20_000_u64 {
            // The map grows, shrinks until it is almost empty, and grows again.
            let key = draws.below(3000);
            let grows = step % 8000 < 5000;
            if draws.chance(if grows { 4 } else { 1 }, 5) {
                if step % 2 == 0 {
                    assert_eq!(shared.insert(key, step), plain.insert(key, step));
                } else {
                    shared.update_or_insert_with(key, |value| *value += step, || step);
                    plain.entry(key).and_modify(|value| *value += step).or_insert(step);
                }
            } else {
                assert_eq!(shared.remove(&key), plain.remove(&key));
            }
            assert_eq!(shared.get(&key), plain.get(&key));
            assert_eq!((shared.len(), shared.is_empty()), (plain.len(), plain.is_empty()));
            if let (Some(value), Some(same)) = (shared.get_mut(&step), plain.get_mut(&step)) {
                *value = 0;
                *same = 0;
            }
            if step % 1000 == 0 {
                copies.push((shared.clone(), plain.clone()));
                let from = draws.below(3000);
                assert!(
                    shared
                        .from(Bound::Excluded(&from))
                        .eq(plain.range((Bound::Excluded(from), Bound::Unbounded)))
                );
                assert!(shared.from(Bound::Included(&from)).eq(plain.range(from..)));
                assert!(shared.iter_from(from).eq(plain.range(from..)));
                let counted = shared.count(&from, Bound::Excluded(&2000));
                assert_eq!(counted, plain.range(from..2000.max(from)).count());
                assert!(shared.chunks.values().all(|chunk| (1..=CHUNK_ENTRIES_MAX).contains(&chunk.len())));
            }
        }
        for (shared, plain) in copies {
            assert!(shared.iter().eq(&plain));
            let bytes = codec::encode(&shared);
            assert_eq!(bytes, codec::encode(&plain));
            assert_eq!(codec::decode::<SharedMap<u64, u64>>(&bytes), Ok(shared));
        }
    }
}
