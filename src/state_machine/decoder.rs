//! A state that is decoded on another thread.

use core::any::Any;

use super::RestoreError;

/// Decodes one snapshot, apart from the running state machine.
pub struct Decoder(Box<Decode>);

type Decode = dyn FnOnce(u16, &[u8]) -> Result<Decoded, RestoreError> + Send;

impl Decoder {
    /// Wraps a function of the version of the rules and the snapshot.
    pub fn new<T: Send + 'static>(
        decode: impl FnOnce(u16, &[u8]) -> Result<T, RestoreError> + Send + 'static,
    ) -> Decoder {
        Decoder(Box::new(|version, snapshot| Ok(Decoded(Box::new(decode(version, snapshot)?)))))
    }

    /// Decodes a snapshot that was made under this version of the rules.
    ///
    /// # Errors
    ///
    /// The error of the function.
    pub fn decode(self, version: u16, snapshot: &[u8]) -> Result<Decoded, RestoreError> {
        (self.0)(version, snapshot)
    }
}

/// The value that the function of a [`Decoder`] has returned.
pub struct Decoded(Box<dyn Any + Send>);

impl Decoded {
    /// Returns the value, if it has this type.
    pub fn value<T: 'static>(&mut self) -> Option<&mut T> {
        self.0.downcast_mut()
    }

    /// Swaps the value with `state`. Returns `false` if it has another type.
    pub fn swap<T: 'static>(&mut self, state: &mut T) -> bool {
        self.value().map(|value| core::mem::swap(value, state)).is_some()
    }
}
