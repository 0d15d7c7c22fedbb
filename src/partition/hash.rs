//! The hash functions for partition placement, version 1. Their results never change.
//!
//! ```text
//!   key   = xxh3("P1" ‖ u32le(length of topic) ‖ topic ‖ u32le(partition))
//!   node  = xxh3("N1" ‖ u32le(length of id) ‖ id)
//!   point = fmix64(node ^ (j · 0x9E3779B97F4A7C15)), for j from 0
//!   place = fmix64(key); the first point at or after it owns the key, wrapping around the ring
//!   score = fmix64(key ^ node); the node with the highest score owns the key
//!   partition of a record = xxh3("K1" ‖ record key) mod number of partitions
//! ```
//!
//! The *key* identifies a partition, and is unrelated to the key of a record. `point` and `place` are positions on a consistent
//! hash ring, for a virtual node and for a key. `score` is the weight in rendezvous hashing.
//!
//! XXH3-64 with seed 0 has been frozen since xxHash 0.8.0; `fmix64` is the finalizer of MurmurHash3. All arithmetic
//! wraps at 2^64. The result does not depend on the word size, the byte order, or the compiler version.
//! `tests/library/placement.rs` checks the functions against test vectors from another implementation.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::base::primitives::saturating_u32;

/// Version of the placement hash, for storing alongside an assignment that was computed with it.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[non_exhaustive]
pub enum PlacementVersion {
    /// The hash of this module.
    #[default]
    V1,
}

/// Length of the tag with which the input of a hash begins.
const TAG_BYTES: usize = 2;
/// Position of the name in the input of a hash, after the tag and the name's length.
const NAME_START: usize = TAG_BYTES + size_of::<u32>();
/// Length of the longest suffix, which is a partition number.
const SUFFIX_BYTES_MAX: usize = size_of::<u32>();
/// Size of the stack buffer for the input of a hash: one cache line.
const BUFFER_BYTES: usize = 64;
/// Maximum length of a name that is hashed in that buffer, without a heap allocation.
const SHORT_NAME_BYTES_MAX: usize = BUFFER_BYTES - NAME_START - SUFFIX_BYTES_MAX;
/// 2^64 divided by the golden ratio: multiples of it are far apart.
const GOLDEN_RATIO: u64 = 0x9E37_79B9_7F4A_7C15;

/// Returns the key of a partition, for lookups in a [`HashRing`](super::HashRing) or a
/// [`Rendezvous`](super::Rendezvous).
#[must_use]
pub fn key(topic: &str, partition: u32) -> u64 {
    hash_tagged(*b"P1", topic.as_bytes(), partition.to_le_bytes())
}

/// Returns the hash of a node ID.
#[must_use]
pub fn node(id: &str) -> u64 {
    let no_suffix = [];
    hash_tagged(*b"N1", id.as_bytes(), no_suffix)
}

/// Returns the partition for a record key in a topic with `partition_count` partitions, or 0 if `partition_count` is 0.
#[must_use]
pub fn partition_of(record_key: &[u8], partition_count: u32) -> u32 {
    if partition_count == 0 {
        return 0;
    }
    let hash = xxh3_64(&[&b"K1"[..], record_key].concat());
    u32::try_from(hash % u64::from(partition_count)).expect("less than a number of 32 bits")
}

/// Returns the position of a key on the ring.
#[must_use]
pub fn place(key: u64) -> u64 {
    fmix64(key)
}

/// Returns the position on the ring of one of a node's points (virtual nodes).
#[must_use]
pub fn point(node_hash: u64, point_index: u32) -> u64 {
    fmix64(node_hash ^ u64::from(point_index).wrapping_mul(GOLDEN_RATIO))
}

/// Returns the score of a node for a key (Thaler and Ravishankar 1998: highest random weight).
#[must_use]
pub fn score(key: u64, node_hash: u64) -> u64 {
    fmix64(key ^ node_hash)
}

/// The finalizer of MurmurHash3: a change of one input bit changes each output bit with probability one half.
pub(super) fn fmix64(mut bits: u64) -> u64 {
    bits ^= bits >> 33;
    bits = bits.wrapping_mul(0xFF51_AFD7_ED55_8CCD);
    bits ^= bits >> 33;
    bits = bits.wrapping_mul(0xC4CE_B9FE_1A85_EC53);
    bits ^ (bits >> 33)
}

/// Hashes `tag ‖ u32le(length of name) ‖ name ‖ suffix`.
fn hash_tagged<const SUFFIX_BYTES: usize>(
    tag: [u8; TAG_BYTES],
    name: &[u8],
    suffix: [u8; SUFFIX_BYTES],
) -> u64 {
    // Names never reach 4 GiB. If they did, all of them would be hashed with this length.
    let name_length = saturating_u32(name.len()).to_le_bytes();
    if name.len() > SHORT_NAME_BYTES_MAX {
        return xxh3_64(&[&tag[..], &name_length, name, &suffix].concat());
    }
    let mut input = [0; BUFFER_BYTES];
    input[..TAG_BYTES].copy_from_slice(&tag);
    input[TAG_BYTES..NAME_START].copy_from_slice(&name_length);
    let name_end = NAME_START + name.len();
    input[NAME_START..name_end].copy_from_slice(name);
    input[name_end..name_end + SUFFIX_BYTES].copy_from_slice(&suffix);
    xxh3_64(&input[..name_end + SUFFIX_BYTES])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_and_long_names_are_hashed_alike() {
        for length in [0, 1, SHORT_NAME_BYTES_MAX - 1, SHORT_NAME_BYTES_MAX, SHORT_NAME_BYTES_MAX + 1, 1000] {
            let topic = "t".repeat(length);
            let mut bytes = b"P1".to_vec();
            bytes.extend(u32::try_from(length).unwrap().to_le_bytes());
            bytes.extend(topic.as_bytes());
            bytes.extend(7_u32.to_le_bytes());
            assert_eq!(key(&topic, 7), xxh3_64(&bytes), "{length} bytes");
        }
    }

    #[test]
    fn record_key_maps_to_stable_partition() {
        assert_eq!([0, 1].map(|count| partition_of(b"colour", count)), [0, 0]);
        assert_eq!(partition_of(b"colour", 64), 43);
        let used: std::collections::BTreeSet<u32> =
            (0..1000_u32).map(|key| partition_of(&key.to_le_bytes(), 64)).collect();
        assert_eq!(used.len(), 64);
    }

    #[test]
    fn topic_name_and_partition_number_are_hashed_unambiguously() {
        assert_ne!(key("a", 1), key("a\u{1}", 0));
        assert_ne!(key("n", 0), node("n"));
        assert_ne!(point(node("a"), 0), point(node("a"), 1));
    }
}
