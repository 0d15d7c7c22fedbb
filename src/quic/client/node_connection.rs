//! The connection of a client to one address: its streams, and when it is dialled again.
//!
//! A node processes a limited number of requests per stream at a time, so long polls use separate streams and never delay a
//! write. An *exchange* bundles the requests of producers or of consumers. Each of these two directions has a low-priority stream.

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
use crate::quic::connection::{BULK_PRIORITY, CloseReason, peer_identity, rotation};

/// Maximum number of streams per connection that are kept for long polls. Nodes of releases that predate exchanges allow a client
/// four streams, and one of them is the main stream.
const LONG_POLL_STREAMS_MAX: usize = 3;
/// Time between two dials of a node that refuses the client's certificate.
const REDIAL_DELAY: Duration = Duration::from_secs(1);

/// When a new connection counts as established.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Confirmation {
    /// When the TLS handshake has completed on the client's side.
    Handshake,
    /// When the node has answered a request. Until then, it can still refuse the client's certificate.
    FirstReply,
}

/// The kinds of requests that have streams of their own.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum StreamKind {
    /// Plain requests, which use the main stream.
    Requests,
    LongPolls,
    Exchanges(Direction),
}

impl StreamKind {
    pub(super) fn of(request: &Request) -> StreamKind {
        if matches!(request, Request::FollowMetadata { .. }) {
            return StreamKind::LongPolls;
        }
        // Only requests to partitions have a direction.
        let Some(direction) = request.direction() else { return StreamKind::Requests };
        // `Ask` is a request to one partition that is not part of an exchange.
        let is_standalone = matches!(request, Request::Ask { .. });
        if !is_standalone {
            return StreamKind::Exchanges(direction);
        }
        match direction {
            // A read may wait for records.
            Direction::Read => StreamKind::LongPolls,
            Direction::Write => StreamKind::Requests,
        }
    }
}

/// The connection to one address, behind a lock that a dial holds. So a dial delays only requests to the same address.
pub(super) type ConnectionSlot = AsyncMutex<NodeConnection>;

/// The streams of the current connection to an address, and the result of the last dial.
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
    /// Identifies the client's certificate in this dial. It increases whenever the certificate is replaced.
    certificate_generation: u64,
    /// `None` if the dial has succeeded.
    error: Option<DialError>,
}

/// A dial that has failed, or whose connection the node has refused since.
#[derive(Clone)]
pub(super) struct FailedDial {
    pub(super) ended_at: Instant,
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
    /// Returns the refusal, if the node has refused this generation of the certificate.
    pub(super) fn into_certificate_refusal(self, certificate_generation: u64) -> Option<CertificateRefusal> {
        let is_same_certificate = self.certificate_generation == certificate_generation;
        if self.error.is_rejected && is_same_certificate {
            Some(CertificateRefusal { redial_at: self.ended_at + REDIAL_DELAY, error: self.error })
        } else {
            None
        }
    }
}

impl NodeConnection {
    /// Returns the last dial if it has failed, or if the node has refused its connection since.
    pub(super) fn failed_dial(&self) -> Option<FailedDial> {
        let LastDial { ended_at, certificate_generation, error } = self.last_dial.as_ref()?;
        let error = match error {
            Some(error) => error.clone(),
            // The dial has succeeded, but the node may have refused the connection since.
            None => self.main_stream.as_ref()?.certificate_refusal()?,
        };
        Some(FailedDial { ended_at: *ended_at, certificate_generation: *certificate_generation, error })
    }

    /// Returns a stream for this kind of request. A new stream is opened on the same connection as `main_stream`.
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

    /// Returns an idle stream for long polls, or else opens one. At the stream limit, returns the least loaded one instead.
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
        if error.is_rejected { Failure::Refused(error.reason) } else { Failure::NotSent(error.reason) }
    }
}

/// Opens the connections to one address.
#[derive(Clone)]
pub(super) struct Dialer {
    pub(super) endpoint: Endpoint,
    pub(super) address: PeerName,
    pub(super) cluster_name: ClusterName,
    /// What is known about the cluster: the lineage (its ID and generation) that a node must have, and the local node's addresses.
    pub(super) expectations: Expectations,
}

/// A new connection that is not in use yet.
struct NewConnection {
    node: NodeId,
    main_stream: RequestStream,
}

impl Dialer {
    /// Dials, and records the result in the slot. Returns the main stream of the new connection.
    pub(super) async fn dial(
        self,
        locked_slot: &mut OwnedMutexGuard<NodeConnection>,
    ) -> Result<RequestStream, DialError> {
        let certificate_generation = self.endpoint.certificate_generation.get();
        // A node can refuse the certificate after the handshake, so only a reply disproves an earlier refusal.
        let was_refused = locked_slot.failed_dial().is_some_and(|failed_dial| failed_dial.error.is_rejected);
        let confirmation = if was_refused { Confirmation::FirstReply } else { Confirmation::Handshake };
        let new_connection = match self.connect(confirmation).await {
            Ok(new_connection) => new_connection,
            Err(error) => {
                locked_slot.last_dial = Some(LastDial {
                    ended_at: Instant::now(),
                    certificate_generation,
                    error: Some(error.clone()),
                });
                return Err(error);
            }
        };
        let main_stream = new_connection.main_stream.clone();
        self.install(locked_slot, new_connection);
        Ok(main_stream)
    }

    /// Makes new requests use this connection, and schedules its replacement for when its certificates are outdated.
    ///
    /// The previous connection closes when its requests have been answered.
    fn install(self, locked_slot: &mut OwnedMutexGuard<NodeConnection>, new_connection: NewConnection) {
        let NewConnection { node, main_stream } = new_connection;
        let connection = main_stream.connection().clone();
        let certificate_generation = main_stream.certificate_generation();
        let weak_slot = Arc::downgrade(OwnedMutexGuard::mutex(locked_slot));
        main_stream.spawn_for_connection(async move {
            rotation::wait_until_outdated(&self.endpoint, certificate_generation, &connection).await;
            self.replace_connection(weak_slot).await;
        });
        **locked_slot = NodeConnection {
            node: Some(node),
            main_stream: Some(main_stream),
            last_dial: Some(LastDial { ended_at: Instant::now(), certificate_generation, error: None }),
            ..NodeConnection::default()
        };
    }

    /// Opens a new connection, and installs it. The old one stays in use until then.
    async fn replace_connection(self, slot: Weak<ConnectionSlot>) {
        let new_connection = loop {
            match self.connect(Confirmation::FirstReply).await {
                Ok(new_connection) => break new_connection,
                Err(_) => sleep(rotation::RETRY_DELAY).await,
            }
        };
        if let Some(slot) = slot.upgrade() {
            self.install(&mut slot.lock_owned().await, new_connection);
        }
    }

    /// Connects to the address, and checks that the peer is a trusted node of the expected cluster.
    async fn connect(&self, confirmation: Confirmation) -> Result<NewConnection, DialError> {
        let Dialer { endpoint, address, cluster_name, expectations } = self;
        let certificate_generation = endpoint.certificate_generation.get();
        let connection = expectations.dial(endpoint, address, cluster_name).await?;
        let identity =
            peer_identity(&connection, cluster_name).map_err(|close_reason| close_reason.to_string())?;
        let Caller::Node(node) = identity.caller else {
            let close_reason = CloseReason::NotANode(identity.to_string());
            close_reason.close(&connection);
            return Err(close_reason.to_string().into());
        };
        let trusted_peer = endpoint
            .trust
            .check_new_peer(&connection)
            .map_err(|reason| DialError { reason: reason.to_string(), is_rejected: true })?;
        let main_stream = RequestStream::open(connection, trusted_peer, certificate_generation).await?;
        if confirmation == Confirmation::FirstReply || expectations.lineage.is_some() {
            // The reply to the lineage request also confirms the connection.
            expectations.check_lineage(&main_stream).await?;
        }
        Ok(NewConnection { node, main_stream })
    }
}
