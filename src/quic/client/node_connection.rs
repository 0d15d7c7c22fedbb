//! The connection of a client to one address: its streams, and when it is dialled again.
//!
//! A node processes a limited number of requests per stream at a time, so long polls use separate streams and never delay a
//! write. Exchanges of records have a stream for each direction, with a low priority.

use core::time::Duration;
use std::sync::{Arc, Weak};

use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::{Instant, sleep};

use super::expectations::Expectations;
use super::request_stream::{DEFAULT_PRIORITY, RequestStream};
use crate::base::id::{ClusterName, NodeId, PeerName};
use crate::base::sorted_map::SortedMap;
use crate::client::Failure;
use crate::node::protocol::request::Direction;
use crate::node::{Caller, Request};
use crate::quic::connection::dial::DialError;
use crate::quic::connection::endpoint::Endpoint;
use crate::quic::connection::{BULK_PRIORITY, CloseReason, identify, rotation};

/// Maximum number of streams per connection that are kept for long polls. A node without exchanges allows a client four
/// streams in all.
const LONG_POLL_STREAMS_MAX: usize = 3;
/// Time between two dials of a node that refuses the client's certificate.
const REDIAL_DELAY: Duration = Duration::from_secs(1);

/// When a new connection counts as established.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Confirmation {
    Handshake,
    /// A node can still refuse a connection whose handshake has completed on this side.
    FirstReply,
}

/// The kinds of requests that have streams of their own.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum StreamKind {
    Requests,
    LongPolls,
    Exchanges(Direction),
}

impl StreamKind {
    pub(super) fn of(request: &Request) -> StreamKind {
        // `Ask` is a request to one partition that is not part of an exchange.
        let is_standalone = matches!(request, Request::Ask { .. });
        match request.direction() {
            Some(direction) if !is_standalone => StreamKind::Exchanges(direction),
            // A standalone read may wait for records.
            Some(Direction::Read) => StreamKind::LongPolls,
            _ if matches!(request, Request::FollowMetadata { .. }) => StreamKind::LongPolls,
            _ => StreamKind::Requests,
        }
    }
}

/// Connection to one address. The caller that dials holds the lock, so only callers of the same address wait.
pub(super) type ConnectionSlot = AsyncMutex<NodeConnection>;

#[derive(Default)]
pub(super) struct NodeConnection {
    /// The node that has answered at this address; `None` until a dial has succeeded.
    pub(super) node: Option<NodeId>,
    /// The main stream, which carries plain requests.
    pub(super) main_stream: Option<RequestStream>,
    /// Other streams of the connection, for long polls.
    long_poll_streams: Vec<RequestStream>,
    pub(super) exchange_streams: SortedMap<Direction, RequestStream>,
    last_dial: Option<LastDial>,
}

struct LastDial {
    ended_at: Instant,
    /// Generation of the client's certificate.
    certificate_generation: u64,
    /// `None` if the dial has succeeded.
    error: Option<DialError>,
}

/// A dial that has failed, or whose connection the node has refused since.
#[derive(Clone)]
pub(super) struct FailedDial {
    pub(super) ended_at: Instant,
    /// Generation of the client's certificate.
    pub(super) certificate_generation: u64,
    pub(super) error: DialError,
}

/// A node's refusal of the client's certificate.
pub(super) struct CertificateRefusal {
    /// Earliest time of the next dial.
    pub(super) redial_at: Instant,
    pub(super) error: DialError,
}

impl FailedDial {
    /// Returns the refusal, if the node had refused this generation of the certificate by `not_after`.
    pub(super) fn refusal(
        self,
        certificate_generation: u64,
        not_after: Instant,
    ) -> Option<CertificateRefusal> {
        let is_refused = self.error.is_refused
            && self.certificate_generation == certificate_generation
            && self.ended_at <= not_after;
        is_refused
            .then_some(CertificateRefusal { redial_at: self.ended_at + REDIAL_DELAY, error: self.error })
    }
}

impl NodeConnection {
    /// Returns the last dial if it has failed.
    pub(super) fn failed_dial(&self) -> Option<FailedDial> {
        let LastDial { ended_at, certificate_generation, error } = self.last_dial.as_ref()?;
        let error = match error {
            Some(error) => error.clone(),
            // The dial has succeeded, but the node may have refused the connection since.
            None => self.main_stream.as_ref()?.refusal()?,
        };
        Some(FailedDial { ended_at: *ended_at, certificate_generation: *certificate_generation, error })
    }

    /// Returns a stream of the connection of `main_stream` for this kind of request.
    pub(super) async fn stream_for(
        &mut self,
        stream_kind: StreamKind,
        main_stream: RequestStream,
    ) -> Result<RequestStream, Failure> {
        match stream_kind {
            StreamKind::Requests => Ok(main_stream),
            StreamKind::LongPolls => self.long_poll_stream(&main_stream).await,
            StreamKind::Exchanges(direction) => {
                if let Some(stream) = self.exchange_streams.get(&direction)
                    && stream.is_open()
                {
                    return Ok(stream.clone());
                }
                let new_stream = main_stream.open_another(BULK_PRIORITY).await?;
                self.exchange_streams.insert(direction, new_stream.clone());
                Ok(new_stream)
            }
        }
    }

    /// Picks the least loaded stream for long polls, or opens another one.
    async fn long_poll_stream(&mut self, main_stream: &RequestStream) -> Result<RequestStream, Failure> {
        self.long_poll_streams.retain(RequestStream::is_open);
        let least_loaded =
            self.long_poll_streams.iter().min_by_key(|request_stream| request_stream.pending_request_count());
        let is_at_stream_limit = self.long_poll_streams.len() >= LONG_POLL_STREAMS_MAX;
        if let Some(stream) = least_loaded
            && (is_at_stream_limit || stream.pending_request_count() == 0)
        {
            return Ok(stream.clone());
        }
        let new_stream = main_stream.open_another(DEFAULT_PRIORITY).await?;
        self.long_poll_streams.push(new_stream.clone());
        Ok(new_stream)
    }
}

impl From<DialError> for Failure {
    fn from(error: DialError) -> Failure {
        if error.is_refused { Failure::Refused(error.reason) } else { Failure::NotSent(error.reason) }
    }
}

/// Opens the connections to one address.
#[derive(Clone)]
pub(super) struct Dialer {
    pub(super) endpoint: Endpoint,
    pub(super) address: PeerName,
    pub(super) cluster_name: ClusterName,
    pub(super) expectations: Expectations,
}

impl Dialer {
    /// Dials, and records the result in the slot.
    pub(super) async fn dial(
        self,
        slot: &mut OwnedMutexGuard<NodeConnection>,
    ) -> Result<RequestStream, DialError> {
        let certificate_generation = self.endpoint.generation.get();
        // A node can refuse the certificate after the handshake, so only a reply disproves an earlier refusal.
        let was_refused = slot.failed_dial().is_some_and(|failed_dial| failed_dial.error.is_refused);
        let confirmation = if was_refused { Confirmation::FirstReply } else { Confirmation::Handshake };
        let (node, stream) = match self.connect(confirmation).await {
            Ok(node_and_stream) => node_and_stream,
            Err(error) => {
                slot.last_dial = Some(LastDial {
                    ended_at: Instant::now(),
                    certificate_generation,
                    error: Some(error.clone()),
                });
                return Err(error);
            }
        };
        self.install(slot, node, stream.clone());
        Ok(stream)
    }

    /// Makes new requests use the connection of `stream`, and schedules its replacement for when it is outdated.
    ///
    /// The previous connection closes when its requests have been answered.
    fn install(self, slot: &mut OwnedMutexGuard<NodeConnection>, node: NodeId, stream: RequestStream) {
        let connection = stream.connection().clone();
        let certificate_generation = stream.certificate_generation();
        let weak_slot = Arc::downgrade(OwnedMutexGuard::mutex(slot));
        stream.spawn(async move {
            rotation::wait_until_outdated(&self.endpoint, certificate_generation, &connection).await;
            self.replace_connection(weak_slot).await;
        });
        **slot = NodeConnection {
            node: Some(node),
            main_stream: Some(stream),
            last_dial: Some(LastDial { ended_at: Instant::now(), certificate_generation, error: None }),
            ..NodeConnection::default()
        };
    }

    /// Opens a new connection, and installs it. The old one stays in use until then.
    async fn replace_connection(self, slot: Weak<ConnectionSlot>) {
        let (node, stream) = loop {
            match self.connect(Confirmation::FirstReply).await {
                Ok(node_and_stream) => break node_and_stream,
                Err(_) => sleep(rotation::RETRY_DELAY).await,
            }
        };
        if let Some(slot) = slot.upgrade() {
            self.install(&mut slot.lock_owned().await, node, stream);
        }
    }

    async fn connect(&self, confirmation: Confirmation) -> Result<(NodeId, RequestStream), DialError> {
        let Dialer { endpoint, address, cluster_name, expectations } = self;
        let certificate_generation = endpoint.generation.get();
        let connection = expectations.dial(endpoint, address, cluster_name).await?;
        let identity =
            identify(&connection, cluster_name).map_err(|close_reason| close_reason.to_string())?;
        let Caller::Node(node) = identity.caller else {
            let close_reason = CloseReason::NotANode(identity.to_string());
            close_reason.close(&connection);
            return Err(close_reason.to_string().into());
        };
        let trusted_peer = endpoint
            .trust
            .admit(&connection)
            .map_err(|reason| DialError { reason: reason.to_string(), is_refused: true })?;
        let stream = RequestStream::open(connection, trusted_peer, certificate_generation).await?;
        if confirmation == Confirmation::FirstReply || expectations.lineage.is_some() {
            // This sends the first request, which asks for the node's lineage.
            expectations.check_node(&stream).await?;
        }
        Ok((node, stream))
    }
}
