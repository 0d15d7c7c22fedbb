//! The [backup of a running cluster](crate::storage::backup::online) through a [`Client`].

use core::future::poll_fn;
use core::pin::Pin;
use core::time::Duration;
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::MutexGuard;

use tokio::io::AsyncWrite;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};

use super::{Client, Transport};
use crate::base::id::{ClusterName, LogIndex, PeerName};
use crate::base::time::Instant;
use crate::client::{ClientError, Failure, Nodes};
use crate::node::{Reply, Request};
use crate::partition::metadata::Metadata;
use crate::storage::backup::online::cluster::{BoxFuture, ClusterClient};
use crate::storage::backup::online::log_copy::{LogCopy, ReplicaSet, StepResult, StepRunner};
use crate::storage::backup::online::{self, Sink};
use crate::storage::backup::{BackupFile, OnGap, OnlineBackupError, Report};

/// Number of times that a backup to a file starts over after it was interrupted.
const RETRIES_MAX: usize = 2;
/// Number of chunks that can wait for the writer of the output.
const QUEUED_CHUNKS_MAX: usize = 1;

/// # Backups
impl Client {
    /// Backs up the cluster to a new file, which gets its name only when it is complete and durable.
    ///
    /// The backup has every command and every record that was acknowledged before this call, unless the cluster has
    /// deleted it since. It needs the certificate of a member or an operator, and a quorum. The client's timeout applies to
    /// each request, and to the time for which a partition may be unavailable. See `docs/operate/backup.md`.
    ///
    /// # Errors
    ///
    /// [`OnlineBackupError`] if the file exists or the backup fails. No file is left behind.
    pub async fn back_up_to_file(&self, path: &Path, on_gap: OnGap) -> Result<Report, OnlineBackupError> {
        for _ in 0..RETRIES_MAX {
            match self.write_backup_file(path, on_gap).await {
                Err(error @ OnlineBackupError::Interrupted { .. }) => {
                    tracing::warn!("starting over: {error}")
                }
                result => return result,
            }
        }
        // The result of the last attempt is final.
        self.write_backup_file(path, on_gap).await
    }

    /// Like [`back_up_to_file`](Self::back_up_to_file), but writes to a stream, and so cannot start over if a node fails.
    ///
    /// # Errors
    ///
    /// [`OnlineBackupError`] if the backup fails. The output then lacks its end, so it cannot be restored.
    pub async fn back_up(
        &self,
        output: &mut (impl AsyncWrite + Unpin),
        on_gap: OnGap,
    ) -> Result<Report, OnlineBackupError> {
        let (chunk_sender, mut chunk_receiver) = mpsc::channel::<Vec<u8>>(QUEUED_CHUNKS_MAX);
        let write_output = async move {
            while let Some(chunk) = chunk_receiver.recv().await {
                write_all(output, &chunk).await?;
            }
            poll_fn(|cx| Pin::new(&mut *output).poll_flush(cx)).await
        };
        let (copy_result, write_result) =
            tokio::join!(biased; self.copy_cluster(chunk_sender, on_gap), write_output);
        // A write error comes first, because it also makes the copy fail.
        write_result?;
        copy_result
    }

    async fn write_backup_file(&self, path: &Path, on_gap: OnGap) -> Result<Report, OnlineBackupError> {
        let path = path.to_owned();
        // Each `??` propagates a panic or cancellation of the blocking task, and then the task's own error.
        let mut file =
            spawn_blocking(move || BackupFile::create(&path)).await.map_err(io::Error::other)??;
        let (chunk_sender, mut chunk_receiver) = mpsc::channel::<Vec<u8>>(QUEUED_CHUNKS_MAX);
        let write_task = spawn_blocking(move || {
            while let Some(chunk) = chunk_receiver.blocking_recv() {
                file.write_all(&chunk)?;
            }
            io::Result::Ok(file)
        });
        let copy_result = self.copy_cluster(chunk_sender, on_gap).await;
        // A write error comes first, because it also makes the copy fail.
        let file = write_task.await.map_err(io::Error::other)??;
        let report = copy_result?;
        spawn_blocking(|| file.finish()).await.map_err(io::Error::other)??;
        Ok(report)
    }

    /// Sends the backup as chunks, unless the client is closed first. Drops `chunk_sender` on return, which ends the writer.
    async fn copy_cluster(
        &self,
        mut chunk_sender: mpsc::Sender<Vec<u8>>,
        on_gap: OnGap,
    ) -> Result<Report, OnlineBackupError> {
        self.unless_closed(online::write_backup(self, &mut chunk_sender, on_gap)).await?
    }
}

/// Works like `AsyncWriteExt::write_all`, which would need tokio's feature `io-util`.
async fn write_all(output: &mut (impl AsyncWrite + Unpin), mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        let written_length = poll_fn(|cx| Pin::new(&mut *output).poll_write(cx, bytes)).await?;
        if written_length == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        bytes = &bytes[written_length..];
    }
    Ok(())
}

// Calls such as `Client::now(self)` go to the inherent methods, and do not recurse.
impl ClusterClient for Client {
    fn cluster_name(&self) -> ClusterName {
        match &self.shared.transport {
            Transport::Quic(connections) => connections.cluster_name.clone(),
            Transport::Simulated { credentials, .. } => credentials.identity().cluster.clone(),
        }
    }

    fn now(&self) -> Instant {
        Client::now(self)
    }

    fn request_timeout(&self) -> Duration {
        Client::request_timeout(self)
    }

    fn lock_known_nodes(&self) -> MutexGuard<'_, Nodes> {
        self.shared.nodes()
    }

    /// Draws the key that identifies an export on a node.
    fn random_u64(&self) -> u64 {
        self.random_stream("export").draw()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn request_once<'a>(
        &'a self,
        address: &'a PeerName,
        request: Request,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Reply, Failure>> {
        let deadline = tokio::time::Instant::now() + timeout;
        Box::pin(Client::request_once(self, address, request, deadline))
    }

    fn request<'a>(
        &'a self,
        address: &'a PeerName,
        request: Request,
    ) -> BoxFuture<'a, Result<Reply, ClientError>> {
        Box::pin(Client::request(self, address, request))
    }

    fn metadata(&self) -> BoxFuture<'_, Result<(LogIndex, Metadata), ClientError>> {
        Box::pin(Client::metadata(self))
    }
}

/// Runs each step of the copy of a partition log as a task.
impl StepRunner for Client {
    fn start_step(&self, log_copy: LogCopy, replicas: ReplicaSet) -> BoxFuture<'_, io::Result<StepResult>> {
        let client = self.clone();
        // Unlike a `JoinHandle`, a `JoinSet` aborts its task when it is dropped.
        let mut task_set = JoinSet::new();
        task_set.spawn(async move { log_copy.run_step(&client, replicas).await });
        Box::pin(
            async move { task_set.join_next().await.expect("the set has a task").map_err(io::Error::other) },
        )
    }
}

impl Sink for mpsc::Sender<Vec<u8>> {
    fn write_chunk(&mut self, bytes: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async { self.send(bytes).await.map_err(|_| io::ErrorKind::BrokenPipe.into()) })
    }
}
