//! Carries out what an operator does to a host of the pure world.

use rivven_cluster::node::Input;
use rivven_cluster::raft::Role;

use super::World;
use super::event::Event;
use crate::cluster::app::Application;
use crate::cluster::checkers::Rule;
use crate::cluster::scenario::conditions::Trial;
use crate::cluster::storage::block_device::Cut;
use crate::cluster::workload::actor::HostCommand;
use crate::kit::runtime::MILLISECOND;
use crate::reachable;

/// Time for which a driver of `Node` waits for a graceful shutdown, in nanoseconds.
const SHUTDOWN_TIMEOUT: u64 = 2000 * MILLISECOND;

impl<A: Application> World<A> {
    pub(super) fn run_host_command(&mut self, node: u64, command: HostCommand) {
        let id = self.roster.id(node);
        match command {
            HostCommand::Stop => self.begin_shutdown(node),
            HostCommand::Start => {
                self.roster.enable(node);
                self.start_process(node);
            }
            HostCommand::Upgrade => self.roster.upgrade(node),
            HostCommand::Wipe(is_planned) => {
                self.roster.disable(node);
                self.end_process(node, Cut::Killed);
                self.host(node).disk.wipe();
                self.checkers.on_operator_wipe(id, is_planned);
            }
            HostCommand::Join(id, peers) => {
                self.roster.join(node, id, peers, &mut self.checkers);
                reachable!(self.coverage, Joined);
            }
        }
    }

    fn begin_shutdown(&mut self, node: u64) {
        self.checkers.on_operator_stop(self.roster.id(node));
        self.roster.disable(node);
        let deadline = self.now + SHUTDOWN_TIMEOUT;
        let Some(process) = &mut self.host(node).process else { return self.workload.record_stop(node) };
        process.shutdown_deadline = Some(deadline);
        let process_number = process.number;
        self.queue.push(self.now, Event::Input { node, process_number, input: Input::Leave.into() });
        self.queue.push(deadline, Event::Timer { node, process_number });
    }

    /// Ends a process whose graceful shutdown is complete or overdue. Returns whether it has.
    pub(super) fn try_finish_shutdown(&mut self, node: u64) -> bool {
        let now = self.now;
        let expects_no_failures = self.scenario.shape.trial == Some(Trial::Graceful);
        let Some(process) = &self.hosts[super::index_of(node)].process else { return false };
        if process.shutdown_deadline.is_none() || !process.has_stopped(now) {
            return false;
        }
        let has_left = process.node().is_some_and(|running_node| running_node.has_left());
        // A transfer that has begun may take longer than the driver waits.
        if expects_no_failures
            && let Some(soft_state) = process.soft_state()
            && soft_state.role == Role::Leader
            && (has_left || !self.checkers.has_transferred(soft_state.term))
        {
            self.checkers.record_violation(
                Rule::Procedures,
                format!("the node on host {node} has shut down without a successor"),
            );
        }
        if has_left {
            reachable!(self.coverage, LeftGracefully);
        }
        self.flush_client_links(node);
        self.end_process_gracefully(node);
        true
    }
}
