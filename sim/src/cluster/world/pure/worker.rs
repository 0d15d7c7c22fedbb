//! Workers of the pure world that send the calls of the application, one after the other.
//!
//! Every other worker sends its commands in a session. Some sessions expire while it waits for a leader, or between two
//! attempts of one command. Without a session, a command whose answer is lost has an unknown outcome.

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

/// Set in the ID of a request that opens or renews a session.
const OPENS_SESSION_BIT: u64 = 1;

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

    /// Returns the ID of the pending request: the number of its call in the upper bits, and [`OPENS_SESSION_BIT`] in
    /// the lowest.
    fn request_id(&self) -> u64 {
        let is_opening_session =
            self.pending_call.as_ref().is_some_and(|pending_call| pending_call.is_opening_session);
        let call_bits = self.ticket.operation << 1;
        if is_opening_session { call_bits | OPENS_SESSION_BIT } else { call_bits }
    }

    fn uses_sessions(&self) -> bool {
        self.ticket.client.is_multiple_of(2)
    }

    /// Checks whether the worker is one of those with short think times. Such a worker notices a deposed leader that
    /// still answers.
    fn has_short_think_time(&self) -> bool {
        self.ticket.client.is_multiple_of(3)
    }

    /// Returns the request that sends a command, or opens or renews a session for it.
    fn prepare_command_request(&mut self, may_reuse_session: bool, is_fault_phase: bool) -> ClientInput {
        let should_renew = is_fault_phase && self.rng.chance(1, 8);
        let uses_sessions = self.uses_sessions();
        let Some(PendingCall { call, is_opening_session, deadline, .. }) = &mut self.pending_call else {
            unreachable!("a command is under way")
        };
        let command = self.ticket.wrap(call.bytes());
        let times_out_at = *deadline;
        let session = if may_reuse_session { self.session } else { None };
        *is_opening_session = uses_sessions && (session.is_none() || should_renew);
        let id = self.request_id();
        match session {
            // An empty command only renews the session.
            Some(session) if should_renew => {
                ClientInput::Execute { id, session, command: Bytes::new(), until: times_out_at }
            }
            Some(session) => ClientInput::Execute { id, session, command, until: times_out_at },
            None if uses_sessions => {
                // Half of the workers with sessions use brief ones during the faults.
                let is_brief = is_fault_phase && self.ticket.client.is_multiple_of(4);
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
    /// Lets a worker send its next call, or cancel the present one. Returns the time of its next timer.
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
            client.attempt_checker.abandon(client_now);
            let may_be_executed =
                matches!(pending_call.call, Call::Command(_)) && !pending_call.is_opening_session;
            let outcome = if may_be_executed {
                Outcome::Unknown
            } else {
                Outcome::Failed { reason: "the program did not want to wait".to_owned() }
            };
            self.finish_call(client_index, outcome);
            return self.run_worker(client_index, is_fault_phase, is_work_over);
        }
        if let Some(idle_until_millis) = self.scenario.shape.idle_until(Traffic::Log, now / MILLISECOND) {
            worker.next_call_at = idle_until_millis * MILLISECOND;
        }
        if is_work_over {
            return NEVER;
        }
        if now < worker.next_call_at {
            return worker.next_call_at;
        }
        worker.ticket.operation += 1;
        // After the faults, each call must succeed. Before, some calls have a short timeout.
        let has_short_timeout = is_fault_phase && worker.rng.chance(1, 8);
        let usual_timeout_millis = if is_fault_phase {
            self.scenario.shape.patience
        } else {
            self.scenario.shape.timeout_after_faults()
        };
        let timeout_millis =
            if has_short_timeout { worker.rng.between(5, 200) } else { usual_timeout_millis };
        let call = self.app.call(&mut worker.memory, worker.ticket, &mut worker.rng);
        self.history.call(worker.ticket, call.clone(), now);
        let will_cancel = is_fault_phase && worker.rng.chance(1, 50);
        let cancels_at = if will_cancel { now + worker.rng.between(1, 300) * MILLISECOND } else { NEVER };
        let times_out_at = client_now + Duration::from_millis(timeout_millis);
        worker.pending_call = Some(PendingCall {
            call: call.clone(),
            is_opening_session: false,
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
                let session_expiry = session_state.and_then(|session_state| session_state.time().until());
                let outlasts_call =
                    session_expiry.is_some_and(|expiry| client_now + SESSION_TIME_LEFT_MIN < expiry);
                let may_reuse_session = outlasts_call || is_fault_phase;
                worker.prepare_command_request(may_reuse_session, is_fault_phase)
            }
        };
        client.machine.handle(client_now, input);
        cancels_at
    }

    /// Handles the end of a request of a worker.
    pub(super) fn on_call_done(
        &mut self,
        client_index: usize,
        request_id: u64,
        result: Result<Reply, ClientError>,
    ) {
        let at = self.client_time();
        let client = &mut self.clients[client_index];
        let worker = &mut client.worker;
        if worker.is_idle() || request_id != worker.request_id() {
            return;
        }
        let is_opening_session = request_id & OPENS_SESSION_BIT != 0;
        let outcome = match result {
            Ok(reply) if is_opening_session => {
                if let Reply::Opened { session } = reply {
                    worker.session = Some(session);
                }
                // The command follows at once in this session, without a further renewal.
                let may_reuse_session = true;
                let is_fault_phase = false;
                let input = worker.prepare_command_request(may_reuse_session, is_fault_phase);
                return client.machine.handle(at, input);
            }
            Ok(Reply::Done { at, answer }) => Outcome::Done { index: at.index, answer },
            Ok(Reply::Answer { applied, answer }) => Outcome::Done { index: applied, answer },
            Ok(other) => unreachable!("a call is not answered with {other:?}"),
            Err(error) => {
                let is_expired = error == ClientError::SessionExpired;
                if is_expired {
                    worker.session = None;
                }
                let is_outcome_unknown = is_expired || matches!(error, ClientError::Unknown(_));
                if !is_opening_session && is_outcome_unknown {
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
            self.app.told(&mut worker.memory, &call, answer);
        }
        let record =
            Record::Outcome { client: ticket.client, operation: ticket.operation, outcome: outcome.name() };
        self.trace.record(now, &record);
        // The think time before the next call. A reader has a quarter of it.
        let (millis_min, millis_max) = self.scenario.shape.think;
        let (millis_min, millis_max) = if worker.has_short_think_time() {
            (millis_min / 4, millis_max / 4 + 1)
        } else {
            (millis_min, millis_max)
        };
        let slowdown_factor = self.scenario.shape.pace_at(now / MILLISECOND);
        worker.next_call_at =
            now + slowdown_factor * worker.rng.between(millis_min * MILLISECOND, millis_max * MILLISECOND);
        if let Outcome::Done { .. } = outcome {
            let shape = &self.scenario.shape;
            let minority_phase = shape.faults_until * MILLISECOND..shape.quorum_until * MILLISECOND;
            if minority_phase.contains(&now) && !self.network_faults.active().is_empty() {
                reachable!(self.coverage, ServedByQuorum);
            }
        }
        self.history.end(ticket, now, outcome);
        if let Some(operation) = self.history.find(ticket) {
            self.checkers.on_call(operation.into());
        }
    }
}
