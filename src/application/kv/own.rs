//! Marks the commands and queries for an application's state machine that runs beside the store.

use bytes::Bytes;

/// First byte of a command for the user's state machine. No command of the store begins with it.
pub(super) const OWN_COMMAND_PREFIX: u8 = 0xfe;

/// Prefix of a query for the user's state machine. Any other query is for the store.
///
/// The keys of that state machine have the same prefix. If it does not report keys, the prefix is its only one.
pub(super) const OWN_QUERY_PREFIX: &[u8; 16] = b"\x00\xf1own query\x8d\x1b\x66\xa4\xf0";

/// Adds the prefix that makes [`WithMap`](super::WithMap) route a command to your state machine.
#[must_use]
pub fn own_command(command: &[u8]) -> Bytes {
    with_prefix(&[OWN_COMMAND_PREFIX], command)
}

/// Adds the prefix that makes [`WithMap`](super::WithMap) route a query to your state machine.
#[must_use]
pub fn own_query(query: &[u8]) -> Bytes {
    with_prefix(OWN_QUERY_PREFIX, query)
}

fn with_prefix(prefix: &[u8], bytes: &[u8]) -> Bytes {
    [prefix, bytes].concat().into()
}

/// Strips the prefix of [`own_command`], or returns `None` if it is missing.
pub(crate) fn strip_own_command(command: &[u8]) -> Option<&[u8]> {
    command.strip_prefix(&[OWN_COMMAND_PREFIX])
}

/// Strips the prefix of [`own_query`], or returns `None` if it is missing.
pub(crate) fn strip_own_query(query: &[u8]) -> Option<&[u8]> {
    query.strip_prefix(OWN_QUERY_PREFIX)
}
