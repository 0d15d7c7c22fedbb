//! Recognizes the store of a node that has never run.
//!
//! Such a store has at most the [founding record](crate::formation#a-founding-record), which the `init` command writes so that
//! the node may bootstrap a cluster.

use super::content::{LoadedSegment, has_later_record, read_file};
use super::file_names::is_store_file;
use super::folder::DynFolder;
use super::format::{Record, StoredWriteBatch};
use super::record::{SEGMENT_HEADER_BYTES, SegmentHeader, padded_record_bytes};
use super::spares::{CreationMode, FIRST_SEGMENT_NUMBER, segment_name};
use crate::formation::FormationState;
use crate::storage::folder::Bytes as FileBytes;

/// Returns whether `folder` has a store to which no node has written. An error counts as `false`.
pub(crate) fn has_unused_store(folder: &dyn DynFolder) -> bool {
    let names = folder.list().unwrap_or_default();
    let store_files: Vec<&String> = names.iter().filter(|name| is_store_file(name)).collect();
    match store_files[..] {
        [name] if *name == segment_name(FIRST_SEGMENT_NUMBER) => {
            load_first_segment(folder).is_some_and(has_at_most_founding_record)
        }
        // This is the temporary name of a new segment, so a crash has interrupted the creation of the first one.
        [name] => name == CreationMode::Blocking.temporary_name(),
        _ => false,
    }
}

/// Reads the first segment, whichever node owns it. Returns `None` if it cannot be read.
fn load_first_segment(folder: &dyn DynFolder) -> Option<LoadedSegment> {
    // Loading checks the owner, so the expected owner is taken from the segment's own header.
    let bytes = read_file(folder, &segment_name(FIRST_SEGMENT_NUMBER), FileBytes::read).ok()?;
    let owner_hash = SegmentHeader::decode(&bytes).ok()?.owner_hash;
    LoadedSegment::load(folder, FIRST_SEGMENT_NUMBER, owner_hash).ok()
}

fn has_at_most_founding_record(mut segment: LoadedSegment) -> bool {
    let Some(first_record) = segment.decode_allowing_damaged_payloads(SEGMENT_HEADER_BYTES) else {
        // The first record is absent or damaged. Serial numbers count from 1, so any other record is later than 0.
        let has_any_record = has_later_record(&segment, SEGMENT_HEADER_BYTES, 0);
        return !has_any_record;
    };
    // The founding record sets the formation state (`standing`) to the promise to bootstrap. Unlike the first write of a
    // running node, it has no boot number.
    let is_founding_record = matches!(
        first_record.descriptor,
        Record::Batch(StoredWriteBatch { boot: None, standing: Some(FormationState::Pledged(_)), .. })
    );
    let first_record_end = SEGMENT_HEADER_BYTES + padded_record_bytes(first_record.header.body_length);
    is_founding_record && !has_later_record(&segment, first_record_end, first_record.header.serial)
}
