//! Three production nodes on the two sides of a [`Wire`].

use core::time::Duration;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use rivven_cluster::client::PartitionSettings;
use rivven_cluster::id::{NodeId, PeerName, Term};
use rivven_cluster::node::{Caller, Config, Partitioning};
use rivven_cluster::partition::log::Room;
use rivven_cluster::partition::metadata::{Command, Election, FEATURE_LEVEL, Metadata, TopicSpec};
use rivven_cluster::primitives::lock;
use rivven_cluster::quic::{Environment, NodeBuilder, Parts, RaftNode};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::{Client, ClientConfig, KeyValue, PartitionManager};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::disk::DiskImage;
use crate::cluster::world::hosts::boxed_disk::with_boxed_disk;
use crate::cluster::world::identities::{credentials, node_id};
use crate::components::wire::Wire;

/// The topic of the measured transfer.
pub(in crate::components) const TOPIC: &str = "records";
/// The topic of the traffic that competes with the transfer.
pub(super) const NEIGHBOR_TOPIC: &str = "neighbor";
/// The byte of which the values of records consist. Its value does not matter.
pub(super) const FILLER_BYTE: u8 = 7;
// The nodes on the near side of the link. The number of a host is also the ID of its node.
pub(super) const FIRST_NODE: u8 = 1;
pub(super) const SECOND_NODE: u8 = 2;
/// The node on the far side of the link.
pub(super) const FAR_NODE: u8 = 3;
const NODE_COUNT: usize = 3;
/// The host of the client, also on the far side.
const FAR_CLIENT_HOST: u8 = 4;
/// The node whose disk is full in the cases that overload [`NEIGHBOR_TOPIC`].
pub(super) const OVERLOADED_NODE: u8 = SECOND_NODE;
/// Number of the certificate authority that issues all credentials.
const ISSUER: usize = 0;
const NODE_PORT: u16 = 9093;
/// Interval at which a condition is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
const ELECTION_RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(in crate::components) struct Cluster {
    pub(super) wire: Wire,
    /// A node whose disk never has space for a batch.
    overloaded_node: Option<u8>,
    /// Number of sockets that were opened. It also serves as the next ephemeral port.
    socket_count: u16,
    /// The running nodes, by host.
    nodes: SortedMap<u8, RaftNode>,
    /// The disk of each host, which outlives its node.
    disks: SortedMap<u8, DiskImage>,
}

pub(super) fn address(host: u8, port: u16) -> SocketAddr {
    // The wire treats subnet 1 as its far side, and subnet 0 as its near side.
    let subnet = if host >= FAR_NODE { 1 } else { 0 };
    SocketAddr::new(Ipv4Addr::new(10, 0, subnet, host).into(), port)
}

fn peer_name(host: u8) -> PeerName {
    address(host, NODE_PORT).to_string().parse().expect("an address is a name")
}

pub(super) fn id_of_node(host: u8) -> NodeId {
    node_id(host.into())
}

/// Returns the near node that leads a partition.
fn leader_of(partition: u32) -> u8 {
    if partition.is_multiple_of(2) { FIRST_NODE } else { SECOND_NODE }
}

impl Cluster {
    /// Starts the nodes, and waits until they can host replicas.
    pub(in crate::components) async fn start(wire: Wire, overloaded_node: Option<u8>) -> Cluster {
        let mut cluster = Cluster {
            wire,
            overloaded_node,
            socket_count: 0,
            nodes: SortedMap::new(),
            disks: SortedMap::new(),
        };
        for host in FIRST_NODE..=FAR_NODE {
            cluster.start_node(host).await;
        }
        cluster.nodes[&FIRST_NODE].wait_ready().await.expect("the cluster forms");
        let partition_manager = open_partition_manager(cluster.near_client()).await;
        partition_manager.wait_for_nodes(NODE_COUNT).await;
        while partition_manager.with_metadata(|metadata| metadata.feature_level()) < FEATURE_LEVEL {
            sleep(POLL_INTERVAL).await;
        }
        cluster
    }

    /// Opens a socket, and returns the QUIC environment that uses it. Without a port, it gets an ephemeral one.
    fn open_environment(&mut self, host: u8, port: Option<u16>) -> Environment {
        self.socket_count += 1;
        let ephemeral_port = self.socket_count;
        let socket_address = address(host, port.unwrap_or(ephemeral_port));
        // The socket is bound to its own address, not to a wildcard.
        self.wire.environment(socket_address, socket_address)
    }

    pub(super) async fn start_node(&mut self, host: u8) {
        let peers = (FIRST_NODE..=FAR_NODE).filter(|peer| *peer != host).map(peer_name).collect();
        let mut config = Config::new(id_of_node(host), peer_name(host), peers);
        config.partitioning = Some(Partitioning::default());
        let node_environment = self.open_environment(host, Some(NODE_PORT));
        let client_environment = self.open_environment(host, None);
        let (storage, mut durable_state) = self.disks.entry(host).or_default().open();
        // The overloaded node believes that it lacks more space than any deletion could free.
        let missing_bytes = if self.overloaded_node == Some(host) { Some(u64::MAX) } else { None };
        let disk_space = Room { missing: missing_bytes, ..Room::default() };
        durable_state.logs = durable_state.logs.with_room(disk_space);
        let node_parts = Parts {
            seams: node_environment,
            gossip: None,
            storage,
            durable: durable_state,
            clock: self.wire.clone(),
        };
        let unused_directory = PathBuf::new();
        let builder = NodeBuilder::new(
            config,
            address(host, NODE_PORT),
            unused_directory,
            credentials(Caller::Node(id_of_node(host)), ISSUER),
        );
        // The node may open only one further socket, which is that of its own client.
        let client_environment = Mutex::new(Some(client_environment));
        let open_socket = move |_| lock(&client_environment).take().ok_or(io::ErrorKind::AddrInUse.into());
        let operator_credentials = credentials(Caller::Operator, ISSUER);
        let no_observer = ();
        let node = RaftNode::start_simulated(
            builder,
            with_boxed_disk(node_parts),
            open_socket,
            operator_credentials,
            tokio::spawn,
            KeyValue::default(),
            no_observer,
        );
        self.nodes.insert(host, node.expect("a node starts"));
    }

    pub(super) async fn stop_node(&mut self, host: u8) {
        self.nodes.remove(&host).expect("it runs").shutdown().await.expect("a node stops");
    }

    /// Ends a node without a graceful shutdown.
    pub(super) fn kill_node(&mut self, host: u8) {
        self.nodes.remove(&host);
    }

    /// Creates [`TOPIC`], whose partitions the near nodes lead. With `is_replicated`, the far node follows all of them.
    pub(super) async fn create_transfer_topic(&self, partition_count: u32, is_replicated: bool) {
        let replicas_led_by = |leader| if is_replicated { vec![leader, FAR_NODE] } else { vec![leader] };
        let replica_sets = (0..partition_count).map(leader_of).map(replicas_led_by).collect();
        let min_in_sync = 1;
        self.create_topic_on(TOPIC, replica_sets, min_in_sync).await;
    }

    /// Creates a topic with one partition for each replica set. The first node of a set leads.
    pub(super) async fn create_topic_on(&self, name: &str, replica_sets: Vec<Vec<u8>>, min_in_sync: u16) {
        let replication_factor = u16::try_from(replica_sets[0].len()).expect("there are three nodes");
        let spec = TopicSpec {
            name: name.to_owned(),
            replicas: replication_factor,
            min_in_sync,
            recovery: Default::default(),
            retention: Default::default(),
        };
        let assignments =
            replica_sets.into_iter().map(|hosts| hosts.into_iter().map(id_of_node).collect()).collect();
        let result = self.near_client().propose_metadata(Command::CreateTopic { spec, assignments }).await;
        result.expect("the cluster answers").answer.expect("the topic is valid");
    }

    /// Makes a node the leader of the first leaderless partition, although the node lacks records.
    pub(super) async fn elect_uncleanly(&mut self, host: u8) {
        let partition_manager = open_partition_manager(self.near_client()).await;
        let election_command = |metadata: &Metadata| {
            let partition = metadata.leaderless().next()?;
            let epoch = metadata.partition(partition)?.epoch;
            let election = Election::Unclean(id_of_node(host));
            Some(Command::ElectLeader { partition, epoch, election })
        };
        let operator = self.open_client(host, Caller::Operator);
        loop {
            // The election fails until the controller has unfenced the node.
            if let Some(command) = partition_manager.with_metadata(election_command) {
                let result = operator.propose_metadata(command).await;
                if result.is_ok_and(|response| response.answer.is_ok()) {
                    return;
                }
            }
            sleep(ELECTION_RETRY_INTERVAL).await;
        }
    }

    /// Returns the built-in client of node 1, whose requests do not cross the link.
    pub(super) fn near_client(&self) -> Client {
        self.nodes[&FIRST_NODE].client().clone()
    }

    pub(in crate::components) fn far_client(&mut self) -> Client {
        self.open_client(FAR_CLIENT_HOST, Caller::Client)
    }

    pub(in crate::components) fn open_client(&mut self, host: u8, caller: Caller) -> Client {
        let config = ClientConfig {
            addresses: vec![peer_name(FIRST_NODE), peer_name(SECOND_NODE)],
            timeout: Duration::from_secs(10),
        };
        Client::open(&self.open_environment(host, None), &credentials(caller, ISSUER), config)
            .expect("it is valid")
    }

    /// Returns the Raft term of a near node.
    pub(super) async fn raft_term(&self) -> Option<Term> {
        let status = self.nodes[&FIRST_NODE].status().await?;
        status.raft.map(|raft| raft.term)
    }

    /// Returns the number of records on the disk of a node.
    pub(super) fn record_count(&self, host: u8) -> u64 {
        self.disks[&host].record_count()
    }

    /// Waits until the disk of a node has this many records.
    pub(super) async fn wait_for_records(&self, host: u8, count: u64) {
        while self.record_count(host) < count {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until each leader of [`TOPIC`] has sent records to a node. Returns the number of records on its disk.
    pub(super) async fn wait_for_records_from_all_leaders(&self, host: u8, partition_count: u32) -> u64 {
        let has_sent_records = |leader| {
            self.disks[&host]
                .nonempty_partitions()
                .into_iter()
                .any(|partition| leader_of(partition) == leader)
        };
        while !(0..partition_count).map(leader_of).all(has_sent_records) {
            sleep(POLL_INTERVAL).await;
        }
        self.record_count(host)
    }
}

pub(in crate::components) async fn open_partition_manager(client: Client) -> Arc<PartitionManager> {
    Arc::new(PartitionManager::open(client, PartitionSettings::default()).await.expect("the cluster answers"))
}

/// Resumes the panic of any of these tasks. It never returns, even if all tasks end.
pub(super) async fn propagate_panics(tasks: &mut JoinSet<()>) {
    while let Some(result) = tasks.join_next().await {
        if let Err(error) = result {
            std::panic::resume_unwind(error.into_panic());
        }
    }
    core::future::pending().await
}
