//! Passes the states of the nodes to the checkers, as often as they can show something new.

use rivven_cluster::node::{Event, Message, Output, Reply};

use super::{World, index_of};
use crate::cluster::app::{Application, Executed, Ticket};
use crate::cluster::checkers::Rule;
use crate::kit::report::{EventKind, Lane, NodeView, Picture};
use crate::kit::runtime::{MILLISECOND, SECOND};
use crate::reachable;

/// Time after which the state of a node is checked although it had no output, in nanoseconds.
const CHECK_INTERVAL: u64 = 100 * MILLISECOND;

/// Returns whether an output reveals the metadata, or the state of a partition.
#[expect(clippy::wildcard_enum_match_arm, reason = "all others concern the whole node")]
pub(super) fn concerns_partitions(output: &Output) -> bool {
    match output {
        Output::Write(batch) => !batch.logs.is_empty(),
        // Replication, ISR changes, and heartbeats to the controller.
        Output::Send { message, .. } => {
            matches!(message, Message::Records(_) | Message::Alterations(_) | Message::Beat(_))
        }
        // Metadata updates for clients, and answers to producers and consumers.
        Output::Reply { reply, .. } => matches!(reply, Reply::Followed { .. }) || reply.is_of_records(),
        Output::Event(event) => matches!(event, Event::Metadata { .. }),
        _ => false,
    }
}

/// Adds the commands that the node on a host has executed, with their answers, to the HTML timeline.
fn add_to_timeline(
    timeline: &mut Picture,
    app: &impl Application,
    now: u64,
    host_number: u64,
    executed_commands: &[Executed],
) {
    for Executed { command, answer, .. } in executed_commands {
        // Show the command without the ticket that identifies the call.
        let bare_command = match Ticket::unwrap(command) {
            Some((_ticket, bare_command)) => bare_command,
            None => &command[..],
        };
        let Some(text) = app.describe_command(bare_command) else { continue };
        let answer_text = app.describe_answer(bare_command, answer);
        let suffix = answer_text.map(|answer_text| format!(": {answer_text}")).unwrap_or_default();
        timeline.add_event(
            now,
            Lane::Node(host_number),
            EventKind::Output,
            format!("executes {text}{suffix}"),
        );
    }
}

impl<A: Application> World<A> {
    /// Adds the present state of a node to the HTML timeline.
    pub(super) fn record_timeline_state(&mut self, host_number: u64) {
        if let Some(running_node) = self.hosts[index_of(host_number)].node() {
            self.trace.update_timeline(|timeline| {
                timeline.add_node_view(self.now, host_number, NodeView::from_node(running_node))
            });
        }
    }

    /// Checks the state of a node after a step.
    ///
    /// Peers and clients see only outputs. So after a step without outputs, most checks wait for a later step.
    pub(super) fn check_step(&mut self, host_number: u64, output_count: u64) {
        let node_id = self.roster.node_id_on(host_number);
        let host = &self.hosts[index_of(host_number)];
        let Some(process) = &host.process else { return };
        self.checkers.record_raft_state(node_id, process.soft_state(), process.indexes());
        // A process that runs an earlier release of the library has no `node()` to inspect.
        if let Some(running_node) = process.node() {
            // The state machine is wrapped in `Recorded`, which watches how the node calls it.
            if let Some(violation) = running_node.state_machine().end_step() {
                self.checkers.record_violation(Rule::Divergence, format!("node {node_id} {violation}"));
            }
            if let Some(location) = running_node.state_machine().blocking_call_location() {
                self.checkers.record_violation(
                    Rule::Resources,
                    format!("node {node_id} calls its state machine on its own task, at {location}"),
                );
            }
            self.checkers.on_step_end(node_id, running_node, host.clock.local_time(self.now));
        }
        if output_count > 0 || self.now >= host.state_checked_at + CHECK_INTERVAL {
            self.check_node(host_number, output_count);
        }
    }

    /// Passes the present state of a node to the checkers.
    ///
    /// The checks of all partitions are expensive. They run once in each interval and, unless there are many
    /// partitions, after each step with an output that concerns a partition.
    pub(super) fn check_node(&mut self, host_number: u64, output_count: u64) {
        let node_id = self.roster.node_id_on(host_number);
        let has_many_partitions = self.scenario.shape.has_many_partitions();
        let host = &mut self.hosts[index_of(host_number)];
        let interval = if has_many_partitions { SECOND } else { CHECK_INTERVAL };
        let is_first_check_in_second = self.now / SECOND != host.state_checked_at / SECOND;
        let is_first_check_in_interval = self.now / interval != host.state_checked_at / interval;
        host.state_checked_at = self.now;
        let are_partitions_overdue = self.now >= host.partitions_checked_at + interval;
        let should_check_partitions =
            (host.has_partition_output && !has_many_partitions) || are_partitions_overdue;
        if should_check_partitions {
            host.partitions_checked_at = self.now;
            host.has_partition_output = false;
        }
        let Some(process) = &mut host.process else { return };
        let executed_commands = process.take_executed();
        self.checkers.check_executed_commands(&self.app, node_id, &executed_commands);
        if let Some(running_node) = process.node() {
            self.checkers.record_finished_restore(node_id, running_node);
            if !executed_commands.is_empty() {
                self.checkers.check_application_invariants(
                    &self.app,
                    node_id,
                    running_node.state_machine().machine(),
                );
            }
        }
        self.trace.update_timeline(|timeline| {
            add_to_timeline(timeline, &self.app, self.now, host_number, &executed_commands)
        });
        let has_several_releases = self.app.releases() > 1;
        let has_raised_version = |executed: &Executed| executed.version > 1;
        if has_several_releases && executed_commands.iter().any(has_raised_version) {
            reachable!(self.coverage, VersionRaised);
        }
        self.checkers.on_sessions_ended(node_id, &process.take_ended_sessions());
        self.checkers.on_outputs_drained(node_id, output_count, process.soft_state(), process.indexes());
        if let Some(soft_state) = process.soft_state()
            && process.has_committed_in_its_term()
        {
            // A leader that has committed in its term uses that term as its fencing token.
            self.checkers.check_fencing_token(node_id, soft_state.term);
        }
        let Some(running_node) = process.node() else {
            // The process runs an earlier release, which shows only the states of its replicas.
            self.checkers.check_old_release_replicas(node_id, &process.old_release_replicas());
            return;
        };
        if should_check_partitions {
            running_node.assert_invariants();
        }
        if running_node.commands_waiting() > 0 {
            reachable!(self.coverage, CommandsWaited);
        }
        self.checkers.check_gossip(node_id, running_node.gossip());
        if should_check_partitions {
            self.checkers.check_replicas(node_id, running_node.replicas(), running_node.metadata());
            let is_metadata_new = self.checkers.check_metadata(node_id, running_node.metadata());
            if is_metadata_new {
                self.coverage.observe_metadata(running_node.metadata());
            }
        } else {
            self.checkers.track_log_starts(node_id, running_node.replicas());
        }
        if is_first_check_in_second && self.has_state_on_disk {
            self.checkers.check_journal_size(node_id, running_node);
        }
        if is_first_check_in_interval || running_node.halted().is_some() {
            self.checkers.check_durable_membership(node_id, running_node);
            self.checkers.check_readiness(node_id, running_node);
        }
    }
}
