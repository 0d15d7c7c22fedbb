//! The bodies of the fuzz targets.
//!
//! They are library functions so that the test suite can run them on stable Rust, with the corpora in git. The input of
//! a target is either untrusted data (`wire`, `config`) or a *tape*: bytes that determine the random decisions of a run
//! ([`rivven_cluster::rng::Stream::behind`]), so that changing one byte changes one decision.
//! `src/guide/fuzzing.md` explains how to run the targets.

mod config;
mod metadata;
mod node;
mod planner;
mod raft;
mod storage;
mod wire;
mod worlds;

/// The name and body of a target. The body panics if it finds a bug, and otherwise returns a measure of its progress.
pub type Target = (&'static str, fn(&[u8]) -> usize);

/// All targets.
pub const TARGETS: [Target; 10] = [
    ("cluster", worlds::cluster),
    ("config", config::config),
    ("metadata", metadata::metadata),
    ("node", node::node),
    ("planner", planner::planner),
    ("raft", raft::raft),
    ("replica", worlds::replica),
    ("storage", storage::storage),
    ("swim", worlds::swim),
    ("wire", wire::wire),
];

pub use self::config::config;
pub use self::metadata::metadata;
pub use self::node::node;
pub use self::planner::planner;
pub use self::raft::raft;
pub use self::storage::storage;
pub use self::wire::wire;
pub use self::worlds::{cluster, replica, swim};
