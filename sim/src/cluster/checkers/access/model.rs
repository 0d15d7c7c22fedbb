//! (Ours) A model of the access policy, and of the permissions that the requests of tenants need.
//!
//! It shares no logic with the library. A *tenant* is a client that the policy may restrict, and its request needs a permission for
//! each of the [`TENANT_KEYS`] that it touches.

use core::iter;
use std::collections::BTreeSet;

use rivven_cluster::access::{Access, Change, Grant, Principal, Resource, Revocation, Sender};
use rivven_cluster::kv::{Command, Operation, Query, Range, SYSTEM_PREFIX, Transaction, looks_like_a_query};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::wire::codec;

use crate::cluster::app::names::TENANT_KEYS;

/// A permission that a request needs.
#[derive(Clone, Copy, Debug)]
pub(super) struct Permission {
    pub(super) access: Access,
    pub(super) resource: Resource,
    pub(super) resource_name: &'static str,
}

/// The restrictions and revocations at one position of the log.
#[derive(Clone, Debug, Default)]
pub(super) struct PolicyModel {
    /// The grants of each restricted client. A client without an entry is unrestricted.
    grants: SortedMap<Principal, Vec<Grant>>,
    revoked: BTreeSet<Revocation>,
}

impl PolicyModel {
    pub(super) fn apply(&mut self, change: &Change) {
        match change.clone() {
            Change::Restrict(client, grants) => {
                self.grants.insert(client, grants);
            }
            Change::Revoke(revocation) => {
                self.revoked.insert(revocation);
            }
            Change::Withdraw(client, withdrawn_grants) => {
                if let Some(client_grants) = self.grants.get_mut(&client) {
                    client_grants.retain(|grant| !withdrawn_grants.contains(grant));
                }
            }
            // The other changes only add permissions. The wildcard is needed because `Change` is non-exhaustive.
            Change::Unrestrict(_) | Change::Reinstate(_) | _ => self.apply_permissively(change),
        }
    }

    /// Applies the permissions that a change adds, and none that it removes. This is for a change that may or may not be in effect.
    pub(super) fn apply_permissively(&mut self, change: &Change) {
        match change {
            Change::Restrict(client, grants) | Change::Grant(client, grants) => {
                if let Some(client_grants) = self.grants.get_mut(client) {
                    client_grants.extend(grants.iter().cloned());
                }
            }
            Change::Unrestrict(client) => {
                self.grants.remove(client);
            }
            Change::Reinstate(revocation) => {
                self.revoked.remove(revocation);
            }
            // The other changes add no permission.
            Change::Revoke(_) | _ => {}
        }
    }

    /// Returns whether a client is limited to its grants.
    pub(super) fn is_restricted(&self, client: &Principal) -> bool {
        self.grants.contains_key(client)
    }

    /// Returns whether a client is revoked, or lacks one of these grants.
    pub(super) fn denies_any_of(&self, client: &Principal, required_grants: &[Grant]) -> bool {
        if self.revoked.contains(&Revocation::Name(*client)) {
            return true;
        }
        let Some(client_grants) = self.grants.get(client) else { return false };
        required_grants.iter().any(|grant| !client_grants.contains(grant))
    }

    /// Returns why a sender may not make a request that needs these permissions, or `None` if it may.
    pub(super) fn denial_reason(&self, sender: &Sender, permissions: &[Permission]) -> Option<String> {
        let mut possible_revocations = iter::once(Revocation::Name(sender.principal))
            .chain(sender.certificate.map(Revocation::Certificate));
        if let Some(revocation) = possible_revocations.find(|revocation| self.revoked.contains(revocation)) {
            return Some(format!("{revocation} is revoked"));
        }
        // An unrestricted client has no entry, and may do everything.
        let grants = self.grants.get(&sender.principal)?;
        for permission in permissions {
            if !grants.iter().any(|grant| allows(grant, permission)) {
                let missing = (permission.access, permission.resource, permission.resource_name);
                return Some(format!("{} lacks {missing:?}", sender.principal));
            }
        }
        None
    }
}

/// Checks whether a grant includes a permission.
fn allows(grant: &Grant, permission: &Permission) -> bool {
    let Permission { access, resource, resource_name } = *permission;
    // Write access includes read access, and a grant for a topic includes producing to it.
    let covers_access = grant.access == Access::Write || access == Access::Read;
    let covers_resource =
        grant.resource == resource || (grant.resource == Resource::Topic && resource == Resource::Produce);
    let covers_name =
        if grant.is_exact { resource_name == grant.prefix } else { resource_name.starts_with(&grant.prefix) };
    // Locks and groups are stored in system keys, so a grant for all of those keys covers them.
    let is_for_all_system_keys =
        grant.resource == Resource::Key && !grant.is_exact && grant.prefix == SYSTEM_PREFIX;
    let covers_by_system_keys =
        is_for_all_system_keys && matches!(resource, Resource::Lock | Resource::Group);
    covers_access && ((covers_resource && covers_name) || covers_by_system_keys)
}

/// Returns a permission for each of the [`TENANT_KEYS`] in a range.
fn permissions_for_range(access: Access, range: &Range) -> impl Iterator<Item = Permission> {
    // A range skips the system keys if it begins before their prefix, `rivven/`. This probes for such a range with two keys that
    // sort before the prefix.
    let skips_system_keys = range.contains(b"") || range.contains(b"r");
    let touched_keys = TENANT_KEYS.iter().filter(move |tenant_key| {
        // All resources other than plain keys are stored in system keys.
        let is_system_key = tenant_key.resource != Resource::Key;
        let is_skipped = is_system_key && skips_system_keys;
        range.contains(tenant_key.key.as_bytes()) && !is_skipped
    });
    touched_keys.map(move |tenant_key| Permission {
        access,
        resource: tenant_key.resource,
        resource_name: tenant_key.resource_name,
    })
}

/// Returns the permissions that a command of the key-value store needs.
pub(super) fn permissions_for_command(command: &[u8]) -> Vec<Permission> {
    match codec::decode(command) {
        Ok(Command::Get { key }) => permissions_for_range(Access::Read, &Range::key(key)).collect(),
        Ok(Command::Put { key, .. } | Command::CompareAndSet { key, .. }) => {
            permissions_for_range(Access::Write, &Range::key(key)).collect()
        }
        Err(_) => {
            // A transaction follows a tag of one byte. Any other command needs no permission.
            let Some((_tag, body)) = command.split_first() else { return Vec::new() };
            let Ok(transaction) = codec::decode(body) else { return Vec::new() };
            permissions_for_transaction(transaction)
        }
    }
}

/// Returns the permissions for the conditions of a transaction, and for the operations of both its branches.
fn permissions_for_transaction(transaction: Transaction) -> Vec<Permission> {
    let Transaction { conditions, then, otherwise } = transaction;
    let mut permissions = Vec::new();
    for (key, _) in conditions {
        permissions.extend(permissions_for_range(Access::Read, &Range::key(key)));
    }
    for operation in then.into_iter().chain(otherwise) {
        let (access, range) = match operation {
            Operation::Put { key, .. } => (Access::Write, Range::key(key)),
            Operation::Delete(range) => (Access::Write, range),
            Operation::Scan(scan) => (Access::Read, scan.range),
            _ => continue,
        };
        permissions.extend(permissions_for_range(access, &range));
    }
    permissions
}

/// Returns the permissions that a query of the key-value store needs.
pub(super) fn permissions_for_query(query: &[u8]) -> Vec<Permission> {
    /// Length of the prefix that distinguishes a structured query from a plain key.
    const QUERY_PREFIX_BYTES: usize = 16;
    let range = match query.get(QUERY_PREFIX_BYTES..) {
        Some(body) if looks_like_a_query(query) => match codec::decode(body) {
            Ok(Query::Scan(scan)) => scan.range,
            Ok(Query::Count(range) | Query::Watch { range, .. }) => range,
            Ok(Query::Version(key)) => Range::key(key),
            Ok(_) | Err(_) => return Vec::new(),
        },
        // Any other query is a plain key.
        Some(_) | None => Range::key(query.to_vec()),
    };
    permissions_for_range(Access::Read, &range).collect()
}
