//! `snapshot`: makes a running node take a snapshot.

use std::time::Duration;

use tokio::time::timeout;

use crate::connection::DEFAULT_TIMEOUT;
use crate::output::Failure;
use crate::target::{Target, TargetOptions};
use crate::waiting::with_wait_notice;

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
    let time_limit = target.connection.timeout;
    let Target { client, address, .. } = target.open(time_limit.unwrap_or(DEFAULT_TIMEOUT)).await?;
    let awaited = format!("{address} to write its snapshot");
    let index =
        timeout(time_limit.unwrap_or(Duration::MAX), with_wait_notice(&awaited, client.snapshot(&address)))
            .await;
    client.close();
    let index = index.map_err(|_| {
        Failure(format!("timed out while waiting for {awaited}; `status` shows whether it still does"))
    })??;
    println!("{address} has a snapshot of index {index}");
    Ok(())
}
