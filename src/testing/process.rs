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
    BoxedMachine, Environment, NodeBuilder, NodeControl, NodeSettings, OperatorSource, RaftNode,
    RaftNodeError, SharedSettings,
};

pub(super) struct Process {
    /// `None` if the application has taken it.
    pub(super) node: Option<RaftNode>,
    pub(super) control: NodeControl,
    pub(super) watched: Watched,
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
        // Datagrams that have arrived while a node was down are lost. At the first start, they save its peers a retransmission.
        if builder.data_dir.exists() {
            while port.socket.recv(&mut [0]).is_ok() {}
        }
        let socket = port.socket.try_clone()?;
        let node_address = port.address;
        let socket_cable = cable.clone();
        let open_socket = Arc::new(move |bind_address: SocketAddr| {
            let environment = if bind_address == node_address {
                Environment::on(socket.try_clone()?)
            } else {
                Environment::system(bind_address)
            };
            Ok(socket_cable.attach(environment?))
        });
        let observer = cluster_settings.replicas.observer(builder.config.id);
        let partition_host_id = builder.config.partitioning.is_some().then_some(builder.config.id);
        // The first elections are staggered (50 ms, 200 ms, …), in case a request for votes arrives before the bootstrap. A
        // recording could not replay this.
        let first_election_timeout =
            builder.recorder.is_none().then(|| Duration::from_millis(150 * id - 100));
        let settings = NodeSettings {
            open_socket,
            options: StartOptions { first_election_timeout, ..StartOptions::default() },
            shared: Some(SharedSettings::default()),
            ..builder.into()
        };
        let operator_source =
            OperatorSource::Supplied(Box::new(cluster_settings.credentials(Caller::Operator)?));
        let temp_dir = Some(Arc::clone(&cluster_settings.temp_dir));
        let node = RaftNode::launch(settings, operator_source, temp_dir, Box::new((state_machine, observer)))
            .map_err(|error| TestClusterError::Node { id, error })?;
        Ok(Process {
            control: node.control(),
            watched: node.watched(),
            node: Some(node),
            cable,
            partition_host_id,
        })
    }

    pub(super) fn is_running(&self) -> bool {
        // `has_changed` fails once the driver has ended and dropped the sender of this channel.
        self.watched.leadership.has_changed().is_ok()
    }

    /// Describes why the node is not ready. Fails if it has stopped.
    pub(super) async fn not_ready_reason(&self) -> Result<Option<String>, RaftNodeError> {
        let reply = self.control.handle.request(Caller::Operator, NodeRequest::Health.into()).await;
        match reply.as_ref().and_then(Health::of_reply) {
            Some(Health { ready: Err(reason), .. }) => Ok(Some(reason.to_string())),
            Some(_) => Ok(self.partitions_not_ready_reason().await),
            None if self.is_running() => Ok(Some("it does not answer".to_owned())),
            None => Err(self.control.stopped().await.err().unwrap_or(RaftNodeError::Stopped)),
        }
    }

    /// Describes why a new topic would leave this node out. A node without replicas is ready in spite of that.
    async fn partitions_not_ready_reason(&self) -> Option<String> {
        let id = self.partition_host_id?;
        let result = self.control.own_client().metadata().await;
        match result.map(|(_, metadata)| metadata.node(id).map(|record| record.state)) {
            Ok(Some(NodeState::Active)) => None,
            Ok(Some(state)) => Some(format!("its state for partitions is {state:?}")),
            Ok(None) => Some("it has not registered for partitions".to_owned()),
            Err(error) => Some(error.to_string()),
        }
    }

    /// Ends the node and its clients without notifying the other nodes, and waits until it has released everything.
    pub(super) async fn kill(&self) {
        self.cable.close();
        self.control.kill();
        // A node that had halted is dead all the same.
        let _ = self.control.stopped().await;
    }
}
