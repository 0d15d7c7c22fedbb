//! A replicated SQLite. The program, the simulator and the benchmark share this code.

pub mod api;
pub mod bank;
pub mod migration;
mod sandbox;
pub mod store;
