//! Partitions in a node: its heartbeat, its replicas, and the controller if the node is the leader.

pub(super) mod controller;
pub(super) mod heartbeat;
pub(super) mod repair;
pub(super) mod replicas;
mod scrub;
pub(super) mod space;
