//! The permissions that the commands and queries of the key-value store need.
//!
//! A grant for keys covers system keys only if the grant itself begins with [`SYSTEM_PREFIX`]. Otherwise, the keys of a
//! lock or a consumer group need a grant for that lock or group. A range must lie within one grant, so that no answer
//! is silently incomplete.

use bytes::Bytes;

use super::command::BorrowedCommand;
use super::range::Range;
use super::system::{self, SYSTEM_PREFIX};
use super::transaction::{Operation, Query, Transaction};
use crate::application::access::{Access, Authorizer, Denial, Permissions, Resource, quote_name};
use crate::base::codec;

pub(super) fn authorizer() -> Authorizer {
    Authorizer::new(check_command, check_query)
}

fn check_command(permissions: &Permissions<'_>, command: &[u8]) -> Result<(), Denial> {
    if let Some(decoded) = Transaction::decode(command) {
        let transaction = decoded.map_err(|_| malformed_request_denial())?;
        return check_transaction(permissions, &transaction);
    }
    // Bytes that lack the prefix of a transaction are a command on a single key.
    match codec::decode_borrowed(command).map_err(|_| malformed_request_denial())? {
        BorrowedCommand::Get { key } => check_key(permissions, Access::Read, key),
        BorrowedCommand::Put { key, .. } | BorrowedCommand::CompareAndSet { key, .. } => {
            check_key(permissions, Access::Write, key)
        }
    }
}

/// Checks the conditions and both branches, so that the result does not depend on the state.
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
    let Some(decoded) = Query::decode(query) else {
        // Bytes that are not a `Query` are the key to read.
        return check_key(permissions, Access::Read, query);
    };
    let range = match decoded.map_err(|_| malformed_request_denial())? {
        Query::Scan(scan) => scan.range,
        Query::Count(range) | Query::Watch { range, .. } => range,
        Query::Version(key) => Range::key(key),
        Query::Held { .. } => {
            return Err(Denial::new("a restricted client may not list the keys of sessions"));
        }
    };
    // Every client may read the empty key, because clients of all releases do so to learn the current index.
    if range == Range::key("") {
        return Ok(());
    }
    check_range(permissions, Access::Read, &range)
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
    // The range is denied. If even its first key is, report that simpler reason.
    check_key(permissions, access, range.start())?;
    let target = format!("the whole range from key {}", quote_name(range.start()));
    Err(permissions.missing_permission(access, target))
}

/// Checks a range that starts at a system key. [`system`] describes the layout of these keys.
fn check_system_range(permissions: &Permissions<'_>, access: Access, range: &Range) -> Result<(), Denial> {
    let is_within = |prefix: &str| range.is_within_prefix(prefix.as_bytes());

    // A grant for keys applies only if it names system keys explicitly.
    let mut granted_prefixes = permissions.prefixes(access, Resource::Key);
    if granted_prefixes.any(|prefix| prefix.starts_with(SYSTEM_PREFIX) && is_within(prefix)) {
        return Ok(());
    }
    // These are the keys that have an exact grant.
    let mut granted_keys = permissions.names(access, Resource::Key);
    if range.is_single_key() && granted_keys.any(|granted_key| range.start() == granted_key) {
        return Ok(());
    }

    // The keys in the wait queue of a lock, an election or another recipe need a `Resource::Lock` grant for its name.
    if let Some((lock_name, queue_prefix_length)) = system::parse_queue_key(range.start())
        && range.is_within_prefix(&range.start()[..queue_prefix_length])
    {
        return permissions.require_name(access, Resource::Lock, lock_name);
    }

    // The keys of a consumer group need a grant for that group.
    for grant in permissions.matching_grants(access, Resource::Group) {
        if system::GROUP_KEY_KINDS.iter().any(|kind| is_within(&system::granted_groups_prefix(kind, grant))) {
            return Ok(());
        }
    }

    // The holder of a lock stores a description of its session under a system key. So a client with a grant for any lock
    // may read all descriptions, and write the description of its own session.
    let is_accessible_description = match access {
        Access::Read => is_within(system::DESCRIPTIONS_PREFIX),
        Access::Write => {
            permissions.session.is_some_and(|session| is_within(&system::description_key(session)))
        }
    };
    let has_lock_grant = permissions.matching_grants(access, Resource::Lock).next().is_some();
    if is_accessible_description && has_lock_grant {
        return Ok(());
    }

    Err(permissions.missing_permission(access, describe_system_range(range)))
}

/// Describes a range of system keys for a denial.
fn describe_system_range(range: &Range) -> String {
    match system::group_of(range.start()) {
        // The range starts before the name of any group.
        Some(group) if group.is_empty() => "all groups".to_owned(),
        Some(group) => format!("group {}", quote_name(group.as_bytes())),
        None => format!("the system keys from {}", quote_name(range.start())),
    }
}

/// A request that does not decode is denied: a node of another release might decode it, and apply it unchecked.
fn malformed_request_denial() -> Denial {
    Denial::new("the key-value store cannot decode the request, so it cannot check its permissions")
}

#[cfg(test)]
mod tests;
