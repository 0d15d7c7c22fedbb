//! Cluster membership: how a node joins, which nodes it connects to, and how the leader changes the members.

pub(super) mod changes;
pub(super) mod gossip;
pub(super) mod join;
pub(super) mod leadership;
pub(super) mod leaving;
pub(super) mod lineage;
pub(super) mod links;
pub(super) mod other_cluster;
pub(super) mod sightings;
