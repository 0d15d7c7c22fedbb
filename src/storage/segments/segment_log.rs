//! The state of an open segment log, and how it is built at the start.
//!
//! A *record* of this write-ahead log holds one write batch of the node, which may include *partition records*.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};

use super::checkpoint::Checkpointer;
use super::current::{CurrentSegment, MoveProgress, SegmentInfo};
use super::folder::{BoxedFile, DynFolder};
use super::format::State;
use super::index::Index;
use super::position_cache::PositionCache;
use super::record::{self, SegmentHeader};
use super::recovery::{self, ReadScope};
use super::scrub_ahead::ScrubAhead;
use super::scrub_state::ScrubState;
use super::snapshots::{SharedSnapshotStatus, SnapshotFiles, SnapshotStatus};
use super::spares::{FIRST_SEGMENT_NUMBER, LIVE_FILE_PREFIX, Preallocator, Spares};
use crate::base::knobs::Knob;
use crate::node::Durable;
use crate::partition::log::Room;
use crate::storage::{Owner, StorageError};

/// Default memory for the positions of batches in their segments, in bytes.
const POSITION_CACHE_BYTES: usize = 64 * 1024 * 1024;

/// A [`SegmentStorage`](super::SegmentStorage) without the type of its directory, so that it is compiled only once.
pub(super) struct SegmentLog {
    pub(super) folder: Box<dyn DynFolder>,
    /// Hash of this node and its cluster, which each segment has in its header.
    pub(super) owner_hash: u64,
    /// Random number of this start, which is mixed into the checksums of new segments.
    pub(super) salt: u64,
    /// Configured length of one segment.
    pub(super) segment_bytes: u64,
    /// The closed segments, which precede the current one, oldest first.
    pub(super) closed_segments: VecDeque<SegmentInfo>,
    /// Files for future segments.
    pub(super) spares: Spares,
    pub(super) preallocator: Preallocator,
    pub(super) checkpointer: Checkpointer,
    /// Number of the segment that was the current one at the last Raft snapshot, or else at the start.
    pub(super) last_compaction_segment: u64,
    /// Whether the last attempt to create a spare file has failed for lack of space.
    pub(super) is_out_of_space: bool,
    /// Whether the log has reported a full disk to the node, and no new space since.
    pub(super) has_reported_full_disk: bool,
    /// Whether the node [measures](super::space) the free space, and so stops writing partition records by itself.
    pub(super) is_space_monitored: bool,
    /// Whether Raft entries may use most of the [margin](super::reclamation) at the end of the current segment.
    ///
    /// This is set if the disk is reported full when the segment is nearly full. The node then limits its entries itself.
    pub(super) is_margin_reduced: bool,
    /// The segment to which new records are written.
    pub(super) current: CurrentSegment,
    /// The node's durable state as of the last write, apart from Raft entries and partition batches.
    pub(super) state: State,
    /// Everything that was read at the start, until the node takes it.
    pub(super) recovered_state: Option<Durable>,
    pub(super) snapshot_files: SnapshotFiles,
    /// Which snapshots are current and saved. It is shared with the thread that saves them.
    pub(super) snapshot_status: SharedSnapshotStatus,
    /// Segments that contain each partition's log.
    pub(super) index: Index,
    /// Positions of the batches in the segments that were read last.
    pub(super) position_cache: PositionCache,
    /// Progress of moving the live batches out of an old segment.
    pub(super) move_progress: MoveProgress,
    /// Progress of the background verification of checksums.
    pub(super) scrub: ScrubState,
    /// Verifies the segment of the next scrub step in advance.
    pub(super) scrub_ahead: ScrubAhead,
    /// The full segment that was read last, whose file is kept open.
    pub(super) last_read_segment: Option<OpenSegment>,
    /// Buffer for the next record, kept to reuse its memory.
    pub(super) record_buffer: Vec<u8>,
    /// Whether an empty record follows the last write batch, so that damage to that batch cannot pass for a torn write.
    pub(super) is_last_write_confirmed: bool,
    /// Number of reads that have met damage in a segment whose positions were cached.
    pub(super) failed_read_count: u64,
    /// Number of flipped bits that were corrected in memory at the start.
    pub(super) corrected_bits: usize,
}

/// The open file of a full segment.
pub(super) struct OpenSegment {
    pub(super) number: u64,
    pub(super) file: BoxedFile,
}

impl SegmentLog {
    /// Recovers the log in `folder`, or creates one.
    pub(super) fn open(
        folder: Box<dyn DynFolder>,
        owner: &Owner,
        salt: u64,
        segment_bytes: u64,
        scope: &ReadScope<'_>,
    ) -> Result<SegmentLog, StorageError> {
        let owner_hash = record::hash_owner(owner);
        let first_header = SegmentHeader { number: FIRST_SEGMENT_NUMBER, salt, owner_hash };
        let recovered_log = recovery::recover(&*folder, first_header, segment_bytes, scope)?;
        // The state that results from replaying the records.
        let mut replay = recovered_log.replay;
        let partition_logs = replay.take_logs();
        let mut scrub = ScrubState::default();
        for segment in replay.damaged_segments() {
            scrub.mark_suspect(segment);
        }
        let snapshot_position = replay.state.snapshot.as_ref().map(|metadata| metadata.at);
        let snapshot_status =
            Arc::new(Mutex::new(SnapshotStatus { current: snapshot_position, ..SnapshotStatus::default() }));
        let snapshot_files = SnapshotFiles::new(
            folder.clone_handle(),
            Arc::clone(&snapshot_status),
            recovered_log.spares.clone(),
        );
        let snapshot = match &replay.state.snapshot {
            Some(metadata) => {
                Some(snapshot_files.load(LIVE_FILE_PREFIX, metadata.at, &metadata.membership)?)
            }
            None => None,
        };
        let State { boot: boot_id, standing: formation_state, hard_state, .. } = replay.state.clone();
        let entries = replay.entries;
        let current_number = recovered_log.current_segment.header.number;
        let mut log = SegmentLog {
            scrub_ahead: ScrubAhead::new(folder.clone_handle()),
            preallocator: Preallocator::new(folder.clone_handle()),
            checkpointer: Checkpointer::new(folder.clone_handle(), current_number),
            folder,
            owner_hash,
            salt,
            segment_bytes,
            closed_segments: replay.full_segments,
            spares: recovered_log.spares,
            last_compaction_segment: current_number,
            is_out_of_space: false,
            has_reported_full_disk: false,
            is_space_monitored: false,
            is_margin_reduced: false,
            current: recovered_log.current_segment,
            state: replay.state,
            recovered_state: None,
            snapshot_files,
            snapshot_status,
            index: replay.index,
            // The limit is the constant, unless the simulator has lowered it with this knob.
            position_cache: PositionCache::new(Knob::IndexBytes.or(POSITION_CACHE_BYTES)),
            move_progress: MoveProgress::default(),
            scrub,
            last_read_segment: None,
            record_buffer: Vec::new(),
            is_last_write_confirmed: false,
            failed_read_count: 0,
            corrected_bits: recovered_log.corrected_bits,
        };
        log.position_cache.add_current(current_number, recovered_log.batch_positions);
        let disk_space = log
            .check_space_at_start(replay.payload_bytes_since_snapshot)
            .map_err(|error| log.storage_error(&error))?;
        // The disk counts as full if it lacks space for partition records, or lacked space for the last snapshot.
        let is_disk_full = disk_space.missing.is_some() || disk_space.lacks_snapshot;
        let damage_description = recovered_log.tolerated_damage.map(|error| error.to_string());
        let mut logs = partition_logs.with_room(disk_space).with_damage(damage_description);
        if is_disk_full {
            logs.space_for_entries = log.space_for_entries();
        }
        log.recovered_state =
            Some(Durable { boot: boot_id, standing: formation_state, snapshot, entries, hard_state, logs });
        Ok(log)
    }

    /// Returns the state of the disk space for the node. Removes the obsolete snapshots if the disk is full.
    fn check_space_at_start(&mut self, payload_bytes_since_snapshot: u64) -> io::Result<Room> {
        let missing_bytes = self.detect_full_disk()?;
        if missing_bytes.is_some() {
            self.snapshot_files.remove_obsolete()?;
        }
        let lacks_snapshot = self.snapshot_files.has_disk_full_marker()?;
        Ok(Room { awaiting_snapshot: payload_bytes_since_snapshot, missing: missing_bytes, lacks_snapshot })
    }
}
