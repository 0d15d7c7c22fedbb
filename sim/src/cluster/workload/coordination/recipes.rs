//! The participants of locks, elections, semaphores, barriers and service registrations.
//!
//! Each program has two participants on one lease. A participant that waits when the work is over keeps waiting, so a queue
//! that does not advance keeps the run from ending.

use rivven_cluster::client::{ClientError, Queue, Rule as GrantRule};
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{INDEXES, Operation, Range, Test, Transaction};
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

/// A recipe of the manual.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Recipe {
    Lock,
    Election,
    Semaphore,
    Barrier,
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
    if actor.one_in(2) {
        actor.call_ignoring_result(lease.end()).await;
    }
}

impl Participant<'_> {
    async fn run(&self, recipes: [Recipe; 2]) {
        let actor = self.actor;
        let mut barrier_round = 0_u64;
        let [main_recipe, other_recipe] = recipes;
        while actor.is_active(Traffic::Log) && self.report_lease_if_valid() {
            let quits = actor.one_in(30);
            if quits {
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
                    if self.pass_barrier(&format!("{}.{barrier_round}", self.name)).await.is_err() {
                        // The entries of a failed round may still be there, and would count in the next one.
                        barrier_round += 1;
                    }
                    actor.sleep_random_millis(50, 600).await;
                    continue;
                }
            };
            if let Ok(guard) = self.acquire_place(queue, grant_rule).await {
                self.hold(guard, queue, grant_rule).await;
            }
            actor.sleep_random_millis(5, 250).await;
        }
    }

    /// Checks that the lease is valid, and reports until when the program may rely on it.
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

    /// Waits until the queue grants it a place. Some participants give up: by the lease's timeout, or by dropping the call.
    async fn acquire_place(&self, queue: Queue, grant_rule: GrantRule) -> Result<LockGuard, ClientError> {
        let actor = self.actor;
        let wait_timeout = self.actor.random_millis(1, 200);
        let lease =
            if actor.one_in(8) { Lease::with_timeout(self.lease, wait_timeout) } else { self.lease.clone() };
        let acquisition = actor.call(async {
            match (queue, grant_rule) {
                (Queue::Election, _) => lease.elect(RECIPE_NAME, self.name.clone()).await,
                (Queue::Semaphore, _) => lease.acquire(RECIPE_NAME, PERMIT_COUNT).await,
                (Queue::Service, _) => lease.register(RECIPE_NAME, self.name.clone()).await,
                (_, GrantRule::Shared) => lease.lock_shared(RECIPE_NAME).await,
                (_, _) => Lease::lock(&lease, RECIPE_NAME).await,
            }
        });
        if actor.one_in(6) {
            timeout(wait_timeout, acquisition).await.map_err(|_| ClientError::NotFree)?
        } else {
            acquisition.await
        }
    }

    /// Returns the record of a place in a queue that this participant has just obtained.
    fn begin_tenure(&self, guard: &LockGuard, queue_prefix: String, grant_rule: GrantRule) -> Tenure {
        let progress = self.actor.progress();
        let token = LogIndex::new(guard.token());
        Tenure {
            queue: queue_prefix.into(),
            turn: grant_rule,
            token,
            since: progress.last_index,
            from: progress.now_ns,
            until: progress.now_ns,
        }
    }

    /// Holds its place for a while, sometimes longer than a session lasts without a renewal, and leaves in some way.
    async fn hold(&self, guard: LockGuard, queue: Queue, grant_rule: GrantRule) {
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
        tenure.until = actor.progress().now_ns;
        actor.observe(Observation::Held(tenure));
        self.report_lease_if_valid();
        // If none of these cases applies, the guard is merely dropped.
        if actor.injects_fault_one_in(8) {
            actor.crash(self.client);
        } else if actor.one_in(12) {
            self.break_own_lock(&guard, queue).await;
        } else if !actor.one_in(4) {
            actor.call_ignoring_result(guard.release()).await;
        }
    }

    /// Uses one of the operations on a place that is held.
    async fn use_place(&self, guard: &LockGuard, queue: Queue, grant_rule: GrantRule) {
        let client = self.client;
        match self.actor.below(6) {
            0 | 1 => self.actor.call_ignoring_result(guard.set_value(self.name.clone())).await,
            2 => {
                // Below the feature level `INDEXES`, a plain write takes the key from its session.
                let keeps_session = self
                    .actor
                    .call(client.metadata())
                    .await
                    .is_ok_and(|(_, metadata)| metadata.feature_level() >= INDEXES);
                if let Some(key) = self.key_of_place(guard, queue).await
                    && keeps_session
                {
                    self.actor.call_ignoring_result(client.put(key, "overwritten")).await;
                }
            }
            // A tool that copies keys leaves one without a session in the queue.
            4 if self.actor.one_in(8) => {
                self.actor
                    .call_ignoring_result(client.put(format!("{}copy", queue.prefix(RECIPE_NAME)), ""))
                    .await
            }
            5 if grant_rule == GrantRule::First => _ = self.evict_waiter(guard, queue).await,
            _ => {}
        }
    }

    /// Deletes the key of a waiter, as an operator may, while this participant holds the lock.
    async fn evict_waiter(&self, guard: &LockGuard, queue: Queue) -> Option<()> {
        let entries =
            self.actor.call(self.client.range(Range::prefix(queue.prefix(RECIPE_NAME)))).await.ok()?;
        let (own_key, own_entry) =
            entries.iter().find(|(_, entry)| entry.created.value() == guard.token())?;
        let (waiter_key, _) =
            self.actor.pick(entries.iter().filter(|(_, other)| other.created > own_entry.created))?;
        let eviction = Transaction::new()
            .when(own_key.clone(), Test::CreatedAt(own_entry.created))
            .then(Operation::delete(waiter_key.clone()));
        self.actor.call_ignoring_result(self.client.transact(&eviction)).await;
        Some(())
    }

    /// Looks up the key that stands for a guard in its queue. The guard's token is the index at which that key was created.
    async fn key_of_place(&self, guard: &LockGuard, queue: Queue) -> Option<bytes::Bytes> {
        let entries =
            self.actor.call(self.client.range(Range::prefix(queue.prefix(RECIPE_NAME)))).await.ok()?;
        entries.into_iter().find(|(_, entry)| entry.created.value() == guard.token()).map(|(key, _)| key)
    }

    /// Deletes the key of its place, as a careless operator might, and waits until the guard notices.
    async fn break_own_lock(&self, guard: &LockGuard, queue: Queue) {
        if let Some(key) = self.key_of_place(guard, queue).await
            && self.actor.call(self.client.delete(key)).await == Ok(true)
        {
            guard.lost().await;
            self.actor.hit(Mark::LockBroken);
        }
    }

    /// Sends all participants of one round to a barrier, at different times.
    async fn pass_barrier(&self, name: &str) -> Result<(), ClientError> {
        let actor = self.actor;
        let waits_for_others = self.actor.one_in(2);
        let pass = || async {
            sleep(actor.random_millis(0, 150)).await;
            let guard = actor.call(self.lease.barrier(name, BARRIER_SIZE)).await?;
            let tenure =
                self.begin_tenure(&guard, Queue::Barrier.prefix(name), GrantRule::Participants(BARRIER_SIZE));
            actor.observe(Observation::Held(tenure));
            if waits_for_others { actor.call(guard.leave()).await } else { actor.call(guard.release()).await }
        };
        tokio::try_join!(biased; pass(), pass(), pass())?;
        actor.hit(Mark::BarrierPassed);
        Ok(())
    }
}
