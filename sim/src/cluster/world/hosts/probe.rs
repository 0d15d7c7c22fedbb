//! Passes everything that a node on a simulated host does to the checkers and the trace.

use rivven_cluster::driver::Observer;
use rivven_cluster::node::{Event, Input, Node, Output};
use rivven_cluster::primitives::lock;
use rivven_cluster::raft::{Role, Snapshot};
use rivven_cluster::state_machine::StateMachine;
use rivven_cluster::time::Instant;

use super::clock::sim_nanos;
use super::site::Site;
use crate::cluster::app::{Application, Recorded};
use crate::cluster::checkers::{Checkers, DescribeCommand, Rule};
use crate::kit::faults::FaultKind;
use crate::kit::report::{NodeView, Picture};
use crate::kit::trace::Record;

/// The checks that need to know the state machine `M`. By default, there are none.
pub(crate) trait StateMachineChecks<M>: DescribeCommand {
    /// Checks a snapshot that `node` saves.
    fn check_saved_snapshot(&self, _checkers: &mut Checkers, _node: u64, _snapshot: &Snapshot) {}

    /// Checks the state machine of `node` after it has applied commands.
    fn check_applied_state(&self, _checkers: &mut Checkers, _node: u64, _machine: &M) {}
}

impl<A: Application> StateMachineChecks<A::Machine> for A {
    fn check_saved_snapshot(&self, checkers: &mut Checkers, node: u64, snapshot: &Snapshot) {
        checkers.on_snapshot_save(self, node, snapshot);
    }

    fn check_applied_state(&self, checkers: &mut Checkers, node: u64, machine: &A::Machine) {
        checkers.check_application_invariants(self, node, machine);
    }
}

/// The observer of one process. Its state machine is wrapped in [`Recorded`], which keeps the executed commands for the checkers.
pub(crate) struct Probe<A> {
    /// Number of the host, by which the trace and the faults know it.
    host: u64,
    /// ID of the node on that host, by which the checkers know it.
    node_id: u64,
    site: Site,
    app: A,
    /// Number of outputs in the present step of the node.
    step_output_count: u64,
    /// Outputs of the first step, or `None` after it. They are held back, because the checkers must first learn of the
    /// commands that the node has applied while it started.
    first_step_outputs: Option<Vec<Output>>,
}

impl<A> Probe<A> {
    pub(crate) fn new(host: u64, node_id: u64, site: Site, app: A) -> Probe<A> {
        // `update_timeline` updates the picture, which is the HTML timeline of the run.
        lock(&site.trace).update_timeline(|picture| picture.add_node_start(sim_nanos(), host));
        Probe { host, node_id, site, app, step_output_count: 0, first_step_outputs: Some(Vec::new()) }
    }

    fn record_in_trace(&self, record: &Record<'_>) {
        lock(&self.site.trace).record(sim_nanos(), record);
    }
}

impl<M: StateMachine, A: StateMachineChecks<M>> Observer<Recorded<M>> for Probe<A> {
    fn input(&mut self, now: Instant, input: &Input) {
        self.record_in_trace(&Record::Input { node: self.host, now: now.as_nanos(), input });
        let mut checkers = lock(&self.site.checkers);
        // Retention by age is not checked on these hosts.
        checkers.set_time_except_for_retention(sim_nanos());
        checkers.on_input(self.node_id, input);
        if let Input::WriteFailed { reason, .. } | Input::SnapshotFailed { reason } = input {
            let is_caused_by_fault = lock(&self.site.node_faults).attribute_write_failure(self.host);
            if !is_caused_by_fault && !checkers.is_damaged(self.node_id) {
                let description =
                    format!("node {} halts: a write failed on a sound disk: {reason}", self.node_id);
                checkers.record_violation(Rule::Invariant, description);
            }
        }
    }

    fn timeout(&mut self, now: Instant) {
        self.record_in_trace(&Record::Timeout { node: self.host, now: now.as_nanos() });
        let mut node_faults = lock(&self.site.node_faults);
        // The report counts the faults that had an effect. A drifting clock has one as soon as it fires a timer.
        if node_faults.is_active(self.host, FaultKind::ClockDrift) {
            node_faults.count_effect(self.host, FaultKind::ClockDrift);
        }
    }

    fn output(&mut self, _now: Instant, output: &Output) {
        self.record_in_trace(&Record::Output { node: self.host, output });
        self.step_output_count += 1;
        lock(&self.site.coverage).observe(self.host, output);
        match &mut self.first_step_outputs {
            Some(first_step_outputs) => first_step_outputs.push(output.clone()),
            None => lock(&self.site.checkers).on_output(self.node_id, output),
        }
        if let Output::SaveSnapshot(snapshot) = output {
            self.app.check_saved_snapshot(&mut lock(&self.site.checkers), self.node_id, snapshot);
        }
        // `Standing` reports a change of Raft's soft state: role, term and leader.
        if let Output::Event(Event::Standing(soft_state)) = output
            && soft_state.role == Role::Leader
        {
            lock(&self.site.counts).elections += 1;
        }
    }

    /// Checks the node at the end of a step, when all of its outputs have been taken.
    fn settled(&mut self, now: Instant, node: &Node<Recorded<M>>) {
        node.assert_invariants();
        let add_to_picture =
            |picture: &mut Picture| picture.add_node_view(sim_nanos(), self.host, NodeView::from_node(node));
        lock(&self.site.trace).update_timeline(add_to_picture);
        let output_count = core::mem::take(&mut self.step_output_count);
        let mut checkers = lock(&self.site.checkers);
        checkers.set_time_except_for_retention(sim_nanos());

        // What the state machine has done.
        let executed_commands = node.state_machine().take_executed();
        checkers.check_executed_commands(&self.app, self.node_id, &executed_commands);
        checkers.record_database_calls(self.node_id, node);
        checkers.record_finished_restore(self.node_id, node);
        if let Some(first_step_outputs) = self.first_step_outputs.take() {
            for output in first_step_outputs {
                checkers.on_output(self.node_id, &output);
            }
        }
        if !executed_commands.is_empty() {
            self.app.check_applied_state(&mut checkers, self.node_id, node.state_machine().machine());
        }

        // The state of Raft and of the sessions. `standing` returns the soft state.
        checkers.record_raft_state(self.node_id, node.standing(), node.indexes());
        checkers.on_step_end(self.node_id, node, now);
        checkers.on_sessions_ended(self.node_id, &node.state_machine().take_ended_sessions());
        checkers.on_outputs_drained(self.node_id, output_count, node.standing(), node.indexes());
        if let Some(soft_state) = node.standing()
            && node.has_committed_in_its_term()
        {
            // A leader that has committed an entry of its term uses that term as its fencing token.
            checkers.check_fencing_token(self.node_id, soft_state.term);
        }

        // Gossip, partitions and health.
        checkers.check_gossip(self.node_id, node.gossip());
        checkers.check_replicas(self.node_id, node.replicas(), node.metadata());
        let is_metadata_new = checkers.check_metadata(self.node_id, node.metadata());
        if is_metadata_new {
            lock(&self.site.coverage).observe_metadata(node.metadata());
        }
        checkers.check_readiness(self.node_id, node);
    }
}

impl<A> Drop for Probe<A> {
    fn drop(&mut self) {
        lock(&self.site.trace).update_timeline(|picture| picture.add_node_stop(sim_nanos(), self.host));
    }
}
