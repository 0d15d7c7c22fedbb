//! Produces large replies lazily, when the driver polls for them, with a limit on the bytes per turn. A *turn* is the node's work
//! for one input or timeout.
//!
//! ```text
//!  reads ──(confirmed, applied)────┐
//!  stale reads, entries, status ───┤
//!  metadata watchers ──(changes)───┼─► queue ──(a few at a time, limited bytes a turn)──► Reply
//!  replicas ──(consumed)───────────┘
//! ```
//!
//! A request of a few bytes can have a reply of megabytes. If the node produced each reply as early as possible, a
//! thousand requests would cost gigabytes of memory and block the node for seconds, which would depose a leader. The
//! node therefore produces a reply only when the driver has [polled](crate::machine::Machine::poll) all earlier
//! outputs, and ends the turn after [`Limits::answer_bytes_per_turn`](crate::node::Limits::answer_bytes_per_turn). The
//! remaining replies are due immediately, but the driver first serves the disk, peers and other callers. Status
//! requests have priority, because operators send them to overloaded nodes.
//!
//! The state machine produces the answer to a command when it applies the command, so that reply cannot be deferred. Instead,
//! after [`COMMAND_ANSWER_BYTES_MAX`] in one turn, callers receive the reply that the outcome is unknown. A client with a
//! session then retries.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::application::access::Sender;
use crate::application::state_machine::QueryContext;
use crate::base::id::{LogIndex, RequestId};
use crate::base::payload;
use crate::node::protocol::request::AccessQuery;
use crate::node::{Limits, Reply};

/// Maximum number of bytes of answers to commands in one turn.
pub(in crate::node) const COMMAND_ANSWER_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum number of status requests that wait.
const STATUS_REQUESTS_MAX: usize = 256;

/// A query of the state machine.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(in crate::node) struct Query {
    pub(in crate::node) sender: Arc<Sender>,
    #[serde(serialize_with = "payload::plain")]
    pub(in crate::node) bytes: Bytes,
    /// For a repeated long poll, the index up to which it has missed no change.
    pub(in crate::node) seen: Option<LogIndex>,
}

impl Query {
    /// Returns whether this is a long poll that has waited for a change, and now runs again.
    fn is_repeated(&self) -> bool {
        self.seen.is_some()
    }

    /// Adds this query's caller and `seen` index to the context that all queries share.
    pub(in crate::node) fn specialize_context(&self, context: QueryContext) -> QueryContext {
        QueryContext { seen: self.seen, caller: Some(self.sender.principal), ..context }
    }
}

/// A read-only request, whose reply may be large.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(in crate::node) enum ReadRequest {
    /// Query of the state machine.
    State(Query),
    /// The access policy.
    Policy,
    /// A request of this sender about access.
    Access(Arc<Sender>, AccessQuery),
    /// The applied index, once it has reached the index that the caller waits for.
    Applied,
    /// The complete metadata.
    Metadata,
    /// Changes of the metadata after an index.
    MetadataChanges {
        /// Last index that the caller has.
        after: LogIndex,
    },
    /// Size of the hash ring.
    VirtualNodes,
    /// Status of the node.
    Status,
    /// Request whose reply is ready, and only waits to be sent.
    Answered(Box<Reply>),
    /// Committed entries.
    Entries {
        /// First index.
        from: LogIndex,
        /// Maximum number of entries.
        limit: u32,
    },
}

impl ReadRequest {
    /// Returns the size of the query, which stays in memory until it is answered. Other requests count as empty.
    pub(in crate::node) fn query_bytes(&self) -> usize {
        match self {
            ReadRequest::State(query) => query.bytes.len(),
            ReadRequest::Applied
            | ReadRequest::Policy
            | ReadRequest::VirtualNodes
            | ReadRequest::Access(..)
            | ReadRequest::Metadata
            | ReadRequest::MetadataChanges { .. }
            | ReadRequest::Status
            | ReadRequest::Answered(_)
            | ReadRequest::Entries { .. } => 0,
        }
    }
}

/// The size of a queue of read-only requests.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Backlog {
    pub(in crate::node) requests: usize,
    pub(in crate::node) bytes: usize,
}

/// Counts the *repeated* queries in a queue: long polls that have waited for a change, and now run again.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct RepeatedQueries {
    pub(in crate::node) backlog: Backlog,
}

impl RepeatedQueries {
    pub(in crate::node) fn on_queued(&mut self, query: &Query) {
        if query.is_repeated() {
            self.backlog.requests += 1;
            self.backlog.bytes += query.bytes.len();
        }
    }

    pub(in crate::node) fn on_dequeued(&mut self, query: &Query) {
        if query.is_repeated() {
            self.backlog.requests -= 1;
            self.backlog.bytes -= query.bytes.len();
        }
    }
}

/// The queue of requests that can be answered, and the bytes of replies in this turn.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Replies {
    /// Status requests, which are answered before those in `queued`.
    status_requests: VecDeque<RequestId>,
    queued: VecDeque<(RequestId, ReadRequest)>,
    /// Bytes of the requests in `queued`.
    queued_bytes: usize,
    /// The repeated queries in `queued`.
    pub(in crate::node) repeated: RepeatedQueries,
    /// Bytes of replies to read-only requests in this turn.
    pub(in crate::node) reply_bytes: usize,
    /// Bytes of answers to commands in this turn.
    command_answer_bytes: usize,
}

impl Replies {
    /// Returns the number of queued requests, including status requests.
    pub(in crate::node) fn waiting_count(&self) -> usize {
        self.status_requests.len() + self.queued.len()
    }

    /// Begins a turn: the limits on bytes start again from zero.
    pub(in crate::node) fn begin_turn(&mut self) {
        self.reply_bytes = 0;
        self.command_answer_bytes = 0;
    }

    /// Queues a request that can be answered.
    pub(in crate::node) fn push(&mut self, id: RequestId, request: ReadRequest) {
        if matches!(request, ReadRequest::Status) {
            self.status_requests.push_back(id);
            return;
        }
        self.queued_bytes += request.query_bytes();
        if let ReadRequest::State(query) = &request {
            self.repeated.on_queued(query);
        }
        self.queued.push_back((id, request));
    }

    /// Counts the answer to a command against the limit of this turn. Returns `false` if the limit is reached.
    ///
    /// A reply without a payload always fits.
    pub(in crate::node) fn try_charge_command_answer(&mut self, reply: &Reply) -> bool {
        let payload_bytes = reply.bulk();
        if payload_bytes > 0 && self.command_answer_bytes >= COMMAND_ANSWER_BYTES_MAX {
            return false;
        }
        self.command_answer_bytes += payload_bytes;
        true
    }

    /// Returns the size of the queue, without the status requests.
    pub(in crate::node) fn backlog(&self) -> Backlog {
        Backlog { requests: self.queued.len(), bytes: self.queued_bytes }
    }

    /// Returns whether the limits allow `request` in addition to `total_backlog`, the reads in all queues of the node.
    pub(in crate::node) fn has_capacity(
        &self,
        request: &ReadRequest,
        total_backlog: Backlog,
        limits: &Limits,
    ) -> bool {
        if matches!(request, ReadRequest::Status) {
            return self.status_requests.len() < STATUS_REQUESTS_MAX;
        }
        total_backlog.requests < limits.reads_max
            && total_backlog.bytes + request.query_bytes() <= limits.reads_bytes_max
    }

    /// Removes the next request to answer. Status requests come first.
    pub(in crate::node) fn pop(&mut self) -> Option<(RequestId, ReadRequest)> {
        if let Some(id) = self.status_requests.pop_front() {
            return Some((id, ReadRequest::Status));
        }
        let (id, request) = self.queued.pop_front()?;
        self.queued_bytes -= request.query_bytes();
        if let ReadRequest::State(query) = &request {
            self.repeated.on_dequeued(query);
        }
        Some((id, request))
    }
}
