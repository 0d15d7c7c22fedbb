//! The decision about a node, and its reason.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::partition::metadata::FenceReason;

/// The controller's decision about a node.
///
/// The variants up to [`Outdated`](Verdict::Outdated) say why the controller takes no action. The others name its action. A
/// *fenced* node is in no ISR, and leads no partition.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum Verdict {
    /// No action: the node is active and sends heartbeats.
    #[error("healthy")]
    Well,
    /// No action: the node is not registered and sends no heartbeats, or it is not a member of the Raft group.
    #[error("not a member, or not registered and not sending heartbeats")]
    Unknown,
    /// The node sends no heartbeats. It will be fenced after this time if it stays silent.
    #[error("silent: it will be fenced in {} ms if it sends no heartbeat", .0.as_millis())]
    Silent(Duration),
    /// The node is fenced and unavailable.
    #[error("unavailable: it stays fenced until it sends heartbeats and gossip reports it alive")]
    Away,
    /// The node is fenced until it is restarted: an operator requested it, or its disk failed.
    #[error("fenced until it is restarted")]
    Barred,
    /// The node is fenced and sends heartbeats, but has not applied its own registration yet, or is fetching its state.
    #[error("behind: it has not applied its own registration yet, or is fetching its state")]
    Behind,
    /// The node is fenced. It will be unfenced after this time if it continues to send heartbeats.
    #[error("recovering: it will be unfenced in {} ms if it continues to send heartbeats", .0.as_millis())]
    Held(Duration),
    /// The node is shutting down: its leaderships have been moved, but its process is still running.
    #[error("shutting down")]
    Stopping,
    /// Two processes with different disks send heartbeats with this node's ID.
    #[error("two processes with different disks use its id: stop one of them")]
    Doubled,
    /// The node cannot be registered: it does not support the feature level of the cluster.
    #[error("too old: it does not support the feature level of the cluster; upgrade the node")]
    Outdated,
    /// Register the node, which starts a new session.
    #[error("to be registered")]
    Register,
    /// Fence the node.
    #[error("to be fenced: {0}")]
    Fence(FenceReason),
    /// Unfence the node.
    #[error("to be unfenced")]
    Unfence,
    /// Move the node's partition leaderships to other nodes, because it is shutting down.
    #[error("shutting down: the leadership of its partitions moves to other nodes")]
    Relieve,
    /// Remove the node from the metadata: it is not a member of the Raft group, and has no replicas.
    #[error("to be removed from the metadata: it is no longer a member and has no replicas")]
    Forget,
}

impl Verdict {
    /// Returns whether the node is to be fenced because it seems to have failed.
    pub(super) fn seems_failed(&self) -> bool {
        matches!(self, Verdict::Fence(reason) if is_from_failure_detection(*reason))
    }
}

/// Returns whether a reason for fencing comes from failure detection, and may therefore be a false positive.
pub(super) fn is_from_failure_detection(reason: FenceReason) -> bool {
    matches!(reason, FenceReason::Dead | FenceReason::Silent)
}
