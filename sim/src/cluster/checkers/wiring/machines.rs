//! (Ours) Passes the calls, snapshots and databases of the state machines to the checkers.
//!
//! A *database* holds the state of a state machine that keeps it on disk (`stored()` returns `Some`). A *foreign* node
//! belongs to a second cluster, and is not checked.

use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::SYSTEM_KEYS;
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::node::{Durable, Halt, Node};
use rivven_cluster::raft::Snapshot;
use rivven_cluster::state_machine::StateMachine;

use crate::cluster::app::{Application, Executed, Recorded, SessionEnd};
use crate::cluster::checkers::databases::DatabaseContents;
use crate::cluster::checkers::state_machine_safety::DescribeCommand;
use crate::cluster::checkers::{Checkers, Exemption, InjectedDivergence, resources};
use crate::kit::rule::Rule;

/// Most runs check only the snapshots whose index is a multiple of this.
const SNAPSHOT_SAMPLE_INTERVAL: u64 = 4;
/// Version of the state machine in a cluster that has recorded none.
const INITIAL_MACHINE_VERSION: u16 = 1;

impl Checkers {
    /// Checks the commands that `node` has applied.
    pub fn check_executed_commands(
        &mut self,
        app: &impl DescribeCommand,
        node: u64,
        executed_commands: &[Executed],
    ) {
        if self.split_brain.is_foreign(node) {
            return;
        }
        for command in executed_commands {
            let verdict = self.applied_commands.on_apply(app, node, command);
            self.record_check(Rule::StateMachineSafety, verdict);
            if let Some(coordination) = &mut self.coordination {
                coordination.on_execute(command);
            }
        }
        self.applied_commands.on_outputs_drained(node);
    }

    /// Checks the application's own invariants on the state machine of `node`.
    pub fn check_application_invariants<A: Application>(&mut self, app: &A, node: u64, machine: &A::Machine) {
        if self.split_brain.is_foreign(node) {
            return;
        }
        self.count_check(Rule::Application);
        if let Err(description) = app.check(machine) {
            self.record_violation(Rule::Application, format!("on node {node}: {description}"));
        }
    }

    /// Records the ends of sessions that `node` has reported to its state machine.
    pub fn on_sessions_ended(&mut self, node: u64, session_ends: &[SessionEnd]) {
        if !self.split_brain.is_foreign(node)
            && let Some(coordination) = &mut self.coordination
        {
            for session_end in session_ends {
                coordination.on_session_end(*session_end);
            }
        }
    }

    /// Returns whether the poison pill, a command that makes state machines fail, was appended at an index.
    pub fn has_poison_pill_at(&self, index: LogIndex) -> bool {
        self.poison_indexes.contains(&index)
    }

    /// Checks that a snapshot that `node` saves can be decoded without loss. Most runs check only a sample.
    pub fn on_snapshot_save(&mut self, app: &impl Application, node: u64, snapshot: &Snapshot) {
        let is_sampled = self.expects_unreadable_state
            || snapshot.at.index.value().is_multiple_of(SNAPSHOT_SAMPLE_INTERVAL);
        if !is_sampled {
            return;
        }
        let Ok((cluster_state, machine_bytes)) = ClusterState::restore(&snapshot.state) else { return };
        let survives_round_trip = || cluster_state.snapshot(machine_bytes) == snapshot.state;
        if self.features.supports_latest_level(node) && !survives_round_trip() {
            self.record_violation(
                Rule::Stored,
                format!("node {node} saves a snapshot of which a restore loses a part"),
            );
        }
        // A snapshot is the cluster state, followed by the bytes of the state machine. Below the feature level `SYSTEM_KEYS`,
        // the metadata is the last section of the cluster state.
        let cluster_bytes = &snapshot.state[..snapshot.state.len() - machine_bytes.len()];
        if cluster_state.metadata().feature_level() < SYSTEM_KEYS
            && !cluster_bytes.ends_with(&cluster_state.metadata_snapshot())
        {
            self.record_violation(
                Rule::Features,
                format!("node {node} saves a section after the metadata, which its feature level lacks"),
            );
        }
        // Only a run with a fault that makes the state undecodable pays for a trial restore.
        if !self.expects_unreadable_state {
            return;
        }
        // The `rules` are the name and the version of the state machine.
        let version = cluster_state.rules().map_or(INITIAL_MACHINE_VERSION, |rules| rules.version);
        // Releases are numbered from 1, so their count is the number of the latest one.
        let latest_release = app.releases();
        let mut machine = app.machine_of(latest_release);
        // A state machine with a database restores a snapshot only after a call of `stored`, which every node makes.
        let _ = machine.stored();
        if let Err(error) = machine.restore_as(version, machine_bytes) {
            self.record_violation(
                Rule::Stored,
                format!("node {node} saves a snapshot that cannot be restored: {error}"),
            );
        }
    }

    /// Records that a fault makes a state machine return wrong results from now on, which some node must report.
    pub fn expect_divergence(&mut self) {
        self.injected_divergence = InjectedDivergence::Unreported;
    }

    /// Checks that some node has reported the wrong results of `node`.
    pub fn check_divergence_reported(&mut self, node: u64) {
        self.count_check(Rule::Divergence);
        if self.injected_divergence == InjectedDivergence::Unreported {
            self.record_violation(
                Rule::Divergence,
                format!("node {node} has returned wrong results for seconds, and no node reports it"),
            );
        }
    }

    /// Records the calls by which a node has changed a state machine with a database.
    pub(crate) fn record_database_calls<M: StateMachine>(&mut self, node: u64, process: &Node<Recorded<M>>) {
        let calls = process.state_machine().take_changes();
        if !self.split_brain.is_foreign(node) {
            self.databases.record_calls(node, &calls);
        }
    }

    /// Records a restore, if a state machine with a database has finished one since the last call. The node may keep its
    /// log, so its writes do not show the restore.
    pub(crate) fn record_finished_restore<M: StateMachine>(
        &mut self,
        node: u64,
        process: &Node<Recorded<M>>,
    ) {
        let machine = process.state_machine();
        let has_database = machine.stored().is_some();
        // While an executor task is pending, the restore may still be in progress.
        if has_database && process.pending_task().is_none() && machine.take_unreported_restore() {
            self.databases.allow_missing_state(node);
            // As after the start of a process, the next command follows the restored state.
            let restored_index = process.machine_status().applied;
            self.applied_commands.on_start(node, Some(restored_index));
        }
    }

    /// Records that the database of a node was replaced, or has failed.
    pub fn on_database_replaced(&mut self, node: u64) {
        self.databases.allow_missing_state(node);
    }

    /// Accepts the `database` of the survivor of a forced recovery as the true state, although it does not match the log.
    ///
    /// Does nothing if `database` is `None`. Call it before [`Self::on_recovery`].
    pub(crate) fn adopt_survivor_database(
        &mut self,
        app: &impl Application,
        database: Option<DatabaseContents>,
        durable: &Durable,
    ) {
        let Some(database) = database else { return };
        let Some(resume_index) = durable.continues_at() else { return };
        self.databases.adopt_survivor_rows(app, &database, resume_index);
        self.applied_commands.adopt_database(database.last_call_index, resume_index);
    }

    /// Checks the size of the journal, the recent commands in a node's database. It may exceed its target size only for peers
    /// that are fetching the node's state.
    pub(crate) fn check_journal_size<M: StateMachine>(&mut self, node: u64, process: &Node<M>) {
        if let Some(database) = process.state_machine().stored()
            && !process.lacks_state()
            // The write that has failed may be that of a trim.
            && !matches!(process.halted(), Some(Halt::DatabaseFailed { .. }))
            && let Some(excess_bytes) = database.excess_journal_bytes()
        {
            let verdict = resources::check_journal(node, excess_bytes, process.health().state_bytes_sent);
            self.record_check(Rule::Resources, verdict);
        }
    }

    /// Checks what a node has found in its database when it started.
    pub fn check_database(&mut self, app: &impl Application, node: u64, contents: &DatabaseContents) {
        // After an injected divergence, a database need not match the log.
        if self.injected_divergence != InjectedDivergence::None {
            self.record_exemption(Exemption::UncheckedCopy);
        } else if !self.has_stopped_checking && !self.split_brain.is_foreign(node) {
            let verdict = self.databases.check_contents(app, node, contents);
            self.record_check(Rule::Database, verdict);
        }
    }
}
