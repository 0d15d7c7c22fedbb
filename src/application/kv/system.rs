//! The layout of the system keys, which clients write and the authorizer reads.
//!
//! ```text
//!   rivven/lock/6/deploy/…              rivven/KIND/NAME_LENGTH/NAME/…   a key in a queue
//!   rivven/group/billing/orders/…       rivven/KIND/GROUP/TOPIC/…        a key of a consumer group, with escaped names
//!   rivven/program/00000000000004d2     rivven/program/SESSION           the description of a session
//! ```
//!
//! A *queue* has the keys of the clients that hold or wait for one lock, election, semaphore or barrier, or that provide
//! one service. A *description* is a text with which a client tells operators which program holds its locks.

use crate::application::access::Grant;
use crate::base::id::LogIndex;

/// Key prefix of locks, elections, semaphores, barriers and services. Do not use it for application keys.
pub const SYSTEM_PREFIX: &str = "rivven/";
/// The values of `KIND` for queues. `opened` is for the key that records which waiters a barrier has let through.
const QUEUE_KINDS: [&str; 6] = ["lock", "election", "semaphore", "barrier", "opened", "service"];
/// The values of `KIND` for consumer groups: `group` for their members, and `position` for their committed offsets.
pub(super) const GROUP_KEY_KINDS: [&str; 2] = ["group", "position"];
/// Prefix of the descriptions of all sessions.
pub(super) const DESCRIPTIONS_PREFIX: &str = "rivven/program/";

/// Returns the prefix of the keys of a queue.
pub(crate) fn queue_prefix(kind: &str, name: &str) -> String {
    format!("{SYSTEM_PREFIX}{kind}/{}/{name}/", name.len())
}

/// Parses a key in a queue. Returns the name of the queue, and the length of the [`queue_prefix`] that begins the key.
pub(crate) fn parse_queue_key(key: &[u8]) -> Option<(&[u8], usize)> {
    // The name can contain slashes, so split off only the two fields before it.
    let mut fields = key.strip_prefix(SYSTEM_PREFIX.as_bytes())?.splitn(3, |byte| *byte == b'/');
    let kind = str::from_utf8(fields.next()?).ok()?;
    let name_length_text = str::from_utf8(fields.next()?).ok()?;
    let name_length: usize = name_length_text.parse().ok()?;
    let (name, after_name) = fields.next()?.split_at_checked(name_length)?;
    let is_queue = QUEUE_KINDS.contains(&kind) && after_name.starts_with(b"/");
    if !is_queue {
        return None;
    }
    let name_end = key.len() - after_name.len();
    Some((name, name_end + "/".len()))
}

/// Percent-encodes the slashes in the name of a group or a topic.
///
/// It preserves prefixes: `a` begins with `b` if and only if `escape(a)` begins with `escape(b)`.
pub(crate) fn escape(name: &str) -> String {
    name.replace('%', "%25").replace('/', "%2F")
}

pub(crate) fn unescape(name: &str) -> String {
    name.replace("%2F", "/").replace("%25", "%")
}

/// Returns the key prefix of all groups that `grant` matches. `kind` is one of [`GROUP_KEY_KINDS`].
pub(crate) fn granted_groups_prefix(kind: &str, grant: &Grant) -> String {
    // The slash after an exact name keeps longer names from matching.
    let terminator = if grant.is_exact { "/" } else { "" };
    format!("{SYSTEM_PREFIX}{kind}/{}{terminator}", escape(&grant.prefix))
}

/// Returns the name of the group to which a key belongs.
pub(super) fn group_of(key: &[u8]) -> Option<String> {
    let mut fields = str::from_utf8(key).ok()?.strip_prefix(SYSTEM_PREFIX)?.split('/');
    let kind = fields.next()?;
    if !GROUP_KEY_KINDS.contains(&kind) {
        return None;
    }
    fields.next().map(unescape)
}

/// Returns the key that holds the description of a session.
pub(crate) fn description_key(session: LogIndex) -> String {
    format!("{DESCRIPTIONS_PREFIX}{:016x}", session.value())
}
