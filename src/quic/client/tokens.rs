//! Requests about join tokens.

use core::time::Duration;

use tokio::time::{Instant, sleep};

use super::connections::Connections;
use super::{Client, Wire};
use crate::client::ClientError;
use crate::enrollment::{Answer, Change, JoinRefusal, Order, TokenStatus};
use crate::id::NodeId;
use crate::node::extension::{self, NodeRequest};
use crate::node::{Caller, Reply, Request};
use crate::quic::tls::authority::Authority;
use crate::quic::tls::credentials::{Credentials, CredentialsError};
use crate::quic::tls::identity::Identity;
use crate::quic::tls::token::{JoinToken, Secret, authority_hash};

/// Pause before the leader is asked again whether a change is applied.
const PAUSE: Duration = Duration::from_millis(20);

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
}

/// # Join tokens
///
/// A [join token](crate::guide::joining#join-tokens) lets a new node join the cluster. Tokens require feature level 4.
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
        let token = self.draw_token()?;
        let authority = token.authority;
        self.enroll(Order::Change(Change::Create { key: token.public_key(), authority, uses, lifetime }))
            .await?;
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
        let answer = self.enroll(Order::Tokens).await?;
        if let Answer::Tokens(all) = answer { Ok(all) } else { Err(unexpected(&answer)) }
    }

    /// Revokes the token with this [ID](JoinToken::id), and cancels its joins that have no certificate yet.
    ///
    /// Requires an operator certificate.
    ///
    /// # Errors
    ///
    /// Fails if the cluster cannot be reached or rejects the request. It is safe to retry.
    pub async fn revoke_token(&self, id: &str) -> Result<(), TokenError> {
        self.enroll(Order::Change(Change::Revoke(id.to_owned()))).await.map(drop)
    }

    /// Issues certificates to the joining nodes that wait for this CA, and returns their IDs.
    ///
    /// Use this if you keep the CA's private key off the nodes.
    ///
    /// # Errors
    ///
    /// Fails if the cluster cannot be reached or rejects the request, or if a certificate cannot be signed. It is safe
    /// to retry.
    pub async fn sign_pending_joins(&self, authority: &Authority) -> Result<Vec<NodeId>, TokenError> {
        let answer = self.enroll(Order::Uncertified).await?;
        let Answer::Uncertified(mut waiting) = answer else { return Err(unexpected(&answer)) };
        waiting.retain(|(_, open)| open.authority == authority.hash());
        for (node, open) in &waiting {
            let identity = Identity { caller: Caller::Node(*node), ..self.credentials().identity().clone() };
            self.enroll(Order::Change(Change::Certify(
                *node,
                authority.certify(&identity, open.newcomer.key)?,
            )))
            .await?;
        }
        Ok(waiting.into_iter().map(|(node, _)| node).collect())
    }

    pub(in crate::quic) fn credentials(&self) -> Credentials {
        match &self.shared.wire {
            Wire::Quic(connections) => connections.endpoint.credentials(),
            Wire::Simulated(_, credentials) => credentials.clone(),
        }
    }

    /// Generates a token that pins the CA of this client's certificate.
    fn draw_token(&self) -> Result<JoinToken, CredentialsError> {
        let failed = |reason: &str| CredentialsError::Tls(reason.to_owned());
        let (credentials, mut secret) = (self.credentials(), Secret::default());
        let authority = match &self.shared.wire {
            Wire::Quic(Connections { endpoint, .. }) => {
                endpoint
                    .fill_randomly(&mut secret)
                    .map_err(|_| failed("the system has no random numbers"))?;
                endpoint.own_authority()
            }
            Wire::Simulated(..) => {
                self.stream("join token").fill(&mut secret);
                credentials.authorities.first().and_then(authority_hash)
            }
        };
        let authority =
            authority.ok_or_else(|| failed("none of the trusted CAs has signed this certificate"))?;
        Ok(JoinToken::new(credentials.identity().cluster.clone(), authority, secret))
    }

    pub(in crate::quic) async fn enroll(&self, order: Order) -> Result<Answer, TokenError> {
        let (request, until) = (Request::from(NodeRequest::Enroll(order)), Instant::now() + self.patience());
        while Instant::now() < until {
            let reply = self.carry_out(|| request.clone()).await?;
            let Reply::Answer { answer, .. } = reply else { return Err(unexpected(&reply)) };
            // An earlier version passes the question to its state machine.
            match extension::decode(&answer).ok_or(JoinRefusal::FeatureLevel)? {
                Answer::Pending => sleep(PAUSE).await,
                Answer::Refused(refusal) => return Err(refusal.into()),
                answer @ (Answer::Done
                | Answer::Admitted(..)
                | Answer::Tokens(_)
                | Answer::Uncertified(_)) => return Ok(answer),
            }
        }
        Err(ClientError::Unknown("the leader has not applied the change in time".to_owned()).into())
    }
}

fn unexpected(answer: &impl core::fmt::Debug) -> TokenError {
    ClientError::unexpected(answer).into()
}
