//! The state that outlives the processes of the hosts.

use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use rivven_cluster::flight::Tape;
use rivven_cluster::id::{LogIndex, NodeId};
use rivven_cluster::quic::Credentials;
use rivven_cluster::sorted_map::SortedMap;
use tokio::sync::Notify;

use super::renewal::Renewals;
use crate::cluster::app::history::History;
use crate::cluster::workload::actor::WorldHandle;
use crate::cluster::workload::default_app::DefaultApp;
use crate::cluster::workload::embedder::HostHistory;
use crate::cluster::world::hosts::hardware::Hardware;
use crate::cluster::world::hosts::site::Site;
use crate::cluster::world::roster::Roster;

/// Name of the host on which all remote clients run.
pub(super) const CLIENTS_HOST_NAME: &str = "clients";

/// State that all hosts of a run share.
#[derive(Clone)]
pub(super) struct Shared {
    /// The network, the faults, the checkers and the trace.
    pub(super) site: Site,
    /// The application under test.
    pub(super) app: DefaultApp,
    /// Whether the application keeps its state on disk.
    pub(super) has_state_on_disk: bool,
    /// The node ID and the software version of each host.
    pub(super) roster: Arc<Mutex<Roster>>,
    /// The world's connection to the workload's programs.
    pub(super) workload: WorldHandle,
    /// The schedule by which certificates are renewed.
    pub(super) renewals: Renewals,
    pub(super) enrolled_credentials: EnrolledCredentials,
    /// The calls of all clients, with their outcomes.
    pub(super) history: Arc<Mutex<History>>,
    /// One recording for each process. It ends when the process or the workload ends.
    pub(super) flight_recordings: Arc<Mutex<Vec<Tape>>>,
    /// By node ID: the last applied index, and a snapshot of the state machine at that index. Empty until the workload
    /// is over.
    pub(super) final_states: Arc<Mutex<SortedMap<u64, (LogIndex, Bytes)>>>,
}

/// The state of one host that survives restarts of its process.
#[derive(Clone)]
pub(super) struct Installation {
    pub(super) hardware: Hardware,
    /// Serial number of the node's certificate. It increases when the disk of an initial member is replaced.
    pub(super) certificate_number: Arc<Mutex<u64>>,
    /// Asks the process to shut down gracefully. The process owns the `Notify`, so this dangles while none runs.
    pub(super) stop_signal: Arc<Mutex<Weak<Notify>>>,
    /// What earlier processes of the embedder did. The embedder is the workload that runs inside the node's process.
    pub(super) embedder_history: Arc<Mutex<HostHistory>>,
}

/// The credentials that nodes have received in exchange for a join token.
pub(super) type EnrolledCredentials = Arc<Mutex<SortedMap<NodeId, Credentials>>>;

/// Returns the name by which turmoil knows the host with this number.
pub(super) fn host_name(node: u64) -> String {
    format!("node{node}")
}
