//! The stages of a client's shutdown, and the work that it waits for.
//!
//! | Stage | New writes | Retries, reads and releases | Attempts in flight | Leases |
//! |---|---|---|---|---|
//! | before the shutdown | yes | yes | continue | valid |
//! | `Draining` | no | yes | continue | reported as lost |
//! | `Stopping` | no | no | continue | reported as lost |
//! | `Closed` | no | no | are lost | reported as lost |
//!
//! A *release* is a write that gives up a lock, a lease or a group membership.
//!
//! `Stopping` avoids unknown outcomes: a write that finds no leader ends between two attempts, and not in the middle of one.
//!
//! A lease that the application still holds is not revoked, because the work that it protects may be running.

use core::sync::atomic::{AtomicU8, AtomicUsize, Ordering::SeqCst};
use core::time::Duration;
use std::sync::Arc;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

// Each timeout counts from the start of the shutdown.

/// Time in which the application can drop the lock guards and leases that were reported as lost.
const LEASE_DROP_TIMEOUT: Duration = Duration::from_millis(500);
/// Time after which writes and releases are no longer retried. It covers a failover.
const RETRY_TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which the last attempts of writes and releases are abandoned.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// How far a client has come in its shutdown.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Stage {
    /// New writes are refused.
    Draining,
    /// No further attempts are made.
    Stopping,
    /// Attempts in flight are abandoned.
    Closed,
}

impl Stage {
    /// Returns the position of the stage in a shutdown, counted from 1.
    fn rank(self) -> u8 {
        match self {
            Stage::Draining => 1,
            Stage::Stopping => 2,
            Stage::Closed => 3,
        }
    }
}

/// The stage of a client, and the work that its shutdown waits for.
#[derive(Default)]
pub(super) struct Lifecycle {
    /// The [rank](Stage::rank) of the last stage that was reached; 0 before the shutdown.
    stage_rank: AtomicU8,
    stage_advanced: Notify,
    /// The writes, releases and produced records that have no outcome yet.
    pub(super) pending_writes: PendingCounter,
    /// The leases that the application has not dropped.
    pub(super) held_leases: PendingCounter,
}

impl Lifecycle {
    pub(super) fn has_reached(&self, stage: Stage) -> bool {
        self.stage_rank.load(SeqCst) >= stage.rank()
    }

    /// Waits until the shutdown has reached `stage`.
    pub(super) async fn wait_for_stage(&self, stage: Stage) {
        wait_until(&self.stage_advanced, || self.has_reached(stage)).await;
    }

    pub(super) fn advance_to(&self, stage: Stage) {
        self.stage_rank.fetch_max(stage.rank(), SeqCst);
        self.stage_advanced.notify_waiters();
    }

    /// Counts a new write as pending until the guard is dropped. Returns `None` if the shutdown has begun.
    pub(super) fn admit_write(&self) -> Option<PendingGuard> {
        // Count first and check second, so that a concurrent shutdown cannot miss an admitted write.
        let write_guard = self.pending_writes.register();
        if self.has_reached(Stage::Draining) { None } else { Some(write_guard) }
    }

    /// Runs `work` until the client is closed. Returns `None` if that happens first.
    pub(super) async fn unless_closed<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.wait_for_stage(Stage::Closed) => None,
            output = work => Some(output),
        }
    }

    /// Refuses new writes, and waits for the held leases and the pending writes. After a timeout, the shutdown continues.
    pub(super) async fn drain(&self) {
        let began_at = Instant::now();
        self.advance_to(Stage::Draining);
        let _ = timeout_at(began_at + LEASE_DROP_TIMEOUT, self.held_leases.wait_for_zero()).await;
        let _ = timeout_at(began_at + RETRY_TIMEOUT, self.pending_writes.wait_for_zero()).await;
        self.advance_to(Stage::Stopping);
        let _ = timeout_at(began_at + DRAIN_TIMEOUT, self.pending_writes.wait_for_zero()).await;
    }
}

/// Counts the live [`PendingGuard`]s, like a wait group.
#[derive(Default)]
pub(super) struct PendingCounter {
    state: Arc<CounterState>,
}

#[derive(Default)]
struct CounterState {
    count: AtomicUsize,
    reached_zero: Notify,
}

/// One unit of pending work. Dropping it decrements its [`PendingCounter`].
pub(super) struct PendingGuard {
    state: Arc<CounterState>,
}

impl PendingCounter {
    pub(super) fn register(&self) -> PendingGuard {
        self.state.count.fetch_add(1, SeqCst);
        PendingGuard { state: Arc::clone(&self.state) }
    }

    async fn wait_for_zero(&self) {
        wait_until(&self.state.reached_zero, || self.state.count.load(SeqCst) == 0).await;
    }
}

impl Drop for PendingGuard {
    fn drop(&mut self) {
        let previous_count = self.state.count.fetch_sub(1, SeqCst);
        if previous_count == 1 {
            self.state.reached_zero.notify_waiters();
        }
    }
}

async fn wait_until(notify: &Notify, condition: impl Fn() -> bool) {
    loop {
        // The future is created before the check, so that it cannot miss a notification.
        let changed = notify.notified();
        if condition() {
            return;
        }
        changed.await;
    }
}
