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

use crate::application::state_machine::{Encoding, Verified};

/// Lowest feature level at which a hash names its encoding.
const ENCODING_NAMED: u16 = 6;
/// Number of bits that depend on the state at that level.
const STATE_BITS: u32 = 62;

/// Returns the value to compare for a state with this hash, if there is one.
pub(in crate::node) fn of(hash: u64, verified: Verified, feature_level: u16) -> Option<u64> {
    if feature_level < ENCODING_NAMED {
        return (!verified.is_converted).then_some(hash);
    }
    let encoding: u64 = match verified.encoding {
        Encoding::Standard => 0,
        Encoding::Cbor => 1,
        Encoding::Custom => 2,
    };
    Some((encoding << STATE_BITS) | (hash & ((1 << STATE_BITS) - 1)))
}

/// Returns whether two such values prove that the states differ.
pub(in crate::node) fn differ(ours: u64, theirs: u64, feature_level: u16) -> bool {
    ours != theirs && (feature_level < ENCODING_NAMED || ours >> STATE_BITS == theirs >> STATE_BITS)
}

#[cfg(test)]
mod tests;
