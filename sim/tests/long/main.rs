//! Tests of the library in the full tier: long random sequences and exhaustive searches, which need an optimized build.
//!
//! They are in this package because Cargo builds the binary of a package with its tests, and this one is optimized anyway.
#![expect(
    clippy::unwrap_used,
    clippy::wildcard_enum_match_arm,
    reason = "a test fails on anything unexpected"
)]

mod bounded;
mod machine_laws;
mod planner;

#[path = "../../../tests/support/cluster.rs"]
mod cluster;
#[path = "../../../tests/support/mod.rs"]
mod support;
