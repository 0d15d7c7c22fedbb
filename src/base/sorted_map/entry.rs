//! Changes or inserts a value with one search.

use super::map::{Position, SortedMap};

/// A key of a [`SortedMap`], which may have no value yet.
pub struct Entry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    key: K,
    /// `Ok` with the position of the key, or `Err` with the position at which to insert it, as in [`slice::binary_search`].
    search_result: Result<Position, Position>,
}

impl<K: Ord, V> SortedMap<K, V> {
    /// Returns the entry of a key.
    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        Entry { search_result: self.search(&key), map: self, key }
    }
}

impl<'a, K, V> Entry<'a, K, V> {
    /// Changes the value, if there is one.
    pub fn and_modify(self, change: impl FnOnce(&mut V)) -> Entry<'a, K, V> {
        if let Ok(position) = self.search_result {
            let (_, value) = self.map.entry_at_mut(position);
            change(value);
        }
        self
    }

    /// Returns the value, after inserting the result of `make` if there was none.
    pub fn or_insert_with(self, make: impl FnOnce() -> V) -> &'a mut V {
        let position = match self.search_result {
            Ok(position) => position,
            Err(position) => self.map.insert_at(position, self.key, make()),
        };
        let (_, value) = self.map.entry_at_mut(position);
        value
    }

    /// Returns the value, after inserting `value` if there was none.
    pub fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    /// Returns the value, after inserting the default if there was none.
    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }
}
