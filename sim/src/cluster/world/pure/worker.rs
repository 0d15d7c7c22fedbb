//! Workers of the pure world that send the calls of the application, one after the other.
//!
//! Half of the workers send their commands in a session. Some sessions expire while a worker waits for a leader, or between two
//! attempts of one command. Without a session, a command whose answer is lost has an unknown outcome.
//!
//! A *call* is a command or a query. Its [`Ticket`] consists of the number of the client and the number of the call
//! (`operation`). Times of type `u64` are in nanoseconds, except in the *shape* (the parameters of the run), where they are in
//! milliseconds. `client_now` is the time as the client library sees it.

use core::ops::Range;
use core::time::Duration;

use bytes::Bytes;
use rivven_cluster::client::{ClientError, ClientInput};
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{Reply, Request};
use rivven_cluster::rng::Stream;
use rivven_cluster::session::Proposal;

use super::World;
use super::client_state::{NEVER, PendingCall, Worker};
use crate::cluster::app::history::Outcome;
use crate::cluster::app::{Application, Call, Ticket};
use crate::cluster::scenario::conditions::Traffic;
use crate::kit::runtime::MILLISECOND;
use crate::kit::trace::Record;
use crate::reachable;

/// Lifetime of the sessions that some workers open during the faults.
const BRIEF_SESSION_LIFETIME: Duration = Duration::from_secs(1);

/// Time for which a session must still last, so that a worker uses it for a command after the faults.
const SESSION_TIME_LEFT_MIN: Duration = Duration::from_secs(3);

// During the faults, one in this many calls renews its session first, has a short timeout, or is cancelled.
const RENEWAL_ONE_IN: u64 = 8;
const SHORT_TIMEOUT_ONE_IN: u64 = 8;
const CANCEL_ONE_IN: u64 = 50;

const SHORT_TIMEOUT_MILLIS: Range<u64> = 5..200;
/// Range of the time from the start of a call until it is cancelled.
const CANCEL_DELAY_MILLIS: Range<u64> = 1..300;

/// Divides the think time of the workers that pause only briefly between their calls.
const SHORT_THINK_TIME_DIVISOR: u64 = 4;

/// Set in the ID of a request that opens or renews a session.
const SESSION_REQUEST_BIT: u64 = 1;

impl<M: Default> Worker<M> {
    pub(super) fn new(client_number: u64, rng: Stream, session_lifetime: Duration) -> Worker<M> {
        let ticket = Ticket { client: client_number, operation: 0 };
        let memory = M::default();
        Worker { ticket, memory, rng, pending_call: None, session: None, next_call_at: 0, session_lifetime }
    }
}

impl<M> Worker<M> {
    pub(super) fn is_idle(&self) -> bool {
        self.pending_call.is_none()
    }

    /// Returns the ID of the pending request: the number of its call in the upper bits, and [`SESSION_REQUEST_BIT`] in
    /// the lowest.
    fn request_id(&self) -> u64 {
        let has_session_request =
            self.pending_call.as_ref().is_some_and(|pending_call| pending_call.has_session_request);
        let call_bits = self.ticket.operation << 1;
        if has_session_request { call_bits | SESSION_REQUEST_BIT } else { call_bits }
    }

    fn uses_sessions(&self) -> bool {
        self.ticket.client.is_multiple_of(2)
    }

    /// Checks whether the sessions that the worker opens during the faults are brief. That holds for half of the
    /// workers that use sessions.
    fn uses_brief_sessions(&self) -> bool {
        self.ticket.client.is_multiple_of(4)
    }

    /// Checks whether the worker pauses only briefly between its calls. Such a worker notices a deposed leader that
    /// still answers.
    fn has_short_think_time(&self) -> bool {
        self.ticket.client.is_multiple_of(3)
    }

    /// Returns the request that sends the pending command, or that first opens or renews a session for it. Records in
    /// the pending call which of the two it is.
    fn prepare_command_request(&mut self, may_reuse_session: bool, is_fault_phase: bool) -> ClientInput {
        let should_renew = is_fault_phase && self.rng.chance(1, RENEWAL_ONE_IN);
        let uses_sessions = self.uses_sessions();
        let Some(PendingCall { call, has_session_request, deadline, .. }) = &mut self.pending_call else {
            unreachable!("a command is under way")
        };
        // The ticket goes in front of the command, so that the checkers can match its execution to the call.
        let command = self.ticket.wrap(call.bytes());
        let times_out_at = *deadline;
        let session = if may_reuse_session { self.session } else { None };
        *has_session_request = uses_sessions && (session.is_none() || should_renew);
        let id = self.request_id();
        match session {
            // An empty command only renews the session.
            Some(session) if should_renew => {
                ClientInput::Execute { id, session, command: Bytes::new(), until: times_out_at }
            }
            Some(session) => ClientInput::Execute { id, session, command, until: times_out_at },
            None if uses_sessions => {
                let is_brief = is_fault_phase && self.uses_brief_sessions();
                let lifetime = if is_brief { BRIEF_SESSION_LIFETIME } else { self.session_lifetime };
                ClientInput::Ask {
                    id,
                    request: Request::Propose(Proposal::Open { lifetime }),
                    until: times_out_at,
                }
            }
            None => ClientInput::Ask {
                id,
                request: Request::Propose(Proposal::Command(command)),
                until: times_out_at,
            },
        }
    }
}

impl<A: Application> World<A> {
    /// Lets a worker send its next call, or cancel the pending one. Returns the time of its next timer, or [`NEVER`].
    ///
    /// `is_fault_phase` says whether the run is in its phase of faults, in which workers also misbehave.
    pub(super) fn run_worker(
        &mut self,
        client_index: usize,
        is_fault_phase: bool,
        is_work_over: bool,
    ) -> u64 {
        let now = self.now;
        let client_now = self.client_time();
        let client = &mut self.clients[client_index];
        let worker = &mut client.worker;
        if let Some(pending_call) = &worker.pending_call {
            if now < pending_call.cancels_at {
                return pending_call.cancels_at;
            }
            client.machine.handle(client_now, ClientInput::Cancel { id: worker.request_id() });
            client.attempt_checker.abandon_last_attempt(client_now);
            let may_be_executed =
                matches!(pending_call.call, Call::Command(_)) && !pending_call.has_session_request;
            let outcome = if may_be_executed {
                Outcome::Unknown
            } else {
                Outcome::Failed { reason: "the program did not want to wait".to_owned() }
            };
            self.finish_call(client_index, outcome);
            return self.run_worker(client_index, is_fault_phase, is_work_over);
        }
        // The scenario may plan a pause of all calls that go through the Raft log.
        if let Some(idle_until_millis) = self.scenario.shape.idle_until(Traffic::Log, now / MILLISECOND) {
            worker.next_call_at = idle_until_millis * MILLISECOND;
        }
        if is_work_over {
            return NEVER;
        }
        if now < worker.next_call_at {
            return worker.next_call_at;
        }
        self.start_call(client_index, is_fault_phase)
    }

    /// Draws the next call of a worker and sends it. Returns the time at which the worker will cancel it, or [`NEVER`].
    fn start_call(&mut self, client_index: usize, is_fault_phase: bool) -> u64 {
        let now = self.now;
        let client_now = self.client_time();
        let shape = &self.scenario.shape;
        let client = &mut self.clients[client_index];
        let worker = &mut client.worker;
        worker.ticket.operation += 1;
        let timeout_millis = if !is_fault_phase {
            // After the faults, each call must succeed.
            shape.timeout_after_faults_ms()
        } else if worker.rng.chance(1, SHORT_TIMEOUT_ONE_IN) {
            worker.rng.between(SHORT_TIMEOUT_MILLIS.start, SHORT_TIMEOUT_MILLIS.end)
        } else {
            // The usual timeout of a call.
            shape.patience
        };
        // The application draws the call. `memory` is what it remembers of this worker's earlier calls.
        let call = self.app.call(&mut worker.memory, worker.ticket, &mut worker.rng);
        self.history.record_call(worker.ticket, call.clone(), now);
        let cancels_at = if is_fault_phase && worker.rng.chance(1, CANCEL_ONE_IN) {
            now + worker.rng.between(CANCEL_DELAY_MILLIS.start, CANCEL_DELAY_MILLIS.end) * MILLISECOND
        } else {
            NEVER
        };
        let times_out_at = client_now + Duration::from_millis(timeout_millis);
        worker.pending_call = Some(PendingCall {
            call: call.clone(),
            has_session_request: false,
            deadline: times_out_at,
            cancels_at,
        });
        let input = match call {
            Call::Query(query) => ClientInput::Ask {
                id: worker.request_id(),
                request: Request::Query { query },
                until: times_out_at,
            },
            Call::Command(_) => {
                // After the faults, the worker does not use a session that may end while it waits.
                let session_state = worker.session.and_then(|session| client.machine.session(session));
                let alive_until = session_state.and_then(|session_state| session_state.time().until());
                let has_enough_time_left =
                    alive_until.is_some_and(|alive_until| client_now + SESSION_TIME_LEFT_MIN < alive_until);
                let may_reuse_session = has_enough_time_left || is_fault_phase;
                worker.prepare_command_request(may_reuse_session, is_fault_phase)
            }
        };
        client.machine.handle(client_now, input);
        cancels_at
    }

    /// Handles the end of a request of a worker.
    pub(super) fn on_worker_request_done(
        &mut self,
        client_index: usize,
        request_id: u64,
        result: Result<Reply, ClientError>,
    ) {
        let client_now = self.client_time();
        let client = &mut self.clients[client_index];
        let worker = &mut client.worker;
        let is_stale = worker.is_idle() || request_id != worker.request_id();
        if is_stale {
            return;
        }
        let has_session_request = request_id & SESSION_REQUEST_BIT != 0;
        let outcome = match result {
            Ok(reply) if has_session_request => {
                if let Reply::Opened { session } = reply {
                    worker.session = Some(session);
                }
                // The command follows at once in this session. Passing `false` for the fault phase rules out another renewal.
                let may_reuse_session = true;
                let is_fault_phase = false;
                let input = worker.prepare_command_request(may_reuse_session, is_fault_phase);
                return client.machine.handle(client_now, input);
            }
            Ok(Reply::Done { at: position, answer }) => Outcome::Done { index: position.index, answer },
            Ok(Reply::Answer { applied, answer }) => Outcome::Done { index: applied, answer },
            Ok(other) => unreachable!("a call is not answered with {other:?}"),
            Err(error) => {
                let is_expired = error == ClientError::SessionExpired;
                if is_expired {
                    worker.session = None;
                }
                let is_outcome_unknown = is_expired || matches!(error, ClientError::Unknown(_));
                if !has_session_request && is_outcome_unknown {
                    Outcome::Unknown
                } else {
                    Outcome::Failed { reason: error.to_string() }
                }
            }
        };
        self.finish_call(client_index, outcome);
    }

    /// Records the outcome of a call, which may be unknown, and schedules the next one.
    fn finish_call(&mut self, client_index: usize, outcome: Outcome) {
        let now = self.now;
        let worker = &mut self.clients[client_index].worker;
        let Some(PendingCall { call, .. }) = worker.pending_call.take() else { return };
        let ticket = worker.ticket;
        if let Outcome::Done { answer, .. } = &outcome {
            // Pass the answer to the application, which may base later calls on it.
            self.app.told(&mut worker.memory, &call, answer);
        }
        let record =
            Record::Outcome { client: ticket.client, operation: ticket.operation, outcome: outcome.name() };
        self.trace.record(now, &record);
        let (mut think_millis_min, mut think_millis_max) = self.scenario.shape.think;
        if worker.has_short_think_time() {
            think_millis_min /= SHORT_THINK_TIME_DIVISOR;
            // Adding 1 keeps the half-open range from becoming empty.
            think_millis_max = think_millis_max / SHORT_THINK_TIME_DIVISOR + 1;
        }
        let slowdown_factor = self.scenario.shape.think_time_factor_at(now / MILLISECOND);
        let think_time = worker.rng.between(think_millis_min * MILLISECOND, think_millis_max * MILLISECOND);
        worker.next_call_at = now + slowdown_factor * think_time;
        if let Outcome::Done { .. } = outcome {
            let shape = &self.scenario.shape;
            // In this phase, only a minority of the nodes has faults, so a quorum must serve.
            let faulty_minority_phase = shape.faults_until * MILLISECOND..shape.quorum_until * MILLISECOND;
            if faulty_minority_phase.contains(&now) && !self.network_faults.active().is_empty() {
                reachable!(self.coverage, ServedByQuorum);
            }
        }
        self.history.record_outcome(ticket, now, outcome);
        if let Some(operation) = self.history.find(ticket) {
            self.checkers.on_call(operation.into());
        }
    }
}
