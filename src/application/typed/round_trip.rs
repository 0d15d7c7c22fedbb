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

/// Number of further loads that must agree before a reordering counts as a change of the value.
const CONTROL_LOADS: usize = 32;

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
    if again == snapshot || (is_reordering(&again, snapshot) && load_alike::<T>(version, [snapshot, &again])?)
    {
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

/// Returns whether two snapshots load to the same fields, apart from the order within collections.
///
/// A difference proves nothing in a field that differs between two loads of the same bytes, as one does that `load` takes
/// from a clock.
fn load_alike<T: Replicated>(version: u16, snapshots: [&[u8]; 2]) -> Result<bool, RestoreError> {
    let load = |snapshot| T::load(version, snapshot).map(|state| digest::of_fields(&state));
    let loaded = [load(snapshots[0])?, load(snapshots[1])?];
    let fields = loaded.iter().flat_map(Fields::keys);
    let mut different: Vec<_> = fields.filter(|field| loaded[0].get(field) != loaded[1].get(field)).collect();
    for (snapshot, earlier) in snapshots.into_iter().zip(&loaded).cycle().take(CONTROL_LOADS) {
        if different.is_empty() {
            break;
        }
        let control = load(snapshot)?;
        different.retain(|field| control.get(field) == earlier.get(field));
    }
    Ok(different.is_empty())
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
