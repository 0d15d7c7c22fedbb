//! An active/standby service: leader election, failover and fencing tokens.
//!
//! ```text
//! cargo run --release --example one_active
//! ```
//!
//! The active instance reads the number of the last report, and then writes the following ones. It sends its fencing
//! token with every request, including the read, and the storage rejects stale tokens. A deposed instance therefore
//! cannot corrupt the data, even before it notices the failover. `main` runs three instances, each with its own node, in
//! one process. sim/tests/simulator/application/examples.rs runs the same `run` in the simulator.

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
    /// The highest fencing token of any request.
    pub token: u64,
    /// The instance that has sent it.
    pub writer: u64,
    /// The number of the last report.
    pub last: u64,
}

/// A request to the storage.
#[derive(Clone, Copy, Debug)]
pub enum Request {
    /// Reads the number of the last report.
    Read,
    /// Writes the report with this number.
    Write(u64),
}

impl Storage {
    /// Executes a request unless an earlier one had a higher token, and returns the number of the last report.
    pub fn execute(&mut self, token: u64, writer: u64, request: Request) -> io::Result<u64> {
        if token < self.token {
            return Err(io::Error::other(format!("token {token} is stale")));
        }
        // A read stores the token, too. Otherwise a late write of a deposed instance could outdate its result.
        self.token = token;
        self.writer = writer;
        if let Request::Write(number) = request {
            assert_eq!(number, self.last + 1, "each report must be written once");
            self.last = number;
        }
        Ok(self.last)
    }
}

/// Runs one instance until it is `terminated`, or its node stops. `send` sends a request with a fencing token to the storage.
pub async fn run<F>(
    node: RaftNode,
    instance: u64,
    send: impl Fn(u64, Request) -> F,
    terminated: impl Future<Output = ()>,
) -> Result<(), RaftNodeError>
where
    F: Future<Output = io::Result<u64>>,
{
    let campaigns = async {
        loop {
            if let Err(error) = serve(node.client(), instance, &send).await {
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
async fn serve<F>(
    client: &Client,
    instance: u64,
    send: impl Fn(u64, Request) -> F,
) -> Result<(), Box<dyn Error + Send + Sync>>
where
    F: Future<Output = io::Result<u64>>,
{
    // The TTL keeps the example short. Use about 10 s in production, so that the lease survives a leader failover.
    let lease = client.lease(Duration::from_secs(2)).await?;
    let elected = lease.elect("reports", instance.to_string()).await?;
    tracing::info!("instance {instance} is active with fencing token {}", elected.token());
    let work = async {
        let mut last = send(elected.token(), Request::Read).await?;
        loop {
            last = send(elected.token(), Request::Write(last + 1)).await?;
            sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::select! {
        biased;
        () = elected.lost() => Err(ClientError::LeaseLost.into()),
        failed = work => failed,
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut cluster = TestCluster::start(3, KeyValue::default).await?;
    let (storage, mut writes) = watch::channel(Storage::default());
    let (terminate, terminated) = watch::channel(false);
    let mut instances = JoinSet::new();
    for id in 1..=3 {
        let storage = storage.clone();
        let mut terminated = terminated.clone();
        let send = move |token, request| {
            let mut result = Ok(0);
            storage.send_modify(|storage| result = storage.execute(token, id, request));
            std::future::ready(result)
        };
        instances.spawn(run(cluster.take(id), id, send, async move { _ = terminated.changed().await }));
    }

    let first = *writes.wait_for(|storage| storage.token > 0).await?;
    println!("instance {} is active with fencing token {}; cutting it off", first.writer, first.token);
    cluster.isolate(first.writer).await?;
    let mut second = *writes.wait_for(|storage| storage.writer != first.writer).await?;
    println!("instance {} has taken over with fencing token {}", second.writer, second.token);
    let late = second.execute(first.token, first.writer, Request::Write(first.last + 1));
    assert!(late.is_err(), "a write with a stale token must be rejected");

    cluster.heal();
    cluster.wait_ready().await?;
    terminate.send_replace(true);
    for result in instances.join_all().await {
        result?;
    }
    Ok(())
}
