//! Keeps what a run compares after its end: the flight recording of each process, and the final state of each node.
//!
//! A recording replays on a bare node, which shows that both worlds run the same state machine.

use rivven_cluster::driver::Observer;
use rivven_cluster::flight::{Reason, Ring};
use rivven_cluster::node::{Input, Node, Output};
use rivven_cluster::primitives::lock;
use rivven_cluster::state_machine::StateMachine;
use rivven_cluster::time::Instant;

use super::shared::Shared;
use crate::cluster::workload::actor::Phase;
use crate::cluster::world::flights::RecorderSettings;

/// An observer of one process.
pub(super) struct Recorder {
    node_id: u64,
    shared: Shared,
    flight_recorder: Option<Ring>,
}

impl Recorder {
    pub(super) fn new(node_id: u64, shared: Shared) -> Recorder {
        let flight_recorder = shared
            .site
            .shape
            .records_flights
            .then(|| RecorderSettings::from_seed(shared.site.seed).new_ring());
        Recorder { node_id, shared, flight_recorder }
    }

    fn end_recording(&mut self) {
        if let Some(mut flight_recorder) = self.flight_recorder.take()
            && let Some(tape) = flight_recorder.take(Reason::Asked)
        {
            lock(&self.shared.tapes).push(tape);
        }
    }
}

impl<S: StateMachine> Observer<S> for Recorder {
    fn input(&mut self, now: Instant, input: &Input) {
        if let Some(flight_recorder) = &mut self.flight_recorder {
            flight_recorder.input(now, input);
        }
    }

    fn timeout(&mut self, now: Instant) {
        if let Some(flight_recorder) = &mut self.flight_recorder {
            flight_recorder.timeout(now);
        }
    }

    fn output(&mut self, _now: Instant, output: &Output) {
        if let Some(flight_recorder) = &mut self.flight_recorder {
            flight_recorder.output(output);
        }
    }

    fn settled(&mut self, _now: Instant, node: &Node<S>) {
        if let Some(flight_recorder) = &mut self.flight_recorder {
            flight_recorder.settled(node);
        }
        if self.shared.workload.phase() < Phase::WorkOver {
            return;
        }
        self.end_recording();
        // While a task is in progress, the state is ahead of the applied index.
        if node.pending_task().is_none()
            && let Some(indexes) = node.indexes()
        {
            let mut states = lock(&self.shared.final_states);
            let is_recorded =
                states.get(&self.node_id).is_some_and(|(applied, _)| *applied == indexes.applied);
            if !is_recorded {
                states.insert(self.node_id, (indexes.applied, node.state_machine().snapshot()));
            }
        }
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.end_recording();
    }
}
