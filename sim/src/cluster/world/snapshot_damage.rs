//! Corrupts the snapshot files in the segment log of a running node, and tracks the damage until the node repairs it.
//!
//! A node repairs a snapshot by saving it again. A snapshot is identified by its [`Position`] in the Raft log.

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::raft::Position;
use rivven_cluster::sorted_map::SortedMap;

use crate::cluster::storage::folder::{CORRUPTED_BYTES, SimFolder};

/// The damage to the snapshot files of one store.
#[derive(Default)]
pub(super) struct SnapshotDamage {
    /// Position of the snapshot from which the node would restart.
    pub(super) current_position: Position,
    damaged_files: SortedMap<Position, DamagedFile>,
    /// The snapshot whose new file the store has written, while the node still waits for the completion of the save.
    unreported_save: Option<Position>,
    /// The snapshot whose new file was damaged before the node saw its save complete. That save does not repair this
    /// damage.
    damaged_after_save: Option<Position>,
}

/// The damage to the file of one snapshot.
struct DamagedFile {
    /// Byte offset of the damage in the file.
    offset: usize,
    /// Content of the file with the damage.
    content: Bytes,
}

impl SnapshotDamage {
    /// Damages the file of the current snapshot, at an offset that `random_offset` selects.
    ///
    /// Returns `false`, and does nothing, if the file is missing, too short or damaged already.
    pub(super) fn try_damage(&mut self, folder: &SimFolder, random_offset: usize) -> bool {
        if self.is_damaged(folder, self.current_position) {
            return false;
        }
        let name = file_name(self.current_position);
        let Some(original) = folder.durable_content(&name) else { return false };
        // The corrupted bytes must lie within the file.
        let offset_count = original.len().saturating_sub(CORRUPTED_BYTES);
        if offset_count == 0 {
            return false;
        }
        let offset = random_offset % offset_count;
        folder.corrupt(&name, offset);
        let Some(content) = folder.durable_content(&name) else { return false };
        self.damaged_files.insert(self.current_position, DamagedFile { offset, content });
        if self.unreported_save == Some(self.current_position) {
            self.damaged_after_save = Some(self.current_position);
        }
        true
    }

    /// Records that the store has written a new file for a snapshot.
    pub(super) fn begin_save(&mut self, position: Position) {
        self.unreported_save = Some(position);
        self.damaged_after_save = None;
    }

    /// Records that the node has seen the save complete.
    pub(super) fn complete_save(&mut self) {
        self.unreported_save = None;
    }

    /// Checks whether the file of a snapshot still has its damage.
    pub(super) fn is_damaged(&self, folder: &SimFolder, position: Position) -> bool {
        let Some(file) = self.damaged_files.get(&position) else { return false };
        folder.durable_content(&file_name(position)).is_some_and(|content| content == file.content)
    }

    /// Forgets the damage to the snapshot at `repaired_index`, which the node has reported as repaired. It is then no
    /// longer undone, so a restart finds it if the report was false. Damage to the new file is kept.
    pub(super) fn on_repaired(&mut self, repaired_index: LogIndex) {
        let damaged_after_save = self.damaged_after_save.take();
        self.damaged_files.retain(|position, _| {
            let is_repaired = position.index == repaired_index && damaged_after_save != Some(*position);
            !is_repaired
        });
    }

    /// Undoes the damage to all files that the node has not rewritten yet.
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

/// Returns the name that the segment log gives to the file of a snapshot.
fn file_name(position: Position) -> String {
    format!("snapshot-{:016x}-{:016x}", position.index.value(), position.term.value())
}
