//! Gaps: small files that stand in for damaged segments, which were removed from the middle of the log.
//!
//! A replay cannot pass a *hole*, which is damage outside of payloads: the lost records may have changed anything. But the
//! running store knows their effect. It moves the live batches out of such a segment, and replaces the segment by a gap:
//!
//! ```text
//!   log-…3   log-…4.gap   log-…5   log-…6
//!                │           └─ begins with a state record: the state of Raft, and the bounds of each partition log
//!                └─ a checksum (8 bytes, XXH3-64), then a `Gap`: where each partition log ends in the earlier segments
//! ```
//!
//! As for any released segment, a snapshot covers the Raft entries up to the gap, and the moved batches are in later segments.

use std::io;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::content::{SegmentError, read_file};
use super::folder::DynFolder;
use super::spares::{GAP_SUFFIX, LIVE_FILE_PREFIX, segment_name};
use crate::base::codec;
use crate::base::id::{Offset, PartitionId};
use crate::base::sorted_map::SortedMap;
use crate::partition::log::What;
use crate::storage::folder::Bytes as FileBytes;

const TEMPORARY_NAME: &str = "new-gap";

/// The data that a replay needs in place of a removed segment.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Gap {
    /// Byte offset after the last record of the previous segment, or 0 if that was released or is a gap.
    pub(super) previous_end: u64,
    /// Highest index of a Raft entry in the removed segment.
    pub(super) highest_index: u64,
    /// For each partition, the offset after its last live batch in the earlier segments.
    ///
    /// The batches that these segments have beyond that offset were truncated or moved.
    pub(super) live_ends: SortedMap<PartitionId, Offset>,
}

impl Gap {
    /// Reads the gap that replaces this segment, if there is one.
    pub(super) fn load(
        folder: &dyn DynFolder,
        segment_number: u64,
        owner_hash: u64,
    ) -> Result<Option<Gap>, SegmentError> {
        // The prefix of files that are not quarantined is empty.
        Gap::load_with_prefix(folder, LIVE_FILE_PREFIX, segment_number, owner_hash)
    }

    /// Like [`Gap::load`], for a file whose name has a prefix, such as the `damaged.<n>.` of a quarantine.
    pub(super) fn load_with_prefix(
        folder: &dyn DynFolder,
        prefix: &str,
        segment_number: u64,
        owner_hash: u64,
    ) -> Result<Option<Gap>, SegmentError> {
        let name = format!("{prefix}{}", file_name(segment_number));
        let bytes = match read_file(folder, &name, FileBytes::read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            result => result.map_err(SegmentError::Io)?,
        };
        if let Some((stored_checksum, body)) = bytes.split_first_chunk()
            && *stored_checksum == checksum(body, segment_number, owner_hash)
            && let Ok(gap) = codec::decode_state(body)
        {
            return Ok(Some(gap));
        }
        Err(SegmentError::Damaged(format!("the checksum of its {GAP_SUFFIX} file does not match")))
    }

    /// Returns the change that a replay applies to a partition's log at this gap, so that only its live batches remain.
    pub(super) fn change_for(&self, partition: PartitionId) -> What {
        match self.live_ends.get(&partition) {
            Some(live_end) => What::Truncate(*live_end),
            None => What::Remove,
        }
    }

    /// Writes the file of the gap atomically. The caller must sync the directory.
    pub(super) fn save(
        &self,
        folder: &dyn DynFolder,
        segment_number: u64,
        owner_hash: u64,
    ) -> io::Result<()> {
        let body = codec::encode(self);
        let bytes = [checksum(&body, segment_number, owner_hash).as_slice(), body.as_slice()].concat();
        let mut file = folder.create(TEMPORARY_NAME)?;
        file.write(0, &bytes)?;
        file.sync()?;
        folder.rename(TEMPORARY_NAME, &file_name(segment_number))
    }
}

/// Renames the file of a segment that the log no longer needs, so that an operator can examine it.
pub(super) fn quarantine(folder: &dyn DynFolder, segment_number: u64) -> io::Result<()> {
    let name = segment_name(segment_number);
    // Number 0 is for single segments, because the quarantines of a whole store are numbered from 1.
    folder.rename(&name, &format!("damaged.0.{name}"))
}

pub(super) fn file_name(segment_number: u64) -> String {
    segment_name(segment_number) + GAP_SUFFIX
}

/// The seed makes the checksum valid only for this segment of this node.
fn checksum(body: &[u8], segment_number: u64, owner_hash: u64) -> [u8; 8] {
    xxh3_64_with_seed(body, owner_hash ^ segment_number).to_le_bytes()
}
