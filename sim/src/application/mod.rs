//! Runs your own program, with its `RaftNode`, on simulated hosts: in virtual time, under faults, from an ordinary `#[test]`.
//!
//! `docs/test/application.md` introduces this module, and lists what cannot run in virtual time.
//!
//! | Type | Is |
//! |---|---|
//! | [`Simulation`] | the settings of a test, and its seeds |
//! | [`World`] | what the test controls in one run: the hosts and their faults |
//! | [`Host`] | what the program gets on each host: its node, and SIGTERM |
//! | [`Resource`] | a model of an external system, such as a database |
//!
//! # How it works
//!
//! turmoil cannot pause a host, and a pause is the fault that fencing tokens exist for. So this module has a scheduler of its own,
//! over the sockets, disks and checkers of the [turmoil world](crate::world::turmoil).
//!
//! ```text
//!   each millisecond:   calls of resources ─► the test ─► faults, supervisors ─► host 1 ─► host 2 ─► …
//! ```
//!
//! The test and each process have a tokio runtime with a paused clock. A *step* runs the tasks of one runtime until all of them
//! wait, and then advances its clock by a millisecond. A paused process gets no steps. A crash disconnects the disk and the network,
//! and then drops the runtime, so no destructor has an effect outside the process.
//!
//! Each run has a thread of its own. The thread that has started it is the watchdog, which reports a step that does not end.

mod calls;
mod difference;
mod explanation;
mod failure;
mod hooks;
mod host;
mod invocation;
mod journal;
mod plan;
mod process;
mod resource;
mod run;
mod schedule;
mod scheduler;
mod settings;
mod simulation;
mod supervisor;
mod world;

pub use self::failure::{Failure, Summary};
pub use self::host::Host;
pub use self::resource::{NoAnswer, Resource};
pub use self::simulation::Simulation;
pub use self::world::World;
