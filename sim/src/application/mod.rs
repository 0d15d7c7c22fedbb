//! Runs your own service on simulated hosts: in virtual time, under faults, from an ordinary `#[test]`.
//!
//! `docs/test/application.md` introduces this module. `docs/test/services.md` lists the faults, what fails a test, the sources of
//! nondeterminism, and what cannot run in virtual time.
//!
//! | Item | Purpose |
//! |---|---|
//! | [`Simulation`] | the settings of a test, and its seeds |
//! | [`World`] | what the test controls in one run: the hosts and their faults |
//! | [`Host`] | what the program gets on each host: its node, its client, and SIGTERM |
//! | [`net`], [`fs`], [`async_fs`] | the sockets and the files of a host |
//! | [`Resource`] | a model of an external system, such as a database |
//! | [`TurmoilCluster`] | nodes for a test that uses turmoil instead |
//!
//! # How it works
//!
//! turmoil cannot pause a host, and fencing tokens exist to survive pauses. So this module has its own scheduler. It reuses the
//! sockets, disks, faults and invariant checkers of the [turmoil-based cluster simulator](crate::world::turmoil).
//!
//! ```text
//!   each millisecond:   resource calls, TCP segments ─► the test ─► faults, supervisors ─► host 1 ─► host 2 ─► …
//! ```
//!
//! The test and each process have a tokio runtime with a paused clock. A *step* runs the tasks of one runtime until all of them
//! wait, and then advances its clock by a millisecond. A paused process gets no steps. A crash disconnects the disk and the network,
//! and then drops the runtime, so no destructor has an effect outside the process.
//!
//! Each run has a thread of its own. The thread that spawned it acts as a watchdog, and reports a step that does not end.
//!
//! # Why not turmoil's sockets and files
//!
//! The sockets and files of turmoil 0.7 work only under turmoil's scheduler. Its standalone crates would work under this module's
//! scheduler, but they make correct programs fail:
//!
//! | Crate | Fails when | Lacks |
//! |---|---|---|
//! | turmoil-net 0.1 | one acknowledgement is lost, which times the connection out; a reader empties a full window in small reads, which blocks the writer forever | the power loss of a host |
//! | turmoil-fs 0.1 | an open file is renamed or replaced, because a handle refers to its path | a crash between two calls; a disk that is full for a while; a failed sync that loses data |
//!
//! So this module builds on the simulator's own parts. UDP uses the same sockets as the nodes. TCP segments are retransmitted like
//! the calls of a resource. Files use the same simulated page cache as the segment log.

pub mod async_fs;
mod chaos;
mod connections;
mod context;
mod difference;
mod events;
mod explanation;
mod failure;
pub mod fs;
mod generator;
mod hooks;
mod host;
mod in_turmoil;
mod invocation;
mod journal;
mod kernel;
mod lifetimes;
mod log;
mod messages;
pub mod net;
mod plan;
mod process;
mod resource;
mod run;
mod schedule;
mod scheduler;
mod settings;
mod simulation;
mod summary;
mod supervisor;
mod system;
mod tally;
mod world;

pub use self::failure::Failure;
pub use self::host::Host;
pub use self::in_turmoil::TurmoilCluster;
pub use self::resource::{NoAnswer, Resource};
pub use self::simulation::Simulation;
pub use self::summary::Summary;
#[doc(hidden)]
pub use self::system::System;
pub use self::world::World;
