//! Problems between nodes that run: connections that fail in one or both directions, and blocked gossip.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rivven_cluster::id::NodeId;
use rivven_cluster::node::Problem;
use rivven_cluster::quic::{ClusterHealth, MemberHealth};

use super::finding::Finding;
use super::phrases::nodes;

/// Time after the start of a node in which its peers dial it again, and withdraw their reports.
const RECONNECT_GRACE_PERIOD: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct Link {
    from: NodeId,
    to: NodeId,
}

/// The links that fail, each with the address that is dialed, and the error if there is one.
type BrokenLinks = BTreeMap<Link, String>;

pub fn examine(health: &ClusterHealth, findings: &mut Vec<Finding>) {
    let is_down_or_just_started = |member: &MemberHealth| {
        member.status.is_none()
            || member.vitals().is_some_and(|vitals| vitals.uptime < RECONNECT_GRACE_PERIOD)
    };
    let was_node_down = |node: NodeId| {
        health.members.iter().any(|member| member.node == node && is_down_or_just_started(member))
    };
    let mut broken_connections = BrokenLinks::new();
    let mut broken_gossip = BrokenLinks::new();
    for member in &health.members {
        // A member that is down has a problem of its own, and the reports about it outlast its restart.
        for problem in member.problems.iter().filter(|problem| !problem.peer().is_some_and(was_node_down)) {
            if let Problem::Unreachable { node, address, reason, .. } = problem {
                let text = if reason.contains(address.as_str()) {
                    reason.clone()
                } else {
                    format!("{address}: {reason}")
                };
                broken_connections.insert(Link { from: member.node, to: *node }, text);
            } else if let Problem::Unanswered { node, address, .. } = problem {
                let link = Link { from: *node, to: member.node };
                broken_connections.entry(link).or_insert_with(|| format!("{address} does not answer"));
            } else if let Problem::GossipBlocked { node, address, .. } = problem {
                broken_gossip.insert(Link { from: member.node, to: *node }, address.to_string());
            }
        }
    }
    while let Some((node, description)) = take_links_of_worst_node(&mut broken_connections) {
        let next_step = if description.contains("certificate") {
            format!("check the clock of the host of node {node}, and run `check` with its --config")
        } else {
            format!(
                "check the firewall for UDP, NAT, and the `advertise_address`; `status --node {node}` shows each connection"
            )
        };
        findings.push(
            Finding::problem(
                "unreachable",
                format!("the nodes run, but cannot connect {description}"),
                next_step,
            )
            .for_node(node),
        );
    }
    while let Some((node, description)) = take_links_of_worst_node(&mut broken_gossip) {
        let message =
            format!("failures are detected late, because gossip does not get through {description}");
        findings.push(
            Finding::problem("gossip_blocked", message, "open the UDP port of gossip on all nodes")
                .for_node(node),
        );
    }
}

/// Removes the links of the node that has the most broken ones. Returns that node, and a description of its links.
fn take_links_of_worst_node(broken_links: &mut BrokenLinks) -> Option<(NodeId, String)> {
    let broken_link_count =
        |node: &NodeId| broken_links.keys().filter(|link| link.from == *node || link.to == *node).count();
    let is_target = |node: &NodeId| broken_links.keys().any(|link| link.to == *node);
    let nodes_of_links: BTreeSet<NodeId> =
        broken_links.keys().flat_map(|link| [link.from, link.to]).collect();
    let worst_node =
        nodes_of_links.into_iter().max_by_key(|node| (broken_link_count(node), is_target(node)))?;
    let inbound: BrokenLinks = broken_links.extract_if(.., |link, _| link.to == worst_node).collect();
    let outbound: BrokenLinks = broken_links.extract_if(.., |link, _| link.from == worst_node).collect();
    let mut directions = Vec::new();
    if let Some(detail) = inbound.values().next() {
        directions.push(format!(
            "from {} to node {worst_node} ({detail})",
            nodes(inbound.keys().map(|link| link.from))
        ));
    }
    if let Some(detail) = outbound.values().next() {
        directions.push(format!(
            "from node {worst_node} to {} ({detail})",
            nodes(outbound.keys().map(|link| link.to))
        ));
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
