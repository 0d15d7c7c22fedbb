//! Simulates one `ClientMachine` whose attempts end with arbitrary outcomes, which may be late, duplicated or missing.
//!
//! The application also uses sessions that have ended, cancels requests, and sends commands that are too large. The invariants:
//!
//! * Each request that is not cancelled completes once, by its deadline. It succeeds only with the reply that it has received.
//! * A command that may have been applied is retried only under the same sequence number, and is never reported as not applied.
//! * A session gives each sequence number to one command. A command that is too large is never sent.
//! * An outcome that the client does not wait for has no effect.
//! * A retry follows a backoff, unless it has a new sequence number or was redirected to another node.
//! * A request has a second attempt in flight only after the previous one has been *silent*: without an outcome for
//!   `SILENCE_TIMEOUT`, or less for a renewal. A command outside a session never has a second attempt in flight.

use core::time::Duration;

use bytes::Bytes;
use rivven_cluster::client::{ClientError, ClientInput, ClientMachine, ClientOutput, Failure, Nodes};
use rivven_cluster::id::{LogIndex, PeerName};
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{Rejection, Reply, Request};
use rivven_cluster::raft::Position;
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::session::{LIFETIMES, Proposal};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::Instant;

use super::{MarkCounts, Outcome};
use crate::cluster::observe::coverage::marks;
use crate::kit::runtime::choice::below;
use crate::kit::runtime::panics::catch_panic;

const STEP_COUNT: u64 = 400;
/// Number of addresses that the client starts with.
const INITIAL_ADDRESS_COUNT: u64 = 3;
/// Upper bound of the timeouts of most requests.
const SHORT_TIMEOUT_MILLIS_MAX: u64 = 3000;
/// Upper bound of the long timeouts, which outlast two silent attempts.
const LONG_TIMEOUT_MILLIS_MAX: u64 = 30_000;
/// Time without an answer after which the client also tries another node.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(6);
/// Longest time that the client may wait before it retries a silent attempt.
const BACKOFF_MAX: Duration = Duration::from_millis(60);
/// A renewal is silent after the session's lifetime divided by this, so that there is time to retry it.
const RENEWAL_SILENCE_DIVISOR: u32 = 4;
/// Sequence number that marks the renewal of a session.
const RENEWAL_SEQUENCE_NUMBER: u64 = 0;
/// Length of a command that fits into no request.
const OVERSIZED_COMMAND_BYTES: usize = 64 << 20;

marks! {
    Applied "a command was applied",
    Retried "a command that may have been applied was retried",
    Expired "a request found its session expired",
    Silent "a request left a silent node",
    Late "the answer of a silent node completed a request",
    Ignored "a late or duplicated outcome was ignored",
}

/// Runs one seed. With `verbose`, it prints the events of the run.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    let mut world = World {
        rng: Seed::new(seed).stream("calls", 0),
        verbose,
        marks: MarkCounts::default(),
        now: Instant::ORIGIN,
        client: ClientMachine::new(
            Nodes::new((0..INITIAL_ADDRESS_COUNT).map(address).collect()),
            Seed::new(seed),
        ),
        newest_session: LogIndex::new(1),
        session_lifetimes: SortedMap::new(),
        pending_requests: SortedMap::new(),
        attempts_in_flight: Vec::new(),
        request_ids_by_sequence: SortedMap::new(),
    };
    let violation = catch_panic(|| world.run()).err();
    Outcome { marks: world.marks.with_unreached(Mark::ALL), violation, ..Outcome::default() }
}

struct World {
    rng: Stream,
    verbose: bool,
    marks: MarkCounts,
    now: Instant,
    client: ClientMachine,
    /// The session that was opened last. The ID of a session is a log index.
    newest_session: LogIndex,
    session_lifetimes: SortedMap<LogIndex, Duration>,
    /// The requests that have neither completed nor been cancelled, by ID.
    pending_requests: SortedMap<u64, PendingRequest>,
    /// The attempts that can still get an outcome, even if their requests have completed.
    attempts_in_flight: Vec<Attempt>,
    /// The ID of the request that has used each `(session, sequence number)`.
    request_ids_by_sequence: SortedMap<(LogIndex, u64), u64>,
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum RequestKind {
    Query,
    /// Opens a session with this lifetime.
    Open(Duration),
    /// A command outside a session.
    Command,
    SessionCommand,
    /// The renewal or the end of a session.
    RenewOrEnd,
}

/// The model of a request that has not completed.
struct PendingRequest {
    kind: RequestKind,
    deadline: Instant,
    /// Number of the attempt whose outcome the client waits for. `None` between attempts.
    awaited_attempt: Option<u64>,
    /// Time at which the awaited attempt counts as silent. `None` if it never does.
    silent_at: Option<Instant>,
    /// Numbers of the attempts that were silent. A late success still completes the request.
    silent_attempts: Vec<u64>,
    /// Time by which another attempt must follow a silent one.
    retry_deadline: Option<Instant>,
    last_destination: Option<PeerName>,
    /// Time of the last outcome that calls for a backoff.
    backoff_started_at: Option<Instant>,
    /// Whether an attempt has ended without revealing if it was applied.
    may_be_applied: bool,
    /// The reply in the last outcome, or `None` if there was no outcome or it was a transport failure.
    last_reply: Option<Reply>,
}

#[derive(Clone, Copy)]
struct Attempt {
    request_id: u64,
    number: u64,
    kind: RequestKind,
}

impl PendingRequest {
    /// Returns whether the client still acts on the outcome of this attempt.
    fn accepts_outcome_of(&self, attempt_number: u64, completes_request: bool) -> bool {
        let completes_late = completes_request && self.silent_attempts.contains(&attempt_number);
        self.awaited_attempt == Some(attempt_number) || completes_late
    }

    /// Returns whether the client may retry at once: after a redirect to another node, or after `Expired`, which gives the
    /// command a new sequence number.
    fn may_skip_backoff(&self, outcome: &Result<Reply, Failure>) -> bool {
        if let Ok(Reply::Rejected(Rejection::NotLeader { address, .. })) = outcome {
            return *address != self.last_destination;
        }
        *outcome == Ok(Reply::Expired)
    }
}

impl World {
    fn run(&mut self) {
        // A request has the number of the step that starts it as its ID.
        for step in 0..STEP_COUNT {
            match self.rng.below(40) {
                0..10 => self.start_request(step),
                10 => self.cancel_recent_request(step),
                11..32 if !self.attempts_in_flight.is_empty() => self.deliver_random_outcome(),
                _ => self.advance_random_time(),
            }
        }
        // Let all deadlines pass.
        self.advance_millis(LONG_TIMEOUT_MILLIS_MAX);
        assert_eq!(self.client.deadline(), None, "a timer outlasts its request");
    }

    fn advance_random_time(&mut self) {
        // A rare long delay can exceed `SILENCE_TIMEOUT`.
        let millis_max = if self.rng.chance(1, 100) { 8000 } else { 60 };
        let millis = self.rng.below(millis_max);
        self.advance_millis(millis);
    }

    /// Cancels the ID of one of the last ten steps, which need not belong to a pending request.
    fn cancel_recent_request(&mut self, step: u64) {
        let id = step.saturating_sub(self.rng.below(10));
        self.pending_requests.remove(&id);
        self.handle(ClientInput::Cancel { id });
    }

    fn start_request(&mut self, id: u64) {
        let millis_max =
            if self.rng.chance(1, 4) { LONG_TIMEOUT_MILLIS_MAX } else { SHORT_TIMEOUT_MILLIS_MAX };
        let deadline = self.now + Duration::from_millis(self.rng.below(millis_max));
        let uses_previous_session = self.rng.chance(1, 4);
        let session = if uses_previous_session {
            LogIndex::new(self.newest_session.value() - 1)
        } else {
            self.newest_session
        };
        // `Ask` sends a request outside a session, and `Execute` a command in a session.
        let ask = |request| ClientInput::Ask { id, request, until: deadline };
        let execute = |command| ClientInput::Execute { id, session, command, until: deadline };
        let (kind, input) = match self.rng.below(20) {
            0..2 => (RequestKind::Query, ask(Request::Query { query: "query".into() })),
            2..4 => (RequestKind::Command, ask(Request::Propose(Proposal::Command("command".into())))),
            4..7 => {
                let lifetime = Duration::from_millis(self.rng.between(1, 2000));
                (RequestKind::Open(lifetime), ask(Request::Propose(Proposal::Open { lifetime })))
            }
            // An empty command only renews the session.
            7..9 => (RequestKind::RenewOrEnd, execute(Bytes::new())),
            9 => (RequestKind::RenewOrEnd, ClientInput::End { id, session, until: deadline }),
            10 if self.rng.chance(1, 20) => {
                (RequestKind::SessionCommand, execute(vec![0; OVERSIZED_COMMAND_BYTES].into()))
            }
            _ => (RequestKind::SessionCommand, execute("command".into())),
        };
        self.pending_requests.insert(
            id,
            PendingRequest {
                kind,
                deadline,
                awaited_attempt: None,
                silent_at: None,
                silent_attempts: Vec::new(),
                retry_deadline: None,
                last_destination: None,
                backoff_started_at: None,
                may_be_applied: false,
                last_reply: None,
            },
        );
        self.handle(input);
    }

    fn deliver_random_outcome(&mut self) {
        let index = below(&mut self.rng, self.attempts_in_flight.len());
        let is_duplicated = self.rng.chance(1, 8);
        let Attempt { request_id: id, number: attempt, kind } = if is_duplicated {
            self.attempts_in_flight[index]
        } else {
            self.attempts_in_flight.swap_remove(index)
        };
        let outcome = self.random_outcome(kind);
        if self.verbose {
            println!("{:?} attempt {attempt} of request {id}: {outcome:?}", self.now);
        }
        let completes_request = !matches!(outcome, Err(_) | Ok(Reply::Rejected(_) | Reply::Unknown));
        if let Some(pending) = self.pending_requests.get_mut(&id)
            && pending.accepts_outcome_of(attempt, completes_request)
        {
            let is_late = pending.awaited_attempt != Some(attempt);
            self.marks.add_if(Mark::Late, is_late);
            if completes_request {
                pending.silent_attempts.clear();
                pending.retry_deadline = None;
            }
            pending.awaited_attempt = None;
            pending.last_reply = outcome.clone().ok();
            let is_indeterminate = matches!(outcome, Ok(Reply::Unknown) | Err(Failure::Lost(_)));
            pending.may_be_applied |= is_indeterminate;
            if !pending.may_skip_backoff(&outcome) {
                pending.backoff_started_at = Some(self.now);
            }
            self.handle(ClientInput::Answered { id, attempt, outcome });
        } else {
            self.check_stale_outcome(ClientInput::Answered { id, attempt, outcome });
        }
    }

    /// Delivers an outcome that the client does not wait for. It must neither produce an output nor change the timer.
    fn check_stale_outcome(&mut self, input: ClientInput) {
        let timer_before = self.client.deadline();
        self.client.handle(self.now, input);
        assert_eq!(
            (self.client.poll(), self.client.deadline()),
            (None, timer_before),
            "a stale outcome had an effect"
        );
        self.marks.add(Mark::Ignored, 1);
    }

    fn random_outcome(&mut self, kind: RequestKind) -> Result<Reply, Failure> {
        // The client did not start with the highest of these addresses.
        let random_address = address(self.rng.below(INITIAL_ADDRESS_COUNT + 1));
        Ok(match self.rng.below(22) {
            0 => return Err(Failure::NotSent(format!("{random_address} is unreachable"))),
            1 => return Err(Failure::Refused("unknown issuer".to_owned())),
            2 => return Err(Failure::Lost("the connection broke".to_owned())),
            3 => return Err(Failure::TooLarge(OVERSIZED_COMMAND_BYTES)),
            4 => Reply::Unknown,
            5..8 => Reply::Rejected(Rejection::NotLeader { leader: None, address: Some(random_address) }),
            8 => Reply::Rejected(Rejection::Halted),
            9 => Reply::Rejected(Rejection::Busy),
            10 => Reply::Rejected(Rejection::TooLarge { length: 2, limit: 1 }),
            11 => Reply::Rejected(Rejection::Forbidden),
            12..14 => Reply::Expired,
            _ => self.successful_reply(kind),
        })
    }

    fn successful_reply(&mut self, kind: RequestKind) -> Reply {
        let RequestKind::Open(lifetime) = kind else {
            return Reply::Done { at: Position::default(), answer: Bytes::new() };
        };
        self.newest_session = self.newest_session.next();
        let (lifetime_min, lifetime_max) = LIFETIMES;
        self.session_lifetimes.insert(self.newest_session, lifetime.clamp(lifetime_min, lifetime_max));
        Reply::Opened { session: self.newest_session }
    }

    fn advance_millis(&mut self, millis: u64) {
        self.now = self.now + Duration::from_millis(millis);
        let mut ids_due_for_retry = Vec::new();
        for (id, pending) in self.pending_requests.iter() {
            if pending.retry_deadline.is_some_and(|deadline| deadline <= self.now) {
                ids_due_for_retry.push(*id);
            }
        }
        self.record_silent_attempts();
        self.client.handle_timeout(self.now);
        self.drain_outputs();
        for id in ids_due_for_retry {
            let is_completed_or_retried =
                self.pending_requests.get(&id).is_none_or(|pending| pending.retry_deadline.is_none());
            assert!(is_completed_or_retried, "request {id} stays at a silent node");
            self.marks.add(Mark::Silent, 1);
        }
        assert!(
            self.pending_requests.values().all(|pending| self.now < pending.deadline),
            "a request outlasts its deadline"
        );
    }

    /// Records the awaited attempts that have become silent. Their commands may have been applied.
    fn record_silent_attempts(&mut self) {
        for pending in self.pending_requests.values_mut() {
            if pending.silent_at.is_some_and(|at| at <= self.now)
                && let Some(attempt_number) = pending.awaited_attempt.take()
            {
                pending.silent_attempts.push(attempt_number);
                pending.may_be_applied = true;
                pending.backoff_started_at = Some(self.now);
                pending.retry_deadline = Some(self.now + BACKOFF_MAX);
            }
        }
    }

    /// Returns how long the first attempt of a request may be silent, or `None` if it waits until its deadline.
    fn silence_timeout_of(&self, request: &Request) -> Option<Duration> {
        let Request::Propose(proposal) = request else { return Some(SILENCE_TIMEOUT) };
        // `Once` is a command in a session. Its ticket has the session and the sequence number.
        if let Proposal::Once { ticket, .. } = proposal
            && ticket.number == RENEWAL_SEQUENCE_NUMBER
        {
            // A session that was never opened has no lifetime.
            let lifetime = *self.session_lifetimes.get(&ticket.session)?;
            return Some(SILENCE_TIMEOUT.min(lifetime / RENEWAL_SILENCE_DIVISOR));
        }
        // A command outside a session cannot be deduplicated, so it must not be sent twice.
        if matches!(proposal, Proposal::Command(_)) { None } else { Some(SILENCE_TIMEOUT) }
    }

    fn handle(&mut self, input: ClientInput) {
        self.client.handle(self.now, input);
        self.drain_outputs();
    }

    fn drain_outputs(&mut self) {
        while let Some(output) = self.client.poll() {
            if self.verbose {
                println!("{:?} {output:?}", self.now);
            }
            match output {
                ClientOutput::Send { id, attempt, to, request } => self.on_send(id, attempt, to, &request),
                ClientOutput::Done { id, result } => self.on_done(id, &result),
            }
        }
    }

    fn on_send(&mut self, id: u64, attempt: u64, to: PeerName, request: &Request) {
        let silence_timeout = self.silence_timeout_of(request);
        let pending = self.pending_requests.get_mut(&id).expect("only a pending request is sent");
        // The timeout doubles with each silent attempt.
        let timeout_factor = 1 << pending.silent_attempts.len();
        pending.silent_at = silence_timeout.map(|timeout| self.now + timeout * timeout_factor);
        assert_eq!(pending.awaited_attempt, None, "request {id} has two attempts in flight");
        pending.awaited_attempt = Some(attempt);
        assert!(
            !matches!(pending.last_reply, Some(Reply::Done { .. })),
            "request {id} has already succeeded"
        );
        pending.last_destination = Some(to);
        pending.retry_deadline = None;
        assert_ne!(pending.backoff_started_at, Some(self.now), "request {id} was repeated without a pause");
        if pending.kind == RequestKind::Command {
            assert!(!pending.may_be_applied, "command {id} may be applied twice");
        }
        if pending.kind == RequestKind::SessionCommand
            && let Request::Propose(Proposal::Once { ticket, command }) = request
        {
            assert!(command.len() < OVERSIZED_COMMAND_BYTES, "command {id} is too large to be sent");
            // A retry must use the same sequence number, and no other command may use it.
            let previous_request_id =
                self.request_ids_by_sequence.insert((ticket.session, ticket.number), id);
            match previous_request_id {
                Some(previous_request_id) => {
                    assert_eq!(previous_request_id, id, "two commands share {ticket:?}")
                }
                None => assert!(!pending.may_be_applied, "command {id} may be applied under two numbers"),
            }
            self.marks.add_if(Mark::Retried, pending.may_be_applied);
        }
        self.attempts_in_flight.push(Attempt { request_id: id, number: attempt, kind: pending.kind });
    }

    fn on_done(&mut self, id: u64, result: &Result<Reply, ClientError>) {
        let pending = self.pending_requests.remove(&id).expect("only a pending request completes");
        let is_command = matches!(pending.kind, RequestKind::Command | RequestKind::SessionCommand);
        // An attempt that is still in flight may be applied too.
        let may_be_applied = pending.may_be_applied || pending.awaited_attempt.is_some();
        match result {
            Ok(reply) => {
                assert_eq!(Some(reply), pending.last_reply.as_ref(), "request {id} ends with another reply");
                assert!(!matches!(reply, Reply::Rejected(_) | Reply::Unknown), "{reply:?} is no success");
                self.marks.add_if(Mark::Applied, is_command && *reply != Reply::Expired);
            }
            Err(ClientError::SessionExpired) => self.marks.add(Mark::Expired, 1),
            Err(ClientError::Unknown(_)) => {
                assert!(
                    may_be_applied && pending.kind != RequestKind::Query,
                    "request {id} has certainly had no effect"
                );
            }
            Err(ClientError::AnswerTooLarge { .. }) => {
                assert!(pending.kind == RequestKind::Query, "request {id} is no query")
            }
            Err(error) => {
                assert!(!is_command || !may_be_applied, "command {id} may be applied despite {error:?}")
            }
        }
    }
}

fn address(node: u64) -> PeerName {
    format!("node{node}:9093").parse().expect("the address is valid")
}
