//! The segments of an open log: the current one that receives new records, the full ones, and the one being emptied.
//!
//! A *record* is the [unit of this write-ahead log](super::record). Each segment but the first of a log begins with a *state
//! record*, which holds the store's [`State`](super::format::State). Offsets in a segment count bytes from the beginning of its
//! file. A [gap](super::gap) is a file that stands in for a damaged segment.

use std::collections::VecDeque;
use std::io;

use serde::{Deserialize, Serialize};

use super::folder::{BoxedFile, DynFolder};
use super::record::{SEGMENT_HEADER_BYTES, SegmentHeader};
use super::spares::{CreationMode, Spare, create_zeroed, segment_name};
use crate::base::id::{Offset, PartitionId};
use crate::base::primitives::to_u64;

/// The segment to which new records are written.
pub(super) struct CurrentSegment {
    pub(super) file: BoxedFile,
    pub(super) header: SegmentHeader,
    /// Length of the preallocated file, in bytes.
    pub(super) length: u64,
    /// Offset of the first record after the state record.
    pub(super) records_start: u64,
    /// Offset at which the next record begins.
    pub(super) end: u64,
    /// Serial number of the log's last record, which may be in an earlier segment. It is 0 in an empty log.
    pub(super) last_serial: u64,
    /// Checksum of the log's last record.
    pub(super) last_checksum: u32,
    /// Highest index of a Raft entry in the segment, or 0 if it has none.
    pub(super) highest_raft_index: u64,
}

/// The size and contents of a segment, without its file handle.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct SegmentInfo {
    pub(super) number: u64,
    /// Length of the file in bytes, or 0 if a [gap](super::gap) has replaced it.
    pub(super) length: u64,
    /// Bytes of records in the segment, without the state record.
    pub(super) written_bytes: u64,
    /// Offset after its last record.
    pub(super) end: u64,
    /// Highest index of a Raft entry in the segment, or 0 if it has none.
    pub(super) highest_index: u64,
}

impl SegmentInfo {
    /// Describes a damaged segment that a [gap](super::gap) has replaced. It has no file and no records.
    pub(super) fn gap(number: u64, highest_index: u64) -> SegmentInfo {
        SegmentInfo { number, length: 0, written_bytes: 0, end: 0, highest_index }
    }

    pub(super) fn is_replaced_by_gap(&self) -> bool {
        self.length == 0
    }
}

impl CurrentSegment {
    /// Creates a segment from the `spare` file, or else from a new file of `new_file_length` zeros.
    ///
    /// The file and its name are durable when this returns. Its first record will link to `last_serial` and `last_checksum`.
    pub(super) fn create(
        folder: &dyn DynFolder,
        header: SegmentHeader,
        new_file_length: u64,
        spare: Option<Spare>,
        last_serial: u64,
        last_checksum: u32,
    ) -> io::Result<CurrentSegment> {
        let (mut file, temporary_name, length) = match &spare {
            Some(spare) => (folder.open(&spare.name)?, spare.name.as_str(), spare.length),
            None => {
                // No file was preallocated, so the caller's write batch waits while one is created.
                let file = create_zeroed(folder, CreationMode::Blocking, new_file_length)?;
                (file, CreationMode::Blocking.temporary_name(), new_file_length)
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
            highest_raft_index: 0,
        })
    }

    /// Returns whether a crash has left this segment without its state record. The state must then be read from earlier segments.
    pub(super) fn lacks_state_record(&self) -> bool {
        let is_segment_empty = self.end == SEGMENT_HEADER_BYTES;
        let has_earlier_records = self.last_serial > 0;
        is_segment_empty && has_earlier_records
    }

    pub(super) fn has_space_for(&self, record_length: u64) -> bool {
        self.end + record_length <= self.length
    }

    pub(super) fn is_half_used(&self) -> bool {
        self.end > self.length / 2
    }

    /// Appends the state record in `buffer`, and syncs the file.
    pub(super) fn write_state_record(&mut self, buffer: &mut Vec<u8>) -> io::Result<()> {
        self.write_record(buffer)?;
        self.records_start = self.end;
        self.file.sync()
    }

    /// Appends the record in `buffer`, without a sync.
    pub(super) fn write_record(&mut self, buffer: &mut Vec<u8>) -> io::Result<()> {
        self.write_record_with(buffer, |file, offset, bytes| file.write(offset, bytes))
    }

    /// Fills in the header and the padding of the record in `buffer`, and appends it by calling `write(file, offset, bytes)`.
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

    /// Describes this segment with the records that it has now.
    pub(super) fn info(&self) -> SegmentInfo {
        let CurrentSegment { length, end, highest_raft_index: highest_index, .. } = *self;
        SegmentInfo {
            number: self.header.number,
            length,
            written_bytes: end - self.records_start,
            end,
            highest_index,
        }
    }
}

/// The progress of [moving](super::mover) the live batches out of one segment. The default value has nothing to move.
#[derive(Debug, Default)]
pub(super) struct MoveProgress {
    /// Number of the segment that is being emptied, or that was emptied last.
    pub(super) segment_number: u64,
    /// The partitions that may still have batches in the segment.
    pub(super) pending_partitions: VecDeque<PendingPartition>,
    /// Whether the move has found records that the disk has lost.
    pub(super) has_lost_records: bool,
}

/// A partition whose batches are still to be moved.
#[derive(Debug)]
pub(super) struct PendingPartition {
    pub(super) partition: PartitionId,
    /// The offset in the partition at which the move continues.
    pub(super) next_offset: Offset,
}

impl MoveProgress {
    pub(super) fn is_idle(&self) -> bool {
        self.pending_partitions.is_empty()
    }

    /// Returns whether the latest move was out of this segment, and has found lost records in it.
    pub(super) fn has_lost_records_in(&self, segment_number: u64) -> bool {
        self.has_lost_records && self.segment_number == segment_number
    }
}
