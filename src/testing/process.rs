//! One node of a test cluster, from its start to its end.

use core::time::Duration;
use std::net::SocketAddr;
use std::sync::Arc;

use super::cable::Cable;
use super::error::TestClusterError;
use super::settings::Settings;
use crate::base::id::NodeId;
use crate::driver::Watched;
use crate::node::protocol::request::NodeRequest;
use crate::node::{Caller, Health, StartOptions};
use crate::partition::metadata::NodeState;
use crate::quic::{
    BoxedMachine, Environment, NodeBuilder, NodeControl, NodeSettings, OperatorCertificateSource, RaftNode,
    RaftNodeError, SharedSettings,
};

/// One run of a node, with its clients. It stands for an OS process, but runs inside the process of the test.
pub(super) struct Process {
    /// `None` after [`TestCluster::take`](super::TestCluster::take).
    pub(super) node: Option<RaftNode>,
    /// Stops or kills the node, even after it was taken.
    pub(super) control: NodeControl,
    /// Watch channels with the node's view of the leadership and the members.
    pub(super) watch_channels: Watched,
    /// Connects the sockets of the node and its clients to the network. A test cuts it to isolate the node.
    pub(super) cable: Cable,
    /// The ID of the node, if it hosts partitions.
    partition_host_id: Option<NodeId>,
}

impl Process {
    /// Starts a node whose sockets, and those of its clients, are attached to `cable`. This blocks.
    pub(super) fn start(
        cluster_settings: &Settings,
        id: u64,
        builder: NodeBuilder,
        state_machine: BoxedMachine,
        cable: Cable,
    ) -> Result<Process, TestClusterError> {
        let port = cluster_settings.port(id);
        // The port stays bound while the node is down, so a restart discards the datagrams that have queued up. The first
        // start keeps them, which saves the peers a retransmission.
        let is_restart = builder.data_dir.exists();
        if is_restart {
            // The socket does not block, and each call discards a whole datagram.
            let mut discarded = [0; 1];
            while port.socket.recv(&mut discarded).is_ok() {}
        }
        let socket = port.socket.try_clone()?;
        let node_address = port.address;
        let socket_cable = cable.clone();
        let open_socket = Arc::new(move |bind_address: SocketAddr| {
            // The node gets its reserved socket, and each of its clients a new one.
            let environment = if bind_address == node_address {
                Environment::on(socket.try_clone()?)
            } else {
                Environment::system(bind_address)
            };
            Ok(socket_cable.attach(environment?))
        });
        let observer = cluster_settings.divergence_checker.observer(builder.config.id);
        let hosts_partitions = builder.config.partitioning.is_some();
        let partition_host_id = hosts_partitions.then_some(builder.config.id);
        // A flight recording does not store `first_election_timeout`, so a node that used it could not be replayed.
        let is_recorded = builder.recorder.is_some();
        let first_election_timeout = if is_recorded { None } else { Some(staggered_election_timeout(id)) };
        let settings = NodeSettings {
            open_socket,
            options: StartOptions { first_election_timeout, ..StartOptions::default() },
            // Without settings to share, the node would serve no join requests.
            settings_for_joiners: Some(SharedSettings::default()),
            ..builder.into()
        };
        let operator_source =
            OperatorCertificateSource::Supplied(Box::new(cluster_settings.credentials(Caller::Operator)?));
        let temp_dir = Some(Arc::clone(&cluster_settings.temp_dir));
        let node = RaftNode::launch(settings, operator_source, temp_dir, Box::new((state_machine, observer)))
            .map_err(|error| TestClusterError::Node { id, error })?;
        Ok(Process {
            control: node.control(),
            watch_channels: node.watched(),
            node: Some(node),
            cable,
            partition_host_id,
        })
    }

    pub(super) fn is_running(&self) -> bool {
        // `has_changed` fails once the driver has ended and dropped the sender of this channel.
        self.watch_channels.leadership.has_changed().is_ok()
    }

    /// Describes why the node is not ready, or returns `None` if it is ready. Fails if it has stopped.
    pub(super) async fn not_ready_reason(&self) -> Result<Option<String>, RaftNodeError> {
        let reply = self.control.handle.request(Caller::Operator, NodeRequest::Health.into()).await;
        match reply.as_ref().and_then(Health::from_reply) {
            Some(Health { ready: Err(reason), .. }) => Ok(Some(reason.to_string())),
            Some(_) => Ok(self.partitions_not_ready_reason().await),
            None if self.is_running() => Ok(Some("it does not answer".to_owned())),
            None => match self.control.stopped().await {
                Ok(()) => Err(RaftNodeError::Stopped),
                Err(error) => Err(error),
            },
        }
    }

    /// Describes why the node cannot be assigned partitions yet. Its health does not show that while it has no replicas.
    async fn partitions_not_ready_reason(&self) -> Option<String> {
        let id = self.partition_host_id?;
        let metadata = match self.control.own_client().metadata().await {
            Ok((_, metadata)) => metadata,
            Err(error) => return Some(error.to_string()),
        };
        match metadata.node(id).map(|node_record| node_record.state) {
            Some(NodeState::Active) => None,
            Some(state) => Some(format!("its state for partitions is {state:?}")),
            None => Some("it has not registered for partitions".to_owned()),
        }
    }

    /// Ends the node and its clients without notifying the other nodes, and waits until it has released everything.
    pub(super) async fn kill(&self) {
        self.cable.close();
        self.control.kill();
        // An error means that the node had already halted, which is as good as killing it.
        let _ = self.control.stopped().await;
    }
}

/// Returns a node's first election timeout: 50 ms for node 1, 200 ms for node 2, and so on.
///
/// Node 1 normally wins at once. If its vote requests arrive before its peers have bootstrapped, the next node follows soon.
fn staggered_election_timeout(id: u64) -> Duration {
    Duration::from_millis(50 + 150 * (id - 1))
}
