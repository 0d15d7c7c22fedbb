//! The settings from which every node starts, whichever constructor an application has called.
//!
//! ```text
//!   RaftConfig ─┐
//!   NodeFile ───┼─► NodeSettings ─► launch
//!   NodeBuilder ┘
//! ```
//!
//! `RaftConfig`, `NodeBuilder` and the settings of a file have only public fields, so they cannot grow. A new setting goes here,
//! and each constructor that offers it fills it in. Nothing after this point reads a file or sends a request to configure a node.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::oneshot;

use crate::driver::recorder;
use crate::node::{Config, Lineage, StartOptions};
use crate::quic::join::SharedSettings;
use crate::quic::{ConnectionLimits, Credentials, Environment};

/// Opens a socket of a node or of one of its clients. Port 0 selects a free port.
pub(crate) type OpenSocket = Arc<dyn Fn(SocketAddr) -> io::Result<Environment> + Send + Sync>;

/// Everything that a node needs to start.
pub(crate) struct NodeSettings {
    pub(crate) config: Config,
    pub(crate) bind: SocketAddr,
    pub(crate) open_socket: OpenSocket,
    pub(crate) data_dir: PathBuf,
    pub(crate) credentials: Credentials,
    pub(crate) connections: ConnectionLimits,
    pub(crate) recorder: Option<recorder::Settings>,
    /// Size of the store's cache of batch positions.
    pub(crate) index_bytes: usize,
    pub(crate) options: StartOptions,
    /// The settings that a joining node inherits. With `None`, the node serves no join requests.
    pub(crate) shared: Option<SharedSettings>,
    /// Receives the lineage of the cluster as soon as it is durable.
    pub(crate) lineage_sender: Option<oneshot::Sender<Lineage>>,
}
