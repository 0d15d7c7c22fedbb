//! (Ours, client) A client learns from each attempt: it avoids nodes that fail, and counts its lease from the last attempt.
//!
//! A client that does not is still correct, but it overloads a troubled cluster, or gives up its locks too early.

use core::time::Duration;

use rivven_cluster::client::{ClientError, ClientMachine, Failure, Numbers};
use rivven_cluster::id::{LogIndex, PeerName};
use rivven_cluster::node::{Rejection, Reply, Request};
use rivven_cluster::session::Proposal;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::Instant;

use super::{Rule, Verdict, broken};

/// Time for which a client avoids a node that has failed.
const SUSPICION_WINDOW: Duration = Duration::from_secs(5);
/// Time after a failure in which a client follows no redirect to that node, and sends it no query just because it is local.
const RECENT_FAILURE_WINDOW: Duration = Duration::from_secs(1);

/// Follows the attempts of a client that has one request at a time.
#[derive(Default)]
pub struct Attempts {
    /// Node in whose process the client runs; `None` for a remote client.
    local_node: Option<PeerName>,
    last_attempt: Option<Attempt>,
    /// Time at which each attempt of the present request was sent.
    sent_at: SortedMap<AttemptId, Instant>,
    /// Time at which the last answered attempt was sent. A late response can belong to an earlier attempt than the last.
    answered_attempt_sent_at: Instant,
    /// The redirect that the last attempt got.
    redirect: Option<Redirect>,
    /// Number of redirects in a row that were followed without a backoff.
    redirects_in_a_row: u64,
    /// Time at which each remote node last failed an attempt.
    remote_failed_at: SortedMap<PeerName, Instant>,
    /// Time at which an attempt on each node last failed or was abandoned.
    suspected_at: SortedMap<PeerName, Instant>,
    /// Whether a remote node has served the last attempt, not counting queries that went to the local node only because it is local.
    prefers_remote_node: bool,
    /// Time at which the local node last failed a query that it got only because it is local.
    local_query_failed_at: Option<Instant>,
    /// The session that the present request uses or has opened.
    session: Option<LogIndex>,
    /// The lifetime of each session.
    session_lifetimes: SortedMap<LogIndex, Duration>,
    /// The lifetime in the last request to open a session.
    requested_lifetime: Duration,
}

#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct AttemptId {
    request: u64,
    /// Counts from 1 within a request.
    attempt: u64,
}

struct Attempt {
    id: AttemptId,
    to: PeerName,
    /// Whether the client still waits for the response.
    is_pending: bool,
    /// Whether it is a query that goes to the own node only because that is local.
    is_local_shortcut: bool,
}

struct Redirect {
    received_at: Instant,
    target: PeerName,
}

impl From<(u64, u64)> for AttemptId {
    fn from((request, attempt): (u64, u64)) -> AttemptId {
        AttemptId { request, attempt }
    }
}

impl Attempts {
    /// Creates the checker for a client that may run in the process of a node.
    pub fn new(local_node: Option<PeerName>) -> Attempts {
        Attempts { local_node, ..Attempts::default() }
    }

    /// Checks an attempt. `id` has the numbers of the request and of the attempt.
    pub fn on_send(&mut self, now: Instant, id: (u64, u64), to: &PeerName, request: &Request) -> Verdict {
        let id = AttemptId::from(id);
        self.abandon(now);
        let is_recent = |at: Option<&Instant>, window| at.is_some_and(|at| now < *at + window);
        let is_retry = id.attempt > 1;
        // The target of the redirect that this attempt follows without a backoff.
        let redirect_target = match self.redirect.take() {
            Some(Redirect { received_at, target }) if is_retry && received_at == now => Some(target),
            Some(_) | None => None,
        };
        self.redirects_in_a_row = if redirect_target.is_some() { self.redirects_in_a_row + 1 } else { 0 };
        let is_redirect_trusted = self.last_attempt.as_ref().is_some_and(|last_attempt| {
            !is_recent(self.suspected_at.get(&last_attempt.to), SUSPICION_WINDOW)
        });
        let is_first_query_attempt = id.attempt == 1 && matches!(request, Request::Query { .. });
        let is_local_shortcut =
            is_first_query_attempt && self.local_node.as_ref() == Some(to) && self.prefers_remote_node;
        self.last_attempt = Some(Attempt { id, to: to.clone(), is_pending: true, is_local_shortcut });
        self.sent_at.retain(|earlier, _| earlier.request == id.request);
        self.sent_at.insert(id, now);
        self.session = None;
        if let Request::Propose(Proposal::Open { lifetime }) = request {
            self.requested_lifetime = *lifetime;
        } else if let Request::Propose(Proposal::Once { ticket, command }) = request {
            self.session = Some(ticket.session);
            if command.is_empty() && ticket.number != Numbers::RENEWAL {
                return broken(
                    Rule::Clients,
                    "a renewal queues up with the commands of its session".to_owned(),
                );
            }
        }
        let description = if self.redirects_in_a_row > 1 {
            "follows one redirect after another without a pause"
        } else if redirect_target.as_ref() == Some(to)
            && is_redirect_trusted
            && is_recent(self.remote_failed_at.get(to), RECENT_FAILURE_WINDOW)
        {
            "follows a redirect to a node that has just failed"
        } else if is_local_shortcut && is_recent(self.local_query_failed_at.as_ref(), RECENT_FAILURE_WINDOW) {
            "sends another query to the node in its process, which has just failed one"
        } else {
            return Ok(());
        };
        broken(Rule::Clients, format!("a client {description}: {to}"))
    }

    /// Records that the client no longer waits for its last attempt, if that is still open.
    pub fn abandon(&mut self, now: Instant) {
        if let Some(last_attempt) = &mut self.last_attempt
            && last_attempt.is_pending
        {
            last_attempt.is_pending = false;
            self.prefers_remote_node = false;
            self.suspected_at.insert(last_attempt.to.clone(), now);
        }
    }

    /// Records the outcome of an attempt, before the client handles it.
    pub fn on_response(&mut self, now: Instant, id: (u64, u64), outcome: &Result<Reply, Failure>) {
        let id = AttemptId::from(id);
        if let Some(sent_at) = self.sent_at.get(&id) {
            self.answered_attempt_sent_at = *sent_at;
        }
        let Some(last_attempt) = &mut self.last_attempt else { return };
        if !last_attempt.is_pending || last_attempt.id != id {
            return;
        }
        last_attempt.is_pending = false;
        let has_failed = matches!(outcome, Err(_) | Ok(Reply::Unknown));
        let is_local = self.local_node.as_ref() == Some(&last_attempt.to);
        if has_failed {
            self.suspected_at.insert(last_attempt.to.clone(), now);
        }
        if has_failed && !is_local {
            self.remote_failed_at.insert(last_attempt.to.clone(), now);
        } else {
            self.remote_failed_at.remove(&last_attempt.to);
        }
        if let Ok(Reply::Rejected(Rejection::NotLeader { address: Some(leader), .. })) = outcome {
            self.redirect = Some(Redirect { received_at: now, target: leader.clone() });
        }
        let is_served = !has_failed && !matches!(outcome, Ok(Reply::Rejected(_)));
        if !last_attempt.is_local_shortcut {
            self.prefers_remote_node = is_served && !is_local;
        } else if !is_served {
            self.local_query_failed_at = Some(now);
        }
    }

    /// Records that the client's request has ended with `result`, and checks the end of its lease.
    pub fn on_request_done(
        &mut self,
        now: Instant,
        result: &Result<Reply, ClientError>,
        machine: &ClientMachine,
    ) -> Verdict {
        self.abandon(now);
        if let Ok(Reply::Opened { session }) = result {
            self.session_lifetimes.insert(*session, self.requested_lifetime);
            self.session = Some(*session);
        }
        if result.is_err() {
            return Ok(());
        }
        let Some(session) = self.session else { return Ok(()) };
        let lease_end = machine.session(session).and_then(|session_state| session_state.time().until());
        // A client relies on nine tenths of the lifetime.
        let expected_lease_end = self
            .session_lifetimes
            .get(&session)
            .map(|lifetime| self.answered_attempt_sent_at + *lifetime / 10 * 9);
        if let Some(lease_end) = lease_end
            && let Some(expected_lease_end) = expected_lease_end
            && lease_end != expected_lease_end
        {
            return broken(
                Rule::Leases,
                format!("a client relies on its lease until {lease_end:?}, not {expected_lease_end:?}"),
            );
        }
        Ok(())
    }
}
