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
    pub(super) now: Instant,
    pub(super) disk: Recovered,
    pub(super) pending_writes: VecDeque<Persist>,
    /// Messages that wait for a write, each with the number of that write.
    pub(super) held_messages: VecDeque<(ReadyNumber, Message)>,
    /// Last entry that the state machine of this process has applied.
    pub(super) applied_index: LogIndex,
    /// Committed entries that wait for the state machine.
    pub(super) unapplied_entries: VecDeque<Entry>,
    /// Whether the state machine is stalled.
    pub(super) is_stalled: bool,
    /// Requests without a reply.
    pub(super) pending_requests: BTreeSet<RequestId>,
    /// Read rounds without a reply, each with the last entry that any member had applied at its start.
    pub(super) pending_reads: SortedMap<u64, LogIndex>,
    /// Followers that wait for a snapshot.
    pub(super) snapshot_recipients: BTreeSet<NodeId>,
}

impl Member {
    pub(super) fn start(
        id: NodeId,
        boot_number: u64,
        disk: Recovered,
        now: Instant,
        settings: &Settings,
    ) -> Member {
        let seed = Seed::new(id.value() << 32 | boot_number);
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
        if let Some(first_new_entry) = persist.entries.first() {
            self.disk.entries.retain(|entry| entry.at.index < first_new_entry.at.index);
        }
        self.disk.entries.extend(persist.entries);
        self.disk.hard_state = persist.hard_state.unwrap_or(self.disk.hard_state);
        Some(persist.number)
    }
}
