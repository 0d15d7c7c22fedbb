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

/// Maximum time to wait for one member.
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
        let reply = self.call(Request::policy).await?;
        let Reply::Answer { .. } = reply else { return Err(ClientError::unexpected(&reply).into()) };
        // A node of an earlier release answers with something else than a policy.
        Ok(reply.policy().ok_or(PolicyError::FeatureLevel)?)
    }

    /// Returns the grants of this client, or `None` if it is unrestricted. Any certificate may ask for this.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::NotUpgraded`] if the node runs a release before 0.1.4. Otherwise fails like [`Client::query`].
    pub async fn own_grants(&self) -> Result<Option<Vec<Grant>>, ClientError> {
        let (_, answer) = self.query_access(AccessQuery::OwnGrants).await?;
        let AccessAnswer::OwnGrants(grants) = answer else { return Err(ClientError::unexpected(&answer)) };
        Ok(grants)
    }

    /// Returns whether a member has had a request with this name or certificate since it started, or the name has a session.
    ///
    /// Use it to detect a misspelt name. Members that are down have seen nothing.
    ///
    /// # Errors
    ///
    /// Fails if no node can be reached, and with [`ClientError::NotUpgraded`] if the answer depends on one before 0.1.4.
    pub async fn has_seen(&self, subject: Revocation) -> Result<bool, ClientError> {
        let mut request_tasks = JoinSet::new();
        let members = self.members_of_any_node().await?.members;
        for address in members.into_iter().filter_map(|member| member.address) {
            let client = self.with_timeout(MEMBER_TIMEOUT);
            let request = NodeRequest::Access(AccessQuery::HasSeen(subject));
            request_tasks.spawn(async move { client.request(&address, request.into()).await });
        }
        // Returned if no member has seen the subject. It becomes an error if a member is too old to tell.
        let mut result_if_unseen = Ok(false);
        while let Some(joined) = request_tasks.join_next().await {
            match joined {
                Ok(Ok(Reply::Rejected(Rejection::Forbidden))) => return Err(Rejection::Forbidden.into()),
                Ok(Ok(reply @ Reply::Answer { .. })) => match reply.node_answer() {
                    Some(AccessAnswer::HasSeen(true)) => return Ok(true),
                    Some(_) => {}
                    None => result_if_unseen = Err(not_upgraded_error()),
                },
                // A member that is down has seen nothing.
                Ok(_) | Err(_) => {}
            }
        }
        result_if_unseen
    }

    /// Returns the answer to a query, with the index that the node had applied.
    pub(super) async fn query_access(
        &self,
        query: AccessQuery,
    ) -> Result<(LogIndex, AccessAnswer), ClientError> {
        let reply = self.call(|| NodeRequest::Access(query.clone()).into()).await?;
        let Reply::Answer { applied, .. } = reply else { return Err(ClientError::unexpected(&reply)) };
        Ok((applied, reply.access_answer().ok_or_else(not_upgraded_error)?))
    }

    /// Restricts a client to these grants, which replace its earlier ones.
    ///
    /// The grants of `client`, the name of certificates without one, also apply to all clients that have none of their own.
    ///
    /// # Errors
    ///
    /// Fails if the name is not that of a client, if the policy would exceed a limit, if a grant needs a higher feature level, or
    /// like [`Client::policy`].
    pub async fn restrict(&self, client: Principal, grants: Vec<Grant>) -> Result<(), AccessError> {
        self.change_policy(Change::Restrict(client, grants)).await
    }

    /// Adds grants to a restricted client. If it has none of its own, it starts with a copy of the grants of the name `client`.
    ///
    /// # Errors
    ///
    /// Fails if the client has full access, below feature level 6, or like [`Client::restrict`].
    pub async fn grant(&self, client: Principal, grants: Vec<Grant>) -> Result<(), AccessError> {
        self.change_policy(Change::Grant(client, grants)).await
    }

    /// Removes those grants of a restricted client that equal one of these. It does not narrow a wider grant.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::grant`].
    pub async fn withdraw(&self, client: Principal, grants: Vec<Grant>) -> Result<(), AccessError> {
        self.change_policy(Change::Withdraw(client, grants)).await
    }

    /// Removes the grants of a client. It then has the grants of the name `client`, or else full access.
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

    /// Checks that no member presents a certificate, since cutting one off could cost the quorum. The log does not record
    /// the certificates of members, so the leader cannot check this.
    async fn check_not_used_by_member(&self, certificate: CertificateId) -> Result<(), AccessError> {
        let Transport::Quic(connections) = &self.shared.transport else { return Ok(()) };
        for member in self.members_of_any_node().await?.members {
            let Some(address) = &member.address else { continue };
            let member_certificate = timeout(MEMBER_TIMEOUT, connections.certificate_at(address)).await;
            if member_certificate == Ok(Some(certificate)) {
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

    async fn change_policy(&self, change: Change) -> Result<(), AccessError> {
        self.send_access_change(change.level(), Request::change_policy(change)).await
    }

    /// Sends a request that changes access. `required_level` is the feature level that it needs, for the error of an older node.
    #[expect(clippy::wildcard_enum_match_arm, reason = "a reply of any other kind is equally wrong")]
    pub(super) async fn send_access_change(
        &self,
        required_level: u16,
        request: Request,
    ) -> Result<(), AccessError> {
        match self.call(|| request.clone()).await? {
            Reply::Done { .. } => Ok(()),
            // An earlier release passes the request to its state machine.
            reply @ Reply::Answer { .. } => {
                Err(reply.policy_error().unwrap_or(PolicyError::below(required_level)).into())
            }
            other => Err(ClientError::unexpected(&other).into()),
        }
    }
}

fn not_upgraded_error() -> ClientError {
    ClientError::NotUpgraded("it needs release 0.1.4 on all nodes".to_owned())
}
