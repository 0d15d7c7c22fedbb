//! The tokio runtime with a paused clock on which the programs run, and the transport of their clients.
//!
//! A *program* is an async task of the workload, such as a producer or an operator.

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
use crate::cluster::world::identities::{CertificateHolder, credentials, node_id};
use crate::cluster::world::names::{Address, Names};

/// Timeout of the client through which a joining node enrolls.
const ENROLL_TIMEOUT: Duration = Duration::from_secs(2);

/// The reply to a request, or the reason why there is none.
pub(super) type Outcome = Result<Reply, Failure>;

/// The runtime of the programs, and their requests in flight. It exists until the last program has ended.
pub(super) struct RunningPrograms {
    pub(super) runtime: Runtime,
    /// Time on the clock of the runtime at the start of the run.
    pub(super) started_at: Instant,
    /// The task that runs all programs, and ends with the last one.
    pub(super) task: JoinHandle<()>,
    pub(super) outbox: Outbox,
    /// The channel to each program that waits for a reply, by the number of the request.
    pub(super) reply_senders: SortedMap<u64, oneshot::Sender<Outcome>>,
    /// Outcomes that the programs get at the next poll.
    pub(super) arrived_outcomes: Vec<ArrivedOutcome>,
    /// Tickets (session ID and sequence number) of the commands that programs await, by the number of the request.
    pub(super) awaited_tickets: SortedMap<u64, Ticket>,
    /// Time of the next [poll](Self::poll_until), in milliseconds since the start of the run.
    pub(super) next_poll_millis: u64,
}

pub(super) struct ArrivedOutcome {
    pub(super) request_number: u64,
    pub(super) outcome: Outcome,
}

/// Creates the clients of the programs, and collects their requests until the world sends them.
#[derive(Clone)]
pub(super) struct Outbox {
    pub(super) state: Arc<Mutex<OutboxState>>,
}

#[derive(Default)]
pub(super) struct OutboxState {
    /// ID of the node on each regular host. Host 1 is at index 0. The spare host, which runs clones of nodes, is not listed.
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

/// The transport of one client, which puts its requests into the outbox.
struct Transport {
    outbox: Outbox,
    client_number: u64,
    /// Identity under which the nodes authorize the requests.
    identity: Sender,
    is_closed: AtomicBool,
}

impl SimulatedTransport for Transport {
    fn ask(&self, to: &PeerName, request: Request, connect_deadline: Instant) -> BoxFuture<Outcome> {
        let (reply_to, receiver) = oneshot::channel();
        if !self.is_closed.load(Ordering::Relaxed) {
            let mut outbox = lock(&self.outbox.state);
            outbox.request_count += 1;
            // The async client retries with a new request, so each one is a first attempt.
            let attempt_number = 1;
            let host = Address::of(to).host;
            let mut attempt = Attempt::new(self.client_number, outbox.request_count, attempt_number, host);
            attempt.sender = self.identity;
            outbox.unsent_requests.push(UnsentRequest { attempt, request, connect_deadline, reply_to });
        }
        // A closed client drops `reply_to`, so that its request fails at once.
        Box::pin(async {
            receiver.await.unwrap_or_else(|_| Err(Failure::NotSent("the client is closed".to_owned())))
        })
    }

    fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }
}

impl WorkloadEnvironment for Outbox {
    fn client_with_certificate(
        &self,
        only_address: Option<PeerName>,
        holder: CertificateHolder,
        timeout: Duration,
        seed: Seed,
    ) -> Client {
        let mut outbox = lock(&self.state);
        let client_number = FIRST_PROGRAM_CLIENT + outbox.client_count;
        outbox.client_count += 1;
        let addresses = match only_address {
            Some(address) => vec![address],
            None => {
                // Each client lists the hosts, which are numbered from 1, in another rotation.
                let host_count = to_u64(outbox.node_ids.len());
                let hosts = (0..host_count).map(|position| (client_number + position) % host_count + 1);
                let original_names = Names::default();
                hosts.map(|host| original_names.address_advertised_by(host).to_peer_name()).collect()
            }
        };
        // The first certificate authority issues the certificates of all programs.
        let issuer_index = 0;
        let credentials = credentials(holder, issuer_index);
        // A client without a name is known only by its role.
        let role = holder.principal.role();
        let sender =
            if holder.principal.name().is_some() { credentials.sender() } else { Sender::from(role) };
        let transport = Transport {
            outbox: self.clone(),
            client_number,
            identity: sender,
            is_closed: AtomicBool::new(false),
        };
        Client::simulated(Box::new(transport), credentials, ClientConfig { addresses, timeout }, seed)
    }

    fn join(&self, config: JoinConfig, seed: Seed) -> BoxFuture<Result<Welcome, JoinError>> {
        let mut joiner_key = [0; 32];
        seed.stream("key", 0).fill(&mut joiner_key);
        // The random key also chooses the member that is asked.
        let member_index = usize::from(joiner_key[0]) % config.members.len();
        let host = Address::of(&config.members[member_index]).host;
        let member_id = node_id(lock(&self.state).node_ids[to_usize(host - 1)]);
        // No server handles the join request in this world. The admission runs here, with the identity of the member.
        let member_client = self.client(Caller::Node(member_id), ENROLL_TIMEOUT, seed);
        Box::pin(async move { config.enroll_simulated(&member_client, joiner_key).await })
    }
}

impl RunningPrograms {
    /// Records the ticket of a request, unless it only renews a session. Forgets the tickets that are no longer awaited.
    pub(super) fn record_ticket(&mut self, request_number: u64, ticket: Ticket, is_renewal: bool) {
        if !is_renewal {
            self.awaited_tickets.insert(request_number, ticket);
        }
        self.awaited_tickets.retain(|request_number, _| {
            self.reply_senders.get(request_number).is_some_and(|reply_to| !reply_to.is_closed())
        });
    }

    /// Returns the sequence number of a command that is still awaited, but whose result `ticket` lets the cluster discard.
    pub(super) fn find_discarded_command(&self, ticket: Ticket) -> Option<u64> {
        let ends_session = ticket.number == Ticket::END;
        if ends_session {
            return None;
        }
        // `oldest` says that the client has all results with lower sequence numbers, so the cluster may discard those.
        let is_discarded =
            |awaited: &Ticket| awaited.session == ticket.session && awaited.number < ticket.oldest;
        self.awaited_tickets.values().copied().find(is_discarded).map(|awaited| awaited.number)
    }

    /// Delivers the arrived outcomes, and runs all tasks up to `now_millis`. Returns whether all programs have ended.
    pub(super) fn poll_until(&mut self, now_millis: u64) -> bool {
        let RunningPrograms { runtime, started_at, task, reply_senders, arrived_outcomes, .. } = self;
        let now = *started_at + Duration::from_millis(now_millis);
        runtime.block_on(async {
            // The clock jumps to a millisecond before `now`, so that no task sees a time that is long past.
            let just_before_now = now - Duration::from_millis(1);
            advance(just_before_now.saturating_duration_since(Instant::now())).await;
            for ArrivedOutcome { request_number, outcome } in arrived_outcomes.drain(..) {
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
            if let Err(error) = task.await {
                std::panic::resume_unwind(error.into_panic());
            }
            true
        })
    }
}
