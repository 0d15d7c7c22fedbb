//! Runs the [programs](crate::cluster::workload) in the pure world: the production async client, on a runtime whose clock is paused.
//!
//! ```text
//!   Event::Programs ─► set the clock ─► pass the replies on ─► run all tasks until they wait ─► requests, acts
//! ```
//!
//! The runtime has one thread and no I/O, so its tasks run in a fixed order. It takes a turn in the millisecond after a reply
//! has arrived, and every few milliseconds for its timers.

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use rivven_cluster::access::Sender;
use rivven_cluster::client::Failure;
use rivven_cluster::id::PeerName;
use rivven_cluster::node::{Caller, Reply, Request};
use rivven_cluster::primitives::{lock, saturating_u64, to_u64};
use rivven_cluster::quic::{
    BoxFuture, Client, ClientConfig, JoinConfig, JoinError, SimulatedTransport, Welcome,
};
use rivven_cluster::rng::Seed;
use rivven_cluster::session::{Proposal, Ticket};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, advance, sleep_until};

use super::World;
use super::event::{Attempt, Event, FIRST_CLIENT};
use crate::cluster::checkers::Rule;
use crate::cluster::workload::app::Application;
use crate::cluster::workload::programs::Programs;
use crate::cluster::workload::stage::{WorkloadEnvironment, WorkloadEvent};
use crate::cluster::workload::tenants::PROGRAMS;
use crate::cluster::world::identities::{Holder, credentials, node_id};
use crate::cluster::world::names::{Address, Names};
use crate::kit::runtime::MILLISECOND;

/// Longest time between two turns, in milliseconds.
const TURN_INTERVAL: u64 = 5;

type Outcome = Result<Reply, Failure>;

/// The programs of a run, while any of them runs.
pub(super) struct Running {
    runtime: Runtime,
    origin: Instant,
    task: JoinHandle<()>,
    outbox: Outbox,
    /// Programs that wait for a reply, by the number of the request.
    waiting: BTreeMap<u64, oneshot::Sender<Outcome>>,
    arrived: Vec<(u64, Outcome)>,
    /// Tickets of those requests that are commands in a session.
    tickets: BTreeMap<u64, Ticket>,
    /// Time of the next turn, in milliseconds.
    due: u64,
}

/// The requests of all clients of the programs.
#[derive(Clone)]
struct Outbox(Arc<Mutex<RequestQueues>>);

#[derive(Default)]
struct RequestQueues {
    /// ID of the node on each host, without the spare one.
    ids: Vec<u64>,
    clients: u64,
    requests: u64,
    unsent: Vec<(Attempt, Request, Instant, oneshot::Sender<Outcome>)>,
}

struct Transport {
    outbox: Outbox,
    client: u64,
    sender: Sender,
    is_closed: AtomicBool,
}

impl SimulatedTransport for Transport {
    fn ask(&self, to: &PeerName, request: Request, connected_by: Instant) -> BoxFuture<Outcome> {
        let (sender, receiver) = oneshot::channel();
        if !self.is_closed.load(Ordering::Relaxed) {
            let mut mail = lock(&self.outbox.0);
            mail.requests += 1;
            let attempt = Attempt::new(self.client, (mail.requests, 1), Address::of(to).node);
            mail.unsent.push((Attempt { sender: self.sender, ..attempt }, request, connected_by, sender));
        }
        Box::pin(async {
            receiver.await.unwrap_or_else(|_| Err(Failure::NotSent("the client is closed".to_owned())))
        })
    }

    fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }
}

impl WorkloadEnvironment for Outbox {
    fn client_of(&self, only: Option<PeerName>, holder: Holder, timeout: Duration, seed: Seed) -> Client {
        let mut mail = lock(&self.0);
        let client = FIRST_CLIENT + mail.clients;
        mail.clients += 1;
        // Each client begins with another node.
        let count = to_u64(mail.ids.len());
        let all = (0..count).map(|place| Names::default().own((client + place) % count + 1).name());
        let addresses = only.map_or_else(|| all.collect(), |only| vec![only]);
        let (credentials, role) = (credentials(holder, 0), holder.principal.role());
        let sender = holder.principal.name().map_or(role.into(), |_| credentials.sender());
        let transport = Transport { outbox: self.clone(), client, sender, is_closed: AtomicBool::new(false) };
        Client::simulated(Box::new(transport), credentials, ClientConfig { addresses, timeout }, seed)
    }

    fn join(&self, config: JoinConfig, seed: Seed) -> BoxFuture<Result<Welcome, JoinError>> {
        let mut key = [0; 32];
        seed.stream("key", 0).fill(&mut key);
        let host = Address::of(&config.members[usize::from(key[0]) % config.members.len()]).node;
        let member = node_id(lock(&self.0).ids[super::place(host)]);
        let member = self.client(Caller::Node(member), Duration::from_secs(2), seed);
        Box::pin(async move { config.enroll_simulated(&member, key).await })
    }
}

impl Running {
    /// Records the ticket of a request. Returns a command in flight whose result it lets the cluster discard.
    fn discarded_by(&mut self, request: u64, ticket: Ticket, is_renewal: bool) -> Option<u64> {
        self.tickets.extend((!is_renewal).then_some((request, ticket)));
        self.tickets
            .retain(|request, _| self.waiting.get(request).is_some_and(|program| !program.is_closed()));
        let earlier = self.tickets.values().filter(|other| other.session == ticket.session);
        earlier
            .map(|other| other.number)
            .find(|number| *number < ticket.oldest && ticket.number != Ticket::END)
    }

    /// Runs all tasks up to a time in milliseconds. Returns whether all programs have ended.
    fn take_turn(&mut self, now: u64) -> bool {
        let Running { runtime, origin, task, waiting, arrived, .. } = self;
        let now = *origin + Duration::from_millis(now);
        runtime.block_on(async {
            // The clock jumps, so that no task sees a time that is long past.
            advance((now - Duration::from_millis(1)).saturating_duration_since(Instant::now())).await;
            for (request, outcome) in arrived.drain(..) {
                waiting.remove(&request).map(|program| program.send(outcome));
            }
            // A paused clock moves on only when all tasks wait.
            sleep_until(now).await;
            if !task.is_finished() {
                return false;
            }
            task.await.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()));
            true
        })
    }
}

impl<A: Application> World<A> {
    /// Starts the programs of the scenario, if it has any.
    pub(super) fn start_programs(&mut self) {
        let outbox = Outbox(Arc::new(Mutex::new(RequestQueues {
            ids: (1..=self.scenario.shape.nodes).collect(),
            ..RequestQueues::default()
        })));
        let site: Arc<dyn WorkloadEnvironment> = Arc::new(outbox.clone());
        let programs = Programs::of(&self.scenario, &self.app, &self.stage, &site);
        if programs.is_empty() {
            return;
        }
        let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime without threads and I/O needs nothing from the system");
        let origin = runtime.block_on(async { Instant::now() });
        let (task, (waiting, arrived, tickets)) = (runtime.spawn(programs.run()), Default::default());
        self.programs = Some(Running { runtime, origin, task, outbox, waiting, arrived, tickets, due: 1 });
        self.queue.push(MILLISECOND, Event::Programs);
    }

    /// Passes the outcome of a request to its program, at the next turn.
    pub(super) fn program_hears(&mut self, attempt: Attempt, outcome: Outcome) {
        let Some(programs) = &mut self.programs else { return };
        programs.arrived.push((attempt.request, outcome));
        let next = self.now / MILLISECOND + 1;
        if next < programs.due {
            programs.due = next;
            self.queue.push(next * MILLISECOND, Event::Programs);
        }
    }

    /// Lets the programs take a turn, and carries out what they want.
    pub(super) fn run_programs(&mut self) {
        let now = self.now / MILLISECOND;
        let Some(mut programs) = self.programs.take_if(|programs| programs.due == now) else { return };
        self.stage.show(self.now, &self.checkers, self.phases.at(&self.scenario.shape, now));
        let have_ended = programs.take_turn(now);
        for act in self.stage.take_acts() {
            if let WorkloadEvent::BackedUp(file, report) = &act {
                self.check_backup(file, report);
            }
            if let Some((host, order)) = act.record(&mut self.checkers, &mut self.effects, &mut self.marks) {
                self.carry_out(host, order);
                (1..)
                    .zip(&mut lock(&programs.outbox.0).ids)
                    .for_each(|(host, id)| *id = self.roster.id(host));
            }
        }
        let unsent = core::mem::take(&mut lock(&programs.outbox.0).unsent);
        for (attempt, request, connected_by, program) in unsent {
            programs.waiting.insert(attempt.request, program);
            // Tenants send raw requests, for each other's sessions, too.
            if let Request::Propose(Proposal::Once { ticket, command }) = &request
                && attempt.sender.principal.name().is_none_or(|name| name == PROGRAMS)
                && let Some(number) = programs.discarded_by(attempt.request, *ticket, command.is_empty())
            {
                let what =
                    format!("{ticket:?} discards the result of command {number}, which is still awaited");
                self.checkers.broken(Rule::Clients, what);
            }
            let connected_by = connected_by.saturating_duration_since(programs.origin).as_nanos();
            self.send_request(attempt, request, saturating_u64(connected_by));
        }
        if !have_ended {
            programs.due = now + TURN_INTERVAL;
            self.queue.push(programs.due * MILLISECOND, Event::Programs);
            self.programs = Some(programs);
        }
    }
}
