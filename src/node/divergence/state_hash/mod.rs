//! The hash by which nodes compare their states.
//!
//! A binary may repair the encoding of its snapshots without a new version, so equal states can have different bytes.
//! From feature level 6 on, a hash therefore names its encoding, and only hashes of the same encoding are compared:
//!
//! ```text
//!   | encoding: 2 bits | hash of the encoded state: 62 bits |
//! ```
//!
//! Below that level, all 64 bits are the hash. A node that has restored a snapshot in another encoding than its own then
//! takes no part in the comparison of states.
//!
//! Equal states also have different bytes if they contain a `HashMap`. That deserves an alarm, but must not take a node out
//! of service. From level 7 on, a part of the hash therefore ignores all order:
//!
//! ```text
//!   | encoding: 2 bits | hash of the content: 30 bits | hash of the encoded state: 32 bits |
//! ```

use xxhash_rust::xxh3::xxh3_64;

use crate::application::state_machine::{Encoding, Verified, hash_of_histogram};
use crate::base::features::{CONTENT_HASH, HASH_ENCODING};

/// Number of bits that depend on the state from feature level [`HASH_ENCODING`] on.
const ENCODING_TAG_SHIFT: u32 = 62;
/// The bits below the encoding.
const HASH_MASK: u64 = (1 << ENCODING_TAG_SHIFT) - 1;
/// The bits that ignore order, from feature level [`CONTENT_HASH`] on.
const CONTENT_MASK: u64 = (1 << ENCODING_TAG_SHIFT) - (1 << 32);

/// Returns the value to compare for an encoded state and the hash of its rows on disk, if there is one.
pub(in crate::node) fn compute(
    encoded_state: &[u8],
    rows_hash: u64,
    verified: Verified,
    feature_level: u16,
) -> Option<u64> {
    let mut hash = xxh3_64(encoded_state) ^ rows_hash;
    if feature_level < HASH_ENCODING {
        return (!verified.is_converted).then_some(hash);
    }
    if feature_level >= CONTENT_HASH {
        let content_hash =
            verified.content_hash.unwrap_or_else(|| hash_of_histogram(encoded_state)) ^ rows_hash;
        hash = (hash & !CONTENT_MASK) | (content_hash & CONTENT_MASK);
    }
    let encoding_tag: u64 = match verified.encoding {
        Encoding::Standard => 0,
        Encoding::Cbor => 1,
        Encoding::Custom => 2,
    };
    Some((encoding_tag << ENCODING_TAG_SHIFT) | (hash & HASH_MASK))
}

/// Returns whether two results of [`compute`] prove that the encoded states differ.
pub(in crate::node) fn encoded_states_differ(own_hash: u64, peer_hash: u64, feature_level: u16) -> bool {
    // The content bits are ignored: for a custom encoding, they include the fields that `save` omits.
    let bytes_differ = (own_hash ^ peer_hash) & !CONTENT_MASK != 0;
    let is_same_encoding =
        feature_level < HASH_ENCODING || own_hash >> ENCODING_TAG_SHIFT == peer_hash >> ENCODING_TAG_SHIFT;
    bytes_differ && is_same_encoding
}

/// Returns whether two values of this feature level show the same state apart from order, or `None` if they cannot tell.
pub(super) fn has_same_content(own_hash: u64, peer_hash: u64, feature_level: u16) -> Option<bool> {
    let differing_bits = own_hash ^ peer_hash;
    let has_same_bytes = differing_bits & !CONTENT_MASK == 0;
    if has_same_bytes {
        return Some(true);
    }
    if feature_level < CONTENT_HASH || !encoded_states_differ(own_hash, peer_hash, feature_level) {
        return None;
    }
    Some(differing_bits & CONTENT_MASK == 0)
}

#[cfg(test)]
mod tests;
