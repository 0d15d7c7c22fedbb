//! Leases: sessions that are renewed in the background, and that tell their program in time when they are lost.
//!
//! [`LeaseTime`](crate::client::LeaseTime) decides when a lease is renewed, and until when a program may rely on it.

use core::future::pending;
use core::time::Duration;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{sleep, sleep_until, timeout_at};

use crate::quic::{Client, ClientError, ClientSession};

/// Delay before a failed renewal is repeated.
const PAUSE: Duration = Duration::from_millis(50);

/// A session that is renewed until the last clone of this value is dropped. It then ends, unless a clone of its session is
/// still in use.
#[derive(Clone)]
pub struct Lease {
    session: ClientSession,
    /// Closed when the lease is lost.
    renewed: watch::Receiver<()>,
    /// Whether a place in a queue is gone, without which this lease is worth nothing.
    place: Option<watch::Receiver<bool>>,
    /// Time for which locks and other places may wait for their turn; `None` is for ever.
    patience: Option<Duration>,
    shared: Arc<Shared>,
}

/// State that all clones of a lease share. The last one stops the renewal.
struct Shared {
    renewal: AbortHandle,
    /// Number of places in queues that were taken with this lease.
    places: AtomicU64,
    /// Runtime of the renewal. Places are released on it, on whatever thread they are dropped.
    runtime: Handle,
}

impl Drop for Shared {
    fn drop(&mut self) {
        self.renewal.abort();
    }
}

impl Client {
    /// Opens a session, and renews it in the background. A longer lifetime survives longer interruptions, but what belonged
    /// to a crashed program is also free only later.
    ///
    /// # Errors
    ///
    /// [`ClientError::NotUpgraded`] if the cluster does not support leases; else as [`Client::open_session`].
    pub async fn lease(&self, lifetime: Duration) -> Result<Lease, ClientError> {
        self.raise_feature_level().await?;
        let until = self.now() + self.patience();
        let mut session = self.open_session(lifetime).await?;
        // A lease protects nothing if the answer took almost its whole lifetime.
        while session.time().until().is_none_or(|ends| ends <= self.now()) && self.now() < until {
            session = self.open_session(lifetime).await?;
        }
        let (sender, renewed) = watch::channel(());
        let task = tokio::spawn(renew(session.clone(), sender));
        let shared =
            Shared { renewal: task.abort_handle(), places: AtomicU64::new(0), runtime: Handle::current() };
        let session = session.ending_when_dropped();
        Ok(Lease { session, renewed, place: None, patience: None, shared: Arc::new(shared) })
    }
}

/// Renews a session until it is lost.
async fn renew(session: ClientSession, _renewed: watch::Sender<()>) {
    let client = session.client();
    while let Some(until) = session.time().until().filter(|until| client.now() < *until) {
        // Each command of the session renews it, too.
        let time = session.time();
        if client.now() < time.due() {
            sleep_until(client.wake_at(time.due())).await;
            continue;
        }
        let deadline = client.wake_at(until.min(client.now() + time.patience()));
        match timeout_at(deadline, session.renew_lease()).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => sleep(PAUSE).await,
            // The node may be gone, which its connection shows only later.
            Err(_) => client.prefer(None),
        }
    }
}

impl Lease {
    /// Returns the session of the lease.
    #[must_use]
    pub fn session(&self) -> &ClientSession {
        &self.session
    }

    /// Ends the lease at once, with everything that belongs to it. All clones learn that it is lost.
    ///
    /// # Errors
    ///
    /// As [`ClientSession::end`]: the lease then ends when its lifetime has passed.
    pub async fn end(self) -> Result<(), ClientError> {
        self.shared.renewal.abort();
        self.session.end().await
    }

    /// Returns the same lease, whose locks, elections, permits and barriers wait no longer than this for their turn. They then
    /// end with [`ClientError::NotFree`]. With a patience of zero, they do not wait.
    #[must_use]
    pub fn with_timeout(&self, patience: Duration) -> Lease {
        Lease { patience: Some(patience), ..self.clone() }
    }

    /// Returns the time for which places may wait for their turn.
    pub(super) fn patience(&self) -> Option<Duration> {
        self.patience
    }

    /// Returns the same lease, which is also lost when the place is gone.
    pub(super) fn with_place(&self, place: watch::Receiver<bool>) -> Lease {
        Lease { place: Some(place), ..self.clone() }
    }

    /// Returns a number that no other place of this lease has.
    pub(super) fn next_place(&self) -> u64 {
        self.shared.places.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the runtime on which the lease is renewed.
    pub(super) fn runtime(&self) -> &Handle {
        &self.shared.runtime
    }

    /// Returns the time for which the lease certainly lasts; `None` if it is lost.
    #[must_use]
    pub fn remaining(&self) -> Option<Duration> {
        if self.place.as_ref().is_some_and(|place| *place.borrow()) {
            return None;
        }
        let until = self.session.time().until()?;
        Some(until.saturating_since(self.session.client().now())).filter(|remaining| !remaining.is_zero())
    }

    /// Waits until the lease is lost. Run what the lease protects beside this future, and stop it when this one ends.
    pub async fn lost(&self) {
        let (mut renewed, mut place) = (self.renewed.clone(), self.place.clone());
        while let Some(remaining) = self.remaining() {
            tokio::select! {
                biased;
                () = sleep(remaining) => {}
                closed = renewed.changed() => if closed.is_err() { return },
                () = gone(&mut place) => return,
            }
        }
    }
}

/// Waits until a place is gone. One that was released never is.
async fn gone(place: &mut Option<watch::Receiver<bool>>) {
    let is_gone = match place {
        Some(place) => place.wait_for(|gone| *gone).await.is_ok(),
        None => false,
    };
    if !is_gone {
        pending::<()>().await;
    }
}

impl core::fmt::Debug for Lease {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("Lease").field("session", &self.session.id()).finish_non_exhaustive()
    }
}
