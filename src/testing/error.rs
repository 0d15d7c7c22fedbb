//! The errors of a [`TestCluster`](super::TestCluster).

use core::time::Duration;
use std::io;

use crate::quic::{CredentialsError, EndpointError, RaftNodeError};

/// The reason why a [`TestCluster`](super::TestCluster) failed to start or to carry out a step.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TestClusterError {
    /// The number of nodes is 0, or more than a cluster can have.
    #[error("a test cluster has 1 to {limit} nodes, not {nodes}")]
    #[non_exhaustive]
    Size {
        /// Number of nodes that was asked for.
        nodes: u64,
        /// Maximum number of nodes.
        limit: u64,
    },
    /// tokio's clock is paused. It would jump ahead whenever the nodes wait for their disks or sockets.
    #[error(
        "real nodes cannot run while tokio's clock is paused: remove `start_paused`, or run the test in virtual time with \
         `rivven_sim::application`"
    )]
    PausedClock,
    /// A socket or the temporary directory cannot be created.
    #[error(
        "cannot create a socket or a temporary directory; check `TMPDIR` and the limit on open files: {0}"
    )]
    System(#[from] io::Error),
    /// A certificate cannot be issued.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The endpoint of a client cannot be opened.
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    /// A node cannot start, or has stopped by itself.
    #[error("node {id}: {error}")]
    #[non_exhaustive]
    Node {
        /// ID of the node.
        id: u64,
        /// Why the node is not running.
        error: RaftNodeError,
    },
    /// The state machines of two nodes differ. The nodes have stopped.
    #[error(
        "the replicas have diverged: {what}; check that `apply` is deterministic, and that a snapshot restores the whole state"
    )]
    #[non_exhaustive]
    Diverged {
        /// Description of the divergence: which nodes differ, and at which log index.
        what: String,
    },
    /// The cluster did not elect a leader or become ready in time. Its nodes keep running.
    #[error("{what} after {} s", waited.as_secs())]
    #[non_exhaustive]
    Timeout {
        /// Description of what was still wrong, such as `node 2 is not ready`.
        what: String,
        /// Time for which the call has waited.
        waited: Duration,
    },
}
