//! Digests: hashes that ignore the order within maps and sequences, so that two equal `HashMap`s hash alike.
//!
//! A value is encoded as CBOR, which is self-describing, and then decoded as a [`Digest`] instead of its own type.

use core::fmt;

use serde::Serialize;
use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::base::sorted_map::SortedMap;

/// Maps the digest of each field's name to the digest of that field's value.
pub(super) type FieldDigests = SortedMap<Digest, Digest>;

/// The key in [`FieldDigests`] for a value without named fields, which counts as one field.
const UNNAMED_FIELD: Digest = Digest(0);

/// The hash of CBOR's null, which encodes `None` and `()`.
const NULL_HASH: u64 = 0;

/// Returns the digest of each field of a struct.
///
/// A value without named fields counts as one field. The result is empty if CBOR cannot represent the value.
pub(super) fn hash_fields(value: &impl Serialize) -> FieldDigests {
    let mut cbor = Vec::new();
    if ciborium::into_writer(value, &mut cbor).is_err() {
        return FieldDigests::new();
    }
    hash_cbor_fields(&cbor)
}

fn hash_cbor_fields(cbor: &[u8]) -> FieldDigests {
    // CBOR encodes a struct as a map from names to values.
    if let Ok(fields) = ciborium::from_reader::<FieldDigests, _>(cbor) {
        return fields;
    }
    match ciborium::from_reader::<Digest, _>(cbor) {
        Ok(value_digest) => FieldDigests::from([(UNNAMED_FIELD, value_digest)]),
        Err(_) => FieldDigests::new(),
    }
}

/// Combines the digests of all fields of a value into one hash.
pub(super) fn hash_value(value: &impl Serialize) -> u64 {
    let mut combined_hash = 0;
    for Digest(field_hash) in hash_fields(value).values() {
        combined_hash = xxh3_64_with_seed(&field_hash.to_le_bytes(), combined_hash);
    }
    combined_hash
}

/// The order-independent hash of a value. Deserializing any value as this type computes it.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Digest(u64);

impl<'de> Deserialize<'de> for Digest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Digest, D::Error> {
        deserializer.deserialize_any(DigestVisitor).map(Digest)
    }
}

/// Hashes any value. For a collection, it hashes the sum of the items' hashes, so that their order does not matter.
struct DigestVisitor;

impl<'de> Visitor<'de> for DigestVisitor {
    type Value = u64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<u64, E> {
        self.visit_u128(value.into())
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<u64, E> {
        self.visit_i128(value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<u64, E> {
        self.visit_u128(value.into())
    }

    fn visit_i128<E: Error>(self, value: i128) -> Result<u64, E> {
        self.visit_bytes(&value.to_le_bytes())
    }

    fn visit_u128<E: Error>(self, value: u128) -> Result<u64, E> {
        self.visit_bytes(&value.to_le_bytes())
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<u64, E> {
        self.visit_bytes(&value.to_le_bytes())
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<u64, E> {
        self.visit_bytes(value.as_bytes())
    }

    fn visit_bytes<E: Error>(self, value: &[u8]) -> Result<u64, E> {
        Ok(xxh3_64(value))
    }

    fn visit_none<E: Error>(self) -> Result<u64, E> {
        Ok(NULL_HASH)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<u64, A::Error> {
        let mut sum = 0_u64;
        while let Some(Digest(item_hash)) = items.next_element()? {
            sum = sum.wrapping_add(item_hash);
        }
        self.visit_u64(sum)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<u64, A::Error> {
        let mut sum = 0_u64;
        while let Some((Digest(key_hash), Digest(value_hash))) = entries.next_entry()? {
            let entry_hash = xxh3_64_with_seed(&value_hash.to_le_bytes(), key_hash);
            sum = sum.wrapping_add(entry_hash);
        }
        self.visit_u64(sum)
    }
}
