//! A deterministic simulator for distributed systems, which injects faults and checks invariants.
//!
//! | To simulate | Use |
//! |---|---|
//! | a rivven cluster | the `rivven-sim` binary, or [`world::run`] |
//! | your own tokio service, with or without a node | [`Simulation`](application::Simulation), and `docs/test/application.md` |
//! | your own state machine on a rivven cluster | [`Application`](workload::app::Application) |
//! | your own store | the [storage suite](storage::suite) |
//! | your own sans-IO protocol | [`Protocol`](protocol::Protocol), and `docs/test/protocol.md` |
//! | your own application that uses quinn | [`Network`](quic::Network) |
//!
//! Paths that begin with `docs/` are pages of the manual in the repository. There are also [examples](guide::examples).
//!
//! # Parts and Cargo features
//!
//! Enable only the feature of the part that you use. `application` includes the two before it, and `cluster` all others.
//!
//! | Part | Simulates | Feature |
//! |---|---|---|
//! | [`kit`] | any sans-IO protocol | none |
//! | [`kit::quic`] | any program that uses quinn | `quic` |
//! | [`storage`], without redb and the database suite | disks | `storage` |
//! | [`application`] | any tokio service | `application` |
//! | [`storage`], as a backend of redb | the disk of a database | `redb` |
//! | [`cluster`] | complete rivven clusters | `cluster` |
//! | [`components`] | single components of a node, in small and fast worlds | `cluster` |
//! | the binary, and progress bars | | `cli` (default) |
//!
//! # What makes runs deterministic
//!
//! Every `select!` is biased, and every map is ordered. No simulated code reads the system clock or the system's random
//! numbers; even the TLS keys are derived from the seed.
//!
//! # Source layout
//!
//! Each part imports only the ones above it.
//!
//! | Part | Module | Contents |
//! |---|---|---|
//! | `kit` | `protocol`, `quic` | the simulation of your own protocols and QUIC applications |
//! | | `runtime`, `faults` | the event queue, clocks and random choices; the faults and their bursts |
//! | | `trace`, `report` | the trace and its hash; the HTML timeline |
//! | | `search`, `linearizability` | `shrink`, `inevitable` and `explore`; the checker for registers |
//! | `cluster` | `scenario`, `faults` | the shape of a run, and its fault plan |
//! | | `world`, `storage` | the pure and the turmoil world; simulated disks and the storage suite |
//! | | `workload`, `checkers` | the built-in application and its clients; the invariants |
//! | | `observe`, `search` | coverage marks; `sweep` and `merge` |
//! | | `releases`, `flight` | nodes of earlier releases; the replay of flight recordings |
//! | `application` | | the scheduler and the API for services, with their sockets and files |
//! | `components` | one for each command | the component worlds, each with a function `run_seed` for one seed |
//! | `cli` | | the commands of the `rivven-sim` binary |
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
