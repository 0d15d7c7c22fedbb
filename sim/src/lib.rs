//! Simulates distributed systems from one seed, with faults, and checks their rules.
//!
//! There are three things to simulate: any [protocol] whose nodes are state machines, any program that uses
//! [QUIC](quic), and whole rivven clusters. The rest of this page is about clusters.
//!
//! The seed of a run decides the size of the cluster, what its clients do, which faults hit and when, and every
//! random draw of every part. A run is played in one of two worlds. In the pure world, the machines run alone on a
//! queue of events, much faster than real time. In the turmoil world, the production driver, quinn, rustls and redb
//! run on a simulated socket, disk and clock.
//!
//! ```text
//!   seed ─► Scenario: shape, plan of faults ──► JSON file, edited, shrunk, pinned
//!              │
//!              ▼             ┌ pure:    queue ─ Node ─ disk (batches, or a real store on faulty blocks)
//!           world::run ──────┤
//!              │             └ turmoil: hosts ─ driver ─ quinn, rustls, store ─ socket, device, clock
//!              │
//!              ├─► faults::NetworkFaults: the fate of each message  (the same for both worlds)
//!              ├─► history: what clients called, and the outcomes
//!              ├─► trace: every input and output ─► one hash
//!              └─► checkers: one rule per file ─► the first violation ─► shrink
//! ```
//!
//! The [guide] shows how to use the simulator, and how to simulate your own state machine.
//!
//! # What makes runs reproducible
//!
//! All `select!`s are biased and all maps are ordered. Nothing reads the system's time or random numbers: TLS draws its
//! keys from the seed, too. Writes of a dying process do not reach its disk, but messages that it has sent still
//! arrive.
#![warn(unused_qualifications)]

pub mod checkers;
pub mod faults;
pub mod flight;
pub mod groups;
pub mod guide;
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
