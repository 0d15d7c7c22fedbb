//! Text that several findings share.

use rivven_cluster::id::NodeId;
use rivven_cluster::quic::ClusterHealth;

pub(super) const BYTES_PER_MIB: u64 = 1 << 20;

/// Formats IDs as `node 1` or `nodes 1, 2`.
pub(super) fn format_nodes(ids: impl IntoIterator<Item = NodeId>) -> String {
    let ids: Vec<String> = ids.into_iter().map(|node| node.to_string()).collect();
    format!("{} {}", if ids.len() == 1 { "node" } else { "nodes" }, ids.join(", "))
}

/// Returns the next step if a member that is being replaced has the only complete copy of a partition, so that it stays.
pub(super) fn stuck_replacement_advice(health: &ClusterHealth, replaced_node: NodeId) -> Option<String> {
    let is_member = |node| health.members.iter().any(|member| member.node == node);
    let (topic, number) = health.metadata.as_ref()?.partitions_lost_with(replaced_node, is_member).next()?;
    Some(format!(
        "node {replaced_node} has the only complete copy of {topic}/{number}: start it on its old disk, or give that up with `member remove {replaced_node}`"
    ))
}

/// Returns the command that gives a node a new certificate.
pub(super) fn renewal_advice(node: NodeId) -> String {
    format!(
        "on its host, `access issue node-{node} --ttl 1y --authority DIR`, where DIR has the CA key; it needs no restart"
    )
}
