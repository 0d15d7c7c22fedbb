//! `record`: makes a running node save its last inputs to a file.

use rivven_cluster::quic::Recorded;

use crate::Failure;
use crate::access::Access;
use crate::file::settings;

/// Makes the node of a configuration file save its last inputs as a flight, for `rivven-sim replay --flight` and
/// `rivven-sim report --flight`. The node writes the file into the folder `flights` in its data folder.
#[derive(clap::Args)]
pub struct Options {
    #[command(flatten)]
    access: Access,
}

pub async fn record(options: &Options) -> Result<(), Failure> {
    let (_, runnable) = settings(&options.access.config)?;
    let client = options.access.client()?;
    let Recorded { path, steps, bytes } = client.write_flight(&runnable.advertise_address).await?;
    client.close();
    println!("recorded {steps} steps, {bytes} bytes, on {}: {path}", runnable.advertise_address);
    Ok(())
}
