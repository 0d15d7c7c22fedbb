//! What a client knows of its cluster beyond the CA: the lineage, and where the node on its own host listens.

use core::time::Duration;

use quinn::Connection;
use tokio::time::{sleep, timeout};

use super::request_stream::RequestStream;
use crate::base::id::{ClusterName, NodeId, PeerName};
use crate::client::Failure;
use crate::node::protocol::request::NodeRequest;
use crate::node::{Caller, Lineage, Rejection, Reply};
use crate::quic::connection::dial::{DialError, dial};
use crate::quic::connection::endpoint::Endpoint;
use crate::quic::connection::identify;
use crate::quic::connection::timeouts::DIAL_TIMEOUT;

/// Time for which only the advertised address of the local node is dialed.
const ADVERTISED_HEAD_START: Duration = Duration::from_millis(200);

#[derive(Clone, Debug, Default)]
pub(super) struct Expectations {
    pub(super) lineage: Option<Lineage>,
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
    /// Connects to the node that advertises an address.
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
        // If both dials fail, the first of them has replaced this placeholder.
        let mut advertised_error = DialError::from(String::new());
        let dial_advertised = async {
            match dial(endpoint, address, cluster_name).await {
                Ok(connection) => Some(connection),
                Err(error) => {
                    advertised_error = error;
                    None
                }
            }
        };
        let dial_listening = async {
            sleep(ADVERTISED_HEAD_START).await;
            let connection = dial(endpoint, &local_address.listening, cluster_name).await.ok()?;
            let identity = identify(&connection, cluster_name).ok()?;
            let is_expected_node = identity.caller == Caller::Node(local_address.node);
            is_expected_node.then_some(connection)
        };
        let connection = tokio::select! {
            biased;
            Some(connection) = dial_advertised => Some(connection),
            Some(connection) = dial_listening => Some(connection),
            else => None,
        };
        connection.ok_or(advertised_error)
    }

    /// Checks that a node serves a new connection, and has the expected lineage. A node that does not know its own yet passes.
    pub(super) async fn check_node(&self, stream: &RequestStream) -> Result<(), DialError> {
        let node_lineage = match timeout(DIAL_TIMEOUT, stream.request(NodeRequest::Lineage.into())).await {
            Ok(Ok(Reply::Rejected(rejection @ (Rejection::Busy | Rejection::Halted)))) => {
                return Err(rejection.to_string().into());
            }
            Ok(Ok(reply)) => reply.node_answer::<Option<Lineage>>().flatten(),
            Ok(Err(Failure::Refused(reason))) => return Err(DialError { reason, is_refused: true }),
            Ok(Err(Failure::NotSent(reason) | Failure::Lost(reason))) => return Err(reason.into()),
            Ok(Err(Failure::TooLarge(_))) | Err(_) => return Err("it does not answer".to_owned().into()),
        };
        let Some(expected_lineage) = self.lineage else { return Ok(()) };
        let Some(node_lineage) = node_lineage else { return Ok(()) };
        if node_lineage.continues(&expected_lineage) {
            return Ok(());
        }
        let reason = format!(
            "it belongs to another cluster of the same name and CA: its lineage is {node_lineage}, and this client was started \
             with {expected_lineage}; check the address, or get the files of that cluster and restart the client"
        );
        Err(DialError { reason, is_refused: true })
    }
}
