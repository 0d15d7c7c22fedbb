//! The errors of a group member.

use crate::application::access::DenialKind;
use crate::client::{ClientError, PartitionError};
use crate::quic::client::consumer::ConsumeFailure;

/// The reason why a call of a [`GroupConsumer`](super::GroupConsumer) failed.
///
/// The consumer remains usable, and rejoins its group by itself if necessary.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
#[doc(alias = "GroupError")]
pub enum GroupFailure {
    /// The member no longer owns the partition of the last returned records. Nothing was committed.
    #[error("this member has lost the partition, and its next owner gets these records; nothing was changed")]
    Lost,
    /// The transaction is invalid: it exceeds the limits of [`GroupConsumer::commit_with`](super::GroupConsumer::commit_with).
    /// Nothing was committed.
    #[error(
        "a commit takes at most 127 conditions and 127 operations, and no `otherwise`; nothing was changed"
    )]
    #[doc(alias = "InvalidTransaction")]
    Unfit,
    /// A request to the key-value store failed.
    ///
    /// After [`ClientError::Unknown`], the outcome of a commit is unknown: the records are delivered again unless it was applied.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The topic does not exist, or the end offsets of its partitions cannot be read.
    #[error(transparent)]
    Topic(#[from] ConsumeFailure),
    /// One partition cannot be read. The member continues to read the others.
    #[error("partition {number}: {failure}")]
    Partition {
        /// Number of the partition.
        number: u32,
        /// Reason why it cannot be read.
        failure: ConsumeFailure,
    },
    /// The application's [callback for positions](super::GroupOptions::with_positions) has failed for one partition. The member
    /// calls it again.
    #[error("partition {number}: cannot use the application's position: {reason}")]
    Lookup {
        /// Number of the partition.
        number: u32,
        /// The callback's error, or the reason why the position that it has returned is invalid.
        reason: String,
    },
}

impl GroupFailure {
    /// Returns why the client has no access, like [`ClientError::denial`]. The member resumes when its access returns.
    #[must_use]
    pub fn denial(&self) -> Option<DenialKind> {
        match self {
            GroupFailure::Client(error) => error.denial(),
            GroupFailure::Topic(failure) | GroupFailure::Partition { failure, .. } => failure.denial(),
            GroupFailure::Lost | GroupFailure::Unfit | GroupFailure::Lookup { .. } => None,
        }
    }

    /// Returns whether the failure is transient, such as an outage or a rebalance, so that you can continue to read.
    ///
    /// An expired or untrusted certificate is transient, because it can be renewed. A revocation or a missing grant is not.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        use ClientError::{LeaseLost, SessionExpired, Unavailable, Unknown};
        if matches!(self.denial(), Some(DenialKind::Expired | DenialKind::Untrusted)) {
            return true;
        }
        match self {
            GroupFailure::Lost | GroupFailure::Lookup { .. } => true,
            GroupFailure::Unfit => false,
            GroupFailure::Client(error) => {
                matches!(error, LeaseLost | SessionExpired | Unavailable(_) | Unknown(_))
            }
            GroupFailure::Topic(failure) | GroupFailure::Partition { failure, .. } => {
                // Of the failures of a read, only a timeout is transient.
                matches!(failure, ConsumeFailure::TooLate(_))
            }
        }
    }
}

impl From<PartitionError> for GroupFailure {
    fn from(error: PartitionError) -> GroupFailure {
        GroupFailure::Topic(error.into())
    }
}
