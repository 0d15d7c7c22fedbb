//! The quiet phases of a run in the turmoil world, and its end.

use std::collections::BTreeSet;

use rivven_cluster::primitives::lock;
use turmoil::Sim;

use super::run::Run;
use crate::cluster::world::phases::CHECK_INTERVAL_MILLIS;

impl Run {
    /// Ends the present quiet phase if its work is done.
    pub(super) fn end_phase_if_done(&mut self) {
        let shape = &mut self.scenario.shape;
        let is_quiet = (shape.faults_until..shape.work_until).contains(&self.now_millis);
        if !shape.ends_early || !is_quiet || !self.now_millis.is_multiple_of(CHECK_INTERVAL_MILLIS) {
            return;
        }
        let planned_quorum_until = shape.quorum_until;
        self.phases.advance(
            shape,
            self.now_millis,
            &lock(&self.shared.history),
            &self.shared.workload,
            &mut lock(&self.shared.site.checkers),
        );
        if shape.quorum_until < planned_quorum_until {
            self.end_minority_faults(planned_quorum_until);
        }
    }

    /// Checks whether the run is over: a rule is broken, or the workload has ended and every node has caught up.
    pub(super) fn is_over(&mut self, sim: &mut Sim<'_>) -> bool {
        let has_failed = lock(&self.shared.site.checkers).has_failed();
        if has_failed {
            return true;
        }
        if self.now_millis < self.scenario.shape.work_until
            || !self.now_millis.is_multiple_of(CHECK_INTERVAL_MILLIS)
        {
            return false;
        }
        let remaining_nodes = self.remaining_nodes();
        let are_clients_idle = !sim.is_host_running("clients");
        self.phases.try_end(
            &self.scenario.shape,
            self.now_millis,
            &remaining_nodes,
            are_clients_idle,
            &mut lock(&self.shared.site.checkers),
        )
    }

    /// Returns the nodes that must catch up in the end.
    pub(super) fn remaining_nodes(&self) -> BTreeSet<u64> {
        let node_faults = lock(&self.shared.site.node_faults);
        lock(&self.shared.roster).remaining_nodes(
            &self.scenario,
            &lock(&node_faults.effects),
            &lock(&self.shared.site.checkers),
        )
    }
}
