//! Decoding of snapshots on another thread.

use core::any::Any;

use xxhash_rust::xxh3::xxh3_64;

use super::restore_error::RestoreError;

/// A function that decodes one snapshot without access to the running state machine.
///
/// Returned by [`StateMachine::decoder`](super::StateMachine::decoder) and
/// [`StateMachine::verifier`](super::StateMachine::verifier).
pub struct Decoder(Box<DecodeFn>);

type DecodeFn = dyn FnOnce(u16, &[u8]) -> Result<Decoded, RestoreError> + Send;

impl Decoder {
    /// Wraps a function that takes the state machine version of a snapshot and its bytes.
    pub fn new<T: Send + 'static>(
        decode: impl FnOnce(u16, &[u8]) -> Result<T, RestoreError> + Send + 'static,
    ) -> Decoder {
        Decoder(Box::new(|version, snapshot| Ok(Decoded(Box::new(decode(version, snapshot)?)))))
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

/// What the verifier of a typed state has found out about a snapshot.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Verified {
    pub(crate) encoding: Encoding,
    /// Whether the state was restored from a snapshot of the same version in another encoding.
    pub(crate) is_converted: bool,
    /// For a custom encoding, a hash of the value that ignores the order within collections.
    pub(crate) content_hash: Option<u64>,
}

/// The encodings that a binary can exchange for each other without a new version.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) enum Encoding {
    /// bincode, or the only encoding of a state machine that works on bytes.
    #[default]
    Standard,
    Cbor,
    /// That of an overridden `save`.
    Custom,
}

impl Verified {
    /// Returns the result of a verifier. That of a wrapper contains the result of the state machine inside it.
    pub(crate) fn of(decoded: &Decoded) -> Verified {
        match decoded.0.downcast_ref::<Decoded>() {
            Some(inner) => Verified::of(inner),
            None => decoded.0.downcast_ref().copied().unwrap_or_default(),
        }
    }
}

/// Hashes how often each byte value occurs. The encodings of two equal `HashMap`s differ only in their order, so they
/// get the same hash.
pub(crate) fn hash_of_histogram(bytes: &[u8]) -> u64 {
    let mut counts = [0_u64; 256];
    for byte in bytes {
        counts[usize::from(*byte)] += 1;
    }
    xxh3_64(counts.map(u64::to_le_bytes).as_flattened())
}
