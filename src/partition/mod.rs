//! Partition placement and log replication.
//!
//! # Assignment by hash
//!
//! A record belongs to a partition of a topic, and each partition is stored on a few nodes. A hash function can choose
//! these nodes without any communication, because every node computes the same result. This module offers
//! [consistent hashing](HashRing) and [rendezvous hashing](Rendezvous). With either, few partitions move when a node
//! joins or leaves.
//!
//! ```text
//!                              ┌─► HashRing: each node has several points (virtual nodes) on a ring;
//!   topic, partition ──► key ──┤   the owners of the next points after the key get the replicas
//!                              └─► Rendezvous: the nodes with the highest scores for the key get the replicas
//! ```
//!
//! Both use the same [hash] functions, which are as stable as a wire format: every release computes the same bits on
//! every platform.
//!
//! # Ring or rendezvous
//!
//! A lookup on the ring takes constant time, but the load is uneven: with 128 points per node, the
//! standard deviation of a node's share is about 9% (one over the square root of 128). A rendezvous lookup computes a
//! score for every node, and spreads keys as evenly as a uniformly random assignment. [`HashRing::assign_bounded`]
//! keeps the load of every node within a bound that the caller chooses.
//!
//! # Assignment by plan
//!
//! No hash balances partitions exactly, so a cluster places the partitions of its topics by computing a plan and
//! storing it. [`planning`] reads the nodes and the current replicas from the metadata, and [`planner::plan`] computes
//! a balanced placement that moves as few replicas as it can. The replicated [`metadata`] stores the result, together
//! with the leader and the in-sync replicas (ISR) of each partition.
//!
//! ```text
//!   nodes, current replicas ──► planner ──► plan ──► reassignments, as commands in the Raft log ──► metadata
//! ```
//!
//! The [`controller`] runs on the Raft leader. It reconciles the metadata with the observed state of the nodes, keeps
//! each partition at its replication factor and spread over the racks, and carries out plans.
//!
//! # Replication
//!
//! A [`replica`] implements Kafka-style replication for one partition on one node: the leader appends records and
//! tracks the progress of its followers, which fetch from it. [`replicas`] manages all replicas of a node, and batches
//! their messages and disk writes. A partition contains [`records`], stored in a [`log`]. The [`retention`] policy of
//! the topic determines how much of the log is kept. [`upkeep`] scrubs the logs: it finds and repairs damaged
//! records.

pub mod controller;
pub mod hash;
pub mod log;
mod logarithm;
pub mod metadata;
pub mod planner;
pub mod planning;
pub mod records;
mod rendezvous;
pub mod replica;
pub mod replicas;
pub mod retention;
pub(crate) mod ring;
pub(crate) mod spread;
pub mod upkeep;

pub use self::hash::PlacementVersion;
pub use self::rendezvous::Rendezvous;
pub use self::ring::{HashRing, Moved, RackPolicy, RingError, RingNode};

use crate::base::id::NodeId;

/// Describes the leader of a partition in an error message. It takes a reference, because `#[error]` passes one.
fn describe_leader(leader: &Option<NodeId>) -> String {
    match leader {
        Some(leader) => format!("node {leader} leads"),
        None => "no node leads".to_owned(),
    }
}
