//! Ends the phases after the faults, and then the run, in the turmoil world.
//!
//! In the first *quiet* phase, from `faults_until` to `quorum_until`, only a minority of the nodes has faults. In the
//! second, until `work_until`, none has. These times are in milliseconds. See
//! [`phases`](crate::cluster::world::phases).

use std::collections::BTreeSet;

use rivven_cluster::primitives::lock;
use turmoil::Sim;

use super::run::Run;
use super::shared::CLIENTS_HOST_NAME;
use crate::cluster::world::phases::CHECK_INTERVAL_MILLIS;

impl Run {
    /// Ends the current quiet phase early if the cluster has served its clients for long enough.
    pub(super) fn end_phase_if_done(&mut self) {
        let is_check_due = self.now_millis.is_multiple_of(CHECK_INTERVAL_MILLIS);
        let shape = &mut self.scenario.shape;
        let is_quiet_phase = (shape.faults_until..shape.work_until).contains(&self.now_millis);
        if !shape.ends_early || !is_quiet_phase || !is_check_due {
            return;
        }
        let planned_quorum_until = shape.quorum_until;
        self.phases.end_quiet_phase_if_done(
            shape,
            self.now_millis,
            &lock(&self.shared.history),
            &self.shared.workload,
            &mut lock(&self.shared.site.checkers),
        );
        // `end_quiet_phase_if_done` ends a phase by moving its end in `shape` to the current time.
        let has_minority_phase_ended_early = shape.quorum_until < planned_quorum_until;
        if has_minority_phase_ended_early {
            self.end_minority_faults(planned_quorum_until);
        }
    }

    /// Checks whether the run is over: a rule is broken, or the workload has ended and every node has caught up.
    ///
    /// Records a violation if the nodes have not caught up in time.
    pub(super) fn try_end(&mut self, sim: &mut Sim<'_>) -> bool {
        let has_failed = lock(&self.shared.site.checkers).has_failed();
        if has_failed {
            return true;
        }
        let is_work_over = self.now_millis >= self.scenario.shape.work_until;
        let is_check_due = self.now_millis.is_multiple_of(CHECK_INTERVAL_MILLIS);
        if !is_work_over || !is_check_due {
            return false;
        }
        let remaining_nodes = self.remaining_nodes();
        let are_clients_idle = !sim.is_host_running(CLIENTS_HOST_NAME);
        self.phases.try_end_run(
            &self.scenario.shape,
            self.now_millis,
            &remaining_nodes,
            are_clients_idle,
            &mut lock(&self.shared.site.checkers),
        )
    }

    /// Returns the IDs of the nodes that must catch up in the end.
    pub(super) fn remaining_nodes(&self) -> BTreeSet<u64> {
        let node_faults = lock(&self.shared.site.node_faults);
        lock(&self.shared.roster).remaining_node_ids(
            &self.scenario,
            &lock(&node_faults.effects),
            &lock(&self.shared.site.checkers),
        )
    }
}
