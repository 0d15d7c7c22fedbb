//! Admission of new connections: carries out the handshake, and counts and logs rejected peers.
//!
//! Rejected connections are counted by reason in the metric `rivven_turned_away_total`. They are logged at most once
//! a minute for each address and reason, with the number of repetitions since the last log line. The number of
//! tracked addresses is limited, so an attacker that connects a thousand times a second fills neither the log nor the
//! memory.
//!
//! When half of the allowed handshakes are in progress, a new peer first has to prove that it owns its address (address
//! validation, RFC 9000 §8.1.2). So a sender with forged addresses never occupies the other half. Validation costs an
//! honest peer one round trip.
//!
//! A *failure* is a rejection that the peer has caused from a validated address. After a burst of 20 failures, an address is
//! limited to ten connection attempts per second.

use core::fmt;
use core::net::{IpAddr, Ipv4Addr, SocketAddr};
use core::time::Duration;
use std::sync::{Arc, Mutex};

use quinn::{Connection, ConnectionError, Incoming};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};

use super::failures::FailureLimiter;
use crate::application::access::Sender;
use crate::base::primitives::lock;
use crate::base::sorted_map::SortedMap;
use crate::driver::audit;
use crate::node::Caller;
use crate::quic::connection::endpoint::acceptor::ExpiredHolderSlot;
use crate::quic::connection::reason::RejectionCause;
use crate::quic::connection::socket::canonical_address;
use crate::quic::connection::timeouts::IDLE_TIMEOUT;

/// Maximum duration of a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time that a peer waits for a handshake permit. It ends shortly before the idle timeout, at which quinn would
/// abandon the handshake with an error that counts as a failure of the peer.
const PERMIT_TIMEOUT: Duration = IDLE_TIMEOUT.saturating_sub(Duration::from_millis(500));
/// Number of failures that an unfinished handshake counts as. It occupies a permit for the whole timeout, so it costs
/// more than a failed one.
const STALLED_HANDSHAKE_WEIGHT: u32 = 10;
/// Minimum time between two log lines for the same address and reason.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of tracked pairs of address and reason. Beyond it, a pair that was last logged more than a minute
/// ago is removed. If there is none, all further addresses share one log line a minute for each reason.
const LOG_THROTTLES_MAX: usize = 1024;
/// Placeholder for all addresses that are not tracked individually.
const OTHER_ADDRESSES: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
/// QUIC error codes with which a peer closes a connection that it no longer needs (RFC 9000 §20.1).
const NO_ERROR: u64 = 0;
const APPLICATION_ERROR: u64 = 0xc;

/// Admits or rejects new connections.
pub(in crate::quic) struct Admission {
    /// One permit for each handshake in progress.
    handshake_permits: Semaphore,
    /// Number of permits that are kept for peers with a validated address.
    reserved_permits: usize,
    failure_limiter: Mutex<FailureLimiter>,
    /// The state of the log's rate limit, for each address and reason that was logged.
    log_throttles: Mutex<SortedMap<(IpAddr, RejectionCause), LogThrottle>>,
}

/// The reason why an incoming connection was not established. It is already counted and logged.
pub(in crate::quic) enum HandshakeFailure {
    /// The peer's certificate has expired. Contains its *holder*: the node, client or operator that it names.
    Expired(Sender),
    /// Any other failure or refusal.
    Other,
}

/// Limits the log lines for one address and reason.
struct LogThrottle {
    logged_at: Instant,
    /// Number of repetitions since the last log line.
    suppressed_count: u64,
}

impl Admission {
    pub(in crate::quic) fn new(handshakes_max: usize) -> Admission {
        // Export each counter as 0 first, or Prometheus would miss its first increment.
        for cause in RejectionCause::ALL {
            metrics::counter!("rivven_turned_away_total", "reason" => cause.metric_label()).increment(0);
        }
        Admission {
            handshake_permits: Semaphore::new(handshakes_max),
            reserved_permits: handshakes_max / 2,
            failure_limiter: Mutex::default(),
            log_throttles: Mutex::default(),
        }
    }

    /// Carries out the handshake of an incoming connection; returns `None` if it fails.
    pub(in crate::quic) async fn complete_handshake(&self, incoming: Incoming) -> Option<Connection> {
        let use_endpoint_config = |_expired_holder_slot| None;
        self.complete_handshake_with(incoming, use_endpoint_config).await.ok()
    }

    /// Carries out a handshake with the configuration that `make_config` returns. If it returns `None`, the endpoint's
    /// configuration applies.
    ///
    /// `make_config` gets a slot in which the certificate verifier can store the holder of an expired certificate.
    pub(in crate::quic) async fn complete_handshake_with(
        &self,
        incoming: Incoming,
        make_config: impl FnOnce(ExpiredHolderSlot) -> Option<Arc<quinn::ServerConfig>>,
    ) -> Result<Connection, HandshakeFailure> {
        let from = canonical_address(incoming.remote_address());
        // Without a validated address, the packets may come from another sender that forged it.
        let is_address_validated = incoming.remote_address_validated();
        let has_too_many_failures = lock(&self.failure_limiter).check_rate_limited(from.ip(), Instant::now());
        if has_too_many_failures {
            self.report_rejection(
                from,
                RejectionCause::TooManyFailures,
                &"too many connections from its address failed recently",
            );
            incoming.refuse();
            return Err(HandshakeFailure::Other);
        }
        // A Retry packet makes the peer prove that it owns its address.
        let are_only_reserved_permits_left =
            self.handshake_permits.available_permits() <= self.reserved_permits;
        if are_only_reserved_permits_left && incoming.may_retry() {
            self.report_rejection(
                from,
                RejectionCause::TooManyHandshakes,
                &"too many handshakes are in progress, so it has to retry",
            );
            let _ = incoming.retry();
            return Err(HandshakeFailure::Other);
        }
        let Ok(_permit) = timeout(PERMIT_TIMEOUT, self.handshake_permits.acquire()).await else {
            // Other handshakes caused the delay, so it does not count as a failure of this address.
            self.report_rejection(
                from,
                RejectionCause::TooManyHandshakes,
                &"too many handshakes were in progress to begin another one in time",
            );
            incoming.ignore();
            return Err(HandshakeFailure::Other);
        };
        let expired_holder_slot = ExpiredHolderSlot::default();
        let accept_result = match make_config(Arc::clone(&expired_holder_slot)) {
            Some(config) => incoming.accept_with(config),
            None => incoming.accept(),
        };
        let handshake = async {
            let connecting = accept_result?;
            connecting.await
        };
        let error = match timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(Ok(connection)) => return Ok(connection),
            Ok(Err(error)) => error,
            Err(_elapsed) => ConnectionError::TimedOut,
        };
        let expired_holder = expired_holder_slot.get().copied();
        self.on_failed_handshake(from, is_address_validated, &error, expired_holder);
        match expired_holder {
            Some(holder) => Err(HandshakeFailure::Expired(holder)),
            None => Err(HandshakeFailure::Other),
        }
    }

    /// Logs a failed handshake, and counts it against the peer's address if the peer is at fault and owns that address.
    fn on_failed_handshake(
        &self,
        from: SocketAddr,
        is_address_validated: bool,
        error: &ConnectionError,
        expired_holder: Option<Sender>,
    ) {
        if matches!(error, ConnectionError::TimedOut) {
            if is_address_validated {
                self.record_weighted_failure(from.ip(), STALLED_HANDSHAKE_WEIGHT);
            }
            self.report_rejection(
                from,
                RejectionCause::HandshakeFailed,
                &"it did not complete its handshake in time",
            );
            return;
        }
        if is_aborted_by_peer(error) {
            tracing::debug!(%from, "the peer aborted its handshake: {error}");
            return;
        }
        // The expired certificate of a client or an operator counts as no failure, so that it cannot lock out the other peers
        // on its host. A node's certificate gets no such exception, because anyone who dials the node receives it and can
        // present it.
        let is_expired_client_or_operator =
            expired_holder.is_some_and(|holder| !matches!(holder.principal.role(), Caller::Node(_)));
        if is_expired_client_or_operator {
            // The server writes the audit event, with the name of the holder.
            self.report_without_audit(from, RejectionCause::Expired, error);
            return;
        }
        let cause = RejectionCause::of_handshake_error(error);
        // A TLS client sends its certificate only after it has received the server's handshake messages. So a peer that is
        // rejected for its certificate, or for having none, has proved that it owns its address.
        let is_certificate_rejected =
            matches!(error, ConnectionError::TransportError(_)) && cause.is_certificate_error();
        if is_certificate_rejected || is_address_validated {
            self.record_failure(from.ip());
        }
        self.report_rejection(from, cause, error);
    }

    /// Counts a failure against the rate limit of `ip`. The peer must have proved that it owns this address.
    pub(in crate::quic) fn record_failure(&self, ip: IpAddr) {
        let weight = 1;
        self.record_weighted_failure(ip, weight);
    }

    /// Like [`record_failure`](Self::record_failure), for a failure that counts `weight` times.
    fn record_weighted_failure(&self, ip: IpAddr, weight: u32) {
        let now = Instant::now();
        for _ in 0..weight {
            lock(&self.failure_limiter).record_failure(ip, now);
        }
    }

    /// Reports a rejected connection in the metric and, at most once a minute for each address and reason, in the log.
    ///
    /// A logged certificate error also goes to the audit log.
    pub(in crate::quic) fn report_rejection(
        &self,
        from: SocketAddr,
        cause: RejectionCause,
        description: &dyn fmt::Display,
    ) {
        let Some(suppressed_count) = self.report_without_audit(from, cause, description) else {
            // The log line was suppressed, and so is the audit event.
            return;
        };
        if cause.is_certificate_error() {
            let authenticated_sender = None;
            let request_name = "connect";
            audit::write_event(
                authenticated_sender,
                Some(from),
                request_name,
                Err(&description.to_string()),
                suppressed_count,
            );
        }
    }

    /// Like [`report_rejection`](Self::report_rejection), without the audit log.
    ///
    /// If it writes a log line, it returns the number of lines that were suppressed before it. Otherwise it returns `None`.
    fn report_without_audit(
        &self,
        from: SocketAddr,
        cause: RejectionCause,
        description: &dyn fmt::Display,
    ) -> Option<u64> {
        metrics::counter!("rivven_turned_away_total", "reason" => cause.metric_label()).increment(1);
        let suppressed_count = self.throttle_log_line(from.ip(), cause)?;
        tracing::warn!(
            %from,
            reason = cause.metric_label(),
            // The number of lines that were suppressed since the last one.
            since = suppressed_count,
            "rejected a connection: {}",
            replace_control_characters(&description.to_string())
        );
        Some(suppressed_count)
    }

    /// Decides whether a rejection is logged.
    ///
    /// Returns `None` if its line must be suppressed, and otherwise the number of lines suppressed since the last one.
    fn throttle_log_line(&self, ip: IpAddr, cause: RejectionCause) -> Option<u64> {
        let now = Instant::now();
        let mut log_throttles = lock(&self.log_throttles);
        let mut key = (ip, cause);
        if log_throttles.len() >= LOG_THROTTLES_MAX && !log_throttles.contains_key(&key) {
            // Evict the oldest throttle if it has expired. Otherwise this address shares a throttle with others.
            let oldest = log_throttles.iter().min_by_key(|(_, log_throttle)| log_throttle.logged_at);
            if let Some((&oldest_key, oldest_throttle)) = oldest
                && now.duration_since(oldest_throttle.logged_at) >= LOG_INTERVAL
            {
                log_throttles.remove(&oldest_key);
            } else {
                key = (OTHER_ADDRESSES, cause);
            }
        }
        let Some(log_throttle) = log_throttles.get_mut(&key) else {
            // The first occurrence is always logged.
            log_throttles.insert(key, LogThrottle { logged_at: now, suppressed_count: 0 });
            return Some(0);
        };
        if now.duration_since(log_throttle.logged_at) < LOG_INTERVAL {
            log_throttle.suppressed_count += 1;
            return None;
        }
        log_throttle.logged_at = now;
        Some(core::mem::take(&mut log_throttle.suppressed_count))
    }
}

/// Returns whether the handshake was ended on purpose, for example because the peer was stopped. This is no failure.
fn is_aborted_by_peer(error: &ConnectionError) -> bool {
    match error {
        ConnectionError::ConnectionClosed(close) => {
            matches!(u64::from(close.error_code), NO_ERROR | APPLICATION_ERROR)
        }
        ConnectionError::ApplicationClosed(_) | ConnectionError::Reset | ConnectionError::LocallyClosed => {
            true
        }
        ConnectionError::VersionMismatch
        | ConnectionError::TransportError(_)
        | ConnectionError::TimedOut
        | ConnectionError::CidsExhausted => false,
    }
}

/// Replaces control characters, so that text from a peer stays on one log line and cannot send commands to a
/// terminal.
fn replace_control_characters(text: &str) -> String {
    text.chars().map(|character| if character.is_control() { ' ' } else { character }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_from_peers_are_not_logged() {
        let text = replace_control_characters("no\r\nERROR node 1 has halted\u{1b}[2J\u{85}");
        assert_eq!(text, "no  ERROR node 1 has halted [2J ");
    }

    fn address(number: u32) -> IpAddr {
        Ipv4Addr::from_bits(number).into()
    }

    #[tokio::test(start_paused = true)]
    async fn repeated_rejections_are_logged_once_a_minute_with_their_count() {
        let admission = Admission::new(1);
        assert_eq!(admission.throttle_log_line(address(1), RejectionCause::Expired), Some(0));
        for _ in 0..1000 {
            assert_eq!(admission.throttle_log_line(address(1), RejectionCause::Expired), None);
        }
        assert_eq!(
            admission.throttle_log_line(address(1), RejectionCause::LimitReached),
            Some(0),
            "this is another matter"
        );
        assert_eq!(
            admission.throttle_log_line(address(2), RejectionCause::Expired),
            Some(0),
            "this is another address"
        );
        tokio::time::advance(LOG_INTERVAL).await;
        assert_eq!(admission.throttle_log_line(address(1), RejectionCause::Expired), Some(1000));
        assert_eq!(admission.throttle_log_line(address(1), RejectionCause::Expired), None);
    }

    #[tokio::test(start_paused = true)]
    async fn log_throttle_is_bounded_and_untracked_addresses_share_one_line() {
        let admission = Admission::new(1);
        let lines = (1..=10_000).filter(|number| {
            admission.throttle_log_line(address(*number), RejectionCause::InvalidData).is_some()
        });
        assert_eq!(lines.count(), LOG_THROTTLES_MAX + 1);
        assert_eq!(admission.log_throttles.lock().unwrap().len(), LOG_THROTTLES_MAX + 1);
        tokio::time::advance(LOG_INTERVAL).await;
        assert_eq!(
            admission.throttle_log_line(address(20_000), RejectionCause::InvalidData),
            Some(0),
            "the first are forgotten by now"
        );
        assert_eq!(admission.throttle_log_line(address(9_999), RejectionCause::InvalidData), Some(0));
    }

    #[tokio::test(start_paused = true)]
    async fn tracked_address_keeps_its_throttle_in_a_full_table() {
        let admission = Admission::new(1);
        for number in (1..).take(LOG_THROTTLES_MAX) {
            admission.throttle_log_line(address(number), RejectionCause::LimitReached);
        }
        assert_eq!(admission.throttle_log_line(address(1), RejectionCause::LimitReached), None);
    }
}
