//! What the controller knows of a node: its heartbeats, its fitness to lead, and its state in SWIM.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::id::{LogIndex, Token};
use crate::partition::metadata::command::Registration;

/// The heartbeat that each node sends to the Raft leader every [`beat_interval`](super::Settings::beat_interval).
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Heartbeat {
    /// Identity and properties of the node. The controller registers the node with them if it has no session.
    pub registration: Registration,
    /// Applied index of the node, which shows how current its metadata is.
    pub applied: LogIndex,
    /// Whether the node is shutting down gracefully.
    pub is_leaving: bool,
}

/// Information about a node from sources other than its heartbeats.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct NodeObservation {
    /// Whether the node is a member of the Raft group.
    pub is_member: bool,
    /// Identity of the node's disk, if the cluster's member directory lists one.
    pub token: Option<Token>,
    /// State of the node in SWIM, or `None` if SWIM does not know the node.
    pub hint: Option<Hint>,
}

/// How well a node would serve as a partition leader. A node is *unfit* if it is degraded, for example by a full or slow disk.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(crate) struct FitnessReport {
    /// Estimated latency of a request to the node.
    pub(crate) delay: Duration,
    /// `None` if the node is fit. Otherwise a node whose `delay` is below this value should take over its leaderships.
    pub(crate) takeover_delay_max: Option<Duration>,
    /// Whether the node is fetching the state of its state machine from another node, and so applies no metadata.
    pub(crate) lacks_state: bool,
}

/// The state of a node according to SWIM. It is only a hint, because it may refer to an earlier process of the node.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Hint {
    /// Lower 32 bits of the boot ID of the process that the state refers to.
    pub boot: u32,
    /// Liveness of that process.
    pub life: Life,
}

/// The liveness of a process according to SWIM.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Life {
    /// The process responds to probes.
    Alive,
    /// The process failed a probe, and can still refute the suspicion.
    Suspect,
    /// The process did not refute the suspicion in time.
    Dead,
    /// The process left gracefully.
    Left,
}
