//! (Ours) A client learns from each attempt: it avoids nodes that fail, and counts its lease from the last attempt.
//!
//! An *attempt* sends a request to one node. A client that ignores the outcomes of its attempts is still correct, but it
//! overloads a troubled cluster, or releases its locks too early.
//!
//! A client that runs in the process of a node takes a *local shortcut*: it first sends each query to that local node, even if
//! it otherwise uses a remote one.

use core::time::Duration;

use rivven_cluster::client::{ClientError, ClientMachine, Failure, Numbers};
use rivven_cluster::id::{LogIndex, PeerName};
use rivven_cluster::node::{Rejection, Reply, Request};
use rivven_cluster::session::Proposal;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::Instant;

use super::{Rule, Verdict, violated};

/// Time for which a client distrusts a node after an attempt on that node has failed or was abandoned.
const SUSPICION_WINDOW: Duration = Duration::from_secs(5);
/// Time after a node's failure in which a client neither follows a redirect to that node nor takes the local shortcut to it.
const RECENT_FAILURE_WINDOW: Duration = Duration::from_secs(1);

/// Follows the attempts of a client that has one request at a time.
#[derive(Default)]
pub struct Attempts {
    /// Node in whose process the client runs; `None` for a remote client.
    local_node: Option<PeerName>,
    last_attempt: Option<Attempt>,
    /// Time at which each attempt of the present request was sent.
    send_times: SortedMap<AttemptId, Instant>,
    /// Send time of the attempt that has got the latest response. That may be an earlier attempt than `last_attempt`.
    answered_attempt_sent_at: Instant,
    /// The redirect that the last attempt got.
    redirect: Option<Redirect>,
    /// Number of redirects in a row that were followed without a backoff.
    redirects_in_a_row: u64,
    /// Time of the failure, for each remote node whose latest completed attempt has failed.
    remote_failed_at: SortedMap<PeerName, Instant>,
    /// Time at which an attempt on each node last failed or was abandoned. A success does not reset it.
    suspected_at: SortedMap<PeerName, Instant>,
    /// Whether the client sends its requests to a remote node, because that node has served its last attempt. Local shortcuts
    /// that get a response do not count.
    prefers_remote_node: bool,
    /// Time at which the local node last failed to serve a local shortcut.
    local_shortcut_failed_at: Option<Instant>,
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

    /// Checks an attempt that the client sends. `id` is the number of the request and the number of the attempt.
    pub fn on_send(&mut self, now: Instant, id: (u64, u64), to: &PeerName, request: &Request) -> Verdict {
        let id = AttemptId::from(id);
        self.abandon_last_attempt(now);
        let happened_within =
            |window, event_at: Option<&Instant>| event_at.is_some_and(|event_at| now < *event_at + window);
        let is_retry = id.attempt > 1;
        // The target of the redirect that this attempt follows without a backoff.
        let redirect_target = match self.redirect.take() {
            Some(Redirect { received_at, target }) if is_retry && received_at == now => Some(target),
            Some(_) | None => None,
        };
        self.redirects_in_a_row = if redirect_target.is_some() { self.redirects_in_a_row + 1 } else { 0 };
        let is_redirecting_node_trusted = self
            .last_attempt
            .as_ref()
            .is_some_and(|previous| !happened_within(SUSPICION_WINDOW, self.suspected_at.get(&previous.to)));
        let follows_trusted_redirect = redirect_target.as_ref() == Some(to) && is_redirecting_node_trusted;
        let is_first_query_attempt = id.attempt == 1 && matches!(request, Request::Query { .. });
        let is_to_local_node = self.local_node.as_ref() == Some(to);
        let is_local_shortcut = is_first_query_attempt && is_to_local_node && self.prefers_remote_node;
        self.last_attempt = Some(Attempt { id, to: to.clone(), is_pending: true, is_local_shortcut });
        self.send_times.retain(|earlier_id, _| earlier_id.request == id.request);
        self.send_times.insert(id, now);
        self.track_session(request)?;
        let has_remote_node_just_failed =
            happened_within(RECENT_FAILURE_WINDOW, self.remote_failed_at.get(to));
        let has_shortcut_just_failed =
            happened_within(RECENT_FAILURE_WINDOW, self.local_shortcut_failed_at.as_ref());
        let description = if self.redirects_in_a_row > 1 {
            "follows one redirect after another without a pause"
        } else if follows_trusted_redirect && has_remote_node_just_failed {
            "follows a redirect to a node that has just failed"
        } else if is_local_shortcut && has_shortcut_just_failed {
            "sends another query to the node in its process, which has just failed one"
        } else {
            return Ok(());
        };
        violated(Rule::Clients, format!("a client {description}: {to}"))
    }

    /// Records the session that a request opens or uses, and checks that a renewal does not wait behind its commands.
    fn track_session(&mut self, request: &Request) -> Verdict {
        self.session = None;
        if let Request::Propose(Proposal::Open { lifetime }) = request {
            self.requested_lifetime = *lifetime;
        } else if let Request::Propose(Proposal::Once { ticket, command }) = request {
            self.session = Some(ticket.session);
            // This is a command in a session. An empty command renews the session, and bypasses the order of the other
            // commands only if it has the sequence number `RENEWAL`.
            let is_renewal = command.is_empty();
            if is_renewal && ticket.number != Numbers::RENEWAL {
                return violated(
                    Rule::Clients,
                    "a renewal queues up with the commands of its session".to_owned(),
                );
            }
        }
        Ok(())
    }

    /// Records that the client no longer waits for its last attempt, if that is still pending.
    pub fn abandon_last_attempt(&mut self, now: Instant) {
        if let Some(last_attempt) = &mut self.last_attempt
            && last_attempt.is_pending
        {
            last_attempt.is_pending = false;
            self.prefers_remote_node = false;
            self.suspected_at.insert(last_attempt.to.clone(), now);
        }
    }

    /// Records the outcome of an attempt, before the client handles it. `id` is as in [`Self::on_send`].
    pub fn on_response(&mut self, now: Instant, id: (u64, u64), outcome: &Result<Reply, Failure>) {
        let id = AttemptId::from(id);
        if let Some(sent_at) = self.send_times.get(&id) {
            self.answered_attempt_sent_at = *sent_at;
        }
        let Some(last_attempt) = &mut self.last_attempt else { return };
        if !last_attempt.is_pending || last_attempt.id != id {
            return;
        }
        last_attempt.is_pending = false;
        // `Reply::Unknown` means that the node does not know the outcome.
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
            self.local_shortcut_failed_at = Some(now);
        }
    }

    /// Records that the client's request has ended with `result`, and checks the end of its lease.
    pub fn on_request_done(
        &mut self,
        now: Instant,
        result: &Result<Reply, ClientError>,
        client: &ClientMachine,
    ) -> Verdict {
        self.abandon_last_attempt(now);
        if let Ok(Reply::Opened { session }) = result {
            self.session_lifetimes.insert(*session, self.requested_lifetime);
            self.session = Some(*session);
        }
        if result.is_err() {
            return Ok(());
        }
        let Some(session) = self.session else { return Ok(()) };
        let Some(session_state) = client.session(session) else { return Ok(()) };
        // A lease that is known to be lost has no end.
        let Some(lease_end) = session_state.time().until() else { return Ok(()) };
        let Some(lifetime) = self.session_lifetimes.get(&session) else { return Ok(()) };
        // A client relies on nine tenths of the lifetime.
        let expected_lease_end = self.answered_attempt_sent_at + *lifetime / 10 * 9;
        if lease_end != expected_lease_end {
            return violated(
                Rule::Leases,
                format!("a client relies on its lease until {lease_end:?}, not {expected_lease_end:?}"),
            );
        }
        Ok(())
    }
}
