//! The replicated restrictions and revocations.

use core::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::permissions::{Denial, Grant};
use super::principal::{Caller, CertificateId, Principal, Sender};
use crate::base::id::NodeId;
use crate::base::shared_map::SharedMap;

/// Lowest feature level with permissions and revocations, and at which a state machine learns the caller of a command.
pub const ACCESS_CONTROL: u16 = 5;
/// Maximum number of clients with grants of their own.
const CLIENTS_MAX: usize = 1024;
/// Maximum number of grants of one client.
const GRANTS_MAX: usize = 64;
/// Maximum length of a prefix, in bytes.
const PREFIX_BYTES_MAX: usize = 128;
/// Maximum number of revocations.
const REVOCATIONS_MAX: usize = 16_384;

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
/// A client without grants of its own has those of `client`, the name of all clients whose certificates have none. If
/// that has none either, the client is unrestricted. Clones share their memory.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Policy {
    clients: SharedMap<Principal, Arc<Entry>>,
    revoked: SharedMap<Revocation, ()>,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct Entry {
    grants: Vec<Grant>,
    is_unrestricted: bool,
}

/// A change of the policy, as an entry of the log. Applying it twice has the effect of applying it once.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub enum Change {
    /// Replaces the grants of a client.
    Restrict(Principal, Vec<Grant>),
    /// Removes them.
    Unrestrict(Principal),
    /// Adds a revocation.
    Revoke(Revocation),
    /// Removes it.
    Reinstate(Revocation),
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Change::Restrict(client, grants) => {
                let grants: Vec<String> = grants.iter().map(ToString::to_string).collect();
                write!(f, "restrict {client} to [{}]", grants.join(", "))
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
}

impl Policy {
    /// Iterates over the clients that have grants of their own.
    pub fn clients(&self) -> impl Iterator<Item = (&Principal, &[Grant])> {
        self.clients.iter().map(|(client, entry)| (client, &entry.grants[..]))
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
        let entry = self.clients.get(caller).or_else(|| self.clients.get(&Caller::Client.into()))?;
        (!entry.is_unrestricted).then_some(&entry.grants[..])
    }

    /// Checks that neither the name nor the certificate of a sender is revoked.
    ///
    /// An operator with neither a name nor a certificate is the node's own process, which cannot be revoked.
    ///
    /// # Errors
    ///
    /// Returns a [`Denial`] that names the revocation.
    pub fn check_revocations(&self, sender: &Sender) -> Result<(), Denial> {
        self.check_certificate(sender, true)
    }

    /// Checks that the certificate of a sender is not revoked, and optionally its name.
    pub(crate) fn check_certificate(&self, sender: &Sender, with_name: bool) -> Result<(), Denial> {
        if self.revoked.is_empty() || *sender == Caller::Operator.into() {
            return Ok(());
        }
        let mut possible = revocations_of(sender).skip(usize::from(!with_name));
        let Some(revocation) = possible.find(|it| self.revoked.get(it).is_some()) else { return Ok(()) };
        Err(Denial::new(format!("{revocation} is revoked; ask an operator for another certificate")))
    }

    /// Checks that an operator may make a change. The operator keeps its own access, so one always remains.
    pub(crate) fn check(
        &self,
        operator: &Sender,
        change: &Change,
        is_member: impl Fn(NodeId) -> bool,
    ) -> Result<(), PolicyError> {
        match change {
            Change::Restrict(client, _) | Change::Unrestrict(client) if client.role() != Caller::Client => {
                Err(PolicyError::NotAClient)
            }
            Change::Restrict(_, grants)
                if grants.len() > GRANTS_MAX
                    || grants.iter().any(|it| it.prefix.len() > PREFIX_BYTES_MAX) =>
            {
                Err(PolicyError::TooLarge)
            }
            Change::Restrict(client, _) if self.clients.len() >= CLIENTS_MAX => {
                self.clients.get(client).map(drop).ok_or(PolicyError::Full)
            }
            Change::Revoke(revocation) if revocations_of(operator).any(|own| own == *revocation) => {
                Err(PolicyError::OwnAccess)
            }
            Change::Revoke(Revocation::Name(name))
                if let Caller::Node(node) = name.role()
                    && is_member(node) =>
            {
                Err(PolicyError::Member(node))
            }
            Change::Revoke(revocation) if self.revoked.len() >= REVOCATIONS_MAX => {
                self.revoked.get(revocation).map(drop).ok_or(PolicyError::Full)
            }
            Change::Restrict(..) | Change::Unrestrict(_) | Change::Revoke(_) | Change::Reinstate(_) => Ok(()),
        }
    }

    pub(crate) fn apply(&mut self, change: &Change) {
        match change {
            Change::Restrict(client, grants) => {
                let entry =
                    Entry { grants: grants.clone(), is_unrestricted: Grant::cover_everything(grants) };
                self.clients.insert(*client, Arc::new(entry));
            }
            Change::Unrestrict(client) => _ = self.clients.remove(client),
            Change::Revoke(revocation) => _ = self.revoked.insert(*revocation, ()),
            Change::Reinstate(revocation) => _ = self.revoked.remove(revocation),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.clients.is_empty() && self.revoked.is_empty()
    }
}

/// Returns the revocations that would apply to a sender, that of its name first.
fn revocations_of(sender: &Sender) -> impl Iterator<Item = Revocation> {
    [Revocation::Name(sender.principal)].into_iter().chain(sender.certificate.map(Revocation::Certificate))
}
