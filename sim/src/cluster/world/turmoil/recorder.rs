//! Keeps what a run compares after its end: the flight recording of each process, and the final state of each node.
//!
//! A *flight recording* has the inputs and outputs of a node. It is replayed on a node without a driver, as in the pure
//! world, which shows that the node behaves the same in both worlds.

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
    /// `None` if the run makes no flight recordings, or this recording has ended.
    flight_recorder: Option<Ring>,
}

impl Recorder {
    pub(super) fn new(node_id: u64, shared: Shared) -> Recorder {
        let is_recording = shared.site.shape.records_flights;
        let flight_recorder = is_recording.then(|| RecorderSettings::from_seed(shared.site.seed).new_ring());
        Recorder { node_id, shared, flight_recorder }
    }

    /// Stops the flight recorder, and keeps its recording for the replay.
    fn end_recording(&mut self) {
        let Some(mut flight_recorder) = self.flight_recorder.take() else { return };
        if let Some(recording) = flight_recorder.take(Reason::Asked) {
            lock(&self.shared.flight_recordings).push(recording);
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

    /// Called when the node has no further output. Once the workload is over, it keeps the latest state of the node.
    fn settled(&mut self, _now: Instant, node: &Node<S>) {
        if let Some(flight_recorder) = &mut self.flight_recorder {
            flight_recorder.settled(node);
        }
        if self.shared.workload.phase() < Phase::WorkOver {
            return;
        }
        self.end_recording();
        // While a task of the state machine is in progress, the state may be ahead of the applied index.
        if node.pending_task().is_none()
            && let Some(indexes) = node.indexes()
        {
            let mut states = lock(&self.shared.final_states);
            let is_recorded = states
                .get(&self.node_id)
                .is_some_and(|(recorded_index, _state)| *recorded_index == indexes.applied);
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
