//! `snapshot`: makes a running node take a snapshot.

use crate::access::Access;
use crate::file::settings;
use crate::output::Failure;

/// Make a running node take a snapshot now.
///
/// Waits until the node that the configuration file describes has the snapshot on disk. After a restart, the node
/// starts from the snapshot and does not replay earlier commands.
#[derive(clap::Args)]
pub struct Options {
    #[command(flatten)]
    access: Access,
}

pub async fn snapshot(options: &Options) -> Result<(), Failure> {
    let (_, runnable) = settings(&options.access.config)?;
    let client = options.access.client()?;
    let index = client.snapshot(&runnable.advertise_address).await?;
    client.close();
    println!("{} has a snapshot of index {index}", runnable.advertise_address);
    Ok(())
}
