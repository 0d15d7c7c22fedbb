//! One member of the group: its Raft machine, its disk, and the work that waits for either.

use std::collections::{BTreeSet, VecDeque};

use rivven_cluster::id::{BootId, LogIndex, NodeId, RequestId};
use rivven_cluster::raft::{Entry, Message, Persist, Raft, ReadyNumber, Recovered, Role};
use rivven_cluster::rng::Seed;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::Instant;

use super::settings::Settings;

pub(super) struct Member {
    pub(super) id: NodeId,
    /// Number of the process. It grows with each restart.
    pub(super) boot_number: u64,
    pub(super) raft: Raft,
    /// The member's own clock.
    pub(super) now: Instant,
    /// The durable state, from which the next process recovers.
    pub(super) disk: Recovered,
    /// Writes that have not reached the disk yet, oldest first.
    pub(super) pending_writes: VecDeque<Persist>,
    pub(super) held_messages: VecDeque<HeldMessage>,
    /// Last index that the state machine of this process has applied.
    pub(super) applied_index: LogIndex,
    /// Committed entries that wait for the state machine.
    pub(super) unapplied_entries: VecDeque<Entry>,
    /// Whether the state machine is stalled, and applies no entries.
    pub(super) is_stalled: bool,
    /// Proposals and membership changes that Raft has neither appended nor declined yet.
    pub(super) pending_requests: BTreeSet<RequestId>,
    /// Unanswered ReadIndex rounds by their number, each with the highest index that any member had applied at its start.
    pub(super) pending_reads: SortedMap<u64, LogIndex>,
    /// Followers that wait for a snapshot.
    pub(super) snapshot_recipients: BTreeSet<NodeId>,
}

/// A message that may be sent only after a write is durable.
pub(super) struct HeldMessage {
    pub(super) required_write: ReadyNumber,
    pub(super) message: Message,
}

impl Member {
    pub(super) fn start(
        id: NodeId,
        boot_number: u64,
        disk: Recovered,
        now: Instant,
        settings: &Settings,
    ) -> Member {
        // Each process of each member has its own seed.
        let seed = Seed::new((id.value() << 32) | boot_number);
        let raft = Raft::start(
            id,
            BootId::new(boot_number),
            &settings.timing,
            settings.flow,
            seed,
            disk.clone(),
            now,
        );
        Member {
            id,
            boot_number,
            raft: raft.expect("a member can start from a consistent state"),
            now,
            applied_index: disk.snapshot.at.index,
            disk,
            pending_writes: VecDeque::new(),
            held_messages: VecDeque::new(),
            unapplied_entries: VecDeque::new(),
            is_stalled: false,
            pending_requests: BTreeSet::new(),
            pending_reads: SortedMap::new(),
            snapshot_recipients: BTreeSet::new(),
        }
    }

    pub(super) fn is_leader(&self) -> bool {
        self.raft.standing().role == Role::Leader
    }

    /// Returns whether an entry is on the disk, in the log or covered by the snapshot.
    pub(super) fn has_stored(&self, entry: &Entry) -> bool {
        entry.at.index <= self.disk.snapshot.at.index || self.disk.entries.contains(entry)
    }

    /// Completes the oldest write, and returns its number.
    pub(super) fn complete_write(&mut self) -> Option<ReadyNumber> {
        let persist = self.pending_writes.pop_front()?;
        if let Some(snapshot) = persist.snapshot {
            self.disk.snapshot = snapshot;
            self.disk.entries = Vec::new();
        }
        // New entries replace a conflicting suffix of the log.
        if let Some(first_new_entry) = persist.entries.first() {
            self.disk.entries.retain(|entry| entry.at.index < first_new_entry.at.index);
        }
        self.disk.entries.extend(persist.entries);
        if let Some(hard_state) = persist.hard_state {
            self.disk.hard_state = hard_state;
        }
        Some(persist.number)
    }
}
