//! The replicated restrictions and revocations.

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
/// The side of an edit that adds nothing, or removes nothing.
const NO_GRANTS: &[Grant] = &[];

/// Something that has lost its access to the cluster.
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
/// name. If that principal has no grants either, the client is unrestricted. Clones share their memory.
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

/// A change of the policy, for [`Request::change_policy`](crate::node::Request::change_policy). Applying it twice has the effect of applying it once.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Change {
    /// Replaces the grants of a client.
    Restrict(Principal, Vec<Grant>),
    /// Removes all grants of a client.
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
    pub(crate) fn level(&self) -> u16 {
        let highest_level =
            |grants: &[Grant], minimum| grants.iter().map(Grant::level).fold(minimum, u16::max);
        match self {
            Change::Restrict(_, grants) => highest_level(grants, ACCESS_CONTROL),
            Change::Grant(_, grants) | Change::Withdraw(_, grants) => highest_level(grants, ACCESS_CHANGES),
            Change::Unrestrict(_) | Change::Revoke(_) | Change::Reinstate(_) => ACCESS_CONTROL,
        }
    }
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let comma_separated =
            |grants: &[Grant]| Vec::from_iter(grants.iter().map(ToString::to_string)).join(", ");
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
    /// The cluster is below feature level [`ACCESS_CONTROL`].
    #[error("access control needs feature level 5: upgrade all nodes, and run `node features --raise`")]
    FeatureLevel,
    /// The revocation would apply to the operator that has requested it, who may be the last one.
    #[error(
        "this would revoke your own access, and you may be the last operator: issue a certificate for another operator \
         with `access issue`, and revoke with that one"
    )]
    OwnAccess,
    /// The name is that of a member, or a running member uses the certificate.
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
    /// The request needs this feature level, which is above [`ACCESS_CONTROL`].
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
    pub(crate) fn below(level: u16) -> PolicyError {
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
        (!client_grants.is_unrestricted).then_some(&client_grants.grants[..])
    }

    fn own_or_inherited_grants(&self, client: &Principal) -> Option<&Arc<ClientGrants>> {
        let unnamed_client = Principal::from(Caller::Client);
        self.clients.get(client).or_else(|| self.clients.get(&unnamed_client))
    }

    /// Returns the grants that a client has or inherits, with some removed and others added. `None` if it has none to edit.
    fn edited_grants(&self, client: &Principal, added: &[Grant], removed: &[Grant]) -> Option<Vec<Grant>> {
        let mut grants = self.own_or_inherited_grants(client)?.grants.clone();
        grants.retain(|grant| !removed.contains(grant));
        for grant in added {
            if !grants.contains(grant) {
                grants.push(grant.clone());
            }
        }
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
        self.check_certificate(sender, should_check_name)
    }

    /// Checks that the certificate of a sender is not revoked, and optionally its name.
    pub(crate) fn check_certificate(&self, sender: &Sender, should_check_name: bool) -> Result<(), Denial> {
        let local_process = Sender::from(Caller::Operator);
        if self.revoked.is_empty() || *sender == local_process {
            return Ok(());
        }
        let is_checked =
            |revocation: &Revocation| should_check_name || !matches!(revocation, Revocation::Name(_));
        let mut candidates = possible_revocations(sender).filter(is_checked);
        let Some(revocation) = candidates.find(|revocation| self.revoked.get(revocation).is_some()) else {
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

    /// Checks that an operator may make a change. The operator keeps its own access, so one always remains.
    pub(crate) fn check(
        &self,
        operator: &Sender,
        change: &Change,
        is_member: impl Fn(NodeId) -> bool,
    ) -> Result<(), PolicyError> {
        match change {
            Change::Restrict(client, _)
            | Change::Unrestrict(client)
            | Change::Grant(client, _)
            | Change::Withdraw(client, _)
                if client.role() != Caller::Client =>
            {
                Err(PolicyError::NotAClient)
            }
            Change::Restrict(client, grants) => self.check_limits(client, grants),
            Change::Grant(client, grants) | Change::Withdraw(client, grants) => {
                self.check_limits(client, grants)?;
                let added = if matches!(change, Change::Grant(..)) { &grants[..] } else { NO_GRANTS };
                // Removing grants cannot exceed a limit, so the check leaves them in.
                let resulting_grants =
                    self.edited_grants(client, added, NO_GRANTS).ok_or(PolicyError::Unrestricted)?;
                self.check_limits(client, &resulting_grants)
            }
            Change::Revoke(revocation)
                if possible_revocations(operator).any(|own_revocation| own_revocation == *revocation) =>
            {
                Err(PolicyError::OwnAccess)
            }
            Change::Revoke(Revocation::Name(name))
                if let Caller::Node(node) = name.role()
                    && is_member(node) =>
            {
                Err(PolicyError::Member(node))
            }
            Change::Revoke(revocation)
                if self.revoked.len() >= REVOCATIONS_MAX && self.revoked.get(revocation).is_none() =>
            {
                Err(PolicyError::Full)
            }
            Change::Unrestrict(_) | Change::Revoke(_) | Change::Reinstate(_) => Ok(()),
        }
    }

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
            Change::Grant(client, grants) => self.edit_grants(client, grants, NO_GRANTS),
            Change::Withdraw(client, grants) => self.edit_grants(client, NO_GRANTS, grants),
            Change::Unrestrict(client) => _ = self.clients.remove(client),
            Change::Revoke(revocation) => _ = self.revoked.insert(*revocation, ()),
            Change::Reinstate(revocation) => _ = self.revoked.remove(revocation),
        }
    }

    fn edit_grants(&mut self, client: &Principal, added: &[Grant], removed: &[Grant]) {
        if let Some(grants) = self.edited_grants(client, added, removed) {
            self.set_grants(client, grants);
        }
    }

    fn set_grants(&mut self, client: &Principal, mut grants: Vec<Grant>) {
        // `Permissions::new` and `split_off` rely on this order to split the grants by feature level.
        grants.sort_by_key(Grant::level);
        let is_unrestricted = Grant::is_full_access(&grants);
        self.clients.insert(*client, Arc::new(ClientGrants { grants, is_unrestricted }));
    }

    /// Removes the grants that need at least this feature level, and returns the changes that add them.
    pub(crate) fn split_off(&mut self, level: u16) -> Vec<Change> {
        let mut changes = Vec::new();
        for (client, grants) in self.clone().clients() {
            let (lower_level_grants, higher_level_grants) =
                grants.split_at(grants.partition_point(|grant| grant.level() < level));
            if !higher_level_grants.is_empty() {
                self.set_grants(client, lower_level_grants.to_vec());
                changes.push(Change::Grant(*client, higher_level_grants.to_vec()));
            }
        }
        changes
    }

    /// Reverses [`split_off`](Self::split_off). Unlike [`apply`](Self::apply), it keeps duplicate grants.
    pub(crate) fn join(&mut self, changes: &[Change]) {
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

/// Returns the revocations that would apply to a sender. That of its name comes first.
fn possible_revocations(sender: &Sender) -> impl Iterator<Item = Revocation> {
    [Revocation::Name(sender.principal)].into_iter().chain(sender.certificate.map(Revocation::Certificate))
}
