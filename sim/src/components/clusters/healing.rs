//! Heals the network, and checks the liveness rules. The configurations stay as wrong as they are.

use std::collections::BTreeSet;

use rivven_cluster::formation::VoterSet;
use rivven_cluster::node::{Rejection, Reply};

use super::fleet::Fleet;
use super::host::{Link, address};
use super::marks::Mark;
use super::requests::is_revoked;

/// Number of times that the rules are checked before a violation counts.
const ATTEMPTS_MAX: usize = 20;

pub(super) fn heal(fleet: &mut Fleet) {
    fleet.isolated_hosts.clear();
    fleet.reset_dns();
    fleet.run_for_millis(3000);
    let mut violation = None;
    for _ in 0..ATTEMPTS_MAX {
        violation = probe_leaders(fleet).or_else(|| find_member_violation(fleet));
        if violation.is_none() {
            break;
        }
    }
    assert_eq!(violation, None, "a healed fleet makes progress");
}

/// Each leader commits a command, or yields to an older cluster. Of two connected clusters with different initial voters, at most one commits.
///
/// Returns the violation, if there is one.
fn probe_leaders(fleet: &mut Fleet) -> Option<String> {
    let proposals: Vec<_> =
        fleet.processes.leaders().into_iter().map(|host| (host, fleet.propose(host))).collect();
    fleet.run_for_millis(2000);
    let mut serving_leaders = Vec::new();
    for (host, request_id) in proposals {
        let Some(process) = fleet.processes.running.get(&host) else { continue };
        let version = process.machine.cluster_state().rules().map_or(1, |rules| rules.version);
        let supports_version = fleet.installations[&host].binary.rules.versions().contains(&version);
        match fleet.replies.get(&request_id) {
            Some(Reply::Done { .. }) => {
                fleet.history.marks.add(Mark::Served, 1);
                serving_leaders.push(host);
            }
            Some(Reply::Rejected(Rejection::YoungerCluster { .. })) => {
                fleet.history.marks.add(Mark::Yielded, 1)
            }
            // A binary that lacks the version in force cannot serve.
            _ if !supports_version => {}
            reply => return Some(format!("the leader on host {host} replies {reply:?}")),
        }
    }
    let mut pairs = serving_leaders
        .iter()
        .flat_map(|host| serving_leaders.iter().map(move |peer_host| (*host, *peer_host)));
    let pair = pairs.find(|(host, peer_host)| are_conflicting_clusters(fleet, *host, *peer_host))?;
    Some(format!("the leaders on the hosts {pair:?} have met, and both accept writes"))
}

/// Returns whether the nodes on two hosts belong to different clusters, and must have noticed each other.
fn are_conflicting_clusters(fleet: &Fleet, host: u64, peer_host: u64) -> bool {
    let is_linked = fleet.links[&host].values().any(|link| *link == Link::Up(peer_host));
    // A recovery makes the log index jump beyond `u32::MAX`. After one, a cluster may take any unknown ID for a lost member.
    let is_recovered =
        |host| fleet.node(host).indexes().is_some_and(|indexes| indexes.last.value() > u32::MAX.into());
    if !is_linked || fleet.has_injected_strangers {
        return false;
    }
    if is_recovered(host) || is_recovered(peer_host) {
        return false;
    }
    let are_different_clusters = initial_voters(fleet, host) != initial_voters(fleet, peer_host);
    are_different_clusters && accepts_peer(fleet, host, peer_host) && accepts_peer(fleet, peer_host, host)
}

/// Returns whether a node has no reason to ignore another one.
fn accepts_peer(fleet: &Fleet, host: u64, peer_host: u64) -> bool {
    let peer_id = fleet.node(peer_host).id();
    let is_compatible =
        fleet.installations[&host].binary.has_compatible_name(&fleet.installations[&peer_host].binary);
    let Some(membership) = fleet.node(host).membership() else { return false };
    let is_excluded = is_revoked(fleet, host, peer_id) || membership.removed().contains(&peer_id);
    is_compatible && !is_excluded && !fleet.is_id_duplicated(peer_id)
}

/// Each request has its reply, and a connected quorum that agrees on its members has a leader.
///
/// Returns the violation, if there is one.
fn find_member_violation(fleet: &Fleet) -> Option<String> {
    for (host, process) in &fleet.processes.running {
        if let Some(request_id) = process.pending.first() {
            return Some(format!("host {host} does not reply to {request_id:?}"));
        }
        let node = &process.machine;
        let Some(membership) = node.membership() else { continue };
        if !membership.is_voter(node.id()) {
            continue;
        }
        let is_agreeing_peer = |peer_host: &u64| {
            let peer_node = fleet.node(*peer_host);
            let is_same_cluster = peer_node.lineage() == node.lineage()
                && initial_voters(fleet, *peer_host) == initial_voters(fleet, *host);
            let is_reachable =
                knows_address(fleet, *host, *peer_host) && knows_address(fleet, *peer_host, *host);
            let is_accepted = accepts_peer(fleet, *host, *peer_host)
                && !follows_incompatible_leader(fleet, *host, *peer_host);
            peer_node.membership() == Some(membership) && is_same_cluster && is_reachable && is_accepted
        };
        let agreeing_nodes: BTreeSet<_> = fleet
            .running_hosts()
            .into_iter()
            .filter(is_agreeing_peer)
            .map(|peer_host| fleet.node(peer_host).id())
            .collect();
        let is_leaderless = node.standing().is_some_and(|soft_state| soft_state.leader.is_none());
        if membership.is_quorum(&agreeing_nodes) && is_leaderless {
            return Some(format!("host {host} has a quorum, but no leader: {:?}", node.status().peers));
        }
    }
    None
}

/// Returns whether a peer follows a leader whose log a node must refuse, because it is of another state machine.
fn follows_incompatible_leader(fleet: &Fleet, host: u64, peer_host: u64) -> bool {
    let leader_id = fleet.node(peer_host).standing().and_then(|soft_state| soft_state.leader);
    let mut leaders = fleet
        .processes
        .leaders()
        .into_iter()
        .filter(|leader_host| Some(fleet.node(*leader_host).id()) == leader_id);
    leaders.any(|leader_host| {
        !fleet.installations[&host].binary.has_compatible_name(&fleet.installations[&leader_host].binary)
    })
}

/// Returns whether a node's directory lists the peer, and no other node, at the peer's address.
fn knows_address(fleet: &Fleet, host: u64, peer_host: u64) -> bool {
    let directory = fleet.node(host).cluster_state().directory();
    let nodes_at_address: Vec<_> = directory
        .iter()
        .filter(|(_, record)| record.address == address(peer_host))
        .map(|(node, _)| node)
        .collect();
    nodes_at_address == [fleet.node(peer_host).id()]
}

fn initial_voters(fleet: &Fleet, host: u64) -> Option<VoterSet> {
    fleet.node(host).status().formation.cluster().cloned()
}
