//! Decodes snapshots on another thread, to restore a state or to verify that a new snapshot is readable.

use core::any::Any;

use xxhash_rust::xxh3::xxh3_64;

use super::restore_error::RestoreError;

/// A function that decodes one snapshot without access to the running state machine.
///
/// Returned by [`StateMachine::decoder`](super::StateMachine::decoder) and
/// [`StateMachine::verifier`](super::StateMachine::verifier).
pub struct Decoder(Box<DecodeFn>);

/// Takes the state machine version of a snapshot and its bytes.
type DecodeFn = dyn FnOnce(u16, &[u8]) -> Result<Decoded, RestoreError> + Send;

impl Decoder {
    /// Wraps a function that takes the state machine version of a snapshot and its bytes.
    pub fn new<T: Send + 'static>(
        decode: impl FnOnce(u16, &[u8]) -> Result<T, RestoreError> + Send + 'static,
    ) -> Decoder {
        Decoder(Box::new(|version, snapshot| {
            let state = decode(version, snapshot)?;
            Ok(Decoded(Box::new(state)))
        }))
    }

    /// Decodes a snapshot that was taken while `version` was active.
    ///
    /// # Errors
    ///
    /// Returns the error of the wrapped function.
    pub fn decode(self, version: u16, snapshot: &[u8]) -> Result<Decoded, RestoreError> {
        (self.0)(version, snapshot)
    }
}

/// The type-erased state that a [`Decoder`] has produced.
pub struct Decoded(Box<dyn Any + Send>);

impl Decoded {
    /// Returns the decoded state, or `None` if it is not a `T`.
    pub fn value<T: 'static>(&mut self) -> Option<&mut T> {
        self.0.downcast_mut()
    }

    /// Swaps the decoded state with `state`. Returns `false` and changes nothing if it is not a `T`.
    pub fn swap<T: 'static>(&mut self, state: &mut T) -> bool {
        let Some(value) = self.value() else { return false };
        core::mem::swap(value, state);
        true
    }
}

/// What the verifier of a [`Replicated`](crate::Replicated) state reports about a snapshot.
///
/// Nodes need it to compare the hashes of their states, because equal states can have different encodings.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct VerifierReport {
    pub(crate) encoding: Encoding,
    /// Whether the state is now saved as CBOR, but was restored from a snapshot in another encoding.
    pub(crate) is_converted: bool,
    /// A hash of the state that ignores the order within collections. `None` unless the encoding is custom.
    pub(crate) content_hash: Option<u64>,
}

impl VerifierReport {
    /// Extracts the report from the output of a verifier. Returns the default if the verifier makes no report.
    pub(crate) fn of(decoded: &Decoded) -> VerifierReport {
        let Decoded(output) = decoded;
        // The verifier of a wrapper such as `WithMap` returns the output of the inner state machine's verifier.
        if let Some(inner) = output.downcast_ref::<Decoded>() {
            return VerifierReport::of(inner);
        }
        output.downcast_ref::<VerifierReport>().copied().unwrap_or_default()
    }
}

/// The encoding of a snapshot. A binary can switch to another one without a new version of the state machine.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) enum Encoding {
    /// bincode for a `Replicated` state. Any other state machine has only its own encoding, which also counts as this.
    #[default]
    Standard,
    Cbor,
    /// The state overrides `Replicated::save` with an encoding of its own.
    Custom,
}

/// Hashes how often each byte value occurs, so that the order of the bytes does not matter.
///
/// The encodings of two equal `HashMap`s differ only in the order of their entries, so they get the same hash.
pub(crate) fn hash_byte_histogram(bytes: &[u8]) -> u64 {
    let mut counts = [0_u64; 256];
    for byte in bytes {
        counts[usize::from(*byte)] += 1;
    }
    let encoded_counts = counts.map(u64::to_le_bytes);
    xxh3_64(encoded_counts.as_flattened())
}
