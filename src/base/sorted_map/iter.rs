//! The iterators of a [`SortedMap`], which all follow the order of its keys.
//!
//! A map stores its entries in *chunks*: sorted vectors, of which only the last may be empty. An iterator holds the entries
//! of one chunk at its `front`, those of another at its `back`, and the whole chunks between them in its `middle`. It walks
//! them with slice patterns, because `Flatten` would instantiate a dozen functions for each type of map.

use core::borrow::Borrow;
use core::mem;
use core::ops::RangeBounds;
use std::vec;

use super::map::{Chunk, Position, SortedMap};

impl<K, V> SortedMap<K, V> {
    /// Iterates over the entries.
    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter { entries: self.full_range(), remaining_count: self.length }
    }

    /// Iterates over the keys.
    pub fn keys(&self) -> Keys<'_, K, V> {
        Keys { entries: self.full_range(), remaining_count: self.length }
    }

    /// Iterates over the values.
    pub fn values(&self) -> Values<'_, K, V> {
        Values { entries: self.full_range(), remaining_count: self.length }
    }

    /// Iterates over the entries, with mutable values.
    pub fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut {
            front: &mut [],
            middle: self.leading_chunks.as_mut_slice(),
            back: self.last_chunk.as_mut_slice(),
        }
    }

    /// Iterates over mutable references to the values.
    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.iter_mut().map(|(_, value)| value)
    }

    /// Consumes the map, and iterates over its values.
    pub fn into_values(self) -> impl Iterator<Item = V> {
        self.into_iter().map(|(_, value)| value)
    }

    /// Consumes the map, and iterates over its keys.
    pub fn into_keys(self) -> impl Iterator<Item = K> {
        self.into_iter().map(|(key, _)| key)
    }

    /// Iterates over the entries whose keys are in a range. A range that ends before its start is empty.
    pub fn range<Q: Ord + ?Sized, R: RangeBounds<Q>>(&self, range: R) -> Range<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let start = self.lower_bound_position(range.start_bound());
        let end = self.upper_bound_position(range.end_bound());
        let is_inverted = end < start;
        self.range_between(start, if is_inverted { start } else { end })
    }

    /// Iterates from `start` (inclusive) to `end` (exclusive).
    fn range_between(&self, start: Position, end: Position) -> Range<'_, K, V> {
        let first_chunk = self.chunk(start.chunk_index);
        if start.chunk_index == end.chunk_index {
            return Range { front: &first_chunk[start.entry_index..end.entry_index], middle: &[], back: &[] };
        }
        Range {
            front: &first_chunk[start.entry_index..first_chunk.len()],
            middle: &self.leading_chunks[start.chunk_index + 1..end.chunk_index],
            back: &self.chunk(end.chunk_index)[0..end.entry_index],
        }
    }

    /// Iterates over all entries. `front` starts empty, and the first call of `next` fills it.
    fn full_range(&self) -> Range<'_, K, V> {
        Range { front: &[], middle: self.leading_chunks.as_slice(), back: self.last_chunk.as_slice() }
    }
}

/// The iterator of [`SortedMap::range`].
#[must_use]
pub struct Range<'a, K, V> {
    /// The remaining entries of the first chunk.
    front: &'a [(K, V)],
    /// The whole chunks between `front` and `back`.
    middle: &'a [Chunk<K, V>],
    /// The remaining entries of the last chunk.
    back: &'a [(K, V)],
}

// A derived `Clone` would require `K: Clone` and `V: Clone`.
impl<K, V> Clone for Range<'_, K, V> {
    fn clone(&self) -> Self {
        Range { front: self.front, middle: self.middle, back: self.back }
    }
}

impl<'a, K, V> Iterator for Range<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.front.is_empty() {
            if let [chunk, rest @ ..] = self.middle {
                self.front = chunk.as_slice();
                self.middle = rest;
            } else {
                self.front = self.back;
                self.back = &[];
            }
        }
        let [(key, value), rest @ ..] = self.front else { return None };
        self.front = rest;
        Some((key, value))
    }

    fn last(mut self) -> Option<Self::Item> {
        self.next_back()
    }
}

impl<K, V> DoubleEndedIterator for Range<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if self.back.is_empty() {
            if let [rest @ .., chunk] = self.middle {
                self.back = chunk.as_slice();
                self.middle = rest;
            } else {
                self.back = self.front;
                self.front = &[];
            }
        }
        let [rest @ .., (key, value)] = self.back else { return None };
        self.back = rest;
        Some((key, value))
    }
}

/// Defines an iterator over a whole map. It matches each entry against the pattern `$entry`, and yields `$part`, of type `$item`.
macro_rules! exact_size_iterator {
    ($(#[$doc:meta])* $name:ident, $item:ty, $entry:pat => $part:expr) => {
        $(#[$doc])*
        #[must_use]
        pub struct $name<'a, K, V> {
            entries: Range<'a, K, V>,
            remaining_count: usize,
        }

        impl<K, V> Clone for $name<'_, K, V> {
            fn clone(&self) -> Self {
                $name { entries: self.entries.clone(), remaining_count: self.remaining_count }
            }
        }

        impl<'a, K, V> Iterator for $name<'a, K, V> {
            type Item = $item;

            fn next(&mut self) -> Option<$item> {
                let $entry = self.entries.next()?;
                self.remaining_count -= 1;
                Some($part)
            }

            fn size_hint(&self) -> (usize, Option<usize>) {
                (self.remaining_count, Some(self.remaining_count))
            }

            fn last(mut self) -> Option<$item> {
                self.next_back()
            }
        }

        impl<K, V> DoubleEndedIterator for $name<'_, K, V> {
            fn next_back(&mut self) -> Option<Self::Item> {
                let $entry = self.entries.next_back()?;
                self.remaining_count -= 1;
                Some($part)
            }
        }

        impl<K, V> ExactSizeIterator for $name<'_, K, V> {}
    };
}

exact_size_iterator! {
    /// The iterator of [`SortedMap::iter`].
    Iter, (&'a K, &'a V), entry => entry
}

exact_size_iterator! {
    /// The iterator of [`SortedMap::keys`].
    Keys, &'a K, (key, _) => key
}

exact_size_iterator! {
    /// The iterator of [`SortedMap::values`].
    Values, &'a V, (_, value) => value
}

/// The iterator of [`SortedMap::iter_mut`].
#[must_use]
pub struct IterMut<'a, K, V> {
    front: &'a mut [(K, V)],
    middle: &'a mut [Chunk<K, V>],
    back: &'a mut [(K, V)],
}

impl<'a, K, V> Iterator for IterMut<'a, K, V> {
    type Item = (&'a K, &'a mut V);

    fn next(&mut self) -> Option<Self::Item> {
        if self.front.is_empty() {
            if let [chunk, rest @ ..] = mem::take(&mut self.middle) {
                self.front = chunk.as_mut_slice();
                self.middle = rest;
            } else {
                self.front = mem::take(&mut self.back);
            }
        }
        let [(key, value), rest @ ..] = mem::take(&mut self.front) else { return None };
        self.front = rest;
        Some((key, value))
    }
}

impl<'a, K, V> IntoIterator for &'a SortedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Iter<'a, K, V> {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut SortedMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = IterMut<'a, K, V>;

    fn into_iter(self) -> IterMut<'a, K, V> {
        self.iter_mut()
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = IntoIter<K, V>;

    fn into_iter(self) -> IntoIter<K, V> {
        IntoIter {
            front: vec::IntoIter::default(),
            middle: self.leading_chunks.into_iter(),
            back: self.last_chunk,
            remaining_count: self.length,
        }
    }
}

/// The iterator that consumes a [`SortedMap`]. It frees each chunk that it has passed.
#[must_use]
pub struct IntoIter<K, V> {
    front: vec::IntoIter<(K, V)>,
    middle: vec::IntoIter<Chunk<K, V>>,
    back: Chunk<K, V>,
    remaining_count: usize,
}

impl<K, V> Iterator for IntoIter<K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        if self.remaining_count == 0 {
            return None;
        }
        self.remaining_count -= 1;
        // Entries remain, so if `front` is used up, the next chunk has one.
        if self.front.len() == 0 {
            let next_chunk = self.middle.next().unwrap_or_else(|| mem::take(&mut self.back));
            self.front = next_chunk.into_iter();
        }
        self.front.next()
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.remaining_count, Some(self.remaining_count))
    }
}
