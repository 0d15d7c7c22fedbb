//! A complete node over QUIC: its transport, and the builders that start it.

// Rustdoc lists the `impl RaftNode` blocks in the order of these declarations.
mod expiry_gauge;
pub(super) mod start;

pub(super) mod boxed;
pub(super) mod builder;
pub(super) mod clients;
pub(super) mod control;
mod disk_usage;
pub(super) mod embedded;
pub(super) mod error;
pub(crate) mod ignored;
pub(super) mod launch;
mod lineage_notifier;
pub(super) mod link;
pub(super) mod memory;
pub(super) mod raft_config;
pub(super) mod raft_node;
pub(super) mod reachability;
pub(super) mod settings;
mod termination;
pub(super) mod transport;
