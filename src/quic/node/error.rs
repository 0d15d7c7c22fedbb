//! The errors of a [`RaftNode`](crate::RaftNode).

use std::process::ExitCode;

use crate::base::id::NameError;
use crate::driver::DriverError;
use crate::quic::{CredentialsError, EndpointError, LaunchError};
use crate::raft::TimingError;

/// The exit code for an error in the configuration (`sysexits.h`).
const EX_CONFIG: u8 = 78;

/// The reason why a [`RaftNode`](crate::RaftNode) failed to start or has stopped.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RaftNodeError {
    /// The node ID is 0; IDs start at 1.
    #[error("0 is not a node id: use 1 or more")]
    NodeIdZero,
    /// `peers` contains the ID of this node, or contains an ID twice. The value is the ID of this node, not the duplicate.
    #[error("`peers` of node {0} contains its own id or a duplicate")]
    PeerTwice(u64),
    /// The default port of a node, which is `base_port` plus its ID, would be above 65535.
    #[error(
        "base_port {base_port} plus node id {node} is not a valid port: lower the port, or add the node to `addresses`"
    )]
    Port {
        /// Configured base port.
        base_port: u16,
        /// ID of the node whose port would be too high.
        node: u64,
    },
    /// The cluster name or an address is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The election timeout or the heartbeat interval is invalid.
    #[error(transparent)]
    Timing(#[from] TimingError),
    /// The certificates cannot be used.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The node cannot be started.
    #[error(transparent)]
    Launch(#[from] LaunchError),
    /// The client's endpoint cannot be opened.
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    /// The node's event loop has failed for this reason, which has stopped the node.
    #[error(transparent)]
    Driver(#[from] DriverError),
    /// The node's task was cancelled or panicked, so it returned no result.
    #[error("the node's task was cancelled or panicked")]
    Cancelled,
    /// A call was made on a node that has stopped. [`RaftNode::stopped`](crate::RaftNode::stopped) returns why it stopped.
    #[error("the node has stopped")]
    Stopped,
    /// The node has no operator certificate. Pass one to [`RaftNode::client_as`](crate::RaftNode::client_as).
    #[error(
        "this node has no operator certificate: put operator.pem and operator.key next to its file, or use `RaftNode::client_as`"
    )]
    NoOperator,
    /// The node listens on a wildcard address, and cannot derive the address to advertise. Contains the reason.
    #[error("{0}: put the address at which the peers reach this node into `addresses`")]
    NoOwnAddress(String),
}

impl RaftNodeError {
    /// Returns whether the error is permanent: a restart fails again until an operator changes a setting, a file or the binary.
    #[must_use]
    pub fn needs_correction(&self) -> bool {
        match self {
            RaftNodeError::Launch(error) => error.needs_correction(),
            RaftNodeError::Driver(error) => error.needs_correction(),
            RaftNodeError::NodeIdZero
            | RaftNodeError::PeerTwice(_)
            | RaftNodeError::Port { .. }
            | RaftNodeError::Name(_)
            | RaftNodeError::NoOperator
            | RaftNodeError::Timing(_) => true,
            // These can be transient: a certificate may be renewed, a port may become free, or an interface may come up.
            RaftNodeError::Credentials(_)
            | RaftNodeError::Endpoint(_)
            | RaftNodeError::NoOwnAddress(_)
            | RaftNodeError::Cancelled
            | RaftNodeError::Stopped => false,
        }
    }

    /// Returns the exit code for a server that ends with this error, as `rivven-cluster run` chooses it.
    ///
    /// It is 78 (`EX_CONFIG`) if the error [is permanent](Self::needs_correction), so that a supervisor can stop
    /// restarting the server, and 1 otherwise.
    pub fn exit_code(&self) -> ExitCode {
        if self.needs_correction() { ExitCode::from(EX_CONFIG) } else { ExitCode::FAILURE }
    }
}
