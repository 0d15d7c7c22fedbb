//! A deterministic simulator for distributed systems, which injects faults and checks invariants.
//!
//! | To simulate | Use |
//! |---|---|
//! | a rivven cluster | the `rivven-sim` binary, or [`world::run`] |
//! | your own program that embeds a node | [`Simulation`](application::Simulation), and its [chapter](guide::application) |
//! | your own state machine on a rivven cluster | [`Application`](workload::app::Application) |
//! | your own store | the [storage suite](storage::suite) |
//! | your own sans-IO protocol | [`Protocol`](protocol::Protocol), and its [tutorial](guide::protocol) |
//! | your own application that uses quinn | [`Network`](quic::Network) |
//!
//! The [guide] has examples, and lists the faults, workloads and invariants.
//!
//! # Parts and Cargo features
//!
//! Enable only the feature of the part that you use. `application` includes the two before it, and each later one all others.
//!
//! | Part | Simulates | Feature |
//! |---|---|---|
//! | [`kit`] | any sans-IO protocol | none |
//! | [`kit::quic`] | any program that uses quinn | `quic` |
//! | [`storage`], without redb and the database suite | disks | `storage` |
//! | [`application`] | any program that embeds a node | `application` |
//! | [`cluster`] | complete rivven clusters | `cluster` |
//! | [`components`] | single components of a node, in small and fast worlds | `cluster` |
//! | the binary, and progress bars | | `cli` (default) |
//!
//! # What makes runs deterministic
//!
//! Every `select!` is biased, and every map is ordered. No simulated code reads the system clock or the system's random
//! numbers; even the TLS keys are derived from the seed.
#![warn(unused_qualifications)]
// The documentation links to the items of all features.
#![cfg_attr(not(feature = "cluster"), allow(rustdoc::broken_intra_doc_links))]

#[macro_use]
mod printing;

#[cfg(feature = "application")]
pub mod application;
#[cfg(feature = "cluster")]
pub mod cluster;
// The compiler generates no code for the unused parts of a private module.
#[cfg(all(feature = "storage", not(feature = "cluster")))]
#[expect(dead_code, unused_imports, reason = "the feature `cluster` uses the rest")]
mod cluster;
#[cfg(feature = "cluster")]
pub mod components;
pub mod guide;
pub mod kit;
mod released;

#[cfg(feature = "storage")]
pub use self::cluster::storage;
#[cfg(feature = "cluster")]
pub use self::cluster::{checkers, scenario, workload, world};
pub use self::kit::protocol;
#[cfg(feature = "quic")]
pub use self::kit::quic;
#[doc(hidden)]
pub use self::released::*;
