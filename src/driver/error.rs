//! The reasons for which a driver stops by itself.

use core::time::Duration;

use crate::node::Halt;

/// Reason why a driver stopped without being asked to shut down.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum DriverError {
    /// The node halted itself.
    #[error("the node has halted: {0}")]
    Halted(Halt),
    /// The transport failed permanently. Restart the node.
    #[error("the node's transport has failed: {0}; restart the node")]
    Disconnected(String),
    /// The node, or code that its driver has called, panicked, which is a bug. The durable state is intact.
    #[error("a panic halted the node, but nothing durable was lost: {0}")]
    Panicked(String),
    /// The node has stopped, but its store did not close in this time. The durable state is intact.
    ///
    /// The data directory stays locked until the disk responds or the process ends.
    #[error(
        "the node has stopped without closing its store, which has been blocked for {} s; nothing durable was lost, but check the disk and the limit on open files",
        .0.as_secs()
    )]
    DiskHung(Duration),
}

impl DriverError {
    /// Returns whether a restart will keep failing until an operator fixes a setting, a file or the binary's version.
    #[must_use]
    pub fn needs_correction(&self) -> bool {
        match self {
            DriverError::Halted(halt) => halt.needs_correction(),
            DriverError::Disconnected(_) | DriverError::Panicked(_) | DriverError::DiskHung(_) => false,
        }
    }
}
