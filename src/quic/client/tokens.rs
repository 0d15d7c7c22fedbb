//! Requests about join tokens, and the joins that they have begun.

use core::net::SocketAddr;
use core::time::Duration;

use tokio::time::{Instant, sleep};

use super::connections::CLOSED_REASON;
use super::{Client, Transport};
use crate::base::id::{NodeId, PeerName};
use crate::client::ClientError;
use crate::cluster_state::enrollment::{
    Change, EnrollmentRequest, EnrollmentResponse, JoinRefusal, JoinStage, JoiningNode, PendingJoin,
    ReplacedMember, TokenStatus, displayable_id,
};
use crate::node::protocol::request::{AccessAnswer, AccessQuery, NodeRequest};
use crate::node::{Health, Members, Reply, Request};
use crate::quic::tls::authority::Authority;
use crate::quic::tls::credentials::{Credentials, CredentialsError};
use crate::quic::tls::token::{JoinToken, Secret, authority_hash};
use crate::raft::Step;

/// Delay before the leader is asked again whether a change is applied.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The reason why a request about join tokens failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TokenError {
    /// The cluster cannot be reached, or the client's certificate does not permit the request.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The cluster rejected the request.
    #[error(transparent)]
    Refused(#[from] JoinRefusal),
    /// A token or a certificate could not be generated.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// This joining node needs a certificate from the CA that its token pins, but the signing CA is neither that CA nor issued by it.
    #[error(
        "node {0} waits for a certificate, but its token is for another CA: sign with that one, or run `member cancel {0}` and create a new token"
    )]
    OtherAuthority(NodeId),
}

/// # Join tokens
///
/// A join token lets a new node join the cluster. Tokens require feature level 4. See
/// `docs/operate/deploy.md#join-tokens`.
impl Client {
    /// Creates a join token that admits up to `uses` nodes within `lifetime`.
    ///
    /// The token pins the certificate authority (CA) that signed this client's certificate. Requires an operator
    /// certificate.
    ///
    /// # Errors
    ///
    /// Fails if the cluster cannot be reached or rejects the request. The cluster may have stored the token anyway, but
    /// it cannot be used, because its secret is lost.
    pub async fn create_token(&self, uses: u32, lifetime: Duration) -> Result<JoinToken, TokenError> {
        let token = self.generate_token()?;
        let pinned_ca_hash = token.authority_hash;
        let change = Change::Create { key: token.public_key(), authority: pinned_ca_hash, uses, lifetime };
        self.send_enrollment_request(EnrollmentRequest::Change(change)).await?;
        Ok(token)
    }

    /// Lists the join tokens, including those that expired within the last day.
    ///
    /// Requires an operator certificate.
    ///
    /// # Errors
    ///
    /// Fails if the cluster cannot be reached or rejects the request.
    pub async fn tokens(&self) -> Result<Vec<TokenStatus>, TokenError> {
        let response = self.send_enrollment_request(EnrollmentRequest::Tokens).await?;
        let EnrollmentResponse::Tokens(tokens) = response else {
            return Err(unexpected_response_error(&response));
        };
        Ok(tokens)
    }

    /// Returns the IDs of the tokens that pin a CA which this client does not trust, as after a replacement of the CA.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::own_grants`], and without an operator certificate.
    pub async fn stale_tokens(&self) -> Result<Vec<String>, TokenError> {
        let (_applied_index, response) = self.query_access(AccessQuery::TokenAuthorities).await?;
        let AccessAnswer::TokenAuthorities(pinned_cas_by_token) = response else {
            return Err(unexpected_response_error(&response));
        };
        let credentials = self.credentials();
        // The client's own certificate chain may contain intermediate CAs.
        let trusted_certificates = credentials.authorities.iter().chain(&credentials.chain);
        let trusted_ca_hashes: Vec<_> = trusted_certificates.filter_map(authority_hash).collect();
        let mut stale_token_ids = Vec::new();
        for (token_id, pinned_ca_hash) in pinned_cas_by_token {
            if !trusted_ca_hashes.contains(&pinned_ca_hash) {
                stale_token_ids.push(token_id);
            }
        }
        Ok(stale_token_ids)
    }

    /// Revokes the token with this [ID](JoinToken::id), and cancels its joins that have no certificate yet.
    ///
    /// Requires an operator certificate.
    ///
    /// # Errors
    ///
    /// Fails if the cluster cannot be reached or rejects the request. It is safe to retry.
    pub async fn revoke_token(&self, id: &str) -> Result<(), TokenError> {
        // The caller may pass a whole token by mistake. Its secret must not appear in a request or an error message.
        let public_id = match id.parse::<JoinToken>() {
            Ok(token) => token.id(),
            Err(_) => displayable_id(id),
        };
        self.send_enrollment_request(EnrollmentRequest::Change(Change::Revoke(public_id))).await?;
        Ok(())
    }

    /// Issues certificates to the joining nodes that wait for this CA, and returns their IDs.
    ///
    /// Use this if you keep the CA's private key off the nodes.
    ///
    /// # Errors
    ///
    /// Fails if the cluster cannot be reached or rejects the request, if a certificate cannot be signed, or if nodes wait
    /// only for other CAs. It is safe to retry.
    pub async fn sign_pending_joins(&self, authority: &Authority) -> Result<Vec<NodeId>, TokenError> {
        let response = self.send_enrollment_request(EnrollmentRequest::Uncertified).await?;
        let EnrollmentResponse::Uncertified(mut uncertified_joins) = response else {
            return Err(unexpected_response_error(&response));
        };
        let first_waiting_node = uncertified_joins.first().map(|(node, _)| *node);
        let credentials = self.credentials();
        // Keep the joins that `authority` can sign. `join.authority` is the hash of the CA that the join's token pins.
        uncertified_joins
            .retain(|(_, join)| authority.trust_anchor_for(join.authority, &credentials).is_some());
        // Fail if nodes are waiting, but all of them for other CAs.
        if uncertified_joins.is_empty()
            && let Some(node) = first_waiting_node
        {
            return Err(TokenError::OtherAuthority(node));
        }
        let operation_client = self.begin_compound_operation().await?;
        for (node, join) in &uncertified_joins {
            let root_ca = authority
                .trust_anchor_for(join.authority, &credentials)
                .ok_or(TokenError::OtherAuthority(*node))?;
            let public_key = join.joiner.key;
            let certificate_chain =
                authority.issue_for_joiner(*node, &credentials.identity().cluster, public_key, root_ca)?;
            operation_client
                .send_enrollment_request(EnrollmentRequest::Change(Change::Certify(*node, certificate_chain)))
                .await?;
        }
        Ok(uncertified_joins.into_iter().map(|(node, _)| node).collect())
    }

    /// Returns the joins and replacements that are not complete. A leader of a release before 0.1.3 reports none.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::members`].
    pub async fn pending_joins(&self) -> Result<Vec<PendingJoin>, ClientError> {
        // A follower may lag behind. Asking for the members makes the client send its next request to the leader.
        self.members().await?;
        let reply = self.call(NodeRequest::Health.into()).await?;
        match Health::from_reply(&reply) {
            Some(health) => Ok(health.pending_joins),
            // An earlier release reports no health.
            None => Ok(Vec::new()),
        }
    }

    /// Cancels a pending join or replacement, and returns the new membership. Requires an operator certificate.
    ///
    /// The node's ID is removed for good, so its certificate cannot make it a member. A member that it was to replace
    /// stays, unless it has been removed already. This also removes a node whose join is complete.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::change_members`]. It is safe to retry.
    pub async fn cancel_join(&self, node: NodeId) -> Result<Members, ClientError> {
        let pending_join = self.pending_joins().await?.into_iter().find(|join| join.node == node);
        let operation_client = self.begin_compound_operation().await?;
        // A node that still waits for its certificate, or has not contacted the leader, is not a member. Only a member can be
        // removed, so add it as a learner first.
        if let Some(PendingJoin { address, stage: JoinStage::Certificate | JoinStage::Start, .. }) =
            pending_join
        {
            let becomes_voter = false;
            operation_client.add_member(node, address, becomes_voter).await?;
        }
        operation_client.change_members(vec![Step::Remove(node)]).await
    }

    /// Asks the node of this process whether a join would be accepted, and which member it would replace.
    pub(in crate::quic) async fn preview_join(
        &self,
        joiner: JoiningNode,
    ) -> Result<Option<ReplacedMember>, TokenError> {
        let local_node =
            self.shared.local_node.get().ok_or_else(|| ClientError::Unavailable("no node".to_owned()))?;
        let reply = self
            .request(&local_node.address, NodeRequest::Enroll(EnrollmentRequest::Preview(joiner)).into())
            .await?;
        let Reply::Answer { .. } = reply else { return Err(unexpected_response_error(&reply)) };
        match reply.decode_node_reply() {
            Some(EnrollmentResponse::Preview(replaced_member)) => Ok(replaced_member),
            Some(EnrollmentResponse::Refused(refusal)) => Err(refusal.into()),
            other => Err(unexpected_response_error(&other)),
        }
    }

    /// Resolves a name with the resolver of this client's endpoint. The error is the reason, as part of a message.
    pub(in crate::quic) async fn resolve(&self, name: &PeerName) -> Result<Vec<SocketAddr>, String> {
        let Transport::Quic(connections) = &self.shared.transport else {
            return Err("it has no resolver".to_owned());
        };
        let resolution = connections.endpoint().ok_or(CLOSED_REASON)?.name_cache().resolve(name).await;
        match resolution {
            Ok(resolved) => Ok(resolved.addresses),
            Err(error) => Err(format!("it cannot resolve the name: {error}")),
        }
    }

    pub(in crate::quic) fn credentials(&self) -> Credentials {
        match &self.shared.transport {
            Transport::Quic(connections) => connections.credentials(),
            Transport::Simulated { credentials, .. } => Credentials::clone(credentials),
        }
    }

    /// Generates a token that pins the CA of this client's certificate.
    fn generate_token(&self) -> Result<JoinToken, TokenError> {
        let tls_error = |reason: &str| CredentialsError::Tls(reason.to_owned());
        let credentials = self.credentials();
        // The transport supplies both the random bytes of the secret and the CA.
        let mut secret = Secret::default();
        let own_ca_hash = match &self.shared.transport {
            Transport::Quic(connections) => {
                let endpoint = connections.endpoint().ok_or(ClientError::Closed)?;
                endpoint
                    .fill_random(&mut secret)
                    .map_err(|_| tls_error("the system has no random numbers"))?;
                endpoint.own_authority_hash()
            }
            Transport::Simulated { .. } => {
                self.random_stream("join token").fill(&mut secret);
                credentials.authorities.first().and_then(authority_hash)
            }
        };
        let pinned_ca_hash =
            own_ca_hash.ok_or_else(|| tls_error("none of the trusted CAs has signed this certificate"))?;
        Ok(JoinToken::new(credentials.identity().cluster.clone(), pinned_ca_hash, secret))
    }

    /// Sends a request about tokens or joins, and repeats it for as long as the leader reports it as pending.
    pub(in crate::quic) async fn send_enrollment_request(
        &self,
        enrollment: EnrollmentRequest,
    ) -> Result<EnrollmentResponse, TokenError> {
        let is_change = matches!(enrollment, EnrollmentRequest::Change(_));
        // A change is sent repeatedly. As a compound operation, it makes a graceful shutdown wait for the last repetition.
        let client = if is_change { self.begin_compound_operation().await? } else { self.clone() };
        let request = Request::from(NodeRequest::Enroll(enrollment));
        let deadline = Instant::now() + self.request_timeout();
        while Instant::now() < deadline {
            let reply = client.call(request.clone()).await?;
            let Reply::Answer { .. } = reply else { return Err(unexpected_response_error(&reply)) };
            // A node of an earlier release passes the request to its state machine, so the answer cannot be decoded.
            match reply.decode_node_reply().ok_or(JoinRefusal::FeatureLevel)? {
                EnrollmentResponse::Pending => sleep(POLL_INTERVAL).await,
                EnrollmentResponse::Refused(refusal) => return Err(refusal.into()),
                response @ (EnrollmentResponse::Done
                | EnrollmentResponse::Admitted(..)
                | EnrollmentResponse::Tokens(_)
                | EnrollmentResponse::Uncertified(_)
                | EnrollmentResponse::Preview(_)
                | EnrollmentResponse::NeedsProof) => return Ok(response),
            }
        }
        Err(ClientError::Unknown("the leader has not applied the change in time".to_owned()).into())
    }
}

/// Returns the error for a response of the wrong kind.
fn unexpected_response_error(response: &impl core::fmt::Debug) -> TokenError {
    ClientError::unexpected_answer(response).into()
}
