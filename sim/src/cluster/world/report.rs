//! The options and the result of a run, in the pure world or the turmoil world.

use core::time::Duration;
use std::collections::BTreeSet;
use std::io::Write;

use crate::cluster::app::history::History;
use crate::cluster::checkers::{Rule, Tally, Violation};
use crate::cluster::observe::coverage::Coverage;
use crate::cluster::releases::Release;
use crate::kit::faults::Effects;
use crate::kit::report::SharedPicture;

/// Options of a run.
#[derive(Default)]
pub struct Options {
    /// Rules (invariants) that are not checked.
    pub ignored: BTreeSet<Rule>,
    /// Receives one line per record of the trace, if set.
    pub trace: Option<Box<dyn Write + Send>>,
    /// Collects the data for the HTML timeline, if set.
    pub picture: Option<SharedPicture>,
    /// Skips the trace and its hash, which sweeps do not need.
    pub is_untraced: bool,
    /// Earlier release that the nodes of the pure world run before their upgrade, if set.
    pub release: Option<Release>,
}

/// Result of a run.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// The faults that had an effect, with their counts.
    pub effects: Effects,
    /// Coverage marks: the rare branches that the run reached.
    pub marks: Coverage,
    /// How often each rule was checked, and which exemptions from the rules were used.
    pub tally: Tally,
    /// Calls of the clients, with their outcomes.
    pub history: History,
    /// Simulated time that passed.
    pub simulated: Duration,
    /// Number of events that were handled; 0 in the turmoil world, which does not count them.
    pub events: u64,
    /// Number of elections won.
    pub elections: u64,
    /// Number of process starts, excluding the first start of each node.
    pub restarts: u64,
    /// Number of records (lines) in the trace. These are not the records of a partition.
    pub records: u64,
    /// Hash of the trace, which shows whether two runs were identical.
    pub hash: u64,
    /// Whether the linearizability search reached its step limit without a result.
    pub undecided: bool,
    /// Whether most checks were suspended, because a fault occurred that Raft does not tolerate, such as the loss of synced
    /// data. After such a fault, only [`Rule::Invariant`] and [`Rule::Stored`] are checked.
    pub forgiven: bool,
    /// The first violation of a rule, if any.
    pub violation: Option<Violation>,
}
