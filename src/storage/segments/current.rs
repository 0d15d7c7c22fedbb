//! The segments of an open log: the current one that receives new records, the full ones, and the one being emptied.

use std::collections::VecDeque;
use std::io;

use serde::{Deserialize, Serialize};

use super::folder::{AnyFolder, File};
use super::record::{HEADER_BYTES, Segment};
use super::spares::{Creation, Spare, make_zeros, segment_name};
use crate::base::id::{Offset, PartitionId};
use crate::base::primitives::to_u64;

/// The segment to which new records are written.
pub(super) struct Current {
    pub(super) file: File,
    pub(super) segment: Segment,
    pub(super) length: u64,
    /// Offset of the first record after the state.
    pub(super) begin: u64,
    /// Offset at which the next record begins.
    pub(super) end: u64,
    /// Serial number and checksum of the last record.
    pub(super) serial: u64,
    pub(super) checksum: u32,
    /// Highest index of a Raft entry in the segment.
    pub(super) highest: u64,
}

/// A segment that receives no more records.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Full {
    pub(super) number: u64,
    /// Length of the file, in bytes.
    pub(super) length: u64,
    /// Bytes of records in the segment, without the state at its beginning.
    pub(super) written: u64,
    /// Offset after its last record.
    pub(super) end: u64,
    /// Highest index of a Raft entry in the segment.
    pub(super) highest: u64,
}

impl Full {
    /// Describes a segment that a [gap](super::gap) has replaced.
    pub(super) fn gap(number: u64, highest: u64) -> Full {
        Full { number, length: 0, written: 0, end: 0, highest }
    }

    pub(super) fn is_gap(&self) -> bool {
        self.length == 0
    }
}

impl Current {
    /// Creates the file of a segment, from zeros or from a spare file. It is durable under its name when this
    /// returns.
    ///
    /// Its first record continues after the record with this serial number and checksum.
    pub(super) fn start(
        folder: &dyn AnyFolder,
        segment: Segment,
        length: u64,
        spare: Option<Spare>,
        serial: u64,
        checksum: u32,
    ) -> io::Result<Current> {
        let (mut file, beside, length) = match &spare {
            Some(spare) => (folder.open(&spare.name)?, spare.name.as_str(), spare.length),
            None => {
                let (file, beside) = make_zeros(folder, Creation::Now, length)?;
                (file, beside, length)
            }
        };
        file.write(0, &segment.encode())?;
        file.sync()?;
        folder.rename(beside, &segment_name(segment.number))?;
        folder.sync()?;
        let begin = HEADER_BYTES;
        let end = HEADER_BYTES;
        let highest = 0;
        Ok(Current { file, segment, length, begin, end, serial, checksum, highest })
    }

    /// Returns whether a crash has left this segment without its state. Only the earlier segments have the state then.
    pub(super) fn is_bare(&self) -> bool {
        self.end == HEADER_BYTES && self.serial > 0
    }

    /// Writes the record in `buffer`, which contains the state, and syncs the file.
    pub(super) fn put_state(&mut self, buffer: &mut Vec<u8>) -> io::Result<()> {
        self.put(buffer)?;
        self.begin = self.end;
        self.file.sync()
    }

    /// Writes the record in `buffer` after the last one, without a sync.
    pub(super) fn put(&mut self, buffer: &mut Vec<u8>) -> io::Result<()> {
        self.put_with(buffer, |file, at, bytes| file.write(at, bytes))
    }

    /// Passes the record in `buffer` to `write`, with the offset after the last one.
    pub(super) fn put_with(
        &mut self,
        buffer: &mut Vec<u8>,
        write: impl FnOnce(&mut File, u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let serial = self.serial + 1;
        let checksum = self.segment.seal(self.end, serial, self.checksum, buffer);
        write(&mut self.file, self.end, buffer)?;
        self.serial = serial;
        self.checksum = checksum;
        self.end += to_u64(buffer.len());
        Ok(())
    }

    /// Returns the description of this segment, after its last record.
    pub(super) fn fill(&self) -> Full {
        let Current { length, end, highest, .. } = *self;
        Full { number: self.segment.number, length, written: end - self.begin, end, highest }
    }
}

/// The segment that is being emptied.
#[derive(Debug, Default)]
pub(super) struct SegmentCompaction {
    pub(super) segment: u64,
    /// Logs that may still have batches in it, each with the offset before which it has none.
    pub(super) left: VecDeque<(PartitionId, Offset)>,
    pub(super) is_damaged: bool,
}

impl SegmentCompaction {
    pub(super) fn is_idle(&self) -> bool {
        self.left.is_empty()
    }

    /// Returns whether records were lost in this segment.
    pub(super) fn has_found_damage(&self, segment: u64) -> bool {
        self.is_damaged && self.segment == segment
    }
}
