//! The names of clients, keys and topics that the workloads use and the checkers recognize.
//!
//! The *programs* are the tasks of the ordinary workloads, which share one client name. *Tenants* are clients with names of
//! their own, which test access control.

use rivven_cluster::access::{Access, Grant, Resource};
use rivven_cluster::kv::SYSTEM_PREFIX;

use super::ledger::LEDGER_RESOURCE;

/// Client name of the programs, in a run that restricts them to [`grants_of_programs`].
pub(crate) const PROGRAMS_CLIENT_NAME: &str = "programs";

/// Placeholder for the name of a topic in a permission. Tenants have their grants for all topics or for none.
pub(crate) const ANY_TOPIC: &str = "topic";

/// The keys that tenants use, under the names `t/a/` and `t/b/`: plain keys, and the system keys in which the library stores
/// barriers and the positions of consumer groups.
pub(crate) const TENANT_KEYS: [TenantKey; 7] = [
    TenantKey { key: "t/a/0", resource: Resource::Key, resource_name: "t/a/0" },
    TenantKey { key: "t/a/1", resource: Resource::Key, resource_name: "t/a/1" },
    TenantKey { key: "t/b/0", resource: Resource::Key, resource_name: "t/b/0" },
    TenantKey { key: "rivven/barrier/4/t/a//0", resource: Resource::Lock, resource_name: "t/a/" },
    TenantKey { key: "rivven/barrier/4/t/b//0", resource: Resource::Lock, resource_name: "t/b/" },
    TenantKey { key: "rivven/position/t%2Fa%2F/x/0", resource: Resource::Group, resource_name: "t/a/" },
    TenantKey { key: "rivven/position/t%2Fb%2F/x/0", resource: Resource::Group, resource_name: "t/b/" },
];

/// Name that the coordination workload uses for each of its recipes: its lock, election, semaphore and service.
pub(crate) const RECIPE_NAME: &str = "work";

/// Name of the topic that is created first.
pub(crate) const FIRST_TOPIC: &str = "topic-0";

/// A key, with the kind and the name of the resource to which it belongs.
#[derive(Clone, Copy)]
pub(crate) struct TenantKey {
    pub(crate) key: &'static str,
    pub(crate) resource: Resource,
    pub(crate) resource_name: &'static str,
}

/// Returns the grants that the programs need.
pub(crate) fn grants_of_programs() -> Vec<Grant> {
    // The empty prefix matches every name.
    let mut grants = Grant::all(Access::Write, "");
    // Of the resources that applications define, the programs get only the ledger.
    grants.retain(|grant| grant.resource != Resource::Custom);
    grants.extend([
        Grant::new(Access::Write, Resource::Custom, LEDGER_RESOURCE),
        // The system key that some transactions write directly.
        Grant::new(Access::Write, Resource::Key, format!("{SYSTEM_PREFIX}note")),
        Grant::new(Access::Read, Resource::Key, SYSTEM_PREFIX),
    ]);
    grants
}
