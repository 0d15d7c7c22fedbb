//! The permissions that the commands and queries of the key-value store need.
//!
//! A grant for keys does not reach the system keys, unless its own prefix is among them. Those of a lock or a consumer
//! group need a grant for its name. A range must lie within one grant, so that no answer is silently incomplete.

use bytes::Bytes;

use super::command::ReceivedCommand;
use super::range::Range;
use super::system::{self, SYSTEM_PREFIX};
use super::transaction::{Operation, Query, Transaction};
use crate::application::access::{Access, Authorizer, Denial, Permissions, Resource, quoted};
use crate::base::codec;

pub(super) fn authorizer() -> Authorizer {
    Authorizer::new(command, query)
}

fn command(permissions: &Permissions<'_>, command: &[u8]) -> Result<(), Denial> {
    if let Some(transaction) = Transaction::decode(command) {
        return self::transaction(permissions, &transaction.map_err(|_| malformed())?);
    }
    match codec::decode_borrowed(command).map_err(|_| malformed())? {
        ReceivedCommand::Get { key } => self::key(permissions, Access::Read, key),
        ReceivedCommand::Put { key, .. } | ReceivedCommand::CompareAndSet { key, .. } => {
            self::key(permissions, Access::Write, key)
        }
    }
}

/// Checks both branches, so that the verdict does not depend on the state.
fn transaction(permissions: &Permissions<'_>, transaction: &Transaction) -> Result<(), Denial> {
    transaction.conditions.iter().try_for_each(|(name, _)| key(permissions, Access::Read, name))?;
    transaction.then.iter().chain(&transaction.otherwise).try_for_each(|operation| match operation {
        Operation::Put { key: name, .. } => key(permissions, Access::Write, name),
        Operation::Delete(keys) => range(permissions, Access::Write, keys),
        Operation::Scan(scan) => range(permissions, Access::Read, &scan.range),
    })
}

fn query(permissions: &Permissions<'_>, query: &[u8]) -> Result<(), Denial> {
    let Some(decoded) = Query::decode(query) else { return key(permissions, Access::Read, query) };
    let keys = match decoded.map_err(|_| malformed())? {
        Query::Scan(scan) => scan.range,
        Query::Count(keys) | Query::Watch { range: keys, .. } => keys,
        Query::Version(name) => Range::key(name),
        Query::Held { .. } => {
            return Err(Denial::new("a restricted client may not list the keys of sessions"));
        }
    };
    // Clients of all releases read the empty key to learn the current index.
    if keys == Range::key("") { Ok(()) } else { range(permissions, Access::Read, &keys) }
}

fn key(permissions: &Permissions<'_>, access: Access, key: &[u8]) -> Result<(), Denial> {
    if key.starts_with(SYSTEM_PREFIX.as_bytes()) {
        return system_range(permissions, access, &Range::key(Bytes::copy_from_slice(key)));
    }
    permissions.require_name(access, Resource::Key, key)
}

fn range(permissions: &Permissions<'_>, access: Access, keys: &Range) -> Result<(), Denial> {
    if keys.start().starts_with(SYSTEM_PREFIX.as_bytes()) {
        return system_range(permissions, access, keys);
    }
    if keys.is_single() {
        return key(permissions, access, keys.start());
    }
    if permissions.prefixes(access, Resource::Key).any(|prefix| keys.is_within(prefix.as_bytes())) {
        return Ok(());
    }
    if *keys == Range::all() {
        return Err(permissions.missing_permission(access, "all keys, so name a prefix"));
    }
    key(permissions, access, keys.start())?;
    Err(permissions
        .missing_permission(access, format_args!("the whole range from key {}", quoted(keys.start()))))
}

fn system_range(permissions: &Permissions<'_>, access: Access, keys: &Range) -> Result<(), Denial> {
    let is_within = |prefix: &str| keys.is_within(prefix.as_bytes());
    let mut prefixes = permissions.prefixes(access, Resource::Key);
    if prefixes.any(|prefix| prefix.starts_with(SYSTEM_PREFIX) && is_within(prefix)) {
        return Ok(());
    }
    if keys.is_single() && permissions.names(access, Resource::Key).any(|name| keys.start() == name) {
        return Ok(());
    }
    if let Some((name, length)) = system::queue_of(keys.start())
        && keys.is_within(&keys.start()[..length])
    {
        return permissions.require_name(access, Resource::Lock, name);
    }
    let is_of_group = |grant| system::GROUP_KINDS.iter().any(|kind| is_within(&system::groups(kind, grant)));
    let is_description = match access {
        Access::Read => is_within(system::DESCRIPTIONS),
        Access::Write => permissions.session.is_some_and(|own| is_within(&system::description(own))),
    };
    let has_locks = permissions.granted(access, Resource::Lock).next().is_some();
    if permissions.granted(access, Resource::Group).any(is_of_group) || (is_description && has_locks) {
        return Ok(());
    }
    Err(match system::group_of(keys.start()) {
        Some(group) if !group.is_empty() => {
            permissions.missing_permission(access, format_args!("group {}", quoted(group.as_bytes())))
        }
        Some(_) => permissions.missing_permission(access, "all groups"),
        None => permissions
            .missing_permission(access, format_args!("the system keys from {}", quoted(keys.start()))),
    })
}

/// Another version of the store might decode the request, so it is not passed on.
fn malformed() -> Denial {
    Denial::new("the key-value store cannot decode the request, so it cannot check its permissions")
}

#[cfg(test)]
mod tests;
