//! The state of a node without the type of its state machine, and the steps that advance it.
//!
//! A *job* is [`Work`] that the driver runs in the background. The *executor* calls the state machine outside of the node's
//! steps, one *task* at a time, if the driver has enabled it with `Node::offload`.

use core::time::Duration;

use super::state::NodeParts;
use crate::base::id::RequestId;
use crate::base::machine::Machine;
use crate::base::time::Instant;
use crate::node::api::start_options::StartOptions;
use crate::node::api::{Event, Halt, Output, Rejection};
use crate::node::context::Context;
use crate::node::context::work::Work;
use crate::node::executor::host::StateMachineHost;
use crate::node::executor::slot::Slot;
use crate::node::protocol::request::RemoteRequest;
use crate::node::protocol::{Incoming, LocalInput, Requester};
use crate::partition::ring::VIRTUAL_NODES;
use crate::raft::Raft;

/// A node without the type of its state machine. It has all the logic, which is therefore compiled only once.
pub(in crate::node) type Core<'a> = CoreWith<dyn Slot + 'a>;

/// A node whose state machine is held by `T`, a [`Slot`]: either a concrete one, or `dyn Slot` in a [`Core`].
pub(in crate::node) struct CoreWith<T: ?Sized> {
    /// What all parts share, such as the protocols, the time and the outputs.
    pub(in crate::node) cx: Context,
    /// The components with a state of their own, such as proposals, reads and snapshots.
    pub(in crate::node) parts: NodeParts,
    /// Why the node has halted, or `None` while it runs.
    pub(in crate::node) halted: Option<Halt>,
    /// Election timeout after the bootstrap, if a test cluster has shortened it. An [`Image`](super::image::Image) omits it.
    pub(in crate::node) first_election_timeout: Option<Duration>,
    /// The state machine, and the code that calls it.
    ///
    /// As the last field, it lets a reference coerce to a [`Core`]. A box would need `S: 'static`, and lose `Send`.
    pub(in crate::node) state_machine_host: StateMachineHost<T>,
}

impl Core<'_> {
    pub(in crate::node) fn apply_options(&mut self, options: &StartOptions) {
        // Only a node that has yet to join needs an expected lineage.
        if self.cx.raft.is_none() {
            self.cx.expected_lineage = options.lineage;
        }
        if let Some(bytes_per_second) = options.scrub_rate {
            self.parts.repair.set_scrub_rate(self.cx.now, bytes_per_second);
        }
        self.parts.leadership.priority = options.priority;
        // In both fields, `None` stands for the default number of virtual nodes on the hash ring.
        let is_default_ring = options.virtual_nodes == Some(VIRTUAL_NODES);
        self.cx.virtual_nodes = if is_default_ring { None } else { options.virtual_nodes };
        self.first_election_timeout = options.first_election_timeout;
    }

    pub(in crate::node) fn assert_invariants(&self) {
        self.cx.formation.assert_invariants();
        if let Some(raft) = &self.cx.raft {
            raft.assert_invariants();
        }
        if let Some(swim) = self.cx.swim.as_deref() {
            swim.assert_invariants();
        }
        if let Some(replicas) = &self.parts.replica_host.replicas {
            replicas.assert_invariants();
        }
        // Changes of the access policy have a limit of their own, so they are not counted.
        let in_flight =
            self.parts.proposals.in_flight_count().saturating_sub(self.cx.access.unapplied_count());
        // One membership change may exceed the limit within a batch of inputs, because it counts only once it is appended.
        let in_flight_max = self.cx.config.limits.proposals_max.saturating_add(1);
        assert!(in_flight <= in_flight_max, "{in_flight} proposals are under way");
    }

    /// Halts the node. Commands in flight receive the reply that their outcome is unknown.
    pub(in crate::node) fn halt(&mut self, reason: Halt) {
        self.parts.for_each_part(|part| part.handle_not_leading(&mut self.cx));
        self.parts.for_each_part(|part| part.handle_leader_lost(&mut self.cx));
        self.parts.for_each_part(|part| part.handle_halt(&mut self.cx));
        self.reject_all_read_only_calls();
        self.flush_replies_on_halt();
        self.halted = Some(reason);
        self.report_halt();
    }

    /// Reports the halt, unless its reason has yet to become durable.
    pub(in crate::node) fn report_halt(&mut self) {
        if let Some(reason) = self.reportable_halt().cloned() {
            self.cx.emit_event(Event::Halted { reason });
        }
    }

    pub(in crate::node) fn advance_clock(&mut self, now: Instant) {
        assert!(
            now >= self.cx.now,
            "time went back from {} to {now}, against duty 1 of docs/develop/custom-driver.md",
            self.cx.now
        );
        // A timer that fires very late shows formation, the bootstrap protocol, that the process was paused.
        if self.cx.formation.would_pause_restart_wait()
            && let Some(deadline) = self.next_deadline()
        {
            // The lateness up to `cx.now`, the time of the previous call, has been reported already.
            let lateness = now.saturating_since(deadline.max(self.cx.now));
            self.cx.formation.on_timer_lateness(now, lateness);
        }
        self.cx.now = now;
    }

    /// Begins a *turn*: the work for one input or timeout. This resets the budgets that limit the work per turn.
    fn begin_turn(&mut self) {
        self.cx.replies.begin_turn();
        self.parts.for_each_part(|part| part.begin_turn(&mut self.cx));
        if let Some(raft) = &mut self.cx.raft {
            raft.reset_apply_work();
        }
    }

    /// Handles one input.
    pub(in crate::node) fn step(&mut self, now: Instant, incoming: Incoming) {
        self.advance_clock(now);
        match incoming {
            Incoming::Request { id, from, request } => self.step_request(now, id, from, request),
            // These inputs only identify the sender of later inputs. So they begin no turn, and a halted node handles them, too.
            Incoming::Local(input @ (LocalInput::Sender(_) | LocalInput::PeerLineage(_))) => {
                self.handle_local(input)
            }
            // The reason of the halt may still have to become durable.
            Incoming::Local(LocalInput::Store(result)) if self.halted.is_some() => {
                self.handle_store_result_after_halt(&result)
            }
            _ if self.halted.is_some() => {}
            // The driver reports an unreachable node while it carries out the outputs of a turn. With new budgets for each
            // report, the turn would continue until nothing is left to send.
            Incoming::Local(input @ LocalInput::Unreachable(_)) => {
                self.continue_turn(|node| node.handle_local(input))
            }
            Incoming::Local(input) => self.take_turn(|node| node.handle_local(input)),
            Incoming::Message { from, lineage, message } => {
                self.take_turn(|node| node.handle_message(from, lineage, message))
            }
            Incoming::JobDone(result) => self.take_turn(|node| node.handle_job_result(result)),
        }
    }

    /// Handles one request.
    pub(in crate::node) fn step_request(
        &mut self,
        now: Instant,
        id: RequestId,
        from: Requester,
        request: RemoteRequest,
    ) {
        self.advance_clock(now);
        if self.halted.is_some() {
            return self.cx.reject_request(id, Rejection::Halted);
        }
        self.take_turn(|node| node.handle_request(id, from, request));
    }

    fn take_turn(&mut self, handle_input: impl FnOnce(&mut Self)) {
        self.begin_turn();
        self.continue_turn(handle_input);
    }

    /// Calls the handler of an input, and passes on what the input has changed.
    fn continue_turn(&mut self, handle_input: impl FnOnce(&mut Self)) {
        let soft_state_before = self.cx.soft_state();
        handle_input(self);
        self.route_soft_state(soft_state_before);
        self.parts.leaving.advance(&mut self.cx, &self.parts.proposals, &self.parts.member_tracker);
    }

    /// Handles a timeout: first in the protocols, then in each part, and then does the work that involves several parts.
    pub(in crate::node) fn fire_timers(&mut self, now: Instant) {
        self.advance_clock(now);
        if self.halted.is_some() {
            return;
        }
        self.begin_turn();
        self.cx.formation.handle_timeout(now);
        let soft_state_before = self.cx.soft_state();
        let may_campaign = !self.cx.lacks_state && !self.parts.leadership.should_defer_campaign(&self.cx);
        if let Some(raft) = &mut self.cx.raft {
            raft.advance_clock(now, may_campaign);
        }
        self.route_soft_state(soft_state_before);
        self.parts.for_each_part(|part| part.handle_timeout(&mut self.cx));
        self.reject_overdue_read_only_calls();
        self.send_disk_queries();
        self.review_leadership();
        self.halt_if_superseded();
        if self.halted.is_some() {
            return;
        }
        if let Some(replicas) = &self.parts.replica_host.replicas {
            let copied_bytes = replicas.total_catch_up_bytes();
            self.parts.readiness.track_copy_progress(&self.cx, copied_bytes);
        }
        if self.parts.diagnosis.is_review_due(&self.cx) {
            let readiness = self.readiness();
            let other_problems =
                [self.parts.lineages.problem(&self.cx), self.parts.member_tracker.problem(&self.cx)];
            self.parts.diagnosis.review(&mut self.cx, readiness, other_problems.into_iter().flatten());
        }
        self.begin_snapshot_if_due();
        self.parts.repair.advance(&mut self.cx, self.parts.replica_host.replicas.as_deref());
        self.parts.leaving.advance(&mut self.cx, &self.parts.proposals, &self.parts.member_tracker);
    }

    pub(in crate::node) fn next_output(&mut self) -> Option<Output> {
        // A state machine that keeps its state in a database needs the executor, so that its I/O does not block the node.
        let lacks_required_executor = self.cx.has_database && !self.cx.driver.runs_executor;
        if lacks_required_executor && self.halted.is_none() {
            let reason = "its driver must call `Node::offload`, and no wrapper may run inline".to_owned();
            self.halt(Halt::DatabaseFailed { reason });
        }
        // Each of the three stages runs only if the earlier ones have produced no output.
        if self.may_produce_more() {
            self.do_pending_work();
        }
        if self.may_produce_more() {
            // A waiting query is *released* when the change that it has waited for happens. It must then run again.
            self.repeat_released_queries();
            self.answer_queued_reads();
        }
        if self.may_produce_more() && self.cx.driver.runs_executor {
            self.schedule_executor_task();
        }
        self.cx.outputs.pop_front()
    }

    /// Returns whether the driver has taken all outputs, and the node has not halted.
    fn may_produce_more(&self) -> bool {
        self.cx.outputs.is_empty() && self.halted.is_none()
    }

    /// Takes the next background job that does not need the state machine. The first call shows that the driver runs such jobs.
    pub(in crate::node) fn take_background_work(&mut self) -> Option<Work> {
        self.cx.driver.runs_jobs = true;
        self.cx
            .jobs
            .waiting_background_jobs
            .pop_front()
            .or_else(|| self.parts.metadata_cache.take_encoding_job(&self.cx, &self.parts.metadata_watchers))
            .or_else(|| self.parts.controller_host.take_repair_search(&self.cx))
    }

    pub(in crate::node) fn next_deadline(&self) -> Option<Instant> {
        if self.halted.is_some() {
            return None;
        }
        let has_queued_replies = self.cx.replies.waiting_count() > 0;
        if has_queued_replies || self.parts.replica_host.has_more_work() || self.may_repeat_query() {
            return Some(self.cx.now);
        }
        let raft_deadline = self.cx.raft.as_ref().and_then(Raft::deadline);
        [self.cx.formation.deadline(), raft_deadline, self.parts.deadline(&self.cx)]
            .into_iter()
            .flatten()
            .min()
    }
}
