//! Writes the backup of a stopped node, in the order in which its store has the records.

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
/// This calls [`Storage::recover`], so the caller must not have called it before.
///
/// # Errors
///
/// [`BackupError`] if reading or writing fails. The output is then not a valid backup.
pub fn back_up(
    storage: &mut impl Storage,
    owner: &Owner,
    out: &mut impl Write,
) -> Result<Contents, BackupError> {
    Ok(back_up_with(storage, None, owner, OnGap::Fail, out)?.contents)
}

/// Like [`back_up`], but can include a [state on disk](crate::state_machine::Stored), and continue past damaged records.
///
/// For a state on disk, pass the state machine with which the node would start.
///
/// # Errors
///
/// Those of [`back_up`], and [`BackupError::Database`] if the database does not have the node's state.
pub fn back_up_with(
    storage: &mut (impl Storage + ?Sized),
    machine: Option<&mut dyn StateMachine>,
    owner: &Owner,
    on_gap: OnGap,
    out: &mut impl Write,
) -> Result<Report, BackupError> {
    let durable = storage.recover()?;
    if durable.standing.cluster().is_none() {
        return Err(StartError::NoMember.into());
    }
    durable.check(owner.node)?;
    let database_handle = database::open(&durable, machine)?;
    // The metadata only supplies names for the report, so the backup proceeds without it.
    let metadata = durable.metadata().unwrap_or_default();
    let Durable { standing, snapshot, entries, hard_state, logs, .. } = durable;
    let snapshot = snapshot.ok_or(StartError::SnapshotMissing)?;
    let logs = logs.without_tombstones();
    let last_index = entries.last().map_or(snapshot.at, |entry| entry.at).index;
    let partition_count = logs.iter().count();
    let mut writer = Writer::begin(
        out,
        Format { has_database: database_handle.is_some(), is_interleaved: partition_count > 1 },
    )?;
    writer.write_frame(&BackupFrame::Head(Box::new(Head {
        owner: owner.clone(),
        snapshot,
        entries,
        hard_state,
        standing,
    })))?;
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
    let partitions_elsewhere = partitions_elsewhere(&metadata, owner.node);
    Ok(Report { contents, gaps, deleted_topics: Vec::new(), partitions_elsewhere })
}

/// Returns the topic name and the number of each partition of which `node` has no replica.
fn partitions_elsewhere(metadata: &Metadata, node: NodeId) -> Vec<(String, u32)> {
    let remote_partitions =
        metadata.all_partitions().filter(|(_, partition)| !partition.replicas.contains(&node));
    remote_partitions
        .filter_map(|(id, _)| Some((metadata.topic(id.topic)?.spec.name.clone(), id.number)))
        .collect()
}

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
        // A batch without a payload stands for damaged records.
        if batch.records.is_empty() {
            on_gap.add_or_fail(&mut gaps, Gap::damaged(metadata, partition, batch.first..batch.end()))?;
        }
        // The first batch may be partly trimmed.
        let is_first_batch = written_partitions.insert(partition);
        if is_first_batch {
            writer.write_change(Change { partition, what: What::Restart(batch.first) })?;
        }
        Ok(writer.write_change(Change { partition, what: What::Append(batch) })?)
    };
    storage.read_all(logs, &mut |partition, batch| {
        // A store may also visit its tombstone logs.
        if logs.get(partition).is_some() {
            write_result = write_batch(partition, batch);
        }
        write_result.is_ok()
    })?;
    write_result?;
    for (partition, log) in logs.iter() {
        if !written_partitions.contains(&partition) {
            writer.write_change(Change { partition, what: What::Restart(log.start()) })?;
        }
        writer.write_change(Change { partition, what: What::Trim(log.start()) })?;
        writer.write_change(Change { partition, what: What::Committed(log.high_watermark()) })?;
    }
    Ok(gaps)
}
