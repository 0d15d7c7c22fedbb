//! The optional work that the driver of a node has agreed to do.

use serde::{Deserialize, Serialize};

/// What the driver does for the node, beyond its duties. Each capability stays on once it is set.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct DriverCapabilities {
    /// Whether the driver runs background jobs. The node learns this when the driver first polls for one.
    pub(in crate::node) runs_jobs: bool,
    /// Whether the executor calls the state machine, instead of the node itself.
    pub(in crate::node) runs_executor: bool,
    /// Whether a query may wait for a change. A driver of [`Node`](crate::node::Node) expects an answer at once.
    pub(in crate::node) allows_waiting_queries: bool,
}
