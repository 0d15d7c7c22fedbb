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

use super::cluster::{BoxFuture, Cluster};
use super::error::OnlineBackupError;
use super::log_copy::{Copier, LogCopy, Replicas, StepResult};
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
    run(
        &BlockingClient {
            cluster_name,
            nodes: Mutex::new(nodes),
            started_at,
            send_request: Mutex::new(&mut send),
        },
        &mut out,
        on_gap,
    )
}

fn run(
    client: &BlockingClient<'_>,
    mut out: &mut (dyn Write + Send),
    on_gap: OnGap,
) -> Result<Report, OnlineBackupError> {
    let polled = pin!(super::copy(client, &mut out, on_gap)).poll(&mut Context::from_waker(Waker::noop()));
    let Poll::Ready(result) = polled else { unreachable!("every operation blocks until it is done") };
    out.flush()?;
    result
}

type SendRequest<'a> = &'a mut (dyn FnMut(&PeerName, Request, Duration) -> Result<Reply, Failure> + Send);

struct BlockingClient<'a> {
    cluster_name: ClusterName,
    nodes: Mutex<Nodes>,
    started_at: std::time::Instant,
    send_request: Mutex<SendRequest<'a>>,
}

impl BlockingClient<'_> {
    fn read_metadata(&self) -> Result<(LogIndex, Metadata), ClientError> {
        let mut call = Call::new(&Request::Metadata, self.now() + REQUEST_TIMEOUT);
        let mut backoff_rng = Seed::new(self.random_key()).stream("client backoff", 0);
        loop {
            let address = call.begin(self.now(), &mut self.nodes())?;
            // A silent node leaves time for the others.
            let outcome = lock(&self.send_request)(&address, Request::Metadata, REQUEST_TIMEOUT / 4);
            match call.answered(self.now(), &address, outcome, &mut self.nodes()) {
                Next::Done(reply) => {
                    let reply = reply?;
                    return reply.metadata().ok_or_else(|| ClientError::unexpected(&reply));
                }
                Next::AtOnce => {}
                Next::Pause => std::thread::sleep(Call::pause(&mut backoff_rng)),
            }
        }
    }
}

impl Cluster for BlockingClient<'_> {
    fn name(&self) -> ClusterName {
        self.cluster_name.clone()
    }

    fn now(&self) -> Instant {
        Instant::ORIGIN + self.started_at.elapsed()
    }

    fn request_timeout(&self) -> Duration {
        REQUEST_TIMEOUT
    }

    fn nodes(&self) -> MutexGuard<'_, Nodes> {
        lock(&self.nodes)
    }

    fn random_key(&self) -> u64 {
        RandomState::new().hash_one(())
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        std::thread::sleep(duration);
        Box::pin(ready(()))
    }

    fn attempt<'a>(
        &'a self,
        address: &'a PeerName,
        request: Request,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Reply, Failure>> {
        Box::pin(ready(lock(&self.send_request)(address, request, timeout)))
    }

    fn request<'a>(
        &'a self,
        address: &'a PeerName,
        request: Request,
    ) -> BoxFuture<'a, Result<Reply, ClientError>> {
        Box::pin(ready(
            lock(&self.send_request)(address, request, REQUEST_TIMEOUT).map_err(ClientError::from),
        ))
    }

    fn metadata(&self) -> BoxFuture<'_, Result<(LogIndex, Metadata), ClientError>> {
        Box::pin(ready(self.read_metadata()))
    }
}

impl Copier for BlockingClient<'_> {
    fn step(&self, copy: LogCopy, replicas: Replicas) -> BoxFuture<'_, io::Result<StepResult>> {
        Box::pin(async move { Ok(copy.into_step(self, replicas).await) })
    }
}

impl Sink for &mut (dyn Write + Send) {
    fn put(&mut self, bytes: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(ready(self.write_all(&bytes)))
    }
}
