//! Catches panics, so that they can be reported as violations.

use std::panic::{AssertUnwindSafe, catch_unwind};

/// Runs a function that may panic and catches the panic.
///
/// # Errors
///
/// Returns the message of the panic.
pub fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        if let Some(message) = panic.downcast_ref::<String>() {
            return message.clone();
        }
        panic.downcast_ref::<&str>().copied().unwrap_or("no message").to_owned()
    })
}
