//! Gaps: segments that were released out of order, because they were damaged.
//!
//! A replay cannot pass a *hole*, which is damage outside of payloads: the lost records may have changed anything. But the
//! running store knows their effect. It moves the live batches out of such a segment, and replaces the file by a small one:
//!
//! ```text
//!   log-…3   log-…4.gap   log-…5   log-…6
//!                │           └─ its state has the state of Raft, and the bounds of each log
//!                └─ XXH3-64 of the rest 8 │ a `Gap`: how much of each log in the earlier segments still counts
//! ```
//!
//! As for any released segment, a snapshot covers the entries up to the gap, and the batches are found where they were moved.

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

/// What a replay needs to know of a segment that is gone.
#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Gap {
    /// Offset after the last record of the previous segment.
    pub(super) previous_end: u64,
    /// Highest index of a Raft entry in the segment.
    pub(super) highest_index: u64,
    /// End of the last batch of each log that is live in an earlier segment. Anything after it was truncated or moved.
    pub(super) live_ends: SortedMap<PartitionId, Offset>,
}

impl Gap {
    /// Reads the gap with this number, if there is one.
    pub(super) fn load(
        folder: &dyn DynFolder,
        segment_number: u64,
        owner_hash: u64,
    ) -> Result<Option<Gap>, SegmentError> {
        Gap::load_with_prefix(folder, LIVE_FILE_PREFIX, segment_number, owner_hash)
    }

    /// Like [`Gap::load`], for a file whose name has a prefix, such as that of a quarantine.
    pub(super) fn load_with_prefix(
        folder: &dyn DynFolder,
        prefix: &str,
        segment_number: u64,
        owner_hash: u64,
    ) -> Result<Option<Gap>, SegmentError> {
        let bytes =
            match read_file(folder, &format!("{prefix}{}", file_name(segment_number)), FileBytes::read) {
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

    /// Returns the change that removes from a log what no longer counts.
    pub(super) fn change_for(&self, partition: PartitionId) -> What {
        self.live_ends.get(&partition).map_or(What::Remove, |end| What::Truncate(*end))
    }

    pub(super) fn save(
        &self,
        folder: &dyn DynFolder,
        segment_number: u64,
        owner_hash: u64,
    ) -> io::Result<()> {
        let body = codec::encode(self);
        let mut file = folder.create(TEMPORARY_NAME)?;
        file.write(0, &[&checksum(&body, segment_number, owner_hash)[..], &body].concat())?;
        file.sync()?;
        folder.rename(TEMPORARY_NAME, &file_name(segment_number))
    }
}

/// Renames the file of a segment that the log no longer needs, so that an operator can examine it.
pub(super) fn quarantine(folder: &dyn DynFolder, segment_number: u64) -> io::Result<()> {
    let name = segment_name(segment_number);
    // Quarantines of a whole store are numbered from 1.
    folder.rename(&name, &format!("damaged.0.{name}"))
}

pub(super) fn file_name(segment_number: u64) -> String {
    segment_name(segment_number) + GAP_SUFFIX
}

fn checksum(body: &[u8], segment_number: u64, owner_hash: u64) -> [u8; 8] {
    xxh3_64_with_seed(body, owner_hash ^ segment_number).to_le_bytes()
}
