//! Carries out what an operator does to a host of the pure world.
//!
//! `node` is the number of a host. It differs from the node ID, which the roster has, once a new node has joined on that host.

use rivven_cluster::node::Input;
use rivven_cluster::raft::Role;

use super::event::Event;
use super::{World, index_of};
use crate::cluster::app::Application;
use crate::cluster::checkers::Rule;
use crate::cluster::scenario::conditions::Trial;
use crate::cluster::workload::actor::HostCommand;
use crate::kit::runtime::MILLISECOND;
use crate::reachable;

/// Time for which a driver of `Node` waits for a graceful shutdown, in nanoseconds.
const SHUTDOWN_TIMEOUT: u64 = 2000 * MILLISECOND;

impl<A: Application> World<A> {
    pub(super) fn run_host_command(&mut self, node: u64, command: HostCommand) {
        match command {
            HostCommand::Stop => self.begin_shutdown(node),
            HostCommand::Start => {
                self.roster.enable(node);
                self.start_process(node);
            }
            HostCommand::Upgrade => self.roster.install_latest_versions(node),
            HostCommand::Wipe(is_planned) => {
                self.roster.disable(node);
                self.kill_process(node);
                self.host(node).disk.wipe();
                self.checkers.on_operator_wipe(self.roster.node_id_on(node), is_planned);
            }
            HostCommand::Join(new_id, peers) => {
                self.roster.install_joined_node(node, new_id, peers, &mut self.checkers);
                reachable!(self.coverage, Joined);
            }
        }
    }

    /// Asks a node to shut down gracefully, and keeps it down until the operator starts it again.
    fn begin_shutdown(&mut self, node: u64) {
        self.checkers.on_operator_stop(self.roster.node_id_on(node));
        self.roster.disable(node);
        let deadline = self.now + SHUTDOWN_TIMEOUT;
        let Some(process) = &mut self.host(node).process else {
            // The node is down already, so the operator need not wait.
            self.workload.record_stop(node);
            return;
        };
        process.shutdown_deadline = Some(deadline);
        let process_number = process.number;
        self.queue.push(self.now, Event::Input { node, process_number, input: Input::Leave.into() });
        self.queue.push(deadline, Event::Timer { node, process_number });
    }

    /// Ends a process whose graceful shutdown is complete or overdue. Returns whether it has ended the process.
    pub(super) fn try_finish_shutdown(&mut self, node: u64) -> bool {
        let now = self.now;

        let Some(process) = &self.hosts[index_of(node)].process else { return false };
        if process.shutdown_deadline.is_none() || !process.has_stopped(now) {
            return false;
        }
        let is_shutdown_complete = process.node().is_some_and(|running_node| running_node.has_left());
        // In a run without faults, a leader must hand over its leadership. Only a transfer that has begun and then outlasts
        // the timeout excuses it.
        let is_run_without_faults = self.scenario.shape.trial == Some(Trial::Graceful);
        let is_excused = |term| !is_shutdown_complete && self.checkers.has_begun_transfer(term);
        if is_run_without_faults
            && let Some(soft_state) = process.soft_state()
            && soft_state.role == Role::Leader
            && !is_excused(soft_state.term)
        {
            self.checkers.record_violation(
                Rule::Procedures,
                format!("the node on host {node} has shut down without a successor"),
            );
        }
        if is_shutdown_complete {
            reachable!(self.coverage, LeftGracefully);
        }
        self.flush_client_links(node);
        self.end_process_gracefully(node);
        true
    }
}
