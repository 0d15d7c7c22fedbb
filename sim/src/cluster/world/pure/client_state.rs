//! The state of the clients, which `clients` and `worker` drive.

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
    /// Lifetime of most of its sessions.
    pub(super) session_lifetime: Duration,
}

/// A call without an answer.
pub(super) struct PendingCall {
    pub(super) call: Call,
    /// Whether the session for it is being opened or renewed.
    pub(super) is_opening_session: bool,
    /// Time at which the call times out.
    pub(super) deadline: Instant,
    /// Time at which the worker cancels the call, or [`NEVER`].
    pub(super) cancels_at: u64,
}

/// One client.
pub(super) struct Client<M> {
    pub(super) number: u64,
    pub(super) machine: ClientMachine,
    pub(super) worker: Worker<M>,
    pub(super) attempt_checker: Attempts,
    /// The last attempt, if it was a command in a session.
    pub(super) last_command: Option<(Attempt, Request)>,
    /// Time until which it is paused.
    pub(super) paused_until: u64,
    /// Time of its next timer, or [`NEVER`].
    pub(super) wakes_at: u64,
    /// Node in the process of the client.
    pub(super) local_node: Option<u64>,
}
