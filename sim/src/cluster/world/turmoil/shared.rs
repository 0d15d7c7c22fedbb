//! The state that outlives the processes of the hosts.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use rivven_cluster::id::{LogIndex, NodeId};
use rivven_cluster::quic::Credentials;
use rivven_cluster::rng::Seed;
use tokio::sync::Notify;

use super::clock::SkewedClock;
use super::net::NetworkState;
use super::pause::Turnstile;
use super::plan::NodeFaults;
use super::renewal::Renewals;
use crate::cluster::checkers::Checkers;
use crate::cluster::observe::coverage::Coverage;
use crate::cluster::observe::recording::Recordings;
use crate::cluster::scenario::shape::Shape;
use crate::cluster::workload::embedder::Past;
use crate::cluster::workload::history::History;
use crate::cluster::workload::stage::WorldHandle;
use crate::cluster::world::disk::NodeDisk;
use crate::cluster::world::roster::Roster;
use crate::kit::trace::Trace;

/// State that all hosts of a run share.
#[derive(Clone)]
pub(super) struct Shared<A> {
    pub(super) seed: Seed,
    pub(super) shape: Shape,
    pub(super) app: A,
    /// Whether the application keeps its state on disk.
    pub(super) is_on_disk: bool,
    pub(super) roster: Arc<Mutex<Roster>>,
    pub(super) stage: WorldHandle,
    pub(super) wires: NetworkState,
    pub(super) renewals: Renewals,
    pub(super) enrolled: Enrolled,
    pub(super) node_faults: Arc<Mutex<NodeFaults>>,
    pub(super) checkers: Arc<Mutex<Checkers>>,
    pub(super) history: Arc<Mutex<History>>,
    pub(super) marks: Arc<Mutex<Coverage>>,
    pub(super) trace: Arc<Mutex<Trace>>,
    pub(super) recordings: Option<Recordings>,
    /// Number of won elections, and of process starts without the first start of each node.
    pub(super) counts: Arc<Mutex<(u64, u64)>>,
    /// Last applied index of each node's state machine and its state there, recorded once the workload is over.
    pub(super) states: Arc<Mutex<BTreeMap<u64, (LogIndex, Bytes)>>>,
}

/// The hardware of a node. It outlives the processes of the node.
#[derive(Clone)]
pub(super) struct Hardware {
    pub(super) disk: Arc<Mutex<NodeDisk>>,
    pub(super) clock: SkewedClock,
    pub(super) turnstile: Turnstile,
    /// Number of processes that have started.
    pub(super) started: Arc<Mutex<u64>>,
    /// Number of the node's certificate. A founder gets a new one with a new disk.
    pub(super) certificate: Arc<Mutex<u64>>,
    /// Asks the process to shut down, as long as it runs.
    pub(super) stop: Arc<Mutex<Weak<Notify>>>,
    /// What the application on this host remembers.
    pub(super) past: Arc<Mutex<Past>>,
}

/// Credentials that nodes have received in a token exchange.
pub(super) type Enrolled = Arc<Mutex<BTreeMap<NodeId, Credentials>>>;
