//! Small worlds that each simulate one component, with its own faults and invariants.
//!
//! They run far more seeds than the [cluster worlds](crate::cluster) in the same time, or check tighter bounds. Some
//! can also be driven by a *tape*: the input bytes of a fuzzer, which take the place of the random draws.
//!
//! # Generated input
//!
//! A correct cluster never produces most of the input that the library guards against. These worlds generate it:
//!
//! | Subcommand | Generates | Requires |
//! |---|---|---|
//! | `raft` | any input in any role, membership changes, snapshots, invalid messages and damaged state | Raft's invariants, one reply for each request, and progress afterwards |
//! | `metadata` | invalid and delayed commands, failing processes and damaged snapshots, beside the real controller | The metadata accepts exactly what a model does. The cluster converges, and can evacuate a node. |
//! | `placement` | nodes, racks, capacities and invalid arguments | Plans are feasible and stable. The ring and rendezvous hashing follow a model. |
//! | `records` | invalid requests, forged responses, floods, late disk I/O and wrong clocks, for one node's replicas | A model of the log explains each change, expiry, acknowledgment and consumed batch. Exactly the invalid batches are rejected as invalid. |
//! | `calls` | late, duplicated and arbitrary outcomes, for `ClientMachine` | Each request ends once. A command that may have been applied is never reported as rejected. |
//! | `nodes` | floods beyond each limit, mutated messages, and stores and jobs that stall or fail | Each request has one reply, no rejected command is applied, and nothing corrupt is installed. |
//! | `clusters` | wrong peers, DNS records and binaries, recovered disks, and any request about members and tokens | Logs never mix, a node halts only with a cause, and each quorum gets a leader. |
//! | `drills` | restored backups and recovered copies beside production, also on its retired hosts, and real recoveries | A cluster loses neither availability nor a member, unless a copy has taken over a member's identity. Lost nodes halt. |
//! | `disks` | records, outages of racks, drains and new replication factors, on disks of different sizes | Each partition reaches its replication factor and its best spread over racks if the disks allow it, and then nothing moves. No move fills a disk, and no node halts. |
//! | `damage` | damage and full disks, then scrubs, repairs, salvage, backups and restores | A store returns what was written, or an error that the damage explains. |
//! | `databases` | long transfers of a state on disk, with power losses, scarce space and slow readers | Each answer matches the state at its log index, without torn rows. Recoveries and restores agree. |
//! | `machines` | a log of commands at each feature level, for two replicas | The replica that restores snapshots equals the other, and both follow a model. |
//! | `inputs` | names, addresses, grants, settings, secrets, certificates, the arguments of calls, and flight recordings | Each is accepted if and only if an independent model accepts it. Secrets are redacted, and recordings replay. |
//!
//! A quarter of the seeds of `raft` and an eighth of those of `nodes` also forge messages that no receiver can detect.
//! These runs require neither agreement nor progress. `nodes` allows the rejection of any request, and `records` checks
//! only the errors about validity, limits and sequence numbers.
//!
//! # Exhaustive search
//!
//! `explore` tries every order of events within small limits, for three replicas of a partition (`--world replicas`) or
//! three SWIM members (`--world members`). It does not cover Raft or the complete node.

pub mod calls;
pub mod clusters;
pub mod damage;
pub mod databases;
pub mod disks;
mod driver;
mod envelope;
pub mod groups;
pub mod inputs;
pub mod links;
pub mod load;
pub mod machines;
pub mod metadata;
pub mod nodes;
pub mod placement;
pub mod raft;
pub mod records;
pub mod replicas;
mod shared;
pub mod stores;
pub mod swim;
mod wire;

use rivven_cluster::sorted_map::SortedMap;

/// The result of one run.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Outcome {
    /// Fingerprint of the run, which shows whether a seed repeats exactly. It is 0 in worlds that compute none.
    pub trace_hash: u64,
    /// The rare situations that the run has reached.
    pub marks: MarkCounts,
    /// The invariant that was violated, if any.
    pub violation: Option<String>,
}

/// How often each coverage mark was reached. A mark names a rare situation that some seed should produce.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct MarkCounts(SortedMap<&'static str, u64>);

impl MarkCounts {
    fn add(&mut self, mark: impl Into<&'static str>, count: u64) {
        *self.0.entry(mark.into()).or_default() += count;
    }

    /// Counts a mark once if the condition holds. The mark is listed in either case.
    fn add_if(&mut self, mark: impl Into<&'static str>, condition: bool) {
        self.add(mark, condition.into());
    }

    /// Adds those of `marks` that were not reached, with a count of 0.
    fn with_unreached(mut self, marks: &[impl Copy + Into<&'static str>]) -> MarkCounts {
        for mark in marks {
            self.add(*mark, 0);
        }
        self
    }

    /// Adds the counts of another run.
    pub fn merge(&mut self, other: &MarkCounts) {
        for (mark, count) in other.iter() {
            self.add(mark, count);
        }
    }

    /// Returns the marks with their counts.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.0.iter().map(|(mark, count)| (*mark, *count))
    }
}
