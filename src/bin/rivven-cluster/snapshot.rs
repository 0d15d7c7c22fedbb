//! `snapshot`: makes a running node take a snapshot.

use std::time::Duration;

use tokio::time::timeout;

use crate::access::TIMEOUT;
use crate::output::Failure;
use crate::target::{Target, TargetOptions};
use crate::waiting::announced;

/// Make a running node take a snapshot now.
///
/// Waits until the node has the snapshot on disk. After a restart, the node starts from the snapshot and does not replay
/// earlier commands. Needs the certificate of a node or an operator.
#[derive(clap::Args)]
#[command(mut_arg("timeout", |arg| arg.help("Time to wait for the snapshot [default: no limit while the node answers]")))]
pub struct Options {
    #[command(flatten)]
    target: TargetOptions,
}

pub async fn snapshot(Options { target }: &Options) -> Result<(), Failure> {
    let limit = target.access.timeout;
    let Target { client, address, .. } = target.open(limit.unwrap_or(TIMEOUT)).await?;
    let what = format!("{address} to write its snapshot");
    let index = timeout(limit.unwrap_or(Duration::MAX), announced(&what, client.snapshot(&address))).await;
    client.close();
    let index = index.map_err(|_| {
        Failure(format!("timed out while waiting for {what}; `status` shows whether it still does"))
    })??;
    println!("{address} has a snapshot of index {index}");
    Ok(())
}
