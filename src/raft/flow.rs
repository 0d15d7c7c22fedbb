//! Flow control for log replication, and its validation.

use serde::{Deserialize, Serialize};

/// Highest valid [`Flow::appends_in_flight_max`]. A leader reserves 8 bytes per append in flight and follower.
const APPENDS_IN_FLIGHT_MAX: usize = 1 << 20;
/// Value at which [`Flow::append_bytes_max`] is capped. It leaves room in a message for the metadata of the entries.
const APPEND_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// Flow control for log replication: limits on the data that a leader has in flight or uncommitted.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[doc(alias = "FlowControl")]
pub struct Flow {
    /// Maximum size of the entries in one append message, in bytes.
    ///
    /// Values above 4 MiB count as 4 MiB. An entry that exceeds the limit is sent alone.
    pub append_bytes_max: u64,
    /// Maximum number of appends in flight to one follower, up to 2^20. 0 counts as 1.
    pub appends_in_flight_max: usize,
    /// Maximum size of a leader's uncommitted commands, in bytes. The leader rejects further proposals as busy.
    ///
    /// Must be at least `append_bytes_max`.
    pub uncommitted_bytes_max: u64,
}

impl Default for Flow {
    fn default() -> Flow {
        Flow {
            append_bytes_max: 512 * 1024,
            appends_in_flight_max: 128,
            uncommitted_bytes_max: 32 * 1024 * 1024,
        }
    }
}

/// The reason why a [`Flow`] is invalid.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum FlowError {
    /// `uncommitted_bytes_max` is less than `append_bytes_max`.
    #[error(
        "a leader may have {uncommitted} bytes uncommitted, which is less than one append of {append} bytes: raise uncommitted_bytes_max or lower append_bytes_max"
    )]
    UncommittedBelowAppend {
        /// Configured `uncommitted_bytes_max`.
        uncommitted: u64,
        /// Configured `append_bytes_max`.
        append: u64,
    },
    /// `appends_in_flight_max` exceeds 2^20.
    #[error("appends_in_flight_max is {0}: use at most {APPENDS_IN_FLIGHT_MAX} appends per follower")]
    TooManyAppends(usize),
}

impl Flow {
    /// Validates the limits.
    ///
    /// # Errors
    ///
    /// Returns the error for the first invalid value.
    pub fn validate(&self) -> Result<(), FlowError> {
        let Flow { append_bytes_max: append, uncommitted_bytes_max: uncommitted, .. } = *self;
        if uncommitted < append {
            return Err(FlowError::UncommittedBelowAppend { uncommitted, append });
        }
        if self.appends_in_flight_max > APPENDS_IN_FLIGHT_MAX {
            return Err(FlowError::TooManyAppends(self.appends_in_flight_max));
        }
        Ok(())
    }

    /// Returns `append_bytes_max`, capped at [`APPEND_BYTES_MAX`].
    pub(super) fn effective_append_bytes_max(&self) -> u64 {
        self.append_bytes_max.min(APPEND_BYTES_MAX)
    }
}
