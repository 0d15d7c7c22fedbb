//! Checks that a snapshot of a typed state decodes to the value that was encoded.
//!
//! The *original* state is saved as the *snapshot*, which is loaded as the *decoded* state, which is saved again as the
//! *reencoded* bytes. The states cannot be compared directly: they need not implement `PartialEq`, and may have fields
//! that are not replicated. Instead, the check passes if one of these holds:
//!
//! 1. The reencoded bytes equal the snapshot.
//! 2. Both states have the same serialized fields, and the bytes differ for a harmless reason, such as a timestamp.
//! 3. The reencoded bytes are a permutation of the snapshot, and both decode to the same fields. A `HashMap` permutes the
//!    bytes, and so does a `load` that swaps two fields. But only that `load` makes the two decode differently.
//! 4. Both states have the same serialized fields, and `save` yields different bytes from call to call.
//!
//! The built-in formats are CBOR and bincode, which [`codec`] implements and [`Encoding::Standard`] stands for. Cases 2 and 4 apply
//! only to custom formats.

use super::digest;
use super::format::is_cbor_of;
use super::replicated::Replicated;
use crate::application::state_machine::{Encoding, RestoreError, VerifierReport, hash_byte_histogram};
use crate::base::codec;

/// Number of times that a load or a save is repeated to find out whether its result varies.
const REPEAT_COUNT: usize = 32;

/// Checks the round trip of a snapshot, and reports how it is encoded.
///
/// `original` is the state that was saved, or `None` if the caller expects a built-in format, whose check does not need it.
pub(super) fn check<T: Replicated>(
    version: u16,
    snapshot: &[u8],
    original: Option<T>,
) -> Result<VerifierReport, RestoreError> {
    let decoded = T::load(version, snapshot)?;
    if codec::is_encoding_of(&decoded, snapshot) {
        // Case 1 for a snapshot in bincode, which needs no second buffer.
        return Ok(VerifierReport { encoding: Encoding::Standard, ..VerifierReport::default() });
    }
    let reencoded = decoded.save(version);
    let encoding = if is_cbor_of(&decoded, &reencoded) {
        Encoding::Cbor
    } else if codec::is_encoding_of(&decoded, &reencoded) {
        Encoding::Standard
    } else {
        Encoding::Custom
    };
    let content_hash = if encoding == Encoding::Custom { Some(digest::hash_value(&decoded)) } else { None };
    let report = VerifierReport { encoding, content_hash, ..VerifierReport::default() };
    // Case 1.
    if reencoded == snapshot {
        return Ok(report);
    }
    // Case 2.
    let mut has_same_fields = false;
    if let Some(original) = original
        && let Some(decoded_hash) = content_hash
        && digest::hash_value(&original) == decoded_hash
    {
        has_same_fields = true;
        if is_byte_difference_harmless(version, original, &decoded, snapshot, &reencoded)? {
            return Ok(report);
        }
    }
    // Free the memory of this copy, because the remaining cases load further ones.
    drop(decoded);
    // Case 3. Permutations have the same histogram of byte values.
    let is_permutation = hash_byte_histogram(&reencoded) == hash_byte_histogram(snapshot);
    if is_permutation && decode_to_same_fields::<T>(version, snapshot, &reencoded)? {
        return Ok(report);
    }
    // Case 4.
    if has_same_fields && has_varying_encoding(version, &T::load(version, snapshot)?) {
        return Ok(report);
    }
    let first_differing_byte = reencoded.iter().zip(snapshot).take_while(|(new, old)| new == old).count();
    Err(RestoreError(format!(
        "it decodes to a different value, whose encoding differs from byte {first_differing_byte} on, and has {} bytes instead of {}; \
         look for floats that the format does not restore exactly (serde_json needs its feature `float_roundtrip`), an \
         `untagged` enum whose earlier variant matches a later one, a field that `load` skips or misreads, or one that \
         `save` omits and that lacks `#[serde(skip)]`",
        reencoded.len(),
        snapshot.len()
    )))
}

/// Returns whether `snapshot` and `reencoded` differ for a harmless reason, given that the states have the same fields.
///
/// A timestamp is harmless, and so is a checksum that depends on the order of a `HashMap`. Without such a reason, `load`
/// may have lost a field that `save` writes but serde skips.
fn is_byte_difference_harmless<T: Replicated>(
    version: u16,
    original: T,
    decoded: &T,
    snapshot: &[u8],
    reencoded: &[u8],
) -> Result<bool, RestoreError> {
    let does_save_vary = original.save(version) != snapshot;
    if does_save_vary {
        return Ok(true);
    }
    // bincode writes collections in their iteration order. The fields are equal, so only that order can make the bincode
    // encodings of the two states differ.
    let has_same_iteration_order = codec::try_encode(&original)
        .is_ok_and(|original_bincode| codec::is_encoding_of(decoded, &original_bincode));
    // Free the memory of this copy before loading another one.
    drop(original);
    let reencoded_again = T::load(version, snapshot)?.save(version);
    if reencoded_again == reencoded {
        // The round trip is deterministic, so the only harmless reason left is another iteration order in the original.
        return Ok(!has_same_iteration_order);
    }
    // Round trips of the same snapshot vary. That explains the difference, unless they only permute the bytes: see case 3.
    let is_permutation = hash_byte_histogram(&reencoded_again) == hash_byte_histogram(reencoded);
    Ok(!is_permutation)
}

/// Returns whether `save` varies from call to call. Two calls can agree by chance, if each builds a small `HashMap`.
fn has_varying_encoding<T: Replicated>(version: u16, state: &T) -> bool {
    let first_encoding = state.save(version);
    (0..REPEAT_COUNT).any(|_| state.save(version) != first_encoding)
}

/// Returns whether `snapshot` and `reencoded` decode to the same fields, apart from the order within collections.
///
/// It ignores a field that also differs between two loads of the same bytes, such as one that `load` sets from a clock.
fn decode_to_same_fields<T: Replicated>(
    version: u16,
    snapshot: &[u8],
    reencoded: &[u8],
) -> Result<bool, RestoreError> {
    let load_fields = |bytes: &[u8]| T::load(version, bytes).map(|state| digest::hash_fields(&state));
    let snapshot_fields = load_fields(snapshot)?;
    let reencoded_fields = load_fields(reencoded)?;
    let all_fields = snapshot_fields.keys().chain(reencoded_fields.keys());
    let mut differing_fields: Vec<_> =
        all_fields.filter(|field| snapshot_fields.get(field) != reencoded_fields.get(field)).collect();
    // Load the two again, alternately, and keep only the fields that are the same in each load of the same bytes.
    let first_loads = [(snapshot, &snapshot_fields), (reencoded, &reencoded_fields)];
    for (bytes, first_fields) in first_loads.into_iter().cycle().take(REPEAT_COUNT) {
        if differing_fields.is_empty() {
            break;
        }
        let reloaded_fields = load_fields(bytes)?;
        differing_fields.retain(|field| reloaded_fields.get(field) == first_fields.get(field));
    }
    Ok(differing_fields.is_empty())
}
