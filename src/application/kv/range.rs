//! Ranges of keys.

use core::ops::Bound;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// A contiguous range of keys in lexicographic byte order.
///
/// From feature level 4, the store omits [system keys](crate::kv#system-keys) from a range, unless the range starts at
/// a system key.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Range {
    /// The inclusive lower bound.
    start: Bytes,
    end: End,
}

/// The upper bound of a [`Range`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
enum End {
    /// The range contains only its start key.
    Alone,
    /// The range ends before this key.
    Before(Bytes),
    /// The range has no upper bound.
    Open,
}

impl Range {
    /// Creates the range of a single key.
    #[must_use]
    pub fn key(key: impl Into<Bytes>) -> Range {
        Range { start: key.into(), end: End::Alone }
    }

    /// Creates the range of all keys that begin with `prefix`.
    #[must_use]
    pub fn prefix(prefix: impl Into<Bytes>) -> Range {
        let start = prefix.into();
        // The exclusive end is the prefix with its last byte incremented. Trailing 0xff bytes cannot be incremented, so
        // they are removed first. If no byte is left, there is no upper bound.
        let Some(incremented_position) = start.iter().rposition(|byte| *byte != 0xff) else {
            return Range { start, end: End::Open };
        };
        let mut end_key = start[..=incremented_position].to_vec();
        end_key[incremented_position] += 1;
        Range { start, end: End::Before(end_key.into()) }
    }

    /// Creates the range from `start` (inclusive) to `end` (exclusive).
    #[must_use]
    pub fn between(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Range {
        Range { start: start.into(), end: End::Before(end.into()) }
    }

    /// Creates the range of all keys.
    #[must_use]
    pub fn all() -> Range {
        Range { start: Bytes::new(), end: End::Open }
    }

    /// Removes the keys before `new_start` from the range, for example to read the next [`Page`](super::Page).
    #[must_use]
    pub fn starting_at(self, new_start: Bytes) -> Range {
        if new_start <= self.start {
            return self;
        }
        if self.is_single_key() {
            // Its only key is removed, so the range becomes empty.
            return Range::between(new_start.clone(), new_start);
        }
        Range { start: new_start, end: self.end }
    }

    /// Returns the range with `prefix` prepended to each of its keys.
    #[must_use]
    pub fn within(self, prefix: &[u8]) -> Range {
        let prefixed = |key: &[u8]| Bytes::from([prefix, key].concat());
        let end = match self.end {
            End::Alone => End::Alone,
            End::Before(end) => End::Before(prefixed(&end)),
            // The range extends to the last key with the prefix.
            End::Open => Range::prefix(prefix.to_vec()).end,
        };
        Range { start: prefixed(&self.start), end }
    }

    /// Returns whether `key` is within the bounds of the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end {
            End::Alone => key == self.start,
            End::Before(end) => key >= &self.start[..] && key < &end[..],
            End::Open => key >= &self.start[..],
        }
    }

    /// Returns whether this is the range of a single key.
    pub(super) fn is_single_key(&self) -> bool {
        self.end == End::Alone
    }

    /// Returns whether all keys of the range begin with `prefix`.
    pub(super) fn is_within_prefix(&self, prefix: &[u8]) -> bool {
        if !self.start.starts_with(prefix) {
            return false;
        }
        match &self.end {
            End::Alone => true,
            End::Before(end) if end.starts_with(prefix) => true,
            // The range is empty.
            End::Before(end) if *end <= self.start => true,
            // The range must end exactly where the keys with the prefix end, unless those have no upper bound.
            End::Before(_) | End::Open => {
                let prefix_range = Range::prefix(prefix.to_vec());
                prefix_range.end == End::Open || prefix_range.end == self.end
            }
        }
    }

    /// Returns the inclusive lower bound.
    pub(super) fn start(&self) -> &Bytes {
        &self.start
    }

    /// Returns the upper bound.
    pub(super) fn end_bound(&self) -> Bound<&[u8]> {
        match &self.end {
            End::Alone => Bound::Included(&self.start),
            End::Before(end) => Bound::Excluded(end),
            End::Open => Bound::Unbounded,
        }
    }

    /// Returns a prefix that all keys of the range share.
    pub(super) fn common_prefix(&self) -> Bytes {
        let length = match &self.end {
            End::Alone => self.start.len(),
            End::Open => 0,
            // In a range from `Range::prefix`, all keys begin with `start`, although the exclusive end does not.
            End::Before(_) if *self == Range::prefix(self.start.clone()) => self.start.len(),
            End::Before(end) => {
                self.start.iter().zip(end).take_while(|(start_byte, end_byte)| start_byte == end_byte).count()
            }
        };
        self.start.slice(..length)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_contains_exactly_the_keys_within_its_bounds() {
        let keys: [&[u8]; 8] = [b"", b"a", b"b", b"b\0", b"b\xff", b"b\xff\xff", b"c", b"\xff\xff"];
        let count = |range: &Range| keys.iter().filter(|key| range.contains(key)).count();
        for (range, expected, prefix) in [
            (Range::key("b"), 1, &b"b"[..]),
            (Range::prefix("b"), 4, b"b"),
            (Range::prefix(&b"b\xff"[..]), 2, b"b\xff"),
            (Range::prefix(&b"\xff"[..]), 1, b""),
            (Range::prefix(""), 8, b""),
            (Range::between("a", "b"), 1, b"a"),
            (Range::between("b", &b"b\xff"[..]), 2, b"b"),
            (Range::between("c", "a"), 0, b""),
            (Range::all(), 8, b""),
            (Range::key("b").starting_at("b".into()), 1, b"b"),
            (Range::key("a").starting_at("b".into()), 0, b"b"),
            (Range::prefix("b").starting_at(Bytes::from(&b"b\xff"[..])), 2, b"b\xff"),
        ] {
            assert_eq!(count(&range), expected, "{range:?}");
            assert_eq!(range.common_prefix(), prefix, "{range:?}");
            let has_prefix = |key: &&&[u8]| range.contains(key) && !key.starts_with(prefix);
            assert_eq!(keys.iter().find(has_prefix), None, "{range:?}");
        }
    }
}
