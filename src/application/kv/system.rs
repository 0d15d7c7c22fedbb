//! The layout of the system keys, which clients write and the authorizer reads.
//!
//! ```text
//!   rivven/lock/6/deploy/…              a queue: its kind, the length of its name, and the name
//!   rivven/group/billing/orders/…       a consumer group: its escaped name, and that of its topic
//!   rivven/program/00000000000004d2     the description of a session
//! ```

use crate::application::access::Grant;
use crate::base::id::LogIndex;

/// Key prefix of locks, elections, semaphores, barriers and services. Do not use it for application keys.
pub const SYSTEM_PREFIX: &str = "rivven/";
/// Kinds of keys that belong to a lock, an election, a semaphore, a barrier or a service.
const QUEUE_KINDS: [&str; 6] = ["lock", "election", "semaphore", "barrier", "opened", "service"];
/// Kinds of keys that belong to a consumer group.
pub(super) const GROUP_KINDS: [&str; 2] = ["group", "position"];
/// Prefix of the descriptions of all sessions.
pub(super) const DESCRIPTIONS_PREFIX: &str = "rivven/program/";

/// Returns the prefix of the keys of a queue.
pub(crate) fn queue_prefix(kind: &str, name: &str) -> String {
    format!("{SYSTEM_PREFIX}{kind}/{}/{name}/", name.len())
}

/// Returns the name of the queue to which a key belongs, and the length of that queue's prefix.
pub(crate) fn queue_of(key: &[u8]) -> Option<(&[u8], usize)> {
    let mut parts = key.strip_prefix(SYSTEM_PREFIX.as_bytes())?.splitn(3, |byte| *byte == b'/');
    let kind = str::from_utf8(parts.next()?).ok()?;
    let name_length: usize = str::from_utf8(parts.next()?).ok()?.parse().ok()?;
    let rest = parts.next()?;
    let name = rest.get(..name_length)?;
    let is_queue = QUEUE_KINDS.contains(&kind) && rest.get(name.len()) == Some(&b'/');
    let name_offset = key.len() - rest.len();
    let prefix_length = name_offset + name.len() + "/".len();
    is_queue.then_some((name, prefix_length))
}

/// Escapes the name of a group or a topic. One name begins with another exactly if the same holds for the results.
pub(crate) fn escape(name: &str) -> String {
    name.replace('%', "%25").replace('/', "%2F")
}

pub(crate) fn unescape(name: &str) -> String {
    name.replace("%2F", "/").replace("%25", "%")
}

/// Returns the prefix of one kind of keys of all groups that a grant matches.
pub(crate) fn groups_prefix(kind: &str, grant: &Grant) -> String {
    let terminator = if grant.is_exact { "/" } else { "" };
    format!("{SYSTEM_PREFIX}{kind}/{}{terminator}", escape(&grant.prefix))
}

/// Returns the name of the group to which a key belongs.
pub(super) fn group_of(key: &[u8]) -> Option<String> {
    let mut parts = str::from_utf8(key).ok()?.strip_prefix(SYSTEM_PREFIX)?.split('/');
    let kind = parts.next()?;
    if !GROUP_KINDS.contains(&kind) {
        return None;
    }
    parts.next().map(unescape)
}

/// Returns the key that holds the description of a session.
pub(crate) fn description(session: LogIndex) -> String {
    format!("{DESCRIPTIONS_PREFIX}{:016x}", session.value())
}
