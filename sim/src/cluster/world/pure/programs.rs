//! Runs the [programs](crate::cluster::workload) in the pure world: the production async client, on a runtime whose clock is paused.
//!
//! ```text
//!   Event::RunPrograms ─► set the clock ─► pass the replies on ─► run all tasks until they wait ─► requests, events
//! ```
//!
//! The runtime has one thread and no I/O, so its tasks run in a fixed order. It takes a turn in the millisecond after a reply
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
use super::program_runtime::{Outbox, OutboxState, Outcome, RunningPrograms, UnsentRequest};
use crate::cluster::app::Application;
use crate::cluster::app::names::PROGRAMS_CLIENT_NAME;
use crate::cluster::checkers::Rule;
use crate::cluster::workload::actor::{WorkloadEnvironment, WorkloadEvent};
use crate::cluster::workload::programs::Programs;
use crate::kit::runtime::MILLISECOND;

/// Longest time between two turns, in milliseconds.
const POLL_INTERVAL_MILLIS: u64 = 5;

impl<A: Application> World<A> {
    /// Starts the programs of the scenario, if it has any.
    pub(super) fn start_programs(&mut self) {
        let outbox = Outbox(Arc::new(Mutex::new(OutboxState {
            node_ids: (1..=self.scenario.shape.nodes).collect(),
            ..OutboxState::default()
        })));
        let environment: Arc<dyn WorkloadEnvironment> = Arc::new(outbox.clone());
        let programs = Programs::of(&self.scenario, &self.app, &self.workload, &environment);
        if programs.is_empty() {
            return;
        }
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime without threads and I/O needs nothing from the system");
        let started_at = runtime.block_on(async { Instant::now() });
        let task = runtime.spawn(programs.run());
        self.programs = Some(RunningPrograms {
            runtime,
            started_at,
            task,
            outbox,
            reply_senders: SortedMap::new(),
            arrived_outcomes: Vec::new(),
            tickets: SortedMap::new(),
            next_poll_millis: 1,
        });
        self.queue.push(MILLISECOND, Event::RunPrograms);
    }

    /// Passes the outcome of a request to its program, at the next turn.
    pub(super) fn on_program_outcome(&mut self, attempt: Attempt, outcome: Outcome) {
        let Some(programs) = &mut self.programs else { return };
        programs.arrived_outcomes.push((attempt.request_number, outcome));
        let next_millis = self.now / MILLISECOND + 1;
        if next_millis < programs.next_poll_millis {
            programs.next_poll_millis = next_millis;
            self.queue.push(next_millis * MILLISECOND, Event::RunPrograms);
        }
    }

    /// Lets the programs take a turn, and carries out what they want.
    pub(super) fn run_programs(&mut self) {
        let now_millis = self.now / MILLISECOND;
        // An event whose turn was moved to another time does nothing.
        let Some(mut programs) = self.programs.take_if(|programs| programs.next_poll_millis == now_millis)
        else {
            return;
        };
        self.workload.publish(
            self.now,
            &self.checkers,
            self.phases.phase_at(&self.scenario.shape, now_millis),
        );
        let have_all_ended = programs.poll_until(now_millis);
        for event in self.workload.take_events() {
            if let WorkloadEvent::BackedUp(file, report) = &event {
                self.check_backup(file, report);
            }
            if let Some((host, command)) =
                event.record(&mut self.checkers, &mut self.effects, &mut self.coverage)
            {
                self.run_host_command(host, command);
                // The command may have given a host another node ID.
                for (host, id) in (1..).zip(&mut lock(&programs.outbox.0).node_ids) {
                    *id = self.roster.id(host);
                }
            }
        }
        let unsent_requests = core::mem::take(&mut lock(&programs.outbox.0).unsent_requests);
        for UnsentRequest { attempt, request, connect_deadline, reply_to } in unsent_requests {
            programs.reply_senders.insert(attempt.request_number, reply_to);
            // The tickets of tenants are not checked: they send raw requests, also for each other's sessions. An empty
            // command only renews a session.
            if let Request::Propose(Proposal::Once { ticket, command }) = &request
                && attempt.sender.principal.name().is_none_or(|name| name == PROGRAMS_CLIENT_NAME)
                && let Some(number) =
                    programs.record_ticket(attempt.request_number, *ticket, command.is_empty())
            {
                let description =
                    format!("{ticket:?} discards the result of command {number}, which is still awaited");
                self.checkers.record_violation(Rule::Clients, description);
            }
            let connect_deadline = connect_deadline.saturating_duration_since(programs.started_at).as_nanos();
            self.send_request(attempt, request, saturating_u64(connect_deadline));
        }
        if !have_all_ended {
            programs.next_poll_millis = now_millis + POLL_INTERVAL_MILLIS;
            self.queue.push(programs.next_poll_millis * MILLISECOND, Event::RunPrograms);
            self.programs = Some(programs);
        }
    }
}
