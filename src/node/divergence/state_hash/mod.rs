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

use crate::application::state_machine::{Encoding, VerifierReport, hash_byte_histogram};
use crate::base::features::{CONTENT_HASH, HASH_ENCODING};

/// Position of the two bits that name the encoding, from feature level [`HASH_ENCODING`] on.
const ENCODING_TAG_SHIFT: u32 = 62;
/// All bits below the encoding tag.
const HASH_MASK: u64 = (1 << ENCODING_TAG_SHIFT) - 1;
/// Bits 32 to 61, which hold the hash of the content from feature level [`CONTENT_HASH`] on.
const CONTENT_MASK: u64 = HASH_MASK & (u64::MAX << 32);

/// Combines an encoded state and the hash of its database rows into the value that nodes compare.
///
/// `verified` is what decoding the state again has revealed. Returns `None` if this node takes no part in the comparison.
pub(in crate::node) fn compute(
    encoded_state: &[u8],
    rows_hash: u64,
    verified: VerifierReport,
    feature_level: u16,
) -> Option<u64> {
    let mut hash = xxh3_64(encoded_state) ^ rows_hash;
    if feature_level < HASH_ENCODING {
        // A converted state was restored from another encoding, so its bytes may differ from those of the other nodes.
        return if verified.is_converted { None } else { Some(hash) };
    }
    if feature_level >= CONTENT_HASH {
        // Only a custom encoding brings its own hash. For the others, the frequencies of the byte values ignore order.
        let order_independent_hash =
            verified.content_hash.unwrap_or_else(|| hash_byte_histogram(encoded_state));
        let content_hash = order_independent_hash ^ rows_hash;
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
    is_same_encoding(own_hash, peer_hash, feature_level) && !has_same_bytes(own_hash, peer_hash)
}

/// Returns whether two results of [`compute`] show the same state apart from order, or `None` if they cannot be compared.
pub(super) fn has_same_content(own_hash: u64, peer_hash: u64, feature_level: u16) -> Option<bool> {
    if has_same_bytes(own_hash, peer_hash) {
        return Some(true);
    }
    if feature_level < CONTENT_HASH || !is_same_encoding(own_hash, peer_hash, feature_level) {
        return None;
    }
    Some((own_hash & CONTENT_MASK) == (peer_hash & CONTENT_MASK))
}

/// Compares all bits but the hash of the content, which for a custom encoding includes fields that a snapshot omits.
fn has_same_bytes(own_hash: u64, peer_hash: u64) -> bool {
    (own_hash & !CONTENT_MASK) == (peer_hash & !CONTENT_MASK)
}

/// Compares the encoding tags. Below [`HASH_ENCODING`], there are none, and all hashes are comparable.
fn is_same_encoding(own_hash: u64, peer_hash: u64, feature_level: u16) -> bool {
    feature_level < HASH_ENCODING || (own_hash >> ENCODING_TAG_SHIFT) == (peer_hash >> ENCODING_TAG_SHIFT)
}

#[cfg(test)]
mod tests;
