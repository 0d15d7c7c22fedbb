//! Admits read-only requests, and produces their replies a few at a time. See [`replies`](crate::node::requests::replies).
//!
//! [`ReadRequest::State`] is a *query* of the state machine. A *turn* is the node's work for one input or timeout.

use bytes::Bytes;

use crate::application::access::Permissions;
use crate::application::state_machine::{DatabaseReader, Frozen, QueryContext, catch_panic};
use crate::base::id::{LogIndex, RequestId};
use crate::base::primitives::to_usize;
use crate::node::context::work::Work;
use crate::node::executor::calls::{QueryCapabilities, QueryOutcome};
use crate::node::executor::host::ClientPayload;
use crate::node::executor::{FrozenQuery, ReadOnlyCall};
use crate::node::parts::node_core::Core;
use crate::node::parts::state::NodeParts;
use crate::node::protocol::job::{FrozenOutcome, JobId, JobResult};
use crate::node::protocol::request::NodeReply;
use crate::node::requests::permissions::check_query;
use crate::node::requests::replies::{Backlog, Query, ReadRequest};
use crate::node::{Event, Rejection, Reply};

/// Maximum number of answers that one call of `answer_queued_reads` produces.
const ANSWER_BATCH_MAX: usize = 64;
/// Total size of these answers, in bytes, at which the call returns early.
const ANSWER_BATCH_BYTES_MAX: usize = 64 * 1024;

impl Core<'_> {
    /// Queues a request until a read index is confirmed and applied, or rejects it.
    pub(in crate::node) fn queue_linearizable_read(&mut self, id: RequestId, request: ReadRequest) {
        // A state machine that has diverged from the majority is *outvoted*. It answers no queries while other nodes can.
        if self.parts.verdict.is_outvoted_and_replaceable(&self.cx)
            && matches!(request, ReadRequest::State(..))
        {
            return self.cx.reject_request(id, Rejection::Unconfirmed);
        }
        match self.check_can_admit_read(&request) {
            Ok(()) => self.parts.reads.queue(id, request),
            Err(rejection) => self.cx.reject_request(id, rejection),
        }
    }

    /// Queues a request that this node can answer from its current state, or rejects it if too many wait.
    pub(super) fn queue_local_read(&mut self, id: RequestId, request: ReadRequest) {
        match self.check_can_admit_read(&request) {
            Ok(()) => self.cx.replies.push(id, request),
            Err(rejection) => self.cx.reject_request(id, rejection),
        }
    }

    /// Answers a caller as soon as this node has applied an index.
    pub(in crate::node) fn reply_when_applied(&mut self, id: RequestId, index: LogIndex) {
        match self.check_can_admit_read(&ReadRequest::Applied) {
            Ok(()) => self.parts.reads.await_index(&mut self.cx, id, index),
            Err(rejection) => self.cx.reject_request(id, rejection),
        }
    }

    /// Checks that this node can answer a request, and that not too many wait.
    fn check_can_admit_read(&self, request: &ReadRequest) -> Result<(), Rejection> {
        if self.cx.raft.is_none() && !matches!(request, ReadRequest::Status) {
            return Err(Rejection::NotFormed);
        }
        if self.is_fetching_state() && matches!(request, ReadRequest::State(..)) {
            return Err(Rejection::Busy);
        }
        if !self.cx.replies.has_capacity(request, self.read_backlog(), &self.cx.config.limits) {
            return Err(Rejection::Busy);
        }
        Ok(())
    }

    /// Returns whether this node is copying the state machine's database from another node.
    fn is_fetching_state(&self) -> bool {
        self.parts.state_transfer.progress().is_some()
    }

    /// Returns the size of all read-only requests that are pending, without the queries that wait for a change.
    fn read_backlog(&self) -> Backlog {
        let NodeParts { reads, metadata_cache, executor, .. } = &self.parts;
        let queued_backlog = self.cx.replies.backlog();
        let executor_backlog = executor.read_only_backlog();
        let metadata_request_count = metadata_cache.readers.len();
        Backlog {
            requests: reads.waiting_count()
                + metadata_request_count
                + queued_backlog.requests
                + executor_backlog.requests,
            bytes: reads.waiting_bytes() + queued_backlog.bytes + executor_backlog.bytes,
        }
    }

    /// Answers a batch of queued requests, unless the replies of this turn have reached `answer_bytes_per_turn`.
    ///
    /// Between two calls, the node polls all of its parts for work. That takes as long as a short answer, so each call answers
    /// several requests.
    pub(in crate::node) fn answer_queued_reads(&mut self) {
        let batch_end_bytes = self.cx.replies.reply_bytes.saturating_add(ANSWER_BATCH_BYTES_MAX);
        for _ in 0..ANSWER_BATCH_MAX {
            let has_answered = self.answer_next();
            if !has_answered || self.cx.replies.reply_bytes >= batch_end_bytes {
                return;
            }
        }
    }

    /// Serves the next queued request. Returns `false` if there is none, or if this turn has reached its limit.
    fn answer_next(&mut self) -> bool {
        // Even a limit of 0 allows one reply a turn.
        let turn_bytes_max = self.cx.config.limits.answer_bytes_per_turn.max(1);
        if self.cx.replies.reply_bytes >= turn_bytes_max {
            return false;
        }
        let Some((id, request)) = self.cx.replies.pop() else { return false };
        let reply = match request {
            ReadRequest::State(query) => {
                self.call_read_only(id, ReadOnlyCall::Query(query));
                return true;
            }
            ReadRequest::VirtualNodes => {
                self.cx.encode_node_reply(&NodeReply::VirtualNodes(self.cx.cluster_state.virtual_nodes()))
            }
            ReadRequest::Policy => {
                self.cx.encode_node_reply(&NodeReply::Policy(self.cx.cluster_state.policy()))
            }
            ReadRequest::Access(sender, query) => self.answer_access_query(&sender, &query),
            ReadRequest::Applied => Reply::Answer { applied: self.cx.applied, answer: Bytes::new() },
            ReadRequest::Metadata => {
                let NodeParts { metadata_cache, metadata_watchers, .. } = &mut self.parts;
                let Some(encoded_metadata) =
                    metadata_cache.encode_or_enqueue(&self.cx, metadata_watchers, id)
                else {
                    // The cache replies when a job has encoded the metadata.
                    return true;
                };
                Reply::Metadata { applied: self.cx.applied, state: encoded_metadata }
            }
            ReadRequest::MetadataChanges { after } => {
                self.parts.metadata_watchers.changes_after(&mut self.cx, after)
            }
            ReadRequest::Status => Reply::Status(Box::new(self.status())),
            ReadRequest::Entries { from, limit } => self.entries_reply(from, limit),
            ReadRequest::Answered(reply) => *reply,
        };
        self.send_answer(id, reply);
        true
    }

    /// Sends a reply, and counts it against the limit of this turn.
    fn send_answer(&mut self, id: RequestId, reply: Reply) {
        // `bulk` is the size of the payload. An empty reply counts as one byte, so that a turn always ends.
        let payload_bytes = reply.bulk().max(1);
        self.cx.replies.reply_bytes = self.cx.replies.reply_bytes.saturating_add(payload_bytes);
        self.cx.reply(id, reply);
    }

    /// Returns whether to queue a *released* query now: one that has waited for a change, and must run again.
    ///
    /// The queued repetitions may take half of `reads_max` and half of `reads_bytes_max`, however many other reads are pending.
    pub(in crate::node) fn may_repeat_query(&self) -> bool {
        if !self.parts.waiting_queries.has_released() {
            return false;
        }
        let limits = &self.cx.config.limits;
        let queued_backlog = self.cx.replies.repeated.backlog;
        let executor_backlog = self.parts.executor.repeated.backlog;
        queued_backlog.requests + executor_backlog.requests < limits.reads_max.div_ceil(2)
            && queued_backlog.bytes + executor_backlog.bytes <= limits.reads_bytes_max / 2
    }

    /// Queues released queries to run again, as long as [`may_repeat_query`](Self::may_repeat_query) allows it.
    pub(in crate::node) fn repeat_released_queries(&mut self) {
        while self.may_repeat_query()
            && let Some((id, query)) = self.parts.waiting_queries.take_released()
        {
            if self.is_fetching_state() || self.parts.verdict.is_outvoted_and_replaceable(&self.cx) {
                self.cx.reject_request(id, Rejection::Busy);
            } else {
                self.cx.replies.push(id, ReadRequest::State(query));
            }
        }
    }

    /// Holds a query until a key with `watched_prefix` changes. If too many queries wait, it runs again and is answered at once.
    fn hold_query(&mut self, id: RequestId, query: Query, watched_prefix: Bytes) {
        if self.parts.waiting_queries.has_capacity(&query, &self.cx.config.limits) {
            self.parts.waiting_queries.hold(self.cx.now, id, query, watched_prefix);
        } else {
            // Any `seen` index marks the query as a repetition, which does not wait. Index 0 claims to have seen nothing.
            let repeated_query = Query { seen: Some(LogIndex::default()), ..query };
            self.queue_local_read(id, ReadRequest::State(repeated_query));
        }
    }

    /// Returns what this node's driver lets a query do besides answering at once.
    pub(super) fn query_capabilities(&self) -> QueryCapabilities {
        QueryCapabilities {
            may_wait: self.cx.driver.allows_waiting_queries,
            may_defer: self.cx.driver.runs_jobs,
        }
    }

    pub(super) fn query_context(&self) -> QueryContext {
        let index = self.cx.applied;
        let version = self.cx.cluster_state.active_version();
        let time = self.parts.time_keeper.estimate_cluster_time(&self.cx).elapsed();
        QueryContext { index, time, version, ..QueryContext::default() }
    }

    /// Authorizes a read-only call that is about to run on the applied state. If it is denied, rejects it and returns `false`.
    pub(super) fn permit_read_only_call(&mut self, id: RequestId, call: &ReadOnlyCall) -> bool {
        // `ReadOnlyCall::Grows` is about a proposal, which is authorized when it is appended.
        let ReadOnlyCall::Query(query) = call else { return true };
        let authorize = &mut |permissions: &Permissions<'_>, query_bytes: &[u8]| {
            self.state_machine_host.authorize(permissions, ClientPayload::Query(query_bytes))
        };
        if let Err(rejection) = check_query(&self.cx, &query.sender, &query.bytes, authorize) {
            self.cx.reject_request(id, rejection);
            return false;
        }
        true
    }

    /// Answers a read-only call. `self.host` wraps the state machine, and calls it unless the executor has computed the result.
    pub(super) fn answer_read_only_call(&mut self, id: RequestId, call: ReadOnlyCall) {
        let query = match call {
            ReadOnlyCall::Query(query) => query,
            // This call asks whether a proposed command would make the state larger.
            ReadOnlyCall::Grows(submitted) => return self.queue_unless_growing(id, submitted),
        };
        let context = query.specialize_context(self.query_context());
        let reply = match self.state_machine_host.query(&query.bytes, &context, self.query_capabilities()) {
            QueryOutcome::Answer(answer) => Reply::Answer { applied: context.index, answer },
            QueryOutcome::WaitsForKey(watched_prefix) => {
                return self.hold_query(id, query, watched_prefix);
            }
            QueryOutcome::Deferred(frozen_copy) => return self.begin_frozen_query(id, frozen_copy),
            QueryOutcome::Panicked(panic) => self.reject_panicked_query(panic.message),
        };
        self.send_answer(id, reply);
    }

    /// A query cannot change the state, so its panic fails only the query.
    fn reject_panicked_query(&mut self, reason: String) -> Reply {
        self.cx.emit_event(Event::QueryPanicked { reason: reason.clone() });
        self.cx.rejection_reply(Rejection::QueryPanicked(reason))
    }

    /// Starts a background job that answers a query from a *frozen* (point-in-time) copy of the state.
    fn begin_frozen_query(&mut self, id: RequestId, frozen_copy: Frozen) {
        let job_id = self.parts.executor.allocate_frozen_job_id();
        // The node gets this result if the job does not run the query.
        let not_run_result = JobResult::FrozenQuery { job: job_id, outcome: FrozenOutcome::NotRun };
        let is_admitted = self.parts.executor.try_register_frozen_query(job_id, id, self.cx.applied);
        if !is_admitted {
            // Dropping a copy takes as long as making it, and runs the application's code. So a job drops it.
            self.cx.jobs.waiting_background_jobs.push_back(Work::on_state_copy(
                not_run_result.clone(),
                move || {
                    drop(frozen_copy);
                    not_run_result
                },
            ));
            return self.cx.reject_request(id, Rejection::Busy);
        }
        self.cx.jobs.waiting_background_jobs.push_back(Work::on_state_copy(not_run_result, move || {
            // For a deferred query, `try_write` runs the query on the copy and returns the encoded answer.
            let outcome = match catch_panic(|| frozen_copy.try_write()) {
                Ok(Ok(answer)) => FrozenOutcome::Answer(answer),
                Ok(Err(error)) => FrozenOutcome::Failed(error.message),
                Err(panic) => FrozenOutcome::Panicked(panic.message),
            };
            JobResult::FrozenQuery { job: job_id, outcome }
        }));
    }

    /// Replies to a query on a frozen copy.
    pub(super) fn end_frozen_query(&mut self, job_id: JobId, outcome: FrozenOutcome) {
        let Some(FrozenQuery { id, applied }) = self.parts.executor.remove_frozen_query(job_id) else {
            return;
        };
        let reply = match outcome {
            FrozenOutcome::Answer(answer) => {
                self.cx.database.record_success(DatabaseReader::Query);
                Reply::Answer { applied, answer }
            }
            FrozenOutcome::Panicked(message) => self.reject_panicked_query(message),
            FrozenOutcome::Failed(reason) => {
                self.cx.database.record_failure(self.cx.now, DatabaseReader::Query);
                self.cx.emit_event(Event::QueryFailed { reason });
                self.cx.rejection_reply(Rejection::Busy)
            }
            FrozenOutcome::NotRun => self.cx.rejection_reply(Rejection::Busy),
        };
        self.send_answer(id, reply);
    }

    fn entries_reply(&self, first_index: LogIndex, entry_count_max: u32) -> Reply {
        let entry_count_max = to_usize(entry_count_max);
        let raft = self.cx.raft.as_ref().expect("the request is not admitted before Raft starts");
        // At least one entry is returned, or a reader would never get past a large one.
        let entries = raft.committed_entries_within(
            first_index,
            entry_count_max,
            self.cx.config.limits.entries_bytes_max,
        );
        Reply::Entries(entries)
    }

    /// Empties the reply queue when the node halts: sends the replies that are already known, and rejects the other requests.
    pub(in crate::node) fn flush_replies_on_halt(&mut self) {
        while let Some((id, request)) = self.cx.replies.pop() {
            let reply = match request {
                ReadRequest::Answered(reply) => *reply,
                ReadRequest::State(..)
                | ReadRequest::Applied
                | ReadRequest::Policy
                | ReadRequest::VirtualNodes
                | ReadRequest::Access(..)
                | ReadRequest::Metadata
                | ReadRequest::MetadataChanges { .. }
                | ReadRequest::Status
                | ReadRequest::Entries { .. } => self.cx.rejection_reply(Rejection::Halted),
            };
            self.cx.reply(id, reply);
        }
    }
}

#[cfg(test)]
mod tests;
