//! A complete node over QUIC: its transport, and the builder that starts it.

pub(super) mod boxed;
pub(super) mod builder;
pub(super) mod launch;
pub(super) mod link;
pub(super) mod memory;
pub(super) mod raft_node;
pub(super) mod settings;
pub(super) mod transport;
