//! Passes the inputs of the driver, the results of the store and the results of jobs to the
//! [parts](crate::node::parts) that wait for them.

use crate::application::state_machine::DatabaseReader;
use crate::node::Halt;
use crate::node::backup::data::ExportResult;
use crate::node::parts::node_core::Core;
use crate::node::protocol::job::JobResult;
use crate::node::protocol::{LocalInput, Reader, StoreResult};
use crate::partition::upkeep::UpkeepResult;

impl Core<'_> {
    pub(in crate::node) fn handle_local(&mut self, input: LocalInput) {
        let Core { cx, parts, .. } = self;
        match input {
            LocalInput::Link { name, state: link_state } => self.handle_link(name, link_state),
            LocalInput::Unreachable(node) => {
                cx.stats.unreachable += 1;
                self.handle_unreachable(node);
            }
            LocalInput::Gossip(input) => self.handle_gossip(input),
            LocalInput::WallClock(wall_clock) => {
                parts.replica_host.on_wall_clock(cx.now, wall_clock);
                parts.gossip.on_wall_clock(cx, wall_clock);
            }
            LocalInput::Leave => parts.for_each_part(|part| part.handle_leave(cx)),
            LocalInput::Sender(sender) => cx.access.sender = Some(sender),
            LocalInput::PeerLineage(lineage) => parts.lineages.announced_lineage = lineage,
            LocalInput::Store(result) => self.handle_store_result(result),
        }
    }

    fn handle_store_result(&mut self, result: StoreResult) {
        let Core { cx, parts, .. } = self;
        match result {
            StoreResult::Written(id) => self.handle_written(id),
            StoreResult::WriteFailed { id, reason } => self.halt(Halt::WriteFailed { id, reason }),
            StoreResult::Read { reader: Reader::Replicas(id), batches } => {
                parts.replica_host.handle_read(id, batches)
            }
            StoreResult::Read { reader: Reader::Repair(read_number), batches } => {
                parts.repair.handle_read_done(cx, read_number, batches)
            }
            StoreResult::ReadFailed { reader: Reader::Replicas(id), reason } => {
                if let Some((partition, offset)) = parts.replica_host.handle_read_failure(id) {
                    parts.repair.handle_unreadable_record(cx, partition, offset, reason);
                }
            }
            StoreResult::ReadFailed { reader: Reader::Repair(read_number), reason } => {
                parts.repair.handle_read_failure(cx, read_number, reason);
            }
            StoreResult::SnapshotSaved => self.handle_snapshot_saved(),
            StoreResult::SnapshotFailed { reason } => {
                if let Err(halt) = parts.snapshots.handle_save_failed(cx, reason) {
                    self.halt(halt);
                }
            }
            // The store runs one maintenance task at a time: it measures the disk space, or else it scrubs or repairs.
            StoreResult::Upkeep(upkeep_result) if parts.space.is_measuring() => {
                self.handle_space_measured(&upkeep_result)
            }
            StoreResult::Upkeep(upkeep_result) => {
                if let UpkeepResult::Scrubbed(findings) = &upkeep_result
                    && findings.is_snapshot_damaged
                {
                    parts.snapshots.repair(cx);
                }
                let wants_snapshot = parts.repair.handle_task_result(cx, upkeep_result);
                let is_snapshot_in_progress = parts.snapshots.task.is_some();
                if wants_snapshot && !is_snapshot_in_progress {
                    self.force_snapshot_if_stale();
                }
            }
            StoreResult::SpaceFreed => parts.for_each_part(|part| part.handle_space_freed(cx)),
        }
    }

    pub(in crate::node) fn handle_job_result(&mut self, result: JobResult) {
        let Core { cx, parts, .. } = self;
        match result {
            JobResult::SnapshotBuilt(bytes) => self.handle_snapshot_built(bytes),
            JobResult::Executed { count: completed_count } => self.handle_task_end(completed_count),
            JobResult::FrozenQuery { job, outcome } => self.end_frozen_query(job, outcome),
            JobResult::Audited(digest) => self.handle_audit_digest(digest),
            JobResult::DatabaseMaintained(round) => self.handle_database_maintained(round.as_deref()),
            JobResult::DatabaseUnreadable { reader, reason } => {
                self.handle_unreadable_database(reader, reason)
            }
            JobResult::ChunkRead { to, chunk } => parts.state_transfer.handle_chunk_read(cx, to, chunk),
            JobResult::DatabaseFailed(reason) => self.halt(Halt::DatabaseFailed { reason }),
            JobResult::Exported { export_id, result: export_result, data } => {
                parts.exports.handle_result(cx, export_id, export_result, &data);
                if export_result == ExportResult::Complete {
                    cx.database.record_success(DatabaseReader::Backup);
                } else if export_result == ExportResult::Failed {
                    // The data of a failed export is its error message.
                    let reason = String::from_utf8_lossy(&data).into_owned();
                    self.handle_unreadable_database(DatabaseReader::Backup, reason);
                }
            }
            // These are the controller's repairs of partition assignments, unrelated to the repair of damaged records.
            JobResult::RepairsFound { job, repairs } => parts.controller_host.handle_repairs(job, repairs),
            JobResult::MetadataEncoded { job, metadata } => {
                parts.metadata_cache.handle_encoding_result(cx, &parts.metadata_watchers, job, metadata);
            }
        }
    }
}
