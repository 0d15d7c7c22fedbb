//! Catches panics of a state machine. A panic in a read-only call fails that call, not the node.

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Maximum length of a message, in bytes. It may quote a whole query, and is sent to the client.
const MESSAGE_BYTES_MAX: usize = 4096;

/// Runs `work`, and returns the message of its panic as the error.
pub(crate) fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message");
        shortened(text)
    })
}

pub(super) fn shortened(message: &str) -> String {
    message[..message.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned()
}
