//! The memory for records that a manager has read, and the application has not taken yet.
//!
//! Each consumer or group member has a *share*, for all of its partitions. A share can grow only while it is smaller than the
//! rest of the budget, like a queue of a switch with dynamic thresholds (Choudhury and Hahne, 1998). So a slow member leaves room for
//! the others. One read of each share at a time may *overdraw* it, so nothing can stop a share, or the read that has waited longest.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::base::knobs::Knob;
use crate::base::primitives::{lock, saturating_u32, to_usize};

/// Size of the budget in bytes.
const BUDGET_BYTES: usize = 32 * 1024 * 1024;
/// Smallest and largest size of a read in bytes. A single batch may exceed it.
const READ_BYTES_MIN: u32 = 16 * 1024;
pub(super) const READ_BYTES_MAX: u32 = 1024 * 1024;
/// Factor by which a share may exceed the rest of the budget for records that have arrived already.
const ARRIVED_RECORDS_FACTOR: usize = 3;

/// The bytes that all shares of a manager hold. Its lock also guards their counters.
#[derive(Clone, Default)]
pub(super) struct Budget(Arc<Mutex<usize>>);

/// The part of a manager's memory that one reader of any number of partitions uses.
#[derive(Clone)]
pub struct MemoryShare(Arc<Share>);

struct Share {
    budget: Budget,
    /// Size of a read, in bytes.
    read_bytes: u32,
    /// Bytes of all reservations.
    reserved_bytes: AtomicUsize,
    is_overdrawn: AtomicBool,
    /// Memory of the largest recent read.
    recent_read_bytes: AtomicUsize,
    /// The queue of the reads that wait for room.
    waiters: tokio::sync::Mutex<()>,
    has_shrunk: Notify,
}

/// Bytes of a share, which return to the budget when this is dropped.
pub struct Reservation {
    share: Arc<Share>,
    bytes: usize,
    holds_overdraft: bool,
}

impl Budget {
    pub(super) fn share(&self, partition_count: u32) -> MemoryShare {
        let read_bytes =
            (saturating_u32(BUDGET_BYTES) / partition_count.max(1)).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        MemoryShare(Arc::new(Share {
            budget: self.clone(),
            read_bytes,
            reserved_bytes: AtomicUsize::new(0),
            is_overdrawn: AtomicBool::new(false),
            recent_read_bytes: AtomicUsize::new(to_usize(READ_BYTES_MAX)),
            waiters: tokio::sync::Mutex::default(),
            has_shrunk: Notify::new(),
        }))
    }
}

impl MemoryShare {
    pub(super) fn read_bytes(&self) -> u32 {
        self.0.read_bytes
    }

    /// Returns the memory that the read of an unknown partition is expected to take.
    pub(super) fn expected_read_bytes(&self) -> usize {
        self.0.recent_read_bytes.load(Relaxed).max(to_usize(READ_BYTES_MIN))
    }

    /// Records the memory that a read has taken. The estimate decays by an eighth with each smaller read.
    pub(super) fn record_read(&self, bytes: usize) {
        self.0.recent_read_bytes.store(bytes.max(self.0.recent_read_bytes.load(Relaxed) / 8 * 7), Relaxed);
    }

    fn empty_reservation(&self) -> Reservation {
        Reservation { share: Arc::clone(&self.0), bytes: 0, holds_overdraft: false }
    }

    /// Waits for room, behind the other reads of this share.
    pub(super) async fn reserve(&self, bytes: usize) -> Reservation {
        let mut reservation = self.empty_reservation();
        if bytes > 0 {
            let _queue_position = self.0.waiters.lock().await;
            while !reservation.try_resize_within(bytes, 1, true) {
                self.0.has_shrunk.notified().await;
            }
        }
        reservation
    }

    /// Reserves room for reading ahead, if there is any that no other read waits for.
    pub(super) fn try_reserve_prefetch(&self, bytes: usize) -> Option<Reservation> {
        let _queue_position = self.0.waiters.try_lock().ok()?;
        let mut reservation = self.empty_reservation();
        reservation.try_resize_within(bytes, 1, false).then_some(reservation)
    }
}

impl Reservation {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Makes it as large as the records that have arrived. Returns `false` if there is no room for them.
    pub(super) fn try_resize(&mut self, new_bytes: usize) -> bool {
        let has_no_waiters = self.share.waiters.try_lock().is_ok();
        self.try_resize_within(new_bytes, ARRIVED_RECORDS_FACTOR, has_no_waiters)
    }

    /// Changes its size, unless the share would grow beyond `factor` times the rest of the budget.
    fn try_resize_within(&mut self, new_bytes: usize, factor: usize, may_overdraw: bool) -> bool {
        let share = &self.share;
        let mut budget_used_bytes = lock(&self.share.budget.0);
        let total_bytes = *budget_used_bytes - self.bytes + new_bytes;
        let share_bytes = share.reserved_bytes.load(Relaxed) - self.bytes + new_bytes;
        let fits = new_bytes <= self.bytes
            || share_bytes <= factor * Knob::ReadAheadBytes.or(BUDGET_BYTES).saturating_sub(total_bytes);
        if !fits && !self.holds_overdraft {
            if !may_overdraw {
                return false;
            }
            let was_overdrawn = share.is_overdrawn.swap(true, Relaxed);
            if was_overdrawn {
                return false;
            }
            self.holds_overdraft = true;
        }
        if new_bytes == 0 && self.holds_overdraft {
            self.holds_overdraft = false;
            share.is_overdrawn.store(false, Relaxed);
        }
        *budget_used_bytes = total_bytes;
        share.reserved_bytes.store(share_bytes, Relaxed);
        let has_shrunk = new_bytes < self.bytes;
        self.bytes = new_bytes;
        if has_shrunk {
            share.has_shrunk.notify_one();
        }
        true
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.try_resize(0);
    }
}

#[cfg(test)]
mod tests {
    use core::time::Duration;

    use tokio::time::timeout;

    use super::*;

    const MIB: usize = 1024 * 1024;

    async fn fill(share: &MemoryShare) -> Vec<Reservation> {
        let mut all = Vec::new();
        while let Ok(reservation) = timeout(Duration::from_secs(1), share.reserve(MIB)).await {
            all.push(reservation);
        }
        all
    }

    #[tokio::test(start_paused = true)]
    async fn slow_readers_leave_room_and_each_gets_one_read() {
        let budget = Budget::default();
        let mut held = Vec::new();
        for _ in 0..7 {
            held.push(fill(&budget.share(1)).await);
        }
        assert_eq!(Vec::from_iter(held.iter().map(Vec::len)), [17, 8, 4, 2, 1, 1, 1]);
        assert!(budget.share(1).try_reserve_prefetch(1).is_none() && !held[0][0].try_resize(2 * MIB));
        held.clear();
        assert_eq!(*lock(&budget.0), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_read_is_admitted_although_small_ones_keep_arriving() {
        let budget = Budget::default();
        let share = budget.share(2);
        let mut paused = budget.share(1).reserve(1).await;
        assert!(paused.try_resize(BUDGET_BYTES - MIB));
        let mut trickling = share.reserve(0).await;
        assert!(trickling.try_resize(100));
        let first = timeout(Duration::from_secs(1), share.reserve(MIB)).await.expect("it may overdraw");
        let mut second = core::pin::pin!(share.reserve(MIB));
        assert!(timeout(Duration::from_secs(1), &mut second).await.is_err());
        drop(first);
        assert!(!trickling.try_resize(MIB), "the turn belongs to the read that waits");
        assert!(timeout(Duration::from_secs(1), second).await.is_ok());
    }
}
