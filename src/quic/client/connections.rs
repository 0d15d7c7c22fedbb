//! The QUIC connections of a client.
//!
//! The client keeps one [connection](super::node_connection) to each node that it uses.
//!
//! A node that refuses the client's certificate is dialled once a second. A request waits for the next dial, and fails with
//! the last refusal only if it times out first. So a caller that retries at once does not spin.

use core::time::Duration;
use std::sync::{Arc, Mutex, Weak};

use quinn::{AsyncUdpSocket, VarInt};
use tokio::time::{Instant, timeout_at};

use super::expectations::Expectations;
use super::node_connection::{ConnectionSlot, Dialer, FailedDial, NodeConnection, StreamKind};
use super::request_stream::RequestStream;
use crate::application::access::{CertificateId, DenialKind, Sender};
use crate::base::id::{ClusterName, NodeId, PeerName};
use crate::base::primitives::lock;
use crate::base::sorted_map::SortedMap;
use crate::client::{ClientError, Failure, Nodes, prefix_with_address};
use crate::node::{MemberStatus, Members, Rejection, Reply, Request};
use crate::quic::connection::closing::ClosedEndpoint;
use crate::quic::connection::endpoint::Endpoint;
use crate::quic::connection::trust::sender_of;
use crate::quic::signal::Signal;
use crate::quic::{CertificateReloader, Credentials};

/// Reason for the failure of an attempt of a closed client.
pub(super) const CLOSED_REASON: &str = "the client was closed";
/// Time for which [`Connections::majority_refusal`] still counts a node's refusal, after the node's next dial has become due.
const REFUSAL_GRACE: Duration = Duration::from_secs(2);

/// The connections of a client, by address.
pub(super) struct Connections {
    /// `None` once closed, so that a client that outlives its node has no socket and no task.
    endpoint: Mutex<Option<Endpoint>>,
    /// The endpoint's socket, which `close` returns with the endpoint.
    socket: Weak<dyn AsyncUdpSocket>,
    /// The credentials with which the client was opened. They are used once the endpoint is closed.
    initial_credentials: Credentials,
    reloader: CertificateReloader,
    /// Increases whenever the client's certificate is replaced.
    certificate_generation: Signal<u64>,
    pub(super) cluster_name: ClusterName,
    /// What a dial knows about the cluster: its lineage, and the listening address of the node on this host.
    pub(super) expectations: Mutex<Expectations>,
    /// The *slot* of each address: its connection, behind an async lock that a dial holds.
    slots: Mutex<SortedMap<PeerName, Arc<ConnectionSlot>>>,
    /// The last dial of each address, if it has failed. This copy can be read while another dial holds the slot's lock.
    failed_dials: Arc<Mutex<SortedMap<PeerName, FailedDial>>>,
}

impl Connections {
    pub(super) fn new(
        endpoint: Endpoint,
        socket: Weak<dyn AsyncUdpSocket>,
        credentials: &Credentials,
        reloader: CertificateReloader,
    ) -> Connections {
        Connections {
            reloader,
            certificate_generation: endpoint.certificate_generation.clone(),
            endpoint: Mutex::new(Some(endpoint)),
            socket,
            initial_credentials: credentials.clone(),
            cluster_name: credentials.identity().cluster.clone(),
            expectations: Mutex::default(),
            slots: Mutex::default(),
            failed_dials: Arc::default(),
        }
    }

    /// Returns the endpoint, unless it is closed.
    pub(super) fn endpoint(&self) -> Option<Endpoint> {
        lock(&self.endpoint).clone()
    }

    /// Returns the identity with which the nodes authorize this client's requests.
    pub(super) fn sender(&self) -> Sender {
        match &*lock(&self.endpoint) {
            Some(endpoint) => endpoint.sender(),
            None => self.initial_credentials.sender(),
        }
    }

    pub(super) fn credentials(&self) -> Credentials {
        match &*lock(&self.endpoint) {
            Some(endpoint) => endpoint.credentials(),
            None => self.initial_credentials.clone(),
        }
    }

    /// Makes the next request to an address open a new connection.
    pub(super) fn forget_connection(&self, address: &PeerName) {
        lock(&self.slots).remove(address);
    }

    /// Closes all connections. Only the first call returns the endpoint.
    pub(super) fn close(&self) -> Option<ClosedEndpoint> {
        let endpoint = lock(&self.endpoint).take()?;
        let error_code = VarInt::from_u32(0);
        endpoint.close(error_code, CLOSED_REASON.as_bytes());
        lock(&self.slots).clear();
        Some(ClosedEndpoint { endpoint, socket: self.socket.clone() })
    }

    /// Sends a request on a stream, and waits for its reply until `deadline`.
    pub(super) async fn request(
        &self,
        stream: &RequestStream,
        request: &Request,
        deadline: Instant,
    ) -> Result<Reply, Failure> {
        let result = stream.request(request, deadline).await;
        let is_certificate_refused = match &result {
            Ok(Reply::Rejected(Rejection::Denied(reason))) => DenialKind::of(reason) == DenialKind::Revoked,
            Err(Failure::Refused(_)) => true,
            Ok(_) | Err(_) => false,
        };
        if is_certificate_refused {
            let reload =
                timeout_at(deadline, self.reload_refused_certificate(stream.certificate_generation()));
            // If the reload takes too long, the caller gets the refusal.
            Box::pin(reload).await.unwrap_or(Ok(()))?;
        }
        result
    }

    /// Reloads the certificate after a node has refused this generation of it.
    ///
    /// If the certificate has been replaced, this fails with [`Failure::NotSent`], so that the request is retried with the new one.
    async fn reload_refused_certificate(&self, refused_generation: u64) -> Result<(), Failure> {
        let is_certificate_unchanged = || self.certificate_generation.get() == refused_generation;
        if is_certificate_unchanged() {
            self.reloader.reload_now().await;
        }
        // Without a new certificate, a retry is of no use, and the caller reports the refusal.
        if is_certificate_unchanged() {
            return Ok(());
        }
        Err(Failure::NotSent("the connection had the client's previous certificate".to_owned()))
    }

    /// Returns a stream to this address, and dials if necessary. Fails if there is no connection by `connect_deadline`.
    ///
    /// If the node has refused the client's certificate, this waits for the next dial until `request_deadline` instead.
    pub(super) async fn stream_to(
        &self,
        address: &PeerName,
        mut connect_deadline: Instant,
        request_deadline: Instant,
        stream_kind: StreamKind,
    ) -> Result<RequestStream, Failure> {
        let slot = Arc::clone(lock(&self.slots).entry(address.clone()).or_default());
        let mut requested_at = Instant::now();
        let generation = self.certificate_generation.get();
        let not_connected_failure = |_elapsed| Failure::NotSent(self.not_connected_reason(address));
        let failed_dial = {
            let node_connection =
                timeout_at(connect_deadline, slot.lock()).await.map_err(not_connected_failure)?;
            node_connection.failed_dial()
        };
        if let Some(failed_dial) = failed_dial
            && let Some(refusal) = failed_dial.into_certificate_refusal(generation)
        {
            // Even if that dial has only just ended, it began before this request, and so perhaps before a reinstatement.
            requested_at = Instant::now();
            self.reload_refused_certificate(generation).await?;
            // A new certificate ends the wait for the next dial.
            let certificate_replaced = self
                .certificate_generation
                .wait_for(|current_generation| (current_generation != generation).then_some(()));
            let wait_deadline = refusal.redial_at.min(request_deadline);
            let is_replaced = timeout_at(wait_deadline, certificate_replaced).await.is_ok();
            let has_timed_out = !is_replaced && request_deadline <= refusal.redial_at;
            if has_timed_out {
                return Err(refusal.error.into());
            }
            connect_deadline = request_deadline;
        }
        let stream_result =
            timeout_at(connect_deadline, self.stream_or_dial(slot, address, requested_at, stream_kind))
                .await
                .map_err(not_connected_failure)?;
        if matches!(stream_result, Err(Failure::Refused(_))) {
            self.reload_refused_certificate(generation).await?;
        }
        stream_result
    }

    /// Returns an error if a majority of `nodes` has recently refused the client's certificate, in the dials of any request.
    pub(super) fn majority_refusal(&self, nodes: &Nodes) -> Option<ClientError> {
        let now = Instant::now();
        let generation = self.certificate_generation.get();
        let mut refusal_reasons = SortedMap::new();
        for (address, slot) in lock(&self.slots).iter() {
            let failed_dial = match slot.try_lock() {
                Ok(node_connection) => node_connection.failed_dial(),
                // A dial in progress holds the lock.
                Err(_) => self.last_failed_dial(address),
            };
            if let Some(failed_dial) = failed_dial
                && let Some(refusal) = failed_dial.into_certificate_refusal(generation)
                && now < refusal.redial_at + REFUSAL_GRACE
            {
                refusal_reasons.insert(address.clone(), refusal.error.reason);
            }
        }
        // The error names one of the refusals.
        let (address, reason) = refusal_reasons.first_key_value()?;
        let is_refused_by_majority =
            nodes.is_majority(|node_address| refusal_reasons.contains_key(node_address));
        is_refused_by_majority
            .then(|| ClientError::certificate_refused(&prefix_with_address(address, reason)))
    }

    /// Returns an open stream to this address without waiting, or `None` if there is none or its slot is locked.
    pub(super) fn existing_stream(
        &self,
        address: &PeerName,
        stream_kind: StreamKind,
    ) -> Option<RequestStream> {
        let slots = lock(&self.slots);
        let node_connection = slots.get(address)?.try_lock().ok()?;
        let stream = match stream_kind {
            StreamKind::Requests => node_connection.main_stream.as_ref()?,
            // A long poll takes the slow path, which picks the least loaded of several streams.
            StreamKind::LongPolls => return None,
            StreamKind::Exchanges(direction) => node_connection.exchange_streams.get(&direction)?,
        };
        if stream.is_open() { Some(stream.clone()) } else { None }
    }

    /// Stops using the connections to former members, and those on which another node has answered at a member's address.
    ///
    /// Such a connection closes when its requests have been answered. The next request resolves the name again.
    pub(super) fn drop_stale_connections(&self, members: &Members) {
        let mut slots = lock(&self.slots);
        slots.retain(|address, slot| {
            // An address that is being dialled, or at which no node has answered yet, is kept.
            let Ok(node_connection) = slot.try_lock() else { return true };
            let Some(connected_node) = node_connection.node else { return true };
            drop(node_connection);
            !is_wrong_node(members, address, connected_node) && !members.removed.contains(&connected_node)
        });
    }

    /// Returns the certificate that the node at this address presents to a new connection.
    pub(super) async fn certificate_at(&self, address: &PeerName) -> Option<CertificateId> {
        let expectations = lock(&self.expectations).clone();
        let connection = expectations.dial(&self.endpoint()?, address, &self.cluster_name).await.ok()?;
        sender_of(&connection)?.certificate
    }

    /// Returns why there is no connection to this address yet.
    fn not_connected_reason(&self, address: &PeerName) -> String {
        match self.last_failed_dial(address) {
            Some(failed_dial) => failed_dial.error.reason,
            None => "it does not answer".to_owned(),
        }
    }

    fn last_failed_dial(&self, address: &PeerName) -> Option<FailedDial> {
        lock(&self.failed_dials).get(address).cloned()
    }

    /// Returns a stream to this address, and connects if necessary. The dial continues if the caller is cancelled.
    async fn stream_or_dial(
        &self,
        slot: Arc<ConnectionSlot>,
        address: &PeerName,
        requested_at: Instant,
        stream_kind: StreamKind,
    ) -> Result<RequestStream, Failure> {
        let mut node_connection = slot.lock_owned().await;
        if let Some(main_stream) = node_connection.main_stream.clone()
            && main_stream.is_open()
        {
            return node_connection.stream_for(stream_kind, main_stream).await;
        }
        // If a dial with the current certificate has failed while this caller waited, the caller shares its error.
        if let Some(failed_dial) = node_connection.failed_dial()
            && failed_dial.certificate_generation == self.certificate_generation.get()
            && failed_dial.ended_at > requested_at
        {
            return Err(failed_dial.error.into());
        }
        let dialer = Dialer {
            endpoint: self.endpoint().ok_or_else(|| Failure::NotSent(CLOSED_REASON.to_owned()))?,
            address: address.clone(),
            cluster_name: self.cluster_name.clone(),
            expectations: lock(&self.expectations).clone(),
        };
        let failed_dials = Arc::clone(&self.failed_dials);
        let address = address.clone();
        let update_failed_dials = move |node_connection: &NodeConnection| {
            if let Some(failed_dial) = node_connection.failed_dial() {
                lock(&failed_dials).insert(address.clone(), failed_dial);
            } else {
                lock(&failed_dials).remove(&address);
            }
        };
        // Even after a successful dial, the node may have refused the connection later. That counts as a failed dial.
        update_failed_dials(&node_connection);
        let dial_task = tokio::spawn(async move {
            let dial_result = dialer.dial(&mut node_connection).await;
            update_failed_dials(&node_connection);
            let main_stream = dial_result?;
            node_connection.stream_for(stream_kind, main_stream).await
        });
        dial_task.await.map_err(|join_error| Failure::NotSent(join_error.to_string()))?
    }
}

/// Returns whether an address belongs to a member, and another node has answered at it.
fn is_wrong_node(members: &Members, address: &PeerName, connected_node: NodeId) -> bool {
    let is_at_address = |member: &MemberStatus| member.address.as_ref() == Some(address);
    let is_member_address = members.members.iter().any(is_at_address);
    let is_expected_node =
        members.members.iter().any(|member| member.node == connected_node && is_at_address(member));
    is_member_address && !is_expected_node
}
