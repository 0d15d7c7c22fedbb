//! [`ClusterTime`]: the clock that all nodes read from the log.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::primitives::saturating_u64;

/// The replicated clock in the log, in milliseconds since bootstrap. It pauses while there is no leader.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
pub struct ClusterTime(pub(super) u64);

impl ClusterTime {
    /// Returns this time plus `elapsed`, saturating on overflow.
    #[must_use]
    pub fn after(self, elapsed: Duration) -> ClusterTime {
        let millis = saturating_u64(elapsed.as_millis());
        ClusterTime(self.0.saturating_add(millis))
    }

    /// Returns the first time at which `elapsed` has passed since bootstrap.
    pub(crate) fn at_or_after(elapsed: Duration) -> ClusterTime {
        ClusterTime(saturating_u64(elapsed.as_nanos().div_ceil(1_000_000)))
    }

    /// Returns the cluster time that has passed since bootstrap.
    #[must_use]
    pub fn elapsed(self) -> Duration {
        Duration::from_millis(self.0)
    }
}
