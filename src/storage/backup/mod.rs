//! Backups: the state of a cluster or of one node in a single checksummed file.
//!
//! `docs/operate/backup.md` describes how to take and restore them.
//!
//! # What a backup contains
//!
//! A node's snapshot and Raft log contain the replicated state as far as that node has received it: the state machine,
//! sessions, topics and membership. The backup of a stopped node adds that node's partition replicas. The backup of a running
//! cluster, which `Client::back_up` takes, adds all partitions.
//!
//! # Restoring
//!
//! A restored node must not rejoin its old cluster. It has forgotten votes and acknowledgments, and could contradict
//! them (Raft §5.2: one vote per term). Instead, it starts as the only voter after a [forced
//! recovery](crate::node::ForcedRecovery), as if all other members were permanently lost.
//!
//! The restored node also does not continue at the index where the backup ends. Other nodes have used the subsequent
//! indexes and terms for acknowledged entries, and so has this node if the same backup was restored before. The index and
//! the term therefore jump to values that are derived from the wall clock, and that no log has reached. The node's boot
//! number, which counts its starts and is not in the backup, jumps in the same way.

mod database;
mod error;
mod files;
pub(crate) mod format;
pub(crate) mod online;
mod restore;
mod stopped;
mod summary;

pub use self::database::verify_database;
pub use self::error::{BackupError, Gap, OnGap};
pub use self::files::{
    BackupFile, back_up_to, back_up_with_database, check_restored, check_vacant, write_file,
};
#[cfg(feature = "config-base")]
pub(crate) use self::files::{
    abandon_restore, begin_restore, discard_store_for_restore, has_node_data, lock_backup_path,
};
pub use self::format::BACKUP_FORMAT;
pub use self::online::OnlineBackupError;
pub use self::online::blocking::back_up_cluster;
pub use self::restore::Backup;
pub use self::stopped::{back_up, back_up_with};
pub use self::summary::{Contents, Report};
