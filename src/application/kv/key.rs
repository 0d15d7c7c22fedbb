//! The in-memory representation of keys.

use core::borrow::Borrow;
use core::cmp::Ordering;
use core::fmt;
use core::ops::Deref;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::base::shared_map::SharedMap;

/// Maximum length of a short key. With it, a [`Key`] is as large as a [`Bytes`].
const SHORT_BYTES_MAX: usize = 23;

/// A key in the store.
///
/// A lookup compares a key with about twenty others. Short keys are stored inline, because following a pointer takes
/// longer than the comparison.
#[derive(Clone)]
pub(super) enum Key {
    /// The bytes, padded with zeros, with the length in the last byte. These arrays sort in the same order as the keys.
    Short([u8; SHORT_BYTES_MAX + 1]),
    Long(Bytes),
}

impl Key {
    /// Returns the inline form of a key, or `None` if it is too long.
    pub(super) fn try_short(bytes: &[u8]) -> Option<Key> {
        let length = u8::try_from(bytes.len()).ok()?;
        let mut short = [0; SHORT_BYTES_MAX + 1];
        let (length_byte, key_bytes) = short.split_last_mut()?;
        key_bytes.get_mut(..bytes.len())?.copy_from_slice(bytes);
        *length_byte = length;
        Some(Key::Short(short))
    }

    /// Looks up a key. Short keys are compared faster with each other than with a slice.
    pub(super) fn lookup<'a, V: Clone>(map: &'a SharedMap<Key, V>, key: &[u8]) -> Option<&'a V> {
        match Key::try_short(key) {
            Some(short_key) => map.get(&short_key),
            None => map.get(key),
        }
    }

    pub(super) fn to_bytes(&self) -> Bytes {
        match self {
            Key::Short(_) => Bytes::copy_from_slice(self),
            Key::Long(bytes) => bytes.clone(),
        }
    }
}

/// Converts a short key to integers that sort in the same order and compare faster than bytes.
fn to_words(short: &[u8; SHORT_BYTES_MAX + 1]) -> [u64; 3] {
    let (words, _) = short.as_chunks();
    core::array::from_fn(|index| words.get(index).map_or(0, |bytes| u64::from_be_bytes(*bytes)))
}

impl From<Bytes> for Key {
    fn from(bytes: Bytes) -> Key {
        Key::try_short(&bytes).unwrap_or(Key::Long(bytes))
    }
}

impl From<&[u8]> for Key {
    fn from(bytes: &[u8]) -> Key {
        Key::try_short(bytes).unwrap_or_else(|| Key::Long(Bytes::copy_from_slice(bytes)))
    }
}

impl Deref for Key {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Key::Short(bytes) => &bytes[..usize::from(bytes[SHORT_BYTES_MAX])],
            Key::Long(bytes) => bytes,
        }
    }
}

/// Keys sort in the same order as their bytes.
impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Ord for Key {
    #[inline(always)]
    fn cmp(&self, other: &Key) -> Ordering {
        match (self, other) {
            (Key::Short(bytes), Key::Short(other_bytes)) => to_words(bytes).cmp(&to_words(other_bytes)),
            _ => self[..].cmp(&other[..]),
        }
    }
}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Key) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Key) -> bool {
        self[..] == other[..]
    }
}

impl Eq for Key {}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_bytes().fmt(f)
    }
}

/// Has the format of [`Bytes`].
impl Serialize for Key {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self)
    }
}

impl<'de> Deserialize<'de> for Key {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Key, D::Error> {
        Bytes::deserialize(deserializer).map(Key::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::codec;

    #[test]
    fn key_of_any_length_preserves_its_bytes_order_and_encoding() {
        assert_eq!(size_of::<Key>(), size_of::<Bytes>());
        let all = [0, 1, SHORT_BYTES_MAX - 1, SHORT_BYTES_MAX, SHORT_BYTES_MAX + 1, 300]
            .map(|length| vec![7; length]);
        let all: Vec<Bytes> =
            all.into_iter().chain([vec![7, 0], vec![8], vec![0; 24]]).map(Bytes::from).collect();
        for one in &all {
            let key = Key::from(one.clone());
            assert_eq!((&key[..], key.to_bytes()), (&one[..], one.clone()));
            assert_eq!(codec::encode(&key), codec::encode(one));
            assert_eq!(codec::decode::<Key>(&codec::encode(one)), Ok(key.clone()));
            for other in &all {
                assert_eq!(key.cmp(&Key::from(other.clone())), one.cmp(other));
                assert_eq!(key == Key::from(other.clone()), one == other);
            }
        }
    }
}
