//! [`GroupOptions`]: the configuration of a group member, beyond its [`GroupSettings`].

use core::fmt;
use core::time::Duration;
use std::sync::Arc;

use crate::base::id::LogIndex;
use crate::client::{GroupSettings, RecordPosition};
use crate::quic::BoxFuture;

const DEFAULT_RECORDS_MAX: usize = 500;

/// Looks up the application's position, given the number of a partition and the member's fencing token.
type PositionLookup =
    dyn Fn(u32, LogIndex) -> BoxFuture<Result<Option<RecordPosition>, String>> + Send + Sync;

/// The configuration for [`GroupConsumer::join_with`](crate::GroupConsumer::join_with).
///
/// Start with the default, and change its fields.
#[derive(Clone)]
#[non_exhaustive]
pub struct GroupOptions {
    /// The name of the member, its timeouts, and where a new group starts.
    pub settings: GroupSettings,
    /// The maximum number of records that one call of `next` returns, at least 1. Defaults to 500.
    #[doc(alias = "max_poll_records")]
    pub records_max: usize,
    /// The maximum time between two calls of `next`. Defaults to `None`, which is no limit.
    ///
    /// A member that exceeds it commits its processed records and leaves the group. It rejoins at its next call.
    #[doc(alias = "max_poll_interval")]
    pub poll_interval_max: Option<Duration>,
    /// Whether the member stops reading a partition whose unread records were deleted. Defaults to `false`.
    ///
    /// Retention and clients can delete records. By default, the member then reports an event and continues at the start of the
    /// log. With this option, it reports an error until the group's position is [reset](crate::client::GroupPositions::store),
    /// or the application [supplies](Self::with_positions) another one. In a partition without a position, all deleted records
    /// count as unread.
    #[doc(alias = "auto_offset_reset")]
    pub stops_at_deletion: bool,
    /// The callback that was passed to [`with_positions`](Self::with_positions).
    pub(super) position_lookup: Option<Arc<PositionLookup>>,
}

impl GroupOptions {
    /// Makes the member start each partition at a position that the application has stored with its results.
    ///
    /// The member calls `lookup` with the partition's number and the fencing token whenever it gains a partition, before it
    /// delivers any record. Store the token and read the position in one transaction, so that the previous owner cannot
    /// advance it afterwards. Return `None` to use the group's committed position.
    ///
    /// The position is validated against the log like a committed one. If `lookup` fails, the member reports
    /// [`GroupFailure::Lookup`](crate::client::GroupFailure::Lookup) and calls it again.
    ///
    /// For exactly-once processing, also set [`stops_at_difference`](GroupSettings::stops_at_difference) and
    /// [`stops_at_deletion`](Self::stops_at_deletion). This method sets neither, so the member would continue after a
    /// divergence of the log, and skip unread records that were deleted.
    #[must_use]
    #[doc(alias("on_partitions_assigned", "seek"))]
    pub fn with_positions<F, E>(
        self,
        lookup: impl Fn(u32, LogIndex) -> F + Send + Sync + 'static,
    ) -> GroupOptions
    where
        F: Future<Output = Result<Option<RecordPosition>, E>> + Send + 'static,
        E: fmt::Display,
    {
        let boxed_lookup = move |partition_number, fencing_token| -> BoxFuture<_> {
            let position_future = lookup(partition_number, fencing_token);
            Box::pin(async move { position_future.await.map_err(|error| error.to_string()) })
        };
        GroupOptions { position_lookup: Some(Arc::new(boxed_lookup)), ..self }
    }
}

impl Default for GroupOptions {
    fn default() -> GroupOptions {
        GroupSettings::default().into()
    }
}

impl From<GroupSettings> for GroupOptions {
    fn from(settings: GroupSettings) -> GroupOptions {
        GroupOptions {
            settings,
            records_max: DEFAULT_RECORDS_MAX,
            poll_interval_max: None,
            stops_at_deletion: false,
            position_lookup: None,
        }
    }
}

impl fmt::Debug for GroupOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupOptions")
            .field("settings", &self.settings)
            .field("records_max", &self.records_max)
            .field("poll_interval_max", &self.poll_interval_max)
            .field("stops_at_deletion", &self.stops_at_deletion)
            .finish_non_exhaustive()
    }
}
