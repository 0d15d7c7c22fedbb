//! [`GroupConsumer`]: a member of a consumer group. [`Group`] has the rules, and a [task](member) carries out its outputs.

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

/// Maximum number of news that wait for a receiver. A slower one misses the oldest.
const NEWS_MAX: usize = 1024;

/// Reason why a call of a [`GroupConsumer`] failed. The consumer goes on by itself, and can be called again.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum GroupFailure {
    /// The member does not own the partition of these records any more. Nothing was changed.
    #[error("this member has lost the partition, and its next owner gets these records; nothing was changed")]
    Lost,
    /// The transaction cannot be a part of a commit. Nothing was changed.
    #[error(
        "a commit takes at most 127 conditions and 127 operations, and no `otherwise`; nothing was changed"
    )]
    Unfit,
    /// A request to the map failed. After [`ClientError::Unknown`], the records come again unless the commit was executed.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The topic does not exist, or its ends cannot be found.
    #[error(transparent)]
    Topic(#[from] ConsumeFailure),
    /// One partition cannot be read. The others go on.
    #[error("partition {number}: {failure}")]
    Partition {
        /// Number of the partition.
        number: u32,
        /// Reason why it cannot be read.
        failure: ConsumeFailure,
    },
}

impl GroupFailure {
    /// Returns whether the cause passes by itself, such as an outage.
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

/// Something that has happened to a member. Partitions are named by their numbers.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum GroupEvent {
    /// It begins to read a partition.
    Gained(u32),
    /// It reads a partition no more.
    Lost(u32),
    /// A log did not continue at the position. The member goes on with the first record that was not read yet.
    WentOn(u32, Discontinuity),
}

/// Reads its share of the partitions of a topic, and stores its positions in the cluster.
///
/// See [consumer groups](crate::guide::partitions#consumer-groups). If it is dropped, it leaves without a commit.
pub struct GroupConsumer {
    shared: Arc<Shared>,
    task: AbortHandle,
    /// Whether the last call for records has returned some.
    has_records: bool,
}

/// What the program and the task share.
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
    /// Last failure that the program has not seen.
    failure: Option<GroupFailure>,
    /// Result of the last commit, or the reason why the session ended before it.
    committed: Option<Result<Transacted, GroupFailure>>,
    is_closing: bool,
    /// Result of leaving the group.
    closed: Option<Result<(), GroupFailure>>,
}

impl State {
    /// Returns the machine, unless the lease may have ended.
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
    /// Joins a group, and creates it if it does not exist.
    ///
    /// # Errors
    ///
    /// [`GroupFailure`] if the topic does not exist, or the cluster does not answer or has no map.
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

    /// Waits for the next records. Those of the last call count as finished, and are committed soon. Cancel safe.
    ///
    /// # Errors
    ///
    /// [`GroupFailure`]; no record is skipped.
    pub async fn next(&mut self) -> Result<GroupRecords, GroupFailure> {
        loop {
            if let Some(records) = self.receive(false).await? {
                return Ok(records);
            }
        }
    }

    /// Like [`GroupConsumer::next`], but returns `None` when this member is at the end of all partitions in its share.
    ///
    /// # Errors
    ///
    /// As [`GroupConsumer::next`].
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

    /// Marks the last records as finished, without asking for more.
    pub fn finish(&mut self) {
        self.has_records = false;
        self.shared.pass(&mut self.shared.state(), GroupInput::Finished);
    }

    /// Commits all records that were returned so far, also the last ones.
    ///
    /// # Errors
    ///
    /// As [`GroupConsumer::commit_with`].
    pub async fn commit(&mut self) -> Result<(), GroupFailure> {
        self.commit_with(Transaction::new()).await.map(drop)
    }

    /// Commits like [`GroupConsumer::commit`], and changes the map in the same transaction: both happen, or neither.
    ///
    /// If the conditions are not [met](Transacted::is_met), neither has happened. Call it again before you ask for more records.
    ///
    /// # Errors
    ///
    /// [`GroupFailure`]. Except after [`GroupFailure::Unfit`], go on with the next records: what was not committed comes again.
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

    /// Returns a receiver of what happens to this member from now on.
    #[must_use]
    pub fn subscribe(&self) -> broadcast::Receiver<GroupEvent> {
        self.shared.news.subscribe()
    }

    /// Commits the [finished](GroupConsumer::finish) records and leaves, so that the others take over at once.
    ///
    /// # Errors
    ///
    /// [`GroupFailure`]; the next owners get the records that were not committed.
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
