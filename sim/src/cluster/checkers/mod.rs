//! The checkers, which verify the invariants of a run.
//!
//! Each checker has its own file, whose first line names the source of the invariant (Raft, SWIM or a KIP) or marks it
//! as "Ours". A checker observes the inputs, outputs and states of the nodes as they occur, and returns a
//! [`Violation`] if its invariant fails. It keeps its own records and never trusts a node's conclusions.
//!
//! # Faults that Raft does not tolerate
//!
//! Raft tolerates crashes and the loss of unsynced data, but not the loss of synced data. A node that loses synced
//! data can vote twice in a term and drop entries that it acknowledged, and no other node can detect this. After such
//! a fault ([`Checkers::forgive`]), only two invariants are checked: no node panics ([`Rule::Invariant`]), and no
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
mod model;
mod monotone;
mod mutual_exclusion;
mod one_cluster;
mod operations;
mod oracle;
mod procedures;
mod promises;
mod read_indexes;
mod read_leases;
mod readiness;
mod records;
mod resources;
mod retained;
mod service;
mod session_ids;
mod state_machine_safety;
mod steps;
mod stored;
mod survivor;
mod tally;
mod transactions;
mod watches;

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::access::ACCESS_CONTROL;
use rivven_cluster::id::{LeaderEpoch, LogIndex, NodeId, PartitionId, Term};
use rivven_cluster::kv::SYSTEM_KEYS;
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::node::{Durable, Event, Halt, Input, Message, Node, Output, Peer, Reply, WriteBatch};
use rivven_cluster::partition::metadata::{Delta, Metadata};
use rivven_cluster::partition::replicas::Replicas;
use rivven_cluster::primitives::saturating_u64;
use rivven_cluster::raft::BIRTH;
use rivven_cluster::raft::{Content, Entry, Indexes, Membership, Role, Snapshot, SoftState};
use rivven_cluster::session::command_in;
use rivven_cluster::state_machine::StateMachine;
use rivven_cluster::swim::Swim;

use crate::cluster::observe::coverage::Mark;
use crate::cluster::scenario::Scenario;
use crate::cluster::scenario::shape::{LEASE_DRIFT_MAX, Shape};
use crate::cluster::storage::offline::Held;
use crate::cluster::workload::app::{Application, Executed, Recorded, SessionEnd};
use crate::cluster::workload::history::History;
use crate::cluster::workload::ledger;
use crate::kit::faults::Fault;

pub use self::acknowledged::Acknowledged;
pub use self::after_loss::AfterLoss;
pub(crate) use self::attempts::Attempts;
pub use self::cluster_time::LONG_SESSION;
pub use self::committed::Committed;
pub use self::complete_copies::CompleteCopies;
pub use self::coordination::{Coordination, Observation};
pub use self::durable_promise::DurablePromise;
pub use self::election_safety::ElectionSafety;
pub use self::exemptions::{Exemption, Ground};
pub use self::features::{Features, level_of};
pub use self::fencing_tokens::FencingTokens;
pub use self::formation::Formation;
pub use self::gossip::Gossip;
pub use self::groups::{Delivery, Processed};
pub use self::leader_append_only::LeaderAppendOnly;
pub use self::leader_completeness::LeaderCompleteness;
pub use self::leases::Leases;
pub use self::liveness::Liveness;
pub use self::log_matching::LogMatching;
pub use self::metadata::MetadataRules;
pub use self::monotone::Monotone;
pub use self::mutual_exclusion::{MutualExclusion, Tenure};
pub use self::one_cluster::OneCluster;
pub use self::oracle::Oracle;
pub use self::records::{ClientResponse, Records, ReplicaState, Restored};
pub use self::resources::Resources;
pub use self::service::{CallReport, Needs};
pub use self::session_ids::SessionIds;
pub use self::state_machine_safety::{Describe, StateMachineSafety};
pub use self::stored::Stored;
pub use self::survivor::Survivor;
pub use self::tally::{Count, Tally};
pub use self::transactions::{Applied, Found, Times, Transactions};
pub use self::watches::{Watched, Watches};
pub use crate::cluster::checkers::linearizability::linearizable;
pub use crate::kit::linearizability::{Undecided, linearizable_calls};
pub use crate::kit::rule::{Rule, Verdict, Violation};

use self::cluster_time::ClusterTime;
use self::compaction::Compaction;
use self::conservation::Conservation;
use self::controller::Controller;
use self::databases::{Contents, Databases};
use self::disruption::Disruption;
use self::forwards::Forwards;
use self::groups::Groups;
use self::health::Health;
use self::linearizability::linearizable_around;
use self::links::Links;
use self::machines::Machines;
pub(crate) use self::model::{Claim, State, When};
use self::procedures::Procedures;
use self::promises::Promises;
use self::read_indexes::ReadIndexes;
use self::read_leases::ReadLeases;
use self::readiness::Readiness;
pub(crate) use self::resources::LogUsage;
use self::service::Service;
use self::steps::Steps;
use crate::kit::rule::broken;

/// All checkers of a run.
#[derive(Clone, Default)]
pub struct Checkers {
    /// Rules that are not checked, for example to see whether other rules catch the same bug.
    ignored: BTreeSet<Rule>,
    elections: ElectionSafety,
    append_only: LeaderAppendOnly,
    logs: LogMatching,
    committed: Committed,
    monotone: Monotone,
    commands: StateMachineSafety,
    promises: DurablePromise,
    formation: Formation,
    features: Features,
    stored: Stored,
    resources: Resources,
    gossip: Gossip,
    metadata: MetadataRules,
    records: Records,
    clusters: OneCluster,
    sessions: SessionIds,
    tokens: FencingTokens,
    copies: CompleteCopies,
    survivor: Survivor,
    /// `None` without the coordination workload, and after events that its rules do not cover.
    coordination: Option<Coordination>,
    /// `None` if the workload is unknown, and among thousands of partitions.
    model: Option<model::Model>,
    after_loss: AfterLoss,
    /// Time of a recovery or a restore.
    lost_at: Option<Duration>,
    /// The IDs that joining nodes were given.
    enrolled: BTreeSet<NodeId>,
    groups: Groups,
    /// `None` once a clock has jumped or drifted.
    cluster_time: Option<ClusterTime>,
    read_indexes: ReadIndexes,
    read_leases: ReadLeases,
    readiness: Readiness,
    procedures: Procedures,
    /// `None` if the clock of a node may be too fast for read leases.
    votes: Option<Promises>,
    disruption: Disruption,
    steps: Steps,
    machines: Machines,
    databases: Databases,
    /// Indexes at which a leader has appended the command that makes state machines fail.
    poisoned: BTreeSet<LogIndex>,
    compaction: Compaction,
    forwards: Forwards,
    access: access::Permissions,
    links: Links,
    controller: Controller,
    /// Length of the latest backup so far.
    pub(crate) backup_bytes: usize,
    /// Bytes that the nodes without their state have fetched so far.
    pub(crate) fetched_bytes: u64,
    /// Bytes fetched of a large state that the quorum awaits.
    awaited_bytes: u64,
    /// Time at which they last grew, in milliseconds.
    awaited_until: u64,
    service: Service,
    health: Health,
    conservation: Conservation,
    tally: Tally,
    /// Simulated time since the run began.
    now: Duration,
    /// Last index of the longest log so far.
    last: LogIndex,
    /// Highest commit index of any node so far.
    commit: LogIndex,
    /// The latest term with a leader, and that leader.
    latest_leader: (Term, u64),
    /// Whether the state of the application is undecodable at some time, by the plan of faults.
    expects_unreadable_state: bool,
    /// Whether any node has reported a divergence, once the plan of faults has caused one.
    has_reported_divergence: Option<bool>,
    /// Nodes that an operator wants to remove.
    to_remove: BTreeSet<NodeId>,
    /// Nodes whose disks may have lost or changed data without an error.
    suspects: BTreeSet<u64>,
    /// Nodes with records that have decayed.
    decayed: BTreeSet<u64>,
    /// Description of damage that could be repaired, and is still there.
    unrepaired: Option<String>,
    /// Nodes whose disks were emptied at least once.
    forgetful: BTreeSet<u64>,
    /// The value of `last` when that last happened.
    last_at_wipe: LogIndex,
    /// Nodes whose stores were set aside and that have made nothing durable since.
    begins_again: BTreeSet<u64>,
    /// Nodes that run on an empty store because their damaged one was set aside.
    set_aside: BTreeSet<u64>,
    /// Nodes that send forged messages, by the plan of faults.
    forgers: BTreeSet<u64>,
    /// Difference that a node has reported in this step. It counts after the commands of the step, which explain it better.
    difference: Option<String>,
    has_forgiven: bool,
    /// The first violation. Later ones may be consequences of it and are ignored.
    violation: Option<Violation>,
    /// Shortest time for which a follower that has heard from its leader votes for no other node.
    promise: Duration,
}

impl Checkers {
    /// Creates the checkers for a cluster with this number of founders. They check all rules except `ignored`.
    pub fn new(founders: u64, ignored: BTreeSet<Rule>) -> Checkers {
        Checkers { ignored, committed: Committed::new(founders), ..Checkers::default() }
    }

    /// Creates the checkers for a scenario and an application.
    pub fn of(scenario: &Scenario, app: &impl Application, mut ignored: BTreeSet<Rule>) -> Checkers {
        let shape = &scenario.shape;
        if shape.is_crowded() {
            // Checking thousands of replicas after each step would take hours.
            ignored.insert(Rule::Records);
        }
        let mut checkers = Checkers::new(shape.founders(), ignored);
        checkers.promise = promise_of(shape);
        checkers.votes = (shape.lease_reads || scenario.has_even_clocks()).then(Promises::default);
        checkers.records.retries_within = shape.retries_within();
        checkers.model = (!shape.is_crowded()).then(|| model::Model::new(shape.program, BIRTH.index));
        checkers.service = Service::of(scenario);
        for exemption in Exemption::of_plan(scenario) {
            checkers.exempt(exemption);
        }
        checkers.disruption = Disruption::new(shape);
        checkers.features = Features::of(scenario, app);
        let limits = shape.limits();
        checkers.steps = Steps::new(limits.answer_bytes_per_turn, shape.offloads);
        checkers.machines = Machines::new(Duration::from_millis(shape.election_max));
        checkers.compaction = Compaction::new(limits.retained_bytes);
        checkers.cluster_time =
            scenario.has_even_clocks().then(|| ClusterTime::new(Duration::from_millis(shape.election_min)));
        if app.coordinates() && shape.uses_transactions() {
            checkers.coordination = Some(Coordination::new(scenario.has_even_clocks()));
        }
        for window in &scenario.faults {
            if let Fault::Forgery { node } = window.fault {
                checkers.forgers.insert(node);
            }
            checkers.expects_unreadable_state |= window.fault == Fault::UnreadableState;
        }
        checkers
    }

    /// Creates the checkers for the nodes of an [application](crate::application) whose commands and records are unknown.
    ///
    /// No clock is wrong. The bounds of [`Rule::Efficiency`] and [`Rule::Resources`] depend on the workload, so they are off.
    pub(crate) fn of_unknown_workload(shape: &Shape) -> Checkers {
        let mut checkers = Checkers {
            commands: StateMachineSafety::without_tickets(),
            promise: promise_of(shape),
            votes: Some(Promises::default()),
            disruption: Disruption::new(shape),
            cluster_time: Some(ClusterTime::default()),
            ..Checkers::new(shape.nodes, [Rule::Efficiency, Rule::Resources].into())
        };
        checkers.records.has_equal_values = true;
        checkers
    }

    /// Checks whether the run has reached a violation.
    pub fn has_failed(&self) -> bool {
        self.violation.is_some()
    }

    /// Returns the first violation, if there is one.
    pub fn violation(&self) -> Option<&Violation> {
        self.violation.as_ref()
    }

    /// Records the verdict of a checker.
    pub fn note(&mut self, verdict: Verdict) {
        let Err(violation) = verdict else { return };
        if !self.has_failed() && !self.ignored.contains(&violation.rule) {
            self.violation = Some(violation);
        }
    }

    /// Records the verdict on a case that a rule is about.
    pub fn judge(&mut self, rule: Rule, verdict: Verdict) {
        self.count(rule);
        self.note(verdict);
    }

    /// Records that a rule has judged a case.
    pub fn count(&mut self, rule: Rule) {
        self.count_all(rule, 1);
    }

    fn count_all(&mut self, rule: Rule, cases: u64) {
        if !self.ignored.contains(&rule) {
            self.tally.judge(rule, cases);
        }
    }

    /// Records that a case is not judged.
    pub fn exempt(&mut self, exemption: Exemption) {
        self.tally.exempt(exemption);
    }

    /// Returns what the rules have judged, and what they have not.
    pub fn tally(&self) -> &Tally {
        &self.tally
    }

    /// Records that a rule was broken.
    pub fn broken(&mut self, rule: Rule, what: String) {
        self.note(broken(rule, what));
    }

    /// Records the calls that a node has made to a state on disk, and a snapshot that has replaced some.
    pub(crate) fn changed<M: StateMachine>(&mut self, node: u64, machine: &Node<Recorded<M>>) {
        let changes = machine.state_machine().take_changes();
        if !self.clusters.is_elsewhere(node) {
            self.databases.changed(node, &changes);
        }
    }

    /// Records that a node with a state on disk has restored a snapshot. It may keep its log, so no write shows that.
    pub(crate) fn restored<M: StateMachine>(&mut self, node: u64, machine: &Node<Recorded<M>>) {
        let recorded = machine.state_machine();
        if recorded.stored().is_some() && machine.pending_task().is_none() && recorded.take_restored() {
            self.databases.may_lack_state(node);
            self.commands.started(node, Some(machine.machine_status().applied));
        }
    }

    /// Records that the database of a node was replaced, or has failed.
    pub fn database_changed(&mut self, node: u64) {
        self.databases.may_lack_state(node);
    }

    /// Records the rows of a survivor whose log does not lead to them. [`continues_alone`](Self::continues_alone) follows.
    pub(crate) fn adopts_rows(&mut self, app: &impl Application, rows: Option<Contents>, durable: &Durable) {
        let (Some(rows), Some(until)) = (rows, durable.continues_at()) else { return };
        self.databases.adopt(app, &rows, until);
        self.commands.adopts_rows(rows.index, until);
    }

    /// Checks that the journal of a node is no longer than its size and its readers allow.
    pub(crate) fn measure_journal<M: StateMachine>(&mut self, node: u64, machine: &Node<M>) {
        if let Some(stored) = machine.state_machine().stored().filter(|_| !machine.lacks_state())
            && let Some(excess) = stored.excess_journal_bytes()
        {
            let verdict = Resources.journal(node, excess, machine.health().state_bytes_sent);
            self.judge(Rule::Resources, verdict);
        }
    }

    /// Checks the size of the data directory of an idle node.
    pub(crate) fn measure_log(&mut self, node: u64, usage: LogUsage) {
        self.judge(Rule::Resources, Resources.log(node, usage));
    }

    /// Returns whether the cluster has continued with one node.
    pub fn has_gone_on_alone(&self) -> bool {
        self.commands.has_gone_on_alone()
    }

    /// Checks what a node has found in its database when it started.
    pub fn found_database(&mut self, app: &impl Application, node: u64, found: &Contents) {
        if self.has_reported_divergence.is_none() && !self.has_forgiven && !self.clusters.is_elsewhere(node) {
            let verdict = self.databases.check(app, node, found);
            self.judge(Rule::Database, verdict);
        }
    }

    /// Records that the state machine of a node begins to return wrong results.
    pub fn expect_divergence(&mut self) {
        self.has_reported_divergence = Some(false);
    }

    /// Checks that some node has reported the wrong results of `node`.
    pub fn has_diverged(&mut self, node: u64) {
        self.count(Rule::Divergence);
        if self.has_reported_divergence == Some(false) {
            self.broken(
                Rule::Divergence,
                format!("node {node} has returned wrong results for seconds, and no node reports it"),
            );
        }
    }

    /// Stops checking most rules after a fault that Raft does not tolerate. Only [`Rule::Invariant`] and
    /// [`Rule::Stored`] are still checked.
    pub fn forgive(&mut self, exemption: Exemption) {
        self.exempt(exemption);
        self.has_forgiven = true;
        self.coordination = None;
        let asked = [Rule::Invariant, Rule::Stored];
        self.ignored.extend(Rule::ALL.iter().copied().filter(|rule| !asked.contains(rule)));
    }

    /// Records that a second cluster may arise. Both may acknowledge writes until this time, and nothing else is checked.
    pub fn splits(&mut self, until: Duration) {
        let is_checked = !self.ignored.contains(&Rule::OneCluster);
        self.forgive(Exemption::SplitBrain);
        self.ignored.retain(|rule| *rule != Rule::OneCluster || !is_checked);
        self.clusters.excuse(until);
    }

    /// Checks that a founder with a new disk has not bootstrapped again, even if no client has written to it yet.
    pub(crate) fn founder_was_reachable(&mut self, node: u64) {
        if self.clusters.is_elsewhere(node) {
            self.broken(
                Rule::OneCluster,
                format!("node {node} has founded a second cluster beside its first"),
            );
        }
    }

    /// Excludes a node from most checks.
    pub fn ignore(&mut self, node: u64) {
        self.suspects.insert(node);
        self.clusters.ignore(node);
    }

    /// Checks whether a fault occurred that Raft does not tolerate (see [`Checkers::forgive`]).
    pub fn has_forgiven(&self) -> bool {
        self.has_forgiven
    }

    /// Records that the disk of `node` was emptied. The node starts again from nothing.
    pub fn disk_emptied(&mut self, node: u64) {
        self.databases.may_lack_state(node);
        self.forgetful.insert(node);
        self.last_at_wipe = self.last;
        self.set_aside.remove(&node);
        if !self.clusters.is_elsewhere(node) {
            self.suspects.remove(&node);
        }
        self.committed.emptied(node);
        self.promises.emptied(node);
        self.stored.emptied(node);
        self.records.emptied(node);
    }

    /// Checks whether the disk of `node` was ever emptied.
    pub fn was_emptied(&self, node: u64) -> bool {
        self.forgetful.contains(&node)
    }

    /// Checks whether an entry was committed that no log had when the last disk was emptied.
    pub fn has_committed_since_wipe(&self) -> bool {
        self.commit > self.last_at_wipe
    }

    /// Checks whether the command that makes state machines fail has stood at an index.
    pub fn is_poison(&self, index: LogIndex) -> bool {
        self.poisoned.contains(&index)
    }

    /// Checks whether the cluster has ever formed.
    pub fn has_formed(&self) -> bool {
        self.formation.has_formed()
    }

    /// Checks whether the disk of any node says that it belongs to the cluster.
    pub fn is_formed(&self) -> bool {
        self.formation.is_formed()
    }

    /// Records that a process of `node` started on an empty store, because it has quarantined a damaged one. That must not
    /// happen on a sound disk.
    pub fn starts_after_quarantine(&mut self, node: u64) {
        if !self.suspects.contains(&node) && !self.begins_again.contains(&node) {
            let (rule, what) = if self.decayed.contains(&node) {
                (Rule::Repair, "quarantines its store, although only records are damaged")
            } else {
                (Rule::Invariant, "takes a sound disk for a damaged one")
            };
            self.broken(rule, format!("node {node} {what}"));
        }
        self.decayed.remove(&node);
        self.disk_emptied(node);
        self.begins_again.insert(node);
        self.set_aside.insert(node);
        self.started(node, &Durable::default());
    }

    /// Records that `node` refuses to start on its disk, which must be a damaged one.
    pub fn refuses_to_start(&mut self, node: u64, error: &str) {
        if !self.suspects(node) {
            self.broken(Rule::Invariant, format!("node {node} refuses to start on a sound disk: {error}"));
        }
    }

    /// Checks whether `node` has set its damaged store aside.
    pub fn has_set_aside(&self, node: u64) -> bool {
        self.set_aside.contains(&node)
    }

    /// Records that the disk of `node` may have lost or changed data without an error.
    pub fn suspect(&mut self, node: u64) {
        self.exempt(Exemption::DamagedNodeExcused);
        self.suspects.insert(node);
    }

    /// Records that records of `node` have decayed.
    pub fn has_decayed(&mut self, node: u64) {
        self.decayed.insert(node);
    }

    /// Records damage that could be repaired and is still there, or that there is none. The run does not end before that.
    pub fn awaits_repair(&mut self, unrepaired: Option<String>) {
        self.unrepaired = unrepaired.filter(|_| !self.ignored.contains(&Rule::Repair));
    }

    /// Describes that damage.
    pub fn unrepaired(&self) -> Option<String> {
        self.unrepaired.clone()
    }

    /// Records one more damage of the disk of `node`.
    pub fn damaged(&mut self, node: u64) {
        self.suspect(node);
        self.stored.damaged(node);
    }

    /// Records that the disk of `node` was replaced by an older copy.
    pub fn roll_back(&mut self, node: u64) {
        self.suspect(node);
        self.stored.replaced(node);
        self.forgive(Exemption::RevertedDisk);
    }

    /// Checks whether the disk of `node` may have lost or changed data without an error.
    pub fn suspects(&self, node: u64) -> bool {
        self.suspects.contains(&node)
    }

    /// Records that the cluster continues with `node` alone, after a forced recovery or a restore. `held` is what the
    /// operator's command read, and `durable` is the state on the disk after it.
    pub fn continues_alone(&mut self, node: u64, held: &Held, durable: &Durable) {
        if let Some(snapshot) = &durable.snapshot {
            self.databases.forget_after(snapshot.at.index);
        }
        self.judge_claims();
        if let Some(model) = &mut self.model {
            model.continues_alone(durable.continues_at().unwrap_or_default());
        }
        self.exempt(Exemption::LostWrites);
        self.count(Rule::Survivor);
        self.health.members_changed = self.now;
        self.note(self.tokens.resumes_in(node, durable.hard_state.term, self.latest_leader.0));
        self.controller = Controller::default();
        let shared = self.committed.shared_with(&self.logs.prefixes_of(&held.durable));
        self.commands.continues_alone(shared, self.last);
        self.metadata.continues_alone(shared);
        self.records.continues_alone(node, &durable.logs);
        self.committed.continues_alone(durable);
        self.promises.continues_alone(node, durable);
        self.stored.emptied(node);
        self.sessions.continues_alone();
        self.tokens.continues_alone();
        self.copies.continues_alone();
        self.access.continues_alone(&held.durable);
        self.survivor.continues_alone(node, &held.holdings);
        if let Some(coordination) = &mut self.coordination {
            coordination.continues_alone(
                &held.durable,
                self.last,
                durable.continues_at().unwrap_or_default(),
            );
        }
        self.lost_at = Some(self.now);
        self.links.has_lost_nodes = true;
        self.after_loss.continues_above(self.last);
        self.groups.continues_alone();
        self.cluster_time = self.cluster_time.as_ref().map(ClusterTime::emptied);
        self.read_indexes = Default::default();
        self.readiness = Default::default();
        self.commit = Default::default();
        self.latest_leader = Default::default();
        self.logs = LogMatching::default();
        self.elections = ElectionSafety::default();
    }

    /// Checks the ID that a joining node is given.
    pub fn enrolls(&mut self, node: NodeId) {
        let is_new = self.enrolled.insert(node) && !self.promises.is_member(node.value());
        let what = || broken(Rule::Survivor, format!("the ID {node} is given to a second node"));
        self.judge(Rule::Survivor, if is_new { Ok(()) } else { what() });
    }

    /// Records that an operator wants to remove these nodes. The run does not end before they are removed.
    pub fn wants_removed(&mut self, nodes: &[u64]) {
        self.to_remove.extend(nodes.iter().copied().filter_map(NodeId::new));
    }

    /// Checks whether the disk of `node` belongs to a cluster.
    pub fn is_member(&self, node: u64) -> bool {
        self.promises.is_member(node)
    }

    /// Returns the membership after the last committed change.
    pub fn members(&self) -> &Membership {
        self.committed.members()
    }

    /// Records that a process of `node` started with this durable state.
    pub fn started(&mut self, node: u64, durable: &Durable) {
        if self.clusters.is_elsewhere(node) {
            return;
        }
        if let Some(time) = self.cluster_time.as_mut().filter(|_| self.latest_leader.1 == node) {
            time.forget_after(durable.hard_state.term);
        }
        self.conservation.started(node);
        self.access.started(node);
        self.tokens.started(node);
        self.steps.started(node);
        self.machines.started(node);
        self.compaction.started(node);
        self.links.started(node);
        if let Some(time) = &mut self.cluster_time {
            time.started(node);
        }
        if let Some(votes) = &mut self.votes {
            votes.started(node, durable.standing.cluster().is_some(), self.now);
        }
        self.read_indexes.started(node);
        self.readiness.started(node);
        let is_sound = !self.suspects.contains(&node) && !self.decayed.contains(&node);
        if let Some(damage) = durable.logs.damage().filter(|_| is_sound) {
            self.broken(Rule::Stored, format!("node {node} finds damaged records on a sound disk: {damage}"));
        }
        self.copies.written(&durable.entries);
        // A store may overlook that it has lost some data. But it must notice that all data is gone.
        let is_forgotten = *durable == Durable::default() && self.promises.is_member(node);
        let kept = self.promises.started(node, durable);
        let verdict = self.stored.started(node, durable, kept.is_ok());
        self.count_all(Rule::Stored, u64::from(durable.snapshot.is_some()));
        match kept {
            // The store could not detect this: its newest blocks were misdirected or damaged.
            Err(_) if self.suspects.contains(&node) && !is_forgotten => {
                self.note(verdict);
                self.forgive(Exemption::RevertedDisk);
            }
            kept => self.note(kept),
        }
        self.formation.stands(node, &durable.standing);
        let verdict = self.logs.started(node, durable);
        self.note(verdict);
        self.monotone.started(node);
        self.append_only.started(node);
        self.gossip.started(node);
        self.metadata.started(node);
        self.records.started(node, durable);
        self.commands.started(node, durable.snapshot.as_ref().map(|snapshot| snapshot.at.index));
    }

    /// Records the feature level of the process that starts.
    pub fn understands(&mut self, node: u64, level: u16) {
        self.features.started(node, level);
    }

    /// Records that `node` halts or refuses to start because the cluster uses a feature level that it does not
    /// support.
    pub fn outdated(&mut self, node: u64) {
        let verdict = self.features.outdated(node);
        self.note(verdict);
    }

    /// Checks an input before `node` handles it.
    pub fn input(&mut self, node: u64, input: &Input) {
        if self.clusters.is_elsewhere(node) {
            return;
        }
        if let Input::Message { from, message } = input {
            self.hears(node, from.value(), message);
        }
        if let Input::Request { id, request, .. } = input {
            self.conservation.asked(node, *id, request, self.now);
        }
        self.read_indexes.input(node, input, self.commit);
        // Earlier releases have no access control, and serve removed nodes.
        if self.features.supports(node, ACCESS_CONTROL) {
            self.access.input(node, input);
            let is_named = input.announced_sender().is_some_and(|sender| sender.principal.name().is_some());
            self.count_all(Rule::Access, is_named.into());
        }
        self.steps.input(node, input);
        self.compaction.input(node, input, self.now);
        self.records.input(input);
        if self.features.is_current(node) {
            let verdict = self.links.input(node, input, || self.promises.is_member(node));
            self.note(verdict);
        }
        if let Input::WallClock(wall) = input {
            self.records.reads_clock(node, *wall);
        }
        if matches!(input, Input::SnapshotSaved) {
            self.promises.saved(node);
        }
        let Input::Written(id) = input else { return };
        self.gossip.written(node);
        self.stored.written(node);
        self.clusters.written(node);
        self.begins_again.remove(&node);
        if let Some(batch) = self.promises.written(node, *id) {
            if let Some(standing) = &batch.standing {
                self.formation.stands(node, standing);
            }
            let verdict = self.logs.written(node, &batch);
            self.judge(Rule::LogMatching, verdict);
            self.copies.written(&batch.entries);
            for snapshot in batch.snapshot.iter().chain(&batch.compact) {
                self.copies.saved(snapshot);
            }
            if let Some(snapshot) = &batch.snapshot {
                let verdict = self.committed.rewritten(node, snapshot.at.index.next(), &self.logs);
                self.note(verdict);
            }
            if let Some(first) = batch.entries.first() {
                let verdict = self.committed.rewritten(node, first.at.index, &self.logs);
                self.note(verdict);
            }
        }
    }

    fn hears(&mut self, node: u64, from: u64, message: &Message) {
        let verdict = self.features.hears(node, message);
        self.judge(Rule::Features, verdict);
        if let Message::Raft(message) = message {
            self.count(Rule::Alarm);
            self.health.is_in_touch(node, self.now);
            self.read_leases.hears(node, message, self.now);
            self.disruption.hears(node, from, message);
            if let Some(votes) = &mut self.votes {
                votes.hears(node, message, self.now);
            }
            if let Some(time) = &mut self.cluster_time {
                time.hears(node, message, self.now);
            }
        } else if matches!(message, Message::ReadIndexAt { .. })
            && message.is_probe()
            && from != self.latest_leader.1
        {
            self.exempt(Exemption::DeposedLeader);
            self.readiness.misled(node, self.now);
        }
    }

    /// Sets the simulated time, in nanoseconds since the run began.
    pub fn note_time(&mut self, now: u64) {
        self.records.note_time(Duration::from_nanos(now));
        self.note_time_of_leases(now);
    }

    /// Sets the simulated time for all rules but the one about the ages of records, which not every world can judge.
    pub fn note_time_of_leases(&mut self, now: u64) {
        self.now = Duration::from_nanos(now);
        if let Some(coordination) = &mut self.coordination {
            coordination.note_time(now);
        }
    }

    /// Records that the monotonic clock of a node jumps or drifts. Ages can no longer be judged.
    pub fn clocks_are_uneven(&mut self) {
        self.records.clocks_are_uneven();
    }

    /// Records that the wall clock of `node` becomes wrong or right again.
    pub fn misled(&mut self, node: u64) {
        self.gossip.misled(node);
    }

    /// Checks a batch that `node` hands to its disk.
    fn begins_write(&mut self, node: u64, batch: &WriteBatch) {
        self.count_all(
            Rule::LeaderAppendOnly,
            (self.latest_leader.1 == node && !batch.entries.is_empty()).into(),
        );
        let verdict = self.append_only.write(node, batch, &self.logs);
        self.note(verdict);
        let verdict = self.resources.write(node, batch);
        self.note(verdict);
        self.stored.write(node, batch);
        let is_poison = |entry: &&Entry| {
            entry
                .command()
                .filter(|content| content.ends_with(b"poison"))
                .and_then(|content| command_in(content))
                .is_some()
        };
        self.poisoned.extend(batch.entries.iter().filter(is_poison).map(|entry| entry.at.index));
        let verdict = self.formation.write(node, batch);
        self.note(verdict);
        let verdict = self.promises.write(node, batch);
        self.note(verdict);
        self.commands.write(node, batch);
        let verdict = self.records.write(node, batch);
        self.note(verdict);
    }

    /// Checks an output of `node`.
    pub fn output(&mut self, node: u64, output: &Output) {
        if let Output::Write(batch) = output {
            self.clusters.write(node, batch);
        }
        if let Output::Reply { reply, .. } = output {
            self.count_all(Rule::OneCluster, matches!(reply, Reply::Done { .. }).into());
            self.count_all(Rule::ReadIndexes, matches!(reply, Reply::Answer { .. }).into());
            let verdict = self.clusters.answers(node, reply, self.now);
            self.note(verdict);
        }
        if self.clusters.is_elsewhere(node) {
            return;
        }
        let verdict = self.read_indexes.output(node, output, self.commit);
        self.note(verdict);
        self.judge_conduct(node, output);
        match output {
            Output::Reply { reply: Reply::Opened { session }, .. } => {
                let verdict = self.sessions.opened(node, *session);
                self.judge(Rule::SessionIds, verdict);
            }
            Output::Write(batch) => self.begins_write(node, batch),
            Output::Send { to: Peer::Node(to), message: Message::Raft(message) } => {
                self.read_leases.sends(node, message);
                let verdict = self.promises.send(node, to.value(), message);
                self.judge(Rule::DurablePromise, verdict);
            }
            Output::Gossip(_) => {
                let verdict = self.gossip.says(node);
                self.note(verdict);
            }
            Output::Event(event) => self.event(node, event),
            Output::SaveSnapshot(snapshot) => self.promises.save(node, snapshot.at),
            Output::BuildSnapshot
            | Output::Read { .. }
            | Output::Send { .. }
            | Output::Dial(_)
            | Output::HangUp(_)
            | Output::Reply { .. } => {}
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "no rule is about the others")]
    fn event(&mut self, node: u64, event: &Event) {
        match event {
            Event::Gossip(_) => self.gossip.stirs(node),
            Event::Metadata { at, deltas } => {
                self.metadata.changed(node, *at);
                self.records.changed(node, deltas);
            }
            Event::Standing(standing) => self.stands(node, *standing),
            Event::Halted { reason: Halt::Removed } if !self.removed().any(|removed| removed == node) => {
                let what = format!("node {node} stops as if it had been removed");
                self.broken(Rule::Invariant, what);
            }
            Event::Halted { reason: Halt::Superseded(stop) } => {
                self.broken(Rule::OneCluster, format!("node {node} of the latest generation stops: {stop}"));
            }
            Event::Halted { reason: Halt::Outdated(_) } => self.outdated(node),
            Event::Halted { .. }
                if self.latest_leader.1 == node && self.service.leader_halts(node, self.now) =>
            {
                self.exempt(Exemption::LateHalt)
            }
            Event::Formed { .. } | Event::TakenIn => {
                self.count(Rule::Formation);
                self.features.joined(node);
            }
            Event::Alarm { from, refusal } if !self.forgers.contains(&from.value()) => {
                let what = format!("node {node} refuses what node {from} says: {refusal:?}");
                self.broken(Rule::Alarm, what);
            }
            Event::Diverged(difference) => match &mut self.has_reported_divergence {
                Some(has_reported) => *has_reported = true,
                None => self.difference = Some(format!("node {node} reports: {difference}")),
            },
            Event::QueryPanicked { reason } if reason == ledger::DEFECT => {}
            Event::StateUnreadable { .. } if self.expects_unreadable_state => {}
            event @ (Event::QueryPanicked { .. } | Event::StateUnreadable { .. }) => {
                self.broken(Rule::Invariant, format!("the state machine of node {node} fails: {event:?}"));
            }
            Event::FetchingState(gap) if !self.suspects(node) => {
                let verdict = self.databases.lacks_state(node, *gap);
                self.note(verdict);
            }
            Event::RecordsRepaired { .. } | Event::SnapshotRepaired { .. } => self.has_repaired(node),
            _ => {}
        }
    }

    fn has_repaired(&mut self, node: u64) {
        self.count(Rule::Repair);
        if !self.suspects(node) && !self.decayed.contains(&node) {
            self.broken(Rule::Repair, format!("node {node} replaces data on a sound disk"));
        }
    }

    /// Records the Raft state of `node` after each of its steps.
    pub fn stepped(&mut self, node: u64, standing: Option<SoftState>, indexes: Option<Indexes>) {
        let Some((standing, indexes)) = standing.zip(indexes).filter(|_| !self.clusters.is_elsewhere(node))
        else {
            return;
        };
        self.count(Rule::Invariant);
        self.health.stepped(node, self.now);
        self.last = self.last.max(indexes.last);
        if indexes.commit > self.commit {
            self.commit = indexes.commit;
            self.readiness.committed(indexes.commit, self.now);
        }
        if standing.role == Role::Leader {
            self.latest_leader = self.latest_leader.max((standing.term, node));
            if self.latest_leader.1 != node {
                self.readiness.misled(node, self.now);
            }
            self.health.is_in_touch(node, self.now);
            self.controller.leads(standing.term, indexes);
            if let Some(time) = &mut self.cluster_time {
                time.leads(standing.term, indexes.last, self.now);
            }
        }
    }

    /// Checks that a snapshot that `node` saves can be decoded without loss. Most runs check only a sample.
    pub fn saves(&mut self, app: &impl Application, node: u64, snapshot: &Snapshot) {
        let is_checked = self.expects_unreadable_state || snapshot.at.index.value().is_multiple_of(4);
        let Some((cluster, state)) =
            is_checked.then(|| ClusterState::restore(&snapshot.state).ok()).flatten()
        else {
            return;
        };
        if self.features.is_current(node) && cluster.snapshot(state) != snapshot.state {
            self.broken(
                Rule::Stored,
                format!("node {node} saves a snapshot of which a restore loses a part"),
            );
        }
        let own = &snapshot.state[..snapshot.state.len() - state.len()];
        if cluster.metadata().feature_level() < SYSTEM_KEYS && !own.ends_with(&cluster.metadata_snapshot()) {
            self.broken(
                Rule::Features,
                format!("node {node} saves a section after the metadata, which its feature level lacks"),
            );
        }
        if !self.expects_unreadable_state {
            return;
        }
        let version = cluster.rules().map_or(1, |rules| rules.version);
        let mut machine = app.machine_of(app.releases());
        // A state on disk restores a snapshot only after a node has asked for it.
        let _ = machine.stored();
        if let Err(error) = machine.restore_as(version, state) {
            self.broken(
                Rule::Stored,
                format!("node {node} saves a snapshot that cannot be restored: {error}"),
            );
        }
    }

    /// Checks the Raft state of `node` after it has returned all its outputs.
    pub fn settled(
        &mut self,
        node: u64,
        outputs: u64,
        standing: Option<SoftState>,
        indexes: Option<Indexes>,
    ) {
        if let Some(what) = self.difference.take() {
            self.broken(Rule::StateMachineSafety, what);
        }
        let verdict = self.resources.settled(node, outputs);
        self.judge(Rule::Resources, verdict);
        let (Some(standing), Some(indexes)) = (standing, indexes) else { return };
        if self.clusters.is_elsewhere(node) {
            return;
        }
        let verdict = self.monotone.settled(node, standing.term, indexes);
        self.judge(Rule::Monotone, verdict);
        // A leader may commit entries that are not on its own disk yet. They are checked once they are.
        let settled = indexes.commit.min(indexes.persisted);
        let verdict = self.committed.advance(node, settled, standing.term, &self.logs, &self.promises);
        self.note(verdict);
        self.access.settled(node, indexes.commit, indexes.applied);
        for at in self.committed.take_news() {
            self.count(Rule::Committed);
            if matches!(self.copies.content(at), Some(Content::Change(_))) {
                self.health.members_changed = self.now;
            }
            if self.access.refuses_old_session(at.index, self.copies.content(at), self.feature_level()) {
                self.service.old_session_refused = Some(self.now);
            }
            let verdict = self.access.committed(at.index, self.copies.content(at));
            self.note(verdict);
            if let Some(coordination) = &mut self.coordination {
                let (content, level) = (self.copies.content(at), self.copies.feature_level());
                coordination.committed(at.index, content, level);
            }
            let verdict = self
                .cluster_time
                .as_mut()
                .map(|time| time.committed(at, self.copies.content(at), self.copies.feature_level()));
            self.note(verdict.unwrap_or(Ok(())));
            self.note(self.features.committed(
                self.copies.content(at),
                (self.copies.feature_level(), self.copies.version()),
                self.now,
            ));
            self.compaction.committed(at.index, self.copies.content(at));
            let content = self.copies.content(at).cloned();
            let verdict = self.copies.committed(at);
            self.note(verdict);
            if let Some(content) = content {
                self.advance_model(Entry { at, content });
            }
            if let Some((ordered, state)) = self.copies.take_ordered() {
                self.records.ordered(&ordered.deltas);
                let verdict = self.controller.ordered(&ordered, state);
                self.judge(Rule::Efficiency, verdict);
                self.placed(&ordered.deltas);
            }
            let verdict = self.procedures.judge_members(self.committed.members(), self.now);
            self.note(verdict);
        }
    }

    /// Records committed changes of the metadata.
    fn placed(&mut self, deltas: &[Delta]) {
        if !deltas.is_empty() {
            self.health.placed = self.now;
            self.service.placed(self.copies.metadata(), self.now);
        }
        self.count_all(
            Rule::CompleteCopies,
            deltas.iter().any(|delta| matches!(delta, Delta::Partition(_))).into(),
        );
    }

    /// Checks the work of one step of `node`.
    pub fn works(&mut self, node: u64, effort: u64) {
        let verdict = self.resources.works(node, effort);
        self.note(verdict);
    }

    /// Checks the fencing token of a leader.
    pub fn shows_token(&mut self, node: u64, token: Term) {
        if !self.clusters.is_elsewhere(node) {
            let verdict = self.tokens.shows(node, token);
            self.judge(Rule::FencingTokens, verdict.and(self.promises.leads(node, token)));
        }
    }

    /// Checks the gossip state of `node`, if it gossips.
    pub fn gossips(&mut self, node: u64, swim: Option<&Swim>) {
        if let Some(swim) = swim {
            let verdict = self.gossip.settled(node, swim);
            self.judge(Rule::Gossip, verdict);
        }
    }

    /// Checks the metadata of `node`. Returns whether it has changed.
    pub fn knows(&mut self, node: u64, metadata: &Metadata) -> bool {
        if self.clusters.is_elsewhere(node) {
            return false;
        }
        let verdict = self.survivor.settled(node, metadata);
        self.note(verdict);
        let (verdict, is_new) = self.metadata.settled(node, metadata);
        self.note(verdict);
        self.count_all(Rule::Metadata, is_new.into());
        if is_new && !self.ignored.contains(&Rule::Records) {
            let newest = newest_metadata(&self.copies, &self.metadata);
            self.note(newest.map_or(Ok(()), |newest| self.records.judge_candidates(newest)));
        }
        is_new
    }

    /// Returns the epoch in which `node` leads a partition, if it does.
    pub(crate) fn leader_epoch(&self, node: u64, partition: PartitionId) -> Option<LeaderEpoch> {
        self.records.leader_epoch(node, partition)
    }

    /// Records what `node` reported to a producer or consumer. It is checked when the node has returned all its
    /// outputs.
    pub fn told(&mut self, node: u64, told: ClientResponse) {
        match told {
            ClientResponse::End { partition, end, asked_in } if self.features.is_current(node) => {
                self.note(self.records.judge_end(node, partition, end, asked_in));
            }
            // Earlier releases report an end before they know it.
            ClientResponse::End { .. } => {}
            ClientResponse::Acknowledged { .. }
            | ClientResponse::Read { .. }
            | ClientResponse::Record { .. }
            | ClientResponse::Unwritten(_)
            | ClientResponse::Trimmed { .. }
            | ClientResponse::MayDelete { .. }
            | ClientResponse::Deleted { .. }
            | ClientResponse::Skipped { .. }
            | ClientResponse::Diverged(_)
            | ClientResponse::Reordered(_) => self.records.told(node, told),
        }
    }

    /// Checks what a producer or consumer received over the network.
    pub fn heard(&mut self, told: ClientResponse) {
        self.count(Rule::Records);
        self.records.heard(told);
    }

    /// Records that a backup of the running cluster begins.
    pub fn backup_begins(&mut self) {
        self.records.backup_begins(self.commit_index());
    }

    /// Checks a node that was restored from that backup.
    pub fn backup_restored(&mut self, restored: &Restored) {
        self.claim_backup(restored);
        self.judge(
            Rule::Survivor,
            self.records.restored(restored, newest_metadata(&self.copies, &self.metadata)),
        );
    }

    /// Checks the replicas of `node`, if it has any.
    pub fn replicates(&mut self, node: u64, replicas: Option<&Replicas>, metadata: &Metadata) {
        if let Some(replicas) = replicas.filter(|_| !self.clusters.is_elsewhere(node)) {
            let verdict = self.records.settled(node, replicas, metadata);
            self.note(verdict);
            let newest = newest_metadata(&self.copies, &self.metadata).unwrap_or(metadata);
            let verdict = self.records.judge_moves(node, metadata, newest);
            self.note(verdict);
        }
    }

    /// Notes the deletions of `node`, in a step after which its replicas are not checked.
    pub fn deletes(&mut self, node: u64, replicas: Option<&Replicas>) {
        if let Some(replicas) = replicas.filter(|_| !self.clusters.is_elsewhere(node)) {
            self.records.note_starts(node, replicas);
        }
    }

    /// Checks the replicas of a node of an earlier release, which shows only these states.
    pub fn shows_replicas(&mut self, node: u64, replicas: &[(PartitionId, ReplicaState)]) {
        if !self.clusters.is_elsewhere(node) {
            let verdict = self.records.shown(node, replicas);
            self.note(verdict);
        }
    }

    fn stands(&mut self, node: u64, standing: SoftState) {
        self.append_only.stands(node, standing);
        if standing.role == Role::Leader {
            let verdict = self.elections.leads(node, standing.term);
            self.judge(Rule::ElectionSafety, verdict);
            self.judge_election(node);
            let verdict = LeaderCompleteness::judge(node, standing.term, &self.logs, &self.committed);
            self.judge(Rule::LeaderCompleteness, verdict);
        }
    }

    /// Checks that `node` was not elected while another node still has a lease for reads. `leases` has the nodes with one,
    /// and the terms of these leases.
    pub fn elected(&mut self, node: u64, term: Term, leases: &[(u64, Term)]) {
        if !self.clusters.is_elsewhere(node) {
            let of_this_cluster =
                leases.iter().copied().filter(|(holder, _)| !self.clusters.is_elsewhere(*holder));
            let verdict = read_leases::judge(node, term, &of_this_cluster.collect::<Vec<_>>());
            self.note(verdict);
        }
    }

    /// Checks the commands that `node` has applied.
    pub fn executed(&mut self, app: &impl Describe, node: u64, executed: &[Executed]) {
        if self.clusters.is_elsewhere(node) {
            return;
        }
        for command in executed {
            let verdict = self.commands.applied(app, node, command);
            self.judge(Rule::StateMachineSafety, verdict);
            if let Some(coordination) = &mut self.coordination {
                coordination.executed(command);
            }
        }
        self.commands.settled(node);
    }

    /// Checks the rules of the application on the state machine of `node`.
    pub fn holds<A: Application>(&mut self, app: &A, node: u64, machine: &A::Machine) {
        if self.clusters.is_elsewhere(node) {
            return;
        }
        self.count(Rule::Application);
        if let Err(what) = app.check(machine) {
            self.broken(Rule::Application, format!("on node {node}: {what}"));
        }
    }

    /// Records that `node` halts or refuses to start because its program does not support the rules in force. Only a program
    /// that was taken back may do so.
    pub fn lacks_rules(&mut self, node: u64, went_back: bool, error: &str) {
        if !went_back {
            self.broken(
                Rule::Features,
                format!("the version was raised over the head of node {node}: {error}"),
            );
        }
    }

    /// Checks the ended sessions that the state machine of `node` has learned of.
    pub fn sessions_ended(&mut self, node: u64, ended: &[SessionEnd]) {
        if let Some(coordination) = self.coordination.as_mut().filter(|_| !self.clusters.is_elsewhere(node)) {
            for end in ended.iter() {
                coordination.session_ended(*end);
            }
        }
    }

    /// Records what a client of the coordination workload has learned.
    pub fn observed(&mut self, observation: Observation) {
        let verdict = match &observation {
            Observation::Watched(watched) => self.after_loss.watched(watched),
            Observation::Executed { session, at } => self.after_loss.executed(*session, *at),
            Observation::Transacted { .. }
            | Observation::Scanned { .. }
            | Observation::Compacted { .. }
            | Observation::Read { .. }
            | Observation::Relies { .. }
            | Observation::Held(_) => Ok(()),
        };
        self.note(verdict);
        if let Some(coordination) = &mut self.coordination {
            coordination.observed(observation);
        }
    }

    /// Checks a report of a member of the consumer group.
    pub fn delivered(&mut self, delivery: Delivery) {
        let verdict = self.groups.delivered(delivery, &self.records);
        self.judge(Rule::Groups, verdict);
    }

    /// Returns the highest commit index of any node so far.
    pub fn commit_index(&self) -> LogIndex {
        self.commit
    }

    /// Returns the feature level of the cluster.
    pub fn feature_level(&self) -> u16 {
        self.copies.feature_level()
    }

    /// Returns the last index of the longest log so far.
    pub fn last_index(&self) -> LogIndex {
        self.last
    }

    /// Returns the rare branches that the coordination workload has reached, and how often.
    pub fn coordination_marks(&self) -> Vec<(Mark, u64)> {
        self.coordination.as_ref().map(|coordination| coordination.marks().to_vec()).unwrap_or_default()
    }

    /// Checks the history of the clients after the run. `is_sampled` also runs the expensive search for a
    /// linearization. Returns [`Undecided`] if that search gave up.
    pub fn finish<A: Application>(
        &mut self,
        app: &A,
        shape: &Shape,
        history: &History,
        is_sampled: bool,
    ) -> Result<(), Undecided> {
        let done = history.counts().done;
        self.count_all(Rule::Acknowledged, done);
        self.count_all(Rule::Oracle, done);
        self.note(Acknowledged::judge(history, &self.commands));
        self.note(Oracle::judge(app, history, &self.commands));
        self.judge_liveness(shape, history);
        self.judge_claims();
        self.count_at_end();
        self.note(self.records.judge_unwritten());
        let verdicts = self.coordination.as_ref().map(|it| it.judge(&self.with_awaited_state(shape)));
        for verdict in verdicts.into_iter().flatten() {
            self.note(verdict);
        }
        let changes = self.coordination.as_ref().map(Coordination::changes).unwrap_or_default();
        self.note(self.groups.judge_revocations(changes, &self.records));
        if !is_sampled {
            return Ok(());
        }
        let verdict = match self.lost_at.map(|at| saturating_u64(at.as_nanos())) {
            None => linearizable(app, history)?,
            Some(loss) => linearizable_around(app, history, loss, |it| self.commands.has_executed(it))?,
        };
        self.count_all(Rule::Linearizability, done);
        self.note(verdict);
        Ok(())
    }

    /// Counts what only the end of a run judges, or leaves out.
    fn count_at_end(&mut self) {
        match self.coordination.as_ref().map(Coordination::judged) {
            Some(Some(counts)) => {
                for (rule, cases) in counts {
                    self.count_all(rule, cases);
                }
            }
            Some(None) => self.exempt(Exemption::IncompleteLog),
            None => {}
        }
        for exemption in self.records.exemptions() {
            self.exempt(exemption);
        }
    }

    /// Returns the nodes that were removed from the cluster.
    pub fn removed(&self) -> impl Iterator<Item = u64> {
        self.committed.members().removed().iter().map(|node| node.value())
    }

    /// Returns the checker that knows all applied commands.
    pub fn commands(&self) -> &StateMachineSafety {
        &self.commands
    }
}

/// Returns the shortest time for which a follower that has heard from its leader votes for no other node. Its clock may be fast.
fn promise_of(shape: &Shape) -> Duration {
    Duration::from_nanos(shape.election_min * (1_000_000 - LEASE_DRIFT_MAX.unsigned_abs()))
}

/// Returns the metadata at the commit index.
///
/// Nodes of earlier releases show no metadata, and one that replays its log shows an outdated one. So that of the nodes counts
/// only while the checker's own copy lacks an entry, as after a recovery.
fn newest_metadata<'a>(copies: &'a CompleteCopies, shown: &'a MetadataRules) -> Option<&'a Metadata> {
    copies.metadata().or_else(|| shown.newest())
}

// The name in earlier releases.
#[doc(hidden)]
pub use self::records::ClientResponse as Told;
