//! `inspect` and `verify`: commands for the data directory of a stopped node, and for a backup.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use rivven_cluster::driver::backup::{Backup, check_restored};
use rivven_cluster::driver::{
    Folder, Owner, ReadOnly, SegmentStorage, Storage, StorageError, Survey, SystemFolder,
    is_being_quarantined,
};
use rivven_cluster::id::{ClusterName, NodeId};
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::node::{Durable, Holdings};
use rivven_cluster::raft::{Entry, Snapshot};
use serde_json::{Value, json};

use crate::file::read_with_credentials;
use crate::output::{Failure, print_json};
use crate::plural::counted;
use crate::status::describe_formation;

/// Options that select a data directory.
#[derive(clap::Args)]
pub struct DataDirOptions {
    /// Configuration file of the node [default: $RIVVEN_CONFIG, or rivven/node.yaml].
    #[arg(long, value_name = "FILE", default_value = crate::file::default_path(), hide_default_value = true)]
    config: PathBuf,
    /// Data directory, if the configuration file is not on this host.
    #[arg(long, value_name = "DIR", conflicts_with = "config", requires_all = ["cluster", "node"])]
    data_dir: Option<PathBuf>,
    /// With --data-dir: name of the cluster that owns the data.
    #[arg(long, requires = "data_dir")]
    cluster: Option<ClusterName>,
    /// With --data-dir: ID of the node that owns the data.
    #[arg(long, requires = "data_dir", value_parser = parse_node_id)]
    node: Option<NodeId>,
}

fn parse_node_id(text: &str) -> Result<NodeId, String> {
    let id = text.parse().ok().and_then(NodeId::new);
    id.ok_or_else(|| format!("{text:?} is not a node id: use 1 or more"))
}

impl DataDirOptions {
    /// Returns the configuration file, unless the data directory is given instead.
    pub fn config_path(&self) -> Option<&Path> {
        if self.data_dir.is_some() { None } else { Some(&self.config) }
    }

    /// Returns the data directory, and the cluster and node that own it, from the options or else from the configuration file.
    pub fn path_and_owner(&self) -> Result<(PathBuf, Owner), Failure> {
        if let Some(path) = &self.data_dir
            && let Some(cluster) = &self.cluster
            && let Some(node) = self.node
        {
            return Ok((path.clone(), Owner { cluster: cluster.clone(), node }));
        }
        let (node_file, credentials) = read_with_credentials(&self.config)?;
        let owner =
            Owner { cluster: credentials.identity().cluster.clone(), node: node_file.settings.node_id };
        Ok((node_file.runnable.data_dir, owner))
    }
}

/// The store of a node: its Raft log, its snapshot and its partition logs.
type ReadOnlyStore = SegmentStorage<ReadOnly<SystemFolder>>;

/// Opens the store in the data directory `path` without changing it. Fails while the node is running.
pub fn open_store(path: &Path, owner: &Owner) -> Result<ReadOnlyStore, Failure> {
    let read_only_folder = SystemFolder::look(path)?;
    check_no_unfinished_quarantine_or_restore(&read_only_folder)?;
    // Only new segments get a salt, and this store writes none.
    let unused_salt = 0;
    let ignore_progress = |_| {};
    SegmentStorage::resume(read_only_folder, owner, unused_salt, ignore_progress).map_err(with_salvage_advice)
}

/// Reads the whole store. Any damage is an error.
///
/// Returns the state from which the node would start, and the survey: the result of a scan of all partition records.
fn read_store(path: &Path, owner: &Owner) -> Result<(Durable, Survey), Failure> {
    let mut store = open_store(path, owner)?;
    let durable_state = store.recover()?;
    let survey = store.survey().map_err(with_salvage_advice)?;
    Ok((durable_state, survey))
}

/// Converts an error, and points to `salvage` if the store is damaged.
fn with_salvage_advice(error: StorageError) -> Failure {
    let is_damaged = matches!(error, StorageError::Damaged { .. });
    if is_damaged { Failure(format!("{error}; `salvage` reads what is left")) } else { error.into() }
}

/// Rejects a data directory in which the quarantine of a damaged store, or a restore from a backup, is unfinished.
pub fn check_no_unfinished_quarantine_or_restore(folder: &impl Folder) -> Result<(), Failure> {
    if is_being_quarantined(folder)? {
        let location = folder.place();
        return Err(Failure(format!(
            "{location} is damaged, and its quarantine is unfinished: start the node to finish it"
        )));
    }
    // This fails only if a restore has begun and is unfinished.
    check_restored(folder)?;
    Ok(())
}

/// Summarize the data directory of a stopped node.
///
/// Shows the Raft state, the snapshot, the log and the partition replicas. Changes nothing.
#[derive(clap::Args)]
pub struct InspectOptions {
    #[command(flatten)]
    data_dir: DataDirOptions,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn inspect(options: &InspectOptions) -> Result<(), Failure> {
    let (path, owner) = options.data_dir.path_and_owner()?;
    let (durable_state, survey) = read_store(&path, &owner)?;
    let mut summary = summarize(&owner, &durable_state, &survey);
    if options.json {
        print_json(&summary)?;
    } else {
        // `standing` is the node's progress in bootstrapping or joining its cluster. The text output describes it in a sentence.
        summary["standing"] = describe_formation(&durable_state.standing).into();
        let no_indent = "";
        print_fields(&summary, no_indent);
    }
    Ok(())
}

fn summarize(owner: &Owner, durable_state: &Durable, survey: &Survey) -> Value {
    let Durable {
        boot: start_count,
        standing: formation_state,
        snapshot,
        entries,
        hard_state,
        logs: partition_logs,
    } = durable_state;
    let mut replicas = Vec::new();
    for (partition, log) in partition_logs.iter() {
        let (batch_count, record_bytes) = survey.sizes.get(&partition).copied().unwrap_or_default();
        replicas.push(json!({
            "partition": partition.to_string(),
            "start": log.start(),
            "end": log.end(),
            "high_watermark": log.high_watermark(),
            "batches": batch_count,
            "bytes": record_bytes,
        }));
    }
    json!({
        "cluster": owner.cluster,
        "node": owner.node,
        "starts": start_count,
        "standing": format!("{formation_state:?}"),
        "hard_state": { "term": hard_state.term, "vote": hard_state.vote, "commit": hard_state.commit },
        "snapshot": snapshot.as_ref().map(summarize_snapshot),
        "state_as_of_the_snapshot": snapshot.as_ref().map(summarize_cluster_state),
        "log": {
            "entries": entries.len(),
            "first": entries.first().map(|entry| entry.at.index),
            "last": entries.last().map(|entry| entry.at.index),
            "bytes": entries.iter().map(Entry::length).sum::<usize>(),
        },
        "replicas": replicas,
    })
}

fn summarize_snapshot(snapshot: &Snapshot) -> Value {
    let Snapshot { at: last_included, membership, state, .. } = snapshot;
    json!({
        "index": last_included.index,
        "term": last_included.term,
        "bytes": state.len(),
        "voters": membership.voters(),
        "learners": membership.learners(),
        "removed": membership.removed(),
    })
}

/// Decodes the state in a snapshot, and summarizes it.
fn summarize_cluster_state(snapshot: &Snapshot) -> Value {
    match ClusterState::restore(&snapshot.state) {
        Ok((cluster_state, state_machine_bytes)) => json!({
            "state_machine_bytes": state_machine_bytes.len(),
            "sessions": cluster_state.sessions(),
            "feature_level": cluster_state.metadata().feature_level(),
            "nodes": cluster_state.metadata().nodes().count(),
            "topics": cluster_state.metadata().topics().count(),
            "partitions": cluster_state.metadata().partitions(),
        }),
        Err(error) => json!({ "unreadable": error.to_string() }),
    }
}

/// Prints the fields of a JSON object as lines of names and values. Nested objects are indented further.
fn print_fields(object: &Value, indent: &str) {
    let Some(fields) = object.as_object() else { return };
    for (key, value) in fields {
        let name = key.replace('_', " ");
        if value.is_object() {
            println!("{indent}{name}");
            print_fields(value, &format!("{indent}  "));
        } else if let Some(items) = value.as_array()
            && items.iter().any(|item| item.is_object())
        {
            for item in items {
                println!("{indent}{name}");
                print_fields(item, &format!("{indent}  "));
            }
        } else if value.is_null() {
            println!("{indent}{name:<24} none");
        } else {
            println!("{indent}{name:<24} {value}");
        }
    }
}

/// Verify every checksum in the data directory of a stopped node, or in a backup.
///
/// Reads the snapshot, the Raft log and all records. Changes nothing.
#[derive(clap::Args)]
pub struct VerifyOptions {
    #[command(flatten)]
    data_dir: DataDirOptions,
    /// Verify this file from `backup` instead; `-` is standard input. Needs no configuration file.
    #[arg(long, value_name = "FILE", conflicts_with = "data_dir")]
    from: Option<PathBuf>,
}

pub fn verify(options: &VerifyOptions) -> Result<(), Failure> {
    if let Some(backup_path) = &options.from {
        return verify_backup(backup_path)
            .map_err(|Failure(problem)| Failure(format!("{}: {problem}", backup_path.display())));
    }
    let (path, owner) = options.data_dir.path_and_owner()?;
    let (durable_state, survey) = read_store(&path, &owner)?;
    // The Raft state must be consistent.
    durable_state.check(owner.node)?;
    if let Some(snapshot) = &durable_state.snapshot {
        // This only checks that the state can be decoded.
        ClusterState::restore(&snapshot.state)?;
    }
    let batch_count: u64 = survey.sizes.values().map(|(batch_count, _)| batch_count).sum();
    let record_bytes: u64 = survey.sizes.values().map(|(_, record_bytes)| record_bytes).sum();
    if survey.corrected_bits > 0 {
        let corrected_bits = survey.corrected_bits;
        let path = path.display();
        return Err(Failure(format!(
            "{path} is damaged: flipped bits in records: {corrected_bits}; they are corrected when they are read, but check the disk"
        )));
    }
    let has_damage_in_unused_bytes = survey.has_dead_damage;
    if has_damage_in_unused_bytes {
        println!(
            "a repair has left damaged bytes behind, so a rollback to a release before 0.1.3 would quarantine this store"
        );
    }
    if durable_state.refers_to_database() {
        println!("the state is in a database, which only the node's own binary can verify");
    }
    let snapshot_bytes = match &durable_state.snapshot {
        Some(snapshot) => snapshot.state.len(),
        None => 0,
    };
    println!(
        "no damage found: {} after a snapshot of {} bytes; {} of records, {record_bytes} bytes",
        counted(durable_state.entries.len(), "entry"),
        snapshot_bytes,
        counted(batch_count, "batch")
    );
    Ok(())
}

/// Opens the backup that `--from` names. `-` is standard input.
pub fn open_backup_input(backup_path: &Path) -> io::Result<Box<dyn Read>> {
    Ok(if backup_path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(backup_path)?) })
}

/// Reads a backup as `restore` would, but writes nothing.
fn verify_backup(backup_path: &Path) -> Result<(), Failure> {
    let backup = Backup::read(BufReader::new(open_backup_input(backup_path)?))?;
    let Owner { cluster, node } = backup.owner().clone();
    // A restore is a forced recovery from the data in the backup. A gap is a range of records that the backup lacks.
    let (recovery, gaps) = backup.preview()?;
    for gap in &gaps {
        println!("MISSING: {gap}");
    }
    let last_log_index = recovery.last;
    let Holdings { complete: complete_count, partial: incomplete_partitions, missing: missing_partitions } =
        recovery.holdings(node)?;
    println!(
        "no damage found: cluster {cluster} from node {node}, up to index {}; partitions: {complete_count} complete, {} incomplete, {} missing",
        last_log_index,
        incomplete_partitions.len(),
        missing_partitions.len()
    );
    Ok(())
}
