//! Simulation of SWIM alone, at sizes that are too expensive for complete nodes: ten thousand members and more.
//!
//! [`world`] runs the production state machines on a queue of events. [`theory`] measures what the literature
//! promises, and reports where it is not met. [`chaos`] searches for an order of events that breaks a small cluster.
//! [`fleet`] simulates what happens to many members at once. [`small`] tries all orders of a few events.
//! `solo` gives one member drawn settings, invalid messages and floods. `over_quic` adds the driver and the transport.
//!
//! `rivven-sim component swim` has two modes:
//!
//! - `--members N` measures load, failure detection, dissemination, joining, merging and churn, and compares the
//!   results with theory. `--long` adds hours of simulated packet loss and the experiment from the Lifeguard paper.
//! - `--seeds SEEDS` checks every step of a few members under crashes, restarts without state, pauses, network
//!   partitions, loss, departures, swapped addresses and corrupted datagrams. One seed in eight clones a host. Another
//!   one in eight splits dozens of members into halves: a short split must not get any member declared dead, and after
//!   a long split the halves must merge again.
//!
//! `solo` runs in a quarter of the seeds. Its member must drop exactly the invalid datagrams, and keep its limits.

pub mod chaos;
pub mod fleet;
mod over_quic;
pub mod small;
mod solo;
pub mod theory;
pub mod world;

#[doc(hidden)]
pub use self::theory as gates;
