//! The invariants, or *rules*, that the simulator checks: those of Raft (Fig. 3), and our own.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// Defines [`Rule`] from a list of variants, each with the name that reports and the command line use.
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
    /// A cluster bootstraps only after all initial voters have durably agreed on the set of initial voters.
    Formation "formation",
    /// After a disk is damaged, the store either fails to open, or returns a state that it once had.
    Stored "stored",
    /// An acknowledged command was applied at its index. A failed command was never applied.
    Acknowledged "acknowledged",
    /// Replaying the log reproduces the result of each command and query, and the order of the log respects real time.
    Oracle "oracle",
    /// The history of each register is linearizable.
    Linearizability "linearizability",
    /// The cluster serves requests again after the faults end.
    Liveness "liveness",
    /// A healthy quorum serves every call of every client, even while the other nodes are faulty.
    Availability "availability",
    /// During planned maintenance without faults, no call fails and no lease is lost.
    Continuity "continuity",
    /// Leadership does not flap. Without faults, the voter with the highest priority ends up as the leader.
    Leadership "leadership",
    /// The reports that a cluster is healthy, or that a node can safely stop, are true. A recovered cluster reports no problem.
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
    /// Starting, replacing or canceling a reassignment never drops an up-to-date replica that is still needed.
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
    /// A read index, and the state that answers the read, cover every entry that was committed when the read began.
    ReadIndexes "read-indexes",
    /// A consumer group processes every record, as often as its delivery guarantee allows, and a partition has one owner.
    Groups "groups",
    /// A node reports that it is ready only if the documented conditions for readiness hold.
    Readiness "readiness",
    /// Nodes report each gray (partial) failure of a disk, a port or a follower, and none that does not exist. They also elect
    /// a leader on slow disks, and recover from a stale DNS record.
    Diagnosis "diagnosis",
    /// A documented operator procedure terminates, and never loses the quorum or makes a partition unavailable.
    Procedures "procedures",
    /// Damaged records do not make the whole store unusable. They are repaired if another replica has them, even if no
    /// client reads them.
    Repair "repair",
    /// Nodes report it when their state machines diverge.
    Divergence "divergence",
    /// After a crash, the rows of an on-disk state machine match its journal of applied commands. It fails only on disk faults.
    Database "database",
    /// Clients are redirected only to nodes that can serve them, and avoid nodes that fail. Invalid and forbidden requests
    /// are rejected.
    Clients "clients",
    /// No message or entry is retransmitted or appended repeatedly while its first copy is still in flight.
    Efficiency "efficiency",
    /// The work of each step, and the sizes of queues and batches, stay within their bounds.
    Resources "resources",
    /// A candidate needs a pre-vote, and a leader without a quorum steps down.
    Disruption "disruption",
    /// No request succeeds without permission, and none with permission is denied.
    Access "access",
    /// Replaying the inputs in a node's flight recording produces the same outputs.
    Replay "replay",
    /// A forged message that contradicts itself or the state of its receiver is rejected.
    Lies "lies",
    /// There are no false alarms: no node rejects a message from a correct peer as invalid.
    Alarm "alarm",
    /// The application's own invariants hold on every node.
    Application "application",
    /// The nodes' own assertions hold: no node panics, and no node halts without a reason.
    Invariant "invariant",
    /// The result of each call follows from a state of the committed log between the call and its return.
    Model "model",
}

impl FromStr for Rule {
    type Err = String;

    fn from_str(name: &str) -> Result<Rule, String> {
        if let Some(rule) = Rule::ALL.iter().find(|rule| rule.to_string() == name) {
            return Ok(*rule);
        }
        let names: Vec<String> = Rule::ALL.iter().map(Rule::to_string).collect();
        Err(format!("unknown invariant {name:?}; expected one of {}", names.join(", ")))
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

/// Returns the verdict that `rule` is violated.
pub(crate) fn violated(rule: Rule, description: String) -> Verdict {
    Err(Violation { rule, what: description })
}
