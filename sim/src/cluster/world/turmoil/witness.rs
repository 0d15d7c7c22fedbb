//! Keeps what a run compares after its end: the steps of each process, and the final state of each node.

use rivven_cluster::driver::Observer;
use rivven_cluster::node::{Input, Node, Output};
use rivven_cluster::primitives::lock;
use rivven_cluster::state_machine::StateMachine;
use rivven_cluster::time::Instant;

use super::shared::Shared;
use crate::cluster::observe::recording::{Recording, Step};
use crate::cluster::workload::stage::Phase;

/// An observer of one process.
pub(super) struct Witness<A> {
    pub(super) node: u64,
    pub(super) shared: Shared<A>,
    pub(super) recording: Option<Recording>,
}

impl<A> Witness<A> {
    fn record(&mut self, step: impl FnOnce() -> Step) {
        if let Some(recording) = &mut self.recording {
            recording.steps.push(step());
        }
    }
}

impl<A, S: StateMachine> Observer<S> for Witness<A> {
    fn input(&mut self, now: Instant, input: &Input) {
        self.record(|| Step::Input(now, input.clone()));
    }

    fn timeout(&mut self, now: Instant) {
        self.record(|| Step::Timeout(now));
    }

    fn output(&mut self, _now: Instant, output: &Output) {
        self.record(|| Step::Output(output.clone()));
    }

    fn settled(&mut self, _now: Instant, node: &Node<S>) {
        self.record(|| Step::Settled);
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

impl<A> Drop for Witness<A> {
    fn drop(&mut self) {
        let recording = self.recording.take().filter(|recording| !recording.steps.is_empty());
        if let (Some(recordings), Some(recording)) = (&self.shared.recordings, recording) {
            lock(recordings).push(recording);
        }
    }
}
