//! The identity in a certificate: a node, a client or an operator, and its cluster.
//!
//! The identity is stored in the subject alternative names of the certificate, so a peer that trusts the cluster's
//! authority can trust it:
//!
//! | holder | DNS names | usable as |
//! |---|---|---|
//! | node 3 of cluster `demo` | `node-3.demo.rivven`, `demo.rivven` | server and client |
//! | an application | `shop.client.demo.rivven`, or `client.demo.rivven` without a name | client |
//! | an operator | `alice.operator.demo.rivven`, or `operator.demo.rivven` without a name | client |
//!
//! The dialling side asks TLS for the name `demo.rivven`, so a node of another cluster under the same authority is
//! rejected during the handshake. The accepting side reads the names after it has verified the chain, and rejects a
//! peer of another cluster with a reason.

use core::fmt;

use crypto::digest::{SHA256, digest};
use rustls::pki_types::CertificateDer;

use crate::application::access::{CertificateId, Principal, Sender};
use crate::base::id::{ClusterName, NodeId};
use crate::node::Caller;

/// Last label of all names.
const TOP_LEVEL_DOMAIN: &str = "rivven";

/// The holder of a certificate, and its cluster.
///
/// The identity is encoded in the DNS names of the certificate:
///
/// | Holder in cluster `demo` | Subject alternative names |
/// |---|---|
/// | node 3 | `node-3.demo.rivven` and `demo.rivven` |
/// | a client | `shop.client.demo.rivven`, or `client.demo.rivven` without a name |
/// | an operator | `alice.operator.demo.rivven`, or `operator.demo.rivven` without a name |
///
/// [`Credentials::sender`](crate::quic::Credentials::sender) returns the name.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Identity {
    /// The role of the holder: a node with its ID, a client, or an operator.
    pub caller: Caller,
    /// Cluster for which the certificate was issued.
    pub cluster: ClusterName,
}

/// The reason why a certificate does not identify a node, a client or an operator.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum IdentityError {
    /// The peer sent no certificate.
    #[error("the peer sent no certificate")]
    Missing,
    /// The certificate cannot be parsed.
    #[error("the certificate cannot be read: {0}")]
    Unreadable(String),
    /// The certificate contains none of the expected names; issue one with `rivven-cluster certs`.
    #[error("the certificate names no node, client or operator; its DNS names: {}", join_names(.0))]
    Nameless(Vec<String>),
}

fn join_names(names: &[String]) -> String {
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

impl Identity {
    /// Reads the identity from a certificate. The caller must verify the certificate chain.
    ///
    /// # Errors
    ///
    /// Fails if the certificate cannot be parsed or contains no identity.
    pub fn of(certificate: &CertificateDer<'_>) -> Result<Identity, IdentityError> {
        holder_of(certificate).map(|(identity, _)| identity)
    }

    /// Returns the DNS names for a certificate with this identity.
    #[must_use]
    pub(in crate::quic) fn names(&self) -> Vec<String> {
        dns_names_of(&self.caller.into(), &self.cluster)
    }
}

/// Returns the DNS names for the certificate of a principal.
pub(super) fn dns_names_of(holder: &Principal, cluster: &ClusterName) -> Vec<String> {
    let mut names = vec![format!("{holder}.{cluster}.{TOP_LEVEL_DOMAIN}")];
    if matches!(holder.role(), Caller::Node(_)) {
        names.push(server_name(cluster));
    }
    names
}

/// Reads the role, the cluster, the name and the ID from a certificate. The caller must verify the chain.
///
/// Releases before 0.1.3 know only unnamed principals, such as `client.demo.rivven`. So the first of those decides the role, if
/// there is one.
pub(in crate::quic) fn holder_of(
    certificate: &CertificateDer<'_>,
) -> Result<(Identity, Sender), IdentityError> {
    let parsed = webpki::EndEntityCert::try_from(certificate)
        .map_err(|error| IdentityError::Unreadable(error.to_string()))?;
    let mut holders: Vec<(Principal, Identity)> =
        parsed.valid_dns_names().filter_map(parse_dns_name).collect();
    // Names are converted to lower case only as a fallback: earlier releases ignore most names in upper case, and must
    // arrive at the same holder.
    if holders.is_empty() {
        holders
            .extend(parsed.valid_dns_names().filter_map(|name| parse_dns_name(&name.to_ascii_lowercase())));
    }
    let first_unnamed = holders.iter().find(|(principal, _)| principal.name().is_none());
    let Some((deciding_principal, identity)) = first_unnamed.or(holders.first()) else {
        return Err(IdentityError::Nameless(parsed.valid_dns_names().map(str::to_owned).collect()));
    };
    // The holder's name is that of the first named principal with the same role and cluster, if there is one.
    let named_holder = holders
        .iter()
        .find(|(principal, its_identity)| principal.name().is_some() && its_identity == identity);
    let principal = match named_holder {
        Some((named_principal, _)) => *named_principal,
        None => *deciding_principal,
    };
    let key_hash = digest(&SHA256, &parsed.subject_public_key_info());
    let certificate_id = key_hash.as_ref().first_chunk().copied().map(CertificateId::from);
    Ok((identity.clone(), Sender::new(principal, certificate_id)))
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.caller {
            Caller::Node(node) => write!(f, "node {node} of cluster {:?}", self.cluster.as_str()),
            Caller::Client => write!(f, "a client of cluster {:?}", self.cluster.as_str()),
            Caller::Operator => write!(f, "an operator of cluster {:?}", self.cluster.as_str()),
        }
    }
}

/// Returns the DNS name that the certificates of all nodes of a cluster contain.
#[must_use]
pub(in crate::quic) fn server_name(cluster: &ClusterName) -> String {
    format!("{cluster}.{TOP_LEVEL_DOMAIN}")
}

/// Returns the DNS name that only the certificate of this node contains.
#[must_use]
pub(in crate::quic) fn node_name(node: NodeId, cluster: &ClusterName) -> String {
    format!("node-{node}.{cluster}.{TOP_LEVEL_DOMAIN}")
}

/// Parses a DNS name of the form `<principal>.<cluster>.rivven`.
fn parse_dns_name(name: &str) -> Option<(Principal, Identity)> {
    let (prefix, cluster) = name.strip_suffix(TOP_LEVEL_DOMAIN)?.strip_suffix('.')?.rsplit_once('.')?;
    let is_named = prefix.contains('.');
    // DNS ignores case, so `Alice` must get the same access rules as `alice`.
    let parsed = if is_named { prefix.to_ascii_lowercase().parse() } else { prefix.parse() };
    let principal: Principal = parsed.ok()?;
    Some((principal, Identity { caller: principal.role(), cluster: cluster.parse().ok()? }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(caller: Caller) -> Identity {
        Identity { caller, cluster: "demo".parse().unwrap() }
    }

    #[test]
    fn a_name_is_added_to_the_role_that_earlier_releases_read() {
        let holder = |names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| format!("{name}.demo.rivven")).collect();
            let certificate = rcgen::generate_simple_self_signed(names).unwrap().cert;
            holder_of(certificate.der()).map(|(_, sender)| sender.principal.to_string()).ok()
        };
        assert_eq!(holder(&["Shop.client"]).unwrap(), "shop.client");
        assert_eq!(holder(&["OPERATOR"]).unwrap(), "operator");
        assert_eq!(holder(&["OPERATOR", "shop.client"]).unwrap(), "shop.client");
        assert_eq!(holder(&["client", "shop.client"]).unwrap(), "shop.client");
        assert_eq!(holder(&["alice.operator", "client"]).unwrap(), "client");
        assert_eq!(holder(&["*.operator", "a.b.operator", "a.node-1"]), None);
    }

    #[test]
    fn identity_round_trips_through_dns_names() {
        for caller in [Caller::Node(NodeId::new(3).unwrap()), Caller::Client, Caller::Operator] {
            let names = identity(caller).names();
            assert_eq!(parse_dns_name(&names[0]), Some((caller.into(), identity(caller))));
        }
    }

    #[test]
    fn malformed_dns_names_are_rejected() {
        for name in
            ["demo.rivven", "node-0.demo.rivven", "node-x.demo.rivven", "client.demo", "client.a.b.rivven"]
        {
            assert_eq!(parse_dns_name(name), None, "{name}");
        }
    }
}
