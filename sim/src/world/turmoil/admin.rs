//! The admin workload of the turmoil world: sends metadata commands with the production client.

use rivven_cluster::quic::Client;
use rivven_cluster::rng::Stream;

use super::phases::End;
use crate::workload::admin::{draw_command, rest};

/// Sends admin commands until `until`. The checkers judge their effects.
pub(super) async fn look_after_partitions(client: Client, mut choices: Stream, until: End) {
    while !until.is_over() {
        if let Ok((_, metadata)) = client.metadata().await
            && let Some(command) = draw_command(&metadata, &mut choices)
        {
            // The command may be rejected or lost. The cluster must tolerate both.
            let _ = client.propose_metadata(command).await;
        }
        tokio::time::sleep(rest(&mut choices)).await;
    }
}
