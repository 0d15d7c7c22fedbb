//! What runs on a simulated cluster: the application, its clients, and the people who operate the cluster.
//!
//! The clients of an [`Application`](app::Application) send its commands and queries, and their [history] is checked for
//! linearizability. Everything else is a program on the library's async client, which runs unchanged in both worlds:
//!
//! | Module | Programs |
//! |---|---|
//! | `generator` | callers that draw from the whole API, among them the administrators and the consumers |
//! | [`coordination`] | locks and the other recipes, transactions and watches |
//! | [`records`] | producers |
//! | [`group`] | the members of a consumer group |
//! | `backups` | an operator who backs up the running cluster |
//! | `hoarder` | clients that fill the disks of the databases |
//! | `monitor` | an operator who polls the health, and clients that keep a lease or a session |
//! | `tenants`, `suspensions`, `evictions` | operators who change the access of clients, and clients that try to exceed it |
//! | `operator`, `procedures` | membership changes, and the procedures of the operations manual |

pub mod admin;
pub mod app;
mod backups;
mod calls;
mod claims;
pub mod coordination;
pub mod default_app;
pub(crate) mod embedder;
mod evictions;
mod generator;
pub mod group;
mod hoarder;
mod monitor;
mod operator;
mod procedures;
pub(crate) mod programs;
pub mod records;
pub(crate) mod stage;
mod suspensions;
pub(crate) mod tenants;
pub mod upgrades;

pub use super::app::{history, ledger};
