//! Decoding of snapshots on another thread.

use core::any::Any;

use super::RestoreError;

/// A function that decodes one snapshot without access to the running state machine.
///
/// Returned by [`StateMachine::decoder`](super::StateMachine::decoder) and
/// [`StateMachine::verifier`](super::StateMachine::verifier).
pub struct Decoder(Box<Decode>);

type Decode = dyn FnOnce(u16, &[u8]) -> Result<Decoded, RestoreError> + Send;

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
        self.value().map(|value| core::mem::swap(value, state)).is_some()
    }
}
