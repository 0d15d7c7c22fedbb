//! [`Denial`]: why a caller may not make a request.
//!
//! Released nodes and clients exchange only the text of a denial. So this module writes the texts that have a
//! [kind](DenialKind), and recognizes them.

use core::fmt;

use crate::base::id::NodeId;

/// What follows the name or the certificate in the text of a revocation, in all releases.
const REVOKED_MARKER: &str = " is revoked; ";
/// What follows the ID of a removed node, in all releases.
const REMOVED_MARKER: &str = " was removed from the cluster; ";
/// Beginning of the text for a certificate that did not pass the transport.
const REFUSED_PREFIX: &str = "the connection was refused: ";
/// What follows a certificate that has expired, in all releases.
const CERTIFICATE_EXPIRED_MARKER: &str = "has expired";
/// What follows the CAs if all of them have expired, in all releases.
const AUTHORITIES_EXPIRED_MARKER: &str = "have expired";
/// The words of rustls for an expired certificate, which a refusal may quote.
const RUSTLS_EXPIRED_MARKER: &str = "certificate expired";

/// The reason why a caller may not make a request. The caller and the audit log get this text.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct Denial(String);

impl Denial {
    /// Creates a denial with your own text.
    #[must_use]
    pub fn new(reason: impl Into<String>) -> Denial {
        Denial(reason.into())
    }

    pub(super) fn revoked(subject: impl fmt::Display, advice: &str) -> Denial {
        Denial(format!("{subject}{REVOKED_MARKER}{advice}"))
    }

    pub(crate) fn removed(node: NodeId) -> Denial {
        Denial(format!("node {node}{REMOVED_MARKER}use a client's or an operator's certificate"))
    }

    /// Creates the denial for a connection that has failed because of its certificates.
    pub(crate) fn refused(reason: &str) -> Denial {
        Denial(format!("{REFUSED_PREFIX}{reason}"))
    }

    /// Returns the reason for a [refusal](Self::refused) of an expired certificate. `our_or_its` is `our` or `its`.
    #[cfg(feature = "quic-base")]
    pub(crate) fn expired_certificate_reason(our_or_its: &str, tls_error: &str) -> String {
        format!("{our_or_its} certificate {CERTIFICATE_EXPIRED_MARKER}, or is not valid yet ({tls_error})")
    }

    /// Returns the reason for a [refusal](Self::refused) by an endpoint whose CAs have all expired.
    #[cfg(feature = "quic-base")]
    pub(crate) fn expired_authorities_reason() -> String {
        format!("all trusted CAs {AUTHORITIES_EXPIRED_MARKER}")
    }
}

/// What has to change before a denied request can succeed. See [`ClientError::denial`](crate::ClientError::denial).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum DenialKind {
    /// The caller lacks a grant or a role for this request. Other requests may succeed.
    Permission,
    /// Its name or its certificate is revoked, or it is a node that was removed.
    Revoked,
    /// Its certificate or its CA has expired, or is not valid yet. Renew it.
    Expired,
    /// The caller and the nodes do not accept each other, for example because their CAs differ.
    Untrusted,
}

impl DenialKind {
    /// Returns the kind of the denial with this text.
    pub(crate) fn of(text: &str) -> DenialKind {
        // Keys and other names of the user are quoted, and could contain a marker. So stop at the first quote.
        let text_before_quote = text.split('"').next().unwrap_or_default();
        if text_before_quote.contains(REVOKED_MARKER) || text_before_quote.contains(REMOVED_MARKER) {
            DenialKind::Revoked
        } else if !text_before_quote.starts_with(REFUSED_PREFIX) {
            DenialKind::Permission
        } else if [CERTIFICATE_EXPIRED_MARKER, AUTHORITIES_EXPIRED_MARKER, RUSTLS_EXPIRED_MARKER]
            .iter()
            .any(|marker| text_before_quote.contains(marker))
        {
            DenialKind::Expired
        } else {
            DenialKind::Untrusted
        }
    }
}
