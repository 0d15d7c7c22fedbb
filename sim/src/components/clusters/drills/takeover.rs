//! Detects a takeover: a later generation has the address or the ID of a member of production that is not running.
//!
//! It inspects the hosts directly, so it does not depend on what the nodes believe.

use std::time::Duration;

use rivven_cluster::directory::Directory;
use rivven_cluster::id::NodeId;
use rivven_cluster::node::Lineage;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::Instant;

use crate::components::clusters::fleet::Fleet;
use crate::components::clusters::host::{Link, address};

/// Time after which production, while it has a leader, must know that a generation beside a running member is a copy.
const COEXISTENCE_MIN: Duration = Duration::from_secs(3);

/// A test system that is a later generation of production.
struct TestSystem {
    lineage: Lineage,
    /// Whether `recover` has made it, so that its nodes claim the identities of members.
    is_recovered: bool,
    /// For each member, how long production has seen this system while the member ran.
    ///
    /// An interruption resets the time, unless it has reached [`COEXISTENCE_MIN`].
    coexistence: SortedMap<NodeId, Duration>,
}

#[derive(Default)]
pub(super) struct TakeoverModel {
    test_systems: Vec<TestSystem>,
    /// The directory of the last leader. For a moment after a move, it still lists the former address.
    directory: Directory,
    observed_at: Instant,
    /// Whether there was a takeover since the operator last repaired production.
    pub(super) has_takeover: bool,
}

impl TakeoverModel {
    pub(super) fn add_test_system(&mut self, lineage: Lineage, is_recovered: bool) {
        self.test_systems.push(TestSystem { lineage, is_recovered, coexistence: SortedMap::new() });
    }

    /// Forgets the coexistence times of all members but one. Below feature level 7, production keeps them only in memory.
    pub(super) fn reset_coexistence_except(&mut self, member: NodeId) {
        for system in &mut self.test_systems {
            system.coexistence.retain(|node, _| *node == member);
        }
    }

    /// Returns whether a recovered copy of this member runs, which production knows as a copy.
    pub(super) fn has_recognized_copy_of(&self, fleet: &Fleet, member: NodeId) -> bool {
        self.test_systems
            .iter()
            .any(|system| system.is_recognized_copy_of(member) && system.claims_identity_of(fleet, member))
    }

    /// Returns whether a test system has the identity of this member, whatever production knows of it.
    pub(super) fn has_copy_of(&self, fleet: &Fleet, member: NodeId) -> bool {
        self.test_systems.iter().any(|system| system.claims_identity_of(fleet, member))
    }

    /// Updates the coexistence times, and detects a takeover. `member_hosts` has the host of each member of production.
    pub(super) fn observe(
        &mut self,
        fleet: &Fleet,
        production_lineage: Lineage,
        member_hosts: &SortedMap<NodeId, u64>,
    ) {
        let elapsed = fleet.processes.now.saturating_since(self.observed_at);
        self.observed_at = fleet.processes.now;
        let production_hosts = fleet.hosts_with_lineage(production_lineage);
        let leader_host = fleet.processes.leaders().into_iter().find(|host| production_hosts.contains(host));
        if let Some(leader_host) = leader_host {
            self.directory.clone_from(fleet.node(leader_host).cluster_state().directory());
        }
        for system in
            self.test_systems.iter_mut().filter(|system| system.lineage.continues(&production_lineage))
        {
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
                let has_member_address =
                    |host: &u64| host == member_host || Some(&address(*host)) == listed_address;
                let occupies_member_place =
                    system_hosts.iter().any(has_member_address) || system.claims_identity_of(fleet, *member);
                if occupies_member_place && !is_member_available && !system.is_recognized_copy_of(*member) {
                    self.has_takeover = true;
                }
            }
        }
    }
}

impl TestSystem {
    fn claims_identity_of(&self, fleet: &Fleet, member: NodeId) -> bool {
        self.is_recovered
            && fleet.hosts_with_lineage(self.lineage).into_iter().any(|host| fleet.node(host).id() == member)
    }

    fn is_recognized_copy_of(&self, member: NodeId) -> bool {
        self.coexistence.get(&member).is_some_and(|coexistence| *coexistence >= COEXISTENCE_MIN)
    }
}

/// Returns whether a node is connected to one of these hosts. No node accepts a connection with its own ID.
fn is_connected_to_any(fleet: &Fleet, host: u64, peer_hosts: &[u64]) -> bool {
    let is_reached = |peer_host: &u64| fleet.links[&host].values().any(|link| *link == Link::Up(*peer_host));
    peer_hosts
        .iter()
        .any(|peer_host| fleet.node(*peer_host).id() != fleet.node(host).id() && is_reached(peer_host))
}
