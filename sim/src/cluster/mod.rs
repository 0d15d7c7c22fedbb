//! Simulates complete rivven clusters.
//!
//! The seed determines the size and the settings of the cluster (its *shape*), the client requests, the faults and
//! every random choice. A scenario runs in one of two environments, called *worlds*. The pure world runs the sans-IO
//! nodes on an event queue, much faster than real time. The turmoil world, built on the `turmoil` crate, also runs the
//! production driver, quinn and rustls, on a simulated socket, disk and clock.
//!
//! ```text
//!   seed ─► Scenario: shape, fault plan ──► JSON file: edit it, shrink it, keep it
//!              │
//!              ▼             ┌ pure:    event queue ─ Node ─ store on a simulated disk
//!           world::run ──────┤
//!              │             └ turmoil: hosts ─ driver ─ quinn, rustls, store ─ simulated socket, disk, clock
//!              │
//!              ├─► kit::faults::NetworkFaults: drops, delays and duplicates messages, in both worlds
//!              ├─► history: client requests and their outcomes
//!              ├─► trace: every input and output ─► one hash
//!              └─► checkers: the first violated invariant ─► shrink
//! ```

#[cfg(feature = "application")]
pub(crate) mod app;
#[cfg(feature = "application")]
pub mod checkers;
#[cfg(feature = "application")]
pub mod faults;
#[cfg(feature = "cluster")]
pub mod flight;
#[cfg(feature = "application")]
pub mod observe;
#[cfg(feature = "cluster")]
pub mod releases;
#[cfg(feature = "application")]
pub mod scenario;
#[cfg(feature = "cluster")]
pub mod search;
pub mod storage;
#[cfg(feature = "cluster")]
pub mod workload;
#[cfg(feature = "application")]
pub mod world;
