//! The names of the invariants, both those of Raft (Fig. 3) and our own.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

macro_rules! rules {
    ($($(#[$doc:meta])* $rule:ident $name:literal,)*) => {
        /// An invariant that the checkers enforce.
        #[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
        pub enum Rule { $($(#[$doc])* $rule,)* }

        impl Rule {
            /// All invariants.
            pub const ALL: &[Rule] = &[$(Rule::$rule,)*];
        }

        impl fmt::Display for Rule {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(match self { $(Rule::$rule => $name,)* })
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
    /// A committed entry is durable on a quorum and never changes.
    Committed "committed",
    /// All nodes apply the same command and get the same result at each index.
    StateMachineSafety "state-machine-safety",
    /// Terms and indexes never decrease while a process runs.
    Monotone "monotone",
    /// A message is sent only after the state that it promises is durable.
    DurablePromise "durable-promise",
    /// A cluster bootstraps only after all founding nodes have durably agreed on the set of founding nodes.
    Formation "formation",
    /// A damaged disk is rejected, or read as a state that it once had.
    Stored "stored",
    /// An acknowledged command was applied at its index. A failed command was never applied.
    Acknowledged "acknowledged",
    /// Each result follows from the log, and the order of the log respects real time.
    Oracle "oracle",
    /// The history of each register is linearizable.
    Linearizability "linearizability",
    /// The cluster serves requests again after the faults end.
    Liveness "liveness",
    /// A healthy quorum serves every call of every program while the faults of the other nodes last.
    Availability "availability",
    /// During a graceful procedure without faults, no call fails and no lease is lost.
    Continuity "continuity",
    /// The leadership does not flap, and comes to the voter with the highest priority.
    Leadership "leadership",
    /// A cluster reports that it is healthy, or can spare a node, only if that is true. It reports its recovery.
    Health "health",
    /// Each request has exactly one reply.
    Conservation "conservation",
    /// A node's view of a member never regresses: a dead member returns only with a higher epoch.
    Gossip "gossip",
    /// Equal logs produce equal metadata, a leader epoch has one leader, and all ISR members are active.
    Metadata "metadata",
    /// A committed record never changes, every leader has it, and no record is committed twice.
    Records "records",
    /// No two clusters with the same name acknowledge writes.
    OneCluster "one-cluster",
    /// The ID of a session is never assigned twice, not even after a forced recovery or a restore.
    SessionIds "session-ids",
    /// Only one leader uses a fencing token, even after a forced recovery or a restore.
    FencingTokens "fencing-tokens",
    /// Starting, replacing or canceling a reassignment never drops a complete copy that is needed.
    CompleteCopies "complete-copies",
    /// The only survivor of a forced recovery or a restore leads all partitions of which it has a replica. A backup
    /// of the running cluster has everything that was committed before it began.
    Survivor "survivor",
    /// A lock has at most one holder at a time, and later holders have higher fencing tokens.
    MutualExclusion "mutual-exclusion",
    /// A leader holds a read lease only while a quorum would not elect another node.
    ReadLeases "read-leases",
    /// A session expires after its lifetime without use: never earlier, and in a healthy cluster not much later.
    Leases "leases",
    /// A client that watches keys gets each of their changes once and in order.
    Watches "watches",
    /// The results of transactions and reads follow from the log, whose order respects real time.
    Transactions "transactions",
    /// No node receives a message that its version cannot decode, and the feature level never exceeds what a member
    /// supports.
    Features "features",
    /// A read index, and the state that answers a read, have everything that was committed when the read began.
    ReadIndexes "read-indexes",
    /// A consumer group processes every record, as often as its delivery guarantee allows, and a partition has one owner.
    Groups "groups",
    /// A node reports that it is ready only if the conditions of the manual hold.
    Readiness "readiness",
    /// A lasting fault of a disk, a port or a follower is named, no absent one is, and slow disks or a stale name are overcome.
    Diagnosis "diagnosis",
    /// A documented procedure ends, and never costs the quorum or the availability of a partition.
    Procedures "procedures",
    /// Damaged records cost no store, and are repaired if another replica has them, even if no client reads them.
    Repair "repair",
    /// Nodes report it when their state machines diverge.
    Divergence "divergence",
    /// After a crash, a state on disk has exactly the rows that its journal claims. It fails only if its disk does.
    Database "database",
    /// Nodes send clients only where they can be served, and clients avoid nodes that fail. Invalid and forbidden requests
    /// fail.
    Clients "clients",
    /// Nothing is sent or appended again and again while the first copy is on its way.
    Efficiency "efficiency",
    /// Steps, queues and batches stay within their bounds.
    Resources "resources",
    /// A candidate needs a pre-vote, and a leader without a quorum steps down.
    Disruption "disruption",
    /// No request succeeds without permission, and none with permission is denied.
    Access "access",
    /// A flight recording replays to the same outputs.
    Replay "replay",
    /// A forged message that contradicts itself or the state of its receiver is rejected.
    Lies "lies",
    /// No node rejects a message from a correct peer as invalid.
    Alarm "alarm",
    /// The application's own invariants hold on every node.
    Application "application",
    /// No node panics, and no node halts without a reason.
    Invariant "invariant",
    /// The result of each call follows from a state of the committed log between the call and its return.
    Model "model",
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

/// A violation of an invariant.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Violation {
    /// The invariant that was violated.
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

pub(crate) fn broken(rule: Rule, what: String) -> Verdict {
    Err(Violation { rule, what })
}
