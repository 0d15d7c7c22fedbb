//! Detects a *takeover*: a test system has the address or the ID of a stopped member of the production cluster.
//!
//! A *test system* is made from a backup of production, so it is a later generation of the same cluster. After a takeover, the
//! other members must take it for their successor, and halt. The exception is a system that has coexisted with the running
//! member for long enough to be *recognized* as a mere copy.
//!
//! The model inspects the hosts directly, so it does not depend on what the nodes believe.

use std::time::Duration;

use rivven_cluster::directory::Directory;
use rivven_cluster::id::NodeId;
use rivven_cluster::node::Lineage;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::Instant;

use crate::components::clusters::fleet::Fleet;
use crate::components::clusters::host::{HostNumber, host_address};

/// Time for which a test system must run beside a member until production recognizes it as a copy.
const COEXISTENCE_MIN: Duration = Duration::from_secs(3);

/// A cluster that was made from a backup of production.
struct TestSystem {
    /// Its cluster ID and generation.
    lineage: Lineage,
    /// Whether its node has the ID of the member that it was copied from. `recover` keeps the ID, and `restore` does not.
    keeps_member_id: bool,
    /// For each member, how long production has seen this system while the member ran.
    ///
    /// An interruption resets the time, unless it has reached [`COEXISTENCE_MIN`].
    coexistence: SortedMap<NodeId, Duration>,
}

#[derive(Default)]
pub(super) struct TakeoverModel {
    test_systems: Vec<TestSystem>,
    /// The member directory of the last leader. Shortly after a member has moved, it still lists the former address.
    directory: Directory,
    /// Time of the last call of [`observe`](Self::observe).
    observed_at: Instant,
    /// Whether there was a takeover since the operator last repaired production.
    pub(super) has_seen_takeover: bool,
}

impl TakeoverModel {
    pub(super) fn add_test_system(&mut self, lineage: Lineage, keeps_member_id: bool) {
        self.test_systems.push(TestSystem { lineage, keeps_member_id, coexistence: SortedMap::new() });
    }

    /// Resets the coexistence times of all members except `member`.
    pub(super) fn reset_coexistence_except(&mut self, member: NodeId) {
        for system in &mut self.test_systems {
            system.coexistence.retain(|id, _| *id == member);
        }
    }

    /// Returns whether a test system claims this member's identity, and production has recognized it as a copy.
    pub(super) fn has_recognized_copy_of(&self, fleet: &Fleet, member: NodeId) -> bool {
        self.test_systems
            .iter()
            .any(|system| system.is_recognized_copy_of(member) && system.claims_identity_of(fleet, member))
    }

    /// Returns whether a test system claims this member's identity, whether or not production has recognized it.
    pub(super) fn has_copy_of(&self, fleet: &Fleet, member: NodeId) -> bool {
        self.test_systems.iter().any(|system| system.claims_identity_of(fleet, member))
    }

    /// Updates the coexistence times, and detects a takeover.
    pub(super) fn observe(
        &mut self,
        fleet: &Fleet,
        production_lineage: Lineage,
        member_hosts: &SortedMap<NodeId, HostNumber>,
    ) {
        let elapsed = fleet.processes.now.saturating_since(self.observed_at);
        self.observed_at = fleet.processes.now;
        let production_hosts = fleet.hosts_with_lineage(production_lineage);
        let leader_host = fleet.leader_hosts().into_iter().find(|host| production_hosts.contains(host));
        if let Some(leader_host) = leader_host {
            self.directory.clone_from(fleet.node(leader_host).cluster_state().directory());
        }
        for system in &mut self.test_systems {
            // Only the same cluster ID, in the same generation or a later one, can supersede production.
            let may_supersede_production = system.lineage.continues(&production_lineage);
            if !may_supersede_production {
                continue;
            }
            let system_hosts = fleet.hosts_with_lineage(system.lineage);
            let is_seen_by_production = leader_host.is_some()
                && system_hosts.iter().any(|host| is_connected_to_any(fleet, *host, &production_hosts));
            for (member, member_host) in member_hosts.iter() {
                // Across a network partition, no node can tell a member that runs from a lost one.
                let is_member_available =
                    production_hosts.contains(member_host) && fleet.isolated_hosts.is_empty();
                if !system.is_recognized_copy_of(*member) {
                    let coexistence = system.coexistence.entry(*member).or_default();
                    *coexistence = if is_member_available && is_seen_by_production {
                        *coexistence + elapsed
                    } else {
                        Duration::ZERO
                    };
                }
                let listed_address = self.directory.find(*member).map(|record| &record.address);
                // Each host has a fixed address.
                let has_member_address =
                    |host: &HostNumber| host == member_host || listed_address == Some(&host_address(*host));
                let occupies_member_place =
                    system_hosts.iter().any(has_member_address) || system.claims_identity_of(fleet, *member);
                if occupies_member_place && !is_member_available && !system.is_recognized_copy_of(*member) {
                    self.has_seen_takeover = true;
                }
            }
        }
    }
}

impl TestSystem {
    fn claims_identity_of(&self, fleet: &Fleet, member: NodeId) -> bool {
        self.keeps_member_id
            && fleet.hosts_with_lineage(self.lineage).into_iter().any(|host| fleet.node(host).id() == member)
    }

    fn is_recognized_copy_of(&self, member: NodeId) -> bool {
        self.coexistence.get(&member).is_some_and(|coexistence| *coexistence >= COEXISTENCE_MIN)
    }
}

/// Returns whether the node on `host` is connected to one of the peers. A peer with the same node ID rejects the connection.
fn is_connected_to_any(fleet: &Fleet, host: HostNumber, peer_hosts: &[HostNumber]) -> bool {
    peer_hosts.iter().any(|peer_host| {
        let has_other_id = fleet.node(*peer_host).id() != fleet.node(host).id();
        has_other_id && fleet.is_linked(host, *peer_host)
    })
}
