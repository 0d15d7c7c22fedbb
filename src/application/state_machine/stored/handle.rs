//! The operations that a node runs on its database in jobs: maintenance, checkpoints, transfers and audits.
//!
//! A node runs a *round* of maintenance about once a second, and for each chunk of a transfer that it receives.
//!
//! The [parent module](super) defines *call*, *journal*, *revision* and *head*. In addition:
//!
//! - The *position* is the revision that the node's log has reached. The database has a *gap* if it does not match it.
//! - A *transfer* closes a gap. It consists of *chunks*, and a large chunk travels in several *fragments*.
//! - The *spool* is a file that buffers an incoming copy of the state.
//! - The *ballast* is a padding file, which is deleted when the disk is full.

use core::time::Duration;
use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::database::{CopyMethod, DatabaseResult};
use super::engine::{Engine, catch_failure};
use super::error::DatabaseError;
use super::incoming::IncomingTransfer;
use super::journal::{Phase, StateGap, encode_checksummed, len_u64};
use super::messages::{Fragment, Request};
use super::readers::{DatabaseReader, Retention};
use super::source::{RowDigest, ServeOptions, hash_rows};
use super::transaction::SyncMode;
use super::transfer_source::FragmentedChunk;
use crate::application::state_machine::panics::CallError;
use crate::base::id::{LogIndex, NodeId};
use crate::base::primitives::lock;
use crate::base::time::Instant;

/// Minimum time between two *ticks*. Transfers measure their timeouts and backoffs in ticks.
const TICK_INTERVAL: Duration = Duration::from_millis(900);
const NANOS_PER_SECOND: u64 = 1_000_000_000;
/// Number of chunks of a spool that one round verifies or installs.
const CHUNKS_PER_ROUND: usize = 16;

/// The input of a round of maintenance.
#[derive(Debug, Default)]
pub(crate) struct MaintenanceInput {
    pub(crate) now: Instant,
    pub(crate) feature_level: u16,
    /// Index of the node's durable snapshot.
    pub(crate) durable_snapshot_index: LogIndex,
    /// Whether the first write to the node's log store since its start is durable. After a forced recovery, that write saves
    /// the new snapshot.
    pub(crate) is_first_write_durable: bool,
    /// The last index of the node's log, against which the round checks the database for a gap. `None` skips the check,
    /// because the node knows that there is no gap.
    pub(crate) gap_check_last_index: Option<LogIndex>,
    /// The node that is the source of a transfer, and the encoded [`Fragment`] that it has sent.
    pub(crate) chunk: Option<(NodeId, Bytes)>,
}

/// The result of a round of maintenance.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct MaintenanceResult {
    pub(crate) report: StateReport,
    pub(crate) resources: ResourceReport,
    /// The encoded [`Request`] for the next chunk of a transfer.
    pub(crate) request: Bytes,
}

/// The disk space of a node's [`Database`](super::Database), and what its readers retain.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct DatabaseUsage {
    /// Free space on its disk, if the node knows its [directory](super::Stored::directory).
    pub free_bytes: Option<u64>,
    /// Size of the journal.
    pub journal_bytes: u64,
    /// The reader that retains the most bytes, if any reader retains some.
    pub oldest_reader: Option<DatabaseReader>,
    /// Bytes of the commands and answers since that reader's position.
    pub retained_bytes: u64,
    /// Number of readers that the node has dropped since it started, because they retained too much.
    pub dropped_readers: u64,
}

/// What a round has found out about the disk and the readers.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct ResourceReport {
    pub(crate) usage: DatabaseUsage,
    /// Whether the disk counts as full.
    pub(crate) is_full: bool,
    /// Length of the longest command that the full disk accepts. `None` if the disk is not full.
    pub(crate) command_limit: Option<u64>,
    /// Limit on the total [cost](super::disk_cost) of the commands before the next round, in bytes: a flow control
    /// window. `None` if the free space is unknown.
    pub(crate) window: Option<u64>,
    /// The free space below which the disk counts as full, in bytes.
    pub(crate) reserve: u64,
    /// The last reader that was revoked since the previous round.
    pub(crate) dropped: Option<DatabaseReader>,
    /// Disk space that a transfer to this node lacks.
    pub(crate) missing_bytes: Option<u64>,
    /// Bytes of an unfinished copy that are on the disk.
    pub(crate) copied_bytes: u64,
    /// Whether the round has verified or installed a part of a complete spool, so that the next round should follow at once.
    pub(crate) has_more: bool,
}

/// What a round has found out about the state.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct StateReport {
    /// Why the node cannot use the database.
    pub(crate) gap: Option<StateGap>,
    /// Index of the last call in the database.
    pub(crate) head: LogIndex,
    /// Estimated size of the rows, in bytes.
    pub(crate) size: u64,
    /// The node from which the database is being copied.
    pub(crate) source: Option<NodeId>,
    /// The length of the stored chunk in bytes, and the delay that the rate limit demands after it. `None` if no chunk has
    /// advanced the transfer.
    pub(crate) stored: Option<(u64, Duration)>,
    /// Next deadline of the state machine, if the database was checked.
    pub(crate) deadline: Option<Duration>,
    /// Whether the database has calls, but all snapshots so far are empty. A node needs a nonempty snapshot to detect the
    /// database of another cluster.
    pub(crate) wants_snapshot: bool,
}

/// A function that hashes all rows. It returns `None` if its reader was revoked.
pub(crate) type RowHasher = Box<dyn FnOnce() -> Result<Option<RowDigest>, CallError> + Send>;

/// A shared handle of a database. Its methods block, and return the message of the database's first error.
#[derive(Clone)]
pub(crate) struct DatabaseHandle(pub(super) Arc<Mutex<Engine>>);

impl DatabaseHandle {
    pub(super) fn lock(&self) -> MutexGuard<'_, Engine> {
        lock(&self.0)
    }

    /// Runs `work` under the engine's lock. Its error is final: every later operation returns it, too.
    pub(super) fn run_guarded<T>(
        &self,
        work: impl FnOnce(&mut Engine) -> DatabaseResult<T>,
    ) -> Result<T, CallError> {
        self.lock().run_guarded(work)
    }

    /// Commits the open transaction, and runs `work`, which must only read. An error of `work` is not final.
    pub(super) fn commit_and_read<T>(
        &self,
        work: impl FnOnce(&mut Engine) -> DatabaseResult<T>,
    ) -> Result<T, CallError> {
        let mut engine = self.lock();
        engine.run_guarded(|engine| engine.commit(SyncMode::IfDue))?;
        catch_failure(|| work(&mut engine))
    }

    /// Sets the directory. The node's data directory never replaces a directory that the user has chosen.
    #[cfg(feature = "storage")]
    pub(crate) fn set_directory(
        &self,
        directory: Box<dyn super::directory::Directory>,
        is_user_directory: bool,
    ) {
        let space = &mut self.lock().space;
        if is_user_directory || !space.is_user_directory {
            space.directory = Some(directory);
            space.is_user_directory = is_user_directory;
        }
    }

    /// Checks that the user has chosen a directory, if the database is copied as a file.
    pub(crate) fn check_directory(&self) -> Result<(), DatabaseError> {
        let engine = self.lock();
        if engine.settings.copy_method == CopyMethod::File && !engine.space.is_user_directory {
            Err(DatabaseError::NoDirectory)
        } else {
            Ok(())
        }
    }

    /// Returns the database's first error, if there was any.
    pub(crate) fn check_failure(&self) -> Result<(), CallError> {
        self.run_guarded(|_| Ok(()))
    }

    /// Makes all calls durable, so that a snapshot may replace their log entries.
    pub(crate) fn sync(&self) -> Result<(), CallError> {
        self.run_guarded(|engine| {
            // The node is about to save a snapshot of its position.
            if engine.replay_position.revision().has_calls() {
                engine.has_nonempty_snapshot = true;
            }
            engine.commit(SyncMode::Force)
        })
    }

    /// Commits the open transaction, stores a chunk, and checks the database and its disk.
    pub(crate) fn maintain(&self, maintenance: MaintenanceInput) -> Result<MaintenanceResult, CallError> {
        self.run_guarded(|engine| {
            let mut round = MaintenanceResult::default();
            // A crash before the first write repeats a forced recovery, which needs the journal after the previous snapshot.
            if maintenance.is_first_write_durable || !engine.began_with_recovery {
                engine.durable_snapshot_index = maintenance.durable_snapshot_index;
            }
            engine.run_timers(maintenance.now);
            engine.clean_up()?;
            if let Some(last_log_index) = maintenance.gap_check_last_index {
                engine.continue_transfer(last_log_index, maintenance.chunk, &mut round)?;
            }
            engine.fill_report(&mut round);
            if engine.readers.revoke_outdated_transfers(maintenance.now, round.resources.is_full) {
                engine.transfer_source.on_readers_revoked();
            }
            round.request = engine.encode_next_request(round.report.gap, maintenance.feature_level);
            Ok(round)
        })
    }

    /// Answers a request with a chunk, or with the next fragment of one.
    pub(crate) fn serve(&self, options: ServeOptions, request: &[u8]) -> Result<Bytes, CallError> {
        // A corrupt request gets an empty answer, after which the receiver asks again.
        let Some(request) = Request::decode(request) else { return Ok(Bytes::new()) };
        let plan = self.commit_and_read(|engine| engine.plan_read(options, &request))?;
        let fragment_bytes_max = plan.fragment_bytes_max(options.target_bytes);
        // After a failed read, release the receiver's view: a later view may no longer have the unreadable row.
        let whole_chunk = catch_failure(|| plan.read(&request, options.target_bytes))
            .inspect_err(|_| self.lock().transfer_source.on_read_failed(options.receiver_id))?;
        let chunk_length = whole_chunk.bytes.len();
        // An offset beyond the end belongs to another chunk, so start this one from its beginning.
        let offset = if request.offset < chunk_length { request.offset } else { 0 };
        let end_offset = chunk_length.min(offset + fragment_bytes_max);
        let fragment = Fragment {
            checksum: whole_chunk.checksum,
            offset,
            bytes: whole_chunk.bytes.slice(offset..end_offset),
        };
        // Cache a chunk of several fragments for the receiver's next requests.
        if chunk_length > fragment_bytes_max
            && let Some(receiver) = self.lock().transfer_source.receivers.get_mut(&options.receiver_id)
        {
            receiver.fragmented_chunk =
                Some(FragmentedChunk { receiver_state: request.receiver_state, whole_chunk });
        }
        Ok(encode_checksummed(&fragment).into())
    }

    /// Returns the function that hashes the present rows, on any thread.
    pub(crate) fn row_hasher(&self) -> RowHasher {
        let open_result = self.commit_and_read(|engine| engine.open_reader(DatabaseReader::Audit));
        let handle = self.clone();
        Box::new(move || {
            let reader = open_result?;
            let hash_result = catch_failure(|| hash_rows(&reader));
            // A revoked reader fails although the database is sound, so its error is ignored.
            if reader.is_revoked() {
                return Ok(None);
            }
            let digest = hash_result?;
            // The scan has measured the rows, so correct the estimate.
            handle.lock().header.rows_bytes = digest.bytes;
            Ok(Some(digest))
        })
    }
}

impl Engine {
    fn run_timers(&mut self, now: Instant) {
        self.readers.expire_queries(now, self.settings.query_timeout);
        if now < self.last_tick_at + TICK_INTERVAL {
            return;
        }
        self.last_tick_at = now;
        self.transfer_source.tick();
        self.incoming_transfer.backoff_ticks_left =
            self.incoming_transfer.backoff_ticks_left.saturating_sub(1);
        if self.replay_position.is_database_usable() && self.header.head.has_calls() {
            // A node works without the ballast, and the database notices a failing disk by itself.
            let _ = self.space.grow_ballast();
        }
    }

    /// Commits the open transaction, releases what is no longer needed, and measures the space.
    fn clean_up(&mut self) -> DatabaseResult<()> {
        self.space.release_ballast_if_needed();
        self.commit(SyncMode::forced_if(self.space.needs_sync()))?;
        // Some storage engines reuse the pages of a view only after a sync. On a full disk, no later write would cause one.
        let is_out_of_space = self.space.is_full || self.incoming_transfer.missing_bytes.is_some();
        let has_revoked_readers = self.revoke_readers_over_allowance();
        let must_sync = has_revoked_readers || (is_out_of_space && self.views.can_release_pages());
        // Do not trim a database that has not passed the check for a gap: it may belong to another cluster.
        let journal_deletions =
            if self.replay_position.is_database_usable() { self.trim_journal()? } else { Vec::new() };
        if must_sync || !journal_deletions.is_empty() {
            self.commit_with_journal(journal_deletions, SyncMode::forced_if(must_sync))?;
        }
        // The unused space in the files counts only while the disk is short of space, and is then measured afresh.
        self.space.reusable_bytes = 0;
        let is_space_short = self.space.must_trim_journal();
        if is_space_short {
            self.measure_reusable_bytes()?;
        }
        Ok(())
    }

    /// Syncs the database, and measures the unused space in its files.
    pub(super) fn measure_reusable_bytes(&mut self) -> DatabaseResult<()> {
        self.commit(SyncMode::Force)?;
        self.views.clear_cache();
        self.space.reusable_bytes = self.database()?.reusable_bytes()?;
        self.space.measure();
        Ok(())
    }

    /// Stores a chunk or installs a part of the spool, and checks whether the database has the state.
    fn continue_transfer(
        &mut self,
        last_log_index: LogIndex,
        received_fragment: Option<(NodeId, Bytes)>,
        round: &mut MaintenanceResult,
    ) -> DatabaseResult<()> {
        let MaintenanceResult { report, resources, .. } = round;
        self.resume_spool()?;
        report.gap = self.find_gap(last_log_index)?;
        // The anchor is a record in the database. It names the snapshots that belong to the same history as the rows.
        if self.is_anchored() {
            self.replay_position.mark_trusted();
        }
        if report.gap.is_some() {
            if self.has_complete_spool() || self.incoming_transfer.backoff_ticks_left > 0 {
                // This node causes the delay. Report an empty chunk as progress, so that it does not switch to another source.
                let stored_bytes = 0;
                report.stored = Some((stored_bytes, TICK_INTERVAL));
            } else if let Some((source, encoded_fragment)) = received_fragment {
                let has_made_progress = self.store_fragment(source, &encoded_fragment)?;
                if has_made_progress {
                    let stored_bytes = len_u64(&encoded_fragment);
                    report.stored = Some((stored_bytes, self.rate_limit_delay(stored_bytes)));
                }
            }
            // These steps do nothing without a complete spool. The last one tells whether work may remain.
            for _ in 0..CHUNKS_PER_ROUND {
                resources.has_more = self.install_next_chunk()?;
            }
            report.gap = self.find_gap(last_log_index)?;
        }
        self.replay_position.on_gap_checked(report.gap);
        // Once the database is usable, the node acknowledges entries, so the state must be durable.
        self.commit(SyncMode::forced_if(self.replay_position.is_database_usable()))?;
        if self.replay_position.is_database_usable() {
            self.replay_position.mark_trusted();
            self.discard_spool()?;
            self.incoming_transfer = IncomingTransfer::default();
            if self.is_at_head() {
                // Below feature level 6, a copy does not name the version of its state machine. The snapshot's version is a
                // lower bound.
                let snapshot_version = self.replay_position.snapshot_version();
                if self.recorded_version.is_none_or(|version| version < snapshot_version) {
                    self.recorded_version = Some(snapshot_version);
                }
            }
            self.clean_up()?;
        }
        report.deadline = self.next_deadline()?;
        Ok(())
    }

    /// Returns the time that `bytes` take at the maximum transfer rate. A rate of zero counts as one byte per second.
    fn rate_limit_delay(&self, bytes: u64) -> Duration {
        Duration::from_nanos(bytes.saturating_mul(NANOS_PER_SECOND) / self.settings.transfer_rate.max(1))
    }

    fn fill_report(&mut self, round: &mut MaintenanceResult) {
        let MaintenanceResult { report, resources, .. } = round;
        if let Some(spool) = &self.incoming_transfer.spool {
            report.source = spool.source;
            resources.copied_bytes = spool.length();
        } else if let Phase::Copying { source, .. } = self.header.phase {
            report.source = source;
            resources.copied_bytes = self.header.rows_bytes;
        }
        report.head = self.header.head.index;
        report.size = self.header.rows_bytes;
        report.wants_snapshot = self.replay_position.is_database_usable()
            && self.replay_position.revision().has_calls()
            && !self.has_nonempty_snapshot;
        // A slow receiver retains the whole journal.
        let journal_retention = self.transfer_source.receiver_blocking_trim.map(|node| Retention {
            bytes: self.header.journal_bytes,
            purpose: DatabaseReader::Transfer(node),
        });
        let largest_retention = [self.readers.oldest_retention(), journal_retention]
            .into_iter()
            .flatten()
            .filter(|retention| retention.bytes > 0)
            .max();
        resources.usage = DatabaseUsage {
            free_bytes: self.space.free_bytes(),
            journal_bytes: self.header.journal_bytes,
            oldest_reader: largest_retention.map(|retention| retention.purpose),
            retained_bytes: largest_retention.map_or(0, |retention| retention.bytes),
            dropped_readers: self.readers.revoked_count,
        };
        resources.is_full = self.space.update_is_full();
        resources.command_limit = self.space.command_limit();
        resources.window = self.space.cost_limit();
        resources.reserve = self.space.reserve_bytes;
        resources.dropped = self.readers.unreported_revocation.take();
        resources.missing_bytes = self.incoming_transfer.missing_bytes;
    }
}
