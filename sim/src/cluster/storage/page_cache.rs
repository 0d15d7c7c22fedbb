//! A file with a page cache, as on Linux: what processes see, what is on the disk, and what is between the two.
//!
//! When a process ends, its writes stay in memory, and the next process sees them. Only a power loss drops unsynced
//! writes.
//!
//! After a failed sync, the kernel marks the pages clean, so the next sync succeeds without writing them. Such pages
//! are called *stale* here. Some file systems drop them at once, and others keep them visible until they need the
//! memory (Rebello et al., "Can applications recover from fsync failures?", USENIX ATC 2020). A new write to a stale
//! page makes the whole page dirty again.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use rivven_cluster::rng::Stream;

pub use super::content::{PAGE_BYTES, SECTOR_BYTES};
use crate::cluster::storage::busy_disk::Loss;
use crate::cluster::storage::content::Content;
use crate::kit::faults::CrashMode;
use crate::kit::runtime::choice::below;

/// A file on a disk, with its cached pages.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct CachedFile {
    /// Contents as processes see them.
    visible: Content,
    /// Contents that survive a power loss.
    durable: Content,
    /// Changes since the last sync, in order.
    dirty_changes: Vec<Change>,
    /// Indexes of the pages that are marked clean although their sync has failed.
    stale_pages: BTreeSet<usize>,
    /// Indexes of the sectors that the disk cannot read any more.
    bad_sectors: BTreeSet<usize>,
}

#[derive(Clone, Debug, Eq, PartialEq)]
enum Change {
    Write { offset: usize, bytes: Bytes },
    SetLength(usize),
}

impl CachedFile {
    /// Creates a file that is fully on the disk.
    pub fn of(content: Content) -> CachedFile {
        CachedFile { durable: content.clone(), visible: content, ..CachedFile::default() }
    }

    /// Returns the contents as processes see them.
    pub fn seen(&self) -> &Content {
        &self.visible
    }

    /// Returns the contents that survive a power loss.
    pub fn disk(&self) -> &Content {
        &self.durable
    }

    /// Makes the disk unable to read the sector with this byte, until it is written again.
    pub fn lose_sector(&mut self, offset: usize) {
        self.bad_sectors.insert(offset / SECTOR_BYTES);
    }

    /// Checks whether the disk can read these bytes.
    pub fn is_readable(&self, offset: usize, length: usize) -> bool {
        let sectors = touched_blocks(offset..offset + length, SECTOR_BYTES);
        self.bad_sectors.range(sectors).next().is_none()
    }

    /// Writes bytes to the cached file.
    pub fn write(&mut self, offset: usize, bytes: &Bytes) {
        let written_range = offset..offset + bytes.len();
        // A disk replaces a bad sector when it is written.
        let written_sectors = touched_blocks(written_range.clone(), SECTOR_BYTES);
        self.bad_sectors.retain(|sector| !written_sectors.contains(sector));
        self.visible.write(offset, bytes);
        // A write to a stale page makes the whole page dirty again, up to the end of the file.
        let mut dirty_range = written_range.clone();
        for page in touched_blocks(written_range.clone(), PAGE_BYTES) {
            let was_stale = self.stale_pages.remove(&page);
            if was_stale {
                let page_start = page * PAGE_BYTES;
                dirty_range.start = dirty_range.start.min(page_start);
                dirty_range.end = dirty_range.end.max(page_start + PAGE_BYTES).min(self.visible.len());
            }
        }
        let dirty_data = if dirty_range == written_range {
            bytes.clone()
        } else {
            self.visible.copy_range(dirty_range.clone())
        };
        self.dirty_changes.push(Change::Write { offset: dirty_range.start, bytes: dirty_data });
    }

    /// Writes only a random number of the first pages, because the process is killed during the write.
    pub fn write_some(&mut self, offset: usize, bytes: &Bytes, rng: &mut Stream) {
        let page_count = bytes.len().div_ceil(PAGE_BYTES);
        let copied_page_count = below(rng, page_count + 1);
        // The kernel copies page by page, so the write stops at a page boundary of the file.
        let first_page = offset / PAGE_BYTES;
        let copied_end = (first_page + copied_page_count) * PAGE_BYTES;
        let copied_length = copied_end.saturating_sub(offset).min(bytes.len());
        if copied_length > 0 {
            self.write(offset, &bytes.slice(..copied_length));
        }
    }

    /// Sets the length of the file. New bytes are zero.
    pub fn set_length(&mut self, length: usize) {
        self.visible.set_length(length);
        self.dirty_changes.push(Change::SetLength(length));
    }

    /// Writes all changes to the disk.
    pub fn sync(&mut self) {
        let dirty_changes = core::mem::take(&mut self.dirty_changes);
        if self.stale_pages.is_empty() {
            self.durable = self.visible.clone();
        } else {
            // The stale pages are visible, but no sync writes them.
            for change in &dirty_changes {
                apply_change(&mut self.durable, change);
            }
        }
    }

    /// Simulates a failed sync: the changes never reach the disk, although the next sync succeeds.
    ///
    /// If `drops_pages`, processes no longer see the changes either. That depends on the file system.
    pub fn fail_sync(&mut self, drops_pages: bool) {
        let lost_changes = core::mem::take(&mut self.dirty_changes);
        if drops_pages {
            self.visible = self.durable.clone();
            self.stale_pages = BTreeSet::new();
            return;
        }
        for change in lost_changes {
            let changed_range = match change {
                Change::Write { offset, bytes } => offset..offset + bytes.len(),
                Change::SetLength(new_length) => {
                    // The bytes between the old and the new end, whether the file has grown or shrunk.
                    let old_length = self.durable.len();
                    old_length.min(new_length)..old_length.max(new_length)
                }
            };
            self.stale_pages.extend(touched_blocks(changed_range, PAGE_BYTES));
        }
    }

    /// Evicts the clean pages from the cache, so that stale pages revert to their contents on the disk.
    pub fn evict(&mut self) {
        if self.stale_pages.is_empty() {
            return;
        }
        self.visible = self.durable.clone();
        for change in &self.dirty_changes {
            apply_change(&mut self.visible, change);
        }
        self.stale_pages.clear();
    }

    /// Simulates a power loss. `crash_mode` decides which unsynced changes survive.
    pub fn lose_power(&mut self, crash_mode: CrashMode, rng: &mut Stream) -> Loss {
        let mut loss = Loss::default();
        for change in core::mem::take(&mut self.dirty_changes) {
            // Drawn for every change, although not every crash mode uses it.
            let change_survives = rng.chance(1, 2);
            let Change::Write { offset, bytes } = &change else {
                // A change of the length survives whole or not at all.
                if crash_mode != CrashMode::Lost && change_survives {
                    apply_change(&mut self.durable, &change);
                }
                continue;
            };
            for sector_start in (0..bytes.len()).step_by(SECTOR_BYTES) {
                let sector_end = (sector_start + SECTOR_BYTES).min(bytes.len());
                let sector = bytes.slice(sector_start..sector_end);
                loss.unsynced_sectors += 1;
                let sector_survives = match crash_mode {
                    // The death of a process alone loses no writes.
                    CrashMode::Killed => true,
                    CrashMode::Lost => false,
                    CrashMode::Reordered => change_survives,
                    CrashMode::Torn => rng.chance(1, 2),
                };
                if sector_survives {
                    self.durable.write(offset + sector_start, &sector);
                } else {
                    loss.lost_sectors += 1;
                }
            }
        }
        self.visible = self.durable.clone();
        self.stale_pages = BTreeSet::new();
        loss
    }

    /// Flips the bits of `bit_mask` in one byte, on the disk and in memory.
    pub fn flip(&mut self, offset: usize, bit_mask: u8) {
        self.durable.flip_bits(offset, bit_mask);
        self.visible.flip_bits(offset, bit_mask);
    }
}

/// Returns the indexes of the blocks (sectors or pages) of size `block_size` that a byte range touches.
fn touched_blocks(byte_range: Range<usize>, block_size: usize) -> Range<usize> {
    (byte_range.start / block_size)..byte_range.end.div_ceil(block_size)
}

fn apply_change(content: &mut Content, change: &Change) {
    match change {
        Change::Write { offset, bytes } => content.write(*offset, bytes),
        Change::SetLength(length) => content.set_length(*length),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rivven_cluster::rng::Seed;

    fn lose_power(file: &mut CachedFile) {
        file.lose_power(CrashMode::Lost, &mut Seed::new(1).stream("power", 0));
    }

    /// On every file system the next sync succeeds without writing, and a power loss drops the write.
    #[test]
    fn data_of_a_failed_sync_never_reaches_the_disk() {
        for drops_pages in [false, true] {
            let mut file = CachedFile::of(vec![1; PAGE_BYTES].into());
            file.write(0, &Bytes::from_static(&[2]));
            file.fail_sync(drops_pages);
            file.sync();
            let expected = if drops_pages { 1 } else { 2 };
            assert_eq!((file.seen()[0], file.disk()[0]), (expected, 1));
            lose_power(&mut file);
            assert_eq!(file.seen()[0], 1);
        }
    }

    #[test]
    fn rewritten_page_is_synced_completely() {
        let mut file = CachedFile::of(vec![1; 2 * PAGE_BYTES].into());
        file.write(0, &vec![2; 2 * PAGE_BYTES].into());
        file.fail_sync(false);
        file.write(100, &Bytes::from_static(&[3]));
        file.sync();
        lose_power(&mut file);
        assert_eq!((file.seen()[0], file.seen()[100], file.seen()[PAGE_BYTES]), (2, 3, 1));
    }

    #[test]
    fn a_bad_sector_is_unreadable_until_it_is_written() {
        let mut file = CachedFile::of(vec![1; 3 * SECTOR_BYTES].into());
        file.lose_sector(SECTOR_BYTES + 7);
        assert!(file.is_readable(0, SECTOR_BYTES) && file.is_readable(2 * SECTOR_BYTES, 1));
        assert!(!file.is_readable(SECTOR_BYTES - 1, 2));
        file.write(SECTOR_BYTES, &Bytes::from_static(&[2; SECTOR_BYTES]));
        assert!(file.is_readable(0, 3 * SECTOR_BYTES));
    }

    #[test]
    fn pages_marked_clean_by_a_failed_sync_are_lost_on_eviction() {
        let mut file = CachedFile::of(vec![1; 2 * PAGE_BYTES].into());
        file.write(0, &Bytes::from_static(&[2]));
        file.fail_sync(false);
        file.write(PAGE_BYTES, &Bytes::from_static(&[3]));
        file.evict();
        assert_eq!((file.seen()[0], file.seen()[PAGE_BYTES]), (1, 3));
    }
}
