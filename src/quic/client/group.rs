//! [`GroupConsumer`]: a member of a consumer group. [`Group`] makes the decisions, and a [task](member) drives it.

mod member;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::{Notify, broadcast};
use tokio::task::AbortHandle;

use super::consumer::ConsumeFailure;
use super::group_positions::GroupPositions;
use super::lease::Lease;
use super::partition_manager::PartitionManager;
use crate::client::{
    ClientError, Discontinuity, Group, GroupInput, GroupRecords, GroupSettings, PartitionError,
};
use crate::kv::{OPERATIONS_MAX, Transacted, Transaction};
use crate::machine::Machine as _;

/// Maximum number of events that are buffered for a subscriber. A slower one misses the oldest.
const NEWS_MAX: usize = 1024;

/// The reason why a call of a [`GroupConsumer`] failed.
///
/// The consumer remains usable, and rejoins its group by itself if necessary.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
#[doc(alias = "GroupError")]
pub enum GroupFailure {
    /// The member no longer owns the partition of these records. Nothing was committed.
    #[error("this member has lost the partition, and its next owner gets these records; nothing was changed")]
    Lost,
    /// The transaction exceeds the limits of [`GroupConsumer::commit_with`]. Nothing was committed.
    #[error(
        "a commit takes at most 127 conditions and 127 operations, and no `otherwise`; nothing was changed"
    )]
    #[doc(alias = "InvalidTransaction")]
    Unfit,
    /// A request to the key-value store failed.
    ///
    /// After [`ClientError::Unknown`], the records are delivered again unless the commit was applied.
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
}

impl GroupFailure {
    /// Returns whether the failure is transient, such as an outage or a rebalance, so that you can continue to read.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        use ClientError::{LeaseLost, SessionExpired, Unavailable, Unknown};
        match self {
            GroupFailure::Lost => true,
            GroupFailure::Unfit => false,
            GroupFailure::Client(error) => {
                matches!(error, LeaseLost | SessionExpired | Unavailable(_) | Unknown(_))
            }
            GroupFailure::Topic(failure) | GroupFailure::Partition { failure, .. } => {
                matches!(failure, ConsumeFailure::TooLate(_))
            }
        }
    }
}

/// An event of a group member, from [`GroupConsumer::subscribe`]. Each variant contains a partition number.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum GroupEvent {
    /// The partition was assigned to this member.
    #[doc(alias = "Assigned")]
    Gained(u32),
    /// The partition was revoked, or the member's session ended. The member has stopped reading it.
    #[doc(alias = "Revoked")]
    Lost(u32),
    /// The log did not continue at the position, so the member
    /// [skipped to a valid one](crate::Consumer::skip_to_valid).
    #[doc(alias = "Skipped")]
    WentOn(u32, Discontinuity),
}

/// A member of a consumer group, which shares the partitions of a topic with the other members.
///
/// Each partition has one owner at a time. When a member joins, leaves or crashes, the group rebalances incrementally:
/// only the partitions that move are paused. Slow processing does not evict a member. The group stores its members and
/// positions in the key-value store, so a cluster with your own state machine needs [`WithMap`](crate::kv::WithMap).
///
/// # Commits
///
/// Delivery is at least once by default. Calling [`next`](Self::next) marks the records of the previous call as
/// processed. The member commits processed records periodically, and before a partition is revoked. The guide describes
/// how to get [at-most-once and exactly-once processing](crate::guide::partitions#delivery-guarantees).
///
/// To stop, call [`finish`](Self::finish) and then [`close`](Self::close). A member that is dropped leaves without a
/// final commit, so the next owners receive its uncommitted records again.
///
/// # Examples
///
/// ```
/// use std::sync::Arc;
///
/// use rivven_cluster::client::{GroupFailure, GroupSettings};
/// use rivven_cluster::{GroupConsumer, PartitionManager};
///
/// async fn bill_orders(partitions: Arc<PartitionManager>) -> Result<(), GroupFailure> {
///     let mut member =
///         GroupConsumer::join(partitions, "billing", "orders", GroupSettings::default())
///             .await?;
///     loop {
///         match member.next().await {
///             Ok(batch) => batch
///                 .records
///                 .iter()
///                 .for_each(|read| println!("{:?}", read.record.value)),
///             Err(failure) if failure.is_temporary() => eprintln!("{failure}"),
///             Err(failure) => return Err(failure),
///         }
///     }
/// }
/// ```
#[doc(alias = "ConsumerGroup")]
pub struct GroupConsumer {
    shared: Arc<Shared>,
    task: AbortHandle,
    /// Whether the last call for records has returned some.
    has_records: bool,
}

/// State that the application and the task share.
struct Shared {
    positions: GroupPositions,
    settings: GroupSettings,
    state: Mutex<State>,
    wakes_task: Notify,
    wakes_program: Notify,
    news: broadcast::Sender<GroupEvent>,
}

#[derive(Default)]
struct State {
    /// `None` between two sessions.
    member: Option<(Group, Lease)>,
    /// Last failure that the application has not seen.
    failure: Option<GroupFailure>,
    /// Result of the last commit, or the reason why the session ended before it.
    committed: Option<Result<Transacted, GroupFailure>>,
    is_closing: bool,
    /// Result of leaving the group.
    closed: Option<Result<(), GroupFailure>>,
}

impl State {
    /// Returns the member's protocol state, unless the lease may have expired.
    fn group(&mut self) -> Option<&mut Group> {
        self.member.as_mut().filter(|(_, lease)| lease.remaining().is_some()).map(|(group, _)| group)
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn pass(&self, state: &mut State, input: GroupInput) {
        if let Some((group, _)) = &mut state.member {
            group.handle(self.positions.partitions.client().now(), input);
        }
        self.wakes_task.notify_one();
    }

    fn report(&self, failure: GroupFailure) {
        self.state().failure = Some(failure);
        self.wakes_program.notify_one();
    }

    async fn wait_for<T>(&self, mut find: impl FnMut(&mut State) -> Option<T>) -> T {
        loop {
            let found = find(&mut self.state());
            match found {
                Some(found) => return found,
                None => self.wakes_program.notified().await,
            }
        }
    }
}

impl GroupConsumer {
    /// Joins a group for a topic, and creates the group if it does not exist.
    ///
    /// The member acquires its partitions in the background, after this has returned.
    ///
    /// # Errors
    ///
    /// Fails if the topic does not exist, or if the cluster cannot be reached or has no key-value store.
    pub async fn join(
        partitions: Arc<PartitionManager>,
        group: &str,
        topic: impl Into<String>,
        settings: GroupSettings,
    ) -> Result<GroupConsumer, GroupFailure> {
        let positions = GroupPositions::new(partitions, group, topic);
        positions.partitions.partitions(&positions.topic)?;
        positions.map().must_have_map().await?;
        if settings.begins_at_end {
            positions.begin_at_end().await?;
        }
        let (state, wakes_task, wakes_program) = Default::default();
        let news = broadcast::Sender::new(NEWS_MAX);
        let shared = Arc::new(Shared { positions, settings, state, wakes_task, wakes_program, news });
        let task = tokio::spawn(member::run(Arc::clone(&shared))).abort_handle();
        Ok(GroupConsumer { shared, task, has_records: false })
    }

    /// Marks the records of the previous call as processed, and waits for the next records.
    ///
    /// Each call returns consecutive records of one partition. This method is cancel safe.
    ///
    /// # Errors
    ///
    /// Returns a [`GroupFailure`] without skipping any record. If it [is temporary](GroupFailure::is_temporary), call
    /// this again.
    pub async fn next(&mut self) -> Result<GroupRecords, GroupFailure> {
        loop {
            if let Some(records) = self.receive(false).await? {
                return Ok(records);
            }
        }
    }

    /// Like [`GroupConsumer::next`], but returns `None` when the member has reached the end of all of its partitions.
    ///
    /// # Errors
    ///
    /// Fails like [`GroupConsumer::next`].
    pub async fn next_before_end(&mut self) -> Result<Option<GroupRecords>, GroupFailure> {
        self.receive(true).await
    }

    async fn receive(&mut self, stops_at_end: bool) -> Result<Option<GroupRecords>, GroupFailure> {
        self.finish();
        let next = self.shared.wait_for(|state| {
            if let Some(failure) = state.failure.take() {
                return Some(Err(failure));
            }
            let group = state.group()?;
            let records = group.take();
            (records.is_some() || (stops_at_end && group.is_at_end())).then_some(Ok(records))
        });
        let records = next.await?;
        self.has_records = records.is_some();
        self.shared.wakes_task.notify_one();
        Ok(records)
    }

    /// Marks the last returned records as processed, without fetching more.
    pub fn finish(&mut self) {
        self.has_records = false;
        self.shared.pass(&mut self.shared.state(), GroupInput::Finished);
    }

    /// Commits the position after all records returned so far, including those of the last call.
    ///
    /// # Errors
    ///
    /// Fails like [`GroupConsumer::commit_with`].
    pub async fn commit(&mut self) -> Result<(), GroupFailure> {
        self.commit_with(Transaction::new()).await.map(drop)
    }

    /// Commits like [`GroupConsumer::commit`], and applies `changes` to the key-value store in the same transaction.
    ///
    /// If the conditions of `changes` are not [met](Transacted::is_met), neither the changes nor the position are
    /// committed. Retry before you call [`next`](Self::next), which would mark the records as processed.
    ///
    /// `changes` can have at most 127 conditions and 127 operations, and no `otherwise` branch. You cannot commit only
    /// a part of the records, so the number of operations must not grow with the number of records.
    ///
    /// # Errors
    ///
    /// Returns [`GroupFailure::Unfit`] if `changes` exceeds these limits. After any other error, continue with `next`:
    /// records that were not committed are delivered again.
    pub async fn commit_with(&mut self, changes: Transaction) -> Result<Transacted, GroupFailure> {
        if !changes.otherwise.is_empty() || changes.then.len().max(changes.conditions.len()) >= OPERATIONS_MAX
        {
            return Err(GroupFailure::Unfit);
        }
        let (shared, has_records) = (&self.shared, self.has_records);
        let namespace = &shared.positions.partitions.client().namespace;
        let mut changes = Some(namespace.transaction(changes));
        // A commit whose call was cancelled may still be in progress.
        let begun = shared.wait_for(|state| match &state.member {
            Some((group, _)) if group.is_committing() => None,
            Some((group, _)) if group.has_work() == has_records => {
                state.committed = None;
                shared.pass(state, GroupInput::Commit(changes.take()?));
                Some(Ok(()))
            }
            Some(_) | None => Some(Err(GroupFailure::Lost)),
        });
        begun.await?;
        Ok(namespace.transacted(shared.wait_for(|state| state.committed.take()).await?))
    }

    /// Returns the numbers of the partitions that this member owns.
    #[must_use]
    pub fn partitions(&self) -> Vec<u32> {
        self.shared.state().group().map(|group| group.partitions().collect()).unwrap_or_default()
    }

    /// Subscribes to this member's future events, such as assigned and revoked partitions.
    ///
    /// The channel buffers 1,024 events. A slower subscriber gets `RecvError::Lagged` and misses the oldest.
    #[must_use]
    pub fn subscribe(&self) -> broadcast::Receiver<GroupEvent> {
        self.shared.news.subscribe()
    }

    /// Commits the processed records and leaves the group, so that the other members take over immediately.
    ///
    /// The records of the last call of `next` count as processed only if you call [`finish`](Self::finish) first.
    ///
    /// # Errors
    ///
    /// Fails if the commit fails. The next owners then receive the uncommitted records again.
    pub async fn close(self) -> Result<(), GroupFailure> {
        {
            let mut state = self.shared.state();
            if state.member.is_none() {
                return Ok(());
            }
            state.is_closing = true;
            self.shared.pass(&mut state, GroupInput::Leave);
        }
        self.shared.wait_for(|state| state.closed.take()).await
    }
}

impl Drop for GroupConsumer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl From<PartitionError> for GroupFailure {
    fn from(error: PartitionError) -> GroupFailure {
        GroupFailure::Topic(error.into())
    }
}
