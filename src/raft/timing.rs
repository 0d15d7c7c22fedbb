//! The election timeout and the heartbeat interval, and their validation.
//!
//! # Heartbeats
//!
//! When all followers have answered a heartbeat and are up to date, the leader postpones the next one. It then waits
//! for a quarter of the shortest election timeout, but for at most three heartbeat intervals: 120 ms by default. That
//! does not lengthen a failover, because followers time out from the last message. With the default timeout of 500 ms,
//! an idle leader can still pause for the remaining 380 ms without causing an election.
//!
//! Followers normally learn the commit index from the next append. If no append follows, the leader announces it with a
//! heartbeat: immediately if it was idle before, and otherwise after 1 ms. If all followers answer, this heartbeat
//! postpones the next one, too.

use core::ops::Range;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::election::{TICK, duration_to_ticks};

/// Upper bound of the longest election timeout.
const ELECTION_TIMEOUT_MAX: Duration = Duration::from_hours(1);
/// Minimum number of heartbeat intervals in the shortest election timeout.
const HEARTBEATS_PER_TIMEOUT_MIN: u32 = 2;

/// The election timeout and heartbeat interval of a Raft group. All voters should use the same values.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Timing {
    /// The half-open range from which a follower draws its random election timeout (Raft §5.2).
    pub election_timeout: Range<Duration>,
    /// Time between two heartbeats of a leader. It is longer while all followers answer and are up to date.
    pub heartbeat_interval: Duration,
}

/// An election timeout of 500 to 1000 ms, and a heartbeat interval of 50 ms.
///
/// These timeouts are longer than a fast network needs, because a host whose CPUs are saturated can delay heartbeats by
/// hundreds of milliseconds.
impl Default for Timing {
    fn default() -> Timing {
        Timing {
            election_timeout: Duration::from_millis(500)..Duration::from_millis(1000),
            heartbeat_interval: Duration::from_millis(50),
        }
    }
}

/// The reason why a [`Timing`] is invalid.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum TimingError {
    /// The heartbeat interval is shorter than one [`TICK`].
    #[error("the heartbeat interval of {0:?} is shorter than 10ms")]
    HeartbeatTooShort(Duration),
    /// The range of election timeouts is empty after rounding to ticks. Widen it.
    #[error(
        "the range of election timeouts from {:?} to {:?} is too narrow: the maximum must be at least 10ms above the minimum", .0.start, .0.end
    )]
    EmptyRange(Range<Duration>),
    /// The shortest election timeout is less than two heartbeat intervals. Lengthen it, or shorten the interval.
    #[error("the shortest election timeout {election:?} is shorter than two heartbeats of {heartbeat:?}")]
    TooFewHeartbeats {
        /// The shortest election timeout.
        election: Duration,
        /// The heartbeat interval.
        heartbeat: Duration,
    },
    /// The longest election timeout exceeds one hour.
    #[error("the election timeout {0:?} is longer than an hour")]
    TooLong(Duration),
}

impl Timing {
    /// Validates the timing.
    ///
    /// # Errors
    ///
    /// Returns the error for the first invalid value.
    pub fn validate(&self) -> Result<(), TimingError> {
        let heartbeat = self.heartbeat_interval;
        let Range { start: shortest_timeout, end: longest_timeout } = self.election_timeout.clone();
        if heartbeat < TICK {
            return Err(TimingError::HeartbeatTooShort(heartbeat));
        }
        if longest_timeout > ELECTION_TIMEOUT_MAX {
            return Err(TimingError::TooLong(longest_timeout));
        }
        if duration_to_ticks(shortest_timeout) >= duration_to_ticks(longest_timeout) {
            return Err(TimingError::EmptyRange(self.election_timeout.clone()));
        }
        if shortest_timeout < heartbeat.saturating_mul(HEARTBEATS_PER_TIMEOUT_MIN) {
            return Err(TimingError::TooFewHeartbeats { election: shortest_timeout, heartbeat });
        }
        Ok(())
    }
}
