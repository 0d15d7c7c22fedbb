//! Reasons why a node cannot start.

use core::time::Duration;

use super::Outdated;
use crate::partition::controller::SettingsError;
use crate::raft::{FlowError, RecoveryError, TimingError};
use crate::state_machine::{OtherRules, RestoreError};
use crate::swim;

/// Shortest allowed interval of repeated work.
pub(super) const TIME_MIN: Duration = Duration::from_millis(1);

/// Reason why a node cannot start. Nothing was changed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The Raft timing is invalid. Correct it.
    #[error(transparent)]
    Timing(#[from] TimingError),
    /// The limits on what a leader sends at a time are invalid. Correct them.
    #[error(transparent)]
    Flow(#[from] FlowError),
    /// A limit is invalid. Correct it.
    #[error(transparent)]
    Limit(#[from] LimitError),
    /// The settings of SWIM are invalid. Correct them.
    #[error(transparent)]
    Gossip(#[from] swim::ConfigError),
    /// The settings of partitioning are invalid. Correct them.
    #[error(transparent)]
    Partitioning(#[from] SettingsError),
    /// The durable state contradicts itself: the disk has lost or changed data that was synced. A start could lose
    /// acknowledged writes.
    ///
    /// Check the disk. Do not replace the folder by an older copy while the cluster runs: the copy lacks votes and
    /// acknowledgements. Set the files aside, as `driver::set_aside` does, and the cluster adds the node again.
    #[error("the data folder is inconsistent: {0}; the disk has lost or changed synced data: check it")]
    Recovery(#[from] RecoveryError),
    /// The node was removed from its cluster. Its data folder cannot be used again.
    #[error(
        "this node was removed from its cluster: give it a new id, with a certificate for it, and an empty data folder"
    )]
    Removed,
    /// The cluster uses features that this version does not understand. Use a later version.
    #[error(transparent)]
    Outdated(#[from] Outdated),
    /// The data folder does not belong to a member of a cluster.
    #[error("the data folder does not belong to a member of a cluster")]
    NoMember,
    /// The data folder belongs to a formed cluster, but has no snapshot, so a part of the folder is missing. Proceed as
    /// for [`StartError::Recovery`].
    #[error("the data folder belongs to a formed cluster, but its snapshot is missing: check the disk")]
    SnapshotMissing,
    /// The data folder belongs to a cluster with another state machine, or with rules that this program does not know. Start
    /// the right program.
    #[error(transparent)]
    OtherRules(#[from] OtherRules),
    /// The state machine cannot restore the durable snapshot.
    #[error("the durable snapshot cannot be restored: {0}")]
    Snapshot(#[from] RestoreError),
}

impl StartError {
    /// Returns whether starting again fails in the same way until something is corrected: a setting, a file, or the version of
    /// the program.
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
            | StartError::OtherRules(_)
            | StartError::Snapshot(_) => true,
            StartError::Recovery(_) | StartError::SnapshotMissing => false,
        }
    }
}

/// A limit with which no node could work. Nothing was started.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum LimitError {
    /// The limit is zero. Use 1 or more.
    #[error("{0} is 0, so every request would wait for ever: use 1 or more")]
    Zero(&'static str),
    /// The interval is too short. Use a longer one.
    #[error("{name} is {found:?}, so the node would do nothing else: use {TIME_MIN:?} or more")]
    TooShort {
        /// Name of the setting.
        name: &'static str,
        /// Value of the setting.
        found: Duration,
    },
}
