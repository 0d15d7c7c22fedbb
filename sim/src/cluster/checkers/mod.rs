//! The checkers, which verify the invariants of a run.
//!
//! Each checker has its own file, whose first line names the source of the invariant (Raft, SWIM or a KIP) or marks it
//! as "Ours". A checker observes the inputs, outputs and states of the nodes as they occur, and returns a
//! [`Violation`] if its invariant fails. It keeps its own records and never trusts a node's conclusions.
//!
//! In a *step*, a node handles some inputs and is then *drained*: it returns all its outputs. A *forced recovery* continues
//! a cluster with one node, the *survivor*. A restore from a backup counts as a forced recovery, too.
//!
//! # Faults that Raft does not tolerate
//!
//! Raft tolerates crashes and the loss of unsynced data, but not the loss of synced data. A node that loses synced
//! data can vote twice in a term and drop entries that it acknowledged, and no other node can detect this. After such
//! a fault ([`Checkers::stop_checking`]), only two invariants are checked: no node panics ([`Rule::Invariant`]), and no
//! store returns data that was never written ([`Rule::Stored`]).

mod access;
mod acknowledged;
mod after_loss;
mod attempts;
mod calls;
mod claims;
mod cluster_time;
mod committed;
mod compaction;
mod complete_copies;
mod conduct;
mod conservation;
mod controller;
mod convergence;
mod coordination;
pub mod databases;
mod disruption;
mod durable_promise;
mod election_safety;
mod exemptions;
mod features;
mod fencing_tokens;
mod formation;
mod forwards;
mod gossip;
mod groups;
mod health;
mod health_reports;
mod leader_append_only;
mod leader_completeness;
mod leases;
mod linearizability;
mod links;
mod liveness;
mod log_matching;
mod machines;
mod metadata;
pub(crate) mod model;
mod monotone;
mod mutual_exclusion;
mod one_cluster;
mod operations;
mod oracle;
pub(crate) mod placement;
mod procedures;
mod promises;
mod read_indexes;
mod read_leases;
mod readiness;
mod records;
mod recovery;
mod resources;
mod retained;
mod service;
mod session_ids;
mod state_machine_safety;
mod steps;
mod stored;
mod survivor;
mod tally;
pub(crate) mod transactions;
mod uneven_clocks;
mod watches;
mod wiring;

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::id::{LogIndex, NodeId, Term};
use rivven_cluster::partition::metadata::Metadata;

pub use self::after_loss::AfterLoss;
pub(crate) use self::attempts::Attempts;
pub use self::cluster_time::LONG_SESSION_LIFETIME;
pub use self::committed::Committed;
pub use self::complete_copies::CompleteCopies;
pub use self::coordination::{Coordination, Observation};
pub use self::durable_promise::DurablePromise;
pub use self::election_safety::ElectionSafety;
pub use self::exemptions::{Exemption, Justification};
pub use self::features::{Features, required_level_of};
pub use self::fencing_tokens::FencingTokens;
pub use self::formation::Formation;
pub use self::gossip::Gossip;
pub use self::groups::{GroupReport, ProcessingOutcome};
pub use self::leader_append_only::LeaderAppendOnly;
pub use self::leases::Leases;
pub use self::liveness::Liveness;
pub use self::log_matching::LogMatching;
pub use self::metadata::MetadataRules;
pub use self::monotone::Monotone;
pub use self::mutual_exclusion::{MutualExclusion, Tenure};
pub use self::one_cluster::OneCluster;
pub use self::records::{ClientResponse, Records, ReplicaState, Restored};
pub use self::service::{CallReport, Needs};
pub use self::session_ids::SessionIds;
pub use self::state_machine_safety::{DescribeCommand, StateMachineSafety};
pub use self::stored::Stored;
pub use self::survivor::Survivor;
pub use self::tally::{Count, Tally};
pub use self::transactions::{CommandContext, Transactions};
pub use self::watches::{WatchResponse, Watches};
pub use crate::cluster::checkers::linearizability::check_linearizable;
pub use crate::kit::linearizability::{Undecided, check_linearizable_calls};
pub use crate::kit::rule::{Rule, Verdict, Violation};

use self::cluster_time::ClusterTime;
use self::compaction::Compaction;
use self::conservation::Conservation;
pub(crate) use self::conservation::LONG_POLL_MAX;
use self::controller::Controller;
use self::databases::Databases;
use self::disruption::Disruption;
use self::forwards::Forwards;
use self::groups::Groups;
use self::health::Health;
use self::links::Links;
use self::machines::StateMachines;
pub(crate) use self::model::{Claim, State, When};
use self::procedures::Procedures;
use self::promises::Promises;
use self::read_indexes::ReadIndexes;
use self::read_leases::ReadLeases;
use self::readiness::Readiness;
use self::recovery::RecoveryPeriod;
pub(crate) use self::resources::LogUsage;
use self::service::Service;
use self::steps::Steps;
use self::uneven_clocks::UnevenClocks;
use crate::kit::rule::violated;

/// All checkers of a run. A `u64` that stands for a node is the value of its [`NodeId`].
#[derive(Default)]
pub struct Checkers {
    /// Rules that are not checked, for example to see whether other rules catch the same bug.
    ignored_rules: BTreeSet<Rule>,
    elections: ElectionSafety,
    append_only: LeaderAppendOnly,
    log_matching: LogMatching,
    /// The committed log and its memberships.
    committed_log: Committed,
    /// Checks that the term and the indexes of a node never go back.
    monotonicity: Monotone,
    /// The commands that the state machines have applied, with their results.
    applied_commands: StateMachineSafety,
    /// Checks that a node sends a message only after the state behind it is durable.
    durable_promises: DurablePromise,
    formation: Formation,
    features: Features,
    /// Checks the state that a node finds on a damaged disk.
    stored_state: Stored,
    gossip: Gossip,
    metadata_rules: MetadataRules,
    records: Records,
    /// Checks for a split brain, and knows the *foreign* nodes, which belong to a second cluster.
    split_brain: OneCluster,
    session_ids: SessionIds,
    fencing_tokens: FencingTokens,
    /// The checkers' own replica of the cluster state, built from the committed log. It also checks partition reassignments.
    replayed_log: CompleteCopies,
    /// Checks the metadata of the survivor after a forced recovery.
    survivor_metadata: Survivor,
    /// Checks sessions, transactions, watches and locks. `None` without the coordination workload, and after checking has stopped.
    coordination: Option<Coordination>,
    /// The sequential model of the log. `None` if the workload is unknown, and in a run with thousands of partitions.
    model: Option<model::Model>,
    /// Checks the watches and sessions of clients after a forced recovery.
    clients_after_recovery: AfterLoss,
    /// Time of the last forced recovery or restore; `None` if there was none.
    forced_recovery_at: Option<Duration>,
    /// The IDs that joining nodes were given.
    enrolled_ids: BTreeSet<NodeId>,
    /// Checks the consumer group.
    groups: Groups,
    cluster_time: ClusterTime,
    read_indexes: ReadIndexes,
    read_leases: ReadLeases,
    readiness: Readiness,
    /// Checks planned operations, such as a rolling restart.
    procedures: Procedures,
    /// Checks that a follower that has heard from its leader votes for no other node for `vote_promise_duration`.
    vote_promises: Promises,
    /// Whether leaders use read leases. Then an uneven clock does not excuse a voter that breaks its promise.
    has_read_leases: bool,
    /// Checks that no node disrupts a working leader, and that no leader outlasts its quorum.
    disruption: Disruption,
    /// Checks that the work of each step is bounded.
    step_budgets: Steps,
    /// Checks how nodes cope with a slow or failing state machine.
    state_machines: StateMachines,
    databases: Databases,
    /// Indexes at which a leader has appended the poison pill, a command that makes state machines fail.
    poison_indexes: BTreeSet<LogIndex>,
    compaction: Compaction,
    /// Checks the proposals that followers forward to the leader.
    forwards: Forwards,
    access: access::AccessControl,
    /// Checks that nodes act on the state of their connections.
    links: Links,
    controller: Controller,
    /// Bytes that the latest backup has written so far.
    pub(crate) backup_bytes: usize,
    /// Bytes of application state that nodes have fetched so far to replace a missing state.
    pub(crate) fetched_state_bytes: u64,
    /// The time in which the cluster must become healthy again after the faults.
    pub(crate) recovery_period: RecoveryPeriod,
    /// Knows when a clock has jumped or drifted.
    uneven_clocks: UnevenClocks,
    /// Checks availability: a client's call succeeds if the nodes that it needs are free of faults.
    availability: Service,
    health: Health,
    /// Checks that each request gets exactly one reply.
    request_replies: Conservation,
    /// Counts the checks, and the *exemptions*: cases that are left unchecked for a documented reason.
    tally: Tally,
    /// Simulated time since the run began.
    now: Duration,
    /// Last index of the longest log so far.
    highest_log_index: LogIndex,
    /// Highest commit index of any node so far.
    highest_commit_index: LogIndex,
    /// The latest term with a leader, and that leader.
    latest_leadership: Leadership,
    /// Whether a planned fault makes the snapshots of the application undecodable at some time.
    expects_unreadable_state: bool,
    injected_divergence: InjectedDivergence,
    /// Nodes that an operator wants to remove.
    nodes_to_remove: BTreeSet<NodeId>,
    /// Nodes whose disks may have lost or changed data without an error.
    damaged_nodes: BTreeSet<u64>,
    /// Nodes that consider their disks full, and accept only deletions.
    nodes_with_full_disk: BTreeSet<u64>,
    /// Nodes on whose disks a fault has corrupted partition records.
    nodes_with_corrupt_records: BTreeSet<u64>,
    /// Description of disk damage that a node should be able to repair, but has not repaired yet.
    unrepaired_damage: Option<String>,
    /// Nodes whose disks were wiped at least once.
    wiped_nodes: BTreeSet<u64>,
    /// Last index of the longest log at the time of the latest wipe of a disk.
    highest_log_index_at_wipe: LogIndex,
    /// Nodes whose stores were quarantined and that have made nothing durable since.
    nodes_awaiting_first_write: BTreeSet<u64>,
    /// Nodes that run on an empty store because their damaged one was quarantined.
    quarantined_nodes: BTreeSet<u64>,
    /// Nodes that a planned fault makes send forged messages.
    forging_nodes: BTreeSet<u64>,
    /// Divergence that a node has reported in this step. It becomes a violation only after the commands of the step were
    /// checked, because a violation in a command describes the cause better.
    pending_divergence: Option<String>,
    has_stopped_checking: bool,
    /// The first violation. Later ones may be consequences of it and are ignored.
    violation: Option<Violation>,
    /// Shortest time for which a follower that has heard from its leader votes for no other node.
    vote_promise_duration: Duration,
}

/// A term and its leader. The default stands for the time before the first election.
#[derive(Clone, Copy, Default, Eq, Ord, PartialEq, PartialOrd)]
struct Leadership {
    term: Term,
    node: u64,
}

/// Whether a planned fault has made a state machine diverge, and whether any node has reported that.
#[derive(Clone, Copy, Default, Eq, PartialEq)]
enum InjectedDivergence {
    #[default]
    None,
    Unreported,
    Reported,
}

impl Checkers {
    /// Checks whether the run has reached a violation.
    pub fn has_failed(&self) -> bool {
        self.violation.is_some()
    }

    /// Returns the first violation, if there is one.
    pub fn violation(&self) -> Option<&Violation> {
        self.violation.as_ref()
    }

    /// Records the verdict of a checker. Only the first violation of a rule that is not ignored is kept.
    pub fn record_verdict(&mut self, verdict: Verdict) {
        let Err(violation) = verdict else { return };
        if !self.has_failed() && !self.ignored_rules.contains(&violation.rule) {
            self.violation = Some(violation);
        }
    }

    /// Records the verdict of a checker, or the exemption that excuses a violation.
    fn record_unless_excused(&mut self, is_excused: bool, exemption: Exemption, verdict: Verdict) {
        if verdict.is_err() && is_excused {
            self.record_exemption(exemption);
        } else {
            self.record_verdict(verdict);
        }
    }

    /// Counts a case for the coverage of a rule, and records its verdict.
    pub fn record_check(&mut self, rule: Rule, verdict: Verdict) {
        self.count_check(rule);
        self.record_verdict(verdict);
    }

    /// Counts a case for the coverage of a rule.
    pub fn count_check(&mut self, rule: Rule) {
        self.count_checks(rule, 1);
    }

    fn count_check_if(&mut self, rule: Rule, is_checked: bool) {
        if is_checked {
            self.count_check(rule);
        }
    }

    fn count_checks(&mut self, rule: Rule, case_count: u64) {
        if !self.ignored_rules.contains(&rule) {
            self.tally.count_checks(rule, case_count);
        }
    }

    /// Records that a case is not checked.
    pub fn record_exemption(&mut self, exemption: Exemption) {
        self.tally.count_exemption(exemption);
    }

    /// Returns what the rules have checked, and what they have not.
    pub fn tally(&self) -> &Tally {
        &self.tally
    }

    /// Records that a rule was broken.
    pub fn record_violation(&mut self, rule: Rule, description: String) {
        self.record_verdict(violated(rule, description));
    }

    /// Stops checking most rules after a fault that Raft does not tolerate. Only [`Rule::Invariant`] and
    /// [`Rule::Stored`] are still checked.
    pub fn stop_checking(&mut self, exemption: Exemption) {
        self.record_exemption(exemption);
        self.has_stopped_checking = true;
        self.coordination = None;
        let still_checked = [Rule::Invariant, Rule::Stored];
        self.ignored_rules.extend(Rule::ALL.iter().copied().filter(|rule| !still_checked.contains(rule)));
    }

    /// Excludes a node from most checks: it counts as damaged, and as a member of another cluster.
    pub fn ignore_node(&mut self, node: u64) {
        self.damaged_nodes.insert(node);
        self.split_brain.mark_foreign(node);
    }

    /// Checks whether a fault occurred that Raft does not tolerate (see [`Checkers::stop_checking`]).
    pub fn has_stopped_checking(&self) -> bool {
        self.has_stopped_checking
    }
}

/// Returns the metadata at the commit index.
///
/// The checkers' own replica is preferred: nodes of earlier releases do not expose their metadata, and a node that replays its log
/// has outdated metadata. The nodes' metadata is used only while that replica lacks an entry, as after a forced recovery.
fn find_latest_metadata<'a>(
    replayed_log: &'a CompleteCopies,
    node_metadata: &'a MetadataRules,
) -> Option<&'a Metadata> {
    replayed_log.metadata().or_else(|| node_metadata.newest())
}
