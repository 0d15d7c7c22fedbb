//! The error of the backup of a running cluster.

use std::io;

use crate::base::id::PeerName;
use crate::client::ClientError;
use crate::storage::backup::BackupError;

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
