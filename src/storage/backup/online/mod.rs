//! Backs up a running cluster.
//!
//! ```text
//!   linearizable read ─► state: from one node, up to at least that index ─► records: from the leader of each partition
//! ```
//!
//! The end of each partition is determined after the state was pinned. So every position that the state mentions, such as that of
//! a consumer group, refers to records in the backup.
//!
//! | During the backup | Result |
//! |---|---|
//! | A leader changes, or the log is compacted. | The backup continues. |
//! | The node that supplies the state fails before it has sent all of it. | A backup to a file starts over, twice at most. A backup to a stream fails. |
//! | Retention deletes records before they are copied. | That partition begins at its new start. |
//! | A topic is deleted before it is copied. | The command says so, and a restored cluster does not have the topic. |
//! | A leader's copy of some records is damaged. | They are read from a follower. |
//! | A partition has no leader, or cannot commit its last records, for `--timeout` (30 s). | The backup fails, unless you accept gaps. |
//!
//! A node keeps the snapshot and the log entries that a backup is reading, even if it compacts its log meanwhile. That
//! can take as much memory again as its snapshot and log, but only while the state is sent. A node serves four backups
//! at a time, and abandons one whose client has not read for two minutes.
//!
//! The code is `async`, but needs no runtime: a [`Cluster`] supplies the requests and the time.

mod blocking;
pub(crate) mod log_copy;
mod records;
mod state;

use core::pin::Pin;
use core::time::Duration;
use std::io;
use std::sync::MutexGuard;

use self::log_copy::{LogCopy, Replicas, Stepped};
use super::format::{BackupFrame, Format, Writer};
use super::{BackupError, Contents, OnGap, Report};
use crate::base::id::{ClusterName, LogIndex, PeerName};
use crate::base::time::Instant;
use crate::client::{ClientError, Failure, Nodes};
use crate::node::{Owner, Reply, Request};
use crate::partition::metadata::Metadata;

pub use self::blocking::back_up_cluster;

pub(crate) type Pending<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The reason why the backup of a running cluster has failed. The cluster is unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OnlineBackupError {
    /// The cluster has no quorum, the certificate is not an operator's, or no node supports backups yet.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The node that supplied the replicated state has failed before all of it was read. Take the backup again.
    #[error("{address} has stopped sending its state: {reason}; take the backup again")]
    Interrupted {
        /// Address of the node.
        address: PeerName,
        /// What has happened.
        reason: String,
    },
    /// The output cannot be written, or some records cannot be read.
    #[error(transparent)]
    Backup(#[from] BackupError),
}

impl From<io::Error> for OnlineBackupError {
    fn from(error: io::Error) -> OnlineBackupError {
        BackupError::Io(error).into()
    }
}

/// A client of the cluster that is backed up.
pub(crate) trait Cluster: Sync {
    fn name(&self) -> ClusterName;
    fn now(&self) -> Instant;
    /// Returns the timeout of a request.
    fn patience(&self) -> Duration;
    fn nodes(&self) -> MutexGuard<'_, Nodes>;
    /// Draws the key of an export.
    fn draw_key(&self) -> u64;
    fn sleep(&self, time: Duration) -> Pending<'_, ()>;
    fn attempt<'a>(
        &'a self,
        address: &'a PeerName,
        request: Request,
        timeout: Duration,
    ) -> Pending<'a, Result<Reply, Failure>>;
    /// Like `attempt` with the whole timeout, but also fails if the client is closed.
    fn request<'a>(
        &'a self,
        address: &'a PeerName,
        request: Request,
    ) -> Pending<'a, Result<Reply, ClientError>>;
    /// Reads the metadata from any node, linearizably.
    fn metadata(&self) -> Pending<'_, Result<(LogIndex, Metadata), ClientError>>;
    /// Starts [`LogCopy::into_step`]. If possible, it continues while the backup waits for its output.
    fn step(&self, copy: LogCopy, replicas: Replicas) -> Pending<'_, io::Result<Stepped>>;
}

/// Receives the bytes of a backup. It waits for a slow writer, which bounds the memory.
pub(crate) trait Sink: Send {
    fn put(&mut self, bytes: Vec<u8>) -> Pending<'_, io::Result<()>>;
}

pub(crate) async fn copy(
    client: &dyn Cluster,
    sink: &mut dyn Sink,
    on_gap: OnGap,
) -> Result<Report, OnlineBackupError> {
    let (includes, before) = client.metadata().await?;
    let export = state::Export::begin(client, includes).await?;
    let (owner, last) = (Owner { cluster: client.name(), node: export.source.node }, export.source.last);
    let format = Format { has_database: export.source.has_database, is_interleaved: true };
    let mut output = Output { writer: Writer::begin(Vec::new(), format)?, sink };
    let copied = export.copy(&owner, &mut output).await;
    export.end().await;
    copied?;
    let records::Copied { topics, partitions, gaps } =
        records::copy(client, last, on_gap, &mut output).await?;
    let deleted = before.topics().filter(|(id, _)| !topics.contains(id));
    let deleted_topics = deleted.map(|(_, topic)| topic.spec.name.clone()).collect();
    output.writer.put(&BackupFrame::Copied(topics, gaps.clone()))?;
    output.writer.end()?;
    output.flush().await?;
    let contents = Contents { owner, last, partitions, record_bytes: output.writer.record_bytes };
    Ok(Report { contents, gaps, deleted_topics, partitions_elsewhere: Vec::new() })
}

/// Encodes a backup.
struct Output<'a> {
    writer: Writer<Vec<u8>>,
    sink: &'a mut dyn Sink,
}

impl Output<'_> {
    /// Passes on what was encoded.
    async fn flush(&mut self) -> io::Result<()> {
        if self.writer.out.is_empty() {
            return Ok(());
        }
        self.sink.put(core::mem::take(&mut self.writer.out)).await
    }
}
