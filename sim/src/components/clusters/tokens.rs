//! Draws requests about join tokens, and checks whom a leader admits. The types mirror the private ones of the node.

use std::collections::BTreeSet;
use std::time::Duration;

use rivven_cluster::id::NodeId;
use rivven_cluster::node::{Caller, Reply};
use rivven_cluster::wire::codec;
use serde::{Deserialize, Serialize};

use super::fleet::Fleet;
use super::host::{HostNumber, host_address};
use super::marks::Mark;
use super::requests::is_revoked;
use crate::cluster::checkers::model::tokens::{Change, JoiningNode, Key};
use crate::components::envelope;

const CERTIFICATE_BYTES_MAX: usize = 16 * 1024;

/// Lowest feature level that supports join tokens.
const TOKENS_FEATURE_LEVEL: u16 = 4;

/// Lowest feature level at which a joining node must prove that it holds the token.
const PROOF_FEATURE_LEVEL: u16 = 5;

/// The public key of the only join token: the neutral element of Ed25519.
///
/// One constant signature is valid for every message under this key, so the world needs no signer.
const TOKEN_KEY: Key = {
    let mut key = [0; 32];
    key[0] = 1;
    key
};

/// The ID by which an operator revokes [`TOKEN_KEY`].
const TOKEN_ID: &str = "01000000";
const INVALID_SIGNATURE: [u8; 64] = [7; 64];
/// The hash of the certificate authority that the token pins. Its value does not matter here.
const AUTHORITY_HASH: [u8; 20] = [0; 20];
/// Time to wait before a pending request is repeated.
const RETRY_DELAY_MILLIS: u64 = 240;

#[derive(Debug, Serialize)]
enum Request {
    Change(Change),
    /// An admission without a proof of possession of the token.
    Admit(JoiningNode),
    /// Lists the tokens.
    Tokens,
    /// Lists the admitted nodes that have no certificate yet.
    Uncertified,
    /// Asks what an admission would do, without doing it.
    Preview(JoiningNode),
    /// An admission with the signature that proves possession of the token.
    AdmitProved(JoiningNode, Vec<u8>),
}

/// A response, without the trailing fields that this world does not check.
#[derive(Debug, Deserialize, PartialEq)]
enum Response {
    Pending,
    Done,
    Refused,
    Admitted(NodeId),
    Tokens,
    Uncertified,
    /// The member that the joining node would replace, if any.
    Preview(Option<NodeId>),
    NeedsProof,
}

/// A joining node that a leader has admitted.
pub(super) struct Admission {
    pub(super) id: NodeId,
    pub(super) host: HostNumber,
}

#[derive(Default)]
pub(super) struct TokenRequester {
    /// Hosts that have confirmed the creation of the token.
    hosts_with_token: BTreeSet<HostNumber>,
    /// The host of the previous joining node.
    last_joiner_host: Option<HostNumber>,
}

impl TokenRequester {
    /// Sends a random request to `contact_host`, and repeats it once if it is pending.
    ///
    /// Returns the admitted node, if there is one and the access policy has not revoked its ID.
    pub(super) fn send(&mut self, fleet: &mut Fleet, contact_host: HostNumber) -> Option<Admission> {
        // A joining node often applies again from the same host.
        let joiner_host = match self.last_joiner_host {
            Some(joiner_host) if fleet.rng.chance(1, 2) => joiner_host,
            _ => fleet.random_host(),
        };
        self.last_joiner_host = Some(joiner_host);
        // Until the contact host has confirmed the token, most requests create it.
        let has_token = self.hosts_with_token.contains(&contact_host);
        let request = if has_token || fleet.rng.chance(1, 3) {
            random_request(fleet, joiner_host)
        } else {
            let lifetime = Duration::from_secs(fleet.pick(&[10, 3600, 100_000]));
            Request::Change(Change::Create {
                key: TOKEN_KEY,
                authority: AUTHORITY_HASH,
                uses: fleet.pick(&[2, 9]),
                lifetime,
            })
        };
        let mut response = send_and_check(fleet, contact_host, &request)?;
        if response == Response::Pending {
            fleet.run_for_millis(RETRY_DELAY_MILLIS);
            response = send_and_check(fleet, contact_host, &request)?;
        }
        if response == Response::Done && matches!(request, Request::Change(Change::Create { .. })) {
            self.hosts_with_token.insert(contact_host);
        }
        let Response::Admitted(id) = response else { return None };
        // Marks count the situations that a run has covered.
        fleet.history.marks.add(Mark::Admitted, 1);
        if is_revoked(fleet, contact_host, id) { None } else { Some(Admission { id, host: joiner_host }) }
    }
}

fn random_request(fleet: &mut Fleet, joiner_host: HostNumber) -> Request {
    let node_id = fleet.random_node_id().value();
    // Most joining nodes have the same public key.
    let key_byte = fleet.pick(&[1, 1, 1, 1, 2, 3]);
    let public_key: Key = [key_byte; _];
    let replaces = fleet.pick(&[None, Some(node_id), Some(node_id)]);
    let joiner = JoiningNode {
        token: TOKEN_KEY,
        key: public_key,
        address: host_address(joiner_host).to_string(),
        replaces,
    };
    // The width of each range is the weight of its request.
    match fleet.rng.below(40) {
        0 => Request::Change(Change::Revoke(fleet.pick(&[TOKEN_ID, "unknown"]).to_owned())),
        1 => Request::Change(Change::Admit(node_id, joiner)),
        2 | 3 => {
            let certificate_bytes = fleet.pick(&[1, CERTIFICATE_BYTES_MAX + 1]);
            Request::Change(Change::Certify(node_id, vec![0; certificate_bytes]))
        }
        4 => Request::Tokens,
        5..=7 => Request::Uncertified,
        8..=10 => Request::Admit(joiner),
        11 | 12 => Request::AdmitProved(joiner, INVALID_SIGNATURE.to_vec()),
        13..=22 => Request::Preview(joiner),
        _ => Request::AdmitProved(joiner, valid_signature()),
    }
}

/// Returns the signature that [`TOKEN_KEY`] accepts for every message: the neutral element, and the scalar zero.
fn valid_signature() -> Vec<u8> {
    [TOKEN_KEY, [0; 32]].concat()
}

/// Returns the checked response, or `None` if the node rejects the request.
fn send_and_check(fleet: &mut Fleet, host: HostNumber, request: &Request) -> Option<Response> {
    let request_id = fleet.send_request(host, Caller::Operator, envelope::request(envelope::ENROLL, request));
    let Reply::Answer { answer, .. } = fleet.replies.get(&request_id)? else { return None };
    let body = &answer[envelope::PREFIX.len()..];
    let (response, _decoded_bytes) = codec::decode_prefix(body).expect("a response can be decoded");
    let node = fleet.node(host);
    let level = node.metadata().feature_level();
    let is_valid = match request {
        // This query is valid at every feature level.
        Request::Uncertified => true,
        _ if level < TOKENS_FEATURE_LEVEL => false,
        // An admission is valid only as a request of its own, not as a plain change.
        Request::Change(Change::Admit(..)) => false,
        Request::Change(Change::Certify(_, certificate)) => certificate.len() <= CERTIFICATE_BYTES_MAX,
        Request::Admit(_) => level < PROOF_FEATURE_LEVEL,
        Request::AdmitProved(_, signature) => *signature == valid_signature(),
        Request::Change(_) | Request::Tokens | Request::Preview(_) => true,
    };
    let is_granted = !matches!(response, Response::Pending | Response::Refused | Response::NeedsProof);
    assert!(is_valid || !is_granted, "{response:?} at level {level} to the invalid {request:?}");
    let is_or_was_member =
        |node_id| node.membership().is_some_and(|membership| membership.has_known(node_id));
    if let Response::Admitted(admitted_node) = response {
        assert!(!is_or_was_member(admitted_node), "a joining node got the used ID {admitted_node}");
    } else if let Response::Preview(Some(replaced_node)) = response {
        assert!(
            is_or_was_member(replaced_node),
            "a joining node would replace the unknown node {replaced_node}"
        );
    }
    Some(response)
}
