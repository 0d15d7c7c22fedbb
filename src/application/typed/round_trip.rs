//! Checks that a snapshot of a typed state decodes to the value that was encoded.
//!
//! A state need not implement `PartialEq`, and has fields that are not replicated. So the decoded state is encoded again,
//! and the two encodings are compared. Those of a `HashMap` differ in their order, and so do those of a `load` that confuses
//! two fields. Only the latter changes the value again in a second round trip.

use super::Replicated;
use super::digest::{self, Fields};
use super::format::is_cbor_of;
use crate::application::state_machine::{Encoding, RestoreError};
use crate::base::codec;

/// Number of repetitions that must agree before a reordering counts as a change of the value.
const REPETITIONS: usize = 16;

/// Returns the encoding of a snapshot that survives a round trip.
pub(super) fn check<T: Replicated>(version: u16, snapshot: &[u8]) -> Result<Encoding, RestoreError> {
    let decoded = T::load(version, snapshot)?;
    if codec::is_encoding_of(&decoded, snapshot) {
        return Ok(Encoding::Standard);
    }
    let again = decoded.save(version);
    let encoding = if is_cbor_of(&decoded, &again) {
        Encoding::Cbor
    } else if codec::is_encoding_of(&decoded, &again) {
        Encoding::Standard
    } else {
        Encoding::Custom
    };
    drop(decoded);
    if again == snapshot || (is_reordering(&again, snapshot) && keeps_its_value::<T>(version, snapshot)?) {
        return Ok(encoding);
    }
    let offset = again.iter().zip(snapshot).take_while(|(again, first)| again == first).count();
    Err(RestoreError(format!(
        "it decodes to a different value, whose encoding differs from byte {offset} on, and has {} bytes instead of {}; \
         look for an `untagged` enum whose earlier variant matches a later one, or a field that `load` skips or misreads",
        again.len(),
        snapshot.len()
    )))
}

/// Returns whether a second round trip leaves each field of a decoded state as it is, apart from the order within collections.
///
/// A difference proves nothing if the field differs between repetitions anyway. `load` may take it from a clock, or derive it
/// from the order in which `save` has iterated over a `HashMap`.
fn keeps_its_value<T: Replicated>(version: u16, snapshot: &[u8]) -> Result<bool, RestoreError> {
    let (before, after) = second_trip::<T>(version, snapshot)?;
    let mut changed: Vec<_> =
        before.keys().chain(after.keys()).filter(|field| before.get(field) != after.get(field)).collect();
    for _ in 0..REPETITIONS {
        if changed.is_empty() {
            break;
        }
        let (other_before, other_after) = second_trip::<T>(version, snapshot)?;
        changed.retain(|field| {
            other_before.get(field) == before.get(field) && other_after.get(field) == after.get(field)
        });
    }
    Ok(changed.is_empty())
}

/// Returns the fields of the state in a snapshot, before and after another round trip.
fn second_trip<T: Replicated>(version: u16, snapshot: &[u8]) -> Result<(Fields, Fields), RestoreError> {
    let state = T::load(version, snapshot)?;
    let (before, saved) = (digest::of_fields(&state), state.save(version));
    drop(state);
    Ok((before, digest::of_fields(&T::load(version, &saved)?)))
}

/// Returns whether two encodings have the same bytes in any order, as those of two equal `HashMap`s do.
fn is_reordering(first: &[u8], second: &[u8]) -> bool {
    let histogram = |bytes: &[u8]| {
        let mut counts = [0_usize; 256];
        for byte in bytes {
            counts[usize::from(*byte)] += 1;
        }
        counts
    };
    histogram(first) == histogram(second)
}
