//! The paused runtime on which the programs run, and the transport of their clients.

use core::time::Duration;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use rivven_cluster::access::Sender;
use rivven_cluster::client::Failure;
use rivven_cluster::id::PeerName;
use rivven_cluster::node::{Caller, Reply, Request};
use rivven_cluster::primitives::{lock, to_u64, to_usize};
use rivven_cluster::quic::{
    BoxFuture, Client, ClientConfig, JoinConfig, JoinError, SimulatedTransport, Welcome,
};
use rivven_cluster::rng::Seed;
use rivven_cluster::session::Ticket;
use rivven_cluster::sorted_map::SortedMap;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tokio::time::{Instant, advance, sleep_until};

use super::event::{Attempt, FIRST_PROGRAM_CLIENT};
use crate::cluster::workload::actor::WorkloadEnvironment;
use crate::cluster::world::identities::{Holder, credentials, node_id};
use crate::cluster::world::names::{Address, Names};

pub(super) type Outcome = Result<Reply, Failure>;

/// The programs of a run, while any of them runs.
pub(super) struct RunningPrograms {
    pub(super) runtime: Runtime,
    /// Time on the clock of the runtime at the start of the run.
    pub(super) started_at: Instant,
    /// The task that runs all programs, and ends with the last one.
    pub(super) task: JoinHandle<()>,
    pub(super) outbox: Outbox,
    /// Programs that wait for a reply, by the number of the request.
    pub(super) reply_senders: SortedMap<u64, oneshot::Sender<Outcome>>,
    /// Outcomes for the next turn, each with the number of its request.
    pub(super) arrived_outcomes: Vec<(u64, Outcome)>,
    /// Tickets of the awaited commands that are in a session, by the number of the request.
    pub(super) tickets: SortedMap<u64, Ticket>,
    /// Time of the next turn, in milliseconds.
    pub(super) next_poll_millis: u64,
}

/// The requests of all clients of the programs.
#[derive(Clone)]
pub(super) struct Outbox(pub(super) Arc<Mutex<OutboxState>>);

#[derive(Default)]
pub(super) struct OutboxState {
    /// ID of the node on each host, without the spare one.
    pub(super) node_ids: Vec<u64>,
    /// Number of clients that were created so far.
    pub(super) client_count: u64,
    /// Number of requests so far, which also numbers them across all clients.
    pub(super) request_count: u64,
    pub(super) unsent_requests: Vec<UnsentRequest>,
}

/// A request of a program that the world has not taken yet.
pub(super) struct UnsentRequest {
    pub(super) attempt: Attempt,
    pub(super) request: Request,
    /// Time by which the client needs a connection.
    pub(super) connect_deadline: Instant,
    pub(super) reply_to: oneshot::Sender<Outcome>,
}

struct Transport {
    outbox: Outbox,
    client: u64,
    sender: Sender,
    is_closed: AtomicBool,
}

impl SimulatedTransport for Transport {
    fn ask(&self, to: &PeerName, request: Request, connect_deadline: Instant) -> BoxFuture<Outcome> {
        let (reply_to, receiver) = oneshot::channel();
        if !self.is_closed.load(Ordering::Relaxed) {
            let mut outbox = lock(&self.outbox.0);
            outbox.request_count += 1;
            // The async client retries with a new request, so each one is a first attempt.
            let attempt_number = 1;
            let attempt =
                Attempt::new(self.client, outbox.request_count, attempt_number, Address::of(to).node);
            let attempt = Attempt { sender: self.sender, ..attempt };
            outbox.unsent_requests.push(UnsentRequest { attempt, request, connect_deadline, reply_to });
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
    fn client_of(
        &self,
        only_address: Option<PeerName>,
        holder: Holder,
        timeout: Duration,
        seed: Seed,
    ) -> Client {
        let mut outbox = lock(&self.0);
        let client = FIRST_PROGRAM_CLIENT + outbox.client_count;
        outbox.client_count += 1;
        // Each client begins with another node.
        let node_count = to_u64(outbox.node_ids.len());
        let all_addresses =
            (0..node_count).map(|step| Names::default().own((client + step) % node_count + 1).name());
        let addresses =
            only_address.map_or_else(|| all_addresses.collect(), |only_address| vec![only_address]);
        let first_authority = 0;
        let credentials = credentials(holder, first_authority);
        let role = holder.principal.role();
        let sender = if holder.principal.name().is_some() { credentials.sender() } else { role.into() };
        let transport = Transport { outbox: self.clone(), client, sender, is_closed: AtomicBool::new(false) };
        Client::simulated(Box::new(transport), credentials, ClientConfig { addresses, timeout }, seed)
    }

    fn join(&self, config: JoinConfig, seed: Seed) -> BoxFuture<Result<Welcome, JoinError>> {
        let mut joiner_key = [0; 32];
        seed.stream("key", 0).fill(&mut joiner_key);
        // The random key also chooses the member that is asked.
        let member_index = usize::from(joiner_key[0]) % config.members.len();
        let host = Address::of(&config.members[member_index]).node;
        let member_id = node_id(lock(&self.0).node_ids[to_usize(host - 1)]);
        let member_client = self.client(Caller::Node(member_id), Duration::from_secs(2), seed);
        Box::pin(async move { config.enroll_simulated(&member_client, joiner_key).await })
    }
}

impl RunningPrograms {
    /// Records the ticket of a request.
    ///
    /// Returns the number of a command that is still awaited, if the ticket lets the cluster discard its result.
    pub(super) fn record_ticket(
        &mut self,
        request_number: u64,
        ticket: Ticket,
        is_renewal: bool,
    ) -> Option<u64> {
        if !is_renewal {
            self.tickets.insert(request_number, ticket);
        }
        self.tickets.retain(|request_number, _| {
            self.reply_senders.get(request_number).is_some_and(|reply_to| !reply_to.is_closed())
        });
        if ticket.number == Ticket::END {
            return None;
        }
        // A ticket lets the cluster discard the results of all commands before `oldest`.
        let same_session = self.tickets.values().filter(|other| other.session == ticket.session);
        same_session.map(|other| other.number).find(|number| *number < ticket.oldest)
    }

    /// Runs all tasks up to a time in milliseconds. Returns whether all programs have ended.
    pub(super) fn poll_until(&mut self, now_millis: u64) -> bool {
        let RunningPrograms { runtime, started_at, task, reply_senders, arrived_outcomes, .. } = self;
        let now = *started_at + Duration::from_millis(now_millis);
        runtime.block_on(async {
            // The clock jumps to a millisecond before `now`, so that no task sees a time that is long past.
            advance((now - Duration::from_millis(1)).saturating_duration_since(Instant::now())).await;
            for (request_number, outcome) in arrived_outcomes.drain(..) {
                if let Some(reply_to) = reply_senders.remove(&request_number) {
                    // The program may have cancelled the request.
                    let _ = reply_to.send(outcome);
                }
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
