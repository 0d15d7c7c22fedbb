//! The store of a node that has never run. It has at most the [founding record](crate::formation#a-founding-record).

use super::content::{LoadedSegment, has_later_record, read_file};
use super::file_names::is_store_file;
use super::folder::DynFolder;
use super::format::{Record, StoredWriteBatch};
use super::record::{SEGMENT_HEADER_BYTES, SegmentHeader, record_bytes};
use super::spares::{Creation, FIRST_SEGMENT_NUMBER, segment_name};
use crate::formation::FormationState;
use crate::storage::folder::Bytes;

/// Returns whether `folder` has a store to which no node has written. An error counts as `false`.
pub(crate) fn has_unused_store(folder: &dyn DynFolder) -> bool {
    let names = folder.list().unwrap_or_default();
    let store_files: Vec<&String> = names.iter().filter(|name| is_store_file(name)).collect();
    match store_files[..] {
        [name] if *name == segment_name(FIRST_SEGMENT_NUMBER) => {
            has_only_founding_record(folder) == Some(true)
        }
        // A crash has interrupted the creation of the first segment.
        [name] => name == Creation::Now.name(),
        _ => false,
    }
}

/// Returns whether the first segment has at most the founding record, or `None` if it cannot be read.
fn has_only_founding_record(folder: &dyn DynFolder) -> Option<bool> {
    let bytes = read_file(folder, &segment_name(FIRST_SEGMENT_NUMBER), Bytes::read).ok()?;
    let owner_hash = SegmentHeader::decode(&bytes).ok()?.owner_hash;
    let mut segment = LoadedSegment::load(folder, FIRST_SEGMENT_NUMBER, owner_hash).ok()?;
    let Some(first_record) = segment.decode_allowing_damaged_payloads(SEGMENT_HEADER_BYTES) else {
        // Serial numbers count from 1, so every record is later than 0.
        let has_any_record = has_later_record(&segment, SEGMENT_HEADER_BYTES, 0);
        return Some(!has_any_record);
    };
    // The first write of a node that runs has a boot number, and the founding record has none.
    let is_founding_record = matches!(
        first_record.record,
        Record::Batch(StoredWriteBatch { boot: None, standing: Some(FormationState::Pledged(_)), .. })
    );
    let end = SEGMENT_HEADER_BYTES + record_bytes(first_record.header.length);
    Some(is_founding_record && !has_later_record(&segment, end, first_record.header.serial))
}
