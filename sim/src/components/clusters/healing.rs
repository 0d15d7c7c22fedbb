//! Heals the network, and checks the liveness rules. Mistakes in the nodes' configurations are not corrected.
//!
//! The *fleet* is all hosts. Their nodes may have formed several clusters, each with its own *lineage*: a cluster ID and a
//! generation.

use std::collections::BTreeSet;

use rivven_cluster::formation::VoterSet;
use rivven_cluster::node::{Rejection, Reply};

use super::fleet::Fleet;
use super::host::{HostNumber, host_address};
use super::marks::Mark;
use super::requests::is_revoked;

/// Number of times that the rules are checked before a violation counts.
const ATTEMPTS_MAX: usize = 20;
/// Time that the nodes get to reconnect before the first check.
const RECONNECT_MILLIS: u64 = 3000;
/// Time that a leader gets to commit a command.
const COMMIT_TIMEOUT_MILLIS: u64 = 2000;
/// Version of the state machine in a cluster that has recorded none.
const DEFAULT_VERSION: u16 = 1;

/// Ends network partitions and DNS faults. Panics unless the liveness rules hold soon afterwards.
pub(super) fn heal(fleet: &mut Fleet) {
    fleet.isolated_hosts.clear();
    fleet.reset_dns();
    fleet.run_for_millis(RECONNECT_MILLIS);
    let mut violation = None;
    for _ in 0..ATTEMPTS_MAX {
        violation = probe_leaders(fleet).or_else(|| find_member_violation(fleet));
        if violation.is_none() {
            break;
        }
    }
    assert_eq!(violation, None, "a healed fleet makes progress");
}

/// Proposes a command to each leader, and returns a violation of these rules, if there is one:
///
/// * Each leader commits its command, or yields to an older cluster.
/// * Of two connected clusters with different initial voters, at most one commits.
fn probe_leaders(fleet: &mut Fleet) -> Option<String> {
    let proposals: Vec<_> =
        fleet.leader_hosts().into_iter().map(|host| (host, fleet.propose_command(host))).collect();
    fleet.run_for_millis(COMMIT_TIMEOUT_MILLIS);
    let mut serving_leaders = Vec::new();
    for (host, request_id) in proposals {
        let Some(process) = fleet.processes.running.get(&host) else { continue };
        // In the library, *rules* are the name and the versions of a state machine.
        let recorded_rules = process.node_machine.cluster_state().rules();
        let version_in_force = recorded_rules.map_or(DEFAULT_VERSION, |rules| rules.version);
        let supported_versions = fleet.installations[&host].binary.rules.versions();
        match fleet.replies.get(&request_id) {
            Some(Reply::Done { .. }) => {
                fleet.history.marks.add(Mark::Served, 1);
                serving_leaders.push(host);
            }
            Some(Reply::Rejected(Rejection::YoungerCluster { .. })) => {
                fleet.history.marks.add(Mark::Yielded, 1)
            }
            // A binary that lacks the version in force cannot serve.
            _ if !supported_versions.contains(&version_in_force) => {}
            reply => return Some(format!("the leader on host {host} replies {reply:?}")),
        }
    }
    for &host in &serving_leaders {
        for &peer_host in &serving_leaders {
            if are_conflicting_clusters(fleet, host, peer_host) {
                let pair = (host, peer_host);
                return Some(format!("the leaders on the hosts {pair:?} have met, and both accept writes"));
            }
        }
    }
    None
}

/// Returns whether the nodes on two hosts belong to different clusters, and must have noticed each other.
fn are_conflicting_clusters(fleet: &Fleet, host: HostNumber, peer_host: HostNumber) -> bool {
    // Injected messages from *strangers*, which run on no host, can displace what a node remembers about its peers.
    if !fleet.is_linked(host, peer_host) || fleet.has_injected_strangers {
        return false;
    }
    // After a forced recovery, a cluster may mistake any unknown ID for a member that it has lost.
    if is_recovered(fleet, host) || is_recovered(fleet, peer_host) {
        return false;
    }
    let are_different_clusters = initial_voters(fleet, host) != initial_voters(fleet, peer_host);
    are_different_clusters && accepts_peer(fleet, host, peer_host) && accepts_peer(fleet, peer_host, host)
}

/// Returns whether a node's log has been through a forced recovery, which makes its index jump beyond `u32::MAX`.
fn is_recovered(fleet: &Fleet, host: HostNumber) -> bool {
    fleet.node(host).indexes().is_some_and(|indexes| indexes.last.value() > u64::from(u32::MAX))
}

/// Returns whether the node on `host` has no reason to ignore the node on `peer_host`.
fn accepts_peer(fleet: &Fleet, host: HostNumber, peer_host: HostNumber) -> bool {
    let peer_id = fleet.node(peer_host).id();
    let is_compatible =
        fleet.installations[&host].binary.is_compatible_with(&fleet.installations[&peer_host].binary);
    let Some(membership) = fleet.node(host).membership() else { return false };
    let is_excluded = is_revoked(fleet, host, peer_id) || membership.removed().contains(&peer_id);
    is_compatible && !is_excluded && !fleet.is_id_duplicated(peer_id)
}

/// Returns a violation of these rules, if there is one:
///
/// * Each request has its reply.
/// * A connected quorum that agrees on its members has a leader.
fn find_member_violation(fleet: &Fleet) -> Option<String> {
    for (host, process) in &fleet.processes.running {
        if let Some(request_id) = process.pending_requests.first() {
            return Some(format!("host {host} does not reply to {request_id:?}"));
        }
        let node = &process.node_machine;
        let Some(membership) = node.membership() else { continue };
        if !membership.is_voter(node.id()) {
            continue;
        }
        let agreeing_nodes: BTreeSet<_> = fleet
            .running_hosts()
            .into_iter()
            .filter(|peer_host| can_share_quorum(fleet, *host, *peer_host))
            .map(|peer_host| fleet.node(peer_host).id())
            .collect();
        let soft_state = node.standing();
        let is_leaderless = soft_state.is_some_and(|soft_state| soft_state.leader.is_none());
        if membership.is_quorum(&agreeing_nodes) && is_leaderless {
            return Some(format!("host {host} has a quorum, but no leader: {:?}", node.status().peers));
        }
    }
    None
}

/// Returns whether two nodes are in the same cluster, agree on its members, and can reach and accept each other.
fn can_share_quorum(fleet: &Fleet, host: HostNumber, peer_host: HostNumber) -> bool {
    let node = fleet.node(host);
    let peer = fleet.node(peer_host);
    let is_same_cluster =
        peer.lineage() == node.lineage() && initial_voters(fleet, peer_host) == initial_voters(fleet, host);
    let is_reachable = knows_address(fleet, host, peer_host) && knows_address(fleet, peer_host, host);
    let is_accepted =
        accepts_peer(fleet, host, peer_host) && !follows_incompatible_leader(fleet, host, peer_host);
    peer.membership() == node.membership() && is_same_cluster && is_reachable && is_accepted
}

/// Returns whether the peer follows a leader with another state machine, whose log the node on `host` must refuse.
fn follows_incompatible_leader(fleet: &Fleet, host: HostNumber, peer_host: HostNumber) -> bool {
    let peer_soft_state = fleet.node(peer_host).standing();
    let peer_leader_id = peer_soft_state.and_then(|soft_state| soft_state.leader);
    let binary = &fleet.installations[&host].binary;
    fleet.leader_hosts().into_iter().any(|leader_host| {
        let is_followed = peer_leader_id == Some(fleet.node(leader_host).id());
        is_followed && !binary.is_compatible_with(&fleet.installations[&leader_host].binary)
    })
}

/// Returns whether the member directory on `host` lists the peer, and no other node, at the peer's address.
fn knows_address(fleet: &Fleet, host: HostNumber, peer_host: HostNumber) -> bool {
    let directory = fleet.node(host).cluster_state().directory();
    let nodes_at_address: Vec<_> = directory
        .iter()
        .filter(|(_, record)| record.address == host_address(peer_host))
        .map(|(node, _)| node)
        .collect();
    nodes_at_address == [fleet.node(peer_host).id()]
}

/// Returns the voters that have bootstrapped a node's cluster, or `None` if the node has no cluster.
fn initial_voters(fleet: &Fleet, host: HostNumber) -> Option<VoterSet> {
    fleet.node(host).status().formation.cluster().cloned()
}
