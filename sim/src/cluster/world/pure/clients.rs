//! The clients of the application in the pure world: a [`Worker`] each, on the sans-IO client of the library.
//!
//! [`ClientMachine`] decides where a request goes, and when it is sent again. Some clients pause for a while.

use rivven_cluster::client::{ClientInput, ClientMachine, ClientOutput, Failure, Nodes};
use rivven_cluster::id::PeerName;
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{Reply, Request};
use rivven_cluster::session::Proposal;
use rivven_cluster::time::Instant;

use super::client_state::{Client, NEVER, SentCommand, Worker};
use super::event::{Attempt, Event, FIRST_PROGRAM_CLIENT};
use super::requests::IDLE_TIMEOUT;
use super::{World, client_stream_key, index_of};
use crate::cluster::app::Application;
use crate::cluster::checkers::Attempts;
use crate::cluster::scenario::conditions::Trial;
use crate::cluster::world::names::{Address, Names};
use crate::kit::runtime::MILLISECOND;
use crate::kit::runtime::choice::Draw;
use crate::reachable;

/// A request number that no client uses, so that the client ignores the reply.
const ABANDONED_REQUEST_NUMBER: u64 = 0;

impl<A: Application> World<A> {
    pub(super) fn add_client(&mut self, client_number: u64) {
        let node_count = self.scenario.shape.nodes;
        let name_of = |node| Names::default().address_advertised_by(node).to_peer_name();
        // Each client lists the nodes, which are numbered from 1, in another rotation.
        let node_order = (0..node_count).map(|position| (client_number + position) % node_count + 1);
        let mut nodes = Nodes::new(node_order.map(name_of).collect());
        // Every third client runs in the process of the first node on its list.
        let local_node = client_number.is_multiple_of(3).then_some(client_number % node_count + 1);
        if let Some(local_node) = local_node {
            // The client's own node is the node in its process.
            nodes.set_own(name_of(local_node));
        }
        let machine = ClientMachine::new(nodes, self.seed.child("client", client_number));
        let worker = Worker::new(
            client_number,
            self.seed.stream("workload", client_number),
            self.scenario.shape.session_lifetime(),
        );
        // The clients start a millisecond apart.
        let wakes_at = client_number * MILLISECOND;
        let attempt_checker = Attempts::new(local_node.map(name_of));
        self.clients.push(Client {
            number: client_number,
            machine,
            worker,
            attempt_checker,
            last_command: None,
            // The client is not paused.
            paused_until: 0,
            wakes_at,
            local_node,
        });
        self.queue.push(wakes_at, Event::ClientTimer { client: client_number });
    }

    /// Replaces the random streams of the clients.
    pub(super) fn reseed_clients(&mut self) {
        for client in &mut self.clients {
            client.worker.rng = self.seed.stream("workload", client.number);
        }
    }

    /// Wakes all clients, so that they notice that the workload has ended.
    pub(super) fn wake_clients(&mut self) {
        for client in &self.clients {
            self.queue.push(self.now, Event::ClientTimer { client: client.number });
        }
    }

    /// Returns the present time on the clock of the clients, which is the world's time.
    pub(super) fn client_time(&self) -> Instant {
        Instant::from_nanos(self.now)
    }

    /// Handles the timers of a client.
    pub(super) fn on_client_timer(&mut self, client_number: u64) {
        let now = self.client_time();
        let client = &mut self.clients[index_of(client_number)];
        if client.paused_until > self.now {
            self.queue.push(client.paused_until, Event::ClientTimer { client: client_number });
            return;
        }
        // The scheduled timer has fired, unless this is an extra wake-up before it.
        if client.wakes_at <= self.now {
            client.wakes_at = NEVER;
        }
        client.machine.handle_timeout(now);
        self.drive_client(index_of(client_number));
    }

    /// Handles the outcome of an attempt.
    pub(super) fn on_client_outcome(&mut self, attempt: Attempt, outcome: Result<Reply, Failure>) {
        let now = self.client_time();
        let Attempt { client: client_number, request_number, attempt_number, .. } = attempt;
        // The clients of programs, which use the library's async API, are not in `clients` and never pause.
        if let Some(client) = self.clients.get(index_of(client_number))
            && client.paused_until > self.now
        {
            self.queue.push(client.paused_until, Event::ClientOutcome { attempt, outcome });
            return;
        }
        // Add the outcome to the HTML timeline.
        self.trace.update_timeline(|picture| {
            picture.add_client_result(self.now, attempt.timeline_lane(), attempt.timeline_id(), &outcome)
        });
        if client_number >= FIRST_PROGRAM_CLIENT {
            self.on_program_outcome(attempt, outcome);
            return;
        }
        let is_retry = attempt_number > 1;
        if is_retry && matches!(outcome, Ok(Reply::Done { .. })) {
            reachable!(self.coverage, Retried);
        }
        let client = &mut self.clients[index_of(client_number)];
        client.attempt_checker.on_response(now, (request_number, attempt_number), &outcome);
        client
            .machine
            .handle(now, ClientInput::Answered { id: request_number, attempt: attempt_number, outcome });
        self.drive_client(index_of(client_number));
    }

    /// Runs the worker of a client, handles the outputs of its [`ClientMachine`], and schedules its next timer.
    fn drive_client(&mut self, client_index: usize) {
        let mut worker_wakes_at = self.maybe_pause_and_run_worker(client_index);
        while let Some(output) = self.clients[client_index].machine.poll() {
            match output {
                ClientOutput::Send { id: request_number, attempt: attempt_number, to, request } => {
                    self.send_attempt(client_index, request_number, attempt_number, &to, request);
                }
                ClientOutput::Done { id: request_number, result } => {
                    let now = self.client_time();
                    let client = &mut self.clients[client_index];
                    let verdict = client.attempt_checker.on_request_done(now, &result, &client.machine);
                    self.checkers.record_verdict(verdict);
                    if let Some(SentCommand { attempt, request }) = client.last_command.take()
                        && result.is_ok()
                    {
                        self.maybe_duplicate_later(attempt, request);
                    }
                    self.on_worker_request_done(client_index, request_number, result);
                    worker_wakes_at = self.maybe_pause_and_run_worker(client_index);
                }
            }
        }
        let client = &mut self.clients[client_index];
        let machine_wakes_at = client.machine.deadline().map_or(NEVER, Instant::as_nanos);
        // The next timer is at least a nanosecond away, so that time advances.
        let wakes_at = worker_wakes_at.min(machine_wakes_at).max(self.now + 1);
        if wakes_at < client.wakes_at {
            client.wakes_at = wakes_at;
            self.queue.push(wakes_at, Event::ClientTimer { client: client.number });
        }
    }

    /// Checks an attempt of a client, and sends it to the node with the name `to`.
    fn send_attempt(
        &mut self,
        client_index: usize,
        request_number: u64,
        attempt_number: u64,
        to: &PeerName,
        request: Request,
    ) {
        let is_in_session = matches!(request, Request::Propose(Proposal::Once { .. }));
        let is_retry = attempt_number > 1;
        if is_retry && is_in_session {
            reachable!(self.coverage, SentAgain);
        }
        let now = self.client_time();
        let node = Address::of(to).host;
        let client = &mut self.clients[client_index];
        let verdict = client.attempt_checker.on_send(now, (request_number, attempt_number), to, &request);
        self.checkers.record_verdict(verdict);
        let attempt = Attempt::new(client.number, request_number, attempt_number, node);
        client.last_command = is_in_session.then(|| SentCommand { attempt, request: request.clone() });
        // If a fault keeps the node's process paused, a client in that process would be paused, too. So it counts as remote.
        let is_local = client.local_node == Some(node) && !self.stays_paused(node);
        let connect_deadline = self.now + IDLE_TIMEOUT;
        self.send_request(Attempt { is_local, ..attempt }, request, connect_deadline);
    }

    /// Sometimes lets a copy of a command that was executed arrive much later, as an abandoned attempt may.
    fn maybe_duplicate_later(&mut self, attempt: Attempt, request: Request) {
        let shape = &self.scenario.shape;
        let rng = self.choices.stream(Draw::Wait, client_stream_key(attempt.client));
        let faults_end_at = shape.faults_until * MILLISECOND;
        if self.now < faults_end_at && rng.chance(1, 6) {
            let node = if rng.chance(1, 2) { attempt.node } else { rng.between(1, shape.nodes + 1) };
            let duplicate = Attempt { request_number: ABANDONED_REQUEST_NUMBER, node, ..attempt };
            let arrives_at = self.now + rng.between(1, 2000) * MILLISECOND;
            self.queue.push(arrives_at, Event::Request { node, attempt: duplicate, request });
        }
    }

    /// Runs a worker, and sometimes pauses its client during the faults. Returns the time of its next timer.
    fn maybe_pause_and_run_worker(&mut self, client_index: usize) -> u64 {
        let now = self.now;
        let shape = &self.scenario.shape;
        let faults_end_at = shape.faults_until * MILLISECOND;
        // A run that tests a graceful procedure has no faults.
        let is_fault_phase = now < faults_end_at && shape.trial != Some(Trial::Graceful);
        let is_work_over = now >= shape.work_until * MILLISECOND;
        let client = &mut self.clients[client_index];
        if is_fault_phase && self.choices.stream(Draw::Wait, client_stream_key(client.number)).chance(1, 300)
        {
            let pause_millis =
                self.choices.stream(Draw::Wait, client_stream_key(client.number)).between(100, 2000);
            client.paused_until = now + pause_millis * MILLISECOND;
        }
        self.run_worker(client_index, is_fault_phase, is_work_over)
    }
}
