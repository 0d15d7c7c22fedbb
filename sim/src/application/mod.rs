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
//!
//! # Faults
//!
//! `World` has a method for each scripted fault, and `World::random_faults` draws faults from the seed. Only the drawn
//! ones are shrunk.
//!
//! | Fault | Scripted | Drawn |
//! |---|---|---|
//! | a process is killed, or its host loses power | `crash`, `power_loss` | yes, also with torn and reordered writes |
//! | a process is paused, with all of its tasks | `pause`, `resume` | yes; it waits up to 1 s for a call of a resource, and holds that call back |
//! | a process receives SIGTERM: `Host::terminated` | `stop`, `restart` | yes, as a rolling restart |
//! | hosts are cut off | `isolate`, `partition`, `heal` | yes, also in one direction, partly, or intermittently |
//! | datagrams are lost, duplicated, delayed or reordered | | yes |
//! | a disk is slow or full, or a sync fails | | yes |
//!
//! Clocks are always right, and no synced write is lost, because leases and Raft assume both.
//!
//! A seed fails if the test returns an error or misses its deadline, if any task panics, or if a process outlasts
//! SIGTERM by 60 s. It also fails if a node violates one of the library's invariants that observe nodes, such as
//! `state-machine-safety`. `efficiency` and `resources` are off, and so are those that need to know your requests, such
//! as `linearizability`. Your assertions take their place. A panic hook notices the panics of spawned tasks, so code
//! that takes that hook away with `take_hook` must call it.
//!
//! # Determinism
//!
//! A seed repeats only if your code is deterministic. The simulator runs the first seed twice, and each seed that
//! fails. It compares all datagrams, steps of nodes, calls of resources and `tracing` events, and names the first
//! difference with its host and its time. A seed that passes then prints a warning. **A failure that does not repeat
//! still fails the test**, with the timeline of the run that failed.
//!
//! | Source of nondeterminism | Remedy |
//! |---|---|
//! | `select!` without `biased;`, and several receivers of one `watch` channel, such as `RaftNode::watched` | the `cfg` `tokio_unstable`, which lets the simulator seed tokio |
//! | the iteration order of `HashMap` and `HashSet` | `BTreeMap`, or a hasher with a fixed key |
//! | `std::time::Instant` and `SystemTime` | `tokio::time::Instant` within a process |
//! | an `Instant` that is logged, or that leaves its process: each process has its own origin | `Host::now`, which all hosts and the test share |
//! | random numbers and UUIDs | a generator that is seeded from `Host::random` |
//! | the order in which tokio drops spawned tasks after `main` returns; the events of their destructors are not recorded | join those tasks before `main` returns |
//! | a `static`, which all hosts and all parallel runs share | a value that the program creates |
//!
//! Only the first row needs `tokio_unstable`. Everything else works without it, and the library's own code is
//! deterministic either way. The flag applies to all crates, so setting it rebuilds them. The variable `RUSTFLAGS`
//! overrides `.cargo/config.toml`. To find the other sources early, list them under `disallowed-types` and
//! `disallowed-methods` in a `clippy.toml`.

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
