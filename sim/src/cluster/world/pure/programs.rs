//! Runs the client [programs](crate::cluster::workload) in the pure (sans-IO) world. They use the production async client, on
//! a runtime whose clock is paused.
//!
//! ```text
//!   Event::RunPrograms ─► set the clock ─► pass the replies on ─► run all tasks until they wait ─► requests, events
//! ```
//!
//! The runtime has one thread and no I/O, so its tasks run in a fixed order. It is polled in the millisecond after a reply
//! has arrived, and every few milliseconds for its timers.

use std::sync::{Arc, Mutex};

use rivven_cluster::node::Request;
use rivven_cluster::primitives::{lock, saturating_u64};
use rivven_cluster::session::Proposal;
use rivven_cluster::sorted_map::SortedMap;
use tokio::runtime::Builder;
use tokio::time::Instant;

use super::World;
use super::event::{Attempt, Event};
use super::program_runtime::{ArrivedOutcome, Outbox, OutboxState, Outcome, RunningPrograms, UnsentRequest};
use crate::cluster::app::Application;
use crate::cluster::app::names::PROGRAMS_CLIENT_NAME;
use crate::cluster::checkers::Rule;
use crate::cluster::workload::actor::{WorkloadEnvironment, WorkloadEvent};
use crate::cluster::workload::programs::Programs;
use crate::kit::runtime::MILLISECOND;

/// Longest time between two polls of the programs.
const POLL_INTERVAL_MILLIS: u64 = 5;

impl<A: Application> World<A> {
    /// Starts the programs of the scenario, if it has any.
    pub(super) fn start_programs(&mut self) {
        // At the start, the ID of each node is the number of its host.
        let node_ids = (1..=self.scenario.shape.nodes).collect();
        let outbox_state = OutboxState { node_ids, ..OutboxState::default() };
        let outbox = Outbox { state: Arc::new(Mutex::new(outbox_state)) };
        let environment: Arc<dyn WorkloadEnvironment> = Arc::new(outbox.clone());
        let programs = Programs::select(&self.scenario, &self.app, &self.workload, &environment);
        if programs.is_empty() {
            return;
        }
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime without threads and I/O needs nothing from the system");
        let started_at = runtime.block_on(async { Instant::now() });
        let task = runtime.spawn(programs.run());
        let first_poll_millis = 1;
        self.programs = Some(RunningPrograms {
            runtime,
            started_at,
            task,
            outbox,
            reply_senders: SortedMap::new(),
            arrived_outcomes: Vec::new(),
            awaited_tickets: SortedMap::new(),
            next_poll_millis: first_poll_millis,
        });
        self.queue.push(first_poll_millis * MILLISECOND, Event::RunPrograms);
    }

    /// Passes the outcome of a request to its program, at a poll in the next millisecond.
    pub(super) fn on_program_outcome(&mut self, attempt: Attempt, outcome: Outcome) {
        let Some(programs) = &mut self.programs else { return };
        programs.arrived_outcomes.push(ArrivedOutcome { request_number: attempt.request_number, outcome });
        let earliest_poll_millis = self.now / MILLISECOND + 1;
        if earliest_poll_millis < programs.next_poll_millis {
            programs.next_poll_millis = earliest_poll_millis;
            self.queue.push(earliest_poll_millis * MILLISECOND, Event::RunPrograms);
        }
    }

    /// Polls the programs, handles the events that they report, and sends their requests.
    pub(super) fn run_programs(&mut self) {
        let now_millis = self.now / MILLISECOND;
        // The event is stale if its poll was moved to another time. Otherwise the programs are moved out of `self`
        // during the poll, and put back unless all have ended.
        let is_poll_due = |programs: &mut RunningPrograms| programs.next_poll_millis == now_millis;
        let Some(mut programs) = self.programs.take_if(is_poll_due) else { return };
        let phase = self.phases.phase_at(&self.scenario.shape, now_millis);
        // The programs can read the time, the log indexes that the checkers know, and the phase of the run.
        self.workload.publish(self.now, &self.checkers, phase);
        let have_all_ended = programs.poll_until(now_millis);
        for event in self.workload.take_events() {
            if let WorkloadEvent::BackedUp(file, report) = &event {
                self.check_backup(file, report);
            }
            // Recording an event returns the command that the world must run on a host, if the event asks for one.
            let host_command = event.record(&mut self.checkers, &mut self.fault_effects, &mut self.coverage);
            if let Some((host, command)) = host_command {
                self.run_host_command(host, command);
                // The command may have given a host another node ID.
                let mut outbox = lock(&programs.outbox.state);
                for (host_number, node_id) in (1..).zip(&mut outbox.node_ids) {
                    *node_id = self.roster.node_id_on(host_number);
                }
            }
        }
        let unsent_requests = core::mem::take(&mut lock(&programs.outbox.state).unsent_requests);
        for UnsentRequest { attempt, request, connect_deadline, reply_to } in unsent_requests {
            programs.reply_senders.insert(attempt.request_number, reply_to);
            self.check_keeps_awaited_results(&mut programs, attempt, &request);
            let deadline_since_start = connect_deadline.saturating_duration_since(programs.started_at);
            self.send_request(attempt, request, saturating_u64(deadline_since_start.as_nanos()));
        }
        if !have_all_ended {
            programs.next_poll_millis = now_millis + POLL_INTERVAL_MILLIS;
            self.queue.push(programs.next_poll_millis * MILLISECOND, Event::RunPrograms);
            self.programs = Some(programs);
        }
    }

    /// Checks that a command in a session does not let the cluster discard a result that its client still awaits.
    ///
    /// The command's *ticket* names its session, its number, and the results that the cluster may discard.
    fn check_keeps_awaited_results(
        &mut self,
        programs: &mut RunningPrograms,
        attempt: Attempt,
        request: &Request,
    ) {
        let Request::Propose(Proposal::Once { ticket, command }) = request else { return };
        // Tenants are the clients with names of their own. They send raw requests, also for each other's sessions.
        let is_tenant = attempt.sender.principal.name().is_some_and(|name| name != PROGRAMS_CLIENT_NAME);
        if is_tenant {
            return;
        }
        // An empty command only keeps the session alive.
        let is_renewal = command.is_empty();
        programs.record_ticket(attempt.request_number, *ticket, is_renewal);
        if let Some(number) = programs.find_discarded_command(*ticket) {
            let description =
                format!("{ticket:?} discards the result of command {number}, which is still awaited");
            self.checkers.record_violation(Rule::Clients, description);
        }
    }
}
