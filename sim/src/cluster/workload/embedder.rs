//! An application that embeds the library's client. It holds a distributed lock, writes keys and records, and is shut down
//! in the middle of that.
//!
//! Over QUIC (the turmoil world), it runs in the process of each node, on the node's client. With sans-IO nodes (the pure
//! world), it has a remote client. After a graceful shutdown, all of this must hold:
//!
//! 1. Each call that was in flight has succeeded.
//! 2. The next process gets the lock at once.
//! 3. Each call of the client, and of the *handles* opened through it (a watch, a producer, a consumer), fails at once
//!    with `Closed`.
//!
//! The first two are checked only in runs that demand that calls succeed. Some calls are spelled `Type::method(…)`,
//! because `tests/smoke/callers.rs` looks for that spelling.

use core::fmt::Debug;
use core::time::Duration;
use std::sync::{Arc, Mutex};

use rivven_cluster::Replicated as _;
use rivven_cluster::client::{
    ClientError, ConsumeFailure, PartitionError, ProduceFailure, ProducerSettings, StartAt, TypedClient,
};
use rivven_cluster::kv::Range;
use rivven_cluster::node::Caller;
use rivven_cluster::partition::records::Record;
use rivven_cluster::partition::replica::io::Acks;
use rivven_cluster::primitives::lock as lock_mutex;
use rivven_cluster::{Client, Consumer, LockGuard, PartitionManager, Producer, Watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::actor::{Actor, Phase, random_session_lifetime};
use super::records;
use crate::cluster::app::ledger::{Ledger, Query};
use crate::cluster::checkers::{Needs, Rule, When};
use crate::cluster::observe::coverage::Mark;
use crate::cluster::scenario::conditions::{Program, Traffic};
use crate::cluster::world::identities::node_id;

/// Time in which a call counts as failing at once.
const FAIL_FAST_TIMEOUT: Duration = Duration::from_millis(10);
/// Time at which an application with a remote client first starts, in milliseconds.
const FIRST_START_MS: u64 = 3000;
/// The host number of an application with a remote client. The hosts of nodes are numbered from 1.
const REMOTE_HOST: u64 = 0;

/// What a process knows of the earlier processes on its host.
#[derive(Default)]
pub(crate) struct HostHistory {
    /// Time at which the previous process began its shutdown, if it held the lock then and so had to release it.
    shutdown_with_lock_at_ns: Option<u64>,
    /// Number of records that all processes on the host have sent.
    sent_record_count: u64,
}

/// One process of the application.
pub(crate) struct Embedder {
    actor: Actor,
    client: Client,
    /// Name of its lock and its key, which the next process on its host uses, too.
    lock_and_key_name: String,
    host_history: Arc<Mutex<HostHistory>>,
    /// `None` while the process does not hold its lock.
    lock_guard: Option<LockGuard>,
    /// A watch that never fires, which the shutdown must close.
    watch: Option<Watch>,
    /// `None` until it is opened, and in a run without partitions.
    partition_manager: Option<Arc<PartitionManager>>,
    writes_in_flight: JoinSet<()>,
}

/// Runs one process after the other, each with a new remote client.
pub(super) async fn run_successive_processes(actor: Actor) {
    let host_history = Arc::default();
    actor.wait_until_ms(FIRST_START_MS).await;
    while !actor.is_work_over() {
        let client = actor.open_client(Caller::Client);
        let mut embedder =
            Embedder::new(actor.clone(), client.clone(), REMOTE_HOST, Arc::clone(&host_history));
        tokio::select! {
            biased;
            () = actor.sleep_random_millis(500, 3000) => {}
            never = embedder.run_forever() => never,
        }
        embedder.shut_down(client.shutdown()).await;
    }
}

impl Embedder {
    pub(crate) fn new(
        actor: Actor,
        client: Client,
        host_number: u64,
        host_history: Arc<Mutex<HostHistory>>,
    ) -> Embedder {
        let lock_and_key_name = format!("embedder {host_number}");
        let client = Client::with_timeout(&client, actor.call_timeout());
        Embedder {
            actor,
            client,
            lock_and_key_name,
            host_history,
            lock_guard: None,
            watch: None,
            partition_manager: None,
            writes_in_flight: JoinSet::new(),
        }
    }

    /// Makes calls until the workload ends, and then idles. It never returns, so `T` can be any type.
    pub(crate) async fn run_forever<T>(&mut self) -> T {
        while !self.actor.is_work_over() {
            if self.actor.may_send(Traffic::Log) {
                self.open_handles().await;
                self.read_locally().await;
                self.begin_writes();
            } else {
                // The Raft log must get no traffic now, so the guard is dropped, which ends the renewals of its lease.
                self.lock_guard = None;
            }
            while let Some(result) = self.writes_in_flight.join_next().await {
                result.expect("a write does not panic");
            }
            self.actor.sleep_random_millis(200, 800).await;
        }
        self.lock_guard = None;
        self.partition_manager = None;
        core::future::pending().await
    }

    /// Takes the lock and opens the watch and the partition manager, unless the process has them already.
    async fn open_handles(&mut self) {
        let actor = &self.actor;
        let client = &self.client;
        if !self.holds_lock() {
            self.lock_guard = self.try_acquire_lock().await;
        }
        if self.watch.is_none() {
            let from_now = None;
            self.watch = actor.call(Client::watch(client, Range::key("never written"), from_now)).await.ok();
        }
        if self.partition_manager.is_none() && actor.shape().has_partitions() {
            let give_up_phase = Phase::WorkOver;
            self.partition_manager = records::open_manager(actor, client, give_up_phase).await;
        }
    }

    /// Returns whether the process has the lock, with a lease that is still valid.
    fn holds_lock(&self) -> bool {
        self.lock_guard.as_ref().is_some_and(|guard| guard.lease().remaining().is_some())
    }

    /// Queries the ledger on the node in its own process, as soon as that node has applied the current commit index.
    async fn read_locally(&self) {
        let actor = &self.actor;
        let client = &self.client;
        // The query below is for release 2 of the ledger. The other scenarios have no ledger, or begin without that release.
        let runs_latest_ledger = actor.shape().program == Program::Ledger;
        if !runs_latest_ledger {
            return;
        }
        let Some(local_node) = actor.embedding_node else { return };
        let needs = Needs::Node(node_id(local_node));
        let commit_index = actor.progress().commit_index;
        // Asks for the sum of all deposits. Only a long poll uses the argument.
        let query = Query::Deposited(0);
        // `query_local` waits for the index anyway, so this call is optional.
        if actor.one_in(2) {
            let Ok(()) = actor.call_needing(needs.clone(), client.wait_applied(commit_index)).await else {
                return;
            };
        }
        let ledger = client.typed::<Ledger<2>>();
        let request = TypedClient::query_local(&ledger, commit_index, &query);
        let Ok(reply) = actor.call_needing(needs, request).await else { return };
        // The reference model must give the same reply at the commit index or later. `None` means that it lacks the ledger.
        actor.check_against_model(When::Since(commit_index), reply, move |reply, state| {
            let model_ledger = &state.accounts.as_ref()?.ledger;
            Some(model_ledger.query(query.clone()) == *reply)
        });
    }

    /// Takes the lock without waiting. Reports a failure if the previous process should have released it, but has not.
    async fn try_acquire_lock(&self) -> Option<LockGuard> {
        let actor = &self.actor;
        let previous_shutdown_at_ns = lock_mutex(&self.host_history).shutdown_with_lock_at_ns.take();
        let lease = actor.call(self.client.lease(random_session_lifetime(actor))).await.ok()?;
        let lock_result = actor.call(lease.with_timeout(Duration::ZERO).lock(&self.lock_and_key_name)).await;
        if let Some(shutdown_began_ns) = previous_shutdown_at_ns {
            // The release of the lock counts as a call that began with the shutdown.
            let is_still_held = matches!(lock_result, Err(ClientError::NotFree));
            let failure = is_still_held
                .then(|| format!("{} has shut down without releasing its lock", self.lock_and_key_name));
            actor.report_call(shutdown_began_ns, Needs::Quorum, failure);
        }
        lock_result.ok()
    }

    /// Begins to write a key and some records.
    ///
    /// The key is written only while the process has the lock. Otherwise the client might have to send another request
    /// first, and the write would not be in flight yet at a shutdown.
    fn begin_writes(&mut self) {
        let actor = &self.actor;
        if self.lock_guard.is_some() && actor.may_send(Traffic::Log) {
            let actor = actor.clone();
            let client = self.client.clone();
            let key = self.lock_and_key_name.clone();
            self.writes_in_flight
                .spawn(async move { actor.call_ignoring_result(client.put(key, "running")).await });
        }
        let Some(manager) = &self.partition_manager else { return };
        if !actor.may_send(Traffic::Records) {
            return;
        }
        let Some((topic, _)) = records::random_partition(actor, manager) else { return };
        let settings = ProducerSettings {
            timeout: actor.call_timeout(),
            batch_records: 2,
            ..ProducerSettings::default()
        };
        let producer = Arc::new(Producer::new(Arc::clone(manager), &topic, settings));
        let record_count = 1 + actor.below(4);
        for _ in 0..record_count {
            let mut host_history = lock_mutex(&self.host_history);
            host_history.sent_record_count += 1;
            let record = Record {
                key: None,
                value: format!("result {}/{} ", actor.program_id, host_history.sent_record_count).into(),
            };
            let any_partition = None;
            let sending = records::send(
                actor.clone(),
                Arc::clone(&producer),
                topic.clone(),
                Acks::All,
                any_partition,
                record,
            );
            self.writes_in_flight.spawn(async {
                // `send` reports the outcome to the checkers.
                sending.await;
            });
        }
    }

    /// Awaits `shutdown` with writes in flight, and then checks that the client and its handles are closed.
    pub(crate) async fn shut_down<T>(mut self, shutdown: impl Future<Output = T>) -> T {
        self.begin_writes();
        // Lets the tasks of the writes start.
        sleep(Duration::from_millis(1)).await;
        // Discards the writes that have finished already.
        while self.writes_in_flight.try_join_next().is_some() {}
        if !self.writes_in_flight.is_empty() {
            self.actor.record_coverage(Mark::ShutDownUnderLoad);
        }
        let shutdown_began_ns = self.actor.progress().now_ns;
        let had_lock = self.holds_lock();
        let mut guard = self.lock_guard.take();
        // In half of the cases the application drops its guard first. Otherwise it keeps it until the shutdown revokes the lock.
        let drops_guard_first = guard.is_some() && !self.actor.one_in(2);
        if drops_guard_first {
            guard = None;
        }
        let hold_until_lost = async {
            if let Some(guard) = guard {
                guard.lost().await;
            }
        };
        let (shutdown_result, ()) = tokio::join!(biased; shutdown, hold_until_lost);
        lock_mutex(&self.host_history).shutdown_with_lock_at_ns = had_lock.then_some(shutdown_began_ns);
        self.check_handles_are_closed().await;
        shutdown_result
    }

    /// Checks that the client and each handle fail at once after the shutdown. The arguments of the calls do not matter.
    async fn check_handles_are_closed(mut self) {
        let actor = &self.actor;
        let client = &self.client;
        let writes_ended = async { while self.writes_in_flight.join_next().await.is_some() {} };
        if timeout(FAIL_FAST_TIMEOUT, writes_ended).await.is_err() {
            actor.report_violation(Rule::Clients, "a write outlasts the shutdown of its client".to_owned());
        }
        let closed_error = || PartitionError::from(ClientError::Closed);
        expect_failure(actor, "get", client.get("key"), ClientError::Closed).await;
        expect_failure(actor, "put", client.put("key", "value"), ClientError::Closed).await;
        expect_failure(actor, "lock", client.lock("lock", Duration::from_secs(1)), ClientError::Closed).await;
        if let Some(watch) = &mut self.watch {
            expect_failure(actor, "Watch::next", Watch::next(watch), ClientError::Closed).await;
        }
        let Some(manager) = self.partition_manager else { return };
        let producer = Producer::new(Arc::clone(&manager), "topic", ProducerSettings::default());
        let partition = 0;
        let record = Record { key: None, value: "late".into() };
        let sending = producer.send_to(partition, record);
        expect_failure(actor, "Producer::send_to", sending, ProduceFailure::from(closed_error())).await;
        let mut consumer = Consumer::new(manager, "topic", partition, StartAt::Earliest);
        expect_failure(actor, "Consumer::next", consumer.next(), ConsumeFailure::from(closed_error())).await;
    }
}

/// Checks that a call fails at once with this error.
async fn expect_failure<T, E: Debug + PartialEq>(
    actor: &Actor,
    call_name: &str,
    call: impl Future<Output = Result<T, E>>,
    expected_error: E,
) {
    // The value of a successful call is discarded, because it need not be comparable or printable.
    let outcome = timeout(FAIL_FAST_TIMEOUT, call).await.map(|result| result.map(|_value| ()));
    if outcome != Ok(Err(expected_error)) {
        actor.report_violation(Rule::Clients, format!("after a shutdown, {call_name} ends with {outcome:?}"));
    }
}
