//! [`ClientMachine`]: a sans-IO client, for an application that has its own transport.

use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use super::call::{Call, Failure, Next};
use super::lease::LeaseTime;
use super::nodes::Nodes;
use super::outcome::{ClientError, check_command_length};
use super::session::Numbers;
use crate::base::id::{LogIndex, PeerName};
use crate::base::machine::Machine;
use crate::base::rng::{Seed, Stream};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::cluster_state::session::{Proposal, Ticket};
use crate::node::{Reply, Request};

/// Time without an answer after which a request is also sent to another node. It exceeds the 5 s for which a node may
/// delay its answer to a watch, and doubles with each attempt that times out.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(6);

/// An input of a [`ClientMachine`]: a request from the application, or a result from the transport.
///
/// The application chooses a unique `id` for each request.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum ClientInput {
    /// Send a request, and retry it where that is safe.
    Ask {
        /// ID of the request.
        id: u64,
        /// The request. Use [`Proposal::Once`] only if you assign sequence numbers yourself.
        request: Request,
        /// Deadline of the request.
        until: Instant,
    },
    /// Apply a command exactly once, in a session that this client has opened. An empty command renews the session.
    Execute {
        /// ID of the request.
        id: u64,
        /// ID of the session.
        session: LogIndex,
        /// The command.
        command: Bytes,
        /// Deadline of the request.
        until: Instant,
    },
    /// End a session that this client has opened, which deletes its ephemeral keys.
    ///
    /// Below feature level [`SESSIONS_END`](crate::session::SESSIONS_END), the session lasts until it expires.
    End {
        /// ID of the request.
        id: u64,
        /// ID of the session.
        session: LogIndex,
        /// Deadline of the request.
        until: Instant,
    },
    /// Cancel a request, so that it produces no output. It may still take effect.
    Cancel {
        /// ID of the request.
        id: u64,
    },
    /// The transport reports the outcome of a [`ClientOutput::Send`].
    Answered {
        /// ID of the request.
        id: u64,
        /// Number of the attempt.
        attempt: u64,
        /// Reply of the node, or the reason why there is none.
        outcome: Result<Reply, Failure>,
    },
}

/// An output of a [`ClientMachine`], which its driver must handle.
#[derive(Clone, Debug, PartialEq)]
pub enum ClientOutput {
    /// Send a request to a node, and report the outcome with [`ClientInput::Answered`].
    Send {
        /// ID of the request.
        id: u64,
        /// Number of the attempt, from 1.
        attempt: u64,
        /// Address of the node.
        to: PeerName,
        /// The request.
        request: Request,
    },
    /// A request has completed. Return the result to the application.
    Done {
        /// ID of the request.
        id: u64,
        /// The reply, or the reason why there is none.
        result: Result<Reply, ClientError>,
    },
}

/// A sans-IO client of a cluster, for an application that has its own transport.
///
/// It finds the leader, retries requests and manages sessions in the same way as the QUIC `Client`. Drive it as a
/// [`Machine`]: pass in [inputs](ClientInput) and the current time, and handle all [outputs](ClientOutput).
///
/// ```text
///   application ── Ask, Execute, Cancel ──► ClientMachine ── Send ──► transport ──► node
///   application ◄───────── Done ─────────── ClientMachine ◄─ Answered ─ transport ◄─ node
/// ```
///
/// `examples/own_loop.rs` is a complete example.
///
/// For each `Send` output, send the request and report the outcome of the attempt with `Answered`. `OpaqueRequest` and
/// `OpaqueReply` are the node's forms of [`Request`] and [`Reply`], and convert from and to them.
///
/// | Outcome | When to report it |
/// |---|---|
/// | `Ok(reply)` | The node replied. |
/// | `Err(Failure::NotSent(_))` | The request certainly did not reach the node, for example because connecting failed. |
/// | `Err(Failure::Lost(_))` | The request may have been sent, but no reply arrived. |
/// | `Err(Failure::Refused(_))` | The node rejected the client's certificate. |
/// | `Err(Failure::TooLarge(_))` | The request exceeds the size that nodes accept. |
///
/// If in doubt, report `Lost`. Reporting `NotSent` for a request that did arrive can apply a command twice.
///
/// If a node is silent for 6 s, or during a renewal for a quarter of the session's lifetime, the client also tries another one,
/// and takes the first answer. That time doubles with each timeout. This applies to reads and to the requests of sessions. Any other
/// request waits until its deadline, or until the transport reports a broken connection, because a late copy of it could undo a
/// later change.
#[derive(Clone, Debug)]
pub struct ClientMachine {
    nodes: Nodes,
    backoff_rng: Stream,
    now: Instant,
    /// Requests without an outcome, by ID.
    requests: SortedMap<u64, PendingRequest>,
    /// The timer of each request, with its ID: its next retry, the timeout of its attempt, or its deadline.
    timers: BTreeSet<(Instant, u64)>,
    /// Sessions that this client has opened and that may still be open, by session ID.
    sessions: SortedMap<LogIndex, SessionState>,
    /// Sessions that have changed, so that a waiting command may now get a sequence number, or the session may be removed.
    sessions_to_check: BTreeSet<LogIndex>,
    outputs: VecDeque<ClientOutput>,
}

#[derive(Clone, Debug)]
struct SessionState {
    /// The sequence numbers of the session's commands, and the timing of its lease.
    sequence_numbers: Numbers,
    /// Requests whose commands wait for a sequence number, in the order of their arrival.
    waiting_request_ids: VecDeque<u64>,
}

/// A request without an outcome.
#[derive(Clone, Debug)]
struct PendingRequest {
    kind: RequestKind,
    /// The retry state machine, which chooses the node for each attempt and decides whether to retry.
    call: Call,
    /// Number of attempts so far. Attempts are numbered from 1, so it also identifies the last one.
    attempt_count: u64,
    /// Address of the node that got the last attempt, while that attempt may still be answered.
    in_flight_to: Option<PeerName>,
    /// Earlier attempts that may still be answered.
    timed_out_attempts: Vec<TimedOutAttempt>,
    /// Time of this request's entry in `timers`.
    timer_at: Instant,
}

/// An attempt that has timed out without an answer.
#[derive(Clone, Debug)]
struct TimedOutAttempt {
    /// Number of the attempt within its request.
    number: u64,
    sent_to: PeerName,
    started_at: Instant,
}

#[derive(Clone, Debug)]
enum RequestKind {
    /// A request that is sent as it is.
    Standalone(Request),
    /// A command that is applied exactly once, under a sequence number of its session.
    InSession {
        session: LogIndex,
        command: Bytes,
        /// `None` while the command waits for one.
        sequence_number: Option<u64>,
        /// Whether the command is retried under a new sequence number.
        is_retry: bool,
    },
}

impl ClientMachine {
    /// Creates a client for these nodes. `seed` determines the jitter of its retries.
    #[must_use]
    pub fn new(nodes: Nodes, seed: Seed) -> ClientMachine {
        ClientMachine {
            nodes,
            backoff_rng: seed.stream("client backoff", 0),
            now: Instant::ORIGIN,
            requests: SortedMap::new(),
            timers: BTreeSet::new(),
            sessions: SortedMap::new(),
            sessions_to_check: BTreeSet::new(),
            outputs: VecDeque::new(),
        }
    }

    /// Returns the state of a session that this client has opened, or `None` if it has ended.
    #[must_use]
    pub fn session(&self, session: LogIndex) -> Option<&Numbers> {
        self.sessions.get(&session).map(|session_state| &session_state.sequence_numbers)
    }

    fn add_request(&mut self, id: u64, kind: RequestKind, request: &Request, deadline: Instant) {
        let call = Call::new(request, deadline);
        let pending = PendingRequest {
            kind,
            call,
            attempt_count: 0,
            in_flight_to: None,
            timed_out_attempts: Vec::new(),
            timer_at: deadline,
        };
        self.timers.insert((deadline, id));
        self.requests.insert(id, pending);
    }

    /// Begins a command in a session.
    ///
    /// A renewal and the end of a session have a reserved `sequence_number`, and are sent immediately. For any other command
    /// it is `None`, and the command waits until it is assigned a sequence number.
    fn begin_command(
        &mut self,
        id: u64,
        session: LogIndex,
        command: Bytes,
        sequence_number: Option<u64>,
        deadline: Instant,
    ) {
        if let Err(length_error) = check_command_length(&command) {
            return self.complete(id, Err(length_error));
        }
        let Some(session_state) = self.sessions.get_mut(&session) else {
            return self.complete(id, Err(ClientError::SessionExpired));
        };
        // This request only initializes the retry state, and is never sent. Each attempt builds the real one.
        let placeholder_request = Request::Propose(Proposal::Once {
            ticket: session_state.sequence_numbers.ticket(Numbers::RENEWAL),
            command: Bytes::new(),
        });
        let must_wait = sequence_number.is_none();
        if must_wait {
            session_state.waiting_request_ids.push_back(id);
            self.sessions_to_check.insert(session);
        }
        self.add_request(
            id,
            RequestKind::InSession { session, command, sequence_number, is_retry: false },
            &placeholder_request,
            deadline,
        );
        if !must_wait {
            self.begin_attempt(id);
        }
    }

    /// Sends the waiting commands that can get a sequence number now, and removes the sessions that have ended and are idle.
    fn assign_sequence_numbers(&mut self) {
        while let Some(session) = self.sessions_to_check.pop_first() {
            let Some(session_state) = self.sessions.get_mut(&session) else { continue };
            let Some(id) = session_state.waiting_request_ids.front().copied() else {
                if session_state.sequence_numbers.is_ended_and_idle() {
                    self.sessions.remove(&session);
                }
                continue;
            };
            let Some(PendingRequest {
                kind: RequestKind::InSession { sequence_number, is_retry, .. }, ..
            }) = self.requests.get_mut(&id)
            else {
                unreachable!("a request that ends leaves the queue");
            };
            let assignment = session_state.sequence_numbers.begin(*is_retry);
            match assignment {
                // No sequence number is available until another command has ended.
                Ok(None) => continue,
                Ok(Some(assigned_number)) => {
                    *sequence_number = Some(assigned_number);
                    session_state.waiting_request_ids.pop_front();
                    self.begin_attempt(id);
                }
                Err(error) => self.complete(id, Err(error)),
            }
            // The next waiting command may get a sequence number, too.
            self.sessions_to_check.insert(session);
        }
    }

    /// Begins the next attempt of a request, or fails the request if its deadline has passed.
    fn begin_attempt(&mut self, id: u64) {
        let pending = self.requests.get_mut(&id).expect("the request is pending");
        let to = match pending.call.begin(self.now, &mut self.nodes) {
            Ok(to) => to,
            Err(error) => return self.complete(id, Err(error)),
        };
        let request = match &pending.kind {
            RequestKind::Standalone(request) => request.clone(),
            RequestKind::InSession { session, command, sequence_number, .. } => {
                let Some(session_state) = self.sessions.get(session) else {
                    return self.complete(id, Err(ClientError::SessionExpired));
                };
                let sequence_number = sequence_number.expect("only a command with a sequence number is sent");
                // A ticket is the session ID and the sequence number, by which the cluster detects duplicates.
                let ticket = session_state.sequence_numbers.ticket(sequence_number);
                Request::Propose(Proposal::Once { ticket, command: command.clone() })
            }
        };
        pending.attempt_count += 1;
        pending.in_flight_to = Some(to.clone());
        let attempt = pending.attempt_count;
        let deadline = pending.call.deadline();
        let mut timeout = ATTEMPT_TIMEOUT;
        // A renewal times out sooner, so that another node can still be tried before the lease expires.
        if let RequestKind::InSession { session, sequence_number: Some(Numbers::RENEWAL), .. } = &pending.kind
            && let Some(session_state) = self.sessions.get(session)
        {
            let lease_time = session_state.sequence_numbers.time();
            let renewal_timeout = lease_time.patience();
            timeout = timeout.min(renewal_timeout);
        }
        // The timeout doubles for each earlier attempt that has timed out.
        for _ in &pending.timed_out_attempts {
            timeout = timeout.saturating_mul(2);
        }
        // To hedge is to send a copy to another node while this attempt is unanswered. Either copy can then arrive after later
        // requests. That is harmless for reads and sessions, but a late administrative request would undo later ones.
        let may_hedge = pending.call.is_read()
            || matches!(request, Request::Propose(Proposal::Once { .. } | Proposal::Open { .. }));
        let hedges_before_deadline = may_hedge && timeout < deadline.saturating_since(self.now);
        let timer_at = if hedges_before_deadline { self.now + timeout } else { deadline };
        self.set_timer(id, timer_at);
        self.outputs.push_back(ClientOutput::Send { id, attempt, to, request });
    }

    fn set_timer(&mut self, id: u64, at: Instant) {
        let pending = self.requests.get_mut(&id).expect("the request is pending");
        self.timers.remove(&(pending.timer_at, id));
        pending.timer_at = at;
        self.timers.insert((at, id));
    }

    fn on_attempt_outcome(&mut self, id: u64, attempt: u64, outcome: Result<Reply, Failure>) {
        let Some(pending) = self.requests.get_mut(&id) else { return };
        if let Some(timed_out) =
            pending.timed_out_attempts.iter().find(|timed_out| timed_out.number == attempt)
        {
            // The attempt was counted as failed when it timed out, so only a late success matters.
            if matches!(outcome, Err(_) | Ok(Reply::Rejected(_) | Reply::Unknown)) {
                return;
            }
            // The late reply takes the place of the attempt in flight.
            pending.in_flight_to = None;
            pending.call.resume_attempt(timed_out.started_at);
            let address = timed_out.sent_to.clone();
            self.end_attempt(id, &address, outcome);
        } else if attempt == pending.attempt_count
            && let Some(address) = pending.in_flight_to.take()
        {
            self.end_attempt(id, &address, outcome);
        }
    }

    fn end_attempt(&mut self, id: u64, address: &PeerName, outcome: Result<Reply, Failure>) {
        let pending = self.requests.get_mut(&id).expect("the request is pending");
        let next_step = pending.call.answered(self.now, address, outcome, &mut self.nodes);
        match next_step {
            Next::Done(result) => self.on_result(id, result),
            Next::AtOnce => self.begin_attempt(id),
            Next::Pause => {
                let backoff = Call::pause(&mut self.backoff_rng);
                let timer_at = pending.call.deadline().min(self.now + backoff);
                self.set_timer(id, timer_at);
            }
        }
    }

    /// Handles the result of a request's last attempt, and updates the session that the request opens or belongs to.
    fn on_result(&mut self, id: u64, result: Result<Reply, ClientError>) {
        let pending = self.requests.get_mut(&id).expect("the request is pending");
        // If the command is retried under a new sequence number, late answers for the old number must not count.
        pending.timed_out_attempts.clear();
        match (&mut pending.kind, result) {
            (
                RequestKind::Standalone(Request::Propose(Proposal::Open { lifetime })),
                Ok(Reply::Opened { session }),
            ) => {
                let lease_time = LeaseTime::new(*lifetime, pending.call.attempt_started_at());
                let new_session_state = SessionState {
                    sequence_numbers: Numbers::new(session, lease_time),
                    waiting_request_ids: VecDeque::new(),
                };
                // Forget the sessions that the application has abandoned, so that the map stays bounded.
                self.sessions.retain(|_, session_state| {
                    !session_state.sequence_numbers.time().has_certainly_expired(self.now)
                });
                self.sessions.insert(session, new_session_state);
                self.complete(id, Ok(Reply::Opened { session }));
            }
            (RequestKind::Standalone(Request::Propose(Proposal::Open { .. })), Ok(Reply::Expired)) => {
                // The cluster replies with `Expired` if it has no room for another session.
                self.complete(id, Err(ClientError::TooManySessions));
            }
            (RequestKind::InSession { session, sequence_number, is_retry, .. }, Ok(reply)) => {
                let Some(session_state) = self.sessions.get_mut(session) else {
                    return self.complete(id, Err(ClientError::SessionExpired));
                };
                let used_sequence_number =
                    sequence_number.expect("a command that was sent has a sequence number");
                let final_reply = session_state.sequence_numbers.answered(
                    self.now,
                    used_sequence_number,
                    reply,
                    &pending.call,
                );
                match final_reply {
                    Ok(Some(reply)) => self.complete(id, Ok(reply)),
                    Err(error) => self.complete(id, Err(error)),
                    // The command was never applied. Release its sequence number, and retry it under a new one.
                    Ok(None) => {
                        session_state.sequence_numbers.end(used_sequence_number);
                        session_state.waiting_request_ids.push_front(id);
                        self.sessions_to_check.insert(*session);
                        *sequence_number = None;
                        *is_retry = true;
                        // While the command waits, only its deadline needs a timer.
                        let deadline = pending.call.deadline();
                        self.set_timer(id, deadline);
                    }
                }
            }
            (_, result) => self.complete(id, result),
        }
    }

    fn complete(&mut self, id: u64, result: Result<Reply, ClientError>) {
        self.remove_request(id);
        self.outputs.push_back(ClientOutput::Done { id, result });
    }

    /// Removes a request, if it is pending.
    fn remove_request(&mut self, id: u64) {
        let Some(pending) = self.requests.remove(&id) else { return };
        self.timers.remove(&(pending.timer_at, id));
        if let RequestKind::InSession { session, sequence_number, .. } = pending.kind
            && let Some(session_state) = self.sessions.get_mut(&session)
        {
            match sequence_number {
                Some(sequence_number) => session_state.sequence_numbers.end(sequence_number),
                None => session_state.waiting_request_ids.retain(|waiting_id| *waiting_id != id),
            }
            self.sessions_to_check.insert(session);
        }
    }

    fn set_time(&mut self, now: Instant) {
        assert!(now >= self.now, "time goes forward");
        self.now = now;
    }
}

impl Machine for ClientMachine {
    type Input = ClientInput;
    type Output = ClientOutput;

    fn handle(&mut self, now: Instant, input: ClientInput) {
        self.set_time(now);
        // A new request cancels a pending one with the same ID.
        if let ClientInput::Ask { id, .. } | ClientInput::Execute { id, .. } | ClientInput::End { id, .. } =
            input
        {
            self.remove_request(id);
        }
        match input {
            ClientInput::Ask { id, request, until } => {
                self.add_request(id, RequestKind::Standalone(request.clone()), &request, until);
                self.begin_attempt(id);
            }
            ClientInput::Execute { id, session, command, until } => {
                // An empty command renews the session.
                let sequence_number = command.is_empty().then_some(Numbers::RENEWAL);
                self.begin_command(id, session, command, sequence_number, until);
            }
            ClientInput::End { id, session, until } => {
                // A session is ended by an empty command with a reserved sequence number.
                self.begin_command(id, session, Bytes::new(), Some(Ticket::END), until);
            }
            ClientInput::Cancel { id } => self.remove_request(id),
            ClientInput::Answered { id, attempt, outcome } => self.on_attempt_outcome(id, attempt, outcome),
        }
        self.assign_sequence_numbers();
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.set_time(now);
        while let Some(&(at, id)) = self.timers.first()
            && at <= now
        {
            let pending = self.requests.get_mut(&id).expect("a timer is removed with its request");
            if let Some(address) = pending.in_flight_to.take() {
                // The attempt in flight has timed out.
                pending.timed_out_attempts.push(TimedOutAttempt {
                    number: pending.attempt_count,
                    sent_to: address.clone(),
                    started_at: pending.call.attempt_started_at(),
                });
                self.end_attempt(id, &address, Err(Failure::Lost("no answer in time".to_owned())));
            } else {
                // The backoff has ended, or the deadline has passed, in which case this call fails the request.
                self.begin_attempt(id);
            }
            self.assign_sequence_numbers();
        }
    }

    fn poll(&mut self) -> Option<ClientOutput> {
        self.outputs.pop_front()
    }

    fn deadline(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }
}

#[cfg(test)]
mod tests {
    use core::assert_matches;

    use super::*;
    use crate::base::id::Term;
    use crate::raft::Position;

    const SESSION: LogIndex = LogIndex::new(7);

    fn at(millis: u64) -> Instant {
        Instant::ORIGIN + Duration::from_millis(millis)
    }

    /// A client with an open session, whose answers come at once.
    fn client() -> ClientMachine {
        let nodes = Nodes::new(vec!["node1:9093".parse().unwrap(), "node2:9093".parse().unwrap()]);
        let mut client = ClientMachine::new(nodes, Seed::new(1));
        let request = Request::Propose(Proposal::Open { lifetime: Duration::from_secs(10) });
        client.handle(at(0), ClientInput::Ask { id: 0, request, until: at(100) });
        assert_matches!(client.poll(), Some(ClientOutput::Send { id: 0, attempt: 1, .. }));
        answer(&mut client, 0, 1, Reply::Opened { session: SESSION });
        assert_matches!(client.poll(), Some(ClientOutput::Done { id: 0, result: Ok(_) }));
        client
    }

    fn answer(client: &mut ClientMachine, id: u64, attempt: u64, reply: Reply) {
        client.handle(at(0), ClientInput::Answered { id, attempt, outcome: Ok(reply) });
    }

    fn execute(client: &mut ClientMachine, id: u64, command: &'static str) {
        let input =
            ClientInput::Execute { id, session: SESSION, command: Bytes::from(command), until: at(1000) };
        client.handle(at(0), input);
    }

    /// Returns the tickets of the commands that are sent.
    fn sent(client: &mut ClientMachine) -> Vec<(u64, Ticket)> {
        let tickets = core::iter::from_fn(|| client.poll()).filter_map(|output| match output {
            ClientOutput::Send { id, request: Request::Propose(Proposal::Once { ticket, .. }), .. } => {
                Some((id, ticket))
            }
            ClientOutput::Send { .. } | ClientOutput::Done { .. } => None,
        });
        tickets.collect()
    }

    fn done() -> Reply {
        let at = Position { index: LogIndex::new(9), term: Term::new(2) };
        Reply::Done { at, answer: Bytes::new() }
    }

    #[test]
    fn session_commands_are_pipelined() {
        let mut client = client();
        for id in [1, 2, 3] {
            execute(&mut client, id, "a");
        }
        let ticket = |number, oldest| Ticket { session: SESSION, number, oldest };
        assert_eq!(sent(&mut client), [(1, ticket(1, 1)), (2, ticket(2, 1)), (3, ticket(3, 1))]);
        answer(&mut client, 1, 1, done());
        client.handle(at(0), ClientInput::Cancel { id: 2 });
        execute(&mut client, 4, "");
        assert_eq!(sent(&mut client), [(4, ticket(0, 3))], "a renewal has no number");
    }

    #[test]
    fn rejected_command_is_renumbered_and_blocks_later_commands() {
        let mut client = client();
        execute(&mut client, 1, "a");
        answer(&mut client, 1, 1, Reply::Expired);
        execute(&mut client, 2, "b");
        let numbers: Vec<(u64, u64)> =
            sent(&mut client).into_iter().map(|(id, ticket)| (id, ticket.number)).collect();
        assert_eq!(numbers, [(1, 1), (1, 2)]);
        answer(&mut client, 1, 2, Reply::Expired);
        let expired = |id| ClientOutput::Done { id, result: Err(ClientError::SessionExpired) };
        assert_eq!(client.poll(), Some(expired(1)));
        assert_eq!(client.poll(), Some(expired(2)));
        assert!(client.session(SESSION).is_none());
    }

    #[test]
    fn unanswered_session_command_is_retried_until_its_deadline() {
        let mut client = client();
        execute(&mut client, 1, "a");
        let outcome = Err(Failure::Lost("the connection broke".to_owned()));
        client.handle(at(10), ClientInput::Answered { id: 1, attempt: 1, outcome });
        let pause = client.deadline().unwrap();
        assert!(pause > at(10) && pause <= at(70));
        client.handle_timeout(pause);
        assert_eq!(sent(&mut client).len(), 2);
        client.handle_timeout(at(1000));
        let over = client.poll();
        assert_matches!(over, Some(ClientOutput::Done { result: Err(ClientError::Unknown(_)), .. }));
        assert_eq!(client.deadline(), None);
    }

    /// Fires the timers up to the next attempt, and returns its time and its node.
    fn next_attempt(client: &mut ClientMachine) -> Option<(Instant, PeerName)> {
        loop {
            match client.poll() {
                Some(ClientOutput::Send { to, .. }) => return Some((client.now, to)),
                Some(ClientOutput::Done { .. }) => return None,
                None => client.handle_timeout(client.deadline()?),
            }
        }
    }

    #[test]
    fn request_at_a_silent_node_is_repeated_elsewhere_if_that_is_safe() {
        let mut client = client();
        let input = ClientInput::Execute { id: 1, session: SESSION, command: "a".into(), until: at(30_000) };
        client.handle(at(0), input);
        let attempts: Vec<_> = core::iter::from_fn(|| next_attempt(&mut client)).collect();
        let seconds = attempts.iter().map(|(sent, _)| sent.saturating_since(at(0)).as_secs());
        assert_eq!(Vec::from_iter(seconds), [0, 6, 18]);
        assert_ne!(attempts[0].1, attempts[1].1);

        let unrestrict =
            Request::change_policy(crate::access::Change::Unrestrict("shop.client".parse().unwrap()));
        for request in [Request::Propose(Proposal::Command("b".into())), unrestrict] {
            let now = client.now;
            client.handle(now, ClientInput::Ask { id: 2, request, until: now + 5 * ATTEMPT_TIMEOUT });
            assert_eq!(core::iter::from_fn(|| next_attempt(&mut client)).count(), 1);
        }
    }

    #[test]
    fn renewal_leaves_a_silent_node_before_the_lease_is_lost() {
        let mut client = client();
        client.handle(
            at(0),
            ClientInput::Execute { id: 1, session: SESSION, command: Bytes::new(), until: at(9000) },
        );
        next_attempt(&mut client);
        assert!(next_attempt(&mut client).is_some_and(|(sent, _)| sent < at(3000)));
    }

    #[test]
    fn late_answer_of_a_slow_node_counts_from_its_own_attempt() {
        let mut client = client();
        let request = Request::Propose(Proposal::Open { lifetime: Duration::from_secs(10) });
        client.handle(at(0), ClientInput::Ask { id: 1, request, until: at(60_000) });
        assert!(next_attempt(&mut client).is_some() && next_attempt(&mut client).is_some());
        let outcome = Ok(Reply::Opened { session: LogIndex::new(8) });
        client.handle(at(7000), ClientInput::Answered { id: 1, attempt: 1, outcome });
        assert_matches!(client.poll(), Some(ClientOutput::Done { id: 1, result: Ok(_) }));
        assert_eq!(client.session(LogIndex::new(8)).unwrap().time().until(), Some(at(9000)));
    }

    #[test]
    fn a_lease_counts_from_the_attempt_that_opened_it() {
        let mut client = client();
        let request = Request::Propose(Proposal::Open { lifetime: Duration::from_secs(10) });
        client.handle(at(0), ClientInput::Ask { id: 1, request, until: at(60_000) });
        let outcome = Err(Failure::NotSent("no node runs".to_owned()));
        client.handle(at(20_000), ClientInput::Answered { id: 1, attempt: 1, outcome });
        let pause = client.deadline().unwrap();
        client.handle_timeout(pause);
        let outcome = Ok(Reply::Opened { session: LogIndex::new(8) });
        client.handle(pause, ClientInput::Answered { id: 1, attempt: 2, outcome });
        let time = client.session(LogIndex::new(8)).unwrap().time();
        assert_eq!(time.until(), Some(pause + Duration::from_secs(9)));
    }
}
