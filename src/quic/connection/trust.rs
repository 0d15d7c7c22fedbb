//! Checks the certificates of open connections again: when they expire, when the CAs change, and after a revocation.
//!
//! TLS checks a certificate only during the handshake, and keep-alives hold a connection open indefinitely. TLS also
//! ignores the validity period of a trusted CA.
//!
//! The *authorities* are the trusted CAs. A [`Sender`] is the identity of a peer: its principal and its certificate ID. A chain is
//! never empty, and begins with the peer's own certificate.

use core::time::Duration;
use std::sync::{Arc, Mutex};

use quinn::Connection;
use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::time_provider::TimeProvider;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::close_reason::CloseReason;
use super::peer_chain;
use crate::application::access::{Denial, Policy, Sender};
use crate::base::primitives::lock;
use crate::node::Caller;
use crate::quic::tls::credentials::expiry_unix_secs;
use crate::quic::tls::identity::parse_holder;

/// Maximum time between two readings of the wall clock, which may jump.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Expiry, in seconds since the Unix epoch, that is assumed if no certificate has a readable date.
const NEVER_EXPIRES: u64 = u64::MAX;
/// Revision of the authorities with which an endpoint was opened.
const INITIAL_REVISION: u64 = 0;

/// The current CAs and revocations of an endpoint.
pub(in crate::quic) struct TrustStore {
    crypto: Arc<CryptoProvider>,
    wall_clock: Arc<dyn TimeProvider>,
    state: Mutex<TrustState>,
    change_notify: Notify,
}

struct TrustState {
    authorities: Arc<[CertificateDer<'static>]>,
    /// Number of times that the authorities have changed.
    authorities_revision: u64,
    /// The access policy, which contains the revocations.
    policy: Policy,
}

impl TrustStore {
    pub(super) fn new(
        crypto: Arc<CryptoProvider>,
        wall_clock: Arc<dyn TimeProvider>,
        authorities: &[CertificateDer<'static>],
    ) -> Arc<TrustStore> {
        let state = TrustState {
            authorities: authorities.into(),
            authorities_revision: INITIAL_REVISION,
            policy: Policy::default(),
        };
        Arc::new(TrustStore { crypto, wall_clock, state: Mutex::new(state), change_notify: Notify::new() })
    }

    pub(super) fn set_authorities(&self, authorities: &[CertificateDer<'static>]) {
        let mut state = lock(&self.state);
        if *state.authorities != *authorities {
            state.authorities = authorities.into();
            state.authorities_revision += 1;
            self.change_notify.notify_waiters();
        }
    }

    /// Returns the number of times that the authorities have changed.
    pub(in crate::quic) fn authorities_revision(&self) -> u64 {
        lock(&self.state).authorities_revision
    }

    pub(in crate::quic) fn set_policy(&self, policy: &Policy) {
        lock(&self.state).policy = policy.clone();
        self.change_notify.notify_waiters();
    }

    /// Checks that the peer of a new connection is trusted, and returns a handle that keeps checking it.
    pub(in crate::quic) fn check_new_peer(
        self: &Arc<TrustStore>,
        connection: &Connection,
    ) -> Result<TrustedPeer, CloseReason> {
        let chain = peer_chain(connection)?;
        let sender = parse_holder(&chain[0])?.sender;
        let authorities = Arc::clone(&lock(&self.state).authorities);
        let valid_until_unix_secs = earliest_expiry(&chain).min(earliest_expiry(&authorities));
        // The handshake may have used any earlier revision of the authorities, so assume the oldest. `revalidate` then
        // verifies the chain again if the authorities have ever changed.
        let mut peer = TrustedPeer {
            trust: Arc::clone(self),
            chain,
            sender,
            verified_revision: INITIAL_REVISION,
            valid_until_unix_secs,
        };
        peer.revalidate().map_err(CloseReason::Untrusted)?;
        Ok(peer)
    }
}

/// Returns when the first of these certificates expires, in seconds since the Unix epoch.
fn earliest_expiry(certificates: &[CertificateDer<'_>]) -> u64 {
    certificates.iter().filter_map(expiry_unix_secs).min().unwrap_or(NEVER_EXPIRES)
}

/// Returns the principal and the certificate ID of a peer, whether it is trusted or not.
pub(in crate::quic) fn sender_of(connection: &Connection) -> Option<Sender> {
    let chain = peer_chain(connection).ok()?;
    let holder = parse_holder(&chain[0]).ok()?;
    Some(holder.sender)
}

/// The peer of an open connection.
pub(in crate::quic) struct TrustedPeer {
    trust: Arc<TrustStore>,
    chain: Vec<CertificateDer<'static>>,
    /// The principal and the certificate ID of the peer.
    pub(in crate::quic) sender: Sender,
    /// Revision of the authorities with which the chain was verified.
    verified_revision: u64,
    /// Last valid second of the chain's certificate or the CA that expires next. After it, the chain is verified again.
    valid_until_unix_secs: u64,
}

impl TrustedPeer {
    /// Returns the earliest expiry in the peer's chain, in seconds since the Unix epoch.
    pub(in crate::quic) fn expires_unix_seconds(&self) -> u64 {
        earliest_expiry(&self.chain)
    }

    /// Waits until the peer is no longer trusted. This is cancel safe.
    pub(in crate::quic) async fn wait_until_untrusted(&mut self) -> CloseReason {
        let trust = Arc::clone(&self.trust);
        loop {
            let trust_changed = trust.change_notify.notified();
            let time_to_expiry = match self.revalidate() {
                Ok(time_to_expiry) => time_to_expiry,
                Err(reason) => return CloseReason::NoLongerTrusted(reason),
            };
            // A change and a timeout both lead to the next check.
            let _ = timeout(time_to_expiry.min(CLOCK_CHECK_INTERVAL), trust_changed).await;
        }
    }

    /// Returns the time until the next certificate expires, or the reason why the peer is not trusted.
    fn revalidate(&mut self) -> Result<Duration, String> {
        let state = lock(&self.trust.state);
        // A revocation names a principal or a certificate. For a peer node, only its certificate is checked here. The local
        // node checks the principal's name, because it knows the members.
        let is_node = matches!(self.sender.principal.role(), Caller::Node(_));
        let should_check_name = !is_node;
        state
            .policy
            .check_not_revoked(&self.sender, should_check_name)
            .map_err(|denial| denial.to_string())?;
        let authorities = Arc::clone(&state.authorities);
        let revision = state.authorities_revision;
        drop(state);
        let now = self.trust.wall_clock.current_time().ok_or("the system has no time")?;
        if revision != self.verified_revision || now.as_secs() > self.valid_until_unix_secs {
            verify_client_chain(&self.trust.crypto, &authorities, &self.chain, now).map_err(|error| {
                format!("the certificate of {} is not accepted: {error}", self.sender.principal)
            })?;
            let certificates = self.chain.iter().chain(authorities.iter());
            let future_expiries =
                certificates.filter_map(expiry_unix_secs).filter(|expires_at| *expires_at >= now.as_secs());
            self.valid_until_unix_secs = future_expiries.min().unwrap_or(NEVER_EXPIRES);
            self.verified_revision = revision;
        }
        let secs_until_last_valid = self.valid_until_unix_secs.saturating_sub(now.as_secs());
        // The certificate expires only when its last valid second has passed.
        Ok(Duration::from_secs(secs_until_last_valid.saturating_add(1)))
    }
}

/// Verifies a chain as that of a TLS client, which a dialling node is, too. Expired authorities are ignored.
pub(super) fn verify_client_chain(
    crypto: &Arc<CryptoProvider>,
    authorities: &[CertificateDer<'static>],
    chain: &[CertificateDer<'static>],
    now: UnixTime,
) -> Result<(), String> {
    let mut roots = RootCertStore::empty();
    for authority in authorities {
        let has_expired = expiry_unix_secs(authority).is_some_and(|expires_at| expires_at < now.as_secs());
        if !has_expired {
            roots.add(authority.clone()).map_err(|error| error.to_string())?;
        }
    }
    if roots.is_empty() {
        return Err(Denial::expired_authorities_reason());
    }
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.into(), Arc::clone(crypto))
        .build()
        .map_err(|error| error.to_string())?;
    let end_entity = &chain[0];
    let intermediates = &chain[1..];
    verifier.verify_client_cert(end_entity, intermediates, now).map_err(|error| error.to_string())?;
    Ok(())
}
