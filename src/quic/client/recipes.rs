//! Locks, elections, semaphores, barriers and registrations, for the programs of a cluster.
//!
//! All of them are a queue in the key-value map. Each participant adds a key that belongs to its [`Lease`], and the log
//! index at which the key was created is its place in the queue. The recipes differ only in who may go on:
//!
//! | call | goes on when |
//! |---|---|
//! | [`lock`](Lease::lock), [`elect`](Lease::elect) | it is the first |
//! | [`lock_shared`](Lease::lock_shared) | no participant before it wants to be alone |
//! | [`acquire`](Lease::acquire) | fewer than the limit are before it |
//! | [`meet`](Lease::barrier) | as many as expected are there |
//! | [`register`](Lease::register) | at once |
//!
//! If a program is gone, its session ends, its keys are deleted, and the next one goes on.
//!
//! # Two holders at the same time
//!
//! In real time, [two programs can believe](crate::guide::coordination#two-holders-at-the-same-time) that they hold a lock.
//! So each holder has a *fencing token*, [`LockGuard::token`], which is greater than those of all earlier holders. Send it with
//! each request to the resource that the lock protects. The resource remembers the greatest token that it has seen, and
//! rejects lower ones. Of shared locks it remembers only the tokens of those that were alone: several readers may come in
//! any order. The tokens of semaphores tell the holders apart, but do not fence them.

use core::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::lease::Lease;
use super::session::PAUSE;
use super::watch::Watch;
use crate::client::{Answered, Holding, Place, Queue, RECIPE_PREFIX, Rule, is_place, shares};
use crate::id::LogIndex;
use crate::kv::{Entry, Operation, Outcome, Range, Test, Transaction};
use crate::quic::{Client, ClientError};

/// Time after which a program begins to follow the key of its place. Most locks are released before.
const FOLLOWED_AFTER: Duration = Duration::from_secs(1);

/// A place in a queue that may go on: a lock, an office, a permit, or a registration.
///
/// It ends when it is [released](LockGuard::release), when it is dropped, on any thread, or when its lease is lost.
#[derive(Debug)]
#[must_use = "it is released when it is dropped"]
pub struct LockGuard {
    taken: Taken,
    token: LogIndex,
    /// The lease of the place, which is also lost when the key of the place is gone.
    lease: Lease,
    /// Follows the key.
    follower: AbortHandle,
}

/// A key in a queue. It is deleted when this value is dropped, also while its owner waits.
#[derive(Debug)]
struct Taken {
    lease: Lease,
    place: Place,
    is_released: bool,
}

impl LockGuard {
    /// Returns the [fencing token](crate::guide::coordination).
    #[must_use]
    pub fn token(&self) -> u64 {
        self.token.value()
    }

    /// Returns the lease. It also tells how long it lasts, and when it is lost, or when the key of the place is gone.
    #[must_use]
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Waits until the place is lost: its lease was not renewed in time, or an operator has deleted its key. Run what the place
    /// protects beside this future, and stop it when this one ends.
    pub async fn lost(&self) {
        self.lease.lost().await;
    }

    /// Replaces the value that others see, such as the address of a leader or of an instance. The place keeps its
    /// position and its mode.
    ///
    /// # Errors
    ///
    /// [`ClientError::LeaseLost`] if the place is lost; else as
    /// [`ClientSession::transact`](crate::quic::ClientSession::transact).
    pub async fn set_value(&self, value: impl Into<Bytes>) -> Result<(), ClientError> {
        let key = self.taken.place.key();
        let session = self.taken.lease.session();
        let is_own = || Transaction::new().when(key.clone(), Test::CreatedAt(self.token));
        let done =
            session.execute(&is_own().then(Operation::hold(key.clone(), value))).await.map_err(of_lease)?;
        match &done.outcomes[..] {
            [Outcome::Put(Some(before))] if is_place(before) => return Ok(()),
            // The key had left its session, so another program may have taken the place. It must not come back.
            [Outcome::Put(_)] => _ = session.execute(&is_own().then(Operation::delete(key.clone()))).await,
            _ => {}
        }
        Err(ClientError::LeaseLost)
    }

    /// Releases the place, and waits until the cluster knows. The next participant can then go on.
    ///
    /// # Errors
    ///
    /// [`ClientError::LeaseLost`] if the place was lost before, so that another program may have had it at the same time; else
    /// as [`ClientSession::transact`](crate::quic::ClientSession::transact). The release is then repeated in the background
    /// until the lease ends.
    pub async fn release(self) -> Result<(), ClientError> {
        self.give_back(false).await
    }

    /// Releases the place of a [barrier](Lease::barrier), and waits until all others have left who were there at the same time. So
    /// each round of a loop begins with an empty barrier.
    ///
    /// # Errors
    ///
    /// As [`LockGuard::release`].
    pub async fn leave(self) -> Result<(), ClientError> {
        self.give_back(true).await
    }

    async fn give_back(mut self, waits: bool) -> Result<(), ClientError> {
        let was_there = self.taken.lease.session().leave(self.taken.place.clone(), waits).await?;
        self.taken.is_released = true;
        if was_there { Ok(()) } else { Err(ClientError::LeaseLost) }
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        self.follower.abort();
    }
}

/// Follows the key of a place until it is gone.
async fn follow_key(client: Client, mut holding: Holding, gone: watch::Sender<bool>) {
    sleep(FOLLOWED_AFTER).await;
    loop {
        let query = holding.query();
        let answer = |answer: &Answered| Ok(((), holding.answered(answer.applied, &answer.answer)?));
        match client.ask_map_for(&query, answer).await {
            Ok(()) => {}
            Err(ClientError::LeaseLost) => {
                gone.send_replace(true);
                return;
            }
            Err(_) => sleep(PAUSE).await,
        }
    }
}

/// A program that has a lock, or waits for it.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct LockPlace {
    /// Whether it has the lock.
    pub holds: bool,
    /// Whether it shares the lock.
    pub is_shared: bool,
    /// Its [fencing token](LockGuard::token).
    pub token: u64,
    /// How it has [described](Lease::set_description) itself.
    pub description: Option<Bytes>,
}

impl Drop for Taken {
    fn drop(&mut self) {
        if self.is_released {
            return;
        }
        let (lease, place) = (self.lease.clone(), self.place.clone());
        // The lease lives as long as this task, so the task must not give up before.
        self.lease.runtime().spawn(async move {
            while lease.session().leave(place.clone(), false).await.is_err() && lease.remaining().is_some() {
                sleep(PAUSE).await;
            }
        });
    }
}

/// Returns the error of a lease for that of its session.
fn of_lease(error: ClientError) -> ClientError {
    if error == ClientError::SessionExpired { ClientError::LeaseLost } else { error }
}

impl Lease {
    /// Waits until no other program holds the lock, and takes it. Waiting programs get it in the order in which they came.
    ///
    /// # Errors
    ///
    /// [`ClientError::LeaseLost`] if the lease is lost meanwhile; else as
    /// [`ClientSession::transact`](crate::quic::ClientSession::transact).
    pub async fn lock(&self, name: &str) -> Result<LockGuard, ClientError> {
        self.enter(Queue::Lock, name, Rule::First, None).await
    }

    /// Takes a lock that others can share. [`Lease::lock`] with the same name waits for all of them, and later calls wait
    /// for it.
    ///
    /// # Errors
    ///
    /// As [`Lease::lock`].
    pub async fn lock_shared(&self, name: &str) -> Result<LockGuard, ClientError> {
        self.enter(Queue::Lock, name, Rule::Shared, None).await
    }

    /// Waits until this program is elected: until all candidates before it have resigned, or are gone. `value` tells others
    /// who the leader is, such as an address; see [`Client::leader`].
    ///
    /// # Errors
    ///
    /// As [`Lease::lock`].
    pub async fn elect(&self, name: &str, value: impl Into<Bytes>) -> Result<LockGuard, ClientError> {
        self.enter(Queue::Election, name, Rule::First, Some(value.into())).await
    }

    /// Waits for one of `permits` permits. All participants must pass the same number.
    ///
    /// # Errors
    ///
    /// As [`Lease::lock`].
    pub async fn acquire(&self, name: &str, permits: usize) -> Result<LockGuard, ClientError> {
        self.enter(Queue::Semaphore, name, Rule::Permits(permits), None).await
    }

    /// Waits until `count` participants have been at the barrier at the same time. Each keeps its place until it releases it. To
    /// use the barrier again and again, [leave](LockGuard::leave) it.
    ///
    /// No participant misses that the barrier was open, even if it was paused until the others had left.
    ///
    /// # Errors
    ///
    /// As [`Lease::lock`].
    pub async fn barrier(&self, name: &str, count: usize) -> Result<LockGuard, ClientError> {
        self.enter(Queue::Barrier, name, Rule::Participants(count), None).await
    }

    /// Adds this program to the list of a service's instances, until its lease ends. `value` is what others need to know,
    /// such as an address; see [`Client::instances`].
    ///
    /// # Errors
    ///
    /// As [`Lease::lock`].
    pub async fn register(&self, service: &str, value: impl Into<Bytes>) -> Result<LockGuard, ClientError> {
        self.enter(Queue::Service, service, Rule::Always, Some(value.into())).await
    }

    /// Adds a key to a queue, and waits until `rule` lets it go on.
    async fn enter(
        &self,
        queue: Queue,
        name: &str,
        rule: Rule,
        value: Option<Bytes>,
    ) -> Result<LockGuard, ClientError> {
        let (session, number) = (self.session(), self.next_place());
        let place = Place::new(queue, &session.client().name(name), rule, session.id(), number);
        // The place exists before its key, so that a caller who gives up in between leaves no key behind.
        let mut taken = Taken { lease: self.clone(), place, is_released: false };
        let goes_on = async {
            let token = session.execute(&taken.place.entry(value)).await?.at;
            taken.place.entered(token);
            session.follow(&mut taken.place, self.patience()).await?;
            Ok::<LogIndex, ClientError>(token)
        };
        let token = tokio::select! {
            biased;
            token = goes_on => token.map_err(of_lease)?,
            () = self.lost() => return Err(ClientError::LeaseLost),
        };
        let (gone, place) = watch::channel(false);
        let holding = Holding::new(taken.place.key().clone(), token);
        let follower =
            self.runtime().spawn(follow_key(session.client().clone(), holding, gone)).abort_handle();
        Ok(LockGuard { lease: self.with_place(place), taken, token, follower })
    }

    /// Describes this program to others, such as its host and process. [`Client::lock_places`] returns the text with each lock
    /// that the program has or waits for.
    ///
    /// # Errors
    ///
    /// As [`ClientSession::transact`](crate::quic::ClientSession::transact).
    pub async fn set_description(&self, text: impl Into<Bytes>) -> Result<(), ClientError> {
        let key = description_of(self.session().id());
        self.session().execute(&Transaction::new().then(Operation::hold(key, text))).await.map(drop)
    }
}

/// Returns the key with the description of a program, by its session.
fn description_of(session: LogIndex) -> String {
    format!("{RECIPE_PREFIX}program/{:016x}", session.value())
}

impl Client {
    /// Returns the name of a queue in the cluster.
    fn name(&self, name: &str) -> String {
        self.namespace.name(name)
    }

    /// Reads a queue in its order.
    async fn in_order(&self, queue: Queue, name: &str) -> Result<Vec<(Bytes, Entry)>, ClientError> {
        let mut entries = self.bare().range(Range::prefix(queue.prefix(&self.name(name)))).await?;
        entries.retain(|(_, entry)| is_place(entry));
        entries.sort_by_key(|(_, entry)| entry.created);
        Ok(entries)
    }

    /// Returns the programs that have a [lock](Lease::lock) or wait for it, in the order in which they came.
    ///
    /// # Errors
    ///
    /// As [`Client::query`].
    pub async fn lock_places(&self, lock: &str) -> Result<Vec<LockPlace>, ClientError> {
        let (mut places, mut all_shared) = (Vec::new(), true);
        for (key, entry) in self.in_order(Queue::Lock, lock).await? {
            let is_shared = shares(&key, &entry);
            all_shared &= is_shared;
            let description = match entry.session {
                Some(session) => self.bare().get(description_of(session)).await?,
                None => None,
            };
            let holds = places.is_empty() || all_shared;
            places.push(LockPlace { holds, is_shared, token: entry.created.value(), description });
        }
        Ok(places)
    }

    /// Returns the value of the leader of an [election](Lease::elect), with its fencing token. `None` if there is no
    /// candidate.
    ///
    /// # Errors
    ///
    /// As [`Client::query`].
    pub async fn leader(&self, election: &str) -> Result<Option<(Bytes, u64)>, ClientError> {
        let candidates = self.in_order(Queue::Election, election).await?;
        Ok(candidates.into_iter().next().map(|(_, entry)| (entry.value, entry.created.value())))
    }

    /// Returns the values of a service's [instances](Lease::register), in the order in which they came.
    ///
    /// # Errors
    ///
    /// As [`Client::query`].
    pub async fn instances(&self, service: &str) -> Result<Vec<Bytes>, ClientError> {
        let instances = self.in_order(Queue::Service, service).await?;
        Ok(instances.into_iter().map(|(_, entry)| entry.value).collect())
    }

    /// Watches the leader of an [election](Lease::elect): after each change, ask for it again.
    ///
    /// # Errors
    ///
    /// As [`Client::watch`].
    pub async fn watch_election(&self, election: &str) -> Result<Watch, ClientError> {
        self.bare().watch(Range::prefix(Queue::Election.prefix(&self.name(election))), None).await
    }

    /// Watches the [instances](Lease::register) of a service: after each change, ask for them again.
    ///
    /// # Errors
    ///
    /// As [`Client::watch`].
    pub async fn watch_instances(&self, service: &str) -> Result<Watch, ClientError> {
        self.bare().watch(Range::prefix(Queue::Service.prefix(&self.name(service))), None).await
    }

    /// Opens a lease, and waits for a lock, which ends with the lease. See [`Lease::lock`].
    ///
    /// # Errors
    ///
    /// As [`Client::lease`] and [`Lease::lock`].
    pub async fn lock(&self, name: &str, lifetime: Duration) -> Result<LockGuard, ClientError> {
        self.lease(lifetime).await?.lock(name).await
    }
}
