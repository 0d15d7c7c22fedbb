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
    pub(super) site: Site,
    pub(super) app: DefaultApp,
    /// Whether the application keeps its state on disk.
    pub(super) has_state_on_disk: bool,
    pub(super) roster: Arc<Mutex<Roster>>,
    pub(super) workload: WorldHandle,
    pub(super) renewals: Renewals,
    pub(super) enrolled_credentials: EnrolledCredentials,
    pub(super) history: Arc<Mutex<History>>,
    /// Flight recordings of the processes, up to their end or that of the workload.
    pub(super) flight_recordings: Arc<Mutex<Vec<Tape>>>,
    /// Last applied index of each node's state machine and its state there, recorded once the workload is over.
    pub(super) final_states: Arc<Mutex<SortedMap<u64, (LogIndex, Bytes)>>>,
}

/// A host with what is installed on it. It outlives the processes of the node.
#[derive(Clone)]
pub(super) struct Installation {
    pub(super) hardware: Hardware,
    /// Number of the node's certificate. An initial member gets a new one with a new disk.
    pub(super) certificate_number: Arc<Mutex<u64>>,
    /// Asks the process to shut down, as long as it runs.
    pub(super) stop_signal: Arc<Mutex<Weak<Notify>>>,
    /// What the application on this host remembers.
    pub(super) embedder_history: Arc<Mutex<HostHistory>>,
}

/// Credentials that nodes have received in a token exchange.
pub(super) type EnrolledCredentials = Arc<Mutex<SortedMap<NodeId, Credentials>>>;

/// Returns the host name of a node.
pub(super) fn host_name(node: u64) -> String {
    format!("node{node}")
}
