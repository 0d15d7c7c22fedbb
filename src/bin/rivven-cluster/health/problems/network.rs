//! Problems between nodes that run: connections that fail in one or both directions, and blocked gossip.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rivven_cluster::id::NodeId;
use rivven_cluster::node::Problem;
use rivven_cluster::quic::ClusterHealth;

use super::finding::Finding;
use super::phrases::format_nodes;

/// Time after the start of a node that its peers need to reconnect, and to stop reporting it as unreachable.
const RECONNECT_GRACE_PERIOD: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct Link {
    from: NodeId,
    to: NodeId,
}

/// The links that fail, each with a text for the operator: the dialed address, and the error if there is one.
type BrokenLinks = BTreeMap<Link, String>;

pub fn examine(health: &ClusterHealth, findings: &mut Vec<Finding>) {
    let mut broken_connections = BrokenLinks::new();
    let mut broken_gossip = BrokenLinks::new();
    for member in &health.members {
        for problem in &member.problems {
            // A peer that is down has a finding of its own, and the reports about it outlast its restart.
            if problem.peer().is_some_and(|peer| is_down_or_just_started(health, peer)) {
                continue;
            }
            if let Problem::Unreachable { node: peer, address, reason, .. } = problem {
                let detail = if reason.contains(address.as_str()) {
                    reason.clone()
                } else {
                    format!("{address}: {reason}")
                };
                broken_connections.insert(Link { from: member.node, to: *peer }, detail);
            } else if let Problem::Unanswered { node: peer, address, .. } = problem {
                // The peer cannot send its answers, so the link towards this member is the broken one.
                let link = Link { from: *peer, to: member.node };
                broken_connections.entry(link).or_insert_with(|| format!("{address} does not answer"));
            } else if let Problem::GossipBlocked { node: peer, address, .. } = problem {
                broken_gossip.insert(Link { from: member.node, to: *peer }, address.to_string());
            }
        }
    }
    while let Some((node, description)) = take_links_of_worst_node(&mut broken_connections) {
        let message = format!("the nodes run, but cannot connect {description}");
        let next_step = if description.contains("certificate") {
            format!("check the clock of the host of node {node}, and run `check` with its --config")
        } else {
            format!(
                "check the firewall for UDP, NAT, and the `advertise_address`; `status --node {node}` shows each connection"
            )
        };
        findings.push(Finding::problem("unreachable", message, next_step).for_node(node));
    }
    while let Some((node, description)) = take_links_of_worst_node(&mut broken_gossip) {
        let message =
            format!("failures are detected late, because gossip does not get through {description}");
        let next_step = "open the UDP port of gossip on all nodes";
        findings.push(Finding::problem("gossip_blocked", message, next_step).for_node(node));
    }
}

fn is_down_or_just_started(health: &ClusterHealth, node: NodeId) -> bool {
    let Some(member) = health.members.iter().find(|member| member.node == node) else { return false };
    member.status.is_none() || member.vitals().is_some_and(|vitals| vitals.uptime < RECONNECT_GRACE_PERIOD)
}

/// Removes the links of the node that has the most broken ones. Returns that node, and a description of its links.
fn take_links_of_worst_node(broken_links: &mut BrokenLinks) -> Option<(NodeId, String)> {
    let broken_link_count =
        |node: &NodeId| broken_links.keys().filter(|link| link.from == *node || link.to == *node).count();
    let has_broken_inbound_link = |node: &NodeId| broken_links.keys().any(|link| link.to == *node);
    let affected_nodes: BTreeSet<NodeId> =
        broken_links.keys().flat_map(|link| [link.from, link.to]).collect();
    // In a tie, the node that cannot be reached is blamed rather than the one that dials.
    let worst_node = affected_nodes
        .into_iter()
        .max_by_key(|node| (broken_link_count(node), has_broken_inbound_link(node)))?;
    let inbound: BrokenLinks = broken_links.extract_if(.., |link, _| link.to == worst_node).collect();
    let outbound: BrokenLinks = broken_links.extract_if(.., |link, _| link.from == worst_node).collect();
    let mut directions = Vec::new();
    // The detail of the first link stands for all links of its direction.
    if let Some(detail) = inbound.values().next() {
        let sources = format_nodes(inbound.keys().map(|link| link.from));
        directions.push(format!("from {sources} to node {worst_node} ({detail})"));
    }
    if let Some(detail) = outbound.values().next() {
        let targets = format_nodes(outbound.keys().map(|link| link.to));
        directions.push(format!("from node {worst_node} to {targets} ({detail})"));
    }
    Some((worst_node, directions.join(", nor ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_of_one_isolated_node_are_one_problem() {
        let id = |node| NodeId::new(node).unwrap();
        let link = |from, to| (Link { from: id(from), to: id(to) }, format!("host{to}"));
        let mut broken_links =
            BrokenLinks::from([link(1, 3), link(2, 3), link(3, 1), link(3, 2), link(4, 5)]);
        let isolated = "from nodes 1, 2 to node 3 (host3), nor from node 3 to nodes 1, 2 (host1)";
        assert_eq!(take_links_of_worst_node(&mut broken_links), Some((id(3), isolated.to_owned())));
        assert_eq!(
            take_links_of_worst_node(&mut broken_links),
            Some((id(5), "from node 4 to node 5 (host5)".to_owned()))
        );
        assert_eq!(take_links_of_worst_node(&mut broken_links), None);
    }
}
