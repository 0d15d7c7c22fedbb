//! Nodes in this process, over real QUIC on loopback and mostly on real files.
//!
//! All tests are one program: most of the build time is spent on the node, which all of them start.
#![cfg(feature = "cli")]

mod admission;
mod backlogs;
mod broker;
mod coordination;
mod full_disk;
mod groups;
mod harness;
mod loopback;
mod membership;
mod partition_manager;
#[path = "../support/ports.rs"]
mod ports;
mod records;
mod repair;
mod seed_api;
mod sessions;
mod slow_machine;
mod snapshots;
mod state_machine;
mod stranger;
mod strangers;
#[path = "../support/mod.rs"]
mod support;
