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
    node: u64,
    shared: Shared,
    ring: Option<Ring>,
}

impl Recorder {
    pub(super) fn new(node: u64, shared: Shared) -> Recorder {
        let ring = shared
            .site
            .shape
            .records_flights
            .then(|| RecorderSettings::from_seed(shared.site.seed).new_ring());
        Recorder { node, shared, ring }
    }

    fn end_recording(&mut self) {
        if let Some(mut ring) = self.ring.take()
            && let Some(tape) = ring.take(Reason::Asked)
        {
            lock(&self.shared.tapes).push(tape);
        }
    }
}

impl<S: StateMachine> Observer<S> for Recorder {
    fn input(&mut self, now: Instant, input: &Input) {
        if let Some(ring) = &mut self.ring {
            ring.input(now, input);
        }
    }

    fn timeout(&mut self, now: Instant) {
        if let Some(ring) = &mut self.ring {
            ring.timeout(now);
        }
    }

    fn output(&mut self, _now: Instant, output: &Output) {
        if let Some(ring) = &mut self.ring {
            ring.output(output);
        }
    }

    fn settled(&mut self, _now: Instant, node: &Node<S>) {
        if let Some(ring) = &mut self.ring {
            ring.settled(node);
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
            let is_recorded = states.get(&self.node).is_some_and(|(applied, _)| *applied == indexes.applied);
            if !is_recorded {
                states.insert(self.node, (indexes.applied, node.state_machine().snapshot()));
            }
        }
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.end_recording();
    }
}
