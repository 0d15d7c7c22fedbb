//! An active/standby service: leader election, failover and fencing tokens.
//!
//! ```text
//! cargo run --release --example one_active
//! ```
//!
//! The active instance sends its fencing token with every write, and the storage rejects stale tokens. A deposed
//! instance therefore cannot corrupt the data, even before it notices the failover. `main` runs three instances, each with
//! its own node, in one process. sim/tests/simulator/application/examples.rs runs the same `run` in the simulator.

use std::error::Error;
use std::io;
use std::time::Duration;

use rivven_cluster::quic::RaftNodeError;
use rivven_cluster::testing::TestCluster;
use rivven_cluster::{Client, ClientError, KeyValue, RaftNode};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Stands in for an external database.
#[derive(Clone, Copy, Debug, Default)]
pub struct Storage {
    /// The fencing token of the last write.
    pub token: u64,
    /// The instance that has sent it.
    pub writer: u64,
}

impl Storage {
    /// Accepts a write unless an earlier write had a higher token.
    pub fn write(&mut self, token: u64, writer: u64) -> bool {
        let is_accepted = token >= self.token;
        if is_accepted {
            *self = Storage { token, writer };
        }
        is_accepted
    }
}

/// Runs one instance until it is `terminated`, or its node stops. `write` sends a write with a fencing token to the storage.
pub async fn run<F>(
    node: RaftNode,
    instance: u64,
    write: impl Fn(u64) -> F,
    terminated: impl Future<Output = ()>,
) -> Result<(), RaftNodeError>
where
    F: Future<Output = io::Result<bool>>,
{
    let campaigns = async {
        loop {
            if let Err(error) = serve(node.client(), instance, &write).await {
                tracing::warn!("instance {instance} campaigns again: {error}");
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        biased;
        () = terminated => {}
        stopped = node.stopped() => return stopped,
        () = campaigns => {}
    }
    // The guard of the election is dropped by now, so the shutdown lets the next instance take over at once.
    node.shutdown().await
}

/// Waits until the instance is elected, and then writes until it loses its lease, is fenced, or cannot reach the storage.
async fn serve<F>(client: &Client, instance: u64, write: impl Fn(u64) -> F) -> Result<(), ClientError>
where
    F: Future<Output = io::Result<bool>>,
{
    let lease = client.lease(Duration::from_secs(2)).await?;
    let elected = lease.elect("reports", instance.to_string()).await?;
    tracing::info!("instance {instance} is active with fencing token {}", elected.token());
    let work = async {
        while write(elected.token()).await.is_ok_and(|is_accepted| is_accepted) {
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        biased;
        () = elected.lost() => Err(ClientError::LeaseLost),
        () = work => Ok(()),
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut cluster = TestCluster::start(3, KeyValue::default).await?;
    let (storage, mut writes) = watch::channel(Storage::default());
    let (terminate, terminated) = watch::channel(false);
    let mut instances = JoinSet::new();
    for id in 1..=3 {
        let (storage, mut terminated) = (storage.clone(), terminated.clone());
        let write = move |token| std::future::ready(Ok(storage.send_if_modified(|it| it.write(token, id))));
        instances.spawn(run(cluster.take(id), id, write, async move { _ = terminated.changed().await }));
    }

    let first = *writes.wait_for(|storage| storage.token > 0).await?;
    println!("instance {} is active with fencing token {}; cutting it off", first.writer, first.token);
    cluster.isolate(first.writer).await?;
    let mut second = *writes.wait_for(|storage| storage.writer != first.writer).await?;
    println!("instance {} has taken over with fencing token {}", second.writer, second.token);
    assert!(!second.write(first.token, first.writer), "a write with a stale token must be rejected");

    cluster.heal();
    cluster.wait_ready().await?;
    terminate.send_replace(true);
    for result in instances.join_all().await {
        result?;
    }
    Ok(())
}
