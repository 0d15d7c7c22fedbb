//! Hashes that ignore the order within maps and sequences, so that two equal `HashMap`s have the same.

use core::fmt;

use serde::Serialize;
use serde::de::{Deserialize, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::base::sorted_map::SortedMap;

/// The hashes of the names of a struct's fields, with those of their values.
pub(super) type FieldDigests = SortedMap<Digest, Digest>;

/// Stands for the name of the only field of a value that has no named fields.
const UNNAMED_FIELD: Digest = Digest(0);

/// Hashes each field of a struct. A value without named fields counts as one field, and one that CBOR cannot describe as none.
pub(super) fn hash_fields(value: &impl Serialize) -> FieldDigests {
    let mut cbor = Vec::new();
    if ciborium::into_writer(value, &mut cbor).is_err() {
        return FieldDigests::new();
    }
    hash_cbor_fields(&cbor)
}

fn hash_cbor_fields(cbor: &[u8]) -> FieldDigests {
    if let Ok(fields) = ciborium::from_reader(cbor) {
        return fields;
    }
    match ciborium::from_reader(cbor) {
        Ok(value_digest) => FieldDigests::from([(UNNAMED_FIELD, value_digest)]),
        Err(_) => FieldDigests::new(),
    }
}

/// Hashes all fields of a value together.
pub(super) fn hash_value(value: &impl Serialize) -> u64 {
    hash_fields(value).values().fold(0, |hash, field| xxh3_64_with_seed(&field.0.to_le_bytes(), hash))
}

#[derive(Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Digest(u64);

impl<'de> Deserialize<'de> for Digest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Digest, D::Error> {
        deserializer.deserialize_any(DigestVisitor).map(Digest)
    }
}

/// Hashes any value. It adds the hashes of the items of a collection, so that their order does not matter.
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
        Ok(0)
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
            sum = sum.wrapping_add(xxh3_64_with_seed(&value_hash.to_le_bytes(), key_hash));
        }
        self.visit_u64(sum)
    }
}
