//! The cost of work in the pure world, and a backlog of commands that causes much work in a few runs.
//!
//! Code takes no simulated time. A node that is busy for a second would therefore send its heartbeats as if nothing
//! had happened. To prevent that, the work of each step is counted ([`effort`]), and the node handles no other event
//! for as long as the work would take. Now and then it is also descheduled. Whatever arrives meanwhile is passed to it as
//! one batch, as the production driver does.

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
/// A node is descheduled after one in this many steps.
const STALL_ONE_IN: u64 = 8;
/// Maximum number of inputs in a batch, as in the driver.
const BATCH_EVENTS_MAX: usize = 1024;
/// Number of commands that are proposed together. The next ones follow after [`BURST_INTERVAL`] nanoseconds.
const COMMANDS_PER_BURST: u64 = 500;
const BURST_INTERVAL: u64 = 30 * MILLISECOND;
/// First request ID of the backlog. No client waits for the answers.
const FIRST_BACKLOG_REQUEST_ID: u64 = 1 << 59;

impl<A: Application> World<A> {
    /// Keeps a node busy for as long as the work of its last step takes.
    pub(super) fn charge_effort(&mut self, node: u64, effort: u64) {
        self.checkers.check_effort(self.roster.id(node), effort);
        let unit_nanos = saturating_u64(effort::UNIT.as_nanos());
        let work_time = effort.saturating_mul(unit_nanos);
        let mut busy_time = if work_time >= BUSY_TIME_MIN { work_time } else { 0 };
        let stall_micros_max = self.scenario.shape.stall_micros;
        if stall_micros_max > 0 && self.choices.stream(Draw::Stall, node).chance(1, STALL_ONE_IN) {
            busy_time += self.choices.draw_below(Draw::Stall, node, stall_micros_max * MICROSECOND);
        }
        // A stall in the middle of a backlog lets other inputs overtake the entries that wait to be applied.
        let indexes = self.host(node).process.as_ref().and_then(Process::indexes);
        let has_unapplied_entries =
            indexes.is_some_and(|indexes| indexes.applied < indexes.commit.min(indexes.persisted));
        let may_stall = stall_micros_max > 0 && self.now < self.scenario.shape.faults_until * MILLISECOND;
        if has_unapplied_entries && may_stall && !self.is_active_leader(node) {
            busy_time += self.choices.draw_below(Draw::Stall, node, stall_micros_max * MICROSECOND * 2);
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
            self.resume(node);
        }
    }

    /// Delivers all events that arrived while a process was paused or busy.
    pub(super) fn resume(&mut self, node: u64) {
        let now = self.now;
        let host = self.host(node);
        if host.is_paused || host.busy_until > now {
            return;
        }
        let mut batch = host.deferred_events.take().unwrap_or_default();
        if batch.is_empty() {
            return;
        }
        let later_events = batch.split_off(batch.len().min(BATCH_EVENTS_MAX));
        host.is_receiving_batch = true;
        if batch.len() > 1 {
            reachable!(self.coverage, InputsBatched);
        }
        for event in batch {
            self.dispatch(event);
        }
        self.host(node).is_receiving_batch = false;
        self.complete_step(node);
        for event in later_events {
            self.dispatch(event);
        }
    }

    /// Sends the leader hundreds of commands that change nothing. A follower that is away for a moment then lacks
    /// thousands of entries.
    pub(super) fn propose_backlog(&mut self) {
        if self.proposed_backlog_count >= self.scenario.shape.backlog {
            return;
        }
        self.queue.push(self.now + BURST_INTERVAL, Event::ProposeBacklog);
        let Some(leader) = (1..=self.scenario.shape.nodes).find(|leader| self.is_active_leader(*leader))
        else {
            return;
        };
        for number in self.proposed_backlog_count..self.proposed_backlog_count + COMMANDS_PER_BURST {
            // No topic has this ID.
            let command = Command::DeleteTopic { topic: TopicId::new(u64::MAX) };
            let request = Request::Propose(Proposal::Metadata(Box::new(command)));
            let id = RequestId::new(FIRST_BACKLOG_REQUEST_ID + number);
            self.pass_input(leader, Input::Request { id, from: Caller::Client, request });
        }
        self.proposed_backlog_count += COMMANDS_PER_BURST;
        self.complete_step(leader);
    }

    /// Checks whether a node is a leader that has committed in its term, and is neither paused nor busy.
    pub(super) fn is_active_leader(&self, node: u64) -> bool {
        let host = &self.hosts[index_of(node)];
        !host.is_deferring_events()
            && host.process.as_ref().is_some_and(|process| process.has_committed_in_its_term())
    }
}
