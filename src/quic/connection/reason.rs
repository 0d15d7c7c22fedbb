//! The causes of failed or rejected connections, for logs and metrics.

use quinn::ConnectionError;

/// First QUIC error code for TLS alerts (RFC 9001 §4.8).
const TLS_ALERT_BASE: u64 = 0x100;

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

/// The cause of a connection's rejection. The variants are described as the rejecting side sees them.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(in crate::quic) enum RejectionCause {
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
    HandshakeFailed,
    /// The peer's certificate contains the ID of this node.
    OwnIdentity,
    /// The peer sent data that cannot be decoded, or that is not allowed in this place.
    InvalidData,
    /// The peer began a frame and did not finish it in time.
    FrameStalled,
    /// The peer does not read the responses to its requests.
    RepliesUnread,
    /// The limit on connections or on memory is reached.
    LimitReached,
    /// Many handshakes are in progress: the peer must first validate its address with a Retry, or has waited too long.
    TooManyHandshakes,
    /// Too many connections from the peer's address failed recently.
    TooManyFailures,
    /// The peer's certificate has passed the handshake, but is revoked or no longer valid.
    Untrusted,
}

impl RejectionCause {
    pub(in crate::quic) const ALL: [RejectionCause; 14] = [
        RejectionCause::NoCertificate,
        RejectionCause::Expired,
        RejectionCause::OtherAuthority,
        RejectionCause::OtherName,
        RejectionCause::OtherProtocol,
        RejectionCause::HandshakeFailed,
        RejectionCause::OwnIdentity,
        RejectionCause::InvalidData,
        RejectionCause::FrameStalled,
        RejectionCause::RepliesUnread,
        RejectionCause::LimitReached,
        RejectionCause::TooManyHandshakes,
        RejectionCause::TooManyFailures,
        RejectionCause::Untrusted,
    ];

    /// Returns the value of the metric label `reason`. The values are released, so some differ from the variants' names.
    pub(in crate::quic) fn metric_label(self) -> &'static str {
        match self {
            RejectionCause::NoCertificate => "no_certificate",
            RejectionCause::Expired => "expired",
            RejectionCause::OtherAuthority => "other_authority",
            RejectionCause::OtherName => "other_name",
            RejectionCause::OtherProtocol => "other_protocol",
            RejectionCause::HandshakeFailed => "handshake",
            RejectionCause::OwnIdentity => "own_identity",
            RejectionCause::InvalidData => "nonsense",
            RejectionCause::FrameStalled => "stalled",
            RejectionCause::RepliesUnread => "unread",
            RejectionCause::LimitReached => "full",
            RejectionCause::TooManyHandshakes => "crowd",
            RejectionCause::TooManyFailures => "again",
            RejectionCause::Untrusted => "untrusted",
        }
    }

    /// Returns whether a certificate was missing or has failed verification. A later revocation or expiry does not count.
    pub(in crate::quic) fn is_certificate_error(self) -> bool {
        matches!(
            self,
            RejectionCause::NoCertificate
                | RejectionCause::Expired
                | RejectionCause::OtherAuthority
                | RejectionCause::OtherName
        )
    }

    /// Returns the cause of a failed handshake, from the TLS alert that either side sent (RFC 8446 §6.2).
    pub(in crate::quic) fn of_handshake_error(error: &ConnectionError) -> RejectionCause {
        let code = match error {
            ConnectionError::TransportError(error) => u64::from(error.code),
            ConnectionError::ConnectionClosed(close) => u64::from(close.error_code),
            ConnectionError::VersionMismatch => return RejectionCause::OtherProtocol,
            ConnectionError::ApplicationClosed(_)
            | ConnectionError::Reset
            | ConnectionError::TimedOut
            | ConnectionError::LocallyClosed
            | ConnectionError::CidsExhausted => return RejectionCause::HandshakeFailed,
        };
        if code < TLS_ALERT_BASE {
            return RejectionCause::HandshakeFailed;
        }
        let tls_alert = code - TLS_ALERT_BASE;
        match tls_alert {
            CERTIFICATE_REQUIRED => RejectionCause::NoCertificate,
            CERTIFICATE_EXPIRED => RejectionCause::Expired,
            // If the issuer only has the same name as a trusted CA, the certificate's signature does not verify with the
            // trusted CA's key. That causes the alert `decrypt_error`.
            UNKNOWN_CA | DECRYPT_ERROR => RejectionCause::OtherAuthority,
            BAD_CERTIFICATE | UNSUPPORTED_CERTIFICATE | CERTIFICATE_UNKNOWN => RejectionCause::OtherName,
            PROTOCOL_VERSION | NO_APPLICATION_PROTOCOL => RejectionCause::OtherProtocol,
            _ => RejectionCause::HandshakeFailed,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[expect(clippy::as_conversions, reason = "the number of a variant")]
    fn reason_list_is_complete_and_sorted() {
        let last = RejectionCause::Untrusted;
        assert!(RejectionCause::ALL.is_sorted() && RejectionCause::ALL.last() == Some(&last));
        assert_eq!(RejectionCause::ALL.len(), usize::from(last as u8) + 1);
    }
}
