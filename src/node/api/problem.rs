//! Lasting faults of a node and its connections, in the words that an operator reads.

use core::net::SocketAddr;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::status::NotReady;
use crate::application::state_machine::DatabaseReader;
use crate::base::id::{NodeId, PeerName};
use crate::cluster_state::lineage::Lineage;

/// A lasting fault that a node has diagnosed. Its message says what to check.
///
/// [`Health::problems`](super::Health::problems) lists the current ones.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum Problem {
    /// A node of a later release reported a problem that this release does not know. The value is its message.
    #[error("{0}")]
    Other(String),
    /// Each of the last three disk writes took at least this long, which is more than half the minimum election timeout.
    #[error(
        "the disk is slow: a sync takes {} ms, which delays every write and election; check the disk and its other users",
        .0.as_millis()
    )]
    DiskSlow(Duration),
    /// A write has not completed for this long, so the node takes no part in consensus or replication.
    #[error(
        "the disk has not completed a write for {} s, so this node takes no part in the cluster; check the disk",
        .0.as_secs()
    )]
    DiskHung(Duration),
    /// This node cannot connect to a member, or to a node that wants to join.
    #[error("{}", describe_unreachable(*.node, .address, .reason, *.is_heard))]
    #[non_exhaustive]
    Unreachable {
        /// The other node.
        node: NodeId,
        /// The address that this node dials.
        address: PeerName,
        /// Why the last attempt failed.
        reason: String,
        /// Whether this node still receives messages from the other node, so that only the outgoing direction is broken.
        is_heard: bool,
    },
    /// This node is connected to another one, which does not connect back.
    #[error(
        "node {node} is connected but never answers, so it cannot reach this node at its address {address}; check `advertise_address`, NAT and the firewall"
    )]
    #[non_exhaustive]
    Unanswered {
        /// The other node.
        node: NodeId,
        /// The address of this node.
        address: PeerName,
    },
    /// Another node is connected and has gossip enabled, but no gossip datagrams pass between it and this node.
    #[error(
        "gossip does not get through to node {node} at {address}, so failures are detected late; open that UDP port on all nodes"
    )]
    #[non_exhaustive]
    GossipBlocked {
        /// The other node.
        node: NodeId,
        /// Its gossip address.
        address: SocketAddr,
    },
    /// A follower of this leader responds, but still lacks entries that were committed a while ago.
    #[error(
        "node {node} responds, but stays {entries} log entries behind; see its status, its disk and its network"
    )]
    #[non_exhaustive]
    FollowerBehind {
        /// The follower.
        node: NodeId,
        /// Number of committed entries that the follower lacks.
        entries: u64,
    },
    /// This node has not been [ready](super::Health::ready) for a long time.
    #[error("this node stays unready: {0}")]
    NotReady(NotReady),
    /// A node of another cluster, or of another generation of this cluster, is connected. Its messages are dropped.
    ///
    /// A forced recovery or a restore begins a new generation.
    #[error("{}", describe_other_cluster(*.node, *.lineage))]
    #[non_exhaustive]
    OtherCluster {
        /// The ID of that node in its own cluster.
        node: NodeId,
        /// The ID and the generation of its cluster, or `None` for a former member that has not reported them.
        lineage: Option<Lineage>,
    },
    /// A member with a damaged disk was suspended, and has not been readmitted.
    #[error(
        "node {node} is suspended because of a damaged disk, and has not returned; start it, or replace it if it is lost"
    )]
    #[non_exhaustive]
    Suspended {
        /// The member.
        node: NodeId,
    },
    /// The free space on the disk of the node's database has fallen to the reserved minimum.
    #[error(
        "the disk of the database is full, with {free_bytes} bytes left in `Stored::directory` or else the data directory; delete data, or add space"
    )]
    #[non_exhaustive]
    DatabaseFull {
        /// The free space.
        free_bytes: u64,
    },
    /// The node has paused fetching its state, because the state does not fit on its disk.
    #[error(
        "the state needs at least {missing_bytes} more bytes on the disk of the database, and perhaps far more; add space for twice the leader's rows, or delete data"
    )]
    #[non_exhaustive]
    NoRoomForState {
        /// Lower bound of the missing disk space.
        missing_bytes: u64,
    },
    /// A read of the node's database has failed.
    #[error(
        "the database could not be read for {reader}; see the error in this node's log, and check its disk"
    )]
    #[non_exhaustive]
    DatabaseUnreadable {
        /// The operation whose read has failed.
        reader: DatabaseReader,
    },
    /// This leader cannot commit, because its quorum depends on a voter that is still fetching its state.
    #[error(
        "this node leads, but nothing commits until node {node} has fetched its state; wait, or start the other voters"
    )]
    #[non_exhaustive]
    QuorumAwaitsState {
        /// The voter that is fetching its state.
        node: NodeId,
    },
}

fn describe_other_cluster(node: NodeId, lineage: Option<Lineage>) -> String {
    match lineage {
        Some(lineage) => format!(
            "a node of another cluster with the same name and CA is connected, and is ignored: it has the ID {node} in that cluster, \
             whose lineage is {lineage}; unless that is a test system, this is a split brain, so stop one of the two clusters, or \
             correct their addresses"
        ),
        None => format!(
            "node {node} was a member before the recovery or restore, and still runs; stop it, because it may serve another \
             cluster (split brain)"
        ),
    }
}

fn describe_unreachable(node: NodeId, address: &PeerName, reason: &str, is_heard: bool) -> String {
    if is_heard {
        format!(
            "node {node} reaches this node, but this node cannot connect back to {address} ({reason}); check that \
             address, NAT and the firewall"
        )
    } else {
        format!("node {node} is unreachable at {address} ({reason}); start it, or replace it if it is lost")
    }
}

impl Problem {
    /// The values of [`kind`](Self::kind) for the problems that a node of this release diagnoses.
    pub const KINDS: &[&str] = &[
        "disk_slow",
        "disk_hung",
        "unreachable",
        "unanswered",
        "gossip_blocked",
        "follower_behind",
        "not_ready",
        "other_cluster",
        "suspended",
        "database_full",
        "no_room_for_state",
        "database_unreadable",
        "quorum_awaits_state",
    ];

    /// Returns the name of the variant, as in the label of the metric `rivven_problems`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Problem::Other(_) => "other",
            Problem::DiskSlow(_) => "disk_slow",
            Problem::DiskHung(_) => "disk_hung",
            Problem::Unreachable { .. } => "unreachable",
            Problem::Unanswered { .. } => "unanswered",
            Problem::GossipBlocked { .. } => "gossip_blocked",
            Problem::FollowerBehind { .. } => "follower_behind",
            Problem::NotReady(_) => "not_ready",
            Problem::OtherCluster { .. } => "other_cluster",
            Problem::Suspended { .. } => "suspended",
            Problem::DatabaseFull { .. } => "database_full",
            Problem::NoRoomForState { .. } => "no_room_for_state",
            Problem::DatabaseUnreadable { .. } => "database_unreadable",
            Problem::QuorumAwaitsState { .. } => "quorum_awaits_state",
        }
    }

    /// Returns the other node of this cluster that the problem concerns, if there is one.
    #[must_use]
    pub fn peer(&self) -> Option<NodeId> {
        match self {
            Problem::Unreachable { node, .. }
            | Problem::Unanswered { node, .. }
            | Problem::GossipBlocked { node, .. }
            | Problem::Suspended { node }
            | Problem::QuorumAwaitsState { node }
            | Problem::FollowerBehind { node, .. } => Some(*node),
            Problem::Other(_)
            | Problem::DiskSlow(_)
            | Problem::DiskHung(_)
            | Problem::NotReady(_)
            | Problem::DatabaseFull { .. }
            | Problem::NoRoomForState { .. }
            | Problem::DatabaseUnreadable { .. }
            | Problem::OtherCluster { .. } => None,
        }
    }
}
