//! Schedules the tasks of the [executor](crate::node::executor), which calls the state machine outside of the node's steps, and
//! handles their results.
//!
//! A *task* is one turn of the executor. The driver runs it as a *job* ([`Work`]), usually on another thread.

use core::time::Duration;

use bytes::Bytes;

use crate::base::features::RENEWAL_BEFORE_APPLY;
use crate::base::id::RequestId;
use crate::base::knobs::Knob;
use crate::cluster_state::session::{Applied, is_timer};
use crate::node::context::work::Work;
use crate::node::executor::task::ExecutorTask;
use crate::node::executor::{EndedTask, QueuedCall, ReadOnlyCall, TaskKind};
use crate::node::parts::node_core::Core;
use crate::node::protocol::job::JobResult;
use crate::node::snapshots::SnapshotTask;
use crate::node::{Input, Rejection, compat};
use crate::raft::Entry;

/// Maximum number of entries in one task.
const TASK_ENTRIES_MAX: usize = 2048;
/// Maximum size of these entries in bytes, unless the first one is larger.
const TASK_BYTES_MAX: usize = 256 * 1024;

impl Core<'_> {
    /// Returns the job that drops the state machine, if it runs on another thread. The node is unusable afterwards.
    pub(in crate::node) fn release_state_machine(&mut self) -> Option<Work> {
        // The queued jobs may hold copies of the state, so they are dropped on that thread, too.
        let queued_jobs = core::mem::take(&mut self.cx.jobs);
        self.state_machine_host.dispose(queued_jobs)
    }

    /// Leaves all calls of the state machine to the executor from now on.
    pub(in crate::node) fn enable_executor(&mut self) {
        self.cx.driver.runs_executor = true;
        match &mut self.cx.raft {
            // Raft stops outputting committed entries. Each task reads them from the log instead.
            Some(raft) => raft.disable_commit_outputs(),
            None => self.state_machine_host.prepare_initial_state(),
        }
    }

    /// Runs the pending task on this thread, for a state machine that cannot move to another one. Returns the result as an input.
    pub(in crate::node) fn run_local(&mut self, should_continue: &mut dyn FnMut() -> bool) -> Option<Input> {
        let completed_count = self.state_machine_host.run_local(should_continue)?;
        Some(compat::job::encode(JobResult::Executed { count: completed_count }, self.cx.config.id))
    }

    /// Returns the job for the pending task, if there is one. The job borrows the state machine until it ends.
    pub(in crate::node) fn lend_state_machine(&mut self) -> Option<Work> {
        if !self.state_machine_host.may_lend() {
            return None;
        }
        let task = self.pending_executor_task()?;
        self.state_machine_host.lend(task)
    }

    /// Runs a task at the state of the last applied entry: at once, or as the executor's next task.
    pub(super) fn run_or_schedule_task(&mut self, kind: TaskKind) {
        if self.cx.driver.runs_executor {
            self.parts.executor.next = Some(kind);
        } else {
            // Without an executor, `complete_task` calls the state machine itself, and nothing is measured.
            let completed_count = 1;
            let elapsed = Duration::ZERO;
            self.complete_task(kind, completed_count, elapsed);
        }
    }

    /// Answers a read-only call at once, or queues it for the executor.
    pub(super) fn call_read_only(&mut self, id: RequestId, call: ReadOnlyCall) {
        if self.cx.driver.runs_executor {
            self.parts.executor.queue_call(self.cx.now, id, call);
        } else if self.permit_read_only_call(id, &call) {
            self.answer_read_only_call(id, call);
        }
    }

    /// Schedules the executor's next task, if it is idle.
    pub(in crate::node) fn schedule_executor_task(&mut self) {
        // A node whose database lacks the state cannot apply entries.
        let has_unapplied_entries =
            !self.cx.lacks_state && self.parts.executor.track_unapplied_entries(&self.cx);
        self.answer_renewals_early();
        let is_executor_busy = self.parts.executor.running_kind().is_some();
        if is_executor_busy {
            return;
        }
        let Some(mut kind) = self.choose_task(has_unapplied_entries) else { return };
        // `choose_task` may have halted the node.
        if self.halted.is_some() {
            return;
        }
        // The permissions can be checked now, because no change of the access policy is applied during a task.
        if let TaskKind::ReadOnly(calls) = &mut kind {
            calls.retain(|queued_call| self.permit_read_only_call(queued_call.id, &queued_call.call));
            if calls.is_empty() {
                return;
            }
        }
        self.parts.executor.begin_task(self.cx.now, kind);
    }

    /// Chooses the most urgent task. This halts the node if a received snapshot needs a later version.
    fn choose_task(&mut self, has_unapplied_entries: bool) -> Option<TaskKind> {
        let call_count_max = self.read_only_call_capacity();
        // This task must see the state of the last applied entry, so it comes first.
        if let Some(kind) = self.parts.executor.next.take() {
            return Some(kind);
        }
        if self.prepare_restore() {
            return Some(TaskKind::Restore);
        }
        if self.parts.snapshots.is_due(&self.cx) {
            return Some(TaskKind::Freeze);
        }
        self.parts.executor.choose_task(has_unapplied_entries, call_count_max)
    }

    /// Returns the number of read-only calls that the next task may have.
    ///
    /// There is no limit without a database, and no call may run on a database that is not at the applied index. Further calls
    /// stay queued instead of being rejected.
    fn read_only_call_capacity(&self) -> usize {
        if !self.cx.has_database {
            usize::MAX
        } else if self.parts.state_transfer.is_database_readable(&self.cx) {
            self.parts.executor.free_frozen_query_slots()
        } else {
            0
        }
    }

    /// Answers committed session renewals before they are applied, if they wait behind a slow state machine.
    fn answer_renewals_early(&mut self) {
        let Core { cx, parts, .. } = self;
        let is_slow = parts.executor.apply_lag(cx) >= cx.config.timing.heartbeat_interval;
        if !is_slow || !cx.is_leader() || cx.metadata().feature_level() < RENEWAL_BEFORE_APPLY {
            return;
        }
        let Some(raft) = &cx.raft else { return };
        let lookahead = &mut parts.executor.lookahead;
        let last_scanned_index = lookahead.resume_scan(cx.applied);
        for entry in raft.applicable_entries_after(last_scanned_index, TASK_ENTRIES_MAX, TASK_BYTES_MAX) {
            // A membership change has no command, and is scanned like an empty entry.
            let command: &[u8] = entry.command().map(Bytes::as_ref).unwrap_or_default();
            let is_renewal = lookahead.scan_entry(cx.cluster_state.session_table(), entry.at.index, command);
            if is_renewal {
                let outcome = Applied::Answered { at: entry.at, answer: Bytes::new(), is_new: false };
                parts.proposals.answer_applied_entry(cx, entry.at, Some(outcome));
            }
        }
    }

    /// Applies the next entry at once if it changes only the cluster state, so that it need not wait for a slow query. Returns
    /// whether an entry was applied.
    pub(super) fn try_bypass_executor(&mut self) -> bool {
        let may_bypass = self.cx.driver.runs_executor
            && !self.cx.lacks_state
            && self.parts.executor.may_apply_without_task();
        let Some(raft) = &self.cx.raft else { return false };
        if !may_bypass || raft.is_step_budget_spent() {
            return false;
        }
        let entries = self.next_entries_to_apply(1);
        let Some(next_entry) = entries.first() else { return false };
        if !self.cx.cluster_state.bypasses_state_machine(next_entry) {
            return false;
        }
        self.cx.count_work(1);
        self.apply_committed(entries);
        true
    }

    /// Returns the next committed entries to apply.
    fn next_entries_to_apply(&self, count_max: usize) -> Vec<Entry> {
        let Some(raft) = &self.cx.raft else { return Vec::new() };
        raft.applicable_entries_after(self.cx.applied, count_max, TASK_BYTES_MAX)
    }

    /// Builds the task that the executor has scheduled, with the data that it needs.
    fn pending_executor_task(&self) -> Option<ExecutorTask> {
        let task = match self.parts.executor.running_kind()? {
            TaskKind::Apply => ExecutorTask::Apply {
                dry_run: self.cx.cluster_state.dry_run(),
                entries: truncate_at_timer_boundary(
                    self.next_entries_to_apply(Knob::AppliedPerStep.or(TASK_ENTRIES_MAX)),
                ),
                // If a query waits, the task reports the keys that have changed after this index.
                watched_after: self.parts.waiting_queries.has_waiting().then_some(self.cx.applied),
            },
            TaskKind::ReadOnly(calls) => ExecutorTask::ReadOnly {
                read_only_calls: calls.iter().map(|queued_call| queued_call.call.clone()).collect(),
                context: self.query_context(),
                capabilities: self.query_capabilities(),
                answer_bytes_max: self.cx.config.limits.answer_bytes_per_turn,
            },
            TaskKind::HashState => ExecutorTask::HashState(self.parts.comparison.hash_options(&self.cx)),
            TaskKind::Audit => ExecutorTask::Audit,
            TaskKind::Freeze => ExecutorTask::Freeze,
            TaskKind::Restore => {
                let Some(SnapshotTask::Restoring(.., snapshot)) = &self.parts.snapshots.task else {
                    return None;
                };
                ExecutorTask::Restore(snapshot.state.clone())
            }
        };
        Some(task)
    }

    /// Handles the end of the executor's task, which has completed `completed_count` entries or read-only calls.
    pub(super) fn handle_task_end(&mut self, completed_count: usize) {
        let Some(EndedTask { kind, elapsed }) = self.parts.executor.end_task(self.cx.now) else { return };
        self.state_machine_host.finish_task();
        self.complete_task(kind, completed_count, elapsed);
        self.state_machine_host.drop_unused_results();
    }

    /// Does the node's part of a task. `self.state_machine_host` returns the executor's results, or else calls the state machine now.
    fn complete_task(&mut self, kind: TaskKind, completed_count: usize, elapsed: Duration) {
        match kind {
            TaskKind::Apply => {
                let applied_count_before = self.cx.stats.applied;
                self.cx.count_work(completed_count);
                self.apply_committed(self.next_entries_to_apply(completed_count.min(TASK_ENTRIES_MAX)));
                let command_count = self.cx.stats.applied - applied_count_before;
                self.parts.proposals.throttle.on_applied(&self.cx, command_count, elapsed);
            }
            TaskKind::ReadOnly(calls) => {
                let mut calls = calls.into_iter();
                for QueuedCall { id, call, .. } in calls.by_ref().take(completed_count) {
                    self.answer_read_only_call(id, call);
                }
                self.parts.executor.requeue_unanswered(calls);
            }
            // For a divergence check, `HashState` hashes a small state, and `Audit` freezes a large one for a job to hash.
            TaskKind::HashState => self.hash_state_at_mark(),
            TaskKind::Audit => {
                let frozen_copy = self.state_machine_host.freeze();
                let row_hasher = self.state_machine_host.take_row_hasher();
                self.parts.audits.begin_hashing(&mut self.cx, frozen_copy, row_hasher);
            }
            TaskKind::Freeze if self.is_snapshot_due() => self.build_snapshot(),
            TaskKind::Freeze => {
                // The snapshot is no longer due. The frozen copy may be the last owner of a large state, so a job frees it.
                // The replay of a flight recording has no copy to measure, but must start the same job. So the copy always counts as
                // large.
                let frozen_copy = self.state_machine_host.take_frozen_copy();
                let assumed_length = u64::MAX;
                self.cx.drop_in_job_if_large(assumed_length, frozen_copy);
            }
            TaskKind::Restore => {
                // The executor has restored the snapshot itself, so no job has decoded it.
                let decoded_snapshot = None;
                self.restore_received_snapshot(decoded_snapshot);
            }
        }
    }

    /// Rejects the read-only calls that have waited too long.
    pub(in crate::node) fn reject_overdue_read_only_calls(&mut self) {
        self.reject_read_only_calls(&Rejection::Busy);
    }

    /// Rejects all read-only calls, because the node halts.
    pub(in crate::node) fn reject_all_read_only_calls(&mut self) {
        self.reject_read_only_calls(&Rejection::Halted);
    }

    /// Rejects the queued calls: all of them for [`Rejection::Halted`], and otherwise only the overdue ones.
    fn reject_read_only_calls(&mut self, rejection: &Rejection) {
        let is_halted = *rejection == Rejection::Halted;
        while let Some(id) = self.parts.executor.take_call_to_reject(self.cx.now, is_halted) {
            let reply = self.cx.rejection_reply(rejection.clone());
            // The call may be about a forwarded proposal, whose reply `proposals` sends to the forwarding node.
            self.parts.proposals.answer(&mut self.cx, id, reply);
        }
    }
}

/// Keeps the first run of entries that are all timers, or all not timers.
///
/// The commands before a slow timer are then answered before it runs, and the timer's duration is not attributed to them.
fn truncate_at_timer_boundary(mut entries: Vec<Entry>) -> Vec<Entry> {
    let is_timer_entry = |entry: &Entry| entry.command().is_some_and(|command| is_timer(command));
    let begins_with_timer = entries.first().is_some_and(is_timer_entry);
    let run_length = entries.iter().take_while(|entry| is_timer_entry(entry) == begins_with_timer).count();
    entries.truncate(run_length);
    entries
}
