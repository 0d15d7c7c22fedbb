//! Gossip of a Raft node over QUIC. It does not share the endpoint of the node's Raft connections.
//!
//! One task passes the input from other members to the node's inbox. While the node is busy, a few thousand inputs
//! wait. Beyond that, datagrams are dropped, as they would be on any network.

use std::sync::{Arc, Mutex, Weak};

use quinn::AsyncUdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::{GossipEndpoint, GossipInput, PendingAnswers};
use crate::application::access::Policy;
use crate::base::id::{ClusterName, NodeId};
use crate::base::primitives::lock;
use crate::driver::Handle;
use crate::node::Input;
use crate::quic::connection::closing;
use crate::quic::connection::endpoint::{self, EndpointRole, ReloadableEndpoint};
use crate::quic::task::spawn;
use crate::quic::{Credentials, EndpointError, Environment};
use crate::swim::Output;

/// Maximum number of inputs that wait for the node's inbox. Beyond it, datagrams are dropped and requests wait.
const INPUTS_MAX: usize = 4096;

/// Gossip endpoint of a node, and the task that passes its input to the node.
pub(in crate::quic) struct NodeGossip {
    gossip: GossipEndpoint,
    pending_answers: Arc<Mutex<PendingAnswers>>,
    forwarding_task: JoinHandle<()>,
    /// Lets [`close`](Self::close) see when quinn has dropped the socket.
    socket: Weak<dyn AsyncUdpSocket>,
}

impl NodeGossip {
    /// Opens the endpoint. Also returns the handle that renews its credentials.
    pub(in crate::quic) fn start(
        environment: &Environment,
        credentials: &Credentials,
        cluster: ClusterName,
        own_id: NodeId,
        node_handle: Handle,
    ) -> Result<(NodeGossip, ReloadableEndpoint), EndpointError> {
        let role = EndpointRole::Gossip { resumed_sessions: Arc::default() };
        let (endpoint, reloadable) = endpoint::open(environment, credentials, &role)?;
        let (input_sender, input_receiver) = mpsc::channel(INPUTS_MAX);
        // A Raft node has no subscribers to SWIM events.
        let event_sender = None;
        let gossip = GossipEndpoint::start(endpoint, cluster, own_id, input_sender, event_sender);
        let pending_answers = Arc::new(Mutex::new(PendingAnswers::default()));
        let forwarding_task =
            spawn(forward_inputs(node_handle, input_receiver, Arc::clone(&pending_answers)));
        let socket = Arc::downgrade(&environment.socket);
        Ok((NodeGossip { gossip, pending_answers, forwarding_task, socket }, reloadable))
    }

    /// Carries out an output of the node's SWIM protocol.
    pub(in crate::quic) fn handle_output(&self, output: Output) {
        self.gossip.handle_output(output, &mut lock(&self.pending_answers));
    }

    /// Applies the revocations of the access policy to the gossip connections.
    pub(in crate::quic) fn set_policy(&self, policy: &Policy) {
        self.gossip.endpoint.trust.set_policy(policy);
    }

    /// Closes all connections, so that the other members know that the process ends.
    pub(in crate::quic) fn close_connections(&self) {
        self.gossip.close();
    }

    /// Closes the endpoint. Waits until the peers are notified and the port is free again.
    pub(in crate::quic) async fn close(self) {
        self.close_connections();
        let endpoint = self.gossip.endpoint();
        let socket = self.socket.clone();
        // The socket stays open as long as `self` holds its handle to the endpoint.
        drop(self);
        closing::release(endpoint, socket).await;
    }
}

impl Drop for NodeGossip {
    fn drop(&mut self) {
        self.close_connections();
        self.forwarding_task.abort();
    }
}

async fn forward_inputs(
    node_handle: Handle,
    mut input_receiver: mpsc::Receiver<GossipInput>,
    pending_answers: Arc<Mutex<PendingAnswers>>,
) {
    while let Some(gossip_input) = input_receiver.recv().await {
        let input = lock(&pending_answers).convert_input(gossip_input);
        node_handle.input(Input::Gossip(input)).await;
    }
}
