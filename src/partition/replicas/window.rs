//! [Flow control](crate::base::flow) from a leader to its followers.
//!
//! A node that returns after an outage is behind on all its partitions, and fetches them all at once. That can amount
//! to gigabytes. The leader therefore limits the bytes in flight to each follower, and its partitions get equal shares. A
//! fetch acknowledges the records before its offset.
//!
//! # Lost or slow
//!
//! A follower retries a fetch that has no response yet. The records may be lost or still queued on a slow link, and no
//! timeout suits every link. A retried fetch therefore acknowledges nothing. The leader sends a *probe* instead, which
//! travels behind the records, and which the follower echoes:
//!
//! ```text
//!   leader                                      follower
//!     ├─ records ─────────────── lost              │
//!     │◄─────────────────────── the same fetch ────┤
//!     ├─ probe ───────────────────────────────────►│
//!     │◄───────────────────────────────── echo ────┤   the records have arrived by now, or never will
//!     ├─ a response without records ──────────────►│   ignored if they have arrived
//!     │◄─────────────────────── the same fetch ────┤
//!     ├─ records ─────────────────────────────────►│
//! ```
//!
//! If the probe or its echo is lost, the next retry of the fetch causes a new probe. Reordered messages cost a duplicate at most.
//!
//! # New leader epochs
//!
//! A follower discards the responses of earlier leader epochs. The leader *abandons* them, which frees the window, and sends the
//! records again. But they still occupy the link, so a series of reassignments would add a window to its queue with each epoch.
//! A third copy therefore waits until an echo, or the acknowledgment of a later response, shows that the first has left the link.

use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::message::WindowProbe;
use crate::base::fair::FairQueue;
use crate::base::flow::Window;
use crate::base::id::{NodeEpoch, NodeId, Offset, PartitionId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::partition::replica::io::Fetch;

/// Maximum number of copies of a record on a link, each from another leader epoch. With two, a single epoch change needs no probe.
const COPIES_MAX: usize = 2;

/// The flow control windows of all followers of this node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Windows {
    followers: SortedMap<NodeId, FollowerWindow>,
    /// Upper bound of every window, from the settings.
    bytes_max: usize,
    /// Followers with waiting partitions whose windows may have room again.
    unblocked_followers: BTreeSet<NodeId>,
    /// Sequence number of the last probe to any follower, or 0 before the first.
    last_probe_number: u64,
}

/// The flow control state of one follower.
///
/// Probes and [chunks](Chunk) have sequence numbers that start at 1, so 0 in a `last_*` field means that there was none yet.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct FollowerWindow {
    /// The adaptive limit on the field `bytes`.
    window: Window,
    /// Unacknowledged records, by partition.
    in_flight: SortedMap<PartitionId, InFlight>,
    /// Bytes that count against the window: those in flight, and those of the disk reads in progress.
    bytes: usize,
    /// Partitions whose records wait for room in the window. Each partition is both a flow of the fair queue and its item.
    waiting_partitions: FairQueue<PartitionId, PartitionId>,
    /// Sequence number of the last probe that the follower has echoed.
    last_echoed_probe: u64,
    /// Sequence number of the last chunk that was sent.
    last_sent_chunk: u64,
    /// Highest sequence number of an acknowledged chunk.
    last_acknowledged_chunk: u64,
    /// Highest sequence number of an abandoned chunk. The acknowledgment of a later chunk clears `abandoned`.
    last_abandoned_chunk: u64,
    /// The last [`COPIES_MAX`] abandoned transfers of each partition, the oldest first.
    abandoned: SortedMap<PartitionId, VecDeque<AbandonedTransfer>>,
    /// Fetches that wait for abandoned records to leave the link.
    deferred_fetches: SortedMap<PartitionId, Fetch>,
}

/// Records that no longer count toward the window, but may still occupy the link.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct AbandonedTransfer {
    fetch: Fetch,
    /// The last response that was sent for `fetch`.
    last_chunk: Chunk,
}

/// Records of one partition that the follower has not acknowledged.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct InFlight {
    /// The follower's last fetch.
    fetch: Fetch,
    /// Consecutive responses, at least one.
    chunks: VecDeque<Chunk>,
}

/// One response with records.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Chunk {
    /// Sequence number among the chunks of all partitions for this follower.
    number: u64,
    /// Offset after its last record.
    end: Offset,
    bytes: usize,
    /// Sequence number of the first probe that is sent after this chunk. An echo with at least this number shows that the chunk
    /// has left the link.
    next_probe_number: u64,
}

/// What a fetch says about the records in flight.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum TransferProgress {
    /// No records are in flight any longer, so the fetch needs a response.
    NothingInFlight,
    /// Some records have arrived, and others are still in flight.
    Advanced,
    /// No records have arrived since the last fetch. They may be slow or lost.
    Stalled,
}

impl Windows {
    pub(super) fn new(bytes_max: usize) -> Windows {
        Windows {
            followers: SortedMap::new(),
            bytes_max,
            unblocked_followers: BTreeSet::new(),
            last_probe_number: 0,
        }
    }

    fn free_bytes(&self, state: &FollowerWindow) -> usize {
        let limit_bytes = state.window.limit_bytes().min(self.bytes_max);
        let used_bytes = state.bytes;
        limit_bytes.saturating_sub(used_bytes)
    }

    /// Returns the number of bytes that one message to a follower should carry.
    pub(super) fn chunk_bytes(&self, follower: NodeId) -> usize {
        let window = self.followers.get(&follower).map(|state| state.window).unwrap_or_default();
        window.chunk_bytes().min(self.bytes_max)
    }

    /// Queues a partition that has about `bytes` to send, if the window is full or other partitions wait. Returns whether it did.
    pub(super) fn queue_if_blocked(
        &mut self,
        follower: NodeId,
        partition: PartitionId,
        bytes: usize,
    ) -> bool {
        let must_wait = match self.followers.get(&follower) {
            Some(state) => self.free_bytes(state) == 0 || !state.waiting_partitions.is_empty(),
            None => false,
        };
        let state = self.followers.entry(follower).or_default();
        if must_wait {
            let flow = partition;
            state.waiting_partitions.push(flow, bytes, partition);
        }
        must_wait
    }

    /// Takes the next queued partition whose follower has room in its window. Returns the follower and the partition.
    pub(super) fn pop_unblocked(&mut self) -> Option<(NodeId, PartitionId)> {
        while let Some(follower) = self.unblocked_followers.first().copied() {
            let has_room = self.followers.get(&follower).is_some_and(|state| self.free_bytes(state) > 0);
            if has_room
                && let Some(state) = self.followers.get_mut(&follower)
                && let Some(partition) = state.waiting_partitions.pop()
            {
                return Some((follower, partition));
            }
            self.unblocked_followers.remove(&follower);
        }
        None
    }

    /// Returns whether [`pop_unblocked`](Self::pop_unblocked) has work.
    pub(super) fn has_unblocked_followers(&self) -> bool {
        !self.unblocked_followers.is_empty()
    }

    /// Counts the bytes of a disk read against the follower's window.
    pub(super) fn reserve(&mut self, follower: NodeId, bytes: usize) {
        self.followers.entry(follower).or_default().bytes += bytes;
    }

    /// Frees this many bytes of the follower's window.
    pub(super) fn release(&mut self, follower: NodeId, bytes: usize) {
        let state = self.followers.get_mut(&follower).expect("the bytes were counted for this follower");
        state.bytes -= bytes;
        if !state.waiting_partitions.is_empty() {
            self.unblocked_followers.insert(follower);
        }
    }

    /// Counts a response to `fetch` against the window. Its records end before `end_offset`.
    pub(super) fn on_chunk_sent(
        &mut self,
        follower: NodeId,
        partition: PartitionId,
        fetch: Fetch,
        end_offset: Offset,
        bytes: usize,
    ) {
        let state = self.followers.entry(follower).or_default();
        let in_flight =
            state.in_flight.entry(partition).or_insert(InFlight { fetch, chunks: VecDeque::new() });
        state.last_sent_chunk += 1;
        in_flight.chunks.push_back(Chunk {
            number: state.last_sent_chunk,
            end: end_offset,
            bytes,
            next_probe_number: self.last_probe_number + 1,
        });
        state.bytes += bytes;
        // A single batch can exceed the chunk size. The excess counts against the partition's share of the fair queue.
        let excess_bytes = bytes.saturating_sub(state.window.chunk_bytes());
        state.waiting_partitions.charge(partition, excess_bytes);
    }

    /// Acknowledges the records before the offset of a fetch, and abandons the others if they cannot arrive or be used.
    ///
    /// A follower that `lacks_pipelining` ignores the responses to its earlier fetches.
    pub(super) fn on_fetch(
        &mut self,
        now: Instant,
        follower: NodeId,
        partition: PartitionId,
        fetch: Fetch,
        lacks_pipelining: bool,
    ) -> TransferProgress {
        let Some(state) = self.followers.get_mut(&follower) else { return TransferProgress::NothingInFlight };
        let Some(in_flight) = state.in_flight.get_mut(&partition) else {
            return TransferProgress::NothingInFlight;
        };
        let previous_fetch = in_flight.fetch;
        let fetch_offset = fetch.at;
        let mut acknowledged_bytes = 0;
        while let Some(chunk) = in_flight.chunks.pop_front_if(|chunk| chunk.end <= fetch_offset) {
            acknowledged_bytes += chunk.bytes;
            state.last_acknowledged_chunk = state.last_acknowledged_chunk.max(chunk.number);
        }
        let have_abandoned_chunks_left_link = state.last_acknowledged_chunk > state.last_abandoned_chunk;
        if have_abandoned_chunks_left_link {
            state.abandoned.clear();
        }
        // The session of a fetch identifies the follower's process.
        let is_same_session_and_epoch =
            previous_fetch.session == fetch.session && previous_fetch.leader_epoch == fetch.leader_epoch;
        let is_retry = previous_fetch == fetch;
        let is_usable_by_follower = is_same_session_and_epoch && (is_retry || !lacks_pipelining);
        // An unacknowledged chunk is lost if the follower has echoed a probe that was sent after it.
        let may_be_on_link =
            in_flight.chunks.front().is_some_and(|chunk| state.last_echoed_probe < chunk.next_probe_number);
        let may_arrive = is_usable_by_follower && may_be_on_link;
        if may_arrive {
            in_flight.fetch = fetch;
        }
        state.window.acknowledge(now, acknowledged_bytes);
        self.release(follower, acknowledged_bytes);
        if !may_arrive {
            self.abandon_in_flight(follower, partition);
            return TransferProgress::NothingInFlight;
        }
        if acknowledged_bytes > 0 { TransferProgress::Advanced } else { TransferProgress::Stalled }
    }

    /// Returns whether too many copies of the records for a fetch may still occupy the link.
    pub(super) fn has_too_many_stale_transfers(
        &self,
        follower: NodeId,
        partition: PartitionId,
        fetch: &Fetch,
    ) -> bool {
        let Some(state) = self.followers.get(&follower) else { return false };
        let is_copy_on_link = |transfer: &&AbandonedTransfer| {
            let is_earlier_epoch =
                transfer.fetch.session == fetch.session && transfer.fetch.leader_epoch < fetch.leader_epoch;
            let has_requested_records = transfer.last_chunk.end > fetch.at;
            let may_be_on_link = transfer.last_chunk.number > state.last_acknowledged_chunk
                && transfer.last_chunk.next_probe_number > state.last_echoed_probe;
            is_earlier_epoch && has_requested_records && may_be_on_link
        };
        let Some(abandoned) = state.abandoned.get(&partition) else { return false };
        abandoned.iter().filter(is_copy_on_link).count() >= COPIES_MAX
    }

    /// Defers a fetch until the next echo if the link [has too many copies](Self::has_too_many_stale_transfers). Returns whether it did.
    pub(super) fn defer_if_too_many_stale_transfers(
        &mut self,
        follower: NodeId,
        partition: PartitionId,
        fetch: Fetch,
    ) -> bool {
        let must_wait = self.has_too_many_stale_transfers(follower, partition, &fetch);
        let Some(state) = self.followers.get_mut(&follower) else { return false };
        if must_wait {
            state.deferred_fetches.insert(partition, fetch);
        } else {
            state.deferred_fetches.remove(&partition);
        }
        must_wait
    }

    /// Creates a probe with the next sequence number. `session` is the node epoch of this process.
    pub(super) fn new_probe(&mut self, session: NodeEpoch) -> WindowProbe {
        self.last_probe_number += 1;
        WindowProbe { session, number: self.last_probe_number }
    }

    /// Handles the echo of a probe. Returns the fetches that the follower should repeat: those that were deferred, and those
    /// whose unacknowledged records this probe is the first to have *overtaken*. It was sent after them, so they are lost.
    pub(super) fn on_echo(&mut self, follower: NodeId, probe: WindowProbe) -> Vec<(PartitionId, Fetch)> {
        let Some(state) = self.followers.get_mut(&follower) else { return Vec::new() };
        let deferred_fetches = core::mem::take(&mut state.deferred_fetches);
        let previously_echoed_probe = state.last_echoed_probe;
        state.last_echoed_probe = previously_echoed_probe.max(probe.number);
        let is_overtaken_by_probe = |chunk: &Chunk| {
            previously_echoed_probe < chunk.next_probe_number
                && chunk.next_probe_number <= state.last_echoed_probe
        };
        let overtaken_transfers = state
            .in_flight
            .iter()
            .filter(|(_, in_flight)| in_flight.chunks.front().is_some_and(is_overtaken_by_probe));
        overtaken_transfers
            .map(|(partition, in_flight)| (*partition, in_flight.fetch))
            .chain(deferred_fetches)
            .collect()
    }

    /// Abandons the records of a partition that are in flight to a follower, which frees their part of the window.
    pub(super) fn abandon_in_flight(&mut self, follower: NodeId, partition: PartitionId) {
        let Some(state) = self.followers.get_mut(&follower) else { return };
        let Some(in_flight) = state.in_flight.remove(&partition) else { return };
        if let Some(last_chunk) = in_flight.chunks.back().copied() {
            state.last_abandoned_chunk = state.last_abandoned_chunk.max(last_chunk.number);
            let abandoned = state.abandoned.entry(partition).or_default();
            if abandoned.len() == COPIES_MAX {
                abandoned.pop_front();
            }
            abandoned.push_back(AbandonedTransfer { fetch: in_flight.fetch, last_chunk });
        }
        self.release(follower, in_flight.chunks.iter().map(|chunk| chunk.bytes).sum());
    }

    /// Abandons the records of a partition that are in flight to any node that is not in `current_followers`.
    pub(super) fn abandon_for_former_followers(
        &mut self,
        current_followers: &[NodeId],
        partition: PartitionId,
    ) {
        let mut former_followers = Vec::new();
        for (follower, state) in &self.followers {
            if !current_followers.contains(follower) && state.in_flight.contains_key(&partition) {
                former_followers.push(*follower);
            }
        }
        for follower in former_followers {
            self.abandon_in_flight(follower, partition);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::{LeaderEpoch, TopicId};

    fn partition(number: u32) -> PartitionId {
        PartitionId { topic: TopicId::new(1), number }
    }

    fn fetch_in(epoch: u64) -> Fetch {
        Fetch {
            session: NodeEpoch::new(1),
            leader_epoch: LeaderEpoch::new(epoch),
            at: Offset::new(0),
            last_epoch: None,
            knows: (Offset::new(0), Offset::new(0)),
        }
    }

    /// Returns windows that have sent a record in epochs 1 and 2 and deferred the fetch of epoch 3, and the follower.
    fn after_two_copies() -> (Windows, NodeId) {
        let mut windows = Windows::new(usize::MAX);
        let follower = NodeId::new(2).unwrap();
        for epoch in [1, 2] {
            assert!(!windows.defer_if_too_many_stale_transfers(follower, partition(0), fetch_in(epoch)));
            windows.on_chunk_sent(follower, partition(0), fetch_in(epoch), Offset::new(1), 1000);
            windows.on_fetch(Instant::ORIGIN, follower, partition(0), fetch_in(epoch + 1), false);
        }
        assert!(windows.defer_if_too_many_stale_transfers(follower, partition(0), fetch_in(3)));
        (windows, follower)
    }

    #[test]
    fn third_copy_waits_for_an_echo() {
        let (mut windows, follower) = after_two_copies();
        let probe = windows.new_probe(NodeEpoch::new(1));
        assert_eq!(windows.on_echo(follower, probe), [(partition(0), fetch_in(3))]);
        assert!(!windows.defer_if_too_many_stale_transfers(follower, partition(0), fetch_in(3)));
    }

    #[test]
    fn acknowledgment_of_a_later_response_admits_the_third_copy() {
        let (mut windows, follower) = after_two_copies();
        let at = Offset::new(1);
        windows.on_chunk_sent(follower, partition(1), fetch_in(1), at, 1000);
        windows.on_fetch(Instant::ORIGIN, follower, partition(1), Fetch { at, ..fetch_in(1) }, false);
        assert!(!windows.defer_if_too_many_stale_transfers(follower, partition(0), fetch_in(3)));
    }
}
