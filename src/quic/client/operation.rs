//! Treats a call that consists of several requests, such as a change of the members, as one write.
//!
//! A shutdown waits for all of its requests. Once one of them may have changed something, no error says that nothing has.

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

    /// Records the result of one request, and returns what it means for the whole call.
    pub(super) fn record_result<T>(
        &self,
        is_read: bool,
        result: Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        if !is_read && matches!(result, Ok(_) | Err(ClientError::Unknown(_))) {
            self.may_have_taken_effect.store(true, Relaxed);
        }
        match result {
            Err(ClientError::Closed) if self.may_have_taken_effect.load(Relaxed) => {
                Err(ClientError::Unknown("the client was closed before the change was confirmed".to_owned()))
            }
            Err(ClientError::Unavailable(reason) | ClientError::Rejected(Rejection::Denied(reason)))
                if self.may_have_taken_effect.load(Relaxed) =>
            {
                Err(ClientError::Unknown(reason))
            }
            result => result,
        }
    }
}
