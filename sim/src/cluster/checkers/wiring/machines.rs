//! (Ours) Passes the calls, snapshots and databases of the state machines to the checkers.

use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::SYSTEM_KEYS;
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::node::{Durable, Node};
use rivven_cluster::raft::Snapshot;
use rivven_cluster::state_machine::StateMachine;

use crate::cluster::app::{Application, Executed, Recorded, SessionEnd};
use crate::cluster::checkers::databases::Contents;
use crate::cluster::checkers::state_machine_safety::Describe;
use crate::cluster::checkers::{Checkers, Exemption, InjectedDivergence, resources};
use crate::kit::rule::Rule;

/// Most runs check only the snapshots whose index is a multiple of this.
const SNAPSHOT_SAMPLE_INTERVAL: u64 = 4;

impl Checkers {
    /// Checks the commands that `node` has applied.
    pub fn on_execute(&mut self, app: &impl Describe, node: u64, executed_commands: &[Executed]) {
        if self.one_cluster.is_foreign(node) {
            return;
        }
        for command in executed_commands {
            let verdict = self.applied_commands.on_apply(app, node, command);
            self.record_check(Rule::StateMachineSafety, verdict);
            if let Some(coordination) = &mut self.coordination {
                coordination.on_execute(command);
            }
        }
        self.applied_commands.on_drained(node);
    }

    /// Checks the rules of the application on the state machine of `node`.
    pub fn check_application<A: Application>(&mut self, app: &A, node: u64, machine: &A::Machine) {
        if self.one_cluster.is_foreign(node) {
            return;
        }
        self.count_check(Rule::Application);
        if let Err(description) = app.check(machine) {
            self.record_violation(Rule::Application, format!("on node {node}: {description}"));
        }
    }

    /// Checks the ended sessions that the state machine of `node` has learned of.
    pub fn on_sessions_ended(&mut self, node: u64, session_ends: &[SessionEnd]) {
        if !self.one_cluster.is_foreign(node)
            && let Some(coordination) = &mut self.coordination
        {
            for session_end in session_ends.iter() {
                coordination.on_session_end(*session_end);
            }
        }
    }

    /// Checks whether the command that makes state machines fail was appended at an index.
    pub fn is_poison(&self, index: LogIndex) -> bool {
        self.poison_indexes.contains(&index)
    }

    /// Checks that a snapshot that `node` saves can be decoded without loss. Most runs check only a sample.
    pub fn on_snapshot_save(&mut self, app: &impl Application, node: u64, snapshot: &Snapshot) {
        let is_checked = self.expects_unreadable_state
            || snapshot.at.index.value().is_multiple_of(SNAPSHOT_SAMPLE_INTERVAL);
        if !is_checked {
            return;
        }
        let Ok((cluster_state, machine_bytes)) = ClusterState::restore(&snapshot.state) else { return };
        if self.features.supports_latest_level(node)
            && cluster_state.snapshot(machine_bytes) != snapshot.state
        {
            self.record_violation(
                Rule::Stored,
                format!("node {node} saves a snapshot of which a restore loses a part"),
            );
        }
        let cluster_bytes = &snapshot.state[..snapshot.state.len() - machine_bytes.len()];
        if cluster_state.metadata().feature_level() < SYSTEM_KEYS
            && !cluster_bytes.ends_with(&cluster_state.metadata_snapshot())
        {
            self.record_violation(
                Rule::Features,
                format!("node {node} saves a section after the metadata, which its feature level lacks"),
            );
        }
        if !self.expects_unreadable_state {
            return;
        }
        // A cluster that has recorded no rules runs the first version.
        let version = cluster_state.rules().map_or(1, |rules| rules.version);
        let mut machine = app.machine_of(app.releases());
        // A state on disk restores a snapshot only after a node has asked for it.
        let _ = machine.stored();
        if let Err(error) = machine.restore_as(version, machine_bytes) {
            self.record_violation(
                Rule::Stored,
                format!("node {node} saves a snapshot that cannot be restored: {error}"),
            );
        }
    }

    /// Records that the state machine of a node begins to return wrong results.
    pub fn expect_divergence(&mut self) {
        self.divergence = InjectedDivergence::Unreported;
    }

    /// Checks that some node has reported the wrong results of `node`.
    pub fn check_divergence_reported(&mut self, node: u64) {
        self.count_check(Rule::Divergence);
        if self.divergence == InjectedDivergence::Unreported {
            self.record_violation(
                Rule::Divergence,
                format!("node {node} has returned wrong results for seconds, and no node reports it"),
            );
        }
    }

    /// Records the calls that a node has made to a state machine on disk.
    pub(crate) fn record_database_calls<M: StateMachine>(&mut self, node: u64, process: &Node<Recorded<M>>) {
        let calls = process.state_machine().take_changes();
        if !self.one_cluster.is_foreign(node) {
            self.databases.record_calls(node, &calls);
        }
    }

    /// Records that a node with a state on disk has restored a snapshot. It may keep its log, so no write shows that.
    pub(crate) fn on_restore<M: StateMachine>(&mut self, node: u64, process: &Node<Recorded<M>>) {
        let machine = process.state_machine();
        if machine.stored().is_some() && process.pending_task().is_none() && machine.take_restored() {
            self.databases.allow_missing_state(node);
            self.applied_commands.on_start(node, Some(process.machine_status().applied));
        }
    }

    /// Records that the database of a node was replaced, or has failed.
    pub fn on_database_replaced(&mut self, node: u64) {
        self.databases.allow_missing_state(node);
    }

    /// Records the rows of a survivor whose database does not match its log. [`Self::on_recovery`] follows.
    pub(crate) fn adopt_rows(
        &mut self,
        app: &impl Application,
        database: Option<Contents>,
        durable: &Durable,
    ) {
        let Some(database) = database else { return };
        let Some(log_continues_at) = durable.continues_at() else { return };
        self.databases.adopt(app, &database, log_continues_at);
        self.applied_commands.adopt_database(database.index, log_continues_at);
    }

    /// Checks that the journal of a node is no longer than its size and its readers allow.
    pub(crate) fn check_journal_size<M: StateMachine>(&mut self, node: u64, process: &Node<M>) {
        if let Some(disk_state) = process.state_machine().stored()
            && !process.lacks_state()
            && let Some(excess_bytes) = disk_state.excess_journal_bytes()
        {
            let verdict = resources::check_journal(node, excess_bytes, process.health().state_bytes_sent);
            self.record_check(Rule::Resources, verdict);
        }
    }

    /// Checks what a node has found in its database when it started.
    pub fn check_database(&mut self, app: &impl Application, node: u64, contents: &Contents) {
        if self.divergence != InjectedDivergence::None {
            self.exempt(Exemption::UncheckedCopy);
        } else if !self.has_stopped_checking && !self.one_cluster.is_foreign(node) {
            let verdict = self.databases.check(app, node, contents);
            self.record_check(Rule::Database, verdict);
        }
    }
}
