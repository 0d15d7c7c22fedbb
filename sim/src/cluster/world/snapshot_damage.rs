//! Decay of the snapshots in the segment log of a running node.

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::raft::Position;
use rivven_cluster::sorted_map::SortedMap;

use crate::cluster::storage::folder::SimFolder;

/// The snapshot of a store, and the damage to its files.
#[derive(Default)]
pub(super) struct SnapshotDamage {
    /// The snapshot that the last write refers to.
    pub(super) current: Position,
    /// Offset of the damage in the file of each snapshot, with the content of that file since then.
    damaged: SortedMap<Position, (usize, Bytes)>,
    /// The snapshot that the store has saved, until the node learns of that.
    saving: Option<Position>,
    /// The snapshot whose new file was damaged in that interval.
    damaged_after_save: Option<Position>,
}

impl SnapshotDamage {
    /// Damages the current snapshot at the offset that `pick` chooses, unless it is damaged already.
    pub(super) fn damage(&mut self, folder: &SimFolder, pick: usize) -> Option<()> {
        if self.is_damaged(folder, self.current) {
            return None;
        }
        let name = file_of(self.current);
        let content = folder.content(&name)?;
        let at = pick.checked_rem(content.len().saturating_sub(3))?;
        folder.corrupt(&name, at);
        self.damaged.insert(self.current, (at, folder.content(&name)?));
        if self.saving == Some(self.current) {
            self.damaged_after_save = self.saving;
        }
        Some(())
    }

    /// Records that the store has written a new file for a snapshot.
    pub(super) fn begin_save(&mut self, snapshot: Position) {
        self.saving = Some(snapshot);
        self.damaged_after_save = None;
    }

    /// Records that the node learns of the save.
    pub(super) fn complete_save(&mut self) {
        self.saving = None;
    }

    /// Checks whether the file of a snapshot still has its damage.
    pub(super) fn is_damaged(&self, folder: &SimFolder, snapshot: Position) -> bool {
        self.damaged
            .get(&snapshot)
            .is_some_and(|(_, content)| folder.content(&file_of(snapshot)).as_ref() == Some(content))
    }

    /// Records that the node has reported a repair. From now on, no start may find the damage that preceded its save.
    pub(super) fn on_repaired(&mut self, index: LogIndex) {
        let damaged_again = self.damaged_after_save.take();
        self.damaged.retain(|snapshot, _| snapshot.index != index || damaged_again == Some(*snapshot));
    }

    /// Undoes the damage that the node has not replaced yet.
    pub(super) fn undo(&mut self, folder: &SimFolder) {
        for (snapshot, (at, _)) in
            self.damaged.iter().filter(|(snapshot, _)| self.is_damaged(folder, **snapshot))
        {
            folder.corrupt(&file_of(*snapshot), *at);
        }
        self.damaged.clear();
        self.saving = None;
        self.damaged_after_save = None;
    }
}

fn file_of(snapshot: Position) -> String {
    format!("snapshot-{:016x}-{:016x}", snapshot.index.value(), snapshot.term.value())
}
