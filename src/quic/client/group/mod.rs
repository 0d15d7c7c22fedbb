//! [`GroupConsumer`]: a member of a consumer group. [`Group`](crate::client::Group) makes the decisions, and a [task](member) drives it.
//!
//! A [`Member`] is one *session* of the consumer in the group. After it loses its lease, the task rejoins with a new session. Its
//! `group` is the sans-IO `Group`. Records are *unfinished* from when `next` returns them until they are marked as processed,
//! and `Group::has_work` says whether there are any.

mod event;
mod failure;
mod lag;
mod member;
mod options;
mod reader;
mod shared;

use core::task::Poll;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use tokio::sync::{Notify, broadcast};
use tokio::task::AbortHandle;

use self::lag::LagTracker;
use self::shared::{Member, Shared, State};
use super::events::Events;
use super::group_positions::GroupPositions;
use super::lifecycle::Stage;
use super::partition_manager::PartitionManager;
use crate::application::kv::{OPERATIONS_MAX, Transacted, Transaction};
use crate::base::id::Offset;
use crate::base::machine::Machine as _;
use crate::base::sorted_map::SortedMap;
use crate::client::{ClientError, GroupInput, GroupRecords, GroupSettings};
use crate::quic::task::spawn;

pub use self::event::GroupEvent;
pub use self::failure::GroupFailure;
pub use self::options::GroupOptions;

/// A member of a consumer group, which shares the partitions of a topic with the other members.
///
/// Each partition has one owner at a time. When a member joins, leaves or crashes, the group rebalances incrementally:
/// only the partitions that move are paused. Slow processing does not evict a member, unless you set
/// [`GroupOptions::poll_interval_max`]. The group stores its members and
/// positions in the key-value store, so a cluster with your own state machine needs [`WithMap`](crate::kv::WithMap).
///
/// # Commits
///
/// Delivery is at least once by default. Calling [`next`](Self::next) marks the records of the previous call as
/// processed. The member commits processed records periodically, and before a partition is revoked.
/// `docs/develop/consumer-groups.md#delivery-guarantees` describes how to get at-most-once and exactly-once processing.
///
/// To stop, call [`finish`](Self::finish) and then [`close`](Self::close). A member that is dropped leaves without a
/// final commit, so the next owners receive its uncommitted records again. When its client
/// [shuts down](crate::Client::shutdown), the member commits the processed records and leaves.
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
///             Ok(batch) => {
///                 for read in &batch.records {
///                     println!("{:?}", read.record.value);
///                 }
///             }
///             Err(failure) if failure.is_temporary() => eprintln!("{failure}"),
///             Err(failure) => return Err(failure),
///         }
///     }
/// }
/// ```
#[doc(alias = "ConsumerGroup")]
pub struct GroupConsumer {
    shared: Arc<Shared>,
    /// The task that takes part in the group protocol.
    task: AbortHandle,
    /// Whether the last call of `next` has returned records. Only `finish` resets it; a commit does not.
    last_call_had_records: bool,
    /// The offset after the last returned records; `None` once they are all finished, committed or requeued.
    unfinished_end_offset: Option<Offset>,
}

/// What `receive` does when the member has reached the end of all of its partitions.
#[derive(Clone, Copy, Eq, PartialEq)]
enum AtEnd {
    Wait,
    Return,
}

/// Suspends the `poll_interval_max` timer while the application waits for records. Dropping it restarts the timer.
struct PollGuard<'a> {
    shared: &'a Shared,
}

impl PollGuard<'_> {
    fn begin(shared: &Shared) -> PollGuard<'_> {
        shared.state().last_polled_at = None;
        PollGuard { shared }
    }
}

impl Drop for PollGuard<'_> {
    fn drop(&mut self) {
        self.shared.state().last_polled_at = Some(self.shared.now());
        self.shared.task_wakeup.notify_one();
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
        manager: Arc<PartitionManager>,
        group: &str,
        topic: impl Into<String>,
        settings: GroupSettings,
    ) -> Result<GroupConsumer, GroupFailure> {
        GroupConsumer::join_with(manager, group, topic, settings.into()).await
    }

    /// Like [`GroupConsumer::join`], with further options.
    ///
    /// # Errors
    ///
    /// Fails like [`GroupConsumer::join`].
    pub async fn join_with(
        manager: Arc<PartitionManager>,
        group: &str,
        topic: impl Into<String>,
        options: GroupOptions,
    ) -> Result<GroupConsumer, GroupFailure> {
        let positions = GroupPositions::new(manager, group, topic);
        // Fetches the current metadata, and fails if it lacks the topic.
        positions.manager.refresh().await?;
        positions.manager.partitions(&positions.topic)?;
        positions.unprefixed_client().require_kv_store().await?;
        if options.settings.begins_at_end {
            positions.initialize_at_end().await?;
        }
        let state = Mutex::new(State {
            member: None,
            unreported_failure: None,
            commit_result: None,
            is_closing: false,
            close_result: None,
            last_polled_at: Some(positions.manager.client().now()),
            has_lost_progress: false,
            delivered_positions: SortedMap::new(),
            lag_tracker: LagTracker::new(group, &positions.topic),
        });
        let shared = Arc::new(Shared {
            group_positions: positions,
            options,
            state,
            task_wakeup: Notify::new(),
            application_wakeup: Notify::new(),
            events: Events::new(),
        });
        let task = spawn(member::run(Arc::clone(&shared))).abort_handle();
        Ok(GroupConsumer { shared, task, last_call_had_records: false, unfinished_end_offset: None })
    }

    /// Marks the records of the previous call as processed, and waits for the next records.
    ///
    /// Each call returns consecutive records of one partition, at most [`records_max`](GroupOptions::records_max).
    /// This method is cancel safe.
    ///
    /// # Errors
    ///
    /// Returns a [`GroupFailure`] without skipping any record. If it [is temporary](GroupFailure::is_temporary), call
    /// this again.
    pub async fn next(&mut self) -> Result<GroupRecords, GroupFailure> {
        // With `AtEnd::Wait`, the first iteration returns.
        loop {
            if let Some(records) = self.receive(AtEnd::Wait).await? {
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
        self.receive(AtEnd::Return).await
    }

    /// Finishes the previous records, and waits for the next ones. Returns `None` only with [`AtEnd::Return`].
    async fn receive(&mut self, at_end: AtEnd) -> Result<Option<GroupRecords>, GroupFailure> {
        self.shared.fail_if_shutting_down().await?;
        if let Some(Member { group, .. }) = &mut self.shared.state().member {
            // After a partial finish or commit, `put_back` requeues the remaining records, so that they are delivered again.
            let had_unfinished_records = group.has_work();
            group.put_back();
            let has_requeued_rest = had_unfinished_records && !group.has_work();
            if has_requeued_rest {
                self.unfinished_end_offset = None;
            }
        }
        self.finish();
        let _poll_guard = PollGuard::begin(&self.shared);
        self.shared.task_wakeup.notify_one();
        let records = self.shared.wait_for(|state| poll_records(&self.shared, state, at_end)).await?;
        self.last_call_had_records = records.is_some();
        self.unfinished_end_offset = records.as_ref().map(|batch| batch.position.offset());
        Ok(records)
    }

    /// Marks the last returned records as processed, without fetching more.
    pub fn finish(&mut self) {
        let mut state = self.shared.state();
        self.last_call_had_records = false;
        self.detect_lost_progress(&mut state);
        self.unfinished_end_offset = None;
        self.shared.handle_input(&mut state, GroupInput::Finished);
    }

    /// Marks the last returned records before `offset` as processed.
    ///
    /// The next call of [`next`](Self::next) then returns the others again, unless you finish or commit them first.
    #[doc(alias = "store_offset")]
    pub fn finish_before(&mut self, offset: Offset) {
        let mut state = self.shared.state();
        self.detect_lost_progress(&mut state);
        if self.unfinished_end_offset.is_some_and(|end_offset| end_offset <= offset) {
            self.unfinished_end_offset = None;
        }
        if let Some(Member { group, .. }) = &mut state.member {
            group.finish_before(self.shared.now(), offset);
        }
        self.shared.task_wakeup.notify_one();
    }

    /// Sets `has_lost_progress` if the application finishes records whose partition the member has lost.
    fn detect_lost_progress(&self, state: &mut State) {
        // The group forgets the unfinished records of a partition that it loses.
        if self.unfinished_end_offset.is_some() && !state.has_unfinished_records() {
            state.has_lost_progress = true;
        }
    }

    /// Returns whether this member still reads the partition of these records.
    ///
    /// Check it between slow records. Once it is `false`, call [`finish_before`](Self::finish_before) and then
    /// [`next`](Self::next): the partition's next owner gets the rest.
    #[must_use]
    pub fn owns(&self, records: &GroupRecords) -> bool {
        let partition_number = records.position.partition().number;
        let fencing_token = records.token;
        self.shared
            .state()
            .group_if_lease_valid()
            .is_some_and(|group| group.reads(partition_number, fencing_token))
    }

    /// Returns the lag of each partition that the member has read, by partition number.
    ///
    /// The lag is the number of records below the high watermark that the member has not returned yet.
    ///
    /// The high watermarks can be a few seconds old. The metric `rivven_group_lag_records` has the sum. A member
    /// that `poll_interval_max` has evicted keeps its last lag.
    #[must_use]
    pub fn lag(&self) -> BTreeMap<u32, u64> {
        self.shared.state().lag_tracker.to_map()
    }

    /// Commits the position after all records returned so far, including those of the last call.
    ///
    /// # Errors
    ///
    /// Fails like [`GroupConsumer::commit_with`].
    pub async fn commit(&mut self) -> Result<(), GroupFailure> {
        self.commit_with(Transaction::new()).await?;
        Ok(())
    }

    /// Commits like [`GroupConsumer::commit`], and applies `changes` to the key-value store in the same transaction.
    ///
    /// If the conditions of `changes` are not [met](Transacted::is_met), neither the changes nor the position are
    /// committed. Retry before you call [`next`](Self::next), which would mark the records as processed.
    ///
    /// `changes` can have at most 127 conditions and 127 operations, and no `otherwise` branch. If you write a key for
    /// each record, lower [`records_max`](GroupOptions::records_max) or use [`commit_before`](Self::commit_before).
    ///
    /// # Errors
    ///
    /// Returns [`GroupFailure::Unfit`] if `changes` exceeds these limits. After any other error, continue with `next`:
    /// records that were not committed are delivered again.
    pub async fn commit_with(&mut self, changes: Transaction) -> Result<Transacted, GroupFailure> {
        self.commit_up_to(None, changes).await
    }

    /// Like [`GroupConsumer::commit_with`], but commits only the last returned records before `offset`.
    ///
    /// The next call of [`next`](Self::next) returns the records that are not committed again, unless you finish them first.
    ///
    /// # Errors
    ///
    /// Fails like [`GroupConsumer::commit_with`].
    pub async fn commit_before(
        &mut self,
        offset: Offset,
        changes: Transaction,
    ) -> Result<Transacted, GroupFailure> {
        self.commit_up_to(Some(offset), changes).await
    }

    /// Commits the last returned records before `commit_end_offset`, or all of them if it is `None`.
    async fn commit_up_to(
        &mut self,
        commit_end_offset: Option<Offset>,
        changes: Transaction,
    ) -> Result<Transacted, GroupFailure> {
        // The commit adds a condition and an operation of its own. `then` and `otherwise` are the two branches of operations.
        let is_too_large = changes.then.len() >= OPERATIONS_MAX || changes.conditions.len() >= OPERATIONS_MAX;
        if is_too_large || !changes.otherwise.is_empty() {
            return Err(GroupFailure::Unfit);
        }
        let shared = &self.shared;
        let last_call_had_records = self.last_call_had_records;
        shared.fail_if_shutting_down().await?;
        // The namespace adds the client's key prefix to the transaction, and removes it from the result.
        let namespace = &shared.client().namespace;
        let mut prefixed_changes = namespace.transaction(changes);
        let try_begin_commit = |state: &mut State| {
            let Some(Member { group, .. }) = &mut state.member else {
                return Poll::Ready(Err(GroupFailure::Lost));
            };
            // A commit whose call was cancelled may still be in progress.
            if group.is_committing() {
                return Poll::Pending;
            }
            // The group forgets its unfinished records when the member loses their partition, so a mismatch means such a loss.
            let group_has_unfinished_records = group.has_work();
            if group_has_unfinished_records != last_call_had_records {
                return Poll::Ready(Err(GroupFailure::Lost));
            }
            state.commit_result = None;
            let changes = core::mem::take(&mut prefixed_changes);
            match commit_end_offset {
                Some(offset) => group.commit_before(shared.now(), offset, changes),
                None => group.handle(shared.now(), GroupInput::Commit(changes)),
            }
            shared.task_wakeup.notify_one();
            Poll::Ready(Ok(()))
        };
        shared.wait_for(try_begin_commit).await?;
        let transacted = shared.wait_for(|state| take_if_set(&mut state.commit_result)).await?;
        let leaves_unfinished_records = match (commit_end_offset, self.unfinished_end_offset) {
            (Some(offset), Some(end_offset)) => offset < end_offset,
            (None, _) | (_, None) => false,
        };
        if transacted.is_met && !leaves_unfinished_records {
            self.unfinished_end_offset = None;
        }
        let unprefixed_result = namespace.transacted(transacted);
        Ok(unprefixed_result)
    }

    /// Returns the numbers of the partitions that this member owns.
    #[must_use]
    pub fn partitions(&self) -> Vec<u32> {
        self.shared
            .state()
            .group_if_lease_valid()
            .map(|group| group.partitions().collect())
            .unwrap_or_default()
    }

    /// Subscribes to this member's future events, such as assigned and revoked partitions.
    ///
    /// The channel buffers 1,024 events. A slower subscriber gets `RecvError::Lagged` and misses the oldest.
    #[must_use]
    pub fn subscribe(&self) -> broadcast::Receiver<GroupEvent> {
        self.shared.events.subscribe()
    }

    /// Commits the processed records and leaves the group, so that the other members take over immediately.
    ///
    /// The records of the last call of `next` count as processed only if you call [`finish`](Self::finish) first.
    ///
    /// # Errors
    ///
    /// Fails if processed records could not be committed. The next owners then receive the uncommitted records again.
    pub async fn close(self) -> Result<(), GroupFailure> {
        let earlier_sessions_result = {
            let mut state = self.shared.state();
            let earlier_sessions_result = self.check_no_lost_progress(&state);
            // Between two sessions, there is no group to leave.
            if state.member.is_none() {
                return earlier_sessions_result;
            }
            state.is_closing = true;
            self.shared.handle_input(&mut state, GroupInput::Leave);
            earlier_sessions_result
        };
        self.shared.wait_for(|state| take_if_set(&mut state.close_result)).await?;
        earlier_sessions_result
    }

    /// Fails if an earlier session has ended with processed records that it had not committed.
    fn check_no_lost_progress(&self, state: &State) -> Result<(), GroupFailure> {
        if !state.has_lost_progress {
            return Ok(());
        }
        let is_shutting_down = self.shared.client().has_reached(Stage::Draining);
        Err(if is_shutting_down { ClientError::Closed.into() } else { GroupFailure::Lost })
    }
}

/// Takes the next records for the application, or a failure that it has to see.
///
/// The records are `None` if the member is at the end of all of its partitions, and `at_end` says to return then.
fn poll_records(
    shared: &Shared,
    state: &mut State,
    at_end: AtEnd,
) -> Poll<Result<Option<GroupRecords>, GroupFailure>> {
    let is_shutting_down = shared.client().has_reached(Stage::Draining);
    if is_shutting_down {
        return Poll::Ready(Err(ClientError::Closed.into()));
    }
    if let Some(failure) = state.unreported_failure.take() {
        return Poll::Ready(Err(failure));
    }
    let Some(group) = state.group_if_lease_valid() else { return Poll::Pending };
    let records = group.take_at_most(shared.options.records_max);
    if records.is_none() {
        let must_wait = at_end == AtEnd::Wait || !group.is_at_end();
        if must_wait {
            return Poll::Pending;
        }
    }
    // The application continues, so records whose progress was lost are delivered again, and `close` need not fail.
    state.has_lost_progress = false;
    if let Some(GroupRecords { position, .. }) = &records {
        let partition_number = position.partition().number;
        state.lag_tracker.on_delivered(partition_number, position.offset());
        state.delivered_positions.insert(partition_number, position.clone());
    }
    Poll::Ready(Ok(records))
}

/// Takes a result that the member's task sets.
fn take_if_set<T>(result: &mut Option<T>) -> Poll<T> {
    match result.take() {
        Some(value) => Poll::Ready(value),
        None => Poll::Pending,
    }
}

impl Drop for GroupConsumer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::application::kv::Operation;
    use crate::quic::client::tests::script::Cluster;

    /// Returns a member that never gets a session.
    async fn member() -> GroupConsumer {
        GroupConsumer::join(Cluster::at_level(6).manager().await, "g", "t", GroupSettings::default())
            .await
            .unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn temporary_failure_does_not_hide_a_permanent_one() {
        let mut member = member().await;
        member.shared.report_failure(ClientError::NoMap.into());
        member.shared.report_failure(GroupFailure::Lost);
        assert_eq!(member.next().await.err(), Some(ClientError::NoMap.into()));
    }

    #[tokio::test(start_paused = true)]
    async fn commit_needs_room_for_its_own_operations() {
        let deletions = |count| {
            vec![Operation::delete("key"); count].into_iter().fold(Transaction::new(), Transaction::then)
        };
        for (changes, expected) in [
            (deletions(OPERATIONS_MAX - 1), GroupFailure::Lost),
            (deletions(OPERATIONS_MAX), GroupFailure::Unfit),
            (Transaction::new().otherwise(Operation::delete("key")), GroupFailure::Unfit),
        ] {
            assert_eq!(member().await.commit_with(changes).await, Err(expected));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn close_reports_records_that_an_earlier_session_did_not_commit() {
        assert_eq!(member().await.close().await, Ok(()));
        for (is_closed, expected) in [(false, GroupFailure::Lost), (true, ClientError::Closed.into())] {
            let member = member().await;
            member.shared.state().has_lost_progress = true;
            if is_closed {
                member.shared.group_positions.manager.client().close();
            }
            assert_eq!(member.close().await, Err(expected));
        }
    }
}
