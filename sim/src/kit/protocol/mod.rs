//! Simulates your own protocol, whose nodes are sans-IO [`Machine`]s.
//!
//! You implement one trait, [`Protocol`]. It defines how a node starts, what its outputs do, which requests clients
//! send, and which invariants must hold. The engine simulates the network, the disks, the clocks and the faults. A seed
//! determines the whole run:
//!
//! ```text
//!   seed ─► Scenario: number of nodes, fault plan ──► JSON file: edit it, shrink it, keep it
//!              │
//!              ▼            ┌─► network: delay, loss, copies, partitions ─┐
//!   clients ─► Machine ─► Action ─► disk: written, synced, lost ──────────┤─► inputs ─► Machine
//!              ▲            └─► timers: clocks that drift and jump ───────┘
//!   crashes, restarts, pauses
//! ```
//!
//! A run has three phases. In the first, faults arrive in bursts, with quiet periods between them. In the second, the
//! faults have ended, and the protocol has time to recover. In the third, every new request must be answered before the
//! run ends.
//!
//! [`main`] gives your protocol a command line. The [tutorial](crate::guide::protocol) shows every step, from an empty
//! crate to a minimal failing scenario.
//!
//! # What the engine guarantees
//!
//! - **Network.** Messages from one host to another arrive in order, unless a [reordering](FaultKind::Reordering) lets
//!   some overtake others. The second copy of a [duplicated](FaultKind::Duplication) message may arrive after newer
//!   messages. Messages in flight still arrive if their sender crashes. A message to a node that is down is lost. The
//!   network never duplicates a reply to a client.
//! - **Disk.** A [written](Action::Write) record survives if the process is killed, and the next process reads it. It
//!   is guaranteed to survive a power loss only after a [sync](Action::Sync). A process that recovers a record must
//!   therefore sync before it relies on that record.
//! - **Clocks.** The clock of a process starts at zero and is monotonic. It may drift or jump forward.
//! - **Atomicity.** A process is never interrupted between an input and the last of its outputs.

mod command_line;
mod disk;
mod drawing;
mod engine;
mod explore;
mod network;
mod outage;
mod process;
mod registers;
mod scenario;
mod search;
mod world;

use core::fmt::{self, Debug};
use core::ops::{Range, RangeInclusive};
use core::time::Duration;

use serde::{Deserialize, Serialize};

pub use rivven_cluster::machine::Machine;
pub use rivven_cluster::rng::{Seed, Stream};
pub use rivven_cluster::time::Instant;

pub use self::command_line::{command_line, main};
pub use self::engine::{Report, run};
pub use self::explore::{Explorable, Explorer, Limits, explore};
pub use self::scenario::{KINDS, Scenario, ScenarioError};
pub use self::search::{Seeds, Summary, as_test, inevitable, shrink, sweep};
pub use self::world::{Process, Request, World};
pub use crate::kit::faults::FaultKind;
pub use crate::kit::linearizability::{RegisterAction, RegisterCall};
pub use crate::kit::search::explore::Explored;
pub use crate::kit::search::inevitable::{Answer, Question};
pub use crate::kit::search::shrink::Shrunk;
pub use crate::kit::trace::Trace;

/// The input type of a protocol's machine.
pub type Input<P> = <<P as Protocol>::Machine as Machine>::Input;
/// The output type of a protocol's machine.
pub type Output<P> = <<P as Protocol>::Machine as Machine>::Output;
/// The [`Action`] type of a protocol.
pub type ActionOf<P> = Action<Input<P>, <P as Protocol>::Record, <P as Protocol>::Reply>;

/// Describes a protocol to the simulator. Nodes are numbered from 1.
///
/// Each run gets its own clone, so the fields may hold state for the checks, such as all decisions made so far.
pub trait Protocol: Clone {
    /// The sans-IO machine that runs on each node.
    type Machine: Machine<Input: Clone + Debug, Output: Debug>;
    /// A record on the disk of a node.
    type Record: Clone + Debug;
    /// The reply to a client request.
    type Reply: Clone + Debug;

    /// Enables the `explore` command if set to `Some(explore)`, which requires the protocol to be [`Explorable`].
    const EXPLORE: Explorer<Self> = None;

    /// Creates the machine of a node, at its first start and after each crash.
    fn start(&self, start: &Start<'_, Self::Record>) -> Self::Machine;

    /// Translates an output of a node's machine into the actions that the simulator performs.
    fn actions(&mut self, node: u64, output: Output<Self>) -> Vec<ActionOf<Self>>;

    /// Generates the next client request, and picks the node that receives it. Returns `None` to skip this request.
    fn request(&self, _id: RequestId, _nodes: u64, _choices: &mut Stream) -> Option<(u64, Input<Self>)> {
        None
    }

    /// Checks the invariants that must hold after every step of a node.
    ///
    /// # Errors
    ///
    /// Returns the [`Violation`] if an invariant does not hold. The run then ends.
    fn check(&mut self, _world: &World<Self>) -> Verdict {
        Ok(())
    }

    /// Checks the invariants that must hold at the end of a run, long after the last fault.
    ///
    /// # Errors
    ///
    /// Returns the [`Violation`] if an invariant does not hold.
    fn check_end(&mut self, _world: &World<Self>) -> Verdict {
        Ok(())
    }

    /// Describes the state of a node for the [timeline](crate::kit::report), for example with its `Debug` output.
    fn describe(&self, _machine: &Self::Machine) -> String {
        String::new()
    }

    /// Describes a request as a register operation, so that the engine can check it for linearizability.
    ///
    /// `reply` is `None` if the client received no reply. Return `None` if the request is not a register operation, or
    /// if the reply says that it was rejected.
    fn register(&self, _request: &Input<Self>, _reply: Option<&Self::Reply>) -> Option<RegisterCall> {
        None
    }

    /// Returns whether the protocol must tolerate faults of this kind, which is one of [`KINDS`].
    ///
    /// The simulator injects only the kinds for which this returns `true`. By default, it injects all of them.
    fn survives(&self, _kind: FaultKind) -> bool {
        true
    }

    /// Returns the [coverage marks](Action::Mark) that a sweep of 500 seeds or more must reach.
    fn marks(&self) -> &'static [&'static str] {
        &[]
    }

    /// Returns the number of nodes, the delays and the duration of the runs.
    fn setting(&self) -> Setting {
        Setting::default()
    }
}

/// The arguments of [`Protocol::start`].
#[derive(Clone, Copy, Debug)]
pub struct Start<'a, R> {
    /// Number of the node, from 1.
    pub node: u64,
    /// Number of nodes in the run.
    pub nodes: u64,
    /// The records on the disk, in the order in which they were written. The last ones may not be durable yet.
    pub records: &'a [R],
    /// Seed for the random choices of this process.
    pub seed: Seed,
}

/// An effect that the simulator performs for a node. `I` is the input type, `R` the record type and `A` the reply type.
#[derive(Clone, Debug, Eq, Hash, PartialEq)]
pub enum Action<I, R, A> {
    /// Sends a message, which becomes an input of another node.
    Send {
        /// Number of the receiver, from 1.
        to: u64,
        /// Input for the receiver.
        input: I,
    },
    /// Writes a record. It becomes durable with the next sync.
    Write(R),
    /// Makes all records written so far durable. The node receives this input when the sync completes.
    Sync(I),
    /// Sets a timer on the node's clock. The node receives an input when it fires. A crash cancels the timer.
    Wait {
        /// Time until the timer fires.
        after: Duration,
        /// Input for the node.
        input: I,
    },
    /// Replies to a client request. The client ignores all replies but the first that arrives.
    Reply {
        /// ID of the request.
        to: RequestId,
        /// The reply.
        reply: A,
    },
    /// Records a coverage mark: the node has reached a rare case. A sweep prints the total of each mark.
    Mark(&'static str),
}

/// Identifies a client request. Requests are numbered from 1.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct RequestId(pub u64);

/// The size, latencies and duration of a run. Times are in milliseconds unless the field name says otherwise.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Setting {
    /// Minimum and maximum number of nodes. The maximum is at most 60.
    pub nodes: RangeInclusive<u64>,
    /// Range of the time between two requests.
    pub request_interval: Range<u64>,
    /// Range of the delay of a message, without faults.
    pub message_micros: Range<u64>,
    /// Range of the duration of a sync, without faults.
    pub sync_micros: Range<u64>,
    /// Time by which all faults have ended.
    pub faults_until: u64,
    /// Time by which the protocol must have recovered. Requests that are sent later must be answered.
    pub recovered_by: u64,
    /// Time at which clients stop sending requests.
    pub requests_until: u64,
    /// End of the run.
    pub ends: u64,
}

impl Default for Setting {
    fn default() -> Setting {
        Setting {
            nodes: 3..=5,
            request_interval: 5..200,
            message_micros: 100..4000,
            sync_micros: 500..8000,
            faults_until: 20_000,
            recovered_by: 25_000,
            requests_until: 28_000,
            ends: 33_000,
        }
    }
}

impl Setting {
    /// Asserts that no range is empty, and that the phases are in order.
    fn assert_sound(&self) {
        assert!(!self.nodes.is_empty(), "`nodes` is empty");
        assert!(*self.nodes.start() > 0, "`nodes` begins at 0");
        assert!(*self.nodes.end() <= scenario::NODES_MAX, "`nodes` ends above {}", scenario::NODES_MAX);
        for range in [&self.request_interval, &self.message_micros, &self.sync_micros] {
            assert!(!range.is_empty(), "a range of the setting is empty: {range:?}");
        }
        let phases = [self.faults_until, self.recovered_by, self.requests_until, self.ends];
        assert!(phases.is_sorted(), "the phases of the setting are not in order: {phases:?}");
    }
}

/// A violated invariant. [`shrink`] and [`inevitable`] compare violations by `rule`, and ignore `what`.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Violation {
    /// Name of the invariant, such as `atomicity`.
    pub rule: String,
    /// Description of what happened.
    pub what: String,
}

impl Violation {
    /// Name of the invariant that no machine or check panics.
    pub const PANIC: &str = "panic";
    /// Name of the invariant that every request sent after [`Setting::recovered_by`] is answered.
    pub const LIVENESS: &str = "liveness";
    /// Name of the invariant that the history of each register is linearizable.
    pub const LINEARIZABILITY: &str = "linearizability";

    /// Creates a violation of the invariant named `rule`.
    pub fn new(rule: impl Into<String>, what: impl Into<String>) -> Violation {
        Violation { rule: rule.into(), what: what.into() }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.what)
    }
}

/// Result of a check.
pub type Verdict = Result<(), Violation>;

/// Checks one invariant, like an `assert!` that returns a [`Verdict`].
///
/// # Errors
///
/// If `holds` is false, returns a violation of the invariant named `rule`, with the description from `what`.
pub fn ensure(holds: bool, rule: &str, what: impl FnOnce() -> String) -> Verdict {
    if holds { Ok(()) } else { Err(Violation::new(rule, what())) }
}
