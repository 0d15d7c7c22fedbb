//! Writes the backup of a stopped node. The batches of its partitions are copied in the order in which they are stored.

use std::collections::BTreeSet;
use std::io::Write;

use super::database;
use super::error::{BackupError, Gap, OnGap};
use super::format::{BackupFrame, Format, Head, Writer};
use super::summary::{Contents, Report};
use crate::application::state_machine::StateMachine;
use crate::base::id::{NodeId, PartitionId};
use crate::node::{Durable, StartError};
use crate::partition::log::{Change, Logs, What};
use crate::partition::metadata::Metadata;
use crate::partition::replica::io::Batch;
use crate::storage::{Owner, Storage};

/// Writes a backup of `storage` to `out`, without changing the storage.
///
/// `owner` is the node and the cluster to which the storage belongs. This calls [`Storage::recover`], so the caller must not have
/// called it before.
///
/// # Errors
///
/// [`BackupError`] if reading or writing fails. The output is then not a valid backup.
pub fn back_up(
    storage: &mut impl Storage,
    owner: &Owner,
    out: &mut impl Write,
) -> Result<Contents, BackupError> {
    let state_machine = None;
    Ok(back_up_with(storage, state_machine, owner, OnGap::Fail, out)?.contents)
}

/// Like [`back_up`], but can include a [state on disk](crate::state_machine::Stored), and continue past damaged records.
///
/// For a state on disk, pass the state machine with which the node would start. `on_gap` says whether damaged records, which
/// would leave a [`Gap`] in the backup, are an error.
///
/// # Errors
///
/// Those of [`back_up`], and [`BackupError::Database`] if the database does not have the node's state.
pub fn back_up_with(
    storage: &mut (impl Storage + ?Sized),
    state_machine: Option<&mut dyn StateMachine>,
    owner: &Owner,
    on_gap: OnGap,
    out: &mut impl Write,
) -> Result<Report, BackupError> {
    let durable = storage.recover()?;
    // `standing` is the node's progress in bootstrapping or joining a cluster.
    let belongs_to_cluster = durable.standing.cluster().is_some();
    if !belongs_to_cluster {
        return Err(StartError::NoMember.into());
    }
    // This fails unless a correct node with this ID could have written the state.
    durable.check(owner.node)?;
    let database_handle = database::open_if_on_disk(&durable, state_machine)?;
    // The metadata only supplies names for the report, so the backup proceeds even if it cannot be decoded.
    let metadata = durable.metadata().unwrap_or_default();
    let Durable { standing, snapshot, entries, hard_state, logs, .. } = durable;
    let snapshot = snapshot.ok_or(StartError::SnapshotMissing)?;
    // Tombstone logs hold only the headers of deleted batches, and are not backed up.
    let logs = logs.without_tombstones();
    let last_index = match entries.last() {
        Some(last_entry) => last_entry.at.index,
        None => snapshot.at.index,
    };
    let partition_count = logs.iter().count();
    // The batches of different partitions alternate in the storage, and keep that order in the backup.
    let format = Format { has_database: database_handle.is_some(), is_interleaved: partition_count > 1 };
    let mut writer = Writer::begin(out, format)?;
    let head = Head { owner: owner.clone(), snapshot, entries, hard_state, standing };
    writer.write_frame(&BackupFrame::Head(Box::new(head)))?;
    let gaps = write_logs(storage, &logs, &metadata, on_gap, &mut writer)?;
    if let Some(database_handle) = database_handle {
        database::export(&database_handle, last_index, |part| {
            writer.write_frame(&BackupFrame::Database(part))
        })?;
    }
    writer.finish()?;
    let contents = Contents {
        owner: owner.clone(),
        last: last_index,
        partitions: partition_count,
        record_bytes: writer.record_bytes,
    };
    let partitions_elsewhere = partitions_without_replica_on(&metadata, owner.node);
    Ok(Report { contents, gaps, deleted_topics: Vec::new(), partitions_elsewhere })
}

/// Returns the topic name and the number of each partition of which `node` has no replica.
fn partitions_without_replica_on(metadata: &Metadata, node: NodeId) -> Vec<(String, u32)> {
    let mut partitions = Vec::new();
    for (id, partition) in metadata.all_partitions() {
        if !partition.replicas.contains(&node)
            && let Some(topic) = metadata.topic(id.topic)
        {
            partitions.push((topic.spec.name.clone(), id.number));
        }
    }
    partitions
}

/// Writes each partition log as the changes that rebuild it, and returns the ranges of damaged records.
///
/// `logs` has only the bounds and batch headers. The records are read from `storage`.
fn write_logs(
    storage: &mut (impl Storage + ?Sized),
    logs: &Logs<()>,
    metadata: &Metadata,
    on_gap: OnGap,
    writer: &mut Writer<impl Write>,
) -> Result<Vec<Gap>, BackupError> {
    let mut written_partitions = BTreeSet::new();
    let mut gaps = Vec::new();
    let mut write_result = Ok(());
    let mut write_batch = |partition: PartitionId, batch: Batch| -> Result<(), BackupError> {
        // The storage returns a damaged batch as its header alone.
        let is_damaged = batch.records.is_empty();
        if is_damaged {
            on_gap.add_or_fail(&mut gaps, Gap::damaged(metadata, partition, batch.first..batch.end()))?;
        }
        // `Restart` creates an empty log at an offset. The first batch may begin before the log's start, and is trimmed below.
        let is_first_batch = written_partitions.insert(partition);
        if is_first_batch {
            writer.write_change(Change { partition, what: What::Restart(batch.first) })?;
        }
        writer.write_change(Change { partition, what: What::Append(batch) })?;
        Ok(())
    };
    // The visitor cannot return an error. It keeps the error in `write_result`, and returns `false` to stop the read.
    storage.read_all(logs, &mut |partition, batch| {
        // The storage may also visit its tombstone logs, which are not in `logs`.
        if logs.get(partition).is_some() {
            write_result = write_batch(partition, batch);
        }
        write_result.is_ok()
    })?;
    write_result?;
    for (partition, log) in logs.iter() {
        // `write_batch` has created only the logs that have batches.
        if !written_partitions.contains(&partition) {
            writer.write_change(Change { partition, what: What::Restart(log.start()) })?;
        }
        writer.write_change(Change { partition, what: What::Trim(log.start()) })?;
        writer.write_change(Change { partition, what: What::Committed(log.high_watermark()) })?;
    }
    Ok(gaps)
}
