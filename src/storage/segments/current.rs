//! The segments of an open log: the current one that receives new records, the full ones, and the one being emptied.

use std::collections::VecDeque;
use std::io;

use serde::{Deserialize, Serialize};

use super::folder::{BoxedFile, DynFolder};
use super::record::{SEGMENT_HEADER_BYTES, SegmentHeader};
use super::spares::{Creation, Spare, create_zeroed, segment_name};
use crate::base::id::{Offset, PartitionId};
use crate::base::primitives::to_u64;

/// The segment to which new records are written.
pub(super) struct CurrentSegment {
    pub(super) file: BoxedFile,
    pub(super) header: SegmentHeader,
    pub(super) length: u64,
    /// Offset of the first record after the state.
    pub(super) records_start: u64,
    /// Offset at which the next record begins.
    pub(super) end: u64,
    /// Serial number and checksum of the last record.
    pub(super) last_serial: u64,
    pub(super) last_checksum: u32,
    /// Highest index of a Raft entry in the segment.
    pub(super) highest_index: u64,
}

/// A segment that receives no more records.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct SegmentInfo {
    pub(super) number: u64,
    /// Length of the file, in bytes.
    pub(super) length: u64,
    /// Bytes of records in the segment, without the state at its beginning.
    pub(super) written_bytes: u64,
    /// Offset after its last record.
    pub(super) end: u64,
    /// Highest index of a Raft entry in the segment.
    pub(super) highest_index: u64,
}

impl SegmentInfo {
    /// Describes a segment that a [gap](super::gap) has replaced.
    pub(super) fn gap(number: u64, highest_index: u64) -> SegmentInfo {
        SegmentInfo { number, length: 0, written_bytes: 0, end: 0, highest_index }
    }

    pub(super) fn is_gap(&self) -> bool {
        self.length == 0
    }
}

impl CurrentSegment {
    /// Creates the file of a segment, from zeros or from a spare file. It is durable under its name when this
    /// returns.
    ///
    /// Its first record continues after the record with this serial number and checksum.
    pub(super) fn create(
        folder: &dyn DynFolder,
        header: SegmentHeader,
        length: u64,
        spare: Option<Spare>,
        last_serial: u64,
        last_checksum: u32,
    ) -> io::Result<CurrentSegment> {
        let (mut file, temporary_name, length) = match &spare {
            Some(spare) => (folder.open(&spare.name)?, spare.name.as_str(), spare.length),
            None => {
                let (file, temporary_name) = create_zeroed(folder, Creation::Now, length)?;
                (file, temporary_name, length)
            }
        };
        file.write(0, &header.encode())?;
        file.sync()?;
        folder.rename(temporary_name, &segment_name(header.number))?;
        folder.sync()?;
        Ok(CurrentSegment {
            file,
            header,
            length,
            records_start: SEGMENT_HEADER_BYTES,
            end: SEGMENT_HEADER_BYTES,
            last_serial,
            last_checksum,
            highest_index: 0,
        })
    }

    /// Returns whether a crash has left this segment without its state. Only the earlier segments have the state then.
    pub(super) fn lacks_state(&self) -> bool {
        self.end == SEGMENT_HEADER_BYTES && self.last_serial > 0
    }

    /// Writes the record in `buffer`, which contains the state, and syncs the file.
    pub(super) fn write_state(&mut self, buffer: &mut Vec<u8>) -> io::Result<()> {
        self.write_record(buffer)?;
        self.records_start = self.end;
        self.file.sync()
    }

    /// Writes the record in `buffer` after the last one, without a sync.
    pub(super) fn write_record(&mut self, buffer: &mut Vec<u8>) -> io::Result<()> {
        self.write_record_with(buffer, |file, offset, bytes| file.write(offset, bytes))
    }

    /// Passes the record in `buffer` to `write`, with the offset after the last one.
    pub(super) fn write_record_with(
        &mut self,
        buffer: &mut Vec<u8>,
        write: impl FnOnce(&mut BoxedFile, u64, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let serial = self.last_serial + 1;
        let checksum = self.header.finish_record(self.end, serial, self.last_checksum, buffer);
        write(&mut self.file, self.end, buffer)?;
        self.last_serial = serial;
        self.last_checksum = checksum;
        self.end += to_u64(buffer.len());
        Ok(())
    }

    /// Returns the description of this segment, after its last record.
    pub(super) fn info(&self) -> SegmentInfo {
        let CurrentSegment { length, end, highest_index, .. } = *self;
        SegmentInfo {
            number: self.header.number,
            length,
            written_bytes: end - self.records_start,
            end,
            highest_index,
        }
    }
}

/// The progress of moving the live batches out of one segment.
#[derive(Debug, Default)]
pub(super) struct MoveProgress {
    pub(super) segment: u64,
    /// Logs that may still have batches in it, each with the offset before which it has none.
    pub(super) pending: VecDeque<(PartitionId, Offset)>,
    pub(super) is_damaged: bool,
}

impl MoveProgress {
    pub(super) fn is_idle(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns whether records were lost in this segment.
    pub(super) fn has_found_damage(&self, segment: u64) -> bool {
        self.is_damaged && self.segment == segment
    }
}
