//! Passes everything that a node of the turmoil world does to the checkers and the trace.

use rivven_cluster::driver::Observer;
use rivven_cluster::node::{Event, Input, Node, Output};
use rivven_cluster::primitives::lock;
use rivven_cluster::raft::Role;
use rivven_cluster::state_machine::StateMachine as _;
use rivven_cluster::time::Instant;

use super::clock::sim_nanos;
use super::shared::Shared;
use crate::cluster::checkers::Rule;
use crate::cluster::observe::recording::{Recording, Step};
use crate::cluster::workload::app::{Application, Recorded};
use crate::cluster::workload::stage::Phase;
use crate::kit::faults::FaultKind;
use crate::kit::report::{NodeView, Picture};
use crate::kit::trace::Record;

/// The observer of one process.
pub(super) struct Probe<A> {
    host: u64,
    node: u64,
    shared: Shared<A>,
    /// Number of outputs since the node last settled.
    outputs: u64,
    /// Outputs of the first step. The checkers must first learn of the commands that the node has applied while it started.
    first: Option<Vec<Output>>,
    recording: Option<Recording>,
}

impl<A> Probe<A> {
    pub(super) fn new(host: u64, shared: Shared<A>, recording: Option<Recording>) -> Probe<A> {
        lock(&shared.trace).draw(|picture| picture.started(sim_nanos(), host));
        let node = lock(&shared.roster).id(host);
        Probe { host, node, shared, outputs: 0, first: Some(Vec::new()), recording }
    }

    fn trace(&self, record: &Record<'_>) {
        lock(&self.shared.trace).record(sim_nanos(), record);
    }

    fn record(&mut self, step: impl FnOnce() -> Step) {
        if let Some(recording) = &mut self.recording {
            recording.steps.push(step());
        }
    }
}

impl<A: Application> Observer<Recorded<A::Machine>> for Probe<A> {
    fn input(&mut self, now: Instant, input: &Input) {
        self.trace(&Record::Input { node: self.host, now: now.as_nanos(), input });
        self.record(|| Step::Input(now, input.clone()));
        let mut checkers = lock(&self.shared.checkers);
        checkers.note_time_of_leases(sim_nanos());
        checkers.input(self.node, input);
        if let Input::WriteFailed { reason, .. } | Input::SnapshotFailed { reason } = input {
            let is_explained = lock(&self.shared.node_faults).write_failed(self.host);
            if !is_explained && !checkers.suspects(self.node) {
                let what = format!("node {} halts: a write failed on a sound disk: {reason}", self.node);
                checkers.broken(Rule::Invariant, what);
            }
        }
    }

    fn timeout(&mut self, now: Instant) {
        self.trace(&Record::Timeout { node: self.host, now: now.as_nanos() });
        self.record(|| Step::Timeout(now));
        let mut node_faults = lock(&self.shared.node_faults);
        if node_faults.is_on(self.host, FaultKind::ClockDrift) {
            node_faults.count_effect(self.host, FaultKind::ClockDrift);
        }
    }

    fn output(&mut self, _now: Instant, output: &Output) {
        self.trace(&Record::Output { node: self.host, output });
        self.record(|| Step::Output(output.clone()));
        self.outputs += 1;
        lock(&self.shared.marks).observe(self.host, output);
        match &mut self.first {
            Some(first) => first.push(output.clone()),
            None => lock(&self.shared.checkers).output(self.node, output),
        }
        if let Output::SaveSnapshot(snapshot) = output {
            lock(&self.shared.checkers).saves(&self.shared.app, self.node, snapshot);
        }
        if let Output::Event(Event::Standing(standing)) = output {
            lock(&self.shared.counts).0 += u64::from(standing.role == Role::Leader);
        }
    }

    fn settled(&mut self, now: Instant, node: &Node<Recorded<A::Machine>>) {
        node.assert_invariants();
        self.record(|| Step::Settled);
        let draw = |picture: &mut Picture| picture.settled(sim_nanos(), self.host, NodeView::of(node));
        lock(&self.shared.trace).draw(draw);
        let outputs = core::mem::take(&mut self.outputs);
        let mut checkers = lock(&self.shared.checkers);
        checkers.note_time_of_leases(sim_nanos());
        let executed = node.state_machine().take_executed();
        checkers.executed(&self.shared.app, self.node, &executed);
        checkers.changed(self.node, node);
        checkers.restored(self.node, node);
        for output in self.first.take().iter().flatten() {
            checkers.output(self.node, output);
        }
        if !executed.is_empty() {
            checkers.holds(&self.shared.app, self.node, node.state_machine().machine());
        }
        checkers.stepped(self.node, node.standing(), node.indexes());
        checkers.ends_step(self.node, node, now);
        checkers.sessions_ended(self.node, &node.state_machine().take_ended());
        checkers.settled(self.node, outputs, node.standing(), node.indexes());
        if let Some(standing) = node.standing().filter(|_| node.has_committed_in_its_term()) {
            checkers.shows_token(self.node, standing.term);
        }
        checkers.gossips(self.node, node.gossip());
        checkers.replicates(self.node, node.replicas(), node.metadata());
        if checkers.knows(self.node, node.metadata()) {
            lock(&self.shared.marks).observe_metadata(node.metadata());
        }
        checkers.examine(self.node, node);
        // While an order is in progress, the state is ahead of the applied index.
        let is_final = self.shared.stage.phase() >= Phase::Over && node.pending_task().is_none();
        if let Some(indexes) = node.indexes().filter(|_| is_final) {
            let mut states = lock(&self.shared.states);
            if states.get(&self.node).is_none_or(|(applied, _)| *applied != indexes.applied) {
                states.insert(self.node, (indexes.applied, node.state_machine().snapshot()));
            }
        }
    }
}

impl<A> Drop for Probe<A> {
    fn drop(&mut self) {
        lock(&self.shared.trace).draw(|picture| picture.ended(sim_nanos(), self.host));
        let recording = self.recording.take().filter(|recording| !recording.steps.is_empty());
        if let (Some(recordings), Some(recording)) = (&self.shared.recordings, recording) {
            lock(recordings).push(recording);
        }
    }
}
