//! Checks that a snapshot of a typed state decodes to the value that was encoded.
//!
//! A state need not implement `PartialEq`, and has fields that are not replicated. Any of these findings passes the check:
//!
//! - The decoded state has the same encoding.
//! - It has the same serialized fields as the original. Its encoding may differ in any way, as a checksum over a `HashMap` does.
//! - Its encoding has the same bytes in another order, and loads to the same fields. A `HashMap` reorders the bytes, and so
//!   does a `load` that confuses two fields. Only the latter changes the value again in a second round trip.

use super::digest::{self, FieldDigests};
use super::format::is_cbor_of;
use super::replicated::Replicated;
use crate::application::state_machine::{Encoding, RestoreError, Verified, hash_of_histogram};
use crate::base::codec;

/// Number of further loads or saves that must agree before a reordering counts as a change of the value.
const REPEAT_COUNT: usize = 32;

/// Describes a snapshot that survives a round trip. `original` is the state that it was made from.
pub(super) fn check<T: Replicated>(
    version: u16,
    snapshot: &[u8],
    original: Option<T>,
) -> Result<Verified, RestoreError> {
    let decoded = T::load(version, snapshot)?;
    if codec::is_encoding_of(&decoded, snapshot) {
        return Ok(Verified::default());
    }
    let reencoded = decoded.save(version);
    let encoding = if is_cbor_of(&decoded, &reencoded) {
        Encoding::Cbor
    } else if codec::is_encoding_of(&decoded, &reencoded) {
        Encoding::Standard
    } else {
        Encoding::Custom
    };
    let content_hash = (encoding == Encoding::Custom).then(|| digest::hash_value(&decoded));
    let verified = Verified { encoding, content_hash, ..Verified::default() };
    if reencoded == snapshot {
        return Ok(verified);
    }
    let original_with_same_fields = match (original, content_hash) {
        (Some(original), Some(content_hash)) if digest::hash_value(&original) == content_hash => {
            Some(original)
        }
        _ => None,
    };
    let has_same_fields = original_with_same_fields.is_some();
    if let Some(original) = original_with_same_fields
        && is_byte_difference_harmless(version, original, &decoded, snapshot, &reencoded)?
    {
        return Ok(verified);
    }
    drop(decoded);
    if hash_of_histogram(&reencoded) == hash_of_histogram(snapshot)
        && decode_to_same_fields::<T>(version, [snapshot, &reencoded])?
    {
        return Ok(verified);
    }
    if has_same_fields && has_varying_encoding(version, &T::load(version, snapshot)?) {
        return Ok(verified);
    }
    let first_difference = reencoded.iter().zip(snapshot).take_while(|(new, old)| new == old).count();
    Err(RestoreError(format!(
        "it decodes to a different value, whose encoding differs from byte {first_difference} on, and has {} bytes instead of {}; \
         look for floats that the format does not restore exactly (serde_json needs its feature `float_roundtrip`), an \
         `untagged` enum whose earlier variant matches a later one, a field that `load` skips or misreads, or one that \
         `save` omits and that lacks `#[serde(skip)]`",
        reencoded.len(),
        snapshot.len()
    )))
}

/// Returns whether two states with equal fields may have encodings, `snapshot` and `reencoded`, that consist of other bytes.
///
/// A timestamp explains that, and so does a checksum over another order. Otherwise `load` has lost a field that serde skips.
fn is_byte_difference_harmless<T: Replicated>(
    version: u16,
    original: T,
    decoded: &T,
    snapshot: &[u8],
    reencoded: &[u8],
) -> Result<bool, RestoreError> {
    if original.save(version) != snapshot {
        return Ok(true);
    }
    let has_same_order =
        codec::try_encode(&original).is_ok_and(|bytes| codec::is_encoding_of(decoded, &bytes));
    drop(original);
    let reencoded_again = T::load(version, snapshot)?.save(version);
    if reencoded_again == reencoded {
        // A round trip is repeatable, so only another order of the original's collections explains the difference.
        return Ok(!has_same_order);
    }
    // Two round trips of the same snapshot also yield different bytes, and not only another order.
    Ok(hash_of_histogram(&reencoded_again) != hash_of_histogram(reencoded))
}

/// Returns whether `save` varies from call to call. Two calls can agree by chance, if each builds a small `HashMap`.
fn has_varying_encoding<T: Replicated>(version: u16, state: &T) -> bool {
    let first_encoding = state.save(version);
    (0..REPEAT_COUNT).any(|_| state.save(version) != first_encoding)
}

/// Returns whether two snapshots load to the same fields, apart from the order within collections.
///
/// A difference proves nothing in a field that differs between two loads of the same bytes, as one does that `load` takes
/// from a clock.
fn decode_to_same_fields<T: Replicated>(version: u16, snapshots: [&[u8]; 2]) -> Result<bool, RestoreError> {
    let load = |snapshot| T::load(version, snapshot).map(|state| digest::hash_fields(&state));
    let loaded = [load(snapshots[0])?, load(snapshots[1])?];
    let fields = loaded.iter().flat_map(FieldDigests::keys);
    let mut differing_fields: Vec<_> =
        fields.filter(|field| loaded[0].get(field) != loaded[1].get(field)).collect();
    // Load the two snapshots again in turn, and ignore each field that turns out to vary from load to load.
    for (snapshot, first_load) in snapshots.into_iter().zip(&loaded).cycle().take(REPEAT_COUNT) {
        if differing_fields.is_empty() {
            break;
        }
        let reloaded = load(snapshot)?;
        differing_fields.retain(|field| reloaded.get(field) == first_load.get(field));
    }
    Ok(differing_fields.is_empty())
}
