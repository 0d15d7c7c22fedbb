//! Reasons why a node cannot bootstrap or join a cluster, and what an operator can do about them.
//!
//! The *founding nodes* of a cluster are its initial voters. A *pledge* is a node's durable promise to bootstrap a cluster
//! with one set of voters and no other. A [`PeerName`] is an address.

use serde::{Deserialize, Serialize};

use super::state::VoterSet;
use crate::base::id::{NodeId, PeerName};

/// The reason why a node currently cannot bootstrap or join a cluster.
///
/// The node keeps retrying, so an operator can fix the other nodes while this one runs. A change to this node's own
/// configuration or data requires a restart.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum Refusal {
    /// Two of the listed addresses belong to the same node; list each peer once.
    #[error("the peers {first} and {second} are the same node, {node}: list each peer once")]
    SamePeerTwice {
        /// First address.
        first: PeerName,
        /// Second address.
        second: PeerName,
        /// ID of the node at both addresses.
        node: NodeId,
    },
    /// One of the listed addresses belongs to this node; list only the other nodes.
    #[error("the peer {name} is this node itself, {node}: list the other nodes only")]
    PeerIsSelf {
        /// Address of this node in the list.
        name: PeerName,
        /// ID of this node.
        node: NodeId,
    },
    /// A peer expects a different set of voters than this node. Correct the peer lists.
    #[error(
        "node {peer} expects the voters {theirs}, but this node expects {ours}: correct the peer lists so that all nodes expect the same voters"
    )]
    OtherVoters {
        /// ID of the peer.
        peer: NodeId,
        /// Voters according to the peer's list, its pledge or its cluster.
        theirs: VoterSet,
        /// Voters according to this node.
        ours: VoterSet,
    },
    /// The list of peers was changed after the pledge; restore it, or empty the data directory.
    #[error(
        "this node has pledged to bootstrap a cluster with the voters {pledged}, but its peer list now yields {found}: restore the peer list, or start with an empty data directory"
    )]
    PledgedToOthers {
        /// Voters in the durable pledge.
        pledged: VoterSet,
        /// Voters according to the current list of peers.
        found: VoterSet,
    },
    /// This node is an initial voter of an existing cluster, but its disk was wiped. Under its old ID it could violate a
    /// pledge or a vote that it has forgotten.
    #[error(
        "node {peer} belongs to a cluster whose founding nodes {theirs} include this node, but this node's data directory is empty: if this node is still a member, start it with its old data directory; if it was removed or the directory is lost, give it a new id and a certificate for that id"
    )]
    DiskWiped {
        /// ID of the member that reported this.
        peer: NodeId,
        /// Initial voters of that member's cluster.
        theirs: VoterSet,
    },
    /// The cluster has a member with this node's ID but a different disk. Under that ID this node could violate a vote
    /// that it has forgotten.
    #[error(
        "node {peer} reports that its cluster has a member with this node's id but a different data directory: start this node with that directory, or give it a new id"
    )]
    OtherDisk {
        /// ID of the member that reported this.
        peer: NodeId,
    },
    /// The cluster has removed this node. The ID of a removed node cannot be reused.
    #[error(
        "node {peer} reports that this node was removed from the cluster: run `join` again, or give this node a new id and an empty data directory"
    )]
    WasRemoved {
        /// ID of the member that reported this.
        peer: NodeId,
    },
    /// The cluster does not admit this node, for example because it has reached its maximum number of members.
    #[error("node {peer} reports that its cluster does not accept this node: {reason}")]
    NotTakenIn {
        /// ID of the member that reported this.
        peer: NodeId,
        /// Description of the reason.
        reason: String,
    },
    /// The disk was damaged, and this node has not yet found a member of its cluster that could readmit it.
    #[error(
        "this node's disk was damaged; its old files were quarantined, and the node is waiting for its cluster to readmit it: if the cluster was never bootstrapped, start this node with an empty data directory; if no member of the cluster is left, restore a backup"
    )]
    Damaged,
    /// A member of an existing cluster treats this node as a member, but this node's data directory is empty.
    #[error(
        "node {peer} treats this node as a member of its cluster, but this node's data directory is empty: start it with its old data directory, or remove the member and give the node a new id"
    )]
    KnownAsMember {
        /// ID of the member.
        peer: NodeId,
    },
    /// Two clusters have the same name and certificate authority (split brain). The younger one rejects writes.
    #[error(
        "there are two clusters with this name (split brain): node {peer} belongs to the other one, bootstrapped by {theirs}{}; keep one cluster, stop the nodes of the other, empty their data directories, and let them join under new ids", describe_other_cluster_age(*.is_older)
    )]
    TwoClusters {
        /// ID of a member of the other cluster.
        peer: NodeId,
        /// Initial voters of the other cluster.
        theirs: VoterSet,
        /// Whether the other cluster is older; `None` if that is not known.
        is_older: Option<bool>,
    },
    /// This node was rejected with [`DiskWiped`](Refusal::DiskWiped) before its last restart, and the rejection is durable.
    #[error(
        "this node was started earlier with an empty data directory, although it is one of the founding nodes {theirs} of an existing cluster: if it is still a member, start it with its old data directory; if it was removed or the directory is lost, give it a new id; to bootstrap a new cluster, empty the directory again once no member of the old cluster is left"
    )]
    WasWiped {
        /// Initial voters of the existing cluster.
        theirs: VoterSet,
    },
    /// This node lists no peers and cannot reach itself at its advertised address. If it used to belong to a cluster,
    /// the other members cannot reach it there either, so bootstrapping a new cluster is unsafe.
    #[error(
        "this node lists no peers and cannot reach itself at its address {address}: it will not bootstrap a cluster until it can, because it may have lost its disk while members of its cluster still dial an old address; wait for DNS to update, correct `advertise_address`, or list the members of the cluster as peers"
    )]
    NotAtItsAddress {
        /// Advertised address of this node.
        address: PeerName,
    },
}

/// Returns the clause of the [`Refusal::TwoClusters`] message that says which cluster is older. It is empty if that is not known.
fn describe_other_cluster_age(is_older: Option<bool>) -> &'static str {
    match is_older {
        Some(true) => ", which is older, so this one accepts no writes",
        Some(false) => ", which is younger and accepts no writes",
        None => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A status of a node is also read by commands of earlier versions.
    #[test]
    fn variant_numbers_are_stable() {
        let number = |refusal: Refusal| {
            bincode::serde::encode_to_vec(refusal, bincode::config::standard()).unwrap()[0]
        };
        let theirs = VoterSet::new([NodeId::new(1).unwrap()].into()).unwrap();
        assert_eq!(number(Refusal::WasWiped { theirs }), 11);
        assert_eq!(number(Refusal::NotAtItsAddress { address: "a:1".parse().unwrap() }), 12);
    }
}
