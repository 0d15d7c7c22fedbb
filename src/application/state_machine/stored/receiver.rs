//! The receiving side of a [transfer](super::messages).
//!
//! The source sends either the *calls* that this node has missed (commands and other events), or a *copy* of the whole state.
//!
//! Calls go straight into the database, which stays consistent. A copy goes into the [spool](super::spool), a file beside
//! the database, if there is an old state to keep and space for both. Otherwise, copied rows replace the old rows in place,
//! and a copied file is spooled after the database has been emptied. If the space would not suffice even then, the transfer
//! pauses and the old state stays.
//!
//! The transfer must reach `replay_position.revision()`, the revision of the node's Raft snapshot. The *anchor* records durably that
//! the rows belong to the history of that snapshot.
//!
//! The `receive_*` functions return whether the transfer has made progress. In all functions, a `source` of `None` is a
//! backup.

use core::time::Duration;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::database::{CopyMethod, DatabaseResult, ReceivedFile};
use super::engine::{Engine, catch_failure};
use super::incoming::{OldRowsScan, SizeEstimate};
use super::journal::{Call, Phase, Revision, StateGap, UNKNOWN_TIME, decode_checksummed, len_u64};
use super::messages::{Chunk, FileChunk, Fragment, ReceiverState, Request, RowsChunk};
use super::spool::{COPY_FILE, Spool, SpoolContent, Verification};
use super::transaction::SyncMode;
use crate::base::features::COPY_METHODS;
use crate::base::id::NodeId;

/// Shortest and longest backoff of a transfer that lacks space.
const BACKOFF_TICKS_MIN: u32 = 2;
const BACKOFF_TICKS_MAX: u32 = 32;
/// The `freed_bytes` of a write that replaces nothing.
const NOTHING_FREED: u64 = 0;

impl Engine {
    /// Returns the request for the next chunk. `gap` is the reason why the node cannot use its database.
    pub(super) fn encode_next_request(&self, gap: Option<StateGap>, feature_level: u16) -> Bytes {
        let mut needed_call_count = self.replay_position.revision().call_count;
        let receiver_state = if self.incoming_transfer.backoff_ticks_left > 0 {
            ReceiverState::OutOfSpace
        } else if let Some(estimate) = &self.incoming_transfer.estimate {
            ReceiverState::Rows(estimate.revision, estimate.after_key.clone())
        } else if let Some(spool) = &self.incoming_transfer.spool {
            if spool.is_complete() {
                // Until the spool is installed, ask for no calls beyond it. The source can then release its view of the
                // database, and keep the calls for later.
                needed_call_count = spool.revision.call_count;
            }
            receiver_state_of_spool(spool)
        } else {
            self.receiver_state_of_database(gap)
        };
        let copy_method = self.settings.copy_method;
        // Sources below the feature level `COPY_METHODS` may not know the request format that names the method.
        // A copy of the file always needs that format.
        let can_send_method = copy_method == CopyMethod::File || feature_level >= COPY_METHODS;
        let method = can_send_method.then_some(copy_method);
        Request {
            receiver_state,
            needed_call_count,
            lowest_version: self.settings.lowest_version,
            offset: self.incoming_transfer.partial_chunk.len(),
            method,
        }
        .encode()
    }

    /// Returns what a receiver without a spool reports. `Nothing` makes the source begin a copy.
    fn receiver_state_of_database(&self, gap: Option<StateGap>) -> ReceiverState {
        match &self.header.phase {
            Phase::Copying { after_key, .. } => ReceiverState::Rows(self.header.head, after_key.clone()),
            Phase::Complete if self.incoming_transfer.prefers_full_copy => ReceiverState::Nothing,
            // An operator who deletes the database of a diverged node wants the leader's rows, not a replay of the commands.
            Phase::Complete if matches!(gap, Some(StateGap::Empty | StateGap::Foreign)) => {
                ReceiverState::Nothing
            }
            Phase::Complete => ReceiverState::Complete(self.header.head),
            Phase::Corrupt => ReceiverState::Nothing,
        }
    }

    /// Stores a fragment of a chunk, and handles the chunk once it is complete. Returns whether the transfer has made progress.
    pub(super) fn store_fragment(&mut self, source: NodeId, message: &[u8]) -> DatabaseResult<bool> {
        let Some(Fragment { checksum, offset, bytes }) = decode_checksummed(message) else {
            return Ok(false);
        };
        let begins_another_chunk = checksum != self.incoming_transfer.chunk_checksum;
        if begins_another_chunk {
            self.incoming_transfer.partial_chunk.clear();
            self.incoming_transfer.chunk_checksum = checksum;
        }
        if offset != self.incoming_transfer.partial_chunk.len() {
            return Ok(false);
        }
        self.incoming_transfer.partial_chunk.extend_from_slice(&bytes);
        let is_chunk_complete = xxh3_64(&self.incoming_transfer.partial_chunk) == checksum;
        if !is_chunk_complete {
            return Ok(!bytes.is_empty());
        }
        let chunk = core::mem::take(&mut self.incoming_transfer.partial_chunk);
        let chunk_bytes = len_u64(&chunk);
        match decode_checksummed(&chunk) {
            Some(Chunk::Calls { start, calls }) => self.receive_calls(start, calls, chunk_bytes),
            // This variant has neither the version nor the cluster time. Assume the snapshot's version, and an unknown time.
            Some(Chunk::Rows(rows)) => self.receive_rows(
                source,
                self.replay_position.snapshot_version(),
                UNKNOWN_TIME,
                &rows,
                chunk_bytes,
            ),
            Some(Chunk::VersionedRows { version, time, rows }) => {
                self.receive_rows(source, version, time, &rows, chunk_bytes)
            }
            Some(Chunk::File(file)) if self.settings.copy_method == CopyMethod::File => {
                self.receive_file(Some(source), &file)
            }
            Some(Chunk::File(_) | Chunk::Nothing) | None => Ok(false),
        }
    }

    /// Executes the calls that follow `start`, up to the revision of the node's snapshot. Later calls come through the
    /// Raft log.
    fn receive_calls(&mut self, start: Revision, calls: Vec<Call>, chunk_bytes: u64) -> DatabaseResult<bool> {
        if self.header.phase != Phase::Complete || self.header.head != start {
            return Ok(false);
        }
        if !self.check_space_or_back_off(chunk_bytes, self.space.reusable_bytes) {
            // A copy may fit although these calls do not, because later calls may delete what they write.
            self.incoming_transfer.prefers_full_copy = true;
            return Ok(false);
        }
        let missing_call_count =
            usize::try_from(self.replay_position.revision().call_count.saturating_sub(start.call_count))?;
        for call in calls.into_iter().take(missing_call_count) {
            self.execute_at_head(call)?;
            // The measured free space includes these calls only after a sync.
            let is_synced = self.space.unsynced_cost_bytes == 0;
            if is_synced && self.space.must_pause_transfer() {
                break;
            }
        }
        self.commit(SyncMode::IfDue)?;
        // The source has found `start` in its journal, so the rows belong to the cluster's history. Anchor them only if
        // their version is known, because an anchor must not record a guess.
        if !self.replay_position.is_trusted() && self.recorded_version.is_some() {
            self.write_anchor()?;
        }
        let has_made_progress = self.header.head != start;
        Ok(has_made_progress)
    }

    /// Adds a chunk of rows to the size estimate or to the spool, if there is one, and otherwise to the database.
    fn receive_rows(
        &mut self,
        source: NodeId,
        version: u16,
        time: Duration,
        chunk: &RowsChunk,
        chunk_bytes: u64,
    ) -> DatabaseResult<bool> {
        let is_first_chunk = chunk.after_key.is_none();
        if is_first_chunk {
            self.begin_receiving_rows(source, version, time, chunk.revision)?;
        }
        let is_waiting_for_chunk = |estimate: &mut SizeEstimate| {
            estimate.revision == chunk.revision && estimate.after_key == chunk.after_key
        };
        if let Some(estimate) = self.incoming_transfer.estimate.take_if(is_waiting_for_chunk) {
            let old_rows_scan = self.scan_old_rows(estimate.old_rows, chunk_bytes);
            return self.continue_estimate(estimate.new_rows_bytes + chunk_bytes, old_rows_scan, chunk);
        }
        let Some(spool) = &mut self.incoming_transfer.spool else {
            // The first chunk needs no check, because storing it deletes the old rows.
            if !is_first_chunk {
                let fits = self.check_space_or_back_off(chunk_bytes, self.space.reusable_bytes);
                if !fits {
                    return Ok(false);
                }
            }
            return self.store_rows(Some(source), version, time, chunk);
        };
        let continues_spool =
            spool.revision == chunk.revision && spool.content == SpoolContent::Rows(chunk.after_key.clone());
        if !continues_spool {
            return Ok(false);
        }
        // The spool has taken its space already, but the database will need as much again when it gets these rows.
        let spooled_bytes = spool.length() + chunk_bytes;
        if !self.space.can_spare_bytes(spooled_bytes) {
            self.discard_spool()?;
            let old_rows_scan = self.scan_old_rows(OldRowsScan::default(), chunk_bytes);
            return self.continue_estimate(spooled_bytes, old_rows_scan, chunk);
        }
        // An earlier shortage ends when this attempt gets as far as the failed one, or finishes.
        if spooled_bytes >= self.incoming_transfer.failed_attempt_bytes || chunk.is_last {
            self.incoming_transfer.missing_bytes = None;
        }
        spool.append_rows(self.space.directory()?, chunk)?;
        spool.completed_for_snapshot = chunk.is_last.then_some(self.replay_position.revision());
        spool.save_progress_if_due(self.space.directory()?)?;
        Ok(true)
    }

    /// Discards any earlier copy. Creates a spool for the new copy, unless its rows go straight into the database.
    fn begin_receiving_rows(
        &mut self,
        source: NodeId,
        version: u16,
        time: Duration,
        revision: Revision,
    ) -> DatabaseResult<()> {
        self.incoming_transfer.estimate = None;
        self.discard_spool()?;
        let has_state = self.header.phase == Phase::Complete && self.header.head.has_calls();
        let replaces_in_place = self.incoming_transfer.in_place_revision == Some(revision);
        if has_state
            && !replaces_in_place
            && let Some(directory) = self.space.directory.as_deref()
        {
            let mut spool =
                Spool::create(directory, revision, version, Some(source), SpoolContent::Rows(None))?;
            spool.time = time;
            self.incoming_transfer.spool = Some(spool);
        }
        Ok(())
    }

    /// Continues to measure the rows of the database, for about twice `chunk_bytes`.
    ///
    /// The estimate in the header can be far too low, because a short command can write large rows. The scan can be
    /// incremental: the spooled chunks have fitted without the space of the old rows, and each later chunk needs at most
    /// twice its size.
    fn scan_old_rows(&mut self, previous_scan: OldRowsScan, chunk_bytes: u64) -> OldRowsScan {
        if previous_scan.is_complete {
            return previous_scan;
        }
        let version = self.head_version();
        let measured_bytes_max = previous_scan.bytes + 2 * chunk_bytes;
        let mut measured_bytes = previous_scan.bytes;
        let mut after_key = None;
        // An unreadable row only ends the measurement, because the copy is about to replace it.
        // The visitor returns whether to continue with the next row.
        let _ = catch_failure(|| {
            self.committed_view()?.rows_as(version, previous_scan.after_key.as_deref(), &mut |key, value| {
                measured_bytes += len_u64(key) + len_u64(value);
                if measured_bytes >= measured_bytes_max {
                    after_key = Some(Bytes::copy_from_slice(key));
                }
                measured_bytes < measured_bytes_max
            })
        });
        OldRowsScan { bytes: measured_bytes, after_key, is_complete: measured_bytes < measured_bytes_max }
    }

    /// Counts a chunk without storing it. Returns whether the copy so far fits in place of the old rows.
    ///
    /// `new_rows_bytes` is the size of the copy up to and including this chunk.
    fn continue_estimate(
        &mut self,
        new_rows_bytes: u64,
        old_rows_scan: OldRowsScan,
        chunk: &RowsChunk,
    ) -> DatabaseResult<bool> {
        let old_rows_bytes = self.header.rows_bytes.max(old_rows_scan.bytes);
        // The pages of a B-tree can be half empty, so the growth counts twice.
        let growth_bytes = new_rows_bytes.saturating_sub(old_rows_bytes);
        let needed_bytes = new_rows_bytes + growth_bytes;
        // Maintenance measures the reusable bytes only while space is short, but a large copy can need them on any disk.
        let lacks_space_without_reuse =
            self.space.transfer_shortfall(needed_bytes, old_rows_bytes + self.header.journal_bytes).is_some();
        let is_reusable_space_measured = self.space.reusable_bytes > 0;
        if lacks_space_without_reuse && !is_reusable_space_measured {
            self.measure_reusable_bytes()?;
        }
        // The check below clears `missing_bytes`, but a shortage lasts until this attempt gets as far as the failed one.
        let is_behind_failed_attempt =
            new_rows_bytes < self.incoming_transfer.failed_attempt_bytes && !chunk.is_last;
        let earlier_shortage =
            if is_behind_failed_attempt { self.incoming_transfer.missing_bytes } else { None };
        let freed_bytes = old_rows_bytes + self.header.journal_bytes + self.space.reusable_bytes;
        let fits = self.check_space_or_back_off(needed_bytes, freed_bytes);
        if fits {
            self.incoming_transfer.missing_bytes = earlier_shortage;
        } else {
            self.incoming_transfer.failed_attempt_bytes = new_rows_bytes;
        }
        self.incoming_transfer.in_place_revision = (fits && chunk.is_last).then_some(chunk.revision);
        self.incoming_transfer.estimate = (fits && !chunk.is_last).then(|| SizeEstimate {
            revision: chunk.revision,
            after_key: chunk.last_key(),
            new_rows_bytes,
            old_rows: old_rows_scan,
        });
        Ok(fits)
    }

    /// Writes rows into the database, if they begin a copy or continue the present one.
    fn store_rows(
        &mut self,
        source: Option<NodeId>,
        version: u16,
        time: Duration,
        chunk: &RowsChunk,
    ) -> DatabaseResult<bool> {
        let is_next_chunk =
            matches!(&self.header.phase, Phase::Copying { after_key, .. } if *after_key == chunk.after_key);
        let is_first_chunk = chunk.after_key.is_none();
        if is_first_chunk {
            self.incoming_transfer.prefers_full_copy = false;
            self.begin_copy(chunk.revision, version, time, source)?;
            self.write_anchor()?;
        } else if self.header.head != chunk.revision || !is_next_chunk {
            return Ok(false);
        }
        // After a restart, the version comes from the anchor. If the anchor was corrupt, take the version of this chunk.
        self.recorded_version.get_or_insert(version);
        let phase = if chunk.is_last {
            Phase::Complete
        } else {
            Phase::Copying { after_key: chunk.last_key(), source }
        };
        self.add_rows(&chunk.rows, phase)?;
        // Sync a finished copy: after a quorum loss, this node can recover from it even if its snapshot never arrives.
        self.commit(SyncMode::forced_if(chunk.is_last))?;
        Ok(true)
    }

    /// Adds a chunk of the database's file to the spool, if it begins a copy or continues the present one.
    pub(super) fn receive_file(&mut self, source: Option<NodeId>, chunk: &FileChunk) -> DatabaseResult<bool> {
        let content = SpoolContent::File(chunk.file);
        let is_first_chunk = chunk.offset == 0;
        if is_first_chunk {
            self.discard_spool()?;
            if self.space.transfer_shortfall(chunk.file.length, NOTHING_FREED).is_some() {
                // A restore never deletes the old file to make space: the database may yet refuse the backup, and no node
                // could then supply the old state.
                let is_restore = source.is_none();
                let freed_bytes =
                    if is_restore { NOTHING_FREED } else { self.commit_and_view()?.file_length()? };
                let fits_in_place = self.check_space_or_back_off(chunk.file.length, freed_bytes);
                if !fits_in_place {
                    return Ok(false);
                }
                let is_emptied = self.replace_with_empty_file()?;
                if !is_emptied {
                    return Ok(false);
                }
            }
            let spool = Spool::create(
                self.space.directory()?,
                chunk.revision,
                chunk.version,
                source,
                content.clone(),
            )?;
            self.incoming_transfer.spool = Some(spool);
        }
        if !self.check_space_or_back_off(len_u64(&chunk.bytes), NOTHING_FREED) {
            self.discard_spool()?;
            return Ok(false);
        }
        let Some(spool) = &mut self.incoming_transfer.spool else { return Ok(false) };
        if spool.content != content || spool.length() != chunk.offset {
            return Ok(false);
        }
        spool.append_chunk(self.space.directory()?, &chunk.bytes)?;
        let is_complete = spool.length() >= chunk.file.length;
        spool.completed_for_snapshot = is_complete.then_some(self.replay_position.revision());
        spool.save_progress_if_due(self.space.directory()?)?;
        Ok(true)
    }

    /// Returns whether `additional_bytes` fit once `freed_bytes` are released. If not, pauses the transfer with
    /// exponential backoff.
    fn check_space_or_back_off(&mut self, additional_bytes: u64, freed_bytes: u64) -> bool {
        self.space.measure();
        self.incoming_transfer.missing_bytes = self.space.transfer_shortfall(additional_bytes, freed_bytes);
        if self.incoming_transfer.missing_bytes.is_some() {
            self.incoming_transfer.prefers_full_copy = false;
            self.incoming_transfer.last_backoff_ticks =
                (2 * self.incoming_transfer.last_backoff_ticks).clamp(BACKOFF_TICKS_MIN, BACKOFF_TICKS_MAX);
            self.incoming_transfer.backoff_ticks_left = self.incoming_transfer.last_backoff_ticks;
        }
        self.incoming_transfer.missing_bytes.is_none()
    }

    /// Returns whether a complete spool waits to replace the database.
    pub(super) fn has_complete_spool(&self) -> bool {
        self.incoming_transfer.spool.as_ref().is_some_and(Spool::is_complete)
    }

    /// Verifies and installs all of a complete spool, unless a read in progress keeps the database's file open.
    pub(super) fn install_spool(&mut self) -> DatabaseResult<()> {
        loop {
            let has_made_progress = self.install_next_chunk()?;
            if !has_made_progress {
                return Ok(());
            }
        }
    }

    /// Verifies or installs the next chunk of a complete spool. Returns `false` if there is none, or if a view is still open.
    pub(super) fn install_next_chunk(&mut self) -> DatabaseResult<bool> {
        let Some(spool) = &mut self.incoming_transfer.spool else { return Ok(false) };
        if !spool.is_complete() {
            return Ok(false);
        }
        let directory = self.space.directory()?;
        let Spool { revision, version, time, source, .. } = *spool;
        match (spool.verify_next_chunk(directory)?, &spool.content) {
            (Verification::Unfinished, _) => return Ok(true),
            // The spool is discarded below.
            (Verification::Damaged, _) => {}
            (Verification::Intact, SpoolContent::File(_)) => {
                let is_installed = self.install_file(revision)?;
                if !is_installed {
                    return Ok(false);
                }
                self.recorded_version = Some(version);
                self.write_anchor()?;
            }
            (Verification::Intact, SpoolContent::Rows(_)) => {
                // The spool is discarded below after its last chunk, or if it is damaged or the space runs out. Any remaining
                // rows then come from the source.
                if let Some(chunk) = spool.read_next_rows(directory)?
                    && !self.space.must_pause_transfer()
                {
                    let is_stored = self.store_rows(source, version, time, &chunk)?;
                    if is_stored && !chunk.is_last {
                        return Ok(true);
                    }
                }
                self.commit(SyncMode::Force)?;
            }
        }
        self.discard_spool()?;
        Ok(true)
    }

    /// Replaces the database by an empty one. Returns `false` if a view is still open.
    pub(super) fn replace_with_empty_file(&mut self) -> DatabaseResult<bool> {
        self.space.directory()?.create(COPY_FILE)?;
        self.install_file(Revision::INITIAL)
    }

    /// Replaces the database by the spool's file. Returns `false` if a view is still open.
    fn install_file(&mut self, expected_head: Revision) -> DatabaseResult<bool> {
        let are_views_closed = self.close_views()?;
        if !are_views_closed {
            return Ok(false);
        }
        let directory = self.space.directory()?;
        let database = self.database.as_mut().ok_or("it is closed")?;
        let rename = |new_name: &str| directory.rename(COPY_FILE, new_name);
        database.install_file(&ReceivedFile::new(COPY_FILE, &rename))?;
        self.incoming_transfer.prefers_full_copy = false;
        self.load_progress()?;
        if self.header.head != expected_head || self.header.phase != Phase::Complete {
            return Err(
                "`install_file` has not opened the received file; is it in `Stored::directory`?".into()
            );
        }
        Ok(true)
    }

    /// Continues with the spool of an earlier process, or deletes it.
    pub(super) fn resume_spool(&mut self) -> DatabaseResult<()> {
        if self.has_loaded_spool {
            return Ok(());
        }
        let Some(directory) = self.space.directory.as_deref() else { return Ok(()) };
        self.has_loaded_spool = true;
        let Some(spool) = Spool::load(directory)? else { return self.discard_spool() };
        let is_for_this_history = match spool.completed_for_snapshot {
            Some(snapshot_revision) => {
                snapshot_revision == self.replay_position.revision() || self.is_anchored()
            }
            // An incomplete spool replaces nothing until a source has finished it.
            None => true,
        };
        // The earlier process may have had another copy method.
        let can_install =
            self.settings.copy_method == CopyMethod::File || matches!(spool.content, SpoolContent::Rows(_));
        if can_install && is_for_this_history && spool.has_all_saved_bytes(directory)? {
            self.incoming_transfer.spool = Some(spool);
            return Ok(());
        }
        let is_installed = spool.completed_for_snapshot == Some(self.replay_position.revision())
            && spool.revision == self.header.head;
        if is_installed {
            // The earlier process ended right after it had installed the file.
            self.recorded_version = Some(spool.version);
            self.write_anchor()?;
        }
        self.discard_spool()
    }

    pub(super) fn discard_spool(&mut self) -> DatabaseResult<()> {
        self.incoming_transfer.spool = None;
        if let Some(directory) = self.space.directory.as_deref() {
            Spool::remove(directory)?;
        }
        self.space.measure();
        Ok(())
    }
}

/// Returns what a receiver with this spool reports.
fn receiver_state_of_spool(spool: &Spool) -> ReceiverState {
    if spool.is_complete() {
        return ReceiverState::Complete(spool.revision);
    }
    match &spool.content {
        SpoolContent::Rows(after_key) => ReceiverState::Rows(spool.revision, after_key.clone()),
        SpoolContent::File(file) => ReceiverState::File { id: file.id, length: spool.length() },
    }
}
