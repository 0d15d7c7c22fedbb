//! Locks, elections, semaphores, barriers and service registrations.
//!
//! Each recipe is a queue in the key-value store. A participant adds an ephemeral key that belongs to its [`Lease`],
//! and the log index at which the key was created orders the queue. The recipes differ only in when a call returns:
//!
//! | call | returns when |
//! |---|---|
//! | [`lock`](Lease::lock), [`elect`](Lease::elect) | its entry is the first |
//! | [`lock_shared`](Lease::lock_shared) | no earlier entry is exclusive |
//! | [`acquire`](Lease::acquire) | there are fewer earlier entries than permits |
//! | [`barrier`](Lease::barrier) | the expected number of participants has arrived |
//! | [`register`](Lease::register) | its entry exists |
//!
//! The key of a participant is its *entry*, which the sans-IO client calls a [`Place`].
//!
//! When a client fails, its session expires, its keys are deleted, and the next participant proceeds.

use core::time::Duration;

use bytes::Bytes;
use tokio::task::AbortHandle;
use tokio::time::sleep;

use super::lease::Lease;
use super::lifecycle::Stage;
use super::session::{LeaveMode, RETRY_DELAY, Releasable};
use super::watch::{HandledAnswer, Watch};
use crate::application::kv::{Entry, Operation, Outcome, Range, Test, Transaction, system};
use crate::base::id::LogIndex;
use crate::client::{Answered, Holding, Place, Queue, Rule, is_queue_entry, is_shared_entry};
use crate::node::Rejection;
use crate::quic::signal::Signal;
use crate::quic::{Client, ClientError};

/// Delay before a guard starts to watch its key. Most locks are released earlier.
const KEY_WATCH_DELAY: Duration = Duration::from_secs(1);
/// For a queue entry that carries no value of the application.
const NO_VALUE: Option<Bytes> = None;
/// Starts a watch at the current log index.
const FROM_NOW: Option<LogIndex> = None;

/// A guard for a distributed lock, a leadership, a semaphore permit, a barrier or a service registration.
///
/// [`Client::lock`] and the methods of [`Lease`] return it. Call [`release`](Self::release) to release the lock and
/// wait for the commit. Dropping the guard, on any thread, releases the lock in the background. A
/// [shutdown](Client::shutdown) waits for that.
///
/// Unlike a local mutex, a distributed lock can be lost while you hold the guard: its lease can expire, or an operator
/// can end its session. Run the protected work in a `tokio::select!` with [`lost`](Self::lost).
///
/// # Fencing
///
/// A paused process can resume after its lock has passed to another client, and act before it notices. To protect an
/// external resource, send the [`token`](Self::token) with every read and every write. On both, the resource must store
/// the highest token that it has seen, and reject lower ones. For data in the cluster, write through
/// `guard.lease().session()` instead. `docs/develop/locks.md#fencing-tokens` explains both methods.
///
/// To break a lock, [end the session](Client::end_sessions) of its holder. Deleting its key does not fence that session.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use rivven_cluster::{Client, ClientError};
///
/// # async fn write_backup(_token: u64) {}
/// async fn backup(client: &Client) -> Result<(), ClientError> {
///     let guard = client.lock("backup", Duration::from_secs(10)).await?;
///     tokio::select! {
///         () = write_backup(guard.token()) => guard.release().await,
///         () = guard.lost() => Err(ClientError::LeaseLost), // cancels the backup
///     }
/// }
/// ```
#[derive(Debug)]
#[must_use = "it is released when it is dropped"]
#[doc(alias("mutex", "Held"))]
pub struct LockGuard {
    key_guard: QueueKeyGuard,
    /// The fencing token: the log index at which the key was created.
    token: LogIndex,
    /// A clone of `key_guard.lease` that is also lost when the guard's key is deleted.
    lease: Lease,
    /// Task that watches the key.
    key_watcher: AbortHandle,
}

/// A key in a queue. It is deleted when this value is dropped, also while its owner waits.
#[derive(Debug)]
struct QueueKeyGuard {
    lease: Lease,
    /// The queue entry: its key, and the progress of the wait for its turn.
    place: Place,
    /// Whether the key was deleted or never written, so that dropping this value has nothing to do.
    is_released: bool,
}

impl Drop for QueueKeyGuard {
    fn drop(&mut self) {
        if self.is_released {
            return;
        }
        let lease = self.lease.clone();
        let place = self.place.clone();
        // This task keeps the lease alive until the key is removed, the lease is lost, or the removal is denied.
        self.lease.session().client().spawn_release(self.lease.runtime(), async move {
            lease.session().release(Releasable::QueueEntry(Box::new(place))).await;
        });
    }
}

impl LockGuard {
    /// Returns the fencing token, which is higher than that of every earlier exclusive holder.
    ///
    /// Shared holders can reach a resource in any order, so the resource must store only the tokens of exclusive
    /// holders. The tokens of a semaphore identify its holders, but cannot fence them.
    #[must_use]
    #[doc(alias = "fencing_token")]
    pub fn token(&self) -> u64 {
        self.token.value()
    }

    /// Returns the lease of this guard.
    ///
    /// This clone also reports itself as lost when the guard's key is deleted.
    #[must_use]
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Waits until the lock is lost: its lease was lost, its key was deleted, or the client may no longer read the key.
    ///
    /// The guard starts to watch its key one second after it was created, so it reports an earlier deletion only then.
    /// This method is cancel safe.
    pub async fn lost(&self) {
        self.lease.lost().await;
    }

    /// Replaces the value that other clients see, such as the address of a leader or an instance.
    ///
    /// This changes neither the order of the queue nor the mode of a lock. Clients of 0.1.2 and earlier read the mode
    /// from the value, so upgrade all clients of a lock before you set its value.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::LeaseLost`] if the lock is lost. Otherwise fails like
    /// [`ClientSession::transact`](crate::quic::ClientSession::transact).
    #[doc(alias = "proclaim")]
    pub async fn set_value(&self, value: impl Into<Bytes>) -> Result<(), ClientError> {
        let key = self.key_guard.place.key();
        let session = self.key_guard.lease.session();
        // Applies an operation only if the key is still the one that this guard has created.
        let if_still_held =
            |operation| Transaction::new().when(key.clone(), Test::CreatedAt(self.token)).then(operation);
        // `hold` writes an ephemeral key, which belongs to the session.
        let update = if_still_held(Operation::hold(key.clone(), value));
        let update_result = session.transact_with_full_keys(&update).await.map_err(expired_as_lease_lost)?;
        match &update_result.outcomes[..] {
            // The key was overwritten, and still belonged to the session.
            [Outcome::Put(Some(overwritten))] if is_queue_entry(overwritten) => return Ok(()),
            // The key had been detached from its session, so another client may hold the lock. The write has attached it
            // again, so delete it.
            [Outcome::Put(_)] => {
                let _ = session.transact_with_full_keys(&if_still_held(Operation::delete(key.clone()))).await;
            }
            // The condition has failed, so the key is gone.
            _ => {}
        }
        Err(ClientError::LeaseLost)
    }

    /// Releases the lock, and waits until the cluster has committed the release.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::LeaseLost`] if the lock had already been lost, so another client may have held it at the
    /// same time. Otherwise fails like [`ClientSession::transact`](crate::quic::ClientSession::transact), and the
    /// client retries the release in the background until the lease ends.
    pub async fn release(self) -> Result<(), ClientError> {
        self.remove_entry(LeaveMode::Immediately).await
    }

    /// Leaves a [barrier](Lease::barrier), and waits until all participants of this round have left it.
    ///
    /// Use this instead of [`release`](Self::release) in a loop, so that each round starts with an empty barrier.
    ///
    /// # Errors
    ///
    /// Fails like [`LockGuard::release`]. Returns [`ClientError::LeaseLost`] if the lease runs out while no node answers.
    pub async fn leave(self) -> Result<(), ClientError> {
        let lease = self.key_guard.lease.clone();
        // The wait for the other participants has no timeout, so the loss of the lease has to end it.
        let lease_lost = async {
            lease.lost_ignoring_shutdown().await;
            if lease.session().client().has_reached(Stage::Closed) {
                // Never complete, so that `remove_entry` reports the closed client.
                core::future::pending().await
            }
        };
        tokio::select! {
            biased;
            result = self.remove_entry(LeaveMode::WaitForOthers) => result,
            () = lease_lost => Err(ClientError::LeaseLost),
        }
    }

    async fn remove_entry(mut self, mode: LeaveMode) -> Result<(), ClientError> {
        let was_in_queue =
            self.key_guard.lease.session().leave_queue(self.key_guard.place.clone(), mode).await?;
        self.key_guard.is_released = true;
        if was_in_queue { Ok(()) } else { Err(ClientError::LeaseLost) }
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        self.key_watcher.abort();
    }
}

/// Watches the key of a guard. Raises `key_deleted` when the key is gone, or when the client is denied access to it.
///
/// [`Holding`] is the sans-IO state of that watch: it supplies the queries, and interprets their answers.
async fn watch_key(client: Client, mut key_watch: Holding, key_deleted: Signal<bool>) {
    sleep(KEY_WATCH_DELAY).await;
    loop {
        let query = key_watch.query();
        let on_answer = |response: &Answered| {
            let has_changes = key_watch.answered(response.applied, &response.answer)?;
            Ok(HandledAnswer { value: (), has_changes })
        };
        match client.query_or_watch_store(&query, on_answer).await {
            Ok(()) => {}
            Err(ClientError::LeaseLost | ClientError::Rejected(Rejection::Denied(_))) => {
                key_deleted.set(true);
                return;
            }
            Err(_) => sleep(RETRY_DELAY).await,
        }
    }
}

/// A holder or a waiter of a lock, returned by [`Client::lock_places`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
#[doc(alias("LockEntry", "LockHolder", "LockWaiter"))]
pub struct LockPlace {
    /// Whether the client holds the lock. Otherwise it is waiting.
    pub holds: bool,
    /// Whether the client requested a shared lock.
    pub is_shared: bool,
    /// The [fencing token](LockGuard::token) of the entry.
    pub token: u64,
    /// The text that the client has set with [`Lease::set_description`].
    pub description: Option<Bytes>,
}

/// Maps an expired session to a lost lease.
fn expired_as_lease_lost(error: ClientError) -> ClientError {
    if error == ClientError::SessionExpired { ClientError::LeaseLost } else { error }
}

impl Lease {
    /// Waits for an exclusive lock, and returns its guard.
    ///
    /// Waiters get the lock in FIFO order. Locks are not reentrant: a second call with the same name waits for the
    /// first, even on the same lease. To stop waiting, drop the future or use [`with_timeout`](Self::with_timeout).
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::LeaseLost`] if the lease is lost while waiting, and [`ClientError::NotFree`] if the wait
    /// exceeds the limit of [`with_timeout`](Self::with_timeout). Returns [`Rejection::Denied`] if the client loses its access
    /// while it waits. Otherwise fails like [`ClientSession::transact`](crate::quic::ClientSession::transact).
    pub async fn lock(&self, name: &str) -> Result<LockGuard, ClientError> {
        self.enter_queue(Queue::Lock, name, Rule::First, NO_VALUE).await
    }

    /// Waits for a shared lock, and returns its guard.
    ///
    /// Together with [`lock`](Self::lock), this is a read-write lock. A shared request waits for all earlier exclusive
    /// requests with the same name, so readers cannot starve a writer.
    ///
    /// # Errors
    ///
    /// Fails like [`Lease::lock`].
    #[doc(alias("rwlock", "read_lock"))]
    pub async fn lock_shared(&self, name: &str) -> Result<LockGuard, ClientError> {
        self.enter_queue(Queue::Lock, name, Rule::Shared, NO_VALUE).await
    }

    /// Campaigns in an election, and waits until this client is the leader.
    ///
    /// Candidates become the leader in FIFO order. [`Client::leader`] returns the leader's `value`, such as its
    /// address. Release or drop the guard to resign.
    ///
    /// # Errors
    ///
    /// Fails like [`Lease::lock`].
    #[doc(alias = "campaign")]
    pub async fn elect(&self, name: &str, value: impl Into<Bytes>) -> Result<LockGuard, ClientError> {
        self.enter_queue(Queue::Election, name, Rule::First, Some(value.into())).await
    }

    /// Waits for a permit of a semaphore that has `permits` permits.
    ///
    /// All clients of the semaphore must pass the same number.
    ///
    /// # Errors
    ///
    /// Fails like [`Lease::lock`].
    #[doc(alias = "semaphore")]
    pub async fn acquire(&self, name: &str, permits: usize) -> Result<LockGuard, ClientError> {
        self.enter_queue(Queue::Semaphore, name, Rule::Permits(permits), NO_VALUE).await
    }

    /// Waits until `count` participants are at a barrier at the same time.
    ///
    /// The call returns even if this process was paused at that moment and the others have left since. A participant
    /// counts as present until it releases its guard. To reuse the barrier, end each round with [`LockGuard::leave`].
    ///
    /// # Errors
    ///
    /// Fails like [`Lease::lock`].
    pub async fn barrier(&self, name: &str, count: usize) -> Result<LockGuard, ClientError> {
        self.enter_queue(Queue::Barrier, name, Rule::Participants(count), NO_VALUE).await
    }

    /// Registers an instance of a service, until the guard is dropped or the lease ends.
    ///
    /// [`Client::instances`] returns the `value` of each instance, such as its address.
    ///
    /// # Errors
    ///
    /// Fails like [`Lease::lock`].
    pub async fn register(&self, service: &str, value: impl Into<Bytes>) -> Result<LockGuard, ClientError> {
        self.enter_queue(Queue::Service, service, Rule::Always, Some(value.into())).await
    }

    /// Adds a key to a queue, and waits until `rule` lets it proceed. `value` is the application's value for the key, if any.
    async fn enter_queue(
        &self,
        queue: Queue,
        name: &str,
        rule: Rule,
        value: Option<Bytes>,
    ) -> Result<LockGuard, ClientError> {
        let session = self.session();
        let entry_number = self.next_queue_entry_number();
        session.client().fail_if_shutdown_reached(Stage::Draining).await?;
        let place =
            Place::new(queue, &session.client().prefixed_name(name), rule, session.id(), entry_number);
        // Create the guard before the key, so that a cancelled call leaves no key behind.
        let mut key_guard = QueueKeyGuard { lease: self.clone(), place, is_released: false };

        let token = tokio::select! {
            biased;
            result = self.write_key_and_wait(&mut key_guard, value) => result.map_err(expired_as_lease_lost)?,
            () = self.lost() => {
                // A shutdown also counts as a loss, but has its own error.
                session.client().fail_if_shutdown_reached(Stage::Draining).await?;
                return Err(ClientError::LeaseLost);
            }
        };
        let key_deleted = Signal::new(false);
        let key_watch = Holding::new(key_guard.place.key().clone(), token);
        let client = session.client();
        let key_watcher =
            client.spawn(self.runtime(), watch_key(client.clone(), key_watch, key_deleted.clone()));
        Ok(LockGuard { lease: self.with_key_deleted_signal(key_deleted), key_guard, token, key_watcher })
    }

    /// Writes the key of a queue entry, waits until it may proceed, and returns its fencing token.
    async fn write_key_and_wait(
        &self,
        key_guard: &mut QueueKeyGuard,
        value: Option<Bytes>,
    ) -> Result<LogIndex, ClientError> {
        let session = self.session();
        let add_entry_transaction = key_guard.place.entry(value);
        let result = session.transact_with_full_keys(&add_entry_transaction).await;
        // A denied transaction has written no key. After any other error, the key may exist.
        let is_denied = result.as_ref().is_err_and(|error| error.denial().is_some());
        key_guard.is_released = is_denied;
        // The token is the log index of the transaction.
        let token = result?.at;
        key_guard.place.entered(token);
        session.wait_for_turn(&mut key_guard.place, self.wait_timeout()).await?;
        Ok(token)
    }

    /// Sets a text that identifies the owner of this lease, such as its host and process ID.
    ///
    /// [`Client::lock_places`] returns the text with each lock that the lease holds or waits for.
    ///
    /// # Errors
    ///
    /// Fails like [`ClientSession::transact`](crate::quic::ClientSession::transact).
    pub async fn set_description(&self, text: impl Into<Bytes>) -> Result<(), ClientError> {
        let description_key = system::description_key(self.session().id());
        // The key is ephemeral, so it ends with the lease.
        let put_ephemeral = Operation::hold(description_key, text);
        self.session().transact_with_full_keys(&Transaction::new().then(put_ephemeral)).await?;
        Ok(())
    }
}

/// # Locks, elections and service discovery
impl Client {
    /// Waits for an exclusive lock, under a new lease with this lifetime.
    ///
    /// The lease ends with the guard. To take many locks, create one [`Lease`] and call [`Lease::lock`].
    ///
    /// # Errors
    ///
    /// Fails like [`Client::lease`] and [`Lease::lock`].
    pub async fn lock(&self, name: &str, lifetime: Duration) -> Result<LockGuard, ClientError> {
        self.lease(lifetime).await?.lock(name).await
    }

    /// Returns the holders and waiters of a [lock](Lease::lock), in queue order.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::range`].
    #[doc(alias = "lock_holders")]
    pub async fn lock_places(&self, name: &str) -> Result<Vec<LockPlace>, ClientError> {
        let mut places = Vec::new();
        let mut are_all_shared_so_far = true;
        for (key, entry) in self.read_queue(Queue::Lock, name).await? {
            let is_shared = is_shared_entry(&key, &entry);
            are_all_shared_so_far &= is_shared;
            let description = match entry.session {
                Some(session) => self.without_prefix().get(system::description_key(session)).await?,
                None => None,
            };
            let is_first = places.is_empty();
            let is_holder = is_first || are_all_shared_so_far;
            places.push(LockPlace { holds: is_holder, is_shared, token: entry.created.value(), description });
        }
        Ok(places)
    }

    /// Returns the value and the fencing token of the leader of an [election](Lease::elect).
    ///
    /// Returns `None` if the election has no candidate. For the Raft leader, see [`Client::members`].
    ///
    /// # Errors
    ///
    /// Fails like [`Client::range`].
    pub async fn leader(&self, election: &str) -> Result<Option<(Bytes, u64)>, ClientError> {
        let candidates = self.read_queue(Queue::Election, election).await?;
        let Some((_key, entry)) = candidates.into_iter().next() else { return Ok(None) };
        let token = entry.created.value();
        Ok(Some((entry.value, token)))
    }

    /// Watches the candidates of an [election](Lease::elect).
    ///
    /// Call [`Client::leader`] after you start the watch, and again after each change.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::watch`].
    pub async fn watch_election(&self, election: &str) -> Result<Watch, ClientError> {
        self.without_prefix().watch(self.queue_range(Queue::Election, election), FROM_NOW).await
    }

    /// Returns the values of the [registered](Lease::register) instances of a service, oldest first.
    ///
    /// An instance that has crashed is listed until its lease expires.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::range`].
    pub async fn instances(&self, service: &str) -> Result<Vec<Bytes>, ClientError> {
        let instances = self.read_queue(Queue::Service, service).await?;
        Ok(instances.into_iter().map(|(_, entry)| entry.value).collect())
    }

    /// Watches the [registered](Lease::register) instances of a service.
    ///
    /// Call [`Client::instances`] after you start the watch, and again after each change.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::watch`].
    pub async fn watch_instances(&self, service: &str) -> Result<Watch, ClientError> {
        self.without_prefix().watch(self.queue_range(Queue::Service, service), FROM_NOW).await
    }

    /// Returns the range of the keys of a queue.
    fn queue_range(&self, queue: Queue, name: &str) -> Range {
        Range::prefix(queue.prefix(&self.prefixed_name(name)))
    }

    /// Returns the name of a queue with the client's prefix.
    fn prefixed_name(&self, name: &str) -> String {
        self.namespace.name(name)
    }

    /// Returns the keys and stored values of a queue's participants, oldest first.
    pub(super) async fn read_queue(
        &self,
        queue: Queue,
        name: &str,
    ) -> Result<Vec<(Bytes, Entry)>, ClientError> {
        let mut entries = self.without_prefix().range(self.queue_range(queue, name)).await?;
        entries.retain(|(_, entry)| is_queue_entry(entry));
        entries.sort_by_key(|(_, entry)| entry.created);
        Ok(entries)
    }
}
