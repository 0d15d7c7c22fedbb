//! Limits the memory for records that the consumers of a `PartitionManager` have read, and the application has not taken yet.
//!
//! Each consumer or group member has a *share* of the budget, for all of its partitions. A share can grow only while it is
//! smaller than the free part of the budget, so a slow member leaves space for the others. Network switches divide their
//! buffers in the same way (dynamic thresholds; Choudhury and Hahne, 1998).
//!
//! One read of each share at a time may exceed that limit: it holds the share's *overdraft*. So every share makes progress,
//! and so does the read that has waited longest.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex};

use tokio::sync::Notify;

use crate::base::knobs::Knob;
use crate::base::primitives::{lock, saturating_u32, to_usize};

/// Size of the budget in bytes.
const BUDGET_BYTES: usize = 32 * 1024 * 1024;
/// Lower bound for the size limit of a read, and for its expected size.
const READ_BYTES_MIN: u32 = 16 * 1024;
/// Upper bound for the size limit of a read. A single batch may be larger.
pub(super) const READ_BYTES_MAX: u32 = 1024 * 1024;
/// Limit of a share, as a multiple of the free bytes of the budget, when it reserves space for a read that is not sent yet.
const UNSENT_READ_LIMIT_FACTOR: usize = 1;
/// Limit of a share, as a multiple of the free bytes of the budget, when it needs space for records that have arrived.
const ARRIVED_RECORDS_LIMIT_FACTOR: usize = 3;

/// The memory budget of one `PartitionManager`.
#[derive(Clone, Default)]
pub(super) struct Budget {
    /// The bytes that all shares hold. This lock also guards the counters of the shares.
    used_bytes: Arc<Mutex<usize>>,
}

/// Whether a reservation that does not fit may take the one overdraft of its share.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Overdraft {
    Allowed,
    Forbidden,
}

/// The part of a partition manager's memory budget that one consumer or group member uses for all of its partitions.
#[derive(Clone)]
pub struct MemoryShare(Arc<ShareState>);

struct ShareState {
    budget: Budget,
    /// Maximum size of a read in bytes: an equal part of the budget for each partition.
    read_bytes_max: u32,
    /// Bytes of all reservations.
    reserved_bytes: AtomicUsize,
    /// Whether a reservation holds the overdraft.
    is_overdrawn: AtomicBool,
    /// The expected size of a read: a decaying maximum of the memory that recent reads have used.
    read_estimate_bytes: AtomicUsize,
    /// A fair lock, which serves as the FIFO queue of the reads that wait for space.
    wait_queue: tokio::sync::Mutex<()>,
    /// Wakes the first waiter when a reservation shrinks.
    space_freed: Notify,
}

/// Bytes of a share, which return to the budget when this is dropped.
pub struct Reservation {
    share: Arc<ShareState>,
    bytes: usize,
    /// Whether this is the one reservation that may exceed the limit of its share.
    holds_overdraft: bool,
}

impl Budget {
    /// Creates a share for a consumer or group member that reads this many partitions.
    pub(super) fn new_share(&self, partition_count: u32) -> MemoryShare {
        let bytes_per_partition = saturating_u32(BUDGET_BYTES) / partition_count.max(1);
        let read_bytes_max = bytes_per_partition.clamp(READ_BYTES_MIN, READ_BYTES_MAX);
        MemoryShare(Arc::new(ShareState {
            budget: self.clone(),
            read_bytes_max,
            reserved_bytes: AtomicUsize::new(0),
            is_overdrawn: AtomicBool::new(false),
            read_estimate_bytes: AtomicUsize::new(to_usize(READ_BYTES_MAX)),
            wait_queue: tokio::sync::Mutex::default(),
            space_freed: Notify::new(),
        }))
    }
}

impl MemoryShare {
    pub(super) fn read_bytes_max(&self) -> u32 {
        self.0.read_bytes_max
    }

    /// Returns the memory that a read is expected to use, for a partition whose last read gives no estimate.
    pub(super) fn expected_read_bytes(&self) -> usize {
        self.0.read_estimate_bytes.load(Relaxed).max(to_usize(READ_BYTES_MIN))
    }

    /// Updates the estimate with the memory that a read has used. It decays by an eighth with each smaller read.
    pub(super) fn update_read_estimate(&self, read_bytes: usize) {
        let estimate_bytes = &self.0.read_estimate_bytes;
        let decayed_bytes = estimate_bytes.load(Relaxed) / 8 * 7;
        estimate_bytes.store(read_bytes.max(decayed_bytes), Relaxed);
    }

    fn empty_reservation(&self) -> Reservation {
        Reservation { share: Arc::clone(&self.0), bytes: 0, holds_overdraft: false }
    }

    /// Waits for space, behind the other reads of this share. A reservation of 0 bytes does not wait.
    pub(super) async fn reserve(&self, bytes: usize) -> Reservation {
        let mut reservation = self.empty_reservation();
        if bytes > 0 {
            let _queue_guard = self.0.wait_queue.lock().await;
            while !reservation.try_resize_within(bytes, UNSENT_READ_LIMIT_FACTOR, Overdraft::Allowed) {
                self.0.space_freed.notified().await;
            }
        }
        reservation
    }

    /// Reserves space for reading ahead, unless the share is full or another read waits.
    pub(super) fn try_reserve_prefetch(&self, bytes: usize) -> Option<Reservation> {
        let Ok(_queue_guard) = self.0.wait_queue.try_lock() else { return None };
        let mut reservation = self.empty_reservation();
        let is_reserved =
            reservation.try_resize_within(bytes, UNSENT_READ_LIMIT_FACTOR, Overdraft::Forbidden);
        is_reserved.then_some(reservation)
    }
}

impl Reservation {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Resizes the reservation for records that have arrived. Returns `false` if there is no space for them.
    pub(super) fn try_resize(&mut self, new_bytes: usize) -> bool {
        // If other reads wait, the overdraft is left to the first of them.
        let has_waiters = self.share.wait_queue.try_lock().is_err();
        let overdraft = if has_waiters { Overdraft::Forbidden } else { Overdraft::Allowed };
        self.try_resize_within(new_bytes, ARRIVED_RECORDS_LIMIT_FACTOR, overdraft)
    }

    /// Resizes the reservation. Returns `false`, and changes nothing, if there is no space.
    ///
    /// The share may grow to `free_bytes_factor` times the free bytes of the budget. Beyond that, the reservation needs the overdraft.
    fn try_resize_within(
        &mut self,
        new_bytes: usize,
        free_bytes_factor: usize,
        overdraft: Overdraft,
    ) -> bool {
        let share = &self.share;
        let mut budget_used_bytes = lock(&share.budget.used_bytes);
        let new_used_bytes = *budget_used_bytes - self.bytes + new_bytes;
        let new_share_bytes = share.reserved_bytes.load(Relaxed) - self.bytes + new_bytes;
        let is_growing = new_bytes > self.bytes;
        let needs_overdraft = is_growing && new_share_bytes > free_bytes_factor * free_bytes(new_used_bytes);
        if needs_overdraft && !self.holds_overdraft {
            if overdraft == Overdraft::Forbidden {
                return false;
            }
            let was_overdrawn = share.is_overdrawn.swap(true, Relaxed);
            if was_overdrawn {
                return false;
            }
            self.holds_overdraft = true;
        }
        // A reservation keeps the overdraft until it is empty.
        if new_bytes == 0 && self.holds_overdraft {
            self.holds_overdraft = false;
            share.is_overdrawn.store(false, Relaxed);
        }
        *budget_used_bytes = new_used_bytes;
        share.reserved_bytes.store(new_share_bytes, Relaxed);
        let has_shrunk = new_bytes < self.bytes;
        self.bytes = new_bytes;
        if has_shrunk {
            share.space_freed.notify_one();
        }
        true
    }

    /// Returns all bytes to the budget.
    pub(super) fn release(&mut self) {
        // Shrinking always succeeds.
        self.try_resize(0);
    }
}

fn free_bytes(used_bytes: usize) -> usize {
    // This is `BUDGET_BYTES`, unless the simulator overrides it.
    let budget_bytes = Knob::ReadAheadBytes.or(BUDGET_BYTES);
    budget_bytes.saturating_sub(used_bytes)
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.release();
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
            held.push(fill(&budget.new_share(1)).await);
        }
        assert_eq!(Vec::from_iter(held.iter().map(Vec::len)), [17, 8, 4, 2, 1, 1, 1]);
        assert!(budget.new_share(1).try_reserve_prefetch(1).is_none() && !held[0][0].try_resize(2 * MIB));
        held.clear();
        assert_eq!(*lock(&budget.used_bytes), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_read_is_admitted_although_small_ones_keep_arriving() {
        let budget = Budget::default();
        let share = budget.new_share(2);
        let mut paused = budget.new_share(1).reserve(1).await;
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
