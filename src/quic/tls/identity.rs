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

/// Everything that a certificate says about its holder.
pub(in crate::quic) struct Holder {
    /// The role and the cluster.
    pub(in crate::quic) identity: Identity,
    /// The name and the certificate ID, to which access rules and the audit log refer.
    pub(in crate::quic) sender: Sender,
}

/// A DNS name of the form `<principal>.<cluster>.rivven`.
#[derive(Debug, PartialEq)]
struct ParsedDnsName {
    /// A role with an optional name, such as `client` or `shop.client`.
    principal: Principal,
    identity: Identity,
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
        parse_holder(certificate).map(|holder| holder.identity)
    }

    /// Returns the DNS names for a certificate with this identity.
    #[must_use]
    pub(in crate::quic) fn dns_names(&self) -> Vec<String> {
        let unnamed_principal = Principal::from(self.caller);
        dns_names_of(&unnamed_principal, &self.cluster)
    }
}

/// Returns the DNS names for the certificate of a *principal*: a role with an optional name.
pub(super) fn dns_names_of(principal: &Principal, cluster: &ClusterName) -> Vec<String> {
    let mut names = vec![format!("{principal}.{cluster}.{TOP_LEVEL_DOMAIN}")];
    if matches!(principal.role(), Caller::Node(_)) {
        names.push(server_name(cluster));
    }
    names
}

/// Reads the role, the cluster, the name and the ID from a certificate. The caller must verify the chain.
///
/// A certificate may list several principals. Releases before 0.1.3 know only unnamed ones, such as `client.demo.rivven`. So
/// the first unnamed principal decides the role and the cluster, or else the first of all.
pub(in crate::quic) fn parse_holder(certificate: &CertificateDer<'_>) -> Result<Holder, IdentityError> {
    let end_entity = webpki::EndEntityCert::try_from(certificate)
        .map_err(|error| IdentityError::Unreadable(error.to_string()))?;
    let mut candidates: Vec<ParsedDnsName> =
        end_entity.valid_dns_names().filter_map(parse_dns_name).collect();
    // Earlier releases ignore most DNS names that contain upper case, and all releases must find the same holder. So such names
    // are converted to lower case only if the certificate has no other principal.
    if candidates.is_empty() {
        let lowercase_names = end_entity.valid_dns_names().map(str::to_ascii_lowercase);
        candidates.extend(lowercase_names.filter_map(|name| parse_dns_name(&name)));
    }
    let first_unnamed = candidates.iter().find(|candidate| candidate.principal.name().is_none());
    let Some(chosen) = first_unnamed.or(candidates.first()) else {
        return Err(IdentityError::Nameless(end_entity.valid_dns_names().map(str::to_owned).collect()));
    };
    // The holder's name is that of the first named principal with the chosen role and cluster, if there is one.
    let first_named = candidates
        .iter()
        .find(|candidate| candidate.principal.name().is_some() && candidate.identity == chosen.identity);
    let principal = first_named.unwrap_or(chosen).principal;
    // The ID is the first 16 bytes of the hash of the public key.
    let key_hash = digest(&SHA256, &end_entity.subject_public_key_info());
    let certificate_id = key_hash.as_ref().first_chunk().copied().map(CertificateId::from);
    Ok(Holder { identity: chosen.identity.clone(), sender: Sender::new(principal, certificate_id) })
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
pub(in crate::quic) fn node_dns_name(node: NodeId, cluster: &ClusterName) -> String {
    format!("node-{node}.{cluster}.{TOP_LEVEL_DOMAIN}")
}

/// Returns `None` for a DNS name that names no principal.
fn parse_dns_name(dns_name: &str) -> Option<ParsedDnsName> {
    let subdomain = dns_name.strip_suffix(TOP_LEVEL_DOMAIN)?.strip_suffix('.')?;
    let (principal_text, cluster_text) = subdomain.rsplit_once('.')?;
    let is_named = principal_text.contains('.');
    // DNS ignores case, so `Alice` must get the same access rules as `alice`. An unnamed principal keeps its case, as in
    // earlier releases.
    let parse_result =
        if is_named { principal_text.to_ascii_lowercase().parse() } else { principal_text.parse() };
    let principal: Principal = parse_result.ok()?;
    let identity = Identity { caller: principal.role(), cluster: cluster_text.parse().ok()? };
    Some(ParsedDnsName { principal, identity })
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
            parse_holder(certificate.der()).map(|holder| holder.sender.principal.to_string()).ok()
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
            let names = identity(caller).dns_names();
            let expected = ParsedDnsName { principal: caller.into(), identity: identity(caller) };
            assert_eq!(parse_dns_name(&names[0]), Some(expected));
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
