//! (Ours) A model of the access policy, and of the permissions that the requests of tenants need.
//!
//! It shares no logic with the library: a request needs the permission for each of a few known keys that it touches.

use std::collections::BTreeSet;

use rivven_cluster::access::{Access, Change, Grant, Principal, Resource, Revocation, Sender};
use rivven_cluster::kv::{Command, Operation, Query, Range, Transaction};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::wire::codec;

use crate::cluster::app::names::TENANT_KEYS;

/// A permission that a request needs: the kind of access, and the kind and the name of the resource.
pub(super) type Permission = (Access, Resource, &'static str);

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
            Change::Restrict(client, grants) => _ = self.grants.insert(client, grants),
            Change::Revoke(revocation) => _ = self.revoked.insert(revocation),
            Change::Withdraw(client, grants) => {
                if let Some(client_grants) = self.grants.get_mut(&client) {
                    client_grants.retain(|grant| !grants.contains(grant));
                }
            }
            // The other changes only add permissions.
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
            Change::Unrestrict(client) => _ = self.grants.remove(client),
            Change::Reinstate(revocation) => _ = self.revoked.remove(revocation),
            Change::Revoke(_) | _ => {}
        }
    }

    pub(super) fn restricts(&self, client: &Principal) -> bool {
        self.grants.contains_key(client)
    }

    /// Returns whether a client is revoked, or lacks one of these grants.
    pub(super) fn denies_any_of(&self, client: &Principal, required_grants: &[Grant]) -> bool {
        self.revoked.contains(&Revocation::Name(*client))
            || self.grants.get(client).is_some_and(|client_grants| {
                required_grants.iter().any(|grant| !client_grants.contains(grant))
            })
    }

    /// Returns why a sender may not make a request with these needs.
    pub(super) fn denial_reason(&self, sender: &Sender, permissions: &[Permission]) -> Option<String> {
        let revocations =
            [Some(Revocation::Name(sender.principal)), sender.certificate.map(Revocation::Certificate)];
        if let Some(revocation) =
            revocations.into_iter().flatten().find(|candidate| self.revoked.contains(candidate))
        {
            return Some(format!("{revocation} is revoked"));
        }
        let grants = self.grants.get(&sender.principal)?;
        let is_granted = |permission: &Permission| grants.iter().any(|grant| allows(grant, permission));
        let missing = permissions.iter().find(|permission| !is_granted(permission))?;
        Some(format!("{} lacks {missing:?}", sender.principal))
    }
}

/// Checks whether a grant includes a permission.
fn allows(grant: &Grant, permission: &Permission) -> bool {
    let (access, resource, name) = *permission;
    let covers_access = grant.access == Access::Write || access == Access::Read;
    let covers_resource =
        grant.resource == resource || (grant.resource == Resource::Topic && resource == Resource::Produce);
    let covers_name = if grant.is_exact { name == grant.prefix } else { name.starts_with(&grant.prefix) };
    // Locks and groups are stored in system keys.
    let is_for_system_keys = grant.resource == Resource::Key
        && !grant.is_exact
        && grant.prefix == rivven_cluster::kv::SYSTEM_PREFIX;
    let covers_by_system_keys = is_for_system_keys && matches!(resource, Resource::Lock | Resource::Group);
    covers_access && ((covers_resource && covers_name) || covers_by_system_keys)
}

/// Returns a permission for each known key in a range.
fn permissions_for_range(access: Access, range: &Range) -> impl Iterator<Item = Permission> {
    // Only a range that begins among the system keys includes them. The empty key and `r` sort before their prefix.
    let includes_system_keys = !range.contains(b"") && !range.contains(b"r");
    let keys = TENANT_KEYS.iter().filter(move |tenant_key| {
        range.contains(tenant_key.key.as_bytes())
            && (includes_system_keys || tenant_key.resource == Resource::Key)
    });
    keys.map(move |tenant_key| (access, tenant_key.resource, tenant_key.resource_name))
}

/// Returns the permissions that a command of the key-value store needs.
pub(super) fn permissions_for_command(command: &[u8]) -> Vec<Permission> {
    let mut ranges = Vec::new();
    match codec::decode(command) {
        Ok(Command::Get { key }) => ranges.push((Access::Read, Range::key(key))),
        Ok(Command::Put { key, .. } | Command::CompareAndSet { key, .. }) => {
            ranges.push((Access::Write, Range::key(key)))
        }
        Err(_) => {
            // A transaction follows a tag of one byte. Anything else counts as an empty transaction, which needs nothing.
            let Transaction { conditions, then, otherwise } =
                codec::decode(command.get(1..).unwrap_or_default()).unwrap_or_default();
            ranges.extend(conditions.into_iter().map(|(key, _)| (Access::Read, Range::key(key))));
            ranges.extend(then.into_iter().chain(otherwise).filter_map(|operation| match operation {
                Operation::Put { key, .. } => Some((Access::Write, Range::key(key))),
                Operation::Delete(range) => Some((Access::Write, range)),
                Operation::Scan(scan) => Some((Access::Read, scan.range)),
                _ => None,
            }));
        }
    }
    ranges.iter().flat_map(|(access, range)| permissions_for_range(*access, range)).collect()
}

/// Returns the permissions that a query of the key-value store needs.
pub(super) fn permissions_for_query(query: &[u8]) -> Vec<Permission> {
    /// Length of the prefix that distinguishes a structured query from a plain key.
    const QUERY_PREFIX_BYTES: usize = 16;
    let range = match query.get(QUERY_PREFIX_BYTES..) {
        Some(body) if rivven_cluster::kv::looks_like_a_query(query) => match codec::decode(body) {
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
