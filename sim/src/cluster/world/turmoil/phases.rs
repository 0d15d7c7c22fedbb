//! The quiet phases of a run in the turmoil world, and its end.

use std::collections::BTreeSet;

use rivven_cluster::primitives::lock;
use turmoil::Sim;

use super::run::Run;
use crate::cluster::workload::app::Application;
use crate::cluster::workload::history::{History, Outcome};
use crate::cluster::world::phases::{INTERVAL, Service};

/// Returns the time at which a client sent the last call that was answered, in milliseconds.
fn served(history: &History, client: u64) -> u64 {
    let mut own = history.operations().iter().rev().filter(|operation| operation.ticket.client == client);
    own.find(|operation| matches!(operation.outcome, Outcome::Done { .. }))
        .map_or(0, |operation| operation.called / 1_000_000)
}

impl<A> Run<A>
where
    A: Application + Send + Sync + 'static,
    A::Machine: Send,
    A::Memory: Send,
{
    /// Ends the present quiet phase if its work is done.
    pub(super) fn end_phase(&mut self) {
        let shape = &mut self.scenario.shape;
        let is_quiet = (shape.faults_until..shape.work_until).contains(&self.now);
        if !shape.ends_early || !is_quiet || !self.now.is_multiple_of(INTERVAL) {
            return;
        }
        let since = (1..=shape.clients).map(|client| served(&lock(&self.shared.history), client)).min();
        let service =
            Service { has_elected: lock(&self.shared.counts).0 > 0, since: since.unwrap_or(u64::MAX) };
        let planned = shape.quorum_until;
        self.phases.advance(shape, self.now, &service, &self.shared.stage, &mut lock(&self.shared.checkers));
        if shape.quorum_until != planned {
            self.heal_minority(planned);
        }
    }

    /// Checks whether the run is over: a rule is broken, or the workload has ended and every node has caught up.
    pub(super) fn is_over(&mut self, sim: &mut Sim<'_>) -> bool {
        let has_failed = lock(&self.shared.checkers).has_failed();
        if has_failed || self.now < self.scenario.shape.work_until || !self.now.is_multiple_of(INTERVAL) {
            return has_failed;
        }
        let (present, is_idle) = (self.present(), !sim.is_host_running("clients"));
        self.phases.can_end(
            &self.scenario.shape,
            self.now,
            &present,
            is_idle,
            &mut lock(&self.shared.checkers),
        )
    }

    /// Returns the nodes that must catch up in the end.
    pub(super) fn present(&self) -> BTreeSet<u64> {
        let node_faults = lock(&self.shared.node_faults);
        lock(&self.shared.roster).present(
            &self.scenario,
            &lock(&node_faults.effects),
            &lock(&self.shared.checkers),
        )
    }
}
