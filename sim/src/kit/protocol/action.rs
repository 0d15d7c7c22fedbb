//! The types that a protocol and the simulator exchange: start arguments, actions, run parameters and check results.

use core::fmt::{self, Debug};
use core::ops::{Range, RangeInclusive};
use core::time::Duration;

use rivven_cluster::rng::Seed;
use serde::{Deserialize, Serialize};

/// Maximum number of nodes in a run.
pub(super) const NODES_MAX: u64 = 60;

/// The arguments of [`Protocol::start`](super::Protocol::start). `R` is the type of the records on the disk.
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
    /// Appends a record to the node's disk. It becomes durable with the next sync.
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

/// The parameters of a run: its size, its latencies, and the ends of its phases.
///
/// Values are drawn at random from the ranges. Points in time count from the start of the run.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Setting {
    /// Minimum and maximum number of nodes. The maximum is at most 60.
    pub nodes: RangeInclusive<u64>,
    /// Time between two requests, in milliseconds.
    pub request_interval: Range<u64>,
    /// Delay of a message without faults, in microseconds.
    pub message_micros: Range<u64>,
    /// Duration of a sync without faults, in microseconds.
    pub sync_micros: Range<u64>,
    /// Time by which all faults have ended, in milliseconds.
    pub faults_until: u64,
    /// Time by which the protocol must have recovered, in milliseconds. Requests that are sent later must be answered.
    pub recovered_by: u64,
    /// Time at which clients stop sending requests, in milliseconds.
    pub requests_until: u64,
    /// Time at which the run ends, in milliseconds.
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
    pub(super) fn assert_valid(&self) {
        assert!(!self.nodes.is_empty(), "`nodes` is empty");
        assert!(*self.nodes.start() > 0, "`nodes` begins at 0");
        assert!(*self.nodes.end() <= NODES_MAX, "`nodes` ends above {}", NODES_MAX);
        for range in [&self.request_interval, &self.message_micros, &self.sync_micros] {
            assert!(!range.is_empty(), "a range of the setting is empty: {range:?}");
        }
        let phase_ends_ms = [self.faults_until, self.recovered_by, self.requests_until, self.ends];
        assert!(phase_ends_ms.is_sorted(), "the phases of the setting are not in order: {phase_ends_ms:?}");
    }
}

/// A violated invariant, or *rule*.
///
/// The searches [`shrink`](super::shrink) and [`inevitable`](super::inevitable) treat two violations of the same rule as
/// the same failure, even if their descriptions differ.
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
    pub fn new(rule: impl Into<String>, description: impl Into<String>) -> Violation {
        Violation { rule: rule.into(), what: description.into() }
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
/// If `condition` is false, returns a violation of the invariant named `rule`, with the description from `describe`.
pub fn ensure(condition: bool, rule: &str, describe: impl FnOnce() -> String) -> Verdict {
    if condition { Ok(()) } else { Err(Violation::new(rule, describe())) }
}
