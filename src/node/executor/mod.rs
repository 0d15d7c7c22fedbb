//! The executor: runs the state machine on another thread, so that slow code delays no heartbeat and no vote.
//!
//! # The problem
//!
//! A command can take milliseconds and a query seconds, and the node cannot know that beforehand. While its event loop
//! runs them, its peers hear nothing and elect another leader, which is just as slow.
//!
//! # The idea
//!
//! After [`Node::offload`](super::Node::offload), the node never calls the state machine. It schedules one task at a
//! time, and lends the state machine to a background job that carries it out:
//!
//! ```text
//!   node ─► task + state machine ─► (another thread) ─► results + state machine ─► node
//! ```
//!
//! The job only *precomputes* what the state machine returns. When it has finished, the node runs the same code as
//! without an executor, and takes each return value from the results instead of a call. If there are no results, as in the
//! replay of a flight recording, the node makes the calls. So there is one applied index, and snapshots, reads and
//! recordings need to know nothing of threads.
//!
//! Whether a command is executed depends on the session table, and the table depends on the answers. The job therefore
//! applies the entries to a copy of the table, which shares its memory with the original.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `calls` | Each call of the state machine, with its panic caught |
//! | `task` | The calls of one task |
//! | `slot` | Moving the state machine to a job and back |
//! | `host` | Choosing between a result and a call |
//! | `route::executor` | Scheduling tasks, and continuing with their results |
//! | `requests::throttle` | Backpressure on the leader |

pub(super) mod calls;
pub(super) mod host;
pub(super) mod slot;
pub(super) mod task;

use core::time::Duration;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::context::Context;
use super::parts::Part;
use super::requests::replies::{Backlog, Query, RepeatedQueries};
use super::requests::throttle::STATE_MACHINE_WAIT_MAX;
use super::{Event, Rejection};
use crate::base::id::{LogIndex, RequestId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::cluster_state::session::Lookahead;
use crate::node::protocol::job::JobId;
use crate::node::protocol::message::PeerMessage;
use crate::node::protocol::request::Submitted;

/// Maximum number of read-only calls in one task.
const READ_ONLY_CALLS_MAX: usize = 1024;
/// Maximum number of queries that run on frozen copies at the same time, each on its own thread.
const FROZEN_QUERIES_MAX: usize = 32;
/// Interval between the [`Event::StateMachineBusy`] events for a task that has not ended.
const BUSY_EVENT_INTERVAL: Duration = Duration::from_secs(10);
/// Rate at which a follower repeats to its leader that it is behind.
const BEHIND_NOTIFICATIONS_PER_ELECTION_TIMEOUT: u32 = 4;
/// Time after which any call that has not returned makes the node unfit to lead.
const STUCK_AFTER: Duration = Duration::from_secs(30);

/// A read-only call of the state machine on behalf of a caller.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) enum ReadOnlyCall {
    Query(Query),
    /// Asks whether the command of this proposal makes the state larger.
    Grows(Submitted),
}

/// A read-only call that waits for the state machine.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct QueuedCall {
    queued_at: Instant,
    pub(super) id: RequestId,
    pub(super) call: ReadOnlyCall,
}

/// A query that runs in a job of its own, on a *frozen* (immutable) copy of the state.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct FrozenQuery {
    pub(super) id: RequestId,
    /// The applied index when the copy was made.
    pub(super) applied: LogIndex,
}

/// A committed index that is not applied yet.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct PendingIndex {
    index: LogIndex,
    applicable_since: Instant,
}

/// The kind of an [`ExecutorTask`](task::ExecutorTask). Its data is gathered when it begins.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) enum TaskKind {
    /// Apply the next committed entries.
    Apply,
    /// Answer these read-only calls.
    ReadOnly(Vec<QueuedCall>),
    /// Hash a small state for the [divergence check](super::divergence) whose entry was just applied.
    HashState,
    /// Freeze a large state for the divergence check whose entry was just applied.
    Audit,
    /// Freeze the state for a snapshot.
    Freeze,
    /// Replace the state by that of the snapshot that was received.
    Restore,
}

/// The task in progress.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct RunningTask {
    kind: TaskKind,
    started_at: Instant,
    /// Time of the next [`Event::StateMachineBusy`], if the task is still running then.
    next_report_at: Instant,
}

/// A task that has ended.
pub(super) struct EndedTask {
    pub(super) kind: TaskKind,
    pub(super) elapsed: Duration,
}

/// The work that the state machine is doing, and the work that waits for it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Executor {
    running: Option<RunningTask>,
    /// Task that must see the state of the last applied entry, and so comes before all others.
    pub(super) next: Option<TaskKind>,
    read_only_calls: VecDeque<QueuedCall>,
    /// Bytes of the queries in `read_only_calls`.
    query_bytes: usize,
    /// Counts the long polls in `read_only_calls` that run again because a key has changed.
    pub(super) repeated: RepeatedQueries,
    /// Time that the last read-only task took, minus the time of all later tasks. Commands have priority until it is zero.
    read_time_debt: Duration,
    /// Queries that run on frozen copies, by the ID of their job.
    frozen_queries: SortedMap<JobId, FrozenQuery>,
    /// The last job ID that was allocated for a query on a frozen copy.
    last_frozen_job: u64,
    /// A committed entry that is not applied yet. The time for which it has waited is the *apply lag*.
    pending_index: Option<PendingIndex>,
    /// How far this leader has searched the unapplied entries for session renewals, which need not wait for the state machine.
    pub(super) lookahead: Lookahead,
    /// Time before which this node does not tell its leader again that it is behind.
    next_notification_at: Instant,
}

impl Executor {
    /// Returns the kind of the task in progress.
    pub(super) fn running_kind(&self) -> Option<&TaskKind> {
        self.running.as_ref().map(|running| &running.kind)
    }

    pub(super) fn begin_task(&mut self, now: Instant, kind: TaskKind) {
        self.running = Some(RunningTask { kind, started_at: now, next_report_at: now + BUSY_EVENT_INTERVAL });
    }

    /// Ends the task in progress, if there is one.
    pub(super) fn end_task(&mut self, now: Instant) -> Option<EndedTask> {
        let RunningTask { kind, started_at, .. } = self.running.take()?;
        let elapsed = now.saturating_since(started_at);
        self.read_time_debt = if matches!(kind, TaskKind::ReadOnly(_)) {
            elapsed
        } else {
            self.read_time_debt.saturating_sub(elapsed)
        };
        Some(EndedTask { kind, elapsed })
    }

    /// Returns whether the node may apply entries that do not call the state machine: no task changes the state, or needs it at
    /// the current index.
    pub(super) fn may_apply_without_task(&self) -> bool {
        let needs_current_state = self.next.is_some();
        let is_idle_or_reading = matches!(self.running_kind(), None | Some(TaskKind::ReadOnly(_)));
        !needs_current_state && is_idle_or_reading
    }

    /// Chooses between commands and read-only calls, so that each kind gets half of the time if both wait.
    ///
    /// A read-only task takes up to `call_count_max` calls from the queue.
    pub(super) fn choose_task(
        &mut self,
        has_unapplied_entries: bool,
        call_count_max: usize,
    ) -> Option<TaskKind> {
        let is_turn_of_reads =
            !self.read_only_calls.is_empty() && call_count_max > 0 && self.read_time_debt.is_zero();
        if has_unapplied_entries && !is_turn_of_reads {
            return Some(TaskKind::Apply);
        }
        let call_count = self.read_only_calls.len().min(call_count_max).min(READ_ONLY_CALLS_MAX);
        if call_count == 0 {
            return None;
        }
        let queued_calls = core::iter::from_fn(|| self.pop_call()).take(call_count).collect();
        Some(TaskKind::ReadOnly(queued_calls))
    }

    pub(super) fn queue_call(&mut self, now: Instant, id: RequestId, call: ReadOnlyCall) {
        self.on_queued(&call);
        self.read_only_calls.push_back(QueuedCall { queued_at: now, id, call });
    }

    /// Puts the read-only calls that a task has not reached back at the front of the queue.
    pub(super) fn requeue_unanswered(&mut self, queued_calls: impl DoubleEndedIterator<Item = QueuedCall>) {
        for queued_call in queued_calls.rev() {
            self.on_queued(&queued_call.call);
            self.read_only_calls.push_front(queued_call);
        }
    }

    fn on_queued(&mut self, call: &ReadOnlyCall) {
        if let ReadOnlyCall::Query(query) = call {
            self.query_bytes += query.bytes.len();
            self.repeated.on_queued(query);
        }
    }

    fn pop_call(&mut self) -> Option<QueuedCall> {
        let queued_call = self.read_only_calls.pop_front()?;
        if let ReadOnlyCall::Query(query) = &queued_call.call {
            self.query_bytes -= query.bytes.len();
            self.repeated.on_dequeued(query);
        }
        Some(queued_call)
    }

    /// Removes the oldest queued call if it has waited too long or the node has halted, so that the node can reject it.
    pub(super) fn take_call_to_reject(&mut self, now: Instant, is_halted: bool) -> Option<RequestId> {
        let oldest_call = self.read_only_calls.front()?;
        let has_timed_out = oldest_call.queued_at + STATE_MACHINE_WAIT_MAX <= now;
        if !is_halted && !has_timed_out {
            return None;
        }
        self.pop_call().map(|queued_call| queued_call.id)
    }

    /// Returns the number of read-only calls that wait, and the bytes of their queries.
    pub(super) fn read_only_backlog(&self) -> Backlog {
        Backlog { requests: self.read_only_calls.len(), bytes: self.query_bytes }
    }

    /// Returns the number of further queries that may run on frozen copies now.
    pub(super) fn free_frozen_query_slots(&self) -> usize {
        FROZEN_QUERIES_MAX.saturating_sub(self.frozen_queries.len())
    }

    pub(super) fn allocate_frozen_job_id(&mut self) -> JobId {
        self.last_frozen_job += 1;
        JobId::new(self.last_frozen_job)
    }

    /// Registers a query on a frozen copy. Returns `false` if too many are running.
    pub(super) fn try_register_frozen_query(&mut self, job: JobId, id: RequestId, applied: LogIndex) -> bool {
        if self.frozen_queries.len() >= FROZEN_QUERIES_MAX {
            return false;
        }
        self.frozen_queries.insert(job, FrozenQuery { id, applied });
        true
    }

    /// Removes the query whose job has ended.
    pub(super) fn remove_frozen_query(&mut self, job: JobId) -> Option<FrozenQuery> {
        self.frozen_queries.remove(&job)
    }

    /// Updates the entry by which the lag is measured. Returns whether any committed entry waits for the state machine.
    pub(super) fn track_unapplied_entries(&mut self, cx: &Context) -> bool {
        if self.pending_index.is_some_and(|pending| pending.index <= cx.applied) {
            self.pending_index = None;
        }
        let Some(raft) = &cx.raft else { return false };
        let index = raft.applicable_index();
        let has_unapplied_entries = index > cx.applied;
        if has_unapplied_entries {
            self.pending_index.get_or_insert(PendingIndex { index, applicable_since: cx.now });
        }
        has_unapplied_entries
    }

    /// Returns for how long a committed entry has been waiting for the state machine.
    pub(super) fn apply_lag(&self, cx: &Context) -> Duration {
        let Some(unapplied_since) = self.unapplied_since(cx) else { return Duration::ZERO };
        cx.now.saturating_since(unapplied_since)
    }

    fn unapplied_since(&self, cx: &Context) -> Option<Instant> {
        let pending = self.pending_index?;
        if pending.index > cx.applied { Some(pending.applicable_since) } else { None }
    }

    /// Returns whether a new command would wait for long: entries have waited for an election timeout, or the running task has
    /// taken half of one.
    pub(super) fn is_behind(&self, cx: &Context) -> bool {
        let is_slow = |running: &RunningTask| running.started_at + cx.election_timeout_max() / 2 <= cx.now;
        self.apply_lag(cx) >= cx.election_timeout_max() || self.running.as_ref().is_some_and(is_slow)
    }

    /// Returns the part of the lag that a leadership transfer could remove.
    ///
    /// Clients would send slow queries to the next leader, too, and every node freezes its state. So such tasks count only
    /// after [`STUCK_AFTER`].
    pub(super) fn node_specific_lag(&self, cx: &Context) -> Duration {
        let Some(RunningTask { kind, started_at, .. }) = &self.running else { return Duration::ZERO };
        let elapsed = cx.now.saturating_since(*started_at);
        let is_specific_to_this_node =
            matches!(kind, TaskKind::Apply | TaskKind::Restore) || elapsed >= STUCK_AFTER;
        if is_specific_to_this_node { elapsed.max(self.apply_lag(cx)) } else { Duration::ZERO }
    }

    /// Returns the time at which this follower tells its leader that it is behind.
    fn behind_notification_due_at(&self, cx: &Context) -> Option<Instant> {
        let unapplied_since = self.unapplied_since(cx)?;
        if cx.leader().is_none() || cx.is_leader() {
            return None;
        }
        let behind_from = unapplied_since + cx.election_timeout_max();
        Some(behind_from.max(self.next_notification_at))
    }
}

impl Part for Executor {
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        let reject_at =
            self.read_only_calls.front().map(|queued_call| queued_call.queued_at + STATE_MACHINE_WAIT_MAX);
        let next_report_at = self.running.as_ref().map(|running| running.next_report_at);
        [reject_at, next_report_at, self.behind_notification_due_at(cx)].into_iter().flatten().min()
    }

    /// Reports a slow state machine to the operator and to the leader.
    ///
    /// Overdue read-only calls are rejected by the node after each timeout, and not here, because another part must answer
    /// the calls that belong to proposals.
    fn handle_timeout(&mut self, cx: &mut Context) {
        if let Some(running) = &mut self.running
            && running.next_report_at <= cx.now
        {
            running.next_report_at = cx.now + BUSY_EVENT_INTERVAL;
            let applied = cx.applied;
            let duration = cx.now.saturating_since(running.started_at);
            cx.emit_event(Event::StateMachineBusy { applied, duration });
        }
        if self.behind_notification_due_at(cx).is_some_and(|due_at| due_at <= cx.now)
            && let Some(leader) = cx.leader()
        {
            self.next_notification_at =
                cx.now + cx.election_timeout_max() / BEHIND_NOTIFICATIONS_PER_ELECTION_TIMEOUT;
            cx.send_to(leader, PeerMessage::Behind);
        }
    }

    /// Rejects the queries on frozen copies. The read-only calls in progress return to the queue, where the node rejects them.
    fn handle_halt(&mut self, cx: &mut Context) {
        if let Some(EndedTask { kind: TaskKind::ReadOnly(queued_calls), .. }) = self.end_task(cx.now) {
            self.requeue_unanswered(queued_calls.into_iter());
        }
        for FrozenQuery { id, .. } in core::mem::take(&mut self.frozen_queries).into_values() {
            cx.reject_request(id, Rejection::Halted);
        }
    }
}

#[cfg(test)]
mod tests;
