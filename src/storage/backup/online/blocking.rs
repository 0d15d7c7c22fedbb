//! The backup of a running cluster over a transport of the application, without an async runtime.
#![expect(clippy::disallowed_types, clippy::disallowed_methods, reason = "it blocks in real time")]

use core::future::ready;
use core::hash::BuildHasher as _;
use core::pin::pin;
use core::task::{Context, Poll, Waker};
use core::time::Duration;
use std::hash::RandomState;
use std::io::{self, Write};
use std::sync::{Mutex, MutexGuard};

use super::cluster::{BoxFuture, ClusterClient};
use super::error::OnlineBackupError;
use super::log_copy::{LogCopy, ReplicaSet, StepResult, StepRunner};
use super::output::Sink;
use crate::base::id::{ClusterName, LogIndex, PeerName};
use crate::base::primitives::lock;
use crate::base::rng::Seed;
use crate::base::time::Instant;
use crate::client::{Call, ClientError, Failure, Next, Nodes};
use crate::node::{Reply, Request};
use crate::partition::metadata::Metadata;
use crate::storage::backup::{OnGap, Report};

/// Time for which a request is retried, and for which a partition may be unavailable.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout of one attempt to read the metadata. It is shorter, so that an unresponsive node leaves time to ask the others.
const METADATA_ATTEMPT_TIMEOUT: Duration = Duration::from_millis(7500);
/// Index of the random stream for backoffs. Each seed is used for only one stream.
const BACKOFF_STREAM_INDEX: u64 = 0;

/// Backs up a running cluster over your own transport, and blocks until that is done.
///
/// `send` sends one request to the node at an address as an operator, and waits for the reply for at most the given time. It
/// reports failures like the driver of a [`ClientMachine`](crate::client::ClientMachine). The records are read from the addresses
/// that the nodes advertise. `cluster_name` is the name in the [`Owner`](crate::node::Owner) of their stores.
///
/// The backup has every command and every record that was acknowledged before this call, unless the cluster has deleted it
/// since. Write it to a [`BackupFile`](crate::storage::backup::BackupFile), and restore it with
/// [`Backup`](crate::storage::backup::Backup).
///
/// # Errors
///
/// [`OnlineBackupError`] if the backup fails. The output then lacks its end, so it cannot be restored.
pub fn back_up_cluster(
    cluster_name: ClusterName,
    nodes: Nodes,
    on_gap: OnGap,
    mut out: impl Write + Send,
    mut send: impl FnMut(&PeerName, Request, Duration) -> Result<Reply, Failure> + Send,
) -> Result<Report, OnlineBackupError> {
    let started_at = std::time::Instant::now();
    let client = BlockingClient {
        cluster_name,
        nodes: Mutex::new(nodes),
        started_at,
        send_request: Mutex::new(&mut send),
    };
    run_to_completion(&client, &mut out, on_gap)
}

/// Runs the asynchronous backup. The futures of a [`BlockingClient`] are always ready, so one poll completes it.
fn run_to_completion(
    client: &BlockingClient<'_>,
    mut out: &mut (dyn Write + Send),
    on_gap: OnGap,
) -> Result<Report, OnlineBackupError> {
    let poll =
        pin!(super::write_backup(client, &mut out, on_gap)).poll(&mut Context::from_waker(Waker::noop()));
    let Poll::Ready(result) = poll else { unreachable!("every operation blocks until it is done") };
    out.flush()?;
    result
}

type SendRequest<'a> = &'a mut (dyn FnMut(&PeerName, Request, Duration) -> Result<Reply, Failure> + Send);

/// A client whose operations block, and then return a future that is ready.
///
/// It is used by one thread, and has mutexes because every client must be `Sync`.
struct BlockingClient<'a> {
    cluster_name: ClusterName,
    /// The addresses of the known nodes.
    nodes: Mutex<Nodes>,
    started_at: std::time::Instant,
    send_request: Mutex<SendRequest<'a>>,
}

impl BlockingClient<'_> {
    /// Reads the metadata and its log index from any node, with retries.
    fn read_metadata(&self) -> Result<(LogIndex, Metadata), ClientError> {
        let deadline = self.now() + REQUEST_TIMEOUT;
        // The sans-IO retry policy, which selects the node for each attempt.
        let mut call = Call::new(&Request::Metadata, deadline);
        let mut backoff_rng = Seed::new(self.random_u64()).stream("client backoff", BACKOFF_STREAM_INDEX);
        loop {
            let address = call.begin(self.now(), &mut self.lock_known_nodes())?;
            let outcome = self.send(&address, Request::Metadata, METADATA_ATTEMPT_TIMEOUT);
            match call.answered(self.now(), &address, outcome, &mut self.lock_known_nodes()) {
                Next::Done(result) => {
                    let reply = result?;
                    return reply.metadata().ok_or_else(|| ClientError::unexpected_answer(&reply));
                }
                // Retry without a backoff.
                Next::AtOnce => {}
                Next::Pause => {
                    let backoff = Call::pause(&mut backoff_rng);
                    std::thread::sleep(backoff);
                }
            }
        }
    }

    fn send(&self, address: &PeerName, request: Request, timeout: Duration) -> Result<Reply, Failure> {
        let mut send_request = lock(&self.send_request);
        send_request(address, request, timeout)
    }
}

impl ClusterClient for BlockingClient<'_> {
    fn cluster_name(&self) -> ClusterName {
        self.cluster_name.clone()
    }

    fn now(&self) -> Instant {
        Instant::ORIGIN + self.started_at.elapsed()
    }

    fn request_timeout(&self) -> Duration {
        REQUEST_TIMEOUT
    }

    fn lock_known_nodes(&self) -> MutexGuard<'_, Nodes> {
        lock(&self.nodes)
    }

    fn random_u64(&self) -> u64 {
        // The standard library gives each hasher a random key, so the hash of any value is random.
        RandomState::new().hash_one(())
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        std::thread::sleep(duration);
        Box::pin(ready(()))
    }

    fn request_once<'a>(
        &'a self,
        address: &'a PeerName,
        request: Request,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Reply, Failure>> {
        Box::pin(ready(self.send(address, request, timeout)))
    }

    fn request<'a>(
        &'a self,
        address: &'a PeerName,
        request: Request,
    ) -> BoxFuture<'a, Result<Reply, ClientError>> {
        Box::pin(ready(self.send(address, request, REQUEST_TIMEOUT).map_err(ClientError::from)))
    }

    fn metadata(&self) -> BoxFuture<'_, Result<(LogIndex, Metadata), ClientError>> {
        Box::pin(ready(self.read_metadata()))
    }
}

/// Runs each step of copying a partition's log on the calling thread.
impl StepRunner for BlockingClient<'_> {
    fn start_step(&self, copy: LogCopy, replicas: ReplicaSet) -> BoxFuture<'_, io::Result<StepResult>> {
        Box::pin(async move { Ok(copy.run_step(self, replicas).await) })
    }
}

impl Sink for &mut (dyn Write + Send) {
    fn write_chunk(&mut self, bytes: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(ready(self.write_all(&bytes)))
    }
}
