//! The names of the rules: those of Raft (Raft Fig. 3) and our own.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

macro_rules! rules {
    ($($(#[$doc:meta])* $rule:ident $name:literal,)*) => {
        /// A rule that the checkers enforce.
        #[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
        pub enum Rule { $($(#[$doc])* $rule,)* }

        impl Rule {
            /// All rules.
            pub const ALL: &[Rule] = &[$(Rule::$rule,)*];
        }

        impl fmt::Display for Rule {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(match self { $(Rule::$rule => $name,)* })
            }
        }
    };
}

rules! {
    /// A term has at most one leader.
    ElectionSafety "election-safety",
    /// A leader never replaces entries that it appended in its term.
    LeaderAppendOnly "leader-append-only",
    /// Logs that share an entry share all entries before it.
    LogMatching "log-matching",
    /// A leader has every entry that was committed in earlier terms.
    LeaderCompleteness "leader-completeness",
    /// A committed entry is durable on a majority and never changes.
    Committed "committed",
    /// No two nodes apply different commands, or get different answers, at one index.
    StateMachineSafety "state-machine-safety",
    /// Terms and indexes never decrease while a process runs.
    Monotone "monotone",
    /// A message is sent only after the state that it promises is durable.
    DurablePromise "durable-promise",
    /// A cluster forms only with founders that have all pledged to this set of founders.
    Formation "formation",
    /// A damaged disk is rejected, or read as a state that it once had.
    Stored "stored",
    /// An acknowledged command was applied at its index. A failed command was never applied.
    Acknowledged "acknowledged",
    /// Each answer follows from the log, and the order of the log respects real time.
    Oracle "oracle",
    /// The history of each register is linearizable.
    Linearizability "linearizability",
    /// The cluster serves requests again after the faults end.
    Liveness "liveness",
    /// A node's knowledge about a member never goes back: a dead member returns only with a higher epoch.
    Gossip "gossip",
    /// Equal logs give equal metadata, a leader epoch has one leader, and replicas in sync are active.
    Metadata "metadata",
    /// A committed record never changes, every leader has it, and no record is committed twice.
    Records "records",
    /// No two clusters with the same name acknowledge writes.
    OneCluster "one-cluster",
    /// The ID of a session is never assigned twice, not even after a forced recovery or a restore.
    SessionIds "session-ids",
    /// Only one leader uses a fencing token, even after a forced recovery or a restore.
    FencingTokens "fencing-tokens",
    /// No start, replacement or cancellation of a reassignment gives up complete copies that are needed.
    CompleteCopies "complete-copies",
    /// The only survivor of a forced recovery or a restore leads all partitions of which it has a replica.
    Survivor "survivor",
    /// A lock has at most one holder at a time, and later holders have higher fencing tokens.
    MutualExclusion "mutual-exclusion",
    /// No other node is elected while a leader has a lease for reads.
    ReadLeases "read-leases",
    /// A session ends when it was not used for its lifetime, not earlier and hardly later.
    Leases "leases",
    /// A client that watches keys gets each of their changes once and in order.
    Watches "watches",
    /// The answers to transactions and reads follow from the log, whose order respects real time.
    Transactions "transactions",
    /// No node receives a message that its version cannot decode, and the feature level never exceeds what a member
    /// supports.
    Features "features",
    /// Queues and batches stay within their bounds.
    Resources "resources",
    /// A forged message that contradicts itself or the state of its receiver is rejected.
    Lies "lies",
    /// No node has to reject a message that no correct peer can send.
    Alarm "alarm",
    /// The rules of the application hold on every node.
    Application "application",
    /// No assertion fails in the state machines, and no node halts without a reason.
    Invariant "invariant",
}

impl FromStr for Rule {
    type Err = String;

    fn from_str(name: &str) -> Result<Rule, String> {
        Rule::ALL.iter().copied().find(|rule| rule.to_string() == name).ok_or_else(|| {
            let names: Vec<String> = Rule::ALL.iter().map(Rule::to_string).collect();
            format!("unknown invariant {name:?}; expected one of {}", names.join(", "))
        })
    }
}

/// A rule that was broken.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Violation {
    /// The rule that was broken.
    pub rule: Rule,
    /// Description of the violation.
    pub what: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.what)
    }
}

/// Result of a check.
pub type Verdict = Result<(), Violation>;

pub(super) fn broken(rule: Rule, what: String) -> Verdict {
    Err(Violation { rule, what })
}
