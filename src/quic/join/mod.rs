//! The exchange by which a machine with a token gets an ID and a certificate.
//!
//! ```text
//!   newcomer                                                       any member
//!      ◄── certificates of the node and of its authorities ──────   newcomer: is it the authority of the token?
//!      ─── public keys of the token and of the newcomer, address ─►
//!          and signatures of both keys over this connection          member ─► leader: Admit ─► a signer: Certify
//!      ◄── ID, certificate, authorities, members, settings ──────
//! ```
//!
//! No secret is sent. The signatures cover keying material of the TLS session, so a stranger in between cannot pass them on.

pub(super) mod newcomer;
pub(super) mod reception;

use quinn::Connection;
use serde::{Deserialize, Serialize};

use crate::enrollment::{JoinRefusal, Newcomer};
use crate::id::{NodeId, PeerName};
use crate::wire::codec;

#[derive(Deserialize, Serialize)]
struct Application {
    newcomer: Newcomer,
    /// Signatures of the token's key and of the newcomer's.
    signatures: [Vec<u8>; 2],
}

#[derive(Deserialize, Serialize)]
enum Outcome {
    Welcome(Welcome),
    Refused(JoinRefusal),
    /// Ask again; this is missing.
    Wait(String),
}

/// Everything that a new node needs beside its private key.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[non_exhaustive]
pub struct Welcome {
    /// Its ID.
    pub node: NodeId,
    /// Its certificate, in DER.
    pub certificate: Vec<u8>,
    /// Certificates of the cluster's authorities, in DER.
    pub authorities: Vec<Vec<u8>>,
    /// Addresses of the members.
    pub members: Vec<PeerName>,
    /// Settings that all nodes should share.
    pub settings: SharedSettings,
}

/// Settings of the member that has served a newcomer.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[non_exhaustive]
pub struct SharedSettings {
    /// Keys and values of the section `raft` in the YAML file.
    pub raft: Vec<(String, String)>,
    /// Whether it takes part in gossip.
    pub gossips: bool,
    /// Keys and values of the section `partitioning`, if it has one.
    pub partitioning: Option<Vec<(String, String)>>,
}

/// Returns the bytes that a newcomer signs on this connection.
fn challenge(connection: &Connection, newcomer: &Newcomer) -> Option<[u8; 32]> {
    let mut bytes = [0; 32];
    connection.export_keying_material(&mut bytes, b"EXPORTER-rivven-join", &codec::encode(newcomer)).ok()?;
    Some(bytes)
}
