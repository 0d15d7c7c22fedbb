//! The state of the clients, which the modules `clients` and `worker` drive.
//!
//! A *call* is a command or a query of the application. It takes one or more *requests*, and each request takes one or
//! more *attempts*. Times of type `u64` are in nanoseconds since the start of the run.

use core::time::Duration;

use rivven_cluster::client::ClientMachine;
use rivven_cluster::id::LogIndex;
use rivven_cluster::node::Request;
use rivven_cluster::rng::Stream;
use rivven_cluster::time::Instant;

use super::event::Attempt;
use crate::cluster::app::{Call, Ticket};
use crate::cluster::checkers::Attempts;

/// The time of an event that never happens.
pub(super) const NEVER: u64 = u64::MAX;

/// The part of a client that chooses its calls. `M` is what the application remembers between calls.
pub(super) struct Worker<M> {
    /// Identifies the latest call.
    pub(super) ticket: Ticket,
    pub(super) memory: M,
    pub(super) rng: Stream,
    pub(super) pending_call: Option<PendingCall>,
    /// The open session, identified by the index of the entry that opened it.
    pub(super) session: Option<LogIndex>,
    /// Time of the next call.
    pub(super) next_call_at: u64,
    /// Lifetime of its sessions, except for the brief ones that it may open during the faults.
    pub(super) session_lifetime: Duration,
}

/// A call without an answer.
pub(super) struct PendingCall {
    pub(super) call: Call,
    /// Whether the session for the call is being opened or renewed.
    pub(super) has_session_request: bool,
    /// Time at which the call times out.
    pub(super) deadline: Instant,
    /// Time at which the worker cancels the call, or [`NEVER`].
    pub(super) cancels_at: u64,
}

/// One client: a worker, and the state machine that sends its requests.
pub(super) struct Client<M> {
    /// Number of the client, from 1.
    pub(super) number: u64,
    /// The sans-IO client of the library, which is under test.
    pub(super) machine: ClientMachine,
    pub(super) worker: Worker<M>,
    /// Checks when and where `machine` sends each attempt.
    pub(super) attempt_checker: Attempts,
    /// The last attempt, if it was a command in a session. A duplicate of it may be delivered later.
    pub(super) last_command: Option<SentCommand>,
    /// End of its latest pause, which is in the past while the client runs.
    pub(super) paused_until: u64,
    /// Time of its next timer, or [`NEVER`].
    pub(super) wakes_at: u64,
    /// The node in whose process the client runs, or `None` for a remote client.
    pub(super) local_node: Option<u64>,
}

/// An attempt to send a command, with its request.
pub(super) struct SentCommand {
    pub(super) attempt: Attempt,
    pub(super) request: Request,
}
