//! The events that a [trace](super::trace) consists of.

use rivven_cluster::node::{Input, Output};
use serde::Serialize;

use crate::kit::faults::{Fault, Host, NetworkOutcome};

/// One event of a run.
///
/// A cluster runs either on *turmoil*, where real QUIC sends datagrams, or in the *pure world*, which passes whole
/// messages between sans-IO nodes.
#[derive(Debug, Serialize)]
pub enum Record<'a> {
    /// A host sent a UDP datagram.
    Datagram {
        /// Sender.
        from: Host,
        /// Receiver.
        to: Host,
        /// Length in bytes.
        length: usize,
        /// XXH3 hash of the contents. The contents themselves are not recorded.
        bytes: u64,
        /// Whether the network dropped or delivered the datagram, and with which delay.
        fate: NetworkOutcome,
    },
    /// A host sent a message, in the pure world. An earlier [`Output`](Record::Output) has its contents.
    Message {
        /// Sender.
        from: Host,
        /// Receiver.
        to: Host,
        /// Whether the network dropped or delivered the message, and with which delay.
        fate: NetworkOutcome,
    },
    /// A process started.
    Start {
        /// ID of the node.
        node: u64,
        /// Number of the process among those of this node, from 1.
        process: u64,
        /// The error with which the process refused to start, or `None` if it runs.
        refused: Option<&'a str>,
    },
    /// A node got an input.
    Input {
        /// ID of the node.
        node: u64,
        /// Time on the node's clock, in nanoseconds.
        now: u64,
        /// The input.
        input: &'a Input,
    },
    /// A node handled a timeout.
    Timeout {
        /// ID of the node.
        node: u64,
        /// Time on the node's clock, in nanoseconds.
        now: u64,
    },
    /// A node returned an output.
    Output {
        /// ID of the node.
        node: u64,
        /// The output.
        output: &'a Output,
    },
    /// A fault began or ended.
    Fault {
        /// ID of the fault in the plan.
        id: u64,
        /// The fault.
        fault: &'a Fault,
        /// `true` if the fault began, and `false` if it ended.
        begins: bool,
    },
    /// A client learned the outcome of its command.
    Outcome {
        /// Number of the client.
        client: u64,
        /// Number of the command among the operations of this client.
        operation: u64,
        /// Name of the outcome, which says whether the command succeeded, failed or has an unknown result.
        outcome: &'a str,
    },
}
