//! `salvage`: reads the intact parts of a damaged data directory.
//!
//! A node *quarantines* damaged files by renaming them to `damaged.NUMBER.*`. The other files are the *live* ones.

use std::path::PathBuf;

use rivven_cluster::driver::backup;
use rivven_cluster::driver::{Folder, ReadOnly, Salvage, Storage as _, SystemFolder};
use rivven_cluster::id::{Offset, PartitionId};
use rivven_cluster::partition::log::{Log, Read};
use rivven_cluster::partition::metadata::Metadata;

use super::format::print_losslessly;
use crate::offline::DataDirOptions;
use crate::output::Failure;
use crate::plural::counted_with_verb;

/// The `NUMBER` of segments that were quarantined individually. Quarantines of a whole store are numbered from 1.
const SINGLE_SEGMENT_QUARANTINE: u64 = 0;

/// Approximate number of bytes of records per read.
const BYTES_PER_READ: usize = 1024 * 1024;

/// Extract the intact records from a damaged data directory.
///
/// Skips the damaged parts, and lists what is left of each partition. The node must be stopped. The data directory is
/// not changed.
#[derive(clap::Args)]
pub struct SalvageOptions {
    #[command(flatten)]
    data_dir: DataDirOptions,
    /// Read the quarantined files `damaged.NUMBER.*` [default: the latest quarantine, or else the live files].
    #[arg(long, value_name = "NUMBER")]
    damaged: Option<u64>,
    /// Read the live files even if quarantined files exist.
    #[arg(long, conflicts_with = "damaged")]
    present: bool,
    /// Print the intact records of this topic (name or ID) for `produce --base64`. The last ones may be unacknowledged.
    #[arg(long)]
    topic: Option<String>,
    /// Write a backup for `restore`, with keys, topics and records, each up to its first gap.
    #[arg(long, value_name = "FILE", conflicts_with = "topic", value_parser = crate::values::new_path())]
    out: Option<PathBuf>,
}

type SalvagedStore = Salvage<ReadOnly<SystemFolder>>;

pub fn salvage(options: &SalvageOptions) -> Result<(), Failure> {
    let (data_dir, store_owner) = options.data_dir.path_and_owner()?;
    // `look` opens the directory read-only.
    let folder = SystemFolder::look(&data_dir)?;
    let latest_quarantine = folder.list()?.iter().filter_map(|file_name| quarantine_number(file_name)).max();
    let SalvageOptions { damaged: requested_quarantine, present: wants_live_files, .. } = *options;
    let file_prefix = match (requested_quarantine, latest_quarantine) {
        (Some(number), _) => format!("damaged.{number}."),
        (None, Some(number)) if number != SINGLE_SEGMENT_QUARANTINE && !wants_live_files => {
            format!("damaged.{number}.")
        }
        // The live files have no prefix.
        (None, _) => String::new(),
    };
    let mut store = Salvage::read(folder, &store_owner, &file_prefix)?;
    let metadata = read_metadata(&mut store).unwrap_or_else(|failure| {
        eprintln!("showing topic IDs instead of names: {failure}");
        Metadata::default()
    });
    let topic_name_of = |id: PartitionId| match metadata.topic(id.topic) {
        Some(topic) => topic.spec.name.clone(),
        None => id.topic.to_string(),
    };
    let logs = store.logs();
    if let Some(topic) = &options.topic {
        let mut topic_logs = logs.iter().filter(|(id, _)| topic_name_of(*id) == *topic).peekable();
        if topic_logs.peek().is_none() {
            return Err(Failure(format!(
                "{file_prefix}log-* has no topic {topic:?}: omit --topic to list the topics"
            )));
        }
        for (id, log) in topic_logs {
            eprintln!("{topic}/{}: {}", id.number, describe_log(log));
            print_records(&mut store, id, log)?;
        }
        return Ok(());
    }
    println!("{file_prefix}log-*: lost writes: {}", store.lost_writes());
    for (id, log) in logs.iter() {
        println!("{}/{}: {}", topic_name_of(id), id.number, describe_log(log));
    }
    if let Some(backup_path) = &options.out {
        let backup_summary = backup::write_file(&mut store, &store_owner, backup_path)?;
        println!(
            "saved the state up to index {}, and {} bytes of records",
            backup_summary.last, backup_summary.record_bytes
        );
    }
    Ok(())
}

/// Returns the `NUMBER` of a file named `damaged.NUMBER.*`.
fn quarantine_number(file_name: &str) -> Option<u64> {
    file_name.strip_prefix("damaged.")?.split('.').next()?.parse().ok()
}

/// Rebuilds the cluster's metadata, which has the topic names, from the snapshot and the Raft log.
fn read_metadata(store: &mut SalvagedStore) -> Result<Metadata, Failure> {
    Ok(store.recover()?.metadata()?)
}

/// Says how many records of a log are left, and which ones are known to be missing. A `Log<()>` has only their offsets.
fn describe_log(log: &Log<()>) -> String {
    let describe_gap = |start: Offset, exclusive_end: Offset| {
        format!("; offsets {start} to {} are lost", exclusive_end.value() - 1)
    };
    let mut next_offset = log.start();
    let mut intact_count = 0;
    let mut gaps = String::new();
    for batch in log.batches() {
        if next_offset < batch.first {
            gaps += &describe_gap(next_offset, batch.first);
        }
        // The first batch may begin before the start of the log.
        let first_counted_offset = batch.first.max(next_offset);
        intact_count += batch.end().value().saturating_sub(first_counted_offset.value());
        next_offset = batch.end();
    }
    // The high watermark is beyond the end if the last committed batches are lost.
    let known_end = log.end().max(log.high_watermark());
    if next_offset < known_end {
        gaps += &describe_gap(next_offset, known_end);
    }
    format!("{} left{gaps}", counted_with_verb(intact_count, "record"))
}

fn print_records(store: &mut SalvagedStore, partition: PartitionId, log: &Log<()>) -> Result<(), Failure> {
    let mut next_offset = log.start();
    loop {
        let batches =
            store.read(&Read { partition, from: next_offset, until: log.end(), bytes: BYTES_PER_READ })?;
        let Some(last_batch) = batches.last() else { return Ok(()) };
        let is_stdout_closed = print_losslessly(partition.number, &batches, next_offset)?.is_break();
        if is_stdout_closed {
            return Ok(());
        }
        next_offset = last_batch.end();
    }
}
