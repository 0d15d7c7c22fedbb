//! The identity in a certificate: a node, a client or an operator, and its cluster.
//!
//! The identity is stored in the subject alternative names of the certificate, so a peer that trusts the cluster's
//! authority can trust it:
//!
//! | holder | DNS names | usable as |
//! |---|---|---|
//! | node 3 of cluster `demo` | `node-3.demo.rivven`, `demo.rivven` | server and client |
//! | an application | `client.demo.rivven` | client |
//! | an operator | `operator.demo.rivven` | client |
//!
//! The dialling side asks TLS for the name `demo.rivven`, so a node of another cluster under the same authority is
//! rejected during the handshake. The accepting side reads the names after it has verified the chain, and rejects a
//! peer of another cluster with a reason.

use core::fmt;

use rustls::pki_types::CertificateDer;

use crate::id::{ClusterName, NodeId};
use crate::node::Caller;

/// Last label of all names.
const SUFFIX: &str = "rivven";

/// The holder of a certificate, and its cluster.
///
/// The identity is encoded in the DNS names of the certificate:
///
/// | Holder in cluster `demo` | Subject alternative names |
/// |---|---|
/// | node 3 | `node-3.demo.rivven` and `demo.rivven` |
/// | a client | `client.demo.rivven` |
/// | an operator | `operator.demo.rivven` |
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
    #[error("the certificate names no node, client or operator; its DNS names: {}", listed(.0))]
    Nameless(Vec<String>),
}

fn listed(names: &[String]) -> String {
    if names.is_empty() { "none".to_owned() } else { names.join(", ") }
}

impl Identity {
    /// Reads the identity from a certificate. The caller must verify the certificate chain.
    ///
    /// # Errors
    ///
    /// Fails if the certificate cannot be parsed or contains no identity.
    pub fn of(certificate: &CertificateDer<'_>) -> Result<Identity, IdentityError> {
        let parsed = webpki::EndEntityCert::try_from(certificate)
            .map_err(|error| IdentityError::Unreadable(error.to_string()))?;
        let names: Vec<&str> = parsed.valid_dns_names().collect();
        let found = names.iter().find_map(|name| parse(name));
        found.ok_or_else(|| IdentityError::Nameless(names.iter().map(|name| (*name).to_owned()).collect()))
    }

    /// Returns the DNS names for a certificate with this identity.
    #[must_use]
    pub(in crate::quic) fn names(&self) -> Vec<String> {
        let own = |holder: &str| format!("{holder}.{}.{SUFFIX}", self.cluster);
        match self.caller {
            Caller::Node(node) => vec![node_name(node, &self.cluster), server_name(&self.cluster)],
            Caller::Client => vec![own("client")],
            Caller::Operator => vec![own("operator")],
        }
    }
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
    format!("{cluster}.{SUFFIX}")
}

/// Returns the DNS name that only the certificate of this node contains.
#[must_use]
pub(in crate::quic) fn node_name(node: NodeId, cluster: &ClusterName) -> String {
    format!("node-{node}.{cluster}.{SUFFIX}")
}

fn parse(name: &str) -> Option<Identity> {
    let (holder, rest) = name.split_once('.')?;
    let cluster = rest.strip_suffix(SUFFIX)?.strip_suffix('.')?.parse().ok()?;
    let caller = match holder {
        "client" => Caller::Client,
        "operator" => Caller::Operator,
        node => Caller::Node(NodeId::new(node.strip_prefix("node-")?.parse().ok()?)?),
    };
    Some(Identity { caller, cluster })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(caller: Caller) -> Identity {
        Identity { caller, cluster: "demo".parse().unwrap() }
    }

    #[test]
    fn identity_round_trips_through_dns_names() {
        for caller in [Caller::Node(NodeId::new(3).unwrap()), Caller::Client, Caller::Operator] {
            let names = identity(caller).names();
            assert_eq!(parse(&names[0]), Some(identity(caller)));
        }
    }

    #[test]
    fn malformed_dns_names_are_rejected() {
        for name in
            ["demo.rivven", "node-0.demo.rivven", "node-x.demo.rivven", "client.demo", "client.a.b.rivven"]
        {
            assert_eq!(parse(name), None, "{name}");
        }
    }
}
