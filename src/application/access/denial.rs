//! [`Denial`]: why a caller may not make a request.
//!
//! Released nodes and clients exchange only the text of a denial, so its [kind](DenialKind) is recognized by markers in
//! that text. This module both writes and parses them. The markers are the same in all releases, and must not change.

use core::fmt;

use crate::base::id::NodeId;

/// Follows the name or the certificate that is revoked.
const REVOKED_MARKER: &str = " is revoked; ";
/// Follows the ID of a removed node.
const REMOVED_MARKER: &str = " was removed from the cluster; ";
/// Begins the text for a connection that has failed because of its certificates.
const REFUSED_PREFIX: &str = "the connection was refused: ";
/// Occurs after [`REFUSED_PREFIX`] if a certificate has expired.
const CERTIFICATE_EXPIRED_MARKER: &str = "has expired";
/// Occurs after [`REFUSED_PREFIX`] if all trusted CAs have expired.
const AUTHORITIES_EXPIRED_MARKER: &str = "have expired";
/// Occurs after [`REFUSED_PREFIX`] if the text includes the error of rustls for an expired certificate.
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

    /// Creates the denial for a revoked name or certificate, which is the `subject`.
    pub(super) fn revoked(subject: impl fmt::Display, advice: &str) -> Denial {
        Denial(format!("{subject}{REVOKED_MARKER}{advice}"))
    }

    /// Creates the denial for a node that was removed from the cluster.
    pub(crate) fn removed(node: NodeId) -> Denial {
        Denial(format!("node {node}{REMOVED_MARKER}use a client's or an operator's certificate"))
    }

    /// Creates the denial for a connection that has failed because of its certificates.
    pub(crate) fn certificate_refused(reason: &str) -> Denial {
        Denial(format!("{REFUSED_PREFIX}{reason}"))
    }

    /// Returns the reason to pass to [`certificate_refused`](Self::certificate_refused) if a certificate has expired.
    ///
    /// `our_or_its` is the word "our" for the local certificate, and "its" for the peer's.
    #[cfg(feature = "quic-base")]
    pub(crate) fn expired_certificate_reason(our_or_its: &str, tls_error: &str) -> String {
        format!("{our_or_its} certificate {CERTIFICATE_EXPIRED_MARKER}, or is not valid yet ({tls_error})")
    }

    /// Returns the reason to pass to [`certificate_refused`](Self::certificate_refused) if all trusted CAs have expired.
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
    /// The caller's name or certificate is revoked, or the caller is a node that was removed.
    Revoked,
    /// The caller's certificate or its CA has expired, or is not valid yet. Renew it.
    Expired,
    /// The caller and the nodes do not accept each other, for example because their CAs differ.
    Untrusted,
}

impl DenialKind {
    /// Returns the kind of the denial with this text.
    pub(crate) fn of(text: &str) -> DenialKind {
        // The text quotes keys and other names that the user has chosen, and those could contain a marker.
        let text_before_quote = text.find('"').map_or(text, |quote_offset| &text[..quote_offset]);
        let has_marker = |marker: &str| text_before_quote.contains(marker);
        if has_marker(REVOKED_MARKER) || has_marker(REMOVED_MARKER) {
            return DenialKind::Revoked;
        }
        if !text_before_quote.starts_with(REFUSED_PREFIX) {
            return DenialKind::Permission;
        }
        let is_expired = has_marker(CERTIFICATE_EXPIRED_MARKER)
            || has_marker(AUTHORITIES_EXPIRED_MARKER)
            || has_marker(RUSTLS_EXPIRED_MARKER);
        if is_expired { DenialKind::Expired } else { DenialKind::Untrusted }
    }
}
