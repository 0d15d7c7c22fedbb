//! [`Lease`]: a session that is renewed in the background, and that reports its loss before the cluster expires it.
//!
//! [`LeaseTime`](crate::client::LeaseTime) decides when a lease is renewed, and until when it is valid.

use core::future::pending;
use core::time::Duration;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::runtime::Handle;
use tokio::task::AbortHandle;
use tokio::time::{sleep, sleep_until, timeout_at};

use super::lifecycle::Stage;
use crate::base::first::take_first_ready;
use crate::node::Rejection;
use crate::quic::signal::{SetOnDrop, Signal};
use crate::quic::{Client, ClientError, ClientSession};

/// Delay before a failed renewal is repeated.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A session that the client keeps alive, and the basis of locks and ephemeral keys.
///
/// [`Client::lease`] creates a lease with a lifetime (TTL), and a background task renews it. If the process crashes or
/// cannot reach the cluster, the lease expires, and the cluster deletes its keys and releases its locks. One lease can
/// hold many locks, so share it within a process. Clones refer to the same lease.
///
/// | To | Use |
/// |---|---|
/// | take an exclusive or a shared lock | [`lock`](Self::lock), [`lock_shared`](Self::lock_shared) |
/// | run for leader | [`elect`](Self::elect) |
/// | take a permit of a semaphore | [`acquire`](Self::acquire) |
/// | wait for other processes | [`barrier`](Self::barrier) |
/// | register an instance of a service | [`register`](Self::register) |
/// | write ephemeral keys | [`session`](Self::session), with [`Operation::hold`](crate::kv::Operation::hold) |
///
/// # Losing a lease
///
/// The client renews an idle lease after a quarter of its lifetime. It considers the lease lost when 90% of the
/// lifetime has passed since it sent the last acknowledged renewal or command, which is before the cluster expires it. It
/// is also lost as soon as a renewal fails because the client's certificate is revoked or no longer valid, or because
/// an operator has ended its session, and when the client [shuts down](Client::shutdown).
/// [`lost`](Self::lost) then completes, and you must stop the work that the lease protects. A lost lease never
/// recovers; create a new one.
///
/// [`end`](Self::end) revokes the lease. Dropping the last clone revokes it in the background, unless a clone of its
/// session is still in use. Each [`LockGuard`](crate::LockGuard) holds a clone of its lease.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
///
/// use rivven_cluster::kv::{Operation, Transaction};
/// use rivven_cluster::{Client, ClientError};
///
/// /// Publishes a key for as long as this process is alive and connected.
/// async fn announce(client: &Client) -> Result<(), ClientError> {
///     let lease = client.lease(Duration::from_secs(10)).await?;
///     lease
///         .session()
///         .transact(&Transaction::new().then(Operation::hold("workers/7", "idle")))
///         .await?;
///     lease.lost().await;
///     Err(ClientError::LeaseLost)
/// }
/// ```
#[derive(Clone)]
#[doc(alias("ttl", "keepalive", "ephemeral"))]
pub struct Lease {
    session: ClientSession,
    /// Whether the lease is no longer renewed.
    renewal_stopped: Signal<bool>,
    /// Set in the clone that a `LockGuard` holds: whether the guard's key was deleted, which counts as a loss of that clone.
    key_deleted: Option<Signal<bool>>,
    /// Maximum time to wait in the queue of a lock, election, semaphore or barrier; `None` waits indefinitely.
    wait_timeout: Option<Duration>,
    shared: Arc<Shared>,
}

/// State that all clones of a lease share. Dropping the last clone stops the renewal.
struct Shared {
    renewal_task: AbortHandle,
    /// Number of times that this lease has entered a queue, such as that of a lock.
    queue_entry_count: AtomicU64,
    /// Runtime of the renewal task. Lock guards are released on it, whichever thread drops them.
    runtime: Handle,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.renewal_task.abort();
    }
}

/// # Leases
///
/// A [`Lease`] has the methods that take locks, run for leader and register services.
impl Client {
    /// Creates a [`Lease`] with this lifetime (TTL), and renews it in the background.
    ///
    /// A longer lifetime survives longer outages, but the locks of a crashed process are released later. 10 s suits
    /// most applications. The lifetime is clamped to between 1 s and 24 h. See `docs/develop/locks.md#choose-a-ttl`.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::NotUpgraded`] if the cluster does not support leases. Otherwise fails like
    /// [`Client::open_session`].
    pub async fn lease(&self, lifetime: Duration) -> Result<Lease, ClientError> {
        // Leases need the feature level of transactions.
        self.raise_feature_level().await?;
        let deadline = self.now() + self.request_timeout();
        let mut session = self.open_session(lifetime).await?;
        // If the reply took almost the whole lifetime, the session already counts as lost. Open another one.
        while !session.is_certainly_open() && self.now() < deadline {
            session = self.open_session(lifetime).await?;
        }
        let renewal_stopped = Signal::new(false);
        let runtime = Handle::current();
        let renewal = renew(session.clone(), renewal_stopped.set_on_drop(true));
        let renewal_task = self.spawn(&runtime, renewal);
        let shared = Shared { renewal_task, queue_entry_count: AtomicU64::new(0), runtime };
        // Dropping the last clone of this session revokes the lease. The renewal task's earlier clone does not count.
        let session = session.with_end_on_drop();
        Ok(Lease {
            session,
            renewal_stopped,
            key_deleted: None,
            wait_timeout: None,
            shared: Arc::new(shared),
        })
    }
}

/// Renews a session until it is lost. `_renewal_stopped` sets its signal when this returns or is aborted.
async fn renew(session: ClientSession, _renewal_stopped: SetOnDrop<bool>) {
    let client = session.client();
    // A slow renewal is not cancelled when the next one is sent, because the next one may be just as slow.
    let mut renewals_in_flight = Vec::new();
    // Time at which another renewal is sent if those in flight are still unanswered.
    let mut resend_at = client.now();
    while let Some(valid_until) = session.lease_time().until()
        && client.now() < valid_until
    {
        let lease_time = session.lease_time();
        // Each command of the session also renews it, and so postpones this time.
        let renewal_due_at = lease_time.due();
        if client.now() < renewal_due_at {
            renewals_in_flight.clear();
            sleep_until(client.to_tokio_instant(renewal_due_at)).await;
            continue;
        }
        if renewals_in_flight.is_empty() || resend_at <= client.now() {
            renewals_in_flight.push(Box::pin(session.renew_lease()));
            let renewal_timeout = lease_time.patience();
            resend_at = client.now() + renewal_timeout;
        }
        let wake_at = client.to_tokio_instant(valid_until.min(resend_at));
        match timeout_at(wake_at, take_first_ready(&mut renewals_in_flight)).await {
            Ok(Ok(())) => {}
            // The certificate is revoked or invalid, or an operator has ended the session.
            Ok(Err(ClientError::Rejected(Rejection::Denied(_)))) => {
                session.mark_lease_lost();
                return;
            }
            Ok(Err(_)) => sleep(RETRY_DELAY).await,
            // No answer in time. The node may be gone although its connection is still open, so try another node next.
            Err(_elapsed) => client.prefer_next_node(),
        }
    }
}

impl Lease {
    /// Returns the session of the lease.
    ///
    /// The cluster applies no command of a session that has ended, so writes through this session are fenced by the
    /// lease.
    #[must_use]
    pub fn session(&self) -> &ClientSession {
        &self.session
    }

    /// Revokes the lease, which deletes its ephemeral keys and releases its locks.
    ///
    /// All clones report the lease as lost. Below feature level 4, the keys and locks remain until the lease expires.
    ///
    /// # Errors
    ///
    /// Fails like [`ClientSession::end`]. The lease is not renewed again, so it expires after its lifetime.
    #[doc(alias = "revoke")]
    pub async fn end(self) -> Result<(), ClientError> {
        self.shared.renewal_task.abort();
        self.session.end().await
    }

    /// Returns a clone of the lease that limits the wait for locks, elections, permits and barriers.
    ///
    /// A call that waits longer than `timeout` fails with [`ClientError::NotFree`]. A timeout of zero makes
    /// [`lock`](Self::lock) a try-lock. The timeout covers only the wait for other participants, not the requests that
    /// enter and read the queue.
    #[must_use]
    #[doc(alias = "try_lock")]
    pub fn with_timeout(&self, timeout: Duration) -> Lease {
        Lease { wait_timeout: Some(timeout), ..self.clone() }
    }

    /// Returns the maximum time to wait in a queue.
    pub(super) fn wait_timeout(&self) -> Option<Duration> {
        self.wait_timeout
    }

    /// Returns a clone of the lease that is also lost when the key of a guard is deleted.
    pub(super) fn with_key_deleted_signal(&self, key_deleted: Signal<bool>) -> Lease {
        Lease { key_deleted: Some(key_deleted), ..self.clone() }
    }

    /// Returns a number for a queue entry that is unique within this lease.
    pub(super) fn next_queue_entry_number(&self) -> u64 {
        self.shared.queue_entry_count.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the runtime on which the lease is renewed.
    pub(super) fn runtime(&self) -> &Handle {
        &self.shared.runtime
    }

    /// Returns how long the lease remains valid without another renewal, or `None` if it is lost.
    #[must_use]
    pub fn remaining(&self) -> Option<Duration> {
        let remaining = self.remaining_ignoring_shutdown()?;
        let is_shutting_down = self.session.client().has_reached(Stage::Draining);
        if is_shutting_down { None } else { Some(remaining) }
    }

    /// Like [`Lease::remaining`], but does not count a shutdown as a loss.
    fn remaining_ignoring_shutdown(&self) -> Option<Duration> {
        let is_key_deleted = self.key_deleted.as_ref().is_some_and(Signal::get);
        if is_key_deleted {
            return None;
        }
        let valid_until = self.session.lease_time().until()?;
        let remaining = valid_until.saturating_since(self.session.client().now());
        if remaining.is_zero() { None } else { Some(remaining) }
    }

    /// Waits until the lease is lost or ended.
    ///
    /// Run the protected work in a `tokio::select!` with this future, so that the work is cancelled. This method is
    /// cancel safe.
    pub async fn lost(&self) {
        tokio::select! {
            biased;
            () = self.session.client().wait_for_stage(Stage::Draining) => {}
            () = self.lost_ignoring_shutdown() => {}
        }
    }

    /// Waits until the lease is lost or ended, but does not count a shutdown in progress as a loss.
    pub(super) async fn lost_ignoring_shutdown(&self) {
        while let Some(remaining) = self.remaining_ignoring_shutdown() {
            tokio::select! {
                biased;
                () = sleep(remaining) => {}
                () = self.renewal_stopped.wait_until_raised() => return,
                () = wait_for_key_deletion(self.key_deleted.as_ref()) => return,
            }
        }
    }
}

/// Waits until the key of a lock guard is deleted. Never completes if the guard was released, or if there is no guard.
async fn wait_for_key_deletion(key_deleted: Option<&Signal<bool>>) {
    match key_deleted {
        Some(key_deleted) => key_deleted.wait_until_raised().await,
        None => pending().await,
    }
}

impl core::fmt::Debug for Lease {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("Lease").field("session", &self.session.id()).finish_non_exhaustive()
    }
}
