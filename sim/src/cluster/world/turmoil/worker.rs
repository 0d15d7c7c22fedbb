//! A worker of the turmoil world: sends the commands and queries that the application generates, through a [`Client`].

use core::ops::Range;
use core::time::Duration;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use rivven_cluster::primitives::lock;
use rivven_cluster::quic::{Answered, Client, ClientError, ClientSession, Committed};
use rivven_cluster::rng::{Seed, Stream};
use tokio::time::timeout;

use crate::cluster::app::history::{History, Outcome};
use crate::cluster::app::{Application, Call, Ticket};
use crate::cluster::scenario::conditions::Traffic;
use crate::cluster::workload::actor::{Actor, Phase, WorkloadEvent};
use crate::cluster::workload::default_app::DefaultApp;
use crate::cluster::world::hosts::clock::sim_nanos;
use crate::kit::trace::{Record, Trace};

/// While faults are injected, one call in this many is cancelled if it takes long enough.
const CANCEL_ONE_IN: u64 = 50;
/// Time after which such a call is cancelled.
const CANCEL_AFTER_MILLIS: Range<u64> = 1..300;
/// Timeout of all other calls: about 50 days, which no run reaches.
const UNREACHED_TIMEOUT_MILLIS: u64 = (1 << 32) - 1;

/// A simulated user of the cluster, with one call in flight at a time.
pub(super) struct Worker {
    /// Identifies the worker in the history and the trace, where it is called a client.
    pub(super) number: u64,
    pub(super) app: DefaultApp,
    /// The client that is used while faults are injected.
    pub(super) short_timeout_client: Client,
    /// The client that is used after the faults.
    pub(super) long_timeout_client: Client,
    pub(super) history: Arc<Mutex<History>>,
    pub(super) trace: Arc<Mutex<Trace>>,
    /// Access to the phase and the parameters (the *shape*) of the run, and to its checkers.
    pub(super) actor: Actor,
}

impl Worker {
    /// Sends calls until the workload ends.
    pub(super) async fn run(self, seed: Seed) {
        let mut rng = seed.stream("workload", self.number);
        // What the application remembers between the calls of this worker.
        let mut app_memory = Default::default();
        // The ID of the latest call. Operations are numbered from 1.
        let mut ticket = Ticket { client: self.number, operation: 0 };
        let mut session = None;
        let mut were_faults_over = false;
        let session_lifetime = self.actor.shape().session_lifetime();
        while !self.actor.is_work_over() {
            let are_faults_over = self.actor.phase() > Phase::Faults;
            let switches_client = are_faults_over != were_faults_over;
            if switches_client {
                were_faults_over = are_faults_over;
                // The session belongs to the previous client.
                session = None;
            }
            let client = if are_faults_over { &self.long_timeout_client } else { &self.short_timeout_client };
            ticket.operation += 1;
            let call = self.app.call(&mut app_memory, ticket, &mut rng);
            lock(&self.history).record_call(ticket, call.clone(), sim_nanos());
            let is_cancelled_if_slow = self.actor.injects_fault_one_in(CANCEL_ONE_IN);
            let timeout_millis = if is_cancelled_if_slow {
                rng.between(CANCEL_AFTER_MILLIS.start, CANCEL_AFTER_MILLIS.end)
            } else {
                UNREACHED_TIMEOUT_MILLIS
            };
            let call_future = execute_call(client, ticket, &call, &mut session, session_lifetime);
            let outcome = match timeout(Duration::from_millis(timeout_millis), call_future).await {
                Ok(outcome) => outcome,
                Err(_elapsed) => outcome_of_cancelled(&call),
            };
            if let Outcome::Done { answer, .. } = &outcome {
                // `told` passes the answer to the application, which may base its next calls on it.
                self.app.told(&mut app_memory, &call, answer);
            }
            self.record_outcome(ticket, outcome);
            tokio::time::sleep(self.draw_think_time(&mut rng)).await;
            // Some scenarios have a period in which nothing goes through the Raft log.
            self.actor.wait_while_idle(Traffic::Log).await;
        }
    }

    /// Draws the pause before the next call.
    fn draw_think_time(&self, rng: &mut Stream) -> Duration {
        let (think_millis_min, think_millis_end) = self.actor.shape().think;
        let slowdown_factor = self.actor.shape().think_time_factor_at(self.actor.now_ms());
        Duration::from_millis(slowdown_factor * rng.between(think_millis_min, think_millis_end))
    }

    /// Adds the outcome of a call to the trace and the history, and reports the completed call to the checkers.
    fn record_outcome(&self, ticket: Ticket, outcome: Outcome) {
        let record =
            Record::Outcome { client: ticket.client, operation: ticket.operation, outcome: outcome.name() };
        lock(&self.trace).record(sim_nanos(), &record);
        let mut history = lock(&self.history);
        history.record_outcome(ticket, sim_nanos(), outcome);
        if let Some(operation) = history.find(ticket) {
            self.actor.report(WorkloadEvent::CallEnded(operation.into()));
        }
    }
}

/// A cancelled command may still be committed, but a cancelled query has no effect.
fn outcome_of_cancelled(call: &Call) -> Outcome {
    match call {
        Call::Query(_) => Outcome::Failed { reason: "cancelled".to_owned() },
        Call::Command(_) => Outcome::Unknown,
    }
}

/// Executes a call. Workers with an even number send their commands in a session.
async fn execute_call(
    client: &Client,
    ticket: Ticket,
    call: &Call,
    session: &mut Option<ClientSession>,
    session_lifetime: Duration,
) -> Outcome {
    let command = match call {
        Call::Query(query) => {
            return match client.query(query.clone()).await {
                Ok(Answered { applied, answer }) => Outcome::Done { index: applied, answer },
                Err(error) => Outcome::Failed { reason: error.to_string() },
            };
        }
        // The ticket becomes a prefix, by which the checkers find the command in the log.
        Call::Command(command) => ticket.wrap(command),
    };
    let uses_session = ticket.client.is_multiple_of(2);
    let proposal_result = if uses_session {
        propose_in_session(client, command, session, session_lifetime).await
    } else {
        client.propose(command).await
    };
    match proposal_result {
        Ok(Committed { at, answer }) => Outcome::Done { index: at.index, answer },
        Err(ClientError::Unknown(_) | ClientError::SessionExpired) => Outcome::Unknown,
        Err(error) => Outcome::Failed { reason: error.to_string() },
    }
}

/// Proposes a command in a session, so that it is executed at most once. Opens a session if there is none.
///
/// The session is put back unless it has expired or the call is cancelled.
async fn propose_in_session(
    client: &Client,
    command: Bytes,
    session: &mut Option<ClientSession>,
    session_lifetime: Duration,
) -> Result<Committed, ClientError> {
    let current_session = match session.take() {
        Some(current_session) => current_session,
        None => match client.open_session(session_lifetime).await {
            Ok(new_session) => new_session,
            // It is unknown whether the session was opened, but the command was certainly not executed.
            Err(ClientError::Unknown(reason)) => return Err(ClientError::Unavailable(reason)),
            Err(error) => return Err(error),
        },
    };
    let proposal_result = current_session.propose(command).await;
    if proposal_result != Err(ClientError::SessionExpired) {
        *session = Some(current_session);
    }
    proposal_result
}
