//! `record`: makes a running node write its flight recording to a file.

use rivven_cluster::quic::Recorded;

use crate::access::Access;
use crate::file::settings;
use crate::output::Failure;

/// Save the flight recording of a running node.
///
/// The node that the configuration file describes writes its latest inputs to `flights` in its data directory. Read the
/// file with `rivven-sim replay --flight` or `rivven-sim report --flight`.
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
