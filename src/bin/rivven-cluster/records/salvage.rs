//! `salvage`: reads the intact parts of a damaged data directory.

use std::path::PathBuf;

use rivven_cluster::driver::backup::write_file;
use rivven_cluster::driver::{Folder, ReadOnly, Salvage, Storage as _, SystemFolder};
use rivven_cluster::id::PartitionId;
use rivven_cluster::partition::log::{Log, Read};
use rivven_cluster::partition::metadata::Metadata;

use super::format::print_losslessly;
use crate::offline::DataDirOptions;
use crate::output::Failure;
use crate::plural::counted_are;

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
    let (path, owner) = options.data_dir.path_and_owner()?;
    let folder = SystemFolder::look(&path)?;
    let quarantine_number = |topic_name_of: &String| {
        topic_name_of.strip_prefix("damaged.")?.split('.').next()?.parse::<u64>().ok()
    };
    let latest_quarantine = folder.list()?.iter().filter_map(quarantine_number).max();
    let file_prefix = match (options.damaged, latest_quarantine) {
        (Some(number), _) => format!("damaged.{number}."),
        (None, Some(number)) if number > 0 && !options.present => format!("damaged.{number}."),
        // The live files have no prefix.
        (None, _) => String::new(),
    };
    let mut store = Salvage::read(folder, &owner, &file_prefix)?;
    let metadata = read_metadata(&mut store).unwrap_or_else(|failure| {
        eprintln!("showing topic IDs instead of names: {failure}");
        Metadata::default()
    });
    let topic_name_of = |id: PartitionId| {
        metadata.topic(id.topic).map_or_else(|| id.topic.to_string(), |topic| topic.spec.name.clone())
    };
    let logs = store.logs();
    if let Some(topic) = &options.topic {
        let mut topic_logs = logs.iter().filter(|(id, _)| topic_name_of(*id) == *topic).peekable();
        if topic_logs.peek().is_none() {
            return Err(Failure(format!(
                "{file_prefix}log-* has no topic {topic:?}: omit --topic to list the topics"
            )));
        }
        return topic_logs.try_for_each(|(id, log)| {
            eprintln!("{topic}/{}: {}", id.number, describe_log(log));
            print_records(&mut store, id, log)
        });
    }
    println!("{file_prefix}log-*: lost writes: {}", store.lost_writes());
    for (id, log) in logs.iter() {
        println!("{}/{}: {}", topic_name_of(id), id.number, describe_log(log));
    }
    if let Some(backup_path) = &options.out {
        let backup_summary = write_file(&mut store, &owner, backup_path)?;
        println!(
            "saved the state up to index {}, and {} bytes of records",
            backup_summary.last, backup_summary.record_bytes
        );
    }
    Ok(())
}

fn read_metadata(store: &mut SalvagedStore) -> Result<Metadata, Failure> {
    Ok(store.recover()?.metadata()?)
}

/// Says how many records of a log are left, and which ones are known to be missing.
fn describe_log(log: &Log<()>) -> String {
    let log_end = log.end().max(log.high_watermark());
    let mut next_offset = log.start();
    let mut intact_count = 0;
    let mut gaps = String::new();
    // An empty batch at the end reveals a gap before it.
    for (batch_start, batch_end) in
        log.batches().map(|batch| (batch.first, batch.end())).chain([(log_end, log_end)])
    {
        if next_offset < batch_start {
            gaps += &format!("; offsets {next_offset} to {} are lost", batch_start.value() - 1);
        }
        intact_count += batch_end.value().saturating_sub(batch_start.max(next_offset).value());
        next_offset = batch_end;
    }
    format!("{} left{gaps}", counted_are(intact_count, "record"))
}

fn print_records(store: &mut SalvagedStore, partition: PartitionId, log: &Log<()>) -> Result<(), Failure> {
    let mut next_offset = log.start();
    loop {
        let batches =
            store.read(&Read { partition, from: next_offset, until: log.end(), bytes: BYTES_PER_READ })?;
        let Some(last_batch) = batches.last() else { return Ok(()) };
        if !print_losslessly(partition.number, &batches, next_offset)? {
            return Ok(());
        }
        next_offset = last_batch.end();
    }
}
