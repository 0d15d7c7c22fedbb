//! (Ours) The one deadline by which a cluster must have recovered.
//!
//! A cluster has [`Shape::recovery_bound_ms`] from the end of its faults. Some disturbances outlast the plan, such as a faulty
//! leader that halts late. Each one is an [exemption](super::Exemption), and starts that time again. The checkers use
//! this deadline, and the world moves its phases with it, so no workload gives up before a checker expects the cluster
//! to serve.

use crate::cluster::scenario::shape::Shape;

/// The time that a cluster has to recover, in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RecoveryPeriod {
    /// End of the last disturbance.
    pub(crate) disturbed_until_ms: u64,
    bound_ms: u64,
}

impl RecoveryPeriod {
    pub(super) fn of(shape: &Shape) -> RecoveryPeriod {
        RecoveryPeriod { disturbed_until_ms: shape.faults_until, bound_ms: shape.recovery_bound_ms() }
    }

    /// Returns the time from which the cluster must serve, or by which it must have settled.
    pub(crate) fn deadline_ms(self) -> u64 {
        self.disturbed_until_ms + self.bound_ms
    }
}
