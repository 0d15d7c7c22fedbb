//! The settings from which every node starts, whichever constructor an application has called.
//!
//! ```text
//!   RaftConfig ─┐
//!   NodeFile ───┼─► NodeSettings ─► launch
//!   NodeBuilder ┘
//! ```
//!
//! `RaftConfig`, `NodeBuilder` and the settings in a `NodeFile` have only public fields, so adding a field to them is a
//! breaking change. A new setting goes into [`NodeSettings`] instead, and each constructor that offers it fills it in.
//! Once these settings exist, the startup code reads no file and sends no request to configure the node.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use tokio::sync::oneshot;

use crate::driver::recorder;
use crate::node::{Config, Lineage, StartOptions};
use crate::quic::join::SharedSettings;
use crate::quic::{ConnectionLimits, Credentials, Environment};

/// Opens a socket for a node or one of its clients, and returns it in the [`Environment`] of a QUIC endpoint.
///
/// Port 0 selects a free port.
pub(crate) type OpenSocket = Arc<dyn Fn(SocketAddr) -> io::Result<Environment> + Send + Sync>;

/// Everything that a node needs to start.
pub(crate) struct NodeSettings {
    /// The configuration of the sans-IO node.
    pub(crate) config: Config,
    /// The address on which the node listens.
    pub(crate) bind: SocketAddr,
    pub(crate) open_socket: OpenSocket,
    pub(crate) data_dir: PathBuf,
    pub(crate) credentials: Credentials,
    pub(crate) connection_limits: ConnectionLimits,
    /// The settings of the flight recorder. `None` disables it.
    pub(crate) recorder: Option<recorder::Settings>,
    /// The memory in which the store caches its index of partition records on disk.
    pub(crate) record_index_bytes: usize,
    /// The settings of the sans-IO node that `config` lacks, such as its bootstrap policy and its leader priority.
    pub(crate) options: StartOptions,
    /// The settings that a joining node inherits. With `None`, the node serves no join requests.
    pub(crate) settings_for_joiners: Option<SharedSettings>,
    /// If this is set, the node sends its cluster's ID (the lineage) on it, as soon as that ID is durable.
    pub(crate) lineage_sender: Option<oneshot::Sender<Lineage>>,
}
