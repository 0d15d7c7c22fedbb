//! [`CompoundOperation`]: treats a call that consists of several requests, such as a membership change, as one write.
//!
//! A shutdown waits for the whole call. Once one of its writes may have taken effect, a later request that fails with `Closed`,
//! `Unavailable` or `Denied` reports `Unknown` instead, because those errors promise that nothing was changed.

use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

use super::lifecycle::PendingGuard;
use crate::client::ClientError;
use crate::node::Rejection;

/// A call that consists of several requests.
pub(super) struct CompoundOperation {
    /// Makes a shutdown wait for the call.
    _write_guard: PendingGuard,
    /// Whether one of its writes has succeeded, or has an unknown outcome.
    may_have_taken_effect: AtomicBool,
}

impl CompoundOperation {
    pub(super) fn new(write_guard: PendingGuard) -> CompoundOperation {
        CompoundOperation { _write_guard: write_guard, may_have_taken_effect: AtomicBool::new(false) }
    }

    /// Records the result of one request, and returns the result that the application should see.
    pub(super) fn record_result<T>(
        &self,
        is_read: bool,
        result: Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let may_have_written = !is_read && matches!(result, Ok(_) | Err(ClientError::Unknown(_)));
        if may_have_written {
            self.may_have_taken_effect.store(true, Relaxed);
        }
        if !self.may_have_taken_effect.load(Relaxed) {
            return result;
        }
        match result {
            Err(ClientError::Closed) => {
                Err(ClientError::Unknown("the client was closed before the change was confirmed".to_owned()))
            }
            Err(ClientError::Unavailable(reason) | ClientError::Rejected(Rejection::Denied(reason))) => {
                Err(ClientError::Unknown(reason))
            }
            result => result,
        }
    }
}
