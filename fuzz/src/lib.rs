//! The bodies of the fuzz targets.
//!
//! They are library functions so that the test suite can run them without a fuzzer, with the corpora in git. The input of
//! a target is either untrusted data or a *tape*: bytes that determine the random decisions of a run
//! ([`rivven_cluster::rng::Stream::behind`]), so that changing one byte changes one decision.
//! `docs/test/fuzzing.md` explains how to run the targets.
//!
//! | Target | Exercises | Checks, besides the absence of panics |
//! |---|---|---|
//! | `wire` | the frame decoder | decoding makes progress, and each frame survives a round trip |
//! | `config` | the YAML configuration parser | an error describes the problem and names a line that exists |
//! | `token` | the text of join tokens | an accepted token prints as it was written, and its debug output hides the secret |
//! | `join` | the messages of the token exchange | a request survives a round trip |
//! | `position` | the keys and values of consumer groups | each survives a round trip |
//! | `typed` | commands, queries and snapshots of a typed state machine with the key-value store | the state survives a round trip |
//! | `backup` | backup files | a restored store opens |
//! | `checkpoint` | the checkpoint of the segment log | a damaged checkpoint does not change what a start finds |
//! | `metadata` | commands on the partition metadata | the metadata stays consistent; a rejected command changes nothing |
//! | `planner` | replica placement | the plan is valid and does not depend on the order of its arguments |
//! | `raft` | three Raft members with crashes, without snapshots or membership changes | one leader per term; members apply the same entries; applied entries are durable on a quorum |
//! | `node` | three nodes with restarts, disk errors and corrupted messages | each node's invariants; no alarm about a correct peer |
//! | `storage` | both stores with power losses, failed syncs and bit flips | the recovered state matches a model |
//! | `replica` | the simulation of one partition | all invariants of `rivven-sim component replicas` |
//! | `swim` | the simulation of a few SWIM members | all invariants of `rivven-sim component swim --seeds N` |
//! | `cluster` | the pure world; the tape determines the cluster shape and the fault plan | all invariants of that world except `liveness` |
//!
//! `cluster` simulates at most three seconds for each input, so use a sweep for operations and procedures.

#[cfg(feature = "storage")]
mod backup;
#[cfg(feature = "storage")]
mod checkpoint;
#[cfg(feature = "config")]
mod config;
#[cfg(feature = "quic")]
mod join;
#[cfg(feature = "worlds")]
mod metadata;
#[cfg(feature = "worlds")]
mod node;
#[cfg(feature = "worlds")]
mod planner;
mod position;
#[cfg(feature = "worlds")]
mod raft;
#[cfg(feature = "worlds")]
mod storage;
#[cfg(feature = "quic")]
mod token;
mod typed;
mod wire;
#[cfg(feature = "worlds")]
mod worlds;

/// The name and body of a target. The body panics if it finds a bug, and otherwise returns a measure of its progress.
pub type Target = (&'static str, fn(&[u8]) -> usize);

/// All targets.
#[cfg(feature = "all")]
pub const TARGETS: [Target; 16] = [
    ("backup", backup),
    ("checkpoint", checkpoint),
    ("cluster", cluster),
    ("config", config),
    ("join", join),
    ("metadata", metadata),
    ("node", node),
    ("planner", planner),
    ("position", position),
    ("raft", raft),
    ("replica", replica),
    ("storage", storage),
    ("swim", swim),
    ("token", token),
    ("typed", typed),
    ("wire", wire),
];

#[cfg(feature = "config")]
pub use self::config::config;
#[cfg(feature = "storage")]
pub use self::{backup::backup, checkpoint::checkpoint};
#[cfg(feature = "quic")]
pub use self::{join::join, token::token};
#[cfg(feature = "worlds")]
pub use self::{
    metadata::metadata,
    node::node,
    planner::planner,
    raft::raft,
    storage::storage,
    worlds::{cluster, replica, swim},
};
pub use self::{position::position, typed::typed, wire::wire};
