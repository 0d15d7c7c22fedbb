//! The in-memory representation of keys.

use core::borrow::Borrow;
use core::cmp::Ordering;
use core::fmt;
use core::ops::Deref;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::base::shared_map::SharedMap;

/// Size of the array of a [`Key::Short`]. With this size, a [`Key`] is no larger than a [`Bytes`].
const ARRAY_BYTES: usize = 24;
/// Position in that array of the byte that holds the length of the key.
const LENGTH_OFFSET: usize = ARRAY_BYTES - 1;
/// Maximum length of a short key: all of the array except the length byte.
const SHORT_BYTES_MAX: usize = ARRAY_BYTES - 1;
/// Short keys are compared in words of this size.
const WORD_BYTES: usize = size_of::<u64>();

/// A key in the store.
///
/// A lookup compares a key with about twenty others. Short keys are stored inline, because following a pointer takes
/// longer than the comparison.
#[derive(Clone)]
pub(super) enum Key {
    /// The key, then zeros as padding, then its length in the last byte.
    ///
    /// These arrays sort like the keys. If two keys differ only in trailing zeros, the length puts the shorter first.
    Short([u8; ARRAY_BYTES]),
    /// A key of more than [`SHORT_BYTES_MAX`] bytes.
    Long(Bytes),
}

impl Key {
    /// Returns a [`Key::Short`], or `None` if the key is too long for it.
    pub(super) fn try_short(bytes: &[u8]) -> Option<Key> {
        if bytes.len() > SHORT_BYTES_MAX {
            return None;
        }
        let mut array = [0; ARRAY_BYTES];
        array[..bytes.len()].copy_from_slice(bytes);
        array[LENGTH_OFFSET] = u8::try_from(bytes.len()).expect("the length is checked above");
        Some(Key::Short(array))
    }

    /// Like `map.get(key)`, but converts a short key first, because two short keys compare faster than two slices.
    pub(super) fn lookup<'a, V: Clone>(map: &'a SharedMap<Key, V>, key: &[u8]) -> Option<&'a V> {
        match Key::try_short(key) {
            Some(short_key) => map.get(&short_key),
            None => map.get(key),
        }
    }

    pub(super) fn to_bytes(&self) -> Bytes {
        match self {
            Key::Short(_) => Bytes::copy_from_slice(&self[..]),
            Key::Long(bytes) => bytes.clone(),
        }
    }
}

/// Converts the array of a short key to big-endian integers, which sort in the same order and compare faster.
fn to_words(array: &[u8; ARRAY_BYTES]) -> [u64; ARRAY_BYTES / WORD_BYTES] {
    let (chunks, _) = array.as_chunks::<WORD_BYTES>();
    core::array::from_fn(|index| u64::from_be_bytes(chunks[index]))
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
            Key::Short(array) => {
                let length = usize::from(array[LENGTH_OFFSET]);
                &array[..length]
            }
            Key::Long(bytes) => bytes,
        }
    }
}

/// Lets a map be searched with a slice. As `Borrow` requires, keys sort in the same order as their bytes.
impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Ord for Key {
    #[inline(always)]
    fn cmp(&self, other: &Key) -> Ordering {
        match (self, other) {
            (Key::Short(array), Key::Short(other_array)) => to_words(array).cmp(&to_words(other_array)),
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

/// A key is encoded like [`Bytes`].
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
