//! What runs on a simulated cluster: the application, its clients, and the people who operate the cluster.
//!
//! The clients of an [`Application`](app::Application) send its commands and queries, and their [history] is checked for
//! linearizability. Everything else is a *program*: a task that uses the library's async client. Programs run unchanged in
//! both worlds: the pure world, which drives sans-IO nodes, and the turmoil world, which runs them over QUIC.
//!
//! | Module | Programs |
//! |---|---|
//! | `generator` | callers that draw from the whole API, among them the administrators and the consumers |
//! | [`coordination`] | locks and the other recipes, transactions and watches |
//! | [`records`] | producers |
//! | [`group`] | the members of a consumer group |
//! | `embedder` | an application that embeds a client, and is shut down under load |
//! | `backups` | an operator who backs up the running cluster |
//! | `hoarder` | clients that fill the disks of the databases |
//! | `monitor` | an operator who polls the health, and clients that keep a lease or a session |
//! | `tenants`, `suspensions`, `evictions` | operators who change the access of clients, and clients that try to exceed it |
//! | `operator`, `procedures` | membership changes, and the procedures of the operations manual |
//!
//! # Which seeds run what
//!
//! A *trial* is a run that demands that calls succeed. In a *graceful* trial, an operator follows a procedure without faults.
//!
//! | Workload | Seeds | Behavior |
//! |---|---|---|
//! | Application clients | all | Two or three clients, in a full run up to five, read, write and compare-and-set private and shared keys, and use the ledger. |
//! | Administrators | half | Create, extend and delete topics, drain nodes, execute plans, elect leaders, move replicas and change weights. They read possibly stale metadata, so some of their commands are invalid. |
//! | Producers and consumers | the same half | Write with each kind of acknowledgment, and read, seek and resume. Topics have unlimited, time-based or size-based retention. |
//! | Consumer group | an eighth | Members process records at least once, at most once or exactly once. They leave, crash and stall. |
//! | Coordination | a quarter | Clients use exclusive and shared locks, elections, semaphores, barriers, registrations, transactions and watches. Some crash while they hold a lock. |
//! | Embedder | graceful trials, and an eighth of the runs without a trial | An application is shut down while it holds a lock and writes keys and records. Its calls must complete, its lock must pass on, and later calls must fail at once. In the turmoil world it runs on the client of each node. |
//! | Joining nodes | a quarter | One or two nodes start later and know a single address. Sometimes an operator adds one of them, too. They must be members at the end, unless that address belongs to a lost node. |
//! | Tenants | a fifth | An operator keeps restricting, revoking and reinstating three named clients, which try every kind of request, and each other's sessions. Removed nodes send requests, too. The other programs run as a restricted client. |
//! | Suspensions | some of the runs with tenants | The operator also takes away the grants or revokes the name of the other programs, and gives their access back. It evicts the holder of a lock, and checks the responses to the holder and its successor. |
//! | Monitor | all | Polls `health` throughout the run. In a trial, another program keeps a lease. |
//! | Explorers | three quarters | One or two clients or operators draw calls about topics, records, groups, keys, locks, timers, nodes, tokens and access. |
//! | Mistakes (`blunders`) | an eighth | There is one more explorer, and all explorers also send requests that are invalid, too large or not permitted. The clients of transactions also make stale reads. |
//! | Gossip | three fifths | The nodes run SWIM over a network with the same faults. In one run of eight, they listen on `0.0.0.0` and must find their own addresses (pure world). |
//! | Lease reads | a third | Leaders answer queries under a read lease. Clocks do not jump, and drift only as far as leases tolerate. |
//! | Rolling upgrade | a third | The nodes start at an earlier feature level and restart one by one at the current level. One is sometimes rolled back. |
//!
//! Half of the application clients use a session, so their retries must be applied exactly once. A third of the clients
//! mostly send queries, which exposes a deposed leader that still serves stale reads. Clients cancel requests at random
//! moments. In the pure world they also pause, and a third of them are in-process clients of a node.

pub(crate) mod actor;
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
mod suspensions;
pub(crate) mod tenants;
pub mod upgrades;

pub use super::app::{history, ledger};
