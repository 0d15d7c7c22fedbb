//! The simulator's full tier: what it finds, and what it promises about itself.
//!
//! `flight` is a separate program, because real time passes in it.

mod application;
mod cli;
mod determinism;
mod exhaustive;
mod failed_sync;
mod forgetful_store;
mod fuzz;
mod protocol;
mod quic;
mod released;
mod releases;
mod replicas;
mod storage;
mod swim;
mod upgrades;
mod worlds;

#[path = "../../../tests/support/help.rs"]
mod help;
#[expect(dead_code, reason = "the tests of the library use the rest")]
#[path = "../../../tests/support/pages.rs"]
mod pages;

/// As in the program.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
