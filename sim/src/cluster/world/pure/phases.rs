//! Ends the phases after the faults, and then the run, in the pure world.
//!
//! Two *quiet* phases follow the faults. In the *minority phase*, from `faults_until` to `quorum_until`, only a minority of
//! the nodes has faults. In the second phase, until `work_until`, no node has any. These times are fields of the scenario's
//! `shape`, in milliseconds. See [`phases`](crate::cluster::world::phases).

use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::StateMachine as _;

use super::World;
use super::event::Event;
use super::host::Host;
use super::process::Process;
use crate::cluster::app::Application;
use crate::cluster::checkers::databases::DatabaseContents;
use crate::cluster::observe::coverage::Mark;
use crate::cluster::world::phases::CHECK_INTERVAL_MILLIS;
use crate::kit::runtime::MILLISECOND;

impl<A: Application> World<A> {
    /// Ends the current quiet phase early if the cluster has served its clients for long enough, and schedules the next
    /// check.
    pub(super) fn end_phase_if_done(&mut self) {
        self.handle_quorum_awaiting_state();
        self.unblock_bootstrap();
        let now_millis = self.now / MILLISECOND;
        let shape = &mut self.scenario.shape;
        if now_millis >= shape.work_until {
            return;
        }
        let planned_quorum_until = shape.quorum_until;
        self.phases.end_quiet_phase_if_done(
            shape,
            now_millis,
            &self.history,
            &self.workload,
            &mut self.checkers,
        );
        // `end_quiet_phase_if_done` ends a phase by moving its end in `shape` to the current time.
        let has_workload_ended = shape.work_until == now_millis;
        if has_workload_ended {
            self.wake_clients();
            self.end_run_if_done();
            return;
        }
        let has_minority_phase_ended_early = shape.quorum_until < planned_quorum_until;
        if has_minority_phase_ended_early {
            self.end_minority_faults(planned_quorum_until);
        }
        self.queue.push(self.now + CHECK_INTERVAL_MILLIS * MILLISECOND, Event::CheckPhase);
    }

    /// Ends the faults that only a minority still has. They were planned to end at `planned_end_millis`.
    fn end_minority_faults(&mut self, planned_end_millis: u64) {
        for fault_index in 0..self.scenario.faults.len() {
            let window = &mut self.scenario.faults[fault_index];
            if window.ends == planned_end_millis {
                window.ends = self.now / MILLISECOND;
                let is_start = false;
                self.toggle_fault(fault_index, is_start);
            }
        }
    }

    /// Ends the run if every client has its answer and every node that is not lost has caught up. Otherwise schedules the
    /// next check.
    pub(super) fn end_run_if_done(&mut self) {
        self.handle_quorum_awaiting_state();
        let now_millis = self.now / MILLISECOND;
        let shape = &self.scenario.shape;
        if now_millis < shape.work_until {
            self.queue.push(shape.work_until * MILLISECOND, Event::CheckEnd);
            return;
        }
        let are_clients_idle = self.clients.iter().all(|client| client.worker.is_idle());
        if self.check_run_can_end(are_clients_idle) {
            self.finish_run();
        } else {
            self.queue.push(self.now + CHECK_INTERVAL_MILLIS * MILLISECOND, Event::CheckEnd);
        }
    }

    /// Checks all nodes once more, and returns whether the run can end.
    fn check_run_can_end(&mut self, are_clients_idle: bool) -> bool {
        for host_number in self.roster.hosts() {
            // Force the check to include the partitions, although the node has taken no step.
            self.host(host_number).has_partition_output = true;
            let output_count = 0;
            self.check_node(host_number, output_count);
        }
        let remaining_nodes =
            self.roster.remaining_node_ids(&self.scenario, &self.fault_effects, &self.checkers);
        let are_all_running = remaining_nodes.is_subset(&self.running_node_ids().collect());
        // A node that lacks the application's state fetches it from a peer.
        let fetching_nodes = || self.hosts.iter().filter_map(Host::node).filter(|node| node.lacks_state());
        self.checkers.fetched_state_bytes =
            fetching_nodes().filter_map(|node| node.health().state_bytes_fetched).sum();
        let have_programs_ended = self.programs.is_none();
        let is_work_done = are_clients_idle && have_programs_ended;
        let is_cluster_settled = is_work_done
            && are_all_running
            && !fetching_nodes().any(|node| remaining_nodes.contains(&node.status().node.value()));
        // Nodes that were lost in a forced recovery may run again beside the new cluster, and must then stop.
        let have_lost_nodes_stopped = self.check_lost_nodes_stopped();
        let is_all_done = have_lost_nodes_stopped && is_cluster_settled;
        // With `Fault::Decay`, this damages the snapshots once. The run waits until all damage is repaired.
        self.damage_snapshots_after_workload();
        self.checkers.set_unrepaired_damage(self.describe_unrepaired_store(&remaining_nodes));
        self.phases.try_end_run(
            &self.scenario.shape,
            self.now / MILLISECOND,
            &remaining_nodes,
            is_all_done,
            &mut self.checkers,
        )
    }

    fn finish_run(&mut self) {
        self.is_run_over = true;
        self.compare_states();
        self.check_log_sizes();
        let linearizability_result =
            self.checkers.finish(&self.app, &self.scenario, &self.history, &mut self.coverage);
        // An error means that the search has reached its step limit. A violation is recorded in the checkers.
        self.is_linearizability_undecided = linearizability_result.is_err();
        let processes = self.hosts.iter().filter_map(|host| host.process.as_ref());
        self.coverage.hit_many(Mark::ReadByLease, processes.map(Process::lease_read_count).sum());
    }

    /// Checks that the remaining nodes have equal states if they have applied the same entries.
    fn compare_states(&mut self) {
        let remaining_nodes =
            self.roster.remaining_node_ids(&self.scenario, &self.fault_effects, &self.checkers);
        let mut states = SortedMap::new();
        for (host_number, host) in (1..).zip(&self.hosts) {
            let node_id = self.roster.node_id_on(host_number);
            if remaining_nodes.contains(&node_id)
                && let Some(node) = host.node()
                && let Some(indexes) = node.indexes()
            {
                let state_machine = node.state_machine();
                let snapshot = state_machine.snapshot();
                let database_contents = DatabaseContents::of(state_machine);
                let state = (snapshot, database_contents, node.cluster_state());
                states.insert(node_id, (indexes.applied, state));
            }
        }
        self.checkers.compare_states(&states);
    }
}
