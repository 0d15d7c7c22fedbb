//! `recover`: continues a cluster with one node after the permanent loss of its quorum.

use std::path::PathBuf;

use rivven_cluster::config::NodeFile;
use rivven_cluster::driver::{Clock as _, Owner, SegmentStorage, Storage, SystemFolder, TokioClock};
use rivven_cluster::node::{ForcedRecovery, Holdings, Superseded};
use rivven_cluster::quic::system_entropy;

use crate::confirm::confirm_by_name;
use crate::offline::check_no_unfinished_quarantine_or_restore;
use crate::output::Failure;

/// Make a stopped node the only voter after permanent quorum loss.
///
/// Use this only if a majority of the voters is permanently lost. The command shows what may be lost, and asks for
/// confirmation.
#[derive(clap::Args)]
pub struct Options {
    /// Configuration file of the surviving node [default: $RIVVEN_CONFIG, or rivven/node.yaml].
    #[arg(long, value_name = "FILE", default_value = crate::file::default_path(), hide_default_value = true)]
    config: PathBuf,
    /// Accept the possible loss of acknowledged writes, and split brain if other members still run.
    #[arg(long, required = true)]
    r#unsafe: bool,
    /// Turn a copy of a node into a test system with another cluster ID, which never stops the original cluster. Give it
    /// another address first.
    #[arg(long)]
    independent: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub fn recover(options: &Options) -> Result<(), Failure> {
    let node_file = crate::file::read_node_file(&options.config)?;
    let (owner, mut storage) = open_store_for_writing(&node_file)?;
    let durable_state = storage.recover()?;
    let wall_time = TokioClock::start().wall();
    // `survive_*` only plan the recovery. Nothing changes until its batch is written.
    let recovery = if options.independent {
        let recovery = durable_state.survive_independently(owner.node, wall_time, system_entropy()?)?;
        node_file.check_recovery(&durable_state, &recovery, options.independent)?;
        print_recovery_plan(&owner, &recovery)?;
        println!("It becomes an independent cluster, and can never be a member of the original one again.");
        let address = &node_file.runnable.advertise_address;
        if durable_state.address_of(owner.node).as_ref() == Some(address) {
            println!(
                "WARNING: it keeps the address {address}, at which the original cluster expects its member."
            );
        }
        recovery
    } else {
        let recovery = durable_state.survive_at(owner.node, wall_time)?;
        node_file.check_recovery(&durable_state, &recovery, options.independent)?;
        print_recovery_plan(&owner, &recovery)?;
        warn_of_split_brain(&owner, &recovery, STEPS_BEFORE_CONFIRMING);
        // Each recovery or restore starts a new generation of the cluster, which halts the nodes of earlier ones.
        if let Some(Superseded { by: later_generation, .. }) = durable_state.superseded() {
            println!(
                "The generation {later_generation} has stopped this node. Its nodes stop in turn when they meet this one."
            );
        }
        recovery
    };
    if durable_state.refers_to_database() {
        println!(
            "The state is in a database. Verify it with the node's own binary first, and compare its last index."
        );
        println!(
            "LOST: if the node was catching up, the commands after that index, even those before the end of its log."
        );
        println!("A node whose database is empty or an incomplete copy cannot continue alone.");
    }
    if !options.yes && !confirm_by_name("cluster", owner.cluster.as_str())? {
        return Err(Failure("nothing was changed".to_owned()));
    }
    storage.write(&recovery.batch)?;
    // Caches the new generation, and forgets the addresses of the former members.
    node_file.note_recovery(&recovery);
    println!("node {} is now the only voter. {NEXT_STEPS}", owner.node);
    Ok(())
}

/// Locks and opens the store of a stopped node. Also returns the cluster name and node ID that own the store.
pub fn open_store_for_writing(
    node_file: &NodeFile,
) -> Result<(Owner, SegmentStorage<SystemFolder>), Failure> {
    let credentials = node_file.credentials()?;
    let owner = Owner { cluster: credentials.identity().cluster.clone(), node: node_file.settings.node_id };
    // `claim` takes the lock on the directory.
    let folder = SystemFolder::claim(&node_file.runnable.data_dir)?;
    check_no_unfinished_quarantine_or_restore(&folder)?;
    let mut salt_rng = system_entropy()?.stream("segment salt", 0);
    let salt = salt_rng.draw();
    let storage = SegmentStorage::resume(folder, &owner, salt, |_progress| {})?;
    Ok((owner, storage))
}

/// Steps that come before the confirmation if the cluster had other members.
const STEPS_BEFORE_CONFIRMING: &str = "Before you confirm:
  1. Stop all surviving nodes, and make sure that their wall clocks are correct.
  2. Run `recover` on each of them without confirming. Compare the output, and choose one node.
  3. Keep all other members from starting, as far as you can reach their hosts.
  4. Run `recover` on the chosen node again, and confirm.";

/// Next steps for the operator of a node that is the only voter.
pub const NEXT_STEPS: &str = "Start it, and add nodes with new IDs and empty data directories. They get its partitions, and `plan start` spreads the leaders";

/// Maximum number of partitions that a message names.
const LISTED_PARTITIONS_MAX: usize = 20;

/// Formats pairs of a topic name and a partition number as `a/0, b/1`, up to [`LISTED_PARTITIONS_MAX`] of them.
pub fn format_partitions(partitions: &[(String, u32)]) -> String {
    let listed_names =
        partitions.iter().take(LISTED_PARTITIONS_MAX).map(|(topic, number)| format!("{topic}/{number}"));
    let names = listed_names.collect::<Vec<_>>().join(", ");
    if partitions.len() > LISTED_PARTITIONS_MAX {
        format!("{names} and {} more", partitions.len() - LISTED_PARTITIONS_MAX)
    } else {
        names
    }
}

/// Prints how many partitions the surviving node has, and which ones lose records.
fn print_partition_losses(holdings: &Holdings) {
    let Holdings { complete: complete_count, partial: incomplete_partitions, missing: missing_partitions } =
        holdings;
    println!(
        "  partitions on this node      {complete_count} complete, {} incomplete, {} missing",
        incomplete_partitions.len(),
        missing_partitions.len()
    );
    if !incomplete_partitions.is_empty() {
        println!("LOST: records that only other nodes had, of {}.", format_partitions(incomplete_partitions));
    }
    if !missing_partitions.is_empty() {
        println!(
            "LOST: all records of {}. `topic elect` restarts these partitions empty.",
            format_partitions(missing_partitions)
        );
    }
}

/// Prints what the surviving node keeps, and what is lost.
pub fn print_recovery_plan(owner: &Owner, recovery: &ForcedRecovery) -> Result<(), Failure> {
    let voters: Vec<String> = recovery.members.voters().iter().map(ToString::to_string).collect();
    println!("node {} of cluster {}", owner.node, owner.cluster);
    println!("  voters, as far as it knows   {}", voters.join(", "));
    println!("  its log ends at index        {}, in term {}", recovery.last, recovery.last_term);
    println!("  known to be committed up to  {}", recovery.commit);
    print_partition_losses(&recovery.holdings(owner.node)?);
    println!(
        "It becomes the only voter, with the only copy of each partition. Its whole log then counts as committed."
    );
    println!("LOST: acknowledged commands after index {} in the logs of other nodes.", recovery.last);
    println!("LOST: revocations and restrictions after that index. Repeat them with `access`.");
    Ok(())
}

/// If the cluster had other members, warns that they must never start again, and prints `advice`.
pub fn warn_of_split_brain(owner: &Owner, recovery: &ForcedRecovery, advice: &str) {
    let other_ids: Vec<String> =
        recovery.members.members().filter(|node| *node != owner.node).map(|node| node.to_string()).collect();
    if other_ids.is_empty() {
        return;
    }
    let other_members = other_ids.join(", ");
    println!("NEVER START AGAIN: {other_members}. If they run and have a quorum, there will be two clusters");
    // The old members can detect a recovery only if the cluster records its lineage (its ID and generation).
    let sentence_end =
        if recovery.lineage(owner.node).is_some() { ", until they reach this node and stop" } else { "" };
    println!("(split brain){sentence_end}.");
    println!("{advice}");
}
