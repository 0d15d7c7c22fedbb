//! Reasons why a node cannot start.

use core::time::Duration;

use crate::application::state_machine::{DatabaseError, OtherRules, RestoreError};
use crate::node::{Outdated, StateMachineFailure, Superseded};
use crate::partition::controller::SettingsError;
use crate::raft::{FlowError, RecoveryError, TimingError};
use crate::swim;

/// Minimum of each configured interval or timeout. A shorter one would keep the node in a busy loop.
pub(in crate::node) const INTERVAL_MIN: Duration = Duration::from_millis(1);

/// Maximum length of a rack's name, in bytes. The controller ignores a heartbeat with a longer name.
pub(in crate::node) const RACK_BYTES_MAX: usize = 255;

/// The reason why a node cannot start. Its durable state is unchanged.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The election timeout or the heartbeat interval is invalid.
    #[error(transparent)]
    Timing(#[from] TimingError),
    /// The flow control limits for replication are invalid.
    #[error(transparent)]
    Flow(#[from] FlowError),
    /// A limit or an interval is invalid.
    #[error(transparent)]
    Limit(#[from] LimitError),
    /// The SWIM settings are invalid.
    #[error(transparent)]
    Gossip(#[from] swim::ConfigError),
    /// The partitioning settings are invalid.
    #[error(transparent)]
    Partitioning(#[from] SettingsError),
    /// The durable state is inconsistent, because the disk has lost or changed synced data.
    ///
    /// Starting from it could lose acknowledged writes. Check the disk. Do not restore an older copy of the data
    /// directory while the cluster runs, because the copy lacks votes and acknowledgments that the node has sent since.
    /// Quarantine the files instead, as `driver::quarantine_store` does, and the cluster rebuilds the node.
    #[error("the data directory is inconsistent: {0}; the disk has lost or changed synced data: check it")]
    Recovery(#[from] RecoveryError),
    /// The node was removed from its cluster. Its data directory cannot be reused.
    #[error(
        "this node was removed from its cluster: give it a new id, with a certificate for it, and an empty data directory"
    )]
    Removed,
    /// The cluster's feature level is higher than this release supports. Use a later release.
    #[error(transparent)]
    Outdated(#[from] Outdated),
    /// A forced recovery was requested for a data directory that does not belong to a cluster member.
    #[error("the data directory does not belong to a member of a cluster")]
    NoMember,
    /// The data directory belongs to a cluster member, but its snapshot is missing.
    ///
    /// Proceed as for [`StartError::Recovery`].
    #[error("the data directory belongs to a cluster member, but its snapshot is missing; check the disk")]
    SnapshotMissing,
    /// The data directory has other *rules*: it needs another state machine, or a version that this binary does not support.
    ///
    /// Start a binary that supports it.
    #[error(transparent)]
    #[doc(alias = "IncompatibleStateMachine")]
    OtherRules(#[from] OtherRules),
    /// The state machine cannot restore the durable snapshot.
    #[error("the durable snapshot cannot be restored: {0}")]
    Snapshot(#[from] RestoreError),
    /// The state machine has panicked or returned an error.
    #[error(transparent)]
    StateMachineFailed(#[from] StateMachineFailure),
    /// The state machine cannot encode its initial state. The value is the reason.
    #[error("the initial state cannot be saved: {0}")]
    InitialState(String),
    /// The database in which the state machine keeps its state cannot be used.
    #[error(transparent)]
    Database(#[from] DatabaseError),
    /// The cluster was recovered or restored without this node.
    #[error(transparent)]
    Superseded(#[from] Superseded),
    /// The node has lost its data and has no peers, so starting it would bootstrap a second cluster.
    ///
    /// This applies to a node that was set up by the command `init`, `join` or `restore`.
    #[error(
        "this node has lost its data, and would found a second cluster: mount its disk, `join` again with a token, or `restore` \
         a backup; `run --found` creates an empty cluster"
    )]
    NoFoundingRecord,
}

impl StartError {
    /// Returns whether a restart would fail the same way until an operator changes a setting, a file or the binary.
    #[must_use]
    pub fn needs_correction(&self) -> bool {
        match self {
            StartError::Timing(_)
            | StartError::Flow(_)
            | StartError::Limit(_)
            | StartError::Gossip(_)
            | StartError::Partitioning(_)
            | StartError::Removed
            | StartError::Outdated(_)
            | StartError::NoMember
            | StartError::Superseded(_)
            | StartError::NoFoundingRecord
            | StartError::OtherRules(_)
            | StartError::StateMachineFailed(_)
            | StartError::InitialState(_)
            | StartError::Snapshot(_) => true,
            // A fault of the disk may be transient.
            StartError::Database(DatabaseError::Failed(_))
            | StartError::Recovery(_)
            | StartError::SnapshotMissing => false,
            // The other errors mean that the database does not fit this node or this binary, or that a restore must be repeated.
            StartError::Database(_) => true,
        }
    }
}

/// A limit or an interval in the configuration is invalid. The node was not started.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum LimitError {
    /// The named limit is zero. Use 1 or more.
    #[error("{0} is 0, so no request could be served: use 1 or more")]
    Zero(&'static str),
    /// The interval is shorter than 1 ms.
    #[error("{name} is {found:?}, which would keep the node in a busy loop: use {INTERVAL_MIN:?} or more")]
    TooShort {
        /// Name of the setting.
        name: &'static str,
        /// Value of the setting.
        found: Duration,
    },
    /// The name of the rack has this many bytes, which no leader accepts.
    #[error("the name of the rack has {0} bytes: use at most {RACK_BYTES_MAX}")]
    LongRack(usize),
}
