//! Copies of a state, which another thread encodes or queries.

use bytes::Bytes;

use super::panics::CallError;

/// A point-in-time copy of a state, with a function that any thread can run on it.
///
/// [`StateMachine::freeze`](super::StateMachine::freeze) returns one that encodes the state, and
/// [`StateMachine::freeze_query`](super::StateMachine::freeze_query) one that answers a query.
pub struct Frozen(Writer);

/// The function that produces the bytes: the encoded state, or the answer to a query.
enum Writer {
    /// From [`Frozen::new`].
    Returning(Box<dyn FnOnce() -> Bytes + Send>),
    /// From [`Frozen::appending`].
    Appending(Box<AppendFn>),
    /// From [`Frozen::fallible`].
    Fallible(Box<dyn FnOnce() -> Result<Bytes, CallError> + Send>),
}

type AppendFn = dyn FnOnce(&mut Vec<u8>) + Send;

impl Frozen {
    /// Wraps a function that returns the same bytes as [`StateMachine::snapshot`](super::StateMachine::snapshot) or the
    /// query would.
    #[must_use]
    pub fn new(write: impl FnOnce() -> Bytes + Send + 'static) -> Frozen {
        Frozen(Writer::Returning(Box::new(write)))
    }

    /// Wraps a function that appends the encoded state to a buffer, which saves one copy over [`Frozen::new`].
    ///
    /// The function must leave the existing contents of the buffer intact, and append the same bytes that
    /// [`StateMachine::snapshot`](super::StateMachine::snapshot) returns.
    #[must_use]
    pub fn appending(write: impl FnOnce(&mut Vec<u8>) + Send + 'static) -> Frozen {
        Frozen(Writer::Appending(Box::new(write)))
    }

    /// Wraps a function that can fail, such as a query of a database.
    pub(crate) fn fallible(write: impl FnOnce() -> Result<Bytes, CallError> + Send + 'static) -> Frozen {
        Frozen(Writer::Fallible(Box::new(write)))
    }

    /// Runs the function, and returns the encoded state or the answer to the query.
    ///
    /// # Panics
    ///
    /// Panics if this is a query of a [`Stored`](super::Stored) state machine, and its database fails.
    #[must_use]
    pub fn write(self) -> Bytes {
        self.try_write().unwrap_or_else(|error| panic!("{error}"))
    }

    /// Runs the function like [`write`](Frozen::write), but returns its error.
    pub(crate) fn try_write(self) -> Result<Bytes, CallError> {
        match self.0 {
            Writer::Returning(write) => Ok(write()),
            Writer::Fallible(write) => write(),
            Writer::Appending(write) => {
                let mut bytes = Vec::new();
                write(&mut bytes);
                Ok(bytes.into())
            }
        }
    }

    /// Encodes the state and appends it to `bytes`.
    pub(crate) fn append_to(self, bytes: &mut Vec<u8>) {
        match self.0 {
            Writer::Appending(write) => write(bytes),
            Writer::Returning(_) | Writer::Fallible(_) => bytes.extend_from_slice(&self.write()),
        }
    }
}
