//! Decay of the snapshots in the segment log of a running node.

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::raft::Position;
use rivven_cluster::sorted_map::SortedMap;

use crate::cluster::storage::folder::{CORRUPTED_BYTES, SimFolder};

/// The snapshot of a store, and the damage to its files.
#[derive(Default)]
pub(super) struct SnapshotDamage {
    /// The snapshot that the last write refers to.
    pub(super) current_position: Position,
    damaged_files: SortedMap<Position, DamagedFile>,
    /// The snapshot that the store has saved, until the node learns of that.
    unreported_save: Option<Position>,
    /// The snapshot whose new file was damaged in that interval.
    damaged_after_save: Option<Position>,
}

/// The damage to the file of one snapshot.
struct DamagedFile {
    offset: usize,
    /// Content of the file with the damage.
    content: Bytes,
}

impl SnapshotDamage {
    /// Damages the current snapshot at `random_offset` modulo its length, unless it is damaged already. Returns whether it has.
    pub(super) fn try_damage(&mut self, folder: &SimFolder, random_offset: usize) -> bool {
        if self.is_damaged(folder, self.current_position) {
            return false;
        }
        let name = file_name(self.current_position);
        let Some(original) = folder.content(&name) else { return false };
        let offset_count = original.len().saturating_sub(CORRUPTED_BYTES);
        if offset_count == 0 {
            return false;
        }
        let offset = random_offset % offset_count;
        folder.corrupt(&name, offset);
        let Some(content) = folder.content(&name) else { return false };
        self.damaged_files.insert(self.current_position, DamagedFile { offset, content });
        if self.unreported_save == Some(self.current_position) {
            self.damaged_after_save = self.unreported_save;
        }
        true
    }

    /// Records that the store has written a new file for a snapshot.
    pub(super) fn begin_save(&mut self, position: Position) {
        self.unreported_save = Some(position);
        self.damaged_after_save = None;
    }

    /// Records that the node learns of the save.
    pub(super) fn complete_save(&mut self) {
        self.unreported_save = None;
    }

    /// Checks whether the file of a snapshot still has its damage.
    pub(super) fn is_damaged(&self, folder: &SimFolder, position: Position) -> bool {
        let Some(file) = self.damaged_files.get(&position) else { return false };
        folder.content(&file_name(position)).is_some_and(|content| content == file.content)
    }

    /// Records that the node has reported a repair. From now on, no start may find the damage that preceded its save.
    pub(super) fn on_repaired(&mut self, index: LogIndex) {
        let damaged_again = self.damaged_after_save.take();
        self.damaged_files.retain(|position, _| position.index != index || damaged_again == Some(*position));
    }

    /// Undoes the damage that the node has not replaced yet.
    pub(super) fn undo(&mut self, folder: &SimFolder) {
        for (position, file) in self.damaged_files.iter() {
            if self.is_damaged(folder, *position) {
                // Inverting the same bytes again restores them.
                folder.corrupt(&file_name(*position), file.offset);
            }
        }
        self.damaged_files.clear();
        self.unreported_save = None;
        self.damaged_after_save = None;
    }
}

fn file_name(position: Position) -> String {
    format!("snapshot-{:016x}-{:016x}", position.index.value(), position.term.value())
}
