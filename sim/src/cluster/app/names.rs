//! The names of clients, keys and topics that programs use and checkers recognize.

use rivven_cluster::access::{Access, Grant, Resource};
use rivven_cluster::kv::SYSTEM_PREFIX;

use super::ledger::LEDGER;

/// Name of the client of the other programs, which is restricted to all that they need.
pub(crate) const PROGRAMS: &str = "programs";

/// A name that stands for every topic.
pub(crate) const TOPIC: &str = "topic";

/// The keys that tenants use, each with the resource to which it belongs.
pub(crate) const KEYS: [(&str, Resource, &str); 7] = [
    ("t/a/0", Resource::Key, "t/a/0"),
    ("t/a/1", Resource::Key, "t/a/1"),
    ("t/b/0", Resource::Key, "t/b/0"),
    ("rivven/barrier/4/t/a//0", Resource::Lock, "t/a/"),
    ("rivven/barrier/4/t/b//0", Resource::Lock, "t/b/"),
    ("rivven/position/t%2Fa%2F/x/0", Resource::Group, "t/a/"),
    ("rivven/position/t%2Fb%2F/x/0", Resource::Group, "t/b/"),
];

/// Name of the lock, the election, the semaphore and the service.
pub(crate) const RECIPE: &str = "work";

/// Name of the topic that is created first.
pub(crate) const FIRST_TOPIC: &str = "topic-0";

/// Returns the grants that the other programs need.
pub(crate) fn grants_of_programs() -> Vec<Grant> {
    let mut grants = Grant::all(Access::Write, "");
    grants.retain(|grant| grant.resource != Resource::Custom);
    grants.extend([
        Grant::new(Access::Write, Resource::Custom, LEDGER),
        Grant::new(Access::Write, Resource::Key, format!("{SYSTEM_PREFIX}note")),
        Grant::new(Access::Read, Resource::Key, SYSTEM_PREFIX),
    ]);
    grants
}
