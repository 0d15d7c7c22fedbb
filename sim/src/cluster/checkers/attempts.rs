//! (Ours, client) A client learns from each attempt: it avoids nodes that fail, and counts its lease from the last one.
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

/// Time for which a client avoids a node that has failed, and for which it ignores redirects to that node.
const AVOID_FAILED_NODE: Duration = Duration::from_secs(5);
const IGNORE_REDIRECTS: Duration = Duration::from_secs(1);

/// Follows the attempts of a client that has one request at a time.
#[derive(Default)]
pub struct Attempts {
    /// Node in whose process the client runs.
    local_node: Option<PeerName>,
    last_attempt: Option<Attempt>,
    /// Time at which each attempt of the present request was sent.
    sent_at: SortedMap<AttemptId, Instant>,
    /// That time for the attempt that was answered last. After a silence, it can be an earlier one.
    answered_attempt_sent_at: Instant,
    /// The redirect that the last attempt got: its time, and the node that it names.
    redirect: Option<(Instant, PeerName)>,
    /// Number of redirects in a row that were followed without a backoff.
    redirects_in_a_row: u64,
    /// Time at which each node has certainly failed, and at which it may have.
    failed_at: SortedMap<PeerName, Instant>,
    suspected_at: SortedMap<PeerName, Instant>,
    /// Whether the client prefers another node to its own.
    prefers_another: bool,
    local_failed_at: Option<Instant>,
    /// The session of the last command.
    session: Option<LogIndex>,
    /// The lifetime of each session, and that of the last one that was requested.
    lifetimes: SortedMap<LogIndex, Duration>,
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
    is_open: bool,
    /// Whether it is a query that goes to the own node only because that is local.
    is_local_query: bool,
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
        let is_recent = |at: Option<&Instant>, time| at.is_some_and(|at| now < *at + time);
        let hint = self.redirect.take().filter(|(at, _)| *at == now && id.attempt > 1).map(|(_, hint)| hint);
        self.redirects_in_a_row = if hint.is_some() { self.redirects_in_a_row + 1 } else { 0 };
        let has_choice = self
            .last_attempt
            .as_ref()
            .is_some_and(|last| !is_recent(self.suspected_at.get(&last.to), AVOID_FAILED_NODE));
        let is_first_query = id.attempt == 1 && matches!(request, Request::Query { .. });
        let is_local_query = is_first_query && self.local_node.as_ref() == Some(to) && self.prefers_another;
        self.last_attempt = Some(Attempt { id, to: to.clone(), is_open: true, is_local_query });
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
        } else if hint.as_ref() == Some(to)
            && has_choice
            && is_recent(self.failed_at.get(to), IGNORE_REDIRECTS)
        {
            "follows a redirect to a node that has just failed"
        } else if is_local_query && is_recent(self.local_failed_at.as_ref(), IGNORE_REDIRECTS) {
            "sends another query to the node in its process, which has just failed one"
        } else {
            return Ok(());
        };
        broken(Rule::Clients, format!("a client {description}: {to}"))
    }

    /// Records that the client no longer waits for its last attempt, if that is still open.
    pub fn abandon(&mut self, now: Instant) {
        if let Some(last) = self.last_attempt.as_mut().filter(|last| last.is_open) {
            last.is_open = false;
            self.prefers_another = false;
            self.suspected_at.insert(last.to.clone(), now);
        }
    }

    /// Records the outcome of an attempt, before the client handles it.
    pub fn on_response(&mut self, now: Instant, id: (u64, u64), outcome: &Result<Reply, Failure>) {
        let id = AttemptId::from(id);
        self.answered_attempt_sent_at =
            self.sent_at.get(&id).copied().unwrap_or(self.answered_attempt_sent_at);
        let Some(last) = self.last_attempt.as_mut().filter(|last| last.is_open && last.id == id) else {
            return;
        };
        last.is_open = false;
        let has_failed = matches!(outcome, Err(_) | Ok(Reply::Unknown));
        let is_local = self.local_node.as_ref() == Some(&last.to);
        if has_failed {
            self.suspected_at.insert(last.to.clone(), now);
        }
        if has_failed && !is_local {
            self.failed_at.insert(last.to.clone(), now);
        } else {
            self.failed_at.remove(&last.to);
        }
        if let Ok(Reply::Rejected(Rejection::NotLeader { address: Some(hint), .. })) = outcome {
            self.redirect = Some((now, hint.clone()));
        }
        let is_served = !has_failed && !matches!(outcome, Ok(Reply::Rejected(_)));
        if !last.is_local_query {
            self.prefers_another = is_served && !is_local;
        } else if !is_served {
            self.local_failed_at = Some(now);
        }
    }

    /// Checks the lease of the client when its request is done.
    pub fn done(
        &mut self,
        now: Instant,
        result: &Result<Reply, ClientError>,
        machine: &ClientMachine,
    ) -> Verdict {
        self.abandon(now);
        if let Ok(Reply::Opened { session }) = result {
            self.lifetimes.insert(*session, self.requested_lifetime);
            self.session = Some(*session);
        }
        if result.is_err() {
            return Ok(());
        }
        let Some(session) = self.session else { return Ok(()) };
        let until = machine.session(session).and_then(|numbers| numbers.time().until());
        // A client relies on nine tenths of the lifetime.
        let expected =
            self.lifetimes.get(&session).map(|lifetime| self.answered_attempt_sent_at + *lifetime / 10 * 9);
        if let Some(until) = until
            && let Some(expected) = expected
            && until != expected
        {
            return broken(
                Rule::Leases,
                format!("a client relies on its lease until {until:?}, not {expected:?}"),
            );
        }
        Ok(())
    }
}
