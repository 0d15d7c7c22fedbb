//! Requests that read and change the access policy.

use core::time::Duration;

use tokio::time::timeout;

use super::{Client, Wire};
use crate::application::access::{CertificateId, Change, Grant, Policy, PolicyError, Principal, Revocation};
use crate::client::ClientError;
use crate::node::Reply;
use crate::node::protocol::request::NodeRequest;

/// Maximum time to wait for the certificate of one member.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);

/// The reason why a request about the access policy failed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum AccessError {
    /// The cluster cannot be reached, or the client's certificate does not permit the request.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The cluster rejected the change.
    #[error(transparent)]
    Refused(#[from] PolicyError),
}

/// # Access control
///
/// These methods need an operator certificate and feature level 5. A change returns when it is committed, and is safe
/// to repeat. See [the guide](crate::guide::access).
impl Client {
    /// Returns the restrictions and revocations of the cluster, with a linearizable read.
    ///
    /// # Errors
    ///
    /// Fails if the cluster cannot be reached or rejects the request.
    pub async fn policy(&self) -> Result<Policy, AccessError> {
        let reply = self.carry_out(|| NodeRequest::Policy.into()).await?;
        let Reply::Answer { .. } = reply else { return Err(ClientError::unexpected(&reply).into()) };
        Ok(reply.node_answer().ok_or(PolicyError::FeatureLevel)?)
    }

    /// Restricts a client to these grants, which replace its earlier ones.
    ///
    /// The grants of `client`, the name of certificates without one, also apply to all clients that have none of their own.
    ///
    /// # Errors
    ///
    /// Fails if the name is not that of a client, if the policy would exceed a limit, or like [`Client::policy`].
    pub async fn restrict(&self, client: Principal, grants: Vec<Grant>) -> Result<(), AccessError> {
        self.change_policy(Change::Restrict(client, grants)).await
    }

    /// Removes the grants of a client. It then has those of `client`, or else full access.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::restrict`].
    pub async fn unrestrict(&self, client: Principal) -> Result<(), AccessError> {
        self.change_policy(Change::Unrestrict(client)).await
    }

    /// Revokes a name or a certificate, and closes its connections. Its sessions expire at the end of their lifetimes.
    ///
    /// # Errors
    ///
    /// Fails if this would revoke the caller itself, the name of a member or the certificate that a running member
    /// uses, or like [`Client::policy`].
    pub async fn revoke(&self, revocation: Revocation) -> Result<(), AccessError> {
        if let Revocation::Certificate(certificate) = revocation {
            self.check_unused(certificate).await?;
        }
        self.change_policy(Change::Revoke(revocation)).await
    }

    /// Checks that no member presents a certificate, since cutting one off could cost the quorum. The log does not record
    /// the certificates of members, so the leader cannot check this.
    async fn check_unused(&self, certificate: CertificateId) -> Result<(), AccessError> {
        let Wire::Quic(connections) = &self.shared.wire else { return Ok(()) };
        for member in self.members_of_any_node().await?.members {
            let Some(address) = &member.address else { continue };
            if timeout(HANDSHAKE_TIMEOUT, connections.certificate_at(address)).await == Ok(Some(certificate))
            {
                return Err(PolicyError::Member(member.node).into());
            }
        }
        Ok(())
    }

    /// Withdraws a revocation.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::policy`].
    pub async fn reinstate(&self, revocation: Revocation) -> Result<(), AccessError> {
        self.change_policy(Change::Reinstate(revocation)).await
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "a reply of any other kind is equally wrong")]
    async fn change_policy(&self, change: Change) -> Result<(), AccessError> {
        match self.carry_out(|| NodeRequest::ChangePolicy(change.clone()).into()).await? {
            Reply::Done { .. } => Ok(()),
            // An earlier release passes the request to its state machine.
            reply @ Reply::Answer { .. } => {
                Err(reply.node_answer().unwrap_or(PolicyError::FeatureLevel).into())
            }
            other => Err(ClientError::unexpected(&other).into()),
        }
    }
}
