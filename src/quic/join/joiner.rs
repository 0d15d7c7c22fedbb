//! The joining node's side of the exchange.

use core::time::Duration;
use std::sync::atomic::{AtomicU64, Ordering};

use quinn::Connection;
use rcgen::{KeyPair, SigningKey as _};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::member::request_admission;
use super::{JoinError, JoinOutcome, JoinRequest, SharedSettings, Welcome, connection_challenge, inspection};
use crate::base::codec;
use crate::base::id::{NodeId, PeerName};
use crate::cluster_state::enrollment::{JoinRefusal, JoiningNode, PublicKey};
use crate::quic::Client;
use crate::quic::connection::endpoint::Environment;
use crate::quic::connection::endpoint::joining::{ConnectError, JoinEndpoint, expects_join_proof};
use crate::quic::tls::token::JoinToken;

/// Delay between two attempts.
const RETRY_DELAY: Duration = Duration::from_millis(250);
/// Time for which attempts may fail with the same error before a warning is logged, and before a refusal that may be transient
/// becomes final.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// Time limit for notifying the member that the connection is closed.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(250);
/// Cap on [`JoinConfig::timeout`], about 136 years, so that adding the timeout to an `Instant` cannot overflow.
const TIMEOUT_MAX: Duration = Duration::from_secs((1 << 32) - 1);
const RESPONSE_BYTES_MAX: usize = 1024 * 1024;

/// A request to join a cluster with a token.
///
/// [`enroll`](Self::enroll) performs only the network exchange. `rivven-cluster join` also writes the node's directory.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct JoinConfig {
    /// The join token.
    pub token: JoinToken,
    /// The addresses of existing members. A DNS name may resolve to several hosts, including this one.
    pub members: Vec<PeerName>,
    /// The address at which the members can reach the joining node.
    pub address: PeerName,
    /// The member that this node replaces, such as one whose disk is lost.
    ///
    /// A member with the same address is replaced even if this is `None`.
    pub replaces: Option<NodeId>,
    /// The timeout for all attempts together. Defaults to one minute.
    pub timeout: Duration,
    /// Whether a join through `NodeFolder` first checks that a member can reach `address`. Defaults to `true`.
    ///
    /// Disable this if the node will run on another host, or in another container.
    pub verifies_address: bool,
}

impl JoinConfig {
    /// Creates a request with the default timeout and no member to replace.
    #[must_use]
    pub fn new(token: JoinToken, members: Vec<PeerName>, address: PeerName) -> JoinConfig {
        JoinConfig {
            token,
            members,
            address,
            replaces: None,
            timeout: Duration::from_secs(60),
            verifies_address: true,
        }
    }

    /// Requests a node ID and a certificate for `key`, an Ed25519 private key in PEM format.
    ///
    /// Only the public key is sent. This writes no file and starts no node.
    ///
    /// # Errors
    ///
    /// Fails if the cluster rejects the token, if the peer cannot be authenticated, or if the timeout expires.
    pub async fn enroll(&self, environment: &Environment, key: &str) -> Result<Welcome, JoinError> {
        let key_pair = KeyPair::from_pem(key).map_err(|_| JoinError::Key)?;
        let endpoint = JoinEndpoint::open(environment.clone(), self.token.clone())?;
        let dial_counter = AtomicU64::new(0);
        let attempt = || async {
            let connection = self.connect(environment, &endpoint, &dial_counter).await?;
            let join_request = self.signed_request(&connection, &key_pair)?;
            // A member of an earlier release accepts the request only without the proof.
            let outcome: JoinOutcome = if expects_join_proof(&connection) {
                let proof = self.create_proof(&join_request.joiner);
                send_request(&connection, &(&join_request, proof)).await?
            } else {
                send_request(&connection, &join_request).await?
            };
            outcome.into_result()
        };
        let result = self.retry(attempt).await;
        wait_for_close(&endpoint).await;
        result
    }

    /// Asks a member for an [inspection](super::inspection), a dry run of the join, and listens on `bind_address` for its probe.
    ///
    /// Returns `None` if the member runs a release without inspections.
    #[cfg(feature = "config-base")]
    pub(crate) async fn inspect(
        &self,
        environment: &Environment,
        key_pem: &str,
        bind_address: std::net::SocketAddr,
    ) -> Result<Option<inspection::Inspection>, JoinError> {
        use super::inspection::{Inspection, InspectionRequest, Nonce, ProbeListener};
        use crate::quic::connection::endpoint::joining::has_negotiated_inspection;

        let key_pair = KeyPair::from_pem(key_pem).map_err(|_| JoinError::Key)?;
        let mut endpoint = JoinEndpoint::open(environment.clone(), self.token.clone())?;
        endpoint.offers_inspection = true;
        let dial_counter = AtomicU64::new(0);
        let mut nonce = Nonce::default();
        environment.entropy.stream("inspection", 0).fill(&mut nonce);
        let attempt = || async {
            let probe_listener = self.verifies_address.then(|| ProbeListener::open(bind_address));
            let connection = self.connect(environment, &endpoint, &dial_counter).await?;
            if !has_negotiated_inspection(&connection) {
                return Ok(None);
            }
            let request =
                InspectionRequest { join_request: self.signed_request(&connection, &key_pair)?, nonce };
            let response: Result<Inspection, JoinOutcome> = send_request(&connection, &request).await?;
            let inspection = match response {
                Ok(inspection) => inspection,
                // No member answers an inspection with a welcome.
                Err(JoinOutcome::Welcome(_)) => return Ok(None),
                Err(JoinOutcome::Refused(refusal)) => return Err(JoinError::Refused(refusal)),
                Err(JoinOutcome::Wait(reason)) => return Err(retryable_error(reason)),
            };
            if let Some(probe_listener) = probe_listener {
                probe_listener.verify(&self.address, &inspection, &nonce).await?;
            }
            Ok(Some(inspection))
        };
        let result = self.retry(attempt).await;
        wait_for_close(&endpoint).await;
        result
    }

    /// Joins like [`enroll`](Self::enroll), in a simulation without TLS: `member_client` serves the request in this process.
    ///
    /// # Errors
    ///
    /// Fails like [`enroll`](Self::enroll).
    #[doc(hidden)]
    pub async fn enroll_simulated(
        &self,
        member_client: &Client,
        public_key: [u8; 32],
    ) -> Result<Welcome, JoinError> {
        let joiner = self.joining_node(public_key);
        let proof = Some(self.create_proof(&joiner));
        self.retry(|| async {
            request_admission(joiner.clone(), proof.clone(), member_client, SharedSettings::default())
                .await
                .into_result()
        })
        .await
    }

    /// Returns the *proof* that this node holds the token: the token's signature of `joiner`.
    ///
    /// The leader needs it, because only the member on the connection can verify the signatures in the [`JoinRequest`].
    fn create_proof(&self, joiner: &JoiningNode) -> Vec<u8> {
        self.token.key_pair().sign(&joiner.message_to_sign()).as_ref().to_vec()
    }

    /// Repeats an attempt until it succeeds, its failure is final, or the timeout expires.
    ///
    /// An attempt asks for a retry with a [`retryable_error`]. That is a [`JoinError::TooLate`], whose message the timeout reports.
    async fn retry<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, JoinError>
    where
        F: Future<Output = Result<T, JoinError>>,
    {
        let mut last_error_message = "no member answers".to_owned();
        let started_at = Instant::now();
        let deadline = started_at + self.timeout.min(TIMEOUT_MAX);
        let mut same_error_since = started_at;
        let mut has_warned = false;
        loop {
            let error = match timeout_at(deadline, attempt()).await {
                Ok(Ok(response)) => return Ok(response),
                Ok(Err(error)) => error,
                Err(_elapsed) => return Err(JoinError::TooLate(last_error_message)),
            };
            if last_error_message != error.to_string() {
                last_error_message = error.to_string();
                same_error_since = Instant::now();
                has_warned = false;
            }
            let is_grace_period_over = same_error_since.elapsed() >= GRACE_PERIOD;
            let should_retry = match &error {
                // From an attempt, this variant asks for a retry. The deadline is handled above.
                JoinError::TooLate(_) => true,
                // A new cluster may not know the token or have its feature level yet, and the member to be replaced may
                // have stopped only a moment ago.
                JoinError::Refused(
                    JoinRefusal::Unknown(_) | JoinRefusal::FeatureLevel | JoinRefusal::StillAnswers(_),
                ) => !is_grace_period_over,
                JoinError::Refused(_)
                | JoinError::Untrusted(..)
                | JoinError::Key
                | JoinError::Socket(_)
                | JoinError::Listen(..) => false,
            };
            if !should_retry {
                return Err(error);
            }
            if is_grace_period_over && !has_warned {
                has_warned = true;
                tracing::warn!("{last_error_message}; still trying");
            }
            sleep(RETRY_DELAY).await;
        }
    }

    fn joining_node(&self, public_key: PublicKey) -> JoiningNode {
        JoiningNode {
            token: self.token.public_key(),
            key: public_key,
            address: self.address.clone(),
            replaces: self.replaces,
        }
    }

    /// Dials all addresses of the members concurrently, in random order, and returns the first connection that succeeds.
    ///
    /// `dial_counter` counts the dials of all attempts. It selects the random stream of each shuffle and of each dial.
    async fn connect(
        &self,
        environment: &Environment,
        endpoint: &JoinEndpoint,
        dial_counter: &AtomicU64,
    ) -> Result<Connection, JoinError> {
        let mut addresses = Vec::new();
        let mut errors = Vec::new();
        for name in &self.members {
            match environment.resolver.resolve(name).await {
                Ok(resolved_addresses) => addresses.extend(resolved_addresses),
                Err(error) => errors.push(format!("{name}: {error}")),
            }
        }
        let mut rng = environment.entropy.stream("members", dial_counter.load(Ordering::Relaxed));
        // Sorting by random keys shuffles the addresses.
        addresses.sort_by_cached_key(|_| rng.draw());
        let mut dials = JoinSet::new();
        for address in addresses {
            let endpoint = endpoint.clone();
            let dial_number = dial_counter.fetch_add(1, Ordering::Relaxed) + 1;
            dials.spawn(async move { (address, endpoint.connect(address, dial_number).await) });
        }
        let mut untrusted_error = None;
        while let Some(Ok((address, result))) = dials.join_next().await {
            match result {
                Ok(connection) => return Ok(connection),
                Err(ConnectError::Untrusted(error)) => {
                    untrusted_error = Some(JoinError::Untrusted(address, error.to_string()))
                }
                Err(ConnectError::Failed(reason)) => errors.push(format!("{address}: {reason}")),
            }
        }
        if let Some(error) = untrusted_error {
            return Err(error);
        }
        errors.sort();
        let advice = "start the member, open its UDP port, upgrade it if it is older than 0.1.2, or specify another one";
        Err(retryable_error(format!("no member answers ({}): {advice}", errors.join("; "))))
    }

    /// Builds the request, signed for this connection with the token's key and with the node's key.
    fn signed_request(&self, connection: &Connection, key_pair: &KeyPair) -> Result<JoinRequest, JoinError> {
        let public_key = key_pair.public_key_raw().try_into().map_err(|_| JoinError::Key)?;
        let joiner = self.joining_node(public_key);
        // Without a challenge there is no valid signature, so the member would refuse the request as forged.
        let challenge = connection_challenge(connection, &joiner).ok_or(JoinRefusal::Forged)?;
        let token_signature = self.token.key_pair().sign(&challenge).as_ref().to_vec();
        let key_signature = key_pair.sign(&challenge).map_err(|_| JoinError::Key)?;
        Ok(JoinRequest { joiner, signatures: [token_signature, key_signature] })
    }
}

impl JoinOutcome {
    fn into_result(self) -> Result<Welcome, JoinError> {
        match self {
            JoinOutcome::Welcome(welcome) => Ok(*welcome),
            JoinOutcome::Refused(refusal) => Err(refusal.into()),
            JoinOutcome::Wait(reason) => Err(retryable_error(reason)),
        }
    }
}

/// Returns the error of an attempt that should be retried. The caller of a join sees it only once the timeout has expired.
fn retryable_error(reason: String) -> JoinError {
    JoinError::TooLate(reason)
}

/// Sends one request in a stream of its own, and reads the response.
async fn send_request<T: DeserializeOwned>(
    connection: &Connection,
    request: &impl Serialize,
) -> Result<T, JoinError> {
    let round_trip = async {
        let (mut request_stream, mut response_stream) = connection.open_bi().await.ok()?;
        request_stream.write_all(&codec::encode(request)).await.ok()?;
        request_stream.finish().ok()?;
        let response_bytes = response_stream.read_to_end(RESPONSE_BYTES_MAX).await.ok()?;
        codec::decode(&response_bytes).ok()
    };
    let closed_message = "the member has closed the connection; too many nodes may be joining at once";
    round_trip.await.ok_or_else(|| retryable_error(closed_message.to_owned()))
}

/// Waits briefly, so that the member learns that the connection has ended, and why.
async fn wait_for_close(endpoint: &JoinEndpoint) {
    let _ = timeout_at(Instant::now() + CLOSE_TIMEOUT, endpoint.quinn.wait_idle()).await;
}

impl Welcome {
    /// Decodes `bytes` as each message of the join protocol, for a fuzzer.
    ///
    /// Returns the bytes as a re-encoded join request, and as a response. Each is `None` if the bytes are no such message.
    #[must_use]
    #[doc(hidden)]
    pub fn decode_exchange(bytes: &[u8]) -> (Option<Vec<u8>>, Option<Result<Welcome, JoinError>>) {
        // The messages of an inspection are decoded only to find panics.
        let _ = codec::decode_borrowed::<inspection::InspectionRequest>(bytes);
        let _ = codec::decode::<Result<inspection::Inspection, JoinOutcome>>(bytes);
        let request = codec::decode_borrowed::<JoinRequest>(bytes).ok();
        let reencoded_request = request.map(|request| codec::encode(&request));
        let response = codec::decode::<JoinOutcome>(bytes).ok().map(JoinOutcome::into_result);
        (reencoded_request, response)
    }
}

#[cfg(test)]
#[cfg(feature = "config-base")]
mod tests {
    use core::assert_matches;

    use super::*;
    use crate::application::kv::KeyValue;
    use crate::config::{NodeFolder, NodeOptions};
    use crate::quic::RaftNode;

    #[tokio::test]
    async fn join_request_replayed_on_another_connection_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let address = "127.0.0.1:17350";
        let founder = NodeFolder::open(folder.path()).unwrap();
        let token = founder
            .found(&"prod".parse().unwrap(), &address.parse().unwrap(), &NodeOptions::default())
            .unwrap();
        let _node = RaftNode::from_file(founder.file(), KeyValue::default()).await.unwrap();
        let endpoint = JoinEndpoint::open(Environment::for_client().unwrap(), token.clone()).unwrap();
        let connect = async |attempt| endpoint.connect(address.parse().unwrap(), attempt).await.ok().unwrap();
        let config = JoinConfig::new(token, Vec::new(), "127.0.0.1:17351".parse().unwrap());
        let key = KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
        let captured = config.signed_request(&connect(1).await, &key).unwrap();
        let outcome: Result<Welcome, JoinError> = send_request::<JoinOutcome>(
            &connect(2).await,
            &(&captured, config.create_proof(&captured.joiner)),
        )
        .await
        .unwrap()
        .into_result();
        assert_matches!(outcome, Err(JoinError::Refused(JoinRefusal::Forged)));
    }
}
