//! The exchange in which a joining node presents a token, and gets an ID and a certificate.
//!
//! ```text
//!   joining node                                                 any member
//!      ◄── certificates of the member and of its CAs ──────────
//!   checks that the token pins one of these CAs
//!      ─── public keys of the token and of the node, address, ─►
//!          and signatures of both keys over this connection       asks the leader to admit the node;
//!                                                                 a holder of the CA's key signs its certificate
//!      ◄── ID, certificate, CAs, members, settings ────────────
//! ```
//!
//! No secret is sent. The signatures cover keying material of the TLS session, so a man in the middle cannot relay
//! them. The leader does not see that session, so the token's key also signs the request alone. That signature is the *proof*.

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
    /// Signatures of the [`connection_challenge`]: first by the token's key, then by the joining node's key.
    signatures: [Vec<u8>; 2],
}

/// The member's response to a [`JoinRequest`].
#[derive(Deserialize, Serialize)]
enum JoinOutcome {
    /// The node is admitted.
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
            let certificate_length = match x509_parser::parse_x509_certificate(remaining) {
                Ok((rest, _certificate)) => remaining.len() - rest.len(),
                // Bytes that cannot be parsed are returned as the last item.
                Err(_) => remaining.len(),
            };
            let (certificate, rest) = remaining.split_at(certificate_length);
            remaining = rest;
            Some(certificate)
        })
    }

    /// Returns the credentials of the node in a simulation, which has no files. `key` is its private key.
    #[must_use]
    #[doc(hidden)]
    pub fn credentials(&self, cluster: ClusterName, key: PrivateKeyDer<'static>) -> Credentials {
        let authorities = self.authorities.iter().cloned().map(Into::into).collect();
        let identity = Identity { caller: Caller::Node(self.node), cluster };
        let chain = self.chain().map(|der| der.to_vec().into()).collect();
        Credentials::new(authorities, chain, key, identity)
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
    /// Keys and values of the section `partitioning`, if the member's file has that section.
    pub partitioning: Option<Vec<(String, String)>>,
    /// The inheritable settings of all sections that the member has changed from their defaults.
    ///
    /// A [`Welcome`] omits them. The member sends them in an [`inspection`], the dry run before a join.
    #[serde(skip)]
    pub(crate) changed: Vec<Setting>,
}

/// A key of the YAML file, with its value.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Setting {
    /// The section under `cluster` that contains the key, or `None` if the key is directly under `cluster`.
    pub(crate) section: Option<String>,
    pub(crate) key: String,
    pub(crate) value: String,
}

/// Returns the bytes that a joining node signs, or `None` if TLS fails to export them.
///
/// They are a channel binding (RFC 5705): both ends derive them from the TLS session and from `joiner`.
fn connection_challenge(connection: &Connection, joiner: &JoiningNode) -> Option<[u8; 32]> {
    let mut challenge = [0; 32];
    connection
        .export_keying_material(&mut challenge, b"EXPORTER-rivven-join", &codec::encode(joiner))
        .ok()?;
    Some(challenge)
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
    /// The join timed out. Contains the reason why the last attempt failed.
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
