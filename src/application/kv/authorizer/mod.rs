//! The permissions that the commands and queries of the key-value store need.
//!
//! A grant for keys does not reach the system keys, unless its own prefix is among them. Those of a lock or a consumer
//! group need a grant for its name. A range must lie within one grant, so that no answer is silently incomplete.

use bytes::Bytes;

use super::command::BorrowedCommand;
use super::range::Range;
use super::system::{self, SYSTEM_PREFIX};
use super::transaction::{Operation, Query, Transaction};
use crate::application::access::{Access, Authorizer, Denial, Permissions, Resource, quoted};
use crate::base::codec;

pub(super) fn authorizer() -> Authorizer {
    Authorizer::new(check_command, check_query)
}

fn check_command(permissions: &Permissions<'_>, command: &[u8]) -> Result<(), Denial> {
    if let Some(transaction) = Transaction::decode(command) {
        return check_transaction(permissions, &transaction.map_err(|_| malformed_request_denial())?);
    }
    match codec::decode_borrowed(command).map_err(|_| malformed_request_denial())? {
        BorrowedCommand::Get { key } => check_key(permissions, Access::Read, key),
        BorrowedCommand::Put { key, .. } | BorrowedCommand::CompareAndSet { key, .. } => {
            check_key(permissions, Access::Write, key)
        }
    }
}

/// Checks both branches, so that the verdict does not depend on the state.
fn check_transaction(permissions: &Permissions<'_>, transaction: &Transaction) -> Result<(), Denial> {
    for (key, _) in &transaction.conditions {
        check_key(permissions, Access::Read, key)?;
    }
    for operation in transaction.then.iter().chain(&transaction.otherwise) {
        match operation {
            Operation::Put { key, .. } => check_key(permissions, Access::Write, key)?,
            Operation::Delete(range) => check_range(permissions, Access::Write, range)?,
            Operation::Scan(scan) => check_range(permissions, Access::Read, &scan.range)?,
        }
    }
    Ok(())
}

fn check_query(permissions: &Permissions<'_>, query: &[u8]) -> Result<(), Denial> {
    let Some(decoded) = Query::decode(query) else { return check_key(permissions, Access::Read, query) };
    let range = match decoded.map_err(|_| malformed_request_denial())? {
        Query::Scan(scan) => scan.range,
        Query::Count(range) | Query::Watch { range, .. } => range,
        Query::Version(key) => Range::key(key),
        Query::Held { .. } => {
            return Err(Denial::new("a restricted client may not list the keys of sessions"));
        }
    };
    // Clients of all releases read the empty key to learn the current index.
    if range == Range::key("") { Ok(()) } else { check_range(permissions, Access::Read, &range) }
}

fn check_key(permissions: &Permissions<'_>, access: Access, key: &[u8]) -> Result<(), Denial> {
    if key.starts_with(SYSTEM_PREFIX.as_bytes()) {
        return check_system_range(permissions, access, &Range::key(Bytes::copy_from_slice(key)));
    }
    permissions.require_name(access, Resource::Key, key)
}

fn check_range(permissions: &Permissions<'_>, access: Access, range: &Range) -> Result<(), Denial> {
    if range.start().starts_with(SYSTEM_PREFIX.as_bytes()) {
        return check_system_range(permissions, access, range);
    }
    if range.is_single_key() {
        return check_key(permissions, access, range.start());
    }
    if permissions.prefixes(access, Resource::Key).any(|prefix| range.is_within_prefix(prefix.as_bytes())) {
        return Ok(());
    }
    if *range == Range::all() {
        return Err(permissions.missing_permission(access, "all keys, so name a prefix"));
    }
    // The range is denied. Prefer the simpler reason that even its first key is.
    check_key(permissions, access, range.start())?;
    Err(permissions
        .missing_permission(access, format_args!("the whole range from key {}", quoted(range.start()))))
}

fn check_system_range(permissions: &Permissions<'_>, access: Access, range: &Range) -> Result<(), Denial> {
    let is_within = |prefix: &str| range.is_within_prefix(prefix.as_bytes());
    let mut prefixes = permissions.prefixes(access, Resource::Key);
    if prefixes.any(|prefix| prefix.starts_with(SYSTEM_PREFIX) && is_within(prefix)) {
        return Ok(());
    }
    if range.is_single_key()
        && permissions.names(access, Resource::Key).any(|granted_key| range.start() == granted_key)
    {
        return Ok(());
    }
    if let Some((lock_name, queue_prefix_length)) = system::queue_of(range.start())
        && range.is_within_prefix(&range.start()[..queue_prefix_length])
    {
        return permissions.require_name(access, Resource::Lock, lock_name);
    }
    let is_within_granted_group =
        |grant| system::GROUP_KINDS.iter().any(|kind| is_within(&system::groups_prefix(kind, grant)));
    let is_accessible_description = match access {
        Access::Read => is_within(system::DESCRIPTIONS_PREFIX),
        Access::Write => permissions.session.is_some_and(|session| is_within(&system::description(session))),
    };
    // The holders of locks describe their sessions, so a grant for any lock includes the descriptions.
    let has_lock_grant = permissions.matching_grants(access, Resource::Lock).next().is_some();
    if permissions.matching_grants(access, Resource::Group).any(is_within_granted_group)
        || (is_accessible_description && has_lock_grant)
    {
        return Ok(());
    }
    Err(match system::group_of(range.start()) {
        Some(group) if !group.is_empty() => {
            permissions.missing_permission(access, format_args!("group {}", quoted(group.as_bytes())))
        }
        Some(_) => permissions.missing_permission(access, "all groups"),
        None => permissions
            .missing_permission(access, format_args!("the system keys from {}", quoted(range.start()))),
    })
}

/// Another version of the store might decode the request, so it is not passed on.
fn malformed_request_denial() -> Denial {
    Denial::new("the key-value store cannot decode the request, so it cannot check its permissions")
}

#[cfg(test)]
mod tests;
