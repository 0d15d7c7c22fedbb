//! `record`: makes a running node write its flight recording to a file.

use rivven_cluster::quic::Recorded;

use crate::connection::DEFAULT_TIMEOUT;
use crate::output::Failure;
use crate::target::{Target, TargetOptions};
use crate::waiting::with_wait_notice;

/// Save the flight recording of a running node.
///
/// The node writes its latest inputs to `flights` in its data directory. Read the file with `rivven-sim replay --flight`
/// or `rivven-sim report --flight`. Needs the certificate of a node or an operator.
#[derive(clap::Args)]
pub struct Options {
    #[command(flatten)]
    target: TargetOptions,
}

pub async fn record(Options { target }: &Options) -> Result<(), Failure> {
    let Target { client, address, .. } =
        target.open(target.connection.timeout.unwrap_or(DEFAULT_TIMEOUT)).await?;
    let awaited = format!("{address} to write its recording");
    let Recorded { path, steps, bytes } = with_wait_notice(&awaited, client.write_flight(&address)).await?;
    client.close();
    println!("recorded {steps} steps, {bytes} bytes, on {address}: {path}");
    Ok(())
}
