//! The QUIC connections of a client.
//!
//! The client keeps one connection to each node that it uses, with one stream for requests. Requests are numbered and
//! are answered in any order. A node processes a limited number of requests per stream at a time, so long polls use
//! separate streams and never delay a write. Exchanges of records have a stream for each direction, with a low priority.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

use quinn::{AsyncUdpSocket, VarInt};
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::{Instant, timeout_at};

use super::expectations::Expectations;
use super::request_stream::RequestStream;
use crate::application::access::{CertificateId, Sender};
use crate::base::id::{ClusterName, NodeId, PeerName};
use crate::base::primitives::lock;
use crate::client::Failure;
use crate::node::protocol::request::Direction;
use crate::node::{Caller, Members, Request};
use crate::quic::Credentials;
use crate::quic::connection::closing::ClosedEndpoint;
use crate::quic::connection::dial::DialError;
use crate::quic::connection::endpoint::Endpoint;
use crate::quic::connection::trust::sender_of;
use crate::quic::connection::{BULK_PRIORITY, CloseReason, identify};

/// Maximum number of streams per connection that are kept for long polls. A node without exchanges allows a client four
/// streams in all.
const LONG_POLL_STREAMS_MAX: usize = 3;

/// Reason for the failure of an attempt of a closed client.
pub(super) const CLOSED: &str = "the client was closed";

/// The kinds of requests that have streams of their own.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Traffic {
    Requests,
    LongPolls,
    Exchanges(Direction),
}

impl Traffic {
    pub(super) fn of(request: &Request) -> Traffic {
        match (request.direction(), matches!(request, Request::Ask { .. })) {
            (Some(direction), false) => Traffic::Exchanges(direction),
            (Some(Direction::Read), true) => Traffic::LongPolls,
            _ if matches!(request, Request::FollowMetadata { .. }) => Traffic::LongPolls,
            _ => Traffic::Requests,
        }
    }
}

/// The connections of a client, by address.
pub(super) struct Connections {
    /// `None` once closed, so that a client that outlives its node has no socket and no task.
    endpoint: Mutex<Option<Endpoint>>,
    socket: Weak<dyn AsyncUdpSocket>,
    /// The credentials with which the client was opened.
    initial: Credentials,
    pub(super) cluster: ClusterName,
    pub(super) expectations: Mutex<Expectations>,
    node_connections: Mutex<BTreeMap<PeerName, Slot>>,
    /// Reason of the last failed dial of each address that was not reached since.
    failures: Arc<Mutex<BTreeMap<PeerName, String>>>,
}

/// Connection to one address. The caller that dials holds the lock, so only callers of the same address wait.
type Slot = Arc<AsyncMutex<NodeConnection>>;

#[derive(Default)]
struct NodeConnection {
    /// The node that has answered at this address.
    node: Option<NodeId>,
    request_stream: Option<RequestStream>,
    /// Other streams of the connection, for long polls.
    news: Vec<RequestStream>,
    exchanges: BTreeMap<Direction, RequestStream>,
    /// Time and reason of the last failed dial.
    failure: Option<(Instant, DialError)>,
}

impl NodeConnection {
    /// Returns a stream of the connection of `first` for this traffic.
    async fn stream_for(&mut self, traffic: Traffic, first: RequestStream) -> Result<RequestStream, Failure> {
        match traffic {
            Traffic::Requests => Ok(first),
            Traffic::LongPolls => self.long_poll_stream(&first).await,
            Traffic::Exchanges(direction) => match self.exchanges.get(&direction).filter(|it| it.is_open()) {
                Some(open) => Ok(open.clone()),
                None => {
                    let opened = first.open_another(BULK_PRIORITY).await.map_err(Failure::NotSent)?;
                    self.exchanges.insert(direction, opened.clone());
                    Ok(opened)
                }
            },
        }
    }

    /// Picks the least loaded stream for long polls, or opens another one.
    async fn long_poll_stream(&mut self, first: &RequestStream) -> Result<RequestStream, Failure> {
        self.news.retain(RequestStream::is_open);
        let free = self.news.iter().min_by_key(|request_stream| request_stream.waiting());
        if let Some(free) =
            free.filter(|free| self.news.len() >= LONG_POLL_STREAMS_MAX || free.waiting() == 0)
        {
            return Ok(free.clone());
        }
        let next = first.open_another(0).await.map_err(Failure::NotSent)?;
        self.news.push(next.clone());
        Ok(next)
    }
}

impl From<DialError> for Failure {
    fn from(DialError { reason, is_refused }: DialError) -> Failure {
        if is_refused { Failure::Refused(reason) } else { Failure::NotSent(reason) }
    }
}

impl Connections {
    pub(super) fn new(
        endpoint: Endpoint,
        socket: Weak<dyn AsyncUdpSocket>,
        credentials: &Credentials,
    ) -> Connections {
        Connections {
            endpoint: Mutex::new(Some(endpoint)),
            socket,
            initial: credentials.clone(),
            cluster: credentials.identity().cluster.clone(),
            expectations: Mutex::default(),
            node_connections: Mutex::default(),
            failures: Arc::default(),
        }
    }

    /// Returns the endpoint, unless it is closed.
    pub(super) fn endpoint(&self) -> Option<Endpoint> {
        lock(&self.endpoint).clone()
    }

    pub(super) fn sender(&self) -> Sender {
        lock(&self.endpoint).as_ref().map_or_else(|| self.initial.sender(), Endpoint::sender)
    }

    pub(super) fn credentials(&self) -> Credentials {
        lock(&self.endpoint).as_ref().map_or_else(|| self.initial.clone(), Endpoint::credentials)
    }

    /// Makes the next request to an address open a new connection.
    pub(super) fn forget(&self, address: &PeerName) {
        lock(&self.node_connections).remove(address);
    }

    /// Closes all connections. Only the first call returns the endpoint.
    pub(super) fn close(&self) -> Option<ClosedEndpoint> {
        let endpoint = lock(&self.endpoint).take()?;
        endpoint.close(VarInt::from_u32(0), CLOSED.as_bytes());
        lock(&self.node_connections).clear();
        Some(ClosedEndpoint { endpoint, socket: self.socket.clone() })
    }

    /// Returns a stream for a request to this address, unless there is no connection by `connected_by`.
    pub(super) async fn stream_to(
        &self,
        address: &PeerName,
        connected_by: Instant,
        traffic: Traffic,
    ) -> Result<RequestStream, Failure> {
        match self.open_stream(address, traffic) {
            Some(request_stream) => Ok(request_stream),
            // The box keeps the state of a dial out of the future of every request.
            None => Box::pin(timeout_at(connected_by, self.request_stream(address, traffic)))
                .await
                .unwrap_or_else(|_| Err(Failure::NotSent(self.why_unconnected(address)))),
        }
    }

    /// Returns the stream to this address if it is open. It usually is, and then nothing has to wait.
    pub(super) fn open_stream(&self, address: &PeerName, traffic: Traffic) -> Option<RequestStream> {
        let node_connections = lock(&self.node_connections);
        let node_connection = node_connections.get(address)?.try_lock().ok()?;
        let stream = match traffic {
            Traffic::Requests => node_connection.request_stream.as_ref(),
            Traffic::LongPolls => None,
            Traffic::Exchanges(direction) => node_connection.exchanges.get(&direction),
        };
        stream.filter(|stream| stream.is_open()).cloned()
    }

    /// Stops using the connections to former members, and to the wrong node for a member's address.
    ///
    /// Such a connection closes when its requests have been answered. The next request resolves the name again.
    pub(super) fn check_against(&self, members: &Members) {
        let mut node_connections = lock(&self.node_connections);
        node_connections.retain(|address, slot| {
            let Some(found) = slot.try_lock().ok().and_then(|connection| connection.node) else {
                return true;
            };
            let mut expected =
                members.members.iter().filter(|member| member.address.as_ref() == Some(address));
            let is_wrong = expected.clone().next().is_some() && expected.all(|member| member.node != found);
            !is_wrong && !members.removed.contains(&found)
        });
    }

    /// Returns the certificate that the node at this address presents to a new connection.
    pub(super) async fn certificate_at(&self, address: &PeerName) -> Option<CertificateId> {
        let expectations = lock(&self.expectations).clone();
        let connection = expectations.dial(&self.endpoint()?, address, &self.cluster).await.ok()?;
        sender_of(&connection)?.certificate
    }

    /// Returns why there is no connection to this address yet.
    fn why_unconnected(&self, address: &PeerName) -> String {
        let failures = lock(&self.failures);
        failures.get(address).cloned().unwrap_or_else(|| "it does not answer".to_owned())
    }

    /// Returns a stream to this address, and connects if necessary. The dial continues if the caller is cancelled.
    async fn request_stream(&self, address: &PeerName, traffic: Traffic) -> Result<RequestStream, Failure> {
        let slot = {
            let mut node_connections = lock(&self.node_connections);
            Arc::clone(node_connections.entry(address.clone()).or_default())
        };
        let began = Instant::now();
        let mut node_connection = Arc::clone(&slot).lock_owned().await;
        if let Some(request_stream) = node_connection.request_stream.clone().filter(RequestStream::is_open) {
            return node_connection.stream_for(traffic, request_stream).await;
        }
        // A caller that waited for another caller's failed dial does not repeat the dial.
        if let Some((_, dial_error)) = node_connection.failure.as_ref().filter(|(failed, _)| *failed >= began)
        {
            return Err(dial_error.clone().into());
        }
        let endpoint = self.endpoint().ok_or_else(|| Failure::NotSent(CLOSED.to_owned()))?;
        let connecting =
            connect(endpoint, address.clone(), self.cluster.clone(), lock(&self.expectations).clone());
        let (failures, address) = (Arc::clone(&self.failures), address.clone());
        let connecting = tokio::spawn(async move {
            let connected = connecting.await;
            {
                let mut failures = lock(&failures);
                match &connected {
                    Ok(_) => _ = failures.remove(&address),
                    Err(dial_error) => _ = failures.insert(address, dial_error.reason.clone()),
                }
            }
            match connected {
                Ok((node, request_stream)) => {
                    node_connection.node = Some(node);
                    node_connection.request_stream = Some(request_stream.clone());
                    node_connection.stream_for(traffic, request_stream).await
                }
                Err(dial_error) => {
                    node_connection.failure = Some((Instant::now(), dial_error.clone()));
                    Err(dial_error.into())
                }
            }
        });
        connecting.await.unwrap_or_else(|error| Err(Failure::NotSent(error.to_string())))
    }
}

async fn connect(
    endpoint: Endpoint,
    address: PeerName,
    cluster: ClusterName,
    expectations: Expectations,
) -> Result<(NodeId, RequestStream), DialError> {
    let connection = expectations.dial(&endpoint, &address, &cluster).await?;
    let identity = identify(&connection, &cluster).map_err(|hang_up| hang_up.to_string())?;
    let Caller::Node(node) = identity.caller else {
        let hang_up = CloseReason::NotANode(identity.to_string());
        hang_up.close(&connection);
        return Err(hang_up.to_string().into());
    };
    let trusted = endpoint
        .trust
        .admit(&connection)
        .map_err(|reason| DialError { reason: reason.to_string(), is_refused: true })?;
    let stream = RequestStream::open(connection, trusted).await?;
    expectations.check(&stream).await?;
    Ok((node, stream))
}
