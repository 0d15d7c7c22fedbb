//! The messages and outputs of the replicas, including the [probes](super::window) that the released types have no variant for.

use serde::{Deserialize, Serialize};

use super::io::{Message, Output};
use crate::base::id::{NodeEpoch, NodeId};

/// A message between the replicas of two nodes.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) enum Traffic {
    /// Fetches, or their responses.
    Replication(Message),
    Probe(WindowProbe),
    Echo(WindowProbe),
}

/// A probe that a leader sends behind its records.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct WindowProbe {
    /// Epoch under which the leader's process is registered.
    pub(crate) session: NodeEpoch,
    pub(crate) number: u64,
}

/// An action that the replicas request from their node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) enum Action {
    Send {
        to: NodeId,
        traffic: Traffic,
    },
    /// Any action but a message.
    Other(Output),
}
