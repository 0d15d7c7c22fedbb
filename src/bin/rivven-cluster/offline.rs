//! `inspect`, `verify`, `backup` and `restore`: commands for the data directory of a stopped node.

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use rivven_cluster::driver::backup::{Backup, BackupError, check_restored, check_vacant, write_file};
use rivven_cluster::driver::{
    Folder, Owner, ReadOnly, SegmentStorage, Storage, StorageError, SystemFolder, is_being_quarantined,
};
use rivven_cluster::id::{ClusterName, NodeId};
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::node::Durable;
use rivven_cluster::partition::log::Read;
use rivven_cluster::quic::system_entropy;
use serde_json::json;

use crate::Failure;
use crate::file::load;
use crate::output::print_json;
use crate::recover::{NEXT, explain, is_confirmed};

/// Options that select a data directory.
#[derive(clap::Args)]
pub struct Place {
    /// Configuration file of the node.
    #[arg(long, value_name = "FILE", required_unless_present = "data_dir")]
    config: Option<PathBuf>,
    /// Data directory, if the configuration file is not on this host.
    #[arg(long, value_name = "DIR", conflicts_with = "config", requires_all = ["cluster", "node"])]
    data_dir: Option<PathBuf>,
    /// With --data-dir: name of the cluster that owns the data.
    #[arg(long, requires = "data_dir")]
    cluster: Option<ClusterName>,
    /// With --data-dir: ID of the node that owns the data.
    #[arg(long, requires = "data_dir", value_parser = parse_node)]
    node: Option<NodeId>,
}

fn parse_node(text: &str) -> Result<NodeId, String> {
    let id = text.parse().ok().and_then(NodeId::new);
    id.ok_or_else(|| format!("{text:?} is not a node id: use 1 or more"))
}

impl Place {
    pub fn find(&self) -> Result<(PathBuf, Owner), Failure> {
        if let (Some(path), Some(cluster), Some(node)) = (&self.data_dir, &self.cluster, self.node) {
            return Ok((path.clone(), Owner { cluster: cluster.clone(), node }));
        }
        let config = self.config.as_deref().unwrap_or(Path::new("rivven.yaml"));
        let (settings, runnable, credentials) = load(config)?;
        let owner = Owner { cluster: credentials.identity().cluster.clone(), node: settings.node_id };
        Ok((runnable.data_dir, owner))
    }
}

/// A store that is opened read-only. The node must be stopped.
type Store = SegmentStorage<ReadOnly<SystemFolder>>;

fn open(path: &Path, owner: &Owner) -> Result<Store, Failure> {
    let folder = SystemFolder::look(path)?;
    check_whole(&folder)?;
    SegmentStorage::open(folder, owner, 0).map_err(|error| {
        let is_damaged = matches!(error, StorageError::Damaged { .. });
        if is_damaged { Failure(format!("{error}; `salvage` reads what is left")) } else { error.into() }
    })
}

/// Rejects a data directory with an unfinished quarantine or restore.
pub fn check_whole(folder: &impl Folder) -> Result<(), Failure> {
    if is_being_quarantined(folder)? {
        let place = folder.place();
        return Err(Failure(format!(
            "{place} is damaged, and its quarantine is unfinished: start the node to finish it"
        )));
    }
    Ok(check_restored(folder)?)
}

/// Summarize the data directory of a stopped node.
///
/// Shows the Raft state, the snapshot, the log and the partition replicas. Changes nothing.
#[derive(clap::Args)]
pub struct InspectOptions {
    #[command(flatten)]
    place: Place,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn inspect(options: &InspectOptions) -> Result<(), Failure> {
    let (path, owner) = options.place.find()?;
    let durable = open(&path, &owner)?.recover()?;
    let told = describe(&owner, &durable);
    if options.json {
        print_json(&told)?;
    } else {
        print(&told, "");
    }
    Ok(())
}

fn describe(owner: &Owner, durable: &Durable) -> serde_json::Value {
    let Durable { boot, standing, snapshot, entries, hard_state, logs } = durable;
    let ledger = snapshot.as_ref().map(|snapshot| ClusterState::restore(&snapshot.state));
    let snapshot = snapshot.as_ref().map(|snapshot| {
        json!({
            "index": snapshot.at.index,
            "term": snapshot.at.term,
            "bytes": snapshot.state.len(),
            "voters": snapshot.membership.voters(),
            "learners": snapshot.membership.learners(),
            "removed": snapshot.membership.removed(),
        })
    });
    let state = ledger.map(|ledger| match ledger {
        Ok((ledger, state)) => json!({
            "state_machine_bytes": state.len(),
            "sessions": ledger.sessions(),
            "feature_level": ledger.metadata().feature_level(),
            "nodes": ledger.metadata().nodes().count(),
            "topics": ledger.metadata().topics().count(),
            "partitions": ledger.metadata().partitions(),
        }),
        Err(error) => json!({ "unreadable": error.to_string() }),
    });
    let logs: Vec<_> = logs
        .iter()
        .map(|(partition, log)| {
            let bytes: u64 = log.batches().map(|batch| u64::from(batch.length)).sum();
            json!({
                "partition": partition.to_string(),
                "start": log.start(),
                "end": log.end(),
                "high_watermark": log.high_watermark(),
                "batches": log.batches().count(),
                "bytes": bytes,
            })
        })
        .collect();
    json!({
        "cluster": owner.cluster,
        "node": owner.node,
        "starts": boot,
        "standing": format!("{standing:?}"),
        "hard_state": { "term": hard_state.term, "vote": hard_state.vote, "commit": hard_state.commit },
        "snapshot": snapshot,
        "state_as_of_the_snapshot": state,
        "log": {
            "entries": entries.len(),
            "first": entries.first().map(|entry| entry.at.index),
            "last": entries.last().map(|entry| entry.at.index),
            "bytes": entries.iter().map(rivven_cluster::raft::Entry::length).sum::<usize>(),
        },
        "replicas": logs,
    })
}

/// Prints JSON as lines of names and values.
fn print(value: &serde_json::Value, indent: &str) {
    let Some(fields) = value.as_object() else { return };
    for (name, value) in fields {
        let name = name.replace('_', " ");
        if value.is_object() {
            println!("{indent}{name}");
            print(value, &format!("{indent}  "));
        } else if let Some(items) = value.as_array().filter(|items| items.iter().any(|item| item.is_object()))
        {
            for item in items {
                println!("{indent}{name}");
                print(item, &format!("{indent}  "));
            }
        } else {
            println!("{indent}{name:<24} {value}");
        }
    }
}

/// Verify every checksum in the data directory of a stopped node.
///
/// Reads the snapshot, the Raft log and all records. Changes nothing.
#[derive(clap::Args)]
pub struct VerifyOptions {
    #[command(flatten)]
    place: Place,
}

/// Approximate number of bytes of records per read.
const READ_BYTES: usize = 1024 * 1024;

pub fn verify(options: &VerifyOptions) -> Result<(), Failure> {
    let (path, owner) = options.place.find()?;
    let mut storage = open(&path, &owner)?;
    let durable = storage.recover()?;
    durable.check(owner.node)?;
    if let Some(snapshot) = &durable.snapshot {
        ClusterState::restore(&snapshot.state)?;
    }
    let (mut batches, mut bytes) = (0, 0);
    for (partition, log) in durable.logs.iter() {
        let mut from = log.start();
        while from < log.end() {
            let read = storage.read(&Read { partition, from, until: log.end(), bytes: READ_BYTES })?;
            let Some(last) = read.last() else {
                return Err(Failure(format!(
                    "partition {partition} has no record at offset {from}, which is before its end"
                )));
            };
            from = last.first.plus(last.count.into());
            batches += read.len();
            bytes += read.iter().map(|batch| batch.records.len()).sum::<usize>();
        }
    }
    if let bits @ 1.. = storage.corrected_bits() {
        let path = path.display();
        return Err(Failure(format!(
            "{path} is damaged: flipped bits in records: {bits}; they are corrected when they are read, but check the disk"
        )));
    }
    if durable.refers_to_database() {
        println!("the state is in a database, which only the node's own binary can verify");
    }
    println!(
        "no damage found: {} entries after a snapshot of {} bytes; {batches} batches of records, {bytes} bytes",
        durable.entries.len(),
        durable.snapshot.map_or(0, |snapshot| snapshot.state.len())
    );
    Ok(())
}

/// Back up the data of a stopped node to one file.
///
/// The backup contains the cluster state up to the end of this node's log, and this node's partition replicas. The
/// other nodes can keep running. The data directory is not changed.
#[derive(clap::Args)]
pub struct BackupOptions {
    #[command(flatten)]
    place: Place,
    /// File to create; it must not exist.
    #[arg(long, value_name = "FILE", value_parser = crate::values::created())]
    out: PathBuf,
}

pub fn backup(options: &BackupOptions) -> Result<(), Failure> {
    let (path, owner) = options.place.find()?;
    let mut storage = open(&path, &owner)?;
    let contents = write_file(&mut storage, &owner, &options.out).map_err(|error| {
        let is_of_file = matches!(error, BackupError::Io(_));
        if is_of_file { Failure(format!("{}: {error}", options.out.display())) } else { error.into() }
    })?;
    println!(
        "saved node {} of cluster {}, up to index {}; {} replicas with {} bytes of records",
        owner.node, owner.cluster, contents.last, contents.partitions, contents.record_bytes
    );
    Ok(())
}

/// Restore a backup as a new single-voter cluster.
///
/// The node becomes the only voter. The other members in the backup must never run again. The command shows what may be
/// lost, and asks for confirmation.
#[derive(clap::Args)]
pub struct RestoreOptions {
    /// Configuration file of the node. Its data directory must be empty or absent; a mount point or symlink works.
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// File written by `backup`.
    #[arg(long, value_name = "FILE")]
    from: PathBuf,
    /// Accept the loss of writes made after the backup, and split brain if other members still run.
    #[arg(long, required = true)]
    r#unsafe: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

/// Condition for restoring a backup of a cluster that had other members.
const ONLY_IF_ALL_ARE_LOST: &str =
    "Restore a backup only if all nodes are lost. If one survives, run `recover` on it instead.";

pub fn restore(options: &RestoreOptions) -> Result<(), Failure> {
    let (settings, runnable, credentials) = load(&options.config)?;
    let owner = Owner { cluster: credentials.identity().cluster.clone(), node: settings.node_id };
    let at = |error: &dyn std::fmt::Display| Failure(format!("{}: {error}", options.from.display()));
    let file = File::open(&options.from).map_err(|error| at(&error))?;
    let backup = Backup::open(BufReader::new(file), &owner).map_err(|error| at(&error))?;
    backup.check_database()?;
    let data_dir = &runnable.data_dir;
    if data_dir.exists() {
        check_vacant(&SystemFolder::look(data_dir)?)?;
    }
    explain(&owner, &backup.survivor()?, ONLY_IF_ALL_ARE_LOST)?;
    if !options.yes && !is_confirmed("cluster", owner.cluster.as_str())? {
        return Err(Failure("nothing was changed".to_owned()));
    }
    let salt = system_entropy()?.stream("segment salt", 0).draw();
    let folder = SystemFolder::claim(data_dir)?;
    let restored = backup.restore_to(&folder, |folder| SegmentStorage::open(folder, &owner, salt));
    let contents = restored.map_err(|error| {
        let is_of_folder = matches!(error, BackupError::Storage(_) | BackupError::NotEmpty { .. });
        if is_of_folder { error.into() } else { at(&error) }
    })?;
    println!("node {} is restored up to index {}, as the only voter. {NEXT}", owner.node, contents.last);
    Ok(())
}
