//! What a node keeps for the nodes that fetch the state from it. [`source`](super::source) answers their requests.

use std::sync::Arc;

use super::messages::{Fragment, ReceiverState};
use super::readers::Reader;
use crate::base::id::NodeId;
use crate::base::sorted_map::SortedMap;

/// Ticks after a revoked reader in which no copy begins, so that the storage engine can reclaim its pages.
const REVOCATION_COOLDOWN_TICKS: u32 = 2;
/// Number of ticks after a failed read in which no copy begins.
const FAILED_READ_COOLDOWN_TICKS: u32 = 10;
/// Number of ticks without a request after which a source releases what it has kept for a receiver.
const IDLE_TICKS_MAX: u32 = 120;

/// The transfers from this node.
#[derive(Default)]
pub(super) struct TransferSource {
    pub(super) receivers: SortedMap<NodeId, Receiver>,
    /// The receiver for which the journal is longer than its limit.
    pub(super) receiver_blocking_trim: Option<NodeId>,
    /// Ticks before the next copy may begin.
    cooldown_ticks_left: u32,
}

impl TransferSource {
    pub(super) fn can_begin_copy(&self) -> bool {
        self.cooldown_ticks_left == 0
    }

    /// Advances the timeouts by one tick, and forgets the receivers that have been idle for too long.
    pub(super) fn tick(&mut self) {
        self.cooldown_ticks_left = self.cooldown_ticks_left.saturating_sub(1);
        for receiver in self.receivers.values_mut() {
            receiver.idle_ticks += 1;
        }
        self.receivers.retain(|_, receiver| receiver.idle_ticks <= IDLE_TICKS_MAX);
    }

    /// Forgets the receivers that have lost their views.
    pub(super) fn on_readers_revoked(&mut self) {
        self.receivers
            .retain(|_, receiver| receiver.copy.as_ref().is_none_or(|copy| !copy.reader.is_revoked()));
        self.cooldown_ticks_left = REVOCATION_COOLDOWN_TICKS;
    }

    /// Releases the view of a receiver. It gets none for a while, so that it turns to another node.
    pub(super) fn on_read_failed(&mut self, node: NodeId) {
        self.receivers.remove(&node);
        self.cooldown_ticks_left = FAILED_READ_COOLDOWN_TICKS;
    }
}

/// What this node keeps for another one that fetches the state from it.
#[derive(Default)]
pub(super) struct Receiver {
    /// Number of calls after which it needs the journal.
    pub(super) journal_needed_after: u64,
    pub(super) copy: Option<OutgoingCopy>,
    /// What it has earned by its finished copy, in bytes.
    pub(super) credit_bytes: u64,
    /// Whether it still lacked something at its last request.
    pub(super) is_behind: bool,
    /// The chunk that it gets in fragments.
    pub(super) fragmented_chunk: Option<FragmentedChunk>,
    /// Number of ticks since its last request.
    pub(super) idle_ticks: u32,
}

impl Receiver {
    pub(super) fn needs_record(&self, record_number: u64) -> bool {
        self.journal_needed_after < record_number
    }
}

/// The view that a receiver is copying.
#[derive(Clone)]
pub(super) struct OutgoingCopy {
    pub(super) id: u64,
    pub(super) reader: Arc<Reader>,
}

/// A chunk that is too large for one message.
pub(super) struct FragmentedChunk {
    /// The state of the receiver that it continues.
    pub(super) receiver_state: ReceiverState,
    /// The whole chunk, as one fragment.
    pub(super) whole_chunk: Fragment,
}
