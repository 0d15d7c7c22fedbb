//! A client of the turmoil world: sends the calls that the application draws, with the production client.

use core::time::Duration;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use rivven_cluster::primitives::lock;
use rivven_cluster::quic::{Answered, Client, ClientError, ClientSession, Committed};
use rivven_cluster::rng::Seed;
use tokio::time::timeout;

use crate::cluster::app::history::{History, Outcome};
use crate::cluster::app::{Application, Call, Ticket};
use crate::cluster::scenario::conditions::Traffic;
use crate::cluster::workload::actor::{Actor, Phase, WorkloadEvent};
use crate::cluster::workload::default_app::DefaultApp;
use crate::cluster::world::hosts::clock::sim_nanos;
use crate::kit::trace::{Record, Trace};

/// A timeout that no run reaches, in milliseconds: about 50 days.
const NO_TIMEOUT_MILLIS: u64 = (1 << 32) - 1;

/// One client.
pub(super) struct Worker {
    pub(super) number: u64,
    pub(super) app: DefaultApp,
    /// The client during the faults, with a short timeout.
    pub(super) short_timeout_client: Client,
    /// The client after the faults, with a long timeout.
    pub(super) long_timeout_client: Client,
    pub(super) history: Arc<Mutex<History>>,
    pub(super) trace: Arc<Mutex<Trace>>,
    pub(super) actor: Actor,
}

impl Worker {
    /// Sends calls until the workload ends.
    pub(super) async fn run(self, seed: Seed) {
        let mut rng = seed.stream("workload", self.number);
        let mut app_memory = Default::default();
        let mut ticket = Ticket { client: self.number, operation: 0 };
        let mut session = None;
        let mut were_faults_over = false;
        let session_lifetime = self.actor.shape().session_lifetime();
        while !self.actor.is_work_over() {
            let are_faults_over = self.actor.phase() > Phase::Faults;
            if are_faults_over != were_faults_over {
                were_faults_over = are_faults_over;
                session = None;
            }
            let client = if are_faults_over { &self.long_timeout_client } else { &self.short_timeout_client };
            ticket.operation += 1;
            let call = self.app.call(&mut app_memory, ticket, &mut rng);
            lock(&self.history).call(ticket, call.clone(), sim_nanos());
            let injects_cancellation = self.actor.injects_fault_one_in(50);
            let timeout_millis = if injects_cancellation { rng.between(1, 300) } else { NO_TIMEOUT_MILLIS };
            let call_future = execute_call(client, ticket, &call, &mut session, session_lifetime);
            let outcome = match (timeout(Duration::from_millis(timeout_millis), call_future).await, &call) {
                (Ok(outcome), _) => outcome,
                (Err(_), Call::Query(_)) => Outcome::Failed { reason: "cancelled".to_owned() },
                (Err(_), Call::Command(_)) => Outcome::Unknown,
            };
            if let Outcome::Done { answer, .. } = &outcome {
                self.app.told(&mut app_memory, &call, answer);
            }
            self.finish_call(ticket, outcome);
            let (think_millis_start, think_millis_end) = self.actor.shape().think;
            let think_time_factor = self.actor.shape().pace_at(self.actor.millis_elapsed());
            tokio::time::sleep(Duration::from_millis(
                think_time_factor * rng.between(think_millis_start, think_millis_end),
            ))
            .await;
            self.actor.wait_while_idle(Traffic::Log).await;
        }
    }

    fn finish_call(&self, ticket: Ticket, outcome: Outcome) {
        let record =
            Record::Outcome { client: ticket.client, operation: ticket.operation, outcome: outcome.name() };
        lock(&self.trace).record(sim_nanos(), &record);
        let mut history = lock(&self.history);
        history.end(ticket, sim_nanos(), outcome);
        if let Some(operation) = history.find(ticket) {
            self.actor.report(WorkloadEvent::Called(operation.into()));
        }
    }
}

/// Executes a call. Every other client sends its commands in a session.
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
        Call::Command(command) => ticket.wrap(command),
    };
    let proposal_result = if ticket.client.is_multiple_of(2) {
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

/// Proposes a command in a session, which it opens if necessary, so that the command is executed at most once.
async fn propose_in_session(
    client: &Client,
    command: Bytes,
    session: &mut Option<ClientSession>,
    session_lifetime: Duration,
) -> Result<Committed, ClientError> {
    let open_session = match session.take() {
        Some(open_session) => open_session,
        // If the session was opened but the answer was lost, the command was still not executed.
        None => match client.open_session(session_lifetime).await {
            Err(ClientError::Unknown(reason)) => return Err(ClientError::Unavailable(reason)),
            result => result?,
        },
    };
    let proposal_result = open_session.propose(command).await;
    if proposal_result != Err(ClientError::SessionExpired) {
        *session = Some(open_session);
    }
    proposal_result
}
