//! The replicated access policy: the grants that restrict clients, and the revoked names and certificates.
//!
//! A [`Principal`] is the name in a certificate, and [`Caller`] is its role: client, operator or node. A [`Sender`] is a
//! principal together with the certificate that it has used.

use core::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::denial::Denial;
use super::grant::Grant;
use super::principal::{Caller, CertificateId, Principal, Sender};
use crate::base::features::{ACCESS_CHANGES, ACCESS_CONTROL};
use crate::base::id::NodeId;
use crate::base::shared_map::SharedMap;

/// Maximum number of clients with grants of their own.
const CLIENTS_MAX: usize = 1024;
/// Maximum number of grants of one client.
const GRANTS_MAX: usize = 64;
/// Maximum length of a prefix, in bytes.
const PREFIX_BYTES_MAX: usize = 128;
/// Maximum number of revocations.
const REVOCATIONS_MAX: usize = 16_384;

/// A name or a certificate that has lost its access to the cluster.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[non_exhaustive]
pub enum Revocation {
    /// All certificates with this name, including future ones.
    Name(Principal),
    /// One certificate.
    Certificate(CertificateId),
}

impl fmt::Display for Revocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Revocation::Name(principal) => write!(f, "{principal}"),
            Revocation::Certificate(id) => write!(f, "certificate {id}"),
        }
    }
}

/// The restrictions and revocations of a cluster. [`Client::policy`](crate::Client::policy) returns them.
///
/// A client without grants of its own inherits those of the principal `client`, which stands for certificates without a
/// name. If that principal has no grants either, the client is unrestricted. Cloning is cheap.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Policy {
    clients: SharedMap<Principal, Arc<ClientGrants>>,
    revoked: SharedMap<Revocation, ()>,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct ClientGrants {
    grants: Vec<Grant>,
    /// Whether the grants cover all resources, so that no request needs a check.
    is_unrestricted: bool,
}

/// An idempotent change of the policy, for [`Request::change_policy`](crate::node::Request::change_policy).
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Change {
    /// Replaces the grants of a client.
    Restrict(Principal, Vec<Grant>),
    /// Removes the grants that a client has of its own. It then inherits those of `client`, or is unrestricted.
    Unrestrict(Principal),
    /// Adds a revocation.
    Revoke(Revocation),
    /// Removes a revocation.
    Reinstate(Revocation),
    /// Adds grants to those that a client has or inherits.
    Grant(Principal, Vec<Grant>),
    /// Removes grants from those that a client has or inherits.
    Withdraw(Principal, Vec<Grant>),
}

impl Change {
    /// Returns the feature level that this change needs.
    pub(crate) fn required_level(&self) -> u16 {
        match self {
            Change::Restrict(_, grants) => {
                grants.iter().map(Grant::required_level).max().unwrap_or(ACCESS_CONTROL)
            }
            // These variants need `ACCESS_CHANGES` themselves, even if their grants need less.
            Change::Grant(_, grants) | Change::Withdraw(_, grants) => {
                let grants_level = grants.iter().map(Grant::required_level).max().unwrap_or(ACCESS_CONTROL);
                grants_level.max(ACCESS_CHANGES)
            }
            Change::Unrestrict(_) | Change::Revoke(_) | Change::Reinstate(_) => ACCESS_CONTROL,
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let comma_separated =
            |grants: &[Grant]| grants.iter().map(Grant::to_string).collect::<Vec<_>>().join(", ");
        match self {
            Change::Restrict(client, grants) => {
                write!(f, "restrict {client} to [{}]", comma_separated(grants))
            }
            Change::Grant(client, grants) => write!(f, "grant [{}] to {client}", comma_separated(grants)),
            Change::Withdraw(client, grants) => {
                write!(f, "withdraw [{}] from {client}", comma_separated(grants))
            }
            Change::Unrestrict(client) => write!(f, "unrestrict {client}"),
            Change::Revoke(revocation) => write!(f, "revoke {revocation}"),
            Change::Reinstate(revocation) => write!(f, "reinstate {revocation}"),
        }
    }
}

/// The reason why the cluster rejected a change of its policy. The policy is unchanged.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum PolicyError {
    /// The cluster is below feature level [`ACCESS_CONTROL`]. [`LevelTooLow`](Self::LevelTooLow) is for higher levels.
    #[error("access control needs feature level 5: upgrade all nodes, and run `node features --raise`")]
    FeatureLevel,
    /// The revocation would apply to the operator that has requested it, who may be the last one.
    #[error(
        "this would revoke your own access, and you may be the last operator: issue a certificate for another operator \
         with `access issue`, and revoke with that one"
    )]
    OwnAccess,
    /// The name to revoke is that of a member, or a running member uses the certificate to revoke.
    #[error(
        "node {0} is a member: `member remove {0}` ends its access; to revoke only its certificate, renew that first"
    )]
    Member(NodeId),
    /// The name is that of an operator or a node, which cannot be restricted.
    #[error("only clients can be restricted; revoke an operator, or remove a node")]
    NotAClient,
    /// The grants exceed a limit.
    #[error("a client has at most {GRANTS_MAX} grants, and a prefix at most {PREFIX_BYTES_MAX} bytes")]
    TooLarge,
    /// The policy has reached a limit.
    #[error(
        "the policy is limited to {CLIENTS_MAX} restricted clients and {REVOCATIONS_MAX} revocations: unrestrict \
         revoked clients, or reinstate certificates that have expired"
    )]
    Full,
    /// The cluster is below this feature level, which the request needs. It is above [`ACCESS_CONTROL`].
    #[error("this needs feature level {0}: upgrade all nodes, and run `node features --raise`")]
    LevelTooLow(u16),
    /// The client has full access, so there are no grants to change.
    #[error(
        "this client is not restricted, and has full access; `access restrict` gives it its first grants"
    )]
    Unrestricted,
}

impl PolicyError {
    /// Returns the error for a request that needs the feature level `level`, which the cluster has not reached.
    pub(crate) fn level_too_low(level: u16) -> PolicyError {
        if level > ACCESS_CONTROL { PolicyError::LevelTooLow(level) } else { PolicyError::FeatureLevel }
    }
}

impl Policy {
    /// Iterates over the clients that have grants of their own.
    pub fn clients(&self) -> impl Iterator<Item = (&Principal, &[Grant])> {
        self.clients.iter().map(|(client, client_grants)| (client, &client_grants.grants[..]))
    }

    /// Iterates over the revocations.
    pub fn revocations(&self) -> impl Iterator<Item = &Revocation> {
        self.revoked.iter().map(|(revocation, ())| revocation)
    }

    /// Returns the grants to which a caller is restricted, or `None` if it is unrestricted.
    #[must_use]
    pub fn grants_of(&self, caller: &Principal) -> Option<&[Grant]> {
        if self.clients.is_empty() || caller.role() != Caller::Client {
            return None;
        }
        let client_grants = self.own_or_inherited_grants(caller)?;
        if client_grants.is_unrestricted { None } else { Some(&client_grants.grants) }
    }

    fn own_or_inherited_grants(&self, client: &Principal) -> Option<&Arc<ClientGrants>> {
        let unnamed_client = Principal::from(Caller::Client);
        self.clients.get(client).or_else(|| self.clients.get(&unnamed_client))
    }

    /// Returns the grants that a client has or inherits, plus `added`. `None` if it neither has nor inherits any.
    fn grants_with(&self, client: &Principal, added: &[Grant]) -> Option<Vec<Grant>> {
        let mut grants = self.own_or_inherited_grants(client)?.grants.clone();
        for grant in added {
            if !grants.contains(grant) {
                grants.push(grant.clone());
            }
        }
        Some(grants)
    }

    /// Returns the grants that a client has or inherits, minus `removed`. `None` if it neither has nor inherits any.
    fn grants_without(&self, client: &Principal, removed: &[Grant]) -> Option<Vec<Grant>> {
        let mut grants = self.own_or_inherited_grants(client)?.grants.clone();
        grants.retain(|grant| !removed.contains(grant));
        Some(grants)
    }

    /// Checks that neither the name nor the certificate of a sender is revoked.
    ///
    /// An operator with neither a name nor a certificate is the node's own process, which cannot be revoked.
    ///
    /// # Errors
    ///
    /// Returns a [`Denial`] that names the revocation.
    pub fn check_revocations(&self, sender: &Sender) -> Result<(), Denial> {
        let should_check_name = true;
        self.check_not_revoked(sender, should_check_name)
    }

    /// Like [`check_revocations`](Self::check_revocations), but ignores a revoked name unless `should_check_name`.
    pub(crate) fn check_not_revoked(&self, sender: &Sender, should_check_name: bool) -> Result<(), Denial> {
        // An operator with neither a name nor a certificate is the node's own process.
        let local_process = Sender::from(Caller::Operator);
        if self.revoked.is_empty() || *sender == local_process {
            return Ok(());
        }
        let is_checked =
            |revocation: &Revocation| should_check_name || !matches!(revocation, Revocation::Name(_));
        let is_in_effect = |revocation: &Revocation| self.revoked.get(revocation).is_some();
        let Some(revocation) = possible_revocations(sender).filter(is_checked).find(is_in_effect) else {
            return Ok(());
        };
        let advice = match revocation {
            Revocation::Name(_) => {
                "ask an operator to reinstate it, since no certificate with this name works"
            }
            Revocation::Certificate(_) => "ask an operator for another certificate",
        };
        Err(Denial::revoked(revocation, advice))
    }

    /// Checks that `operator` may make a change, and that the policy stays within its limits.
    pub(crate) fn check_change(
        &self,
        operator: &Sender,
        change: &Change,
        is_member: impl Fn(NodeId) -> bool,
    ) -> Result<(), PolicyError> {
        match change {
            Change::Restrict(client, grants) => {
                require_client(client)?;
                self.check_limits(client, grants)
            }
            Change::Unrestrict(client) => require_client(client),
            Change::Grant(client, added) => {
                require_client(client)?;
                self.check_limits(client, added)?;
                let resulting_grants = self.grants_with(client, added).ok_or(PolicyError::Unrestricted)?;
                self.check_limits(client, &resulting_grants)
            }
            Change::Withdraw(client, removed) => {
                require_client(client)?;
                self.check_limits(client, removed)?;
                let current = self.own_or_inherited_grants(client).ok_or(PolicyError::Unrestricted)?;
                self.check_limits(client, &current.grants)
            }
            Change::Revoke(revocation) => self.check_new_revocation(operator, revocation, is_member),
            Change::Reinstate(_) => Ok(()),
        }
    }

    fn check_new_revocation(
        &self,
        operator: &Sender,
        revocation: &Revocation,
        is_member: impl Fn(NodeId) -> bool,
    ) -> Result<(), PolicyError> {
        // An operator cannot revoke itself, so at least one operator always keeps its access.
        if possible_revocations(operator).any(|own_revocation| own_revocation == *revocation) {
            return Err(PolicyError::OwnAccess);
        }
        if let Revocation::Name(principal) = revocation
            && let Caller::Node(node) = principal.role()
            && is_member(node)
        {
            return Err(PolicyError::Member(node));
        }
        if self.revoked.len() >= REVOCATIONS_MAX && self.revoked.get(revocation).is_none() {
            return Err(PolicyError::Full);
        }
        Ok(())
    }

    /// Checks that `grants` are within the limits for one client, and that the policy has room for `client`.
    fn check_limits(&self, client: &Principal, grants: &[Grant]) -> Result<(), PolicyError> {
        if grants.len() > GRANTS_MAX || grants.iter().any(|grant| grant.prefix.len() > PREFIX_BYTES_MAX) {
            return Err(PolicyError::TooLarge);
        }
        if self.clients.len() >= CLIENTS_MAX && self.clients.get(client).is_none() {
            return Err(PolicyError::Full);
        }
        Ok(())
    }

    pub(crate) fn apply(&mut self, change: &Change) {
        match change {
            Change::Restrict(client, grants) => self.set_grants(client, grants.clone()),
            Change::Grant(client, added) => {
                if let Some(grants) = self.grants_with(client, added) {
                    self.set_grants(client, grants);
                }
            }
            Change::Withdraw(client, removed) => {
                if let Some(grants) = self.grants_without(client, removed) {
                    self.set_grants(client, grants);
                }
            }
            Change::Unrestrict(client) => {
                self.clients.remove(client);
            }
            Change::Revoke(revocation) => {
                self.revoked.insert(*revocation, ());
            }
            Change::Reinstate(revocation) => {
                self.revoked.remove(revocation);
            }
        }
    }

    fn set_grants(&mut self, client: &Principal, mut grants: Vec<Grant>) {
        // `Permissions::new` and `split_off_grants` rely on this order to split the grants by feature level.
        grants.sort_by_key(Grant::required_level);
        let is_unrestricted = Grant::is_full_access(&grants);
        self.clients.insert(*client, Arc::new(ClientGrants { grants, is_unrestricted }));
    }

    /// Removes the grants that need at least this feature level, and returns the changes that add them back.
    ///
    /// Releases that predate the level can decode the remaining policy.
    pub(crate) fn split_off_grants(&mut self, level: u16) -> Vec<Change> {
        let mut changes = Vec::new();
        let original_policy = self.clone();
        for (client, grants) in original_policy.clients() {
            let lower_level_count = grants.partition_point(|grant| grant.required_level() < level);
            let (lower_level_grants, higher_level_grants) = grants.split_at(lower_level_count);
            if !higher_level_grants.is_empty() {
                self.set_grants(client, lower_level_grants.to_vec());
                changes.push(Change::Grant(*client, higher_level_grants.to_vec()));
            }
        }
        changes
    }

    /// Reverses [`split_off_grants`](Self::split_off_grants). Unlike [`apply`](Self::apply), it keeps duplicate grants.
    pub(crate) fn rejoin_grants(&mut self, changes: &[Change]) {
        for change in changes {
            if let Change::Grant(client, higher_level_grants) = change
                && let Some(client_grants) = self.clients.get(client)
            {
                let grants = [client_grants.grants.as_slice(), higher_level_grants.as_slice()].concat();
                self.set_grants(client, grants);
            }
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.clients.is_empty() && self.revoked.is_empty()
    }
}

fn require_client(principal: &Principal) -> Result<(), PolicyError> {
    if principal.role() == Caller::Client { Ok(()) } else { Err(PolicyError::NotAClient) }
}

/// Returns the revocations that would apply to a sender: first that of its name, then that of its certificate.
fn possible_revocations(sender: &Sender) -> impl Iterator<Item = Revocation> {
    let by_name = Revocation::Name(sender.principal);
    let by_certificate = sender.certificate.map(Revocation::Certificate);
    core::iter::once(by_name).chain(by_certificate)
}
