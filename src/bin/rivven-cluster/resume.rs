//! `resume`: lets a node start again that a later generation of its cluster has stopped.

use std::path::PathBuf;

use rivven_cluster::config::NodeFile;
use rivven_cluster::driver::Storage as _;

use crate::output::Failure;
use crate::recover::{is_confirmed, open_to_write};

/// Undo the stop of a node whose cluster was recovered or restored without it.
///
/// Use this if that recovery or restore was a mistake. Stop all of its nodes for good first: their writes are given up, and
/// this node stops again when it meets one. Then run the command on each stopped node, and start them.
#[derive(clap::Args)]
pub struct Options {
    /// Configuration file of the stopped node.
    #[arg(long, value_name = "FILE", default_value = crate::file::DEFAULT)]
    config: PathBuf,
    /// Accept split brain if the recovered or restored cluster still runs.
    #[arg(long, required = true)]
    r#unsafe: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

pub fn resume(options: &Options) -> Result<(), Failure> {
    let (owner, mut storage) = open_to_write(&NodeFile::read(&options.config)?)?;
    let durable = storage.recover()?;
    let Some((superseded, batch)) = durable.superseded().zip(durable.resume()) else {
        println!("no later generation has stopped node {}; nothing was changed", owner.node);
        return Ok(());
    };
    println!(
        "node {} of cluster {} was stopped by the generation {}.",
        owner.node, owner.cluster, superseded.by
    );
    println!("NEVER START AGAIN: the nodes of that generation. Their writes will be lost.");
    if !options.yes && !is_confirmed("cluster", owner.cluster.as_str())? {
        return Err(Failure("nothing was changed".to_owned()));
    }
    storage.write(&batch)?;
    println!("node {} can start again", owner.node);
    Ok(())
}
