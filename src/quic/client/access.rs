//! Requests that read and change the access policy.

use core::time::Duration;

use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{Client, Transport};
use crate::application::access::{CertificateId, Change, Grant, Policy, PolicyError, Principal, Revocation};
use crate::base::id::LogIndex;
use crate::client::ClientError;
use crate::node::protocol::request::{AccessAnswer, AccessQuery, NodeRequest};
use crate::node::{Rejection, Reply, Request};

/// Timeout for a request to one member, or for a dial of it.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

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
/// to repeat. See `docs/operate/access.md`.
impl Client {
    /// Returns the restrictions and revocations of the cluster, with a linearizable read.
    ///
    /// # Errors
    ///
    /// Fails if the cluster cannot be reached or rejects the request.
    pub async fn policy(&self) -> Result<Policy, AccessError> {
        let reply = self.call(Request::policy()).await?;
        if !matches!(reply, Reply::Answer { .. }) {
            return Err(ClientError::unexpected_answer(&reply).into());
        }
        // A node of an earlier release does not know the request, so its answer does not decode as a policy.
        Ok(reply.policy().ok_or(PolicyError::FeatureLevel)?)
    }

    /// Returns the grants of this client, or `None` if it is unrestricted. Any certificate may ask for this.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::NotUpgraded`] if the node runs a release before 0.1.4. Otherwise fails like [`Client::query`].
    pub async fn own_grants(&self) -> Result<Option<Vec<Grant>>, ClientError> {
        let (_applied_index, answer) = self.query_access(AccessQuery::OwnGrants).await?;
        let AccessAnswer::OwnGrants(grants) = answer else {
            return Err(ClientError::unexpected_answer(&answer));
        };
        Ok(grants)
    }

    /// Returns whether the cluster has seen `subject`, which is the name or certificate that a revocation would apply to.
    ///
    /// That is the case if a running member has received a request from it since the member started, or if the name has a
    /// session. Use this to detect a misspelt name.
    ///
    /// # Errors
    ///
    /// Fails if no node can be reached, and with [`ClientError::NotUpgraded`] if the answer depends on a node that
    /// runs a release before 0.1.4.
    pub async fn has_seen(&self, subject: Revocation) -> Result<bool, ClientError> {
        let mut request_tasks = JoinSet::new();
        let members = self.members_of_any_node().await?.members;
        for member in members {
            let Some(address) = member.address else { continue };
            let client = self.with_timeout(MEMBER_TIMEOUT);
            let request = NodeRequest::Access(AccessQuery::HasSeen(subject));
            request_tasks.spawn(async move { client.request(&address, request.into()).await });
        }
        let mut has_outdated_member = false;
        while let Some(join_result) = request_tasks.join_next().await {
            // A member whose task or request has failed counts as having seen nothing.
            let Ok(Ok(reply)) = join_result else { continue };
            if matches!(reply, Reply::Rejected(Rejection::Forbidden)) {
                return Err(Rejection::Forbidden.into());
            }
            if matches!(reply, Reply::Answer { .. }) {
                match reply.decode_node_reply() {
                    Some(AccessAnswer::HasSeen(true)) => return Ok(true),
                    Some(_) => {}
                    // The member's release does not know the query.
                    None => has_outdated_member = true,
                }
            }
        }
        if has_outdated_member { Err(not_upgraded_error()) } else { Ok(false) }
    }

    /// Sends a query, and returns the applied index of the node that has answered, and its answer.
    pub(super) async fn query_access(
        &self,
        query: AccessQuery,
    ) -> Result<(LogIndex, AccessAnswer), ClientError> {
        let reply = self.call(NodeRequest::Access(query).into()).await?;
        let Reply::Answer { applied: applied_index, .. } = reply else {
            return Err(ClientError::unexpected_answer(&reply));
        };
        let answer = reply.decode_access_answer().ok_or_else(not_upgraded_error)?;
        Ok((applied_index, answer))
    }

    /// Restricts a client to these grants, which replace its earlier ones.
    ///
    /// Certificates without a name have the default name `client`. The grants of that name are the *default grants*: they also
    /// apply to every client that has no grants of its own.
    ///
    /// # Errors
    ///
    /// Fails if the name is not that of a client, if the policy would exceed a limit, if a grant needs a higher feature level, or
    /// like [`Client::policy`].
    pub async fn restrict(&self, client: Principal, grants: Vec<Grant>) -> Result<(), AccessError> {
        self.change_policy(Change::Restrict(client, grants)).await
    }

    /// Adds grants to a restricted client. If it has none of its own, it starts with a copy of the default grants.
    ///
    /// # Errors
    ///
    /// Fails if the client has full access, if the cluster is below feature level 6, or like [`Client::restrict`].
    pub async fn grant(&self, client: Principal, grants: Vec<Grant>) -> Result<(), AccessError> {
        self.change_policy(Change::Grant(client, grants)).await
    }

    /// Removes grants from a restricted client. Only exact matches are removed, so this does not narrow a wider grant.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::grant`].
    pub async fn withdraw(&self, client: Principal, grants: Vec<Grant>) -> Result<(), AccessError> {
        self.change_policy(Change::Withdraw(client, grants)).await
    }

    /// Removes the grants of a client. It then has the default grants, or full access if there are none.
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
            self.check_not_used_by_member(certificate).await?;
        }
        self.change_policy(Change::Revoke(revocation)).await
    }

    /// Checks that no member uses `certificate`, because disconnecting a member could cost the quorum.
    ///
    /// The Raft log does not record the certificates of members, so the leader cannot check this.
    async fn check_not_used_by_member(&self, certificate: CertificateId) -> Result<(), AccessError> {
        // A simulated transport has no TLS handshake that would show the certificate of a member.
        let Transport::Quic(connections) = &self.shared.transport else { return Ok(()) };
        for member in self.members_of_any_node().await?.members {
            let Some(address) = &member.address else { continue };
            // A member that cannot be reached does not prevent the revocation.
            if let Ok(Some(member_certificate)) =
                timeout(MEMBER_TIMEOUT, connections.certificate_at(address)).await
                && member_certificate == certificate
            {
                return Err(PolicyError::Member(member.node).into());
            }
        }
        Ok(())
    }

    /// Undoes a revocation.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::policy`].
    pub async fn reinstate(&self, revocation: Revocation) -> Result<(), AccessError> {
        self.change_policy(Change::Reinstate(revocation)).await
    }

    async fn change_policy(&self, change: Change) -> Result<(), AccessError> {
        let required_feature_level = change.required_level();
        self.send_access_change(required_feature_level, Request::change_policy(change)).await
    }

    /// Sends a request that changes the policy or ends sessions.
    ///
    /// `required_feature_level` only goes into the error for a node that does not know the request.
    #[expect(clippy::wildcard_enum_match_arm, reason = "a reply of any other kind is equally wrong")]
    pub(super) async fn send_access_change(
        &self,
        required_feature_level: u16,
        request: Request,
    ) -> Result<(), AccessError> {
        match self.call(request).await? {
            Reply::Done { .. } => Ok(()),
            // The answer is a policy error, unless a node of an earlier release has passed the request to its state machine.
            reply @ Reply::Answer { .. } => {
                Err(reply.policy_error().unwrap_or(PolicyError::level_too_low(required_feature_level)).into())
            }
            other => Err(ClientError::unexpected_answer(&other).into()),
        }
    }
}

fn not_upgraded_error() -> ClientError {
    ClientError::NotUpgraded("it needs release 0.1.4 on all nodes".to_owned())
}
