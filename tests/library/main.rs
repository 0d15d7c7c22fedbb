//! Tests of the library within one process. They are one program, so that they share their build and run in parallel.
#![cfg(feature = "cli")]
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "the tests use real files and sockets"
)]
#![expect(clippy::wildcard_enum_match_arm, reason = "a test fails on anything unexpected")]

mod driver;
mod manual;
mod node_allocations;
mod placement;
mod quic;
mod raft;
mod sans_io;
mod serialized_names;
mod shared_map;
mod state_on_disk;
mod storage;
mod swim_allocations;
mod swim_quic;
mod wire;

#[path = "../support/cluster.rs"]
mod cluster;
#[path = "../support/help.rs"]
mod help;
#[path = "../support/pages.rs"]
mod pages;
#[path = "../support/ports.rs"]
mod ports;
#[path = "../support/mod.rs"]
mod support;
