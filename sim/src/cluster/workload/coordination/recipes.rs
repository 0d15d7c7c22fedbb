//! The participants of locks, elections, semaphores, barriers and service registrations.
//!
//! The library builds each of these *recipes* on a queue of keys. A participant's entry in a queue is its *place*. The
//! queue's [`GrantRule`] decides when the participant may proceed, and it then gets a [`LockGuard`].
//!
//! Each simulated client has two participants on one lease. A participant that waits when the workload stops keeps waiting,
//! so a queue that does not advance keeps the run from ending.
//!
//! Some calls are spelled `Type::method(…)`, because `tests/smoke/callers.rs` looks for that spelling.

use bytes::Bytes;
use rivven_cluster::client::{ClientError, Queue, Rule as GrantRule};
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{Entry, INDEXES, Operation, Range, Test, Transaction};
use rivven_cluster::rng::Stream;
use rivven_cluster::{Client, Lease, LockGuard};
use tokio::time::{sleep, timeout};

use crate::cluster::app::names::RECIPE_NAME;
use crate::cluster::checkers::{Observation, Tenure};
use crate::cluster::observe::coverage::Mark;
use crate::cluster::scenario::conditions::Traffic;
use crate::cluster::workload::actor::{Actor, Phase, random_session_lifetime};
use crate::kit::runtime::choice::pick;

/// Number of permits of the semaphore.
const PERMIT_COUNT: usize = 2;
/// Number of participants of a barrier.
const BARRIER_SIZE: usize = 3;

/// A coordination primitive of the library.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Recipe {
    Lock,
    Election,
    Semaphore,
    Barrier,
    /// The registration of a service instance.
    Service,
}

impl Recipe {
    pub(super) fn draw(rng: &mut Stream) -> Recipe {
        use Recipe::{Barrier, Election, Lock, Semaphore, Service};
        *pick(rng, &[Lock, Lock, Lock, Lock, Election, Semaphore, Semaphore, Barrier, Barrier, Service])
    }
}

struct Participant<'a> {
    actor: &'a Actor,
    client: &'a Client,
    lease: &'a Lease,
    /// Name that is unique in the run.
    name: String,
}

/// Takes part until the lease is lost, mostly in the first of the `recipes`. `instance_id` is unique in the run.
pub(super) async fn participate(actor: &Actor, client: &Client, instance_id: u64, recipes: [Recipe; 2]) {
    let Ok(lease) = actor.call(Client::lease(client, random_session_lifetime(actor))).await else { return };
    if actor.one_in(4) {
        actor.call_ignoring_result(lease.set_description(format!("program {instance_id:x}"))).await;
    }
    let participant =
        |index: u8| Participant { actor, client, lease: &lease, name: format!("{instance_id:x}.{index}") };
    let first = participant(0);
    let second = participant(1);
    tokio::join!(biased; first.run(recipes), second.run(recipes));
    let revokes_lease = actor.one_in(2);
    if revokes_lease {
        actor.call_ignoring_result(lease.end()).await;
    }
}

impl Participant<'_> {
    async fn run(&self, recipes: [Recipe; 2]) {
        let actor = self.actor;
        let mut failed_barrier_count = 0_u64;
        let [main_recipe, other_recipe] = recipes;
        while actor.may_send(Traffic::Log) && self.report_lease_if_valid() {
            let should_quit = actor.one_in(30);
            if should_quit {
                break;
            }
            let recipe = if actor.one_in(3) { other_recipe } else { main_recipe };
            let (queue, grant_rule) = match recipe {
                Recipe::Lock if actor.one_in(3) => (Queue::Lock, GrantRule::Shared),
                Recipe::Lock => (Queue::Lock, GrantRule::First),
                Recipe::Election => (Queue::Election, GrantRule::First),
                Recipe::Semaphore => (Queue::Semaphore, GrantRule::Permits(PERMIT_COUNT)),
                Recipe::Service => (Queue::Service, GrantRule::Always),
                Recipe::Barrier => {
                    // The places of a failed round may remain and would count in the next, so a failure changes the name.
                    let barrier_name = format!("{}.{failed_barrier_count}", self.name);
                    if self.pass_barrier(&barrier_name).await.is_err() {
                        failed_barrier_count += 1;
                    }
                    actor.sleep_random_millis(50, 600).await;
                    continue;
                }
            };
            if let Ok(guard) = self.acquire_place(queue, grant_rule).await {
                self.hold_place(guard, queue, grant_rule).await;
            }
            actor.sleep_random_millis(5, 250).await;
        }
    }

    /// Returns whether the lease is valid. If so, tells the checkers until when the client may rely on it.
    fn report_lease_if_valid(&self) -> bool {
        let Some(remaining) = self.lease.remaining() else { return false };
        let valid_until_ns =
            self.actor.progress().now_ns + u64::try_from(remaining.as_nanos()).expect("a lease is short");
        self.actor.observe(Observation::LeaseReliance {
            session: self.lease.session().id(),
            until: valid_until_ns,
        });
        true
    }

    /// Joins a queue, and waits until it may proceed. Some calls give up: by their own timeout, or by being dropped.
    async fn acquire_place(&self, queue: Queue, grant_rule: GrantRule) -> Result<LockGuard, ClientError> {
        let actor = self.actor;
        let wait_timeout = actor.random_millis(1, 200);
        let lease =
            if actor.one_in(8) { Lease::with_timeout(self.lease, wait_timeout) } else { self.lease.clone() };
        let acquisition = actor.call(async {
            match (queue, grant_rule) {
                (Queue::Election, _) => lease.elect(RECIPE_NAME, self.name.clone()).await,
                (Queue::Semaphore, _) => lease.acquire(RECIPE_NAME, PERMIT_COUNT).await,
                (Queue::Service, _) => lease.register(RECIPE_NAME, self.name.clone()).await,
                (Queue::Lock, GrantRule::Shared) => lease.lock_shared(RECIPE_NAME).await,
                // An exclusive lock. Barriers do not get here.
                (_, _) => Lease::lock(&lease, RECIPE_NAME).await,
            }
        });
        if actor.one_in(6) {
            timeout(wait_timeout, acquisition).await.unwrap_or(Err(ClientError::NotFree))
        } else {
            acquisition.await
        }
    }

    /// Returns the record of the period in which this participant holds a guard. The period begins now, and is still empty.
    fn begin_tenure(&self, guard: &LockGuard, queue_prefix: String, grant_rule: GrantRule) -> Tenure {
        let progress = self.actor.progress();
        let fencing_token = LogIndex::new(guard.token());
        Tenure {
            queue_prefix: queue_prefix.into(),
            grant_rule,
            token: fencing_token,
            // The place was granted at this log index at the latest.
            granted_by_index: progress.highest_log_index,
            began_ns: progress.now_ns,
            ended_ns: progress.now_ns,
        }
    }

    /// Holds a place for a random time, sometimes longer than a session lasts without a renewal, and then releases it.
    async fn hold_place(&self, guard: LockGuard, queue: Queue, grant_rule: GrantRule) {
        let actor = self.actor;
        let mut tenure = self.begin_tenure(&guard, queue.prefix(RECIPE_NAME), grant_rule);
        let hold_time =
            if actor.one_in(8) { actor.random_millis(1000, 4000) } else { actor.random_millis(10, 400) };
        let work = async {
            self.use_place(&guard, queue, grant_rule).await;
            actor.until_phase(Phase::WorkOver, sleep(hold_time)).await;
        };
        tokio::select! {
            biased;
            () = guard.lost() => {}
            () = work => {}
        }
        tenure.ended_ns = actor.progress().now_ns;
        actor.observe(Observation::Held(tenure));
        self.report_lease_if_valid();
        // If none of these cases applies, the guard is merely dropped.
        if actor.injects_fault_one_in(8) {
            actor.crash(self.client);
        } else if actor.one_in(12) {
            self.delete_own_key(&guard, queue).await;
        } else if !actor.one_in(4) {
            actor.call_ignoring_result(guard.release()).await;
        }
    }

    /// Performs at most one random operation on the queue, while this participant holds a place in it.
    async fn use_place(&self, guard: &LockGuard, queue: Queue, grant_rule: GrantRule) {
        let actor = self.actor;
        match actor.below(6) {
            0 | 1 => actor.call_ignoring_result(guard.set_value(self.name.clone())).await,
            2 => self.overwrite_own_key(guard, queue).await,
            // Adds a key without a session to the queue, as a tool that copies keys would.
            4 if actor.one_in(8) => {
                let orphan_key = format!("{}copy", queue.prefix(RECIPE_NAME));
                actor.call_ignoring_result(self.client.put(orphan_key, "")).await;
            }
            5 if grant_rule == GrantRule::First => self.evict_waiter(guard, queue).await,
            _ => {}
        }
    }

    /// Overwrites the key of the participant's place with a plain write. The participant must keep the place.
    async fn overwrite_own_key(&self, guard: &LockGuard, queue: Queue) {
        // Below the feature level `INDEXES`, a plain write detaches the key from its session.
        let key_stays_attached = match self.actor.call(self.client.metadata()).await {
            Ok((_, metadata)) => metadata.feature_level() >= INDEXES,
            Err(_) => false,
        };
        let Some(key) = self.key_of_place(guard, queue).await else { return };
        if key_stays_attached {
            self.actor.call_ignoring_result(self.client.put(key, "overwritten")).await;
        }
    }

    /// Deletes the key of a waiter, as an operator may, while this participant holds the lock.
    async fn evict_waiter(&self, guard: &LockGuard, queue: Queue) {
        let Ok(entries) = self.read_queue(queue).await else { return };
        let Some((own_key, own_entry)) = entries.iter().find(|(_, entry)| is_place_of(guard, entry)) else {
            return;
        };
        let waiters = entries.iter().filter(|(_, entry)| entry.created > own_entry.created);
        let Some((waiter_key, _)) = self.actor.pick(waiters) else { return };
        // The condition holds only while this participant still has its place.
        let eviction = Transaction::new()
            .when(own_key.clone(), Test::CreatedAt(own_entry.created))
            .then(Operation::delete(waiter_key.clone()));
        self.actor.call_ignoring_result(self.client.transact(&eviction)).await;
    }

    /// Looks up the key that stands for a guard in its queue.
    async fn key_of_place(&self, guard: &LockGuard, queue: Queue) -> Option<Bytes> {
        let entries = self.read_queue(queue).await.ok()?;
        let (key, _) = entries.into_iter().find(|(_, entry)| is_place_of(guard, entry))?;
        Some(key)
    }

    async fn read_queue(&self, queue: Queue) -> Result<Vec<(Bytes, Entry)>, ClientError> {
        self.actor.call(self.client.range(Range::prefix(queue.prefix(RECIPE_NAME)))).await
    }

    /// Deletes the key of the participant's place, as a careless operator might, and waits until the guard notices.
    async fn delete_own_key(&self, guard: &LockGuard, queue: Queue) {
        let Some(key) = self.key_of_place(guard, queue).await else { return };
        let Ok(did_key_exist) = self.actor.call(self.client.delete(key)).await else { return };
        if did_key_exist {
            guard.lost().await;
            self.actor.record_coverage(Mark::LockBroken);
        }
    }

    /// Plays all [`BARRIER_SIZE`] parties of one round of a barrier, which arrive at different times.
    async fn pass_barrier(&self, name: &str) -> Result<(), ClientError> {
        let actor = self.actor;
        // Unlike `release`, `leave` waits until the other parties have left, too.
        let waits_for_others = actor.one_in(2);
        let play_party = || async {
            sleep(actor.random_millis(0, 150)).await;
            let guard = actor.call(self.lease.barrier(name, BARRIER_SIZE)).await?;
            let tenure =
                self.begin_tenure(&guard, Queue::Barrier.prefix(name), GrantRule::Participants(BARRIER_SIZE));
            actor.observe(Observation::Held(tenure));
            if waits_for_others { actor.call(guard.leave()).await } else { actor.call(guard.release()).await }
        };
        tokio::try_join!(biased; play_party(), play_party(), play_party())?;
        actor.record_coverage(Mark::BarrierPassed);
        Ok(())
    }
}

/// Returns whether an entry of a queue stands for a guard, whose token is the log index at which its key was created.
fn is_place_of(guard: &LockGuard, entry: &Entry) -> bool {
    entry.created.value() == guard.token()
}
