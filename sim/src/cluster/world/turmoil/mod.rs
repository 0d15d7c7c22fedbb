//! The turmoil world, whose hosts run the production code on a simulated socket, disk and clock.
//!
//! The driver, the store, quinn and rustls are the real ones, and turmoil gives each host its own clock. Time advances
//! in steps of one millisecond, which makes this world much slower than the pure world. It finds bugs in the code
//! between the sans-IO protocols and the network.

mod clients;
mod host;
mod host_commands;
mod neighbor;
mod operations;
mod phases;
mod recorder;
mod renewal;
mod run;
mod shared;
mod worker;

pub use self::run::run;
