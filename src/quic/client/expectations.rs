//! What a client knows of its cluster before it connects, besides the CA, and how a dial uses that.

use core::time::Duration;

use quinn::Connection;
use tokio::time::{Instant, sleep};

use super::request_stream::RequestStream;
use crate::base::id::{ClusterName, NodeId, PeerName};
use crate::client::Failure;
use crate::node::protocol::request::NodeRequest;
use crate::node::{Caller, Lineage, Rejection, Reply};
use crate::quic::connection::dial::{DialError, dial};
use crate::quic::connection::endpoint::Endpoint;
use crate::quic::connection::peer_identity;
use crate::quic::connection::timeouts::DIAL_TIMEOUT;

/// Time for which only the advertised address of the local node is dialed.
const ADVERTISED_HEAD_START: Duration = Duration::from_millis(200);

#[derive(Clone, Debug, Default)]
pub(super) struct Expectations {
    /// The cluster's ID and generation. The client rejects the nodes of another cluster, or of an earlier generation.
    pub(super) lineage: Option<Lineage>,
    /// The addresses of the node on the client's own host, if there is one.
    pub(super) local_address: Option<LocalAddress>,
}

/// The two addresses of a node on this host. Behind NAT, the host may not reach the advertised one.
#[derive(Clone, Debug)]
pub(crate) struct LocalAddress {
    pub(crate) node: NodeId,
    pub(crate) advertised: PeerName,
    pub(crate) listening: PeerName,
}

impl Expectations {
    /// Connects to the node that advertises `address`. For the local node, this races its two addresses.
    pub(super) async fn dial(
        &self,
        endpoint: &Endpoint,
        address: &PeerName,
        cluster_name: &ClusterName,
    ) -> Result<Connection, DialError> {
        let local_address = match &self.local_address {
            Some(local_address) if local_address.advertised == *address => local_address,
            Some(_) | None => return dial(endpoint, address, cluster_name).await,
        };
        let mut advertised_error = None;
        let dial_advertised = async {
            match dial(endpoint, address, cluster_name).await {
                Ok(connection) => Some(connection),
                Err(error) => {
                    advertised_error = Some(error);
                    None
                }
            }
        };
        let dial_listening = async {
            sleep(ADVERTISED_HEAD_START).await;
            let connection = dial(endpoint, &local_address.listening, cluster_name).await.ok()?;
            let identity = peer_identity(&connection, cluster_name).ok()?;
            let is_expected_node = identity.caller == Caller::Node(local_address.node);
            is_expected_node.then_some(connection)
        };
        let connection = tokio::select! {
            biased;
            Some(connection) = dial_advertised => Some(connection),
            Some(connection) = dial_listening => Some(connection),
            else => None,
        };
        connection.ok_or_else(|| advertised_error.expect("both dials have failed"))
    }

    /// Checks that the node of a new connection answers requests, and has the expected lineage.
    ///
    /// A node that reports no lineage passes.
    pub(super) async fn check_lineage(&self, stream: &RequestStream) -> Result<(), DialError> {
        let deadline = Instant::now() + DIAL_TIMEOUT;
        let reply = match stream.request(&NodeRequest::Lineage.into(), deadline).await {
            Ok(reply) => reply,
            Err(Failure::Refused(reason)) => return Err(DialError { reason, is_rejected: true }),
            Err(Failure::NotSent(reason) | Failure::Lost(reason)) if Instant::now() < deadline => {
                return Err(DialError::from(reason));
            }
            Err(_) => return Err(DialError::from("it does not answer".to_owned())),
        };
        if let Reply::Rejected(rejection @ (Rejection::Busy | Rejection::Halted)) = &reply {
            return Err(DialError::from(rejection.to_string()));
        }
        // `None` if the node's release does not know the request, or if the node does not know its lineage yet.
        let node_lineage = reply.decode_node_reply::<Option<Lineage>>().flatten();
        let Some(expected_lineage) = self.lineage else { return Ok(()) };
        let Some(node_lineage) = node_lineage else { return Ok(()) };
        if node_lineage.continues(&expected_lineage) {
            return Ok(());
        }
        let reason = format!(
            "it belongs to another cluster of the same name and CA: its lineage is {node_lineage}, and this client was started \
             with {expected_lineage}; check the address, or get the files of that cluster and restart the client"
        );
        Err(DialError { reason, is_rejected: true })
    }
}
