//! A deterministic simulator for distributed systems, which injects faults and checks invariants.
//!
//! | To simulate | Use |
//! |---|---|
//! | a rivven cluster | the `rivven-sim` binary, or [`world::run`] |
//! | your own state machine on a rivven cluster | [`Application`](workload::app::Application) |
//! | your own store | the [storage suite](storage::suite) |
//! | your own sans-IO protocol | [`Protocol`](protocol::Protocol), and its [tutorial](guide::protocol) |
//! | your own application that uses quinn | [`Network`](quic::Network) |
//!
//! The [guide] has examples, and lists the faults, workloads and invariants.
//!
//! # How a cluster is simulated
//!
//! The seed determines the size of the cluster, the client requests, the faults and every random choice. A scenario
//! runs in one of two worlds. The pure world runs the sans-IO nodes on an event queue, much faster than real time. The
//! turmoil world also runs the production driver, quinn and rustls, on a simulated socket, disk and clock.
//!
//! ```text
//!   seed ─► Scenario: shape, fault plan ──► JSON file: edit it, shrink it, keep it
//!              │
//!              ▼             ┌ pure:    event queue ─ Node ─ store on a simulated disk
//!           world::run ──────┤
//!              │             └ turmoil: hosts ─ driver ─ quinn, rustls, store ─ simulated socket, disk, clock
//!              │
//!              ├─► faults::NetworkFaults: drops, delays and duplicates messages, in both worlds
//!              ├─► history: client requests and their outcomes
//!              ├─► trace: every input and output ─► one hash
//!              └─► checkers: the first violated invariant ─► shrink
//! ```
//!
//! # What makes runs deterministic
//!
//! Every `select!` is biased, and every map is ordered. No simulated code reads the system clock or the system's random
//! numbers; even the TLS keys are derived from the seed.
#![warn(unused_qualifications)]

pub mod checkers;
pub mod faults;
pub mod flight;
pub mod groups;
pub mod guide;
pub mod links;
pub mod load;
pub mod observe;
pub mod protocol;
pub mod quic;
pub mod releases;
pub mod replicas;
pub mod report;
pub mod runtime;
pub mod scenario;
pub mod search;
pub mod storage;
pub mod swim;
pub mod workload;
pub mod world;

// The names that version 0.1 used in its guide.
#[doc(hidden)]
pub use self::{
    runtime::choice,
    search::shrink,
    storage::{block_device as device, folder, page_cache, suite as storage_suite},
    workload::{admin as steward, app, records},
};
