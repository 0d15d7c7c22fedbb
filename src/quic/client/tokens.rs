//! Requests about join tokens.

use core::time::Duration;

use tokio::time::{Instant, sleep};

use super::Client;
use crate::client::ClientError;
use crate::enrollment::{Answer, Change, JoinRefusal, Order, TokenStatus};
use crate::id::NodeId;
use crate::node::extension::{self, NodeRequest};
use crate::node::{Caller, Reply, Request};
use crate::quic::tls::authority::Authority;
use crate::quic::tls::credentials::{Credentials, CredentialsError};
use crate::quic::tls::identity::Identity;
use crate::quic::tls::token::JoinToken;

/// Pause before the leader is asked again whether a change is applied.
const PAUSE: Duration = Duration::from_millis(20);

/// Reason why a request about join tokens failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TokenError {
    /// The cluster cannot be reached, or the caller is no operator.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The cluster refuses.
    #[error(transparent)]
    Refused(#[from] JoinRefusal),
    /// A token or a certificate cannot be made. Nothing was changed.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
}

impl Client {
    /// Creates a token for this number of machines. It names the authority of this operator's certificate.
    ///
    /// # Errors
    ///
    /// [`TokenError`]; if the token exists all the same, its secret is lost.
    pub async fn create_token(&self, uses: u32, lifetime: Duration) -> Result<JoinToken, TokenError> {
        let unsigned =
            || CredentialsError::Tls("none of the authorities has signed this certificate".to_owned());
        let authority = self.shared.endpoint.own_authority().ok_or_else(unsigned)?;
        let token = JoinToken::generate(self.credentials().identity().cluster.clone(), authority);
        let token = token.map_err(|error| CredentialsError::Tls(error.to_string()))?;
        self.enroll(Order::Change(Change::Create { key: token.public_key(), authority, uses, lifetime }))
            .await?;
        Ok(token)
    }

    /// Lists the tokens, until a day after their end. Only for operators.
    ///
    /// # Errors
    ///
    /// [`TokenError`].
    pub async fn tokens(&self) -> Result<Vec<TokenStatus>, TokenError> {
        let answer = self.enroll(Order::Tokens).await?;
        if let Answer::Tokens(all) = answer { Ok(all) } else { Err(unexpected(&answer)) }
    }

    /// Revokes a token, and its admissions that have no certificate yet. Only for operators.
    ///
    /// # Errors
    ///
    /// [`TokenError`]; repeat the call.
    pub async fn revoke_token(&self, id: &str) -> Result<(), TokenError> {
        self.enroll(Order::Change(Change::Revoke(id.to_owned()))).await.map(drop)
    }

    /// Issues certificates to the newcomers that wait for this authority. Returns their IDs.
    ///
    /// # Errors
    ///
    /// [`TokenError`]; repeat the call.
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
        self.shared.endpoint.credentials()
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
