//! The member's side of a join: it verifies the joining node's signatures, and asks the leader to admit the node.
//!
//! A *joiner* is a joining node. It holds a join *token*, which is a key pair. An *inspection* is the dry run of a join.

use core::time::Duration;
use std::net::SocketAddr;
use std::sync::Arc;

use crypto::signature::{ED25519, UnparsedPublicKey};
use quinn::Connection;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::inspection::{InspectionRequest, inspect};
use super::{JoinOutcome, JoinRequest, SharedSettings, Welcome, connection_challenge};
use crate::base::codec;
use crate::cluster_state::enrollment::{EnrollmentRequest, EnrollmentResponse, JoinRefusal, JoiningNode};
use crate::driver::audit::AuditLog;
use crate::quic::client::Client;
use crate::quic::client::tokens::TokenError;
use crate::quic::connection::endpoint::joining::{
    JOIN_REQUEST_BYTES_MAX, expects_join_proof, has_negotiated_inspection,
};
use crate::quic::connection::socket::canonical_address;
use crate::quic::server::joiners::{JoinQueue, PendingJoiner};
use crate::quic::tls::identity::parse_holder;

/// Maximum number of joining nodes that are served concurrently. As many can wait in the queue, and further ones must retry.
const JOINERS_MAX: usize = 16;
/// Time limit for the answer of the leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);
/// Time limit for serving one joining node.
const SERVE_TIMEOUT: Duration = Duration::from_secs(6);
/// Values of the label `result` of `rivven_joins_total`. The server counts `handshake`, before a node reaches the queue.
const RESULT_LABELS: [&str; 9] =
    ["welcome", "waiting", "handshake", "unknown", "expired", "revoked", "used_up", "forged", "refused"];

/// Returns a queue for joining nodes, and the task that serves them through the client of a member.
pub(in crate::quic) fn join_service(
    client: Client,
    settings: SharedSettings,
) -> (JoinQueue, impl Future<Output = ()>) {
    // Register the counters, so that they are exported before the first join.
    for label in RESULT_LABELS {
        metrics::counter!("rivven_joins_total", "result" => label).increment(0);
    }
    let (queue_sender, mut queue_receiver) = mpsc::channel(JOINERS_MAX);
    let accept_loop = async move {
        let mut joiner_tasks = JoinSet::new();
        let audit_log: Arc<AuditLog> = Arc::default();
        while let Some(PendingJoiner { connection, token_accepted }) = queue_receiver.recv().await {
            let joiner_task = serve_joiner(
                connection,
                token_accepted,
                client.clone(),
                Arc::clone(&audit_log),
                settings.clone(),
            );
            joiner_tasks.spawn(timeout(SERVE_TIMEOUT, joiner_task));
            if joiner_tasks.len() >= JOINERS_MAX {
                joiner_tasks.join_next().await;
            }
        }
    };
    (queue_sender, accept_loop)
}

/// Answers the inspection or the join request of one connection. Returns `None` if the connection fails, or the request is
/// malformed.
///
/// Unless `token_accepted` gets a message, the server counts the connection as a failure of its remote address.
async fn serve_joiner(
    connection: Connection,
    token_accepted: oneshot::Sender<()>,
    client: Client,
    audit_log: Arc<AuditLog>,
    settings: SharedSettings,
) -> Option<()> {
    let (mut response_stream, mut request_stream) = connection.accept_bi().await.ok()?;
    let request_bytes = request_stream.read_to_end(JOIN_REQUEST_BYTES_MAX.into()).await.ok()?;
    let response = if has_negotiated_inspection(&connection) {
        answer_inspection(&connection, &request_bytes, &client, settings).await?
    } else {
        answer_join(&connection, &request_bytes, &client, settings).await?
    };
    if let Some(outcome) = &response.outcome {
        metrics::counter!("rivven_joins_total", "result" => result_label(outcome)).increment(1);
        audit_outcome(&audit_log, canonical_address(connection.remote_address()), outcome);
    }
    let is_refused = matches!(response.outcome, Some(JoinOutcome::Refused(_)));
    if !is_refused {
        let _ = token_accepted.send(());
    }
    response_stream.write_all(&response.bytes).await.ok()?;
    response_stream.finish().ok()?;
    // Dropping the connection would close it before the joining node has read the response.
    connection.closed().await;
    Some(())
}

struct EncodedResponse {
    bytes: Vec<u8>,
    /// The outcome to count and audit. `None` for a successful inspection.
    outcome: Option<JoinOutcome>,
}

/// Answers an inspection. Returns `None` if the request is malformed.
async fn answer_inspection(
    connection: &Connection,
    request_bytes: &[u8],
    client: &Client,
    settings: SharedSettings,
) -> Option<EncodedResponse> {
    let InspectionRequest { join_request, nonce } = codec::decode_borrowed(request_bytes).ok()?;
    let non_default_settings = settings.changed;
    let result = match verify_signatures(connection, join_request) {
        Ok(joiner) => inspect(joiner, nonce, client, non_default_settings).await,
        Err(refusal) => Err(JoinOutcome::Refused(refusal)),
    };
    Some(EncodedResponse { bytes: codec::encode(&result), outcome: result.err() })
}

/// Answers a join request. Returns `None` if it is malformed.
async fn answer_join(
    connection: &Connection,
    request_bytes: &[u8],
    client: &Client,
    settings: SharedSettings,
) -> Option<EncodedResponse> {
    let (join_request, proof): (JoinRequest, Option<Vec<u8>>) = if expects_join_proof(connection) {
        let (join_request, proof) = codec::decode_borrowed(request_bytes).ok()?;
        (join_request, Some(proof))
    } else {
        (codec::decode_borrowed(request_bytes).ok()?, None)
    };
    let outcome = match verify_signatures(connection, join_request) {
        Ok(joiner) => request_admission(joiner, proof, client, settings).await,
        Err(refusal) => JoinOutcome::Refused(refusal),
    };
    Some(EncodedResponse { bytes: codec::encode(&outcome), outcome: Some(outcome) })
}

/// Writes a refusal or an admission to the audit log.
fn audit_outcome(audit_log: &AuditLog, remote_address: SocketAddr, outcome: &JoinOutcome) {
    match outcome {
        JoinOutcome::Refused(refusal) => {
            audit_log.log_unauthenticated(remote_address, "join", Err(&refusal.to_string()))
        }
        JoinOutcome::Welcome(welcome) => {
            let mut message = format!("admitted as node {}", welcome.node);
            if let Some(node_certificate) = welcome.chain().next()
                && let Ok(holder) = parse_holder(&node_certificate.into())
                && let Some(certificate_id) = holder.sender.certificate
            {
                message += &format!(", with certificate {certificate_id}");
            }
            audit_log.log_unauthenticated(remote_address, "join", Ok(&message));
        }
        JoinOutcome::Wait(_) => {}
    }
}

/// Checks that a joining node holds the private key of its token, and that of its own public key.
fn verify_signatures(connection: &Connection, request: JoinRequest) -> Result<JoiningNode, JoinRefusal> {
    let JoinRequest { joiner, signatures: [token_signature, key_signature] } = request;
    let challenge = connection_challenge(connection, &joiner).ok_or(JoinRefusal::Forged)?;
    let is_valid = |public_key, signature: &[u8]| {
        UnparsedPublicKey::new(&ED25519, public_key).verify(&challenge, signature).is_ok()
    };
    let token_public_key = joiner.token;
    let node_public_key = joiner.key;
    if is_valid(token_public_key, &token_signature) && is_valid(node_public_key, &key_signature) {
        Ok(joiner)
    } else {
        Err(JoinRefusal::Forged)
    }
}

/// Asks the leader to admit a joining node that has proved possession of its keys.
///
/// `proof` is the token's signature of `joiner`. A joining node of an earlier release sends none.
pub(super) async fn request_admission(
    joiner: JoiningNode,
    proof: Option<Vec<u8>>,
    client: &Client,
    settings: SharedSettings,
) -> JoinOutcome {
    // A leader of an earlier release cannot decode the proof, so the proof is sent only if the leader asks for it.
    let round_trip = async {
        let response = client.send_enrollment_request(EnrollmentRequest::Admit(joiner.clone())).await;
        if matches!(response, Ok(EnrollmentResponse::NeedsProof))
            && let Some(proof) = proof
        {
            return client.send_enrollment_request(EnrollmentRequest::AdmitProved(joiner, proof)).await;
        }
        response
    };
    let Ok(response) = timeout(LEADER_TIMEOUT, round_trip).await else { return JoinOutcome::no_leader() };
    match response {
        Ok(EnrollmentResponse::NeedsProof) => JoinOutcome::Wait(
            "the cluster is at feature level 5: run `join` with release 0.1.3 or later".to_owned(),
        ),
        Ok(EnrollmentResponse::Admitted(node, certificate, members)) => {
            let Some(certificate) = certificate else {
                return JoinOutcome::Wait(format!(
                    "this is node {node}, but it has no certificate yet: start a node that has ca.key, or run `token sign` where the key is"
                ));
            };
            let authorities =
                client.credentials().authorities.iter().map(|authority| authority.to_vec()).collect();
            JoinOutcome::Welcome(Box::new(Welcome { node, certificate, authorities, members, settings }))
        }
        Err(TokenError::Refused(refusal)) => JoinOutcome::Refused(refusal),
        // `no_leader` is a `Wait`, so the joining node retries after an unexpected response or any other error.
        Ok(_) | Err(_) => JoinOutcome::no_leader(),
    }
}

/// Returns the value of the label `result` of `rivven_joins_total`.
fn result_label(outcome: &JoinOutcome) -> &'static str {
    match outcome {
        JoinOutcome::Welcome(_) => "welcome",
        JoinOutcome::Wait(_) => "waiting",
        JoinOutcome::Refused(JoinRefusal::Unknown(_)) => "unknown",
        JoinOutcome::Refused(JoinRefusal::Expired(_)) => "expired",
        JoinOutcome::Refused(JoinRefusal::Revoked(_)) => "revoked",
        JoinOutcome::Refused(JoinRefusal::UsedUp(_)) => "used_up",
        JoinOutcome::Refused(JoinRefusal::Forged) => "forged",
        JoinOutcome::Refused(
            JoinRefusal::StillAnswers(_)
            | JoinRefusal::Full
            | JoinRefusal::FeatureLevel
            | JoinRefusal::KeyUsed(_)
            | JoinRefusal::NotCorrectable(_)
            | JoinRefusal::NoSuchNode(_),
        ) => "refused",
    }
}
