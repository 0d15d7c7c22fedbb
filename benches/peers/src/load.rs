//! The load generator for the peers. It counts and times requests as `rivven-cluster bench` does.

use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use hdrhistogram::Histogram;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use crate::cluster::Cluster;
use crate::results::Measurement;
use crate::workload::{KEY_COUNT, Operation, Timing, VALUE_BYTES, Workload, random_value};

/// Time that the requests in flight get after the end of a phase.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(20);
const PRELOAD_TIMEOUT: Duration = Duration::from_secs(300);
/// Number of keys in one transaction of the preload. etcd allows at most 128.
const PRELOAD_BATCH_KEYS: u32 = 100;

/// A connection to a peer, which several clients share.
pub trait Connection: Send + Sync + 'static {
    /// Sets a key, or appends a record to the partition of the key. Returns when the peer has acknowledged it.
    fn write(&self, key: u32, value: Vec<u8>) -> impl Future<Output = Result<()>> + Send;

    /// Reads a key with the strongest consistency that the peer offers.
    fn read(&self, key: u32) -> impl Future<Output = Result<Vec<u8>>> + Send;
}

/// Creates every key. `create` writes a range of them in one transaction.
pub async fn preload(create: impl AsyncFn(Range<u32>) -> Result<()>) -> Result<()> {
    let deadline = Instant::now() + PRELOAD_TIMEOUT;
    for batch in 0..KEY_COUNT.div_ceil(PRELOAD_BATCH_KEYS) {
        let start = batch * PRELOAD_BATCH_KEYS;
        let keys = start..KEY_COUNT.min(start + PRELOAD_BATCH_KEYS);
        tokio::time::timeout_at(deadline, create(keys)).await.context("creating the keys timed out")??;
    }
    Ok(())
}

/// Warms a cluster up, and then measures it. The first failed request fails the measurement.
pub async fn measure<C: Connection>(
    cluster: &Cluster,
    connections: &[Arc<C>],
    workload: Workload,
    timing: Timing,
) -> Result<Measurement> {
    run_phase(connections, workload, Duration::from_secs(timing.warm_up_seconds)).await?;
    let cpu_time_before = cluster.cpu_time()?;
    let started_at = Instant::now();
    let latencies = run_phase(connections, workload, Duration::from_secs(timing.seconds)).await?;
    let elapsed = started_at.elapsed();
    let cpu_time = cluster.cpu_time()?.saturating_sub(cpu_time_before);
    ensure!(!latencies.is_empty(), "no request was answered");
    Ok(Measurement {
        per_second: f64::from(u32::try_from(latencies.len())?) / elapsed.as_secs_f64(),
        p50: Duration::from_micros(latencies.value_at_quantile(0.5)),
        p99: Duration::from_micros(latencies.value_at_quantile(0.99)),
        cores: cpu_time.div_duration_f64(elapsed),
    })
}

/// Runs the clients for `duration`, and returns their latencies in microseconds.
async fn run_phase<C: Connection>(
    connections: &[Arc<C>],
    workload: Workload,
    duration: Duration,
) -> Result<Histogram<u64>> {
    let ends_at = Instant::now() + duration;
    let latencies = Arc::new(Mutex::new(Histogram::new(3)?));
    let mut clients = JoinSet::new();
    for connection in connections.iter().cycle().take(workload.clients) {
        clients.spawn(run_client(Arc::clone(connection), workload, ends_at, Arc::clone(&latencies)));
    }
    let join_clients = async {
        while let Some(result) = clients.join_next().await {
            result??;
        }
        anyhow::Ok(())
    };
    timeout(duration + DRAIN_TIMEOUT, join_clients)
        .await
        .with_context(|| format!("a request had no answer after {DRAIN_TIMEOUT:?}"))??;
    Ok(latencies.lock().unwrap_or_else(PoisonError::into_inner).clone())
}

async fn run_client(
    connection: Arc<impl Connection>,
    workload: Workload,
    ends_at: Instant,
    latencies: Arc<Mutex<Histogram<u64>>>,
) -> Result<()> {
    let mut sent_at = Instant::now();
    loop {
        if let Some(pause) = workload.pause {
            sleep_until(ends_at.min(sent_at + pause)).await;
            sent_at = Instant::now();
        }
        if sent_at >= ends_at {
            return Ok(());
        }
        let key = fastrand::u32(..KEY_COUNT);
        match workload.operation {
            Operation::Write | Operation::Produce => connection.write(key, random_value()).await?,
            Operation::Read => {
                let length = connection.read(key).await?.len();
                ensure!(length == VALUE_BYTES, "key {key} has a value of {length} bytes");
            }
        }
        let answered_at = Instant::now();
        let latency_micros = u64::try_from((answered_at - sent_at).as_micros())?;
        latencies.lock().unwrap_or_else(PoisonError::into_inner).record(latency_micros)?;
        sent_at = answered_at;
    }
}
