//! The cost of work in the pure world, and the *backlog*: filler commands that some runs propose to cause much work.
//!
//! Code takes no simulated time. A node that is busy for a second would therefore send its heartbeats as if nothing
//! had happened. To prevent that, the work of each step is counted ([`effort`]), and the node handles no other event
//! for as long as the work would take. Now and then it also *stalls*, as if it were descheduled. Whatever arrives
//! meanwhile is passed to it as one batch, as the production driver does.

use rivven_cluster::effort;
use rivven_cluster::id::{RequestId, TopicId};
use rivven_cluster::node::{Caller, Input, Request};
use rivven_cluster::partition::metadata::Command;
use rivven_cluster::primitives::saturating_u64;
use rivven_cluster::session::Proposal;

use super::event::Event;
use super::process::Process;
use super::{World, index_of};
use crate::cluster::app::Application;
use crate::kit::runtime::choice::Draw;
use crate::kit::runtime::{MICROSECOND, MILLISECOND};
use crate::reachable;

/// Shortest work that keeps a node busy, in nanoseconds. Shorter steps take no time.
const BUSY_TIME_MIN: u64 = MILLISECOND;
/// A node stalls after one in this many steps.
const STALL_ONE_IN: u64 = 8;
/// Number of inputs after which a batch ends, as in the driver. A message counts as its weight.
const BATCH_INPUTS_MAX: usize = 1024;
/// Number of filler commands that are proposed together.
const COMMANDS_PER_BURST: u64 = 500;
/// Time between two bursts of filler commands, in nanoseconds.
const BURST_INTERVAL: u64 = 30 * MILLISECOND;
/// First request ID of the backlog. It is far above the IDs of clients, so the replies are dropped.
const FIRST_BACKLOG_REQUEST_ID: u64 = 1 << 59;
/// An ID that no topic has, so that deleting it changes nothing.
const NONEXISTENT_TOPIC_ID: u64 = u64::MAX;

impl<A: Application> World<A> {
    /// Keeps a node busy for as long as the work of its last step takes, and perhaps for a stall.
    pub(super) fn charge_effort(&mut self, node: u64, effort_units: u64) {
        let node_id = self.roster.node_id_on(node);
        self.checkers.check_effort(node_id, effort_units);
        let unit_nanos = saturating_u64(effort::UNIT.as_nanos());
        let work_time = effort_units.saturating_mul(unit_nanos);
        let mut busy_time = if work_time >= BUSY_TIME_MIN { work_time } else { 0 };
        let stall_time_max = self.scenario.shape.stall_micros * MICROSECOND;
        let are_stalls_enabled = stall_time_max > 0;
        if are_stalls_enabled && self.choices.stream(Draw::Stall, node).chance(1, STALL_ONE_IN) {
            busy_time += self.choices.draw_below(Draw::Stall, node, stall_time_max);
        }
        // During the faults, a follower with entries to apply always stalls, and for up to twice as long. This lets
        // other inputs overtake those entries.
        let indexes = self.host(node).process.as_ref().and_then(Process::indexes);
        let has_unapplied_entries = indexes
            .is_some_and(|indexes| indexes.applied < indexes.commit && indexes.applied < indexes.persisted);
        let faults_end_at = self.scenario.shape.faults_until * MILLISECOND;
        let is_fault_phase = self.now < faults_end_at;
        if are_stalls_enabled && is_fault_phase && has_unapplied_entries && !self.is_active_leader(node) {
            busy_time += self.choices.draw_below(Draw::Stall, node, 2 * stall_time_max);
        }
        if busy_time == 0 {
            return;
        }
        let busy_until = self.now + busy_time;
        let host = self.host(node);
        let Some(process_number) = host.process_number() else { return };
        host.busy_until = busy_until;
        host.start_deferring_events();
        self.queue.push(busy_until, Event::WorkDone { node, process_number });
    }

    /// Resumes a node after its work, unless it has started more work since.
    pub(super) fn on_work_done(&mut self, node: u64, process_number: u64) {
        if self.host(node).runs_process(process_number) {
            self.deliver_deferred_events(node);
        }
    }

    /// Delivers the events that arrived while a process was paused or busy. Does nothing if it still is.
    pub(super) fn deliver_deferred_events(&mut self, node: u64) {
        let now = self.now;
        let host = self.host(node);
        if host.is_paused || host.busy_until > now {
            return;
        }
        let mut batch = host.deferred_events.take().unwrap_or_default();
        if batch.is_empty() {
            return;
        }
        let later_events = batch.split_off(first_batch_len(&batch));
        host.is_receiving_batch = true;
        if batch.len() > 1 {
            reachable!(self.coverage, InputsBatched);
        }
        for event in batch {
            self.dispatch(event);
        }
        self.host(node).is_receiving_batch = false;
        self.complete_step(node);
        // These are deferred again if the batch has made the node busy.
        for event in later_events {
            self.dispatch(event);
        }
    }

    /// Sends the leader hundreds of commands that change nothing. A follower that is away for a moment then lacks
    /// thousands of entries.
    pub(super) fn propose_backlog(&mut self) {
        let backlog_command_count = self.scenario.shape.backlog;
        if self.proposed_backlog_count >= backlog_command_count {
            return;
        }
        self.queue.push(self.now + BURST_INTERVAL, Event::ProposeBacklog);
        let Some(leader) = (1..=self.scenario.shape.nodes).find(|node| self.is_active_leader(*node)) else {
            return;
        };
        for command_number in self.proposed_backlog_count..self.proposed_backlog_count + COMMANDS_PER_BURST {
            let command = Command::DeleteTopic { topic: TopicId::new(NONEXISTENT_TOPIC_ID) };
            let request = Request::Propose(Proposal::Metadata(Box::new(command)));
            let id = RequestId::new(FIRST_BACKLOG_REQUEST_ID + command_number);
            self.pass_input(leader, Input::Request { id, from: Caller::Client, request });
        }
        self.proposed_backlog_count += COMMANDS_PER_BURST;
        self.complete_step(leader);
    }

    /// Checks whether a node is a leader that has committed in its term, and is neither paused nor busy.
    pub(super) fn is_active_leader(&self, node: u64) -> bool {
        !self.hosts[index_of(node)].is_deferring_events() && self.is_established_leader(node)
    }
}

/// Returns how many of `events` the driver would pass to the node before it drains the node.
fn first_batch_len(events: &[Event]) -> usize {
    let mut input_count = 0;
    for (event_count, event) in events.iter().enumerate() {
        if input_count >= BATCH_INPUTS_MAX {
            return event_count;
        }
        input_count += if let Event::Message { message, .. } = event { message.weight() } else { 1 };
    }
    events.len()
}
