//! The exchange in which a joining node presents a token, and gets an ID and a certificate.
//!
//! ```text
//!   joining node                                                 any member
//!      ◄── certificates of the member and of its CAs ──────────   joining node: does the token pin this CA?
//!      ─── public keys of the token and of the node, address, ─►
//!          and signatures of both keys over this connection       member ─► leader: Admit ─► a signer: Certify
//!      ◄── ID, certificate, CAs, members, settings ────────────
//! ```
//!
//! No secret is sent. The signatures cover keying material of the TLS session, so a man in the middle cannot relay
//! them. The leader does not see that session, so the token also signs the join request itself.

pub(super) mod inspection;
pub(super) mod joiner;
pub(super) mod member;

use std::net::SocketAddr;

use quinn::Connection;
use rustls::pki_types::PrivateKeyDer;
use serde::{Deserialize, Serialize};

use crate::base::codec;
use crate::base::id::{ClusterName, NodeId, PeerName};
use crate::cluster_state::enrollment::{JoinRefusal, JoiningNode};
use crate::node::Caller;
use crate::quic::{Credentials, Identity};

#[derive(Deserialize, Serialize)]
struct JoinRequest {
    joiner: JoiningNode,
    /// Signatures of the token's key and of the joining node's key.
    signatures: [Vec<u8>; 2],
}

/// The member's response to a [`JoinRequest`].
#[derive(Deserialize, Serialize)]
enum JoinOutcome {
    Welcome(Box<Welcome>),
    Refused(JoinRefusal),
    /// The joining node should retry. Contains the reason.
    Wait(String),
}

impl JoinOutcome {
    fn no_leader() -> JoinOutcome {
        JoinOutcome::Wait("the cluster has no leader, so it cannot admit a node".to_owned())
    }
}

/// The ID, certificate and cluster settings that a joining node receives from
/// [`JoinConfig::enroll`](crate::quic::JoinConfig::enroll).
#[derive(Clone, Debug, Deserialize, Serialize)]
#[non_exhaustive]
#[doc(alias = "JoinResponse")]
pub struct Welcome {
    /// The ID that the cluster has assigned to the node.
    pub node: NodeId,
    /// The node's certificate, in DER. If an intermediate CA has issued it, that CA's certificate follows.
    pub certificate: Vec<u8>,
    /// The certificates of the cluster's certificate authorities, in DER.
    pub authorities: Vec<Vec<u8>>,
    /// Addresses of the members.
    pub members: Vec<PeerName>,
    /// Settings that all nodes should share.
    pub settings: SharedSettings,
}

impl Welcome {
    /// Iterates over the certificates in [`certificate`](Self::certificate), the node's own first.
    pub fn chain(&self) -> impl Iterator<Item = &[u8]> {
        let mut remaining = &self.certificate[..];
        core::iter::from_fn(move || {
            if remaining.is_empty() {
                return None;
            }
            // Bytes that cannot be parsed are returned as the last item.
            let following_bytes =
                x509_parser::parse_x509_certificate(remaining).map_or(0, |(following, _)| following.len());
            remaining.split_off(..remaining.len() - following_bytes)
        })
    }

    /// Returns the credentials of the node in a simulation, which has no files. `key` is its private key.
    #[must_use]
    #[doc(hidden)]
    pub fn credentials(&self, cluster: ClusterName, key: PrivateKeyDer<'static>) -> Credentials {
        let authorities = self.authorities.iter().cloned().map(Into::into).collect();
        let identity = Identity { caller: Caller::Node(self.node), cluster };
        Credentials::new(authorities, self.chain().map(|der| der.to_vec().into()).collect(), key, identity)
    }
}

/// The settings that a joining node copies from the member that answered it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[non_exhaustive]
pub struct SharedSettings {
    /// Keys and values of the section `raft` in the YAML file.
    pub raft: Vec<(String, String)>,
    /// Whether the member has gossip enabled.
    pub gossips: bool,
    /// Keys and values of the section `partitioning`, if it has one.
    pub partitioning: Option<Vec<(String, String)>>,
    /// All inherited settings that differ from their defaults. Only an inspection carries them.
    #[serde(skip)]
    pub(crate) changed: Vec<Setting>,
}

/// A key of the YAML file, with its value.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Setting {
    /// The section under `cluster` that has the key.
    pub(crate) section: Option<String>,
    pub(crate) key: String,
    pub(crate) value: String,
}

/// Returns the bytes that a joining node signs on this connection.
fn connection_challenge(connection: &Connection, joiner: &JoiningNode) -> Option<[u8; 32]> {
    let mut bytes = [0; 32];
    connection.export_keying_material(&mut bytes, b"EXPORTER-rivven-join", &codec::encode(joiner)).ok()?;
    Some(bytes)
}

/// The reason why a node failed to join.
///
/// Retrying with the same private key does not consume another use of the token.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum JoinError {
    /// The cluster rejected the request.
    #[error(transparent)]
    Refused(#[from] JoinRefusal),
    /// The peer at this address could not be authenticated as a node of the token's cluster.
    #[error(
        "{0} is not a node of the token's cluster ({1}): check the address, the token and this host's clock; no secret was sent"
    )]
    Untrusted(SocketAddr, String),
    /// The timeout expired. Contains the reason why the last attempt failed.
    #[error("{0}")]
    #[doc(alias = "Timeout")]
    TooLate(String),
    /// The private key is not an Ed25519 key in PEM format.
    #[error("the joining node's private key is not an Ed25519 key in PEM format: remove it")]
    Key,
    /// The socket cannot be used.
    #[error("cannot use a socket: {0}")]
    Socket(#[from] std::io::Error),
    /// The node cannot listen on its own port, so the cluster cannot verify its address.
    #[error("cannot listen on {0}: {1}; stop the process that uses the port, or choose another --address")]
    Listen(SocketAddr, std::io::Error),
}
