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

mod log_copy;
mod records;
mod state;

use core::future::poll_fn;
use core::pin::Pin;
use std::io::{self, Write as _};
use std::path::Path;

use tokio::io::AsyncWrite;
use tokio::sync::mpsc;
use tokio::task::spawn_blocking;

use super::{Client, Wire};
use crate::base::id::PeerName;
use crate::client::ClientError;
use crate::driver::Owner;
use crate::storage::backup::format::{BackupFrame, Format, Writer};
use crate::storage::backup::{BackupError, BackupFile, Contents, OnGap, Report};

/// Number of times that a backup to a file is begun if its source fails.
const ATTEMPTS_MAX: usize = 3;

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

/// # Backups
impl Client {
    /// Backs up the cluster to a new file, which gets its name only when it is complete and durable.
    ///
    /// The backup has every command and every record that was acknowledged before this call, unless the cluster has
    /// deleted it since. It needs an operator's certificate and a quorum. The client's timeout applies to each request,
    /// and to the time for which a partition may be unavailable. See `docs/operate/backup.md`.
    ///
    /// # Errors
    ///
    /// [`OnlineBackupError`] if the file exists or the backup fails. No file is left behind.
    pub async fn back_up_to_file(&self, path: &Path, on_gap: OnGap) -> Result<Report, OnlineBackupError> {
        for _ in 1..ATTEMPTS_MAX {
            match self.write_backup_file(path, on_gap).await {
                Err(error @ OnlineBackupError::Interrupted { .. }) => {
                    tracing::warn!("starting over: {error}")
                }
                ended => return ended,
            }
        }
        self.write_backup_file(path, on_gap).await
    }

    /// Like [`back_up_to_file`](Self::back_up_to_file), but writes to a stream, and so cannot start over if a node fails.
    ///
    /// # Errors
    ///
    /// [`OnlineBackupError`] if the backup fails. The output then lacks its end, so it cannot be restored.
    pub async fn back_up(
        &self,
        out: &mut (impl AsyncWrite + Unpin),
        on_gap: OnGap,
    ) -> Result<Report, OnlineBackupError> {
        let (sender, mut receiver) = mpsc::channel::<Vec<u8>>(1);
        let write = async move {
            while let Some(bytes) = receiver.recv().await {
                let mut rest = &bytes[..];
                while !rest.is_empty() {
                    match poll_fn(|cx| Pin::new(&mut *out).poll_write(cx, rest)).await? {
                        0 => return Err(io::ErrorKind::WriteZero.into()),
                        written => rest = &rest[written..],
                    }
                }
            }
            poll_fn(|cx| Pin::new(&mut *out).poll_flush(cx)).await
        };
        let (report, written) =
            tokio::join!(biased; self.unless_closed(self.copy_cluster(sender, on_gap)), write);
        written?;
        report?
    }

    async fn write_backup_file(&self, path: &Path, on_gap: OnGap) -> Result<Report, OnlineBackupError> {
        let path = path.to_owned();
        let mut file =
            spawn_blocking(move || BackupFile::create(&path)).await.map_err(io::Error::other)??;
        let (sender, mut receiver) = mpsc::channel::<Vec<u8>>(1);
        let written = spawn_blocking(move || {
            core::iter::from_fn(|| receiver.blocking_recv())
                .try_for_each(|bytes| file.write_all(&bytes))
                .map(|()| file)
        });
        let report = self.unless_closed(self.copy_cluster(sender, on_gap)).await;
        let (file, report) = (written.await.map_err(io::Error::other)??, report??);
        spawn_blocking(|| file.finish()).await.map_err(io::Error::other)??;
        Ok(report)
    }

    async fn copy_cluster(
        &self,
        sender: mpsc::Sender<Vec<u8>>,
        on_gap: OnGap,
    ) -> Result<Report, OnlineBackupError> {
        let (includes, before) = self.metadata().await?;
        let export = state::Export::begin(self, includes).await?;
        let cluster = match &self.shared.wire {
            Wire::Quic(connections) => &connections.cluster,
            Wire::Simulated(_, credentials) => &credentials.identity().cluster,
        };
        let (owner, last) =
            (Owner { cluster: cluster.clone(), node: export.source.node }, export.source.last);
        let format = Format { has_database: export.source.has_database, is_interleaved: true };
        let mut output = Output { writer: Writer::begin(Vec::new(), format)?, sender };
        let copied = export.copy(&owner, &mut output).await;
        export.end().await;
        copied?;
        let records::Copied { topics, partitions, gaps } =
            records::copy(self, last, on_gap, &mut output).await?;
        let deleted = before.topics().filter(|(id, _)| !topics.contains(id));
        let deleted_topics = deleted.map(|(_, topic)| topic.spec.name.clone()).collect();
        output.writer.put(&BackupFrame::Copied(topics, gaps.clone()))?;
        output.writer.end()?;
        output.flush().await?;
        let contents = Contents { owner, last, partitions, record_bytes: output.writer.record_bytes };
        Ok(Report { contents, gaps, deleted_topics, partitions_elsewhere: Vec::new() })
    }
}

/// Encodes a backup, and passes its bytes to the task that writes them.
struct Output {
    writer: Writer<Vec<u8>>,
    sender: mpsc::Sender<Vec<u8>>,
}

impl Output {
    /// Passes on what was encoded. It waits for a slow writer, which bounds the memory.
    async fn flush(&mut self) -> io::Result<()> {
        if self.writer.out.is_empty() {
            return Ok(());
        }
        self.sender
            .send(core::mem::take(&mut self.writer.out))
            .await
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}
