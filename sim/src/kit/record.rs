//! The events that a [trace](super::trace) consists of.

use rivven_cluster::node::{Input, Output};
use serde::Serialize;

use crate::kit::faults::{Fate, Fault, Host};

/// One event of a run.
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
        /// Hash of the bytes.
        bytes: u64,
        /// What the network did with the datagram.
        fate: Fate,
    },
    /// A host sent a message, in the pure world. An earlier [`Output`](Record::Output) has its contents.
    Message {
        /// Sender.
        from: Host,
        /// Receiver.
        to: Host,
        /// What the network did with the message.
        fate: Fate,
    },
    /// A process started.
    Start {
        /// ID of the node.
        node: u64,
        /// Number of the process among those of this node, from 1.
        process: u64,
        /// Reason why the process ended at once, if it did.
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
        /// Whether it began; otherwise it ended.
        begins: bool,
    },
    /// A client learned the outcome of its command.
    Outcome {
        /// Number of the client.
        client: u64,
        /// Number of the client's operation.
        operation: u64,
        /// The outcome.
        outcome: &'a str,
    },
}
