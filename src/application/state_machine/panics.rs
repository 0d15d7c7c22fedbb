//! Catches panics of a state machine. A panic in a read-only call fails that call, not the node.

use core::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// Maximum length of a message, in bytes. It may quote a whole query, and is sent to the client.
const MESSAGE_BYTES_MAX: usize = 4096;

/// The error or the panic of a call into the application's code, such as its state machine or its database.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{message}")]
pub(crate) struct CallError {
    /// At most [`MESSAGE_BYTES_MAX`] bytes.
    pub(crate) message: String,
}

impl CallError {
    pub(crate) fn new(error: impl Display) -> CallError {
        CallError { message: truncate_message(&error.to_string()) }
    }
}

/// Runs `work`, and returns its panic as the error.
pub(crate) fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, CallError> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        if let Some(message) = panic.downcast_ref::<String>() {
            CallError::new(message)
        } else if let Some(message) = panic.downcast_ref::<&str>() {
            CallError::new(message)
        } else {
            CallError::new("no message")
        }
    })
}

pub(super) fn truncate_message(message: &str) -> String {
    message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned()
}
