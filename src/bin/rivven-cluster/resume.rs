//! `resume`: lets a superseded node start again.
//!
//! Each `recover` or `restore` starts a new generation of a cluster. A node that meets a later generation is superseded, and
//! halts to prevent split brain.

use std::path::PathBuf;

use rivven_cluster::driver::Storage as _;

use crate::confirm::confirm_by_name;
use crate::output::Failure;
use crate::recover::open_store_for_writing;

/// Undo the halt of a node that a recovered or restored cluster has superseded.
///
/// Use this only if that cluster has served none of your clients, such as a test system. Stop all of its nodes for good, run
/// the command on each halted node, and start them. If it has served clients, run `recover` on one halted node instead,
/// because `resume` would lower fencing tokens.
#[derive(clap::Args)]
pub struct Options {
    /// Configuration file of the stopped node [default: $RIVVEN_CONFIG, or rivven/node.yaml].
    #[arg(long, value_name = "FILE", default_value = crate::file::default_path(), hide_default_value = true)]
    config: PathBuf,
    /// Accept split brain if that cluster still runs, and lower fencing tokens if it has served clients.
    #[arg(long, required = true)]
    r#unsafe: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub fn resume(options: &Options) -> Result<(), Failure> {
    let node_file = crate::file::read_node_file(&options.config)?;
    let (owner, mut storage) = open_store_for_writing(&node_file)?;
    let durable_state = storage.recover()?;
    // `resume` only returns the write that clears the halt. Both results are `None` unless the node is superseded.
    let (Some(superseded), Some(resume_batch)) = (durable_state.superseded(), durable_state.resume()) else {
        println!("no later generation has stopped node {}; nothing was changed", owner.node);
        return Ok(());
    };
    println!(
        "node {} of cluster {} was stopped by the generation {}.",
        owner.node, owner.cluster, superseded.by
    );
    println!("NEVER START AGAIN: the nodes of that generation. Their writes will be lost.");
    println!(
        "ONLY IF IT HAS SERVED NO CLIENT: fencing tokens continue below those of that generation, and a client that"
    );
    println!(
        "has reached it fails until it is restarted. Otherwise, run `recover` on one of the halted nodes instead."
    );
    if !options.yes && !confirm_by_name("cluster", owner.cluster.as_str())? {
        return Err(Failure("nothing was changed".to_owned()));
    }
    storage.write(&resume_batch)?;
    println!("node {} can start again", owner.node);
    Ok(())
}
