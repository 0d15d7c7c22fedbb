//! `merge`: combines the saved shards of a sweep.

use std::path::PathBuf;

use rivven_sim::cluster::search::shards::{Shard, merge};

use super::Status;

/// The arguments of `merge`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Files written by `sweep --shard I/N --save FILE`, one for each shard.
    #[arg(required = true)]
    files: Vec<PathBuf>,
    /// Also print how often each fault, coverage mark, invariant and exemption has applied.
    #[arg(long)]
    tables: bool,
}

/// Combines the shards, and evaluates them as one sweep.
pub fn run(arguments: &Arguments) -> Result<Status, String> {
    let read_shard = |path: &PathBuf| {
        Shard::parse(&super::read_text(path)?).map_err(|error| format!("{}: {error}", path.display()))
    };
    let shards = arguments.files.iter().map(read_shard).collect::<Result<Vec<_>, _>>()?;
    let shard_count = shards.len();
    let (config, summary, elapsed) = merge(shards).map_err(|error| error.to_string())?;
    println!("merged {shard_count} shards; times are the sum over all shards");
    for (seed, violation) in &summary.violations {
        println!("seed {seed}: VIOLATION {violation}");
    }
    super::sweep::print_summary(&summary, &config, elapsed, arguments.tables);
    Ok(Status::passed_if(summary.is_clean(config.world)))
}
