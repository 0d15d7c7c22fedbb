//! Reasons why connections fail or are rejected, for logs and metrics.

use quinn::ConnectionError;

/// First QUIC error code for TLS alerts (RFC 9001 §4.8).
const TLS_ALERTS: u64 = 0x100;

// TLS alerts (RFC 8446 §6).
const BAD_CERTIFICATE: u64 = 42;
const UNSUPPORTED_CERTIFICATE: u64 = 43;
const CERTIFICATE_EXPIRED: u64 = 45;
const CERTIFICATE_UNKNOWN: u64 = 46;
const UNKNOWN_CA: u64 = 48;
const DECRYPT_ERROR: u64 = 51;
const PROTOCOL_VERSION: u64 = 70;
const CERTIFICATE_REQUIRED: u64 = 116;
const NO_APPLICATION_PROTOCOL: u64 = 120;

/// Reason why a connection is rejected.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(in crate::quic) enum Reason {
    /// The peer sent no certificate.
    NoCertificate,
    /// The peer's certificate has expired, or is not valid yet.
    Expired,
    /// The peer's certificate was issued by another authority.
    OtherAuthority,
    /// The peer's certificate is for another cluster, node or usage, or contains no identity.
    OtherName,
    /// The peer uses another protocol, or another version of this one.
    OtherProtocol,
    /// The handshake failed in another way, or took too long.
    Handshake,
    /// The peer's certificate contains the ID of this node.
    OwnIdentity,
    /// The peer sent data that cannot be decoded, or that is not allowed in this place.
    InvalidData,
    /// The peer began a frame and did not finish it in time.
    Stalled,
    /// The peer does not read its answers.
    Unread,
    /// The limit on connections or on memory is reached.
    Full,
    /// Many handshakes are in progress: the peer has to prove that it owns its address, or got no turn in time.
    TooManyHandshakes,
    /// Too many connections from the peer's address failed recently.
    TooManyFailures,
    /// The peer's certificate has passed the handshake, but is revoked or no longer valid.
    Untrusted,
}

impl Reason {
    /// All reasons.
    pub(in crate::quic) const ALL: [Reason; 14] = [
        Reason::NoCertificate,
        Reason::Expired,
        Reason::OtherAuthority,
        Reason::OtherName,
        Reason::OtherProtocol,
        Reason::Handshake,
        Reason::OwnIdentity,
        Reason::InvalidData,
        Reason::Stalled,
        Reason::Unread,
        Reason::Full,
        Reason::TooManyHandshakes,
        Reason::TooManyFailures,
        Reason::Untrusted,
    ];

    /// Returns the value of the metric label `reason`.
    pub(in crate::quic) fn name(self) -> &'static str {
        match self {
            Reason::NoCertificate => "no_certificate",
            Reason::Expired => "expired",
            Reason::OtherAuthority => "other_authority",
            Reason::OtherName => "other_name",
            Reason::OtherProtocol => "other_protocol",
            Reason::Handshake => "handshake",
            Reason::OwnIdentity => "own_identity",
            Reason::InvalidData => "nonsense",
            Reason::Stalled => "stalled",
            Reason::Unread => "unread",
            Reason::Full => "full",
            Reason::TooManyHandshakes => "crowd",
            Reason::TooManyFailures => "again",
            Reason::Untrusted => "untrusted",
        }
    }

    pub(in crate::quic) fn is_certificate_error(self) -> bool {
        matches!(self, Reason::NoCertificate | Reason::Expired | Reason::OtherAuthority | Reason::OtherName)
    }

    /// Returns the reason for a failed handshake, from the TLS alert that either side sent (RFC 8446 §6.2).
    pub(in crate::quic) fn of(error: &ConnectionError) -> Reason {
        let code = match error {
            ConnectionError::TransportError(error) => u64::from(error.code),
            ConnectionError::ConnectionClosed(close) => u64::from(close.error_code),
            ConnectionError::VersionMismatch => return Reason::OtherProtocol,
            ConnectionError::ApplicationClosed(_)
            | ConnectionError::Reset
            | ConnectionError::TimedOut
            | ConnectionError::LocallyClosed
            | ConnectionError::CidsExhausted => return Reason::Handshake,
        };
        let tls_alert = code.checked_sub(TLS_ALERTS);
        match tls_alert {
            Some(CERTIFICATE_REQUIRED) => Reason::NoCertificate,
            Some(CERTIFICATE_EXPIRED) => Reason::Expired,
            // If another authority has the same name, the certificate's signature does not match its key, which
            // causes the alert `decrypt_error`.
            Some(UNKNOWN_CA | DECRYPT_ERROR) => Reason::OtherAuthority,
            Some(BAD_CERTIFICATE | UNSUPPORTED_CERTIFICATE | CERTIFICATE_UNKNOWN) => Reason::OtherName,
            Some(PROTOCOL_VERSION | NO_APPLICATION_PROTOCOL) => Reason::OtherProtocol,
            _ => Reason::Handshake,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::as_conversions, reason = "the number of a variant")]
    fn reason_list_is_complete_and_sorted() {
        let last = Reason::Untrusted;
        assert!(Reason::ALL.is_sorted() && Reason::ALL.last() == Some(&last));
        assert_eq!(Reason::ALL.len(), usize::from(last as u8) + 1);
    }
}
