//! Flow control from a leader to its followers: a limit on the unacknowledged bytes.
//!
//! A node that returns after an outage is behind on all its partitions, and fetches them all at once. That can amount
//! to gigabytes. Records that exceed the capacity of the link would pile up in memory, be dropped, or be sent twice.
//! The leader therefore limits the bytes in flight to each follower. The follower's next fetch of a partition
//! acknowledges the records of that partition, and opens the window for waiting partitions.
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
//!     ├─ an answer without records ───────────────►│   ignored if they have arrived
//!     │◄─────────────────────── the same fetch ────┤
//!     ├─ records ─────────────────────────────────►│
//! ```
//!
//! A probe is a fetch of a partition that cannot exist. Nodes of every version reject it, and the rejection contains
//! the fetch. A lost probe or echo is replaced at the next repeated fetch. Reordered messages cost a duplicate at most.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::id::{LeaderEpoch, NodeEpoch, NodeId, Offset, PartitionId, TopicId};
use crate::partition::replica::io::Fetch;

/// Partition that a probe fetches. No topic has this ID, since no log entry has the index 0.
pub(super) const PROBE: PartitionId = PartitionId { topic: TopicId::new(0), number: 0 };

/// Maximum number of waiting partitions that are resumed at once. It is more than one, since some may have nothing left
/// to send.
const ADMITTED_AT_ONCE: usize = 8;

/// Bytes in flight to each follower.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Windows {
    followers: BTreeMap<NodeId, Window>,
    /// Number of the last probe to any follower.
    probes: u64,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct Window {
    in_flight: BTreeMap<PartitionId, InFlight>,
    /// Sum of the bytes in flight.
    bytes: usize,
    /// Partitions whose records wait for room.
    waiting: BTreeSet<PartitionId>,
    /// Number of the last probe that the follower has echoed.
    echoed: u64,
}

/// Records of one partition that the follower has not acknowledged.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct InFlight {
    /// The fetch that they answer.
    fetch: Fetch,
    bytes: usize,
    /// Lowest number of a probe that travels behind them.
    probe: u64,
}

impl Windows {
    /// Returns how many bytes of this partition may be sent to the follower, if `most` may be in flight in total. If
    /// the result is 0, the partition waits.
    pub(super) fn room(&mut self, follower: NodeId, partition: PartitionId, most: usize) -> usize {
        let Some(window) = self.followers.get_mut(&follower) else { return most };
        let room = most.saturating_sub(window.bytes);
        if room == 0 {
            window.waiting.insert(partition);
        }
        room
    }

    /// Sets the number of bytes in flight of this partition, which answer `fetch`.
    pub(super) fn note_sent(&mut self, follower: NodeId, partition: PartitionId, fetch: Fetch, bytes: usize) {
        let window = self.followers.entry(follower).or_default();
        let before = window.in_flight.insert(partition, InFlight { fetch, bytes, probe: self.probes + 1 });
        window.bytes = window.bytes - before.map_or(0, |before| before.bytes) + bytes;
    }

    /// Returns whether records that answer this fetch were sent, and may still arrive.
    pub(super) fn may_arrive(&self, follower: NodeId, partition: PartitionId, fetch: Fetch) -> bool {
        let Some(window) = self.followers.get(&follower) else { return false };
        window.in_flight.get(&partition).is_some_and(|sent| sent.fetch == fetch && window.echoed < sent.probe)
    }

    /// Returns the next probe of the leader with this session. Its offset is its number.
    pub(super) fn next_probe(&mut self, session: NodeEpoch) -> Fetch {
        self.probes += 1;
        let (leader_epoch, at) = (LeaderEpoch::default(), Offset::new(self.probes));
        Fetch { session, leader_epoch, at, last_epoch: None, knows: Default::default() }
    }

    /// Handles the echo of a probe. Returns the fetches whose records were sent before the probe and are not
    /// acknowledged, each of them once.
    pub(super) fn note_echo(&mut self, follower: NodeId, probe: Fetch) -> Vec<(PartitionId, Fetch)> {
        let Some(window) = self.followers.get_mut(&follower) else { return Vec::new() };
        let before = window.echoed;
        window.echoed = before.max(probe.at.value());
        let passed =
            window.in_flight.iter().filter(|(_, sent)| before < sent.probe && sent.probe <= window.echoed);
        passed.map(|(partition, sent)| (*partition, sent.fetch)).collect()
    }

    /// Handles that nothing of this partition is in flight any longer. Returns waiting partitions that may continue.
    pub(super) fn acknowledge(&mut self, follower: NodeId, partition: PartitionId) -> BTreeSet<PartitionId> {
        let Some(window) = self.followers.get_mut(&follower) else { return BTreeSet::new() };
        window.bytes -= window.in_flight.remove(&partition).map_or(0, |sent| sent.bytes);
        let mut admitted = core::mem::take(&mut window.waiting);
        if let Some(next) = admitted.iter().nth(ADMITTED_AT_ONCE).copied() {
            window.waiting = admitted.split_off(&next);
        }
        if window.in_flight.is_empty() && window.waiting.is_empty() {
            self.followers.remove(&follower);
        }
        admitted
    }

    /// Removes the bytes in flight of this partition to all nodes that are not in `followers`. Returns waiting
    /// partitions that may continue.
    pub(super) fn keep_only(
        &mut self,
        followers: &[NodeId],
        partition: PartitionId,
    ) -> BTreeSet<PartitionId> {
        let is_gone = |(node, window): (&NodeId, &Window)| {
            let is_left = !followers.contains(node) && window.in_flight.contains_key(&partition);
            is_left.then_some(*node)
        };
        let gone: Vec<NodeId> = self.followers.iter().filter_map(is_gone).collect();
        gone.into_iter().flat_map(|node| self.acknowledge(node, partition)).collect()
    }
}
