//! The bookkeeping of the sending side of state transfers. [`source`](super::source) answers the requests.
//!
//! A *receiver* is a node that fetches the state from this one. It gets either a *copy* of the whole state, which is read
//! from a view of the database, or the journaled calls that it lacks. Timeouts count in *ticks* of about one second.

use std::sync::Arc;

use super::messages::{Fragment, ReceiverState};
use super::readers::Reader;
use crate::base::id::NodeId;
use crate::base::sorted_map::SortedMap;

/// Number of ticks in which no copy begins after a slow [`Reader`] has lost its view. Meanwhile, the storage engine can
/// reclaim the pages of that view.
const REVOCATION_COOLDOWN_TICKS: u32 = 2;
/// Number of ticks in which no copy begins after a read of the database has failed.
const FAILED_READ_COOLDOWN_TICKS: u32 = 10;
/// Number of ticks without a request after which a source releases what it has kept for a receiver.
const IDLE_TICKS_MAX: u32 = 120;

/// The transfers from this node.
#[derive(Default)]
pub(super) struct TransferSource {
    pub(super) receivers: SortedMap<NodeId, Receiver>,
    /// The receiver that still needs the oldest record, and so keeps the journal from being trimmed to its size limit.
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

    /// Forgets the receivers that have lost their views, and delays new copies.
    pub(super) fn on_readers_revoked(&mut self) {
        self.receivers.retain(|_, receiver| !receiver.has_revoked_reader());
        self.cooldown_ticks_left = REVOCATION_COOLDOWN_TICKS;
    }

    /// Forgets the receiver for which a read has failed, and delays new copies, so that it turns to another source.
    pub(super) fn on_read_failed(&mut self, receiver_id: NodeId) {
        self.receivers.remove(&receiver_id);
        self.cooldown_ticks_left = FAILED_READ_COOLDOWN_TICKS;
    }
}

/// The progress of the transfer to one node.
#[derive(Default)]
pub(super) struct Receiver {
    /// Number of calls that the receiver has, or gets with its copy. It needs the later ones from the journal.
    pub(super) journal_needed_after: u64,
    /// The copy in progress. `None` while the receiver gets only journaled calls.
    pub(super) copy: Option<OutgoingCopy>,
    /// Bytes of journal that the receiver may retain beyond the usual limit: the [credit](super::readers) of its
    /// finished copy.
    pub(super) credit_bytes: u64,
    /// Whether, at its last request, the receiver had not yet reached the revision that it needs.
    pub(super) is_behind: bool,
    /// The chunk that is being sent in several messages.
    pub(super) fragmented_chunk: Option<FragmentedChunk>,
    /// Number of ticks since the receiver's last request.
    pub(super) idle_ticks: u32,
}

impl Receiver {
    /// Returns whether the receiver needs a journal record. A record is numbered by the call count after its last call.
    pub(super) fn needs_record(&self, record_number: u64) -> bool {
        record_number > self.journal_needed_after
    }

    fn has_revoked_reader(&self) -> bool {
        self.copy.as_ref().is_some_and(|copy| copy.reader.is_revoked())
    }
}

/// A copy of the whole state that is being sent to a receiver.
#[derive(Clone)]
pub(super) struct OutgoingCopy {
    /// Random number by which the receiver names this copy when it asks for more of the database's file.
    pub(super) id: u64,
    pub(super) reader: Arc<Reader>,
}

/// A chunk that is too large for one message.
pub(super) struct FragmentedChunk {
    /// What the receiver had when it requested the chunk. Requests for further fragments repeat it.
    pub(super) receiver_state: ReceiverState,
    /// The encoded chunk from offset 0 to its end, from which the fragments are sliced.
    pub(super) whole_chunk: Fragment,
}
