//! The task of a group member: opens a lease, drives its [`Group`], and rejoins when the lease is lost.
//!
//! A lease keeps a session of the key-value store alive. So a *session* here is the membership under one lease.

use core::ops::ControlFlow;
use core::time::Duration;
use std::sync::Arc;

use tokio::sync::Notify;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, sleep_until};

use super::event::GroupEvent;
use super::failure::GroupFailure;
use super::reader::PartitionReader;
use super::shared::{Member, Shared, State};
use crate::base::machine::Machine as _;
use crate::base::sorted_map::SortedMap;
use crate::client::{ClientError, Group, GroupInput, GroupOutput, WatchPosition};
use crate::quic::client::Client;
use crate::quic::client::budget::MemoryShare;
use crate::quic::client::lease::Lease;
use crate::quic::client::lifecycle::Stage;
use crate::quic::task::boxed;

/// Delay before the member rejoins, or repeats a watch that has failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Longest time between two checks of the topic's number of partitions.
const PARTITION_COUNT_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Runs one session after another, until the application closes the member or the client shuts down.
pub(super) async fn run(shared: Arc<Shared>) {
    let client = shared.client();
    loop {
        let session_result = match client.unless_closed(run_session(&shared)).await {
            Ok(session_result) => session_result,
            Err(closed_error) => Err(closed_error.into()),
        };
        {
            let mut state = shared.state();
            if let Some(member) = state.member.take() {
                state.has_lost_progress |= member.group.has_uncommitted();
            }
            // A member that was evicted because its application hangs keeps reporting its lag.
            let keeps_lag = is_evicted(&shared, &state) && !state.is_closing;
            if !keeps_lag {
                state.lag_tracker.clear();
            }
            // A commit that still waits for its result fails with the session.
            if state.commit_result.is_none() {
                let failure = match &session_result {
                    // The member has left without an error, and so has lost its partitions.
                    Ok(()) => GroupFailure::Lost,
                    Err(failure) => failure.clone(),
                };
                state.commit_result = Some(Err(failure));
            }
            shared.application_wakeup.notify_one();
            if state.is_closing || client.has_reached(Stage::Draining) {
                state.close_result = Some(session_result);
                shared.events.close();
                return;
            }
        }
        tokio::select! {
            biased;
            () = client.wait_for_stage(Stage::Draining) => {}
            () = wait_to_rejoin(&shared) => {}
        }
    }
}

async fn wait_to_rejoin(shared: &Shared) {
    sleep(RETRY_DELAY).await;
    while is_evicted(shared, &shared.state()) {
        shared.task_wakeup.notified().await;
    }
}

/// Returns whether the application has exceeded `poll_interval_max`, so that the member must stay out of the group.
fn is_evicted(shared: &Shared, state: &State) -> bool {
    shared.eviction_deadline(state).is_some_and(|deadline| deadline <= shared.now())
}

/// Takes part in the group for one session.
async fn run_session(shared: &Arc<Shared>) -> Result<(), GroupFailure> {
    let lease_lifetime = shared.options.settings.lifetime;
    let lease_result = shared.group_positions.unprefixed_client().lease(lease_lifetime).await;
    let lease = lease_result.inspect_err(|error| shared.report_failure(error.clone().into()))?;
    shared.state().lag_tracker.clear();
    let manager = &shared.group_positions.manager;
    let topic = &shared.group_positions.topic;
    // If the topic is unknown, any count will do, because `drive` fails at once.
    let partition_count = manager.partitions(topic).unwrap_or(1);
    let memory_share = manager.memory_share(partition_count);
    let mut driver =
        SessionDriver { shared, lease, memory_share, tasks: JoinSet::new(), readers: SortedMap::new() };
    let result = driver.drive().await;
    for partition_number in driver.readers.keys() {
        shared.events.send(GroupEvent::Lost(*partition_number));
    }
    if let Err(failure) = &result
        && !failure.is_temporary()
    {
        shared.report_failure(failure.clone());
    }
    result
}

/// Drives the [`Group`] of one session, and executes its outputs.
struct SessionDriver<'a> {
    shared: &'a Arc<Shared>,
    lease: Lease,
    memory_share: MemoryShare,
    /// Requests to the key-value store, and the readers, which end only when they are aborted.
    tasks: JoinSet<Result<GroupInput, ClientError>>,
    /// The readers of the partitions that the member owns, by partition number.
    readers: SortedMap<u32, ReaderHandle>,
}

struct ReaderHandle {
    task: AbortHandle,
    /// Lets the reader continue after a batch.
    resume: Arc<Notify>,
}

impl SessionDriver<'_> {
    /// Joins the group, and feeds its state machine with inputs and timeouts until the session ends.
    async fn drive(&mut self) -> Result<(), GroupFailure> {
        let shared = self.shared;
        let group_positions = &shared.group_positions;
        let client = group_positions.unprefixed_client();
        let read_partition_count = || group_positions.manager.partitions(&group_positions.topic);
        let mut partition_count = read_partition_count()?;
        let mut next_input = None;
        let mut is_being_evicted = false;
        let keys = group_positions.keys.clone();
        let session_id = self.lease.session().id();
        let group =
            Group::join(keys, session_id, shared.options.settings.clone(), partition_count, client.now());
        shared.state().member = Some(Member { group, lease: self.lease.clone() });
        // Set when a shutdown begins, which then waits until the member has left.
        let mut shutdown_guard = None;
        loop {
            let wake_at = {
                let state = &mut *shared.state();
                let eviction_deadline = if is_being_evicted { None } else { shared.eviction_deadline(state) };
                let group = joined_group(state);
                if eviction_deadline.is_some_and(|deadline| deadline <= client.now()) {
                    warn_of_idle_application(&group_positions.topic);
                    is_being_evicted = true;
                    group.handle(client.now(), GroupInput::Leave);
                }
                match next_input.take() {
                    Some(input) => group.handle(client.now(), input),
                    None => group.handle_timeout(client.now()),
                }
                let new_partition_count = read_partition_count()?;
                if new_partition_count != partition_count {
                    partition_count = new_partition_count;
                    group.handle(client.now(), GroupInput::Partitions(new_partition_count));
                }
                while let Some(output) = joined_group(state).poll() {
                    if let ControlFlow::Break(session_result) = self.execute_output(output, state) {
                        return session_result;
                    }
                }
                let mut earliest = client.now() + PARTITION_COUNT_CHECK_INTERVAL;
                for deadline in [joined_group(state).deadline(), eviction_deadline].into_iter().flatten() {
                    earliest = earliest.min(deadline);
                }
                earliest
            };
            shared.application_wakeup.notify_one();
            tokio::select! {
                biased;
                Some(join_result) = self.tasks.join_next() => {
                    // An aborted reader has no result.
                    if let Ok(request_result) = join_result {
                        next_input = Some(request_result?);
                    }
                }
                () = client.wait_for_stage(Stage::Draining), if shutdown_guard.is_none() => {
                    shutdown_guard = Some(client.begin_release());
                    next_input = Some(GroupInput::Leave);
                }
                () = self.lease.lost_ignoring_shutdown() => {
                    return Err(ClientError::Unknown("the lease of the member was lost".to_owned()).into());
                }
                () = shared.task_wakeup.notified() => {}
                () = sleep_until(client.to_tokio_instant(wake_at)) => {}
            }
        }
    }

    /// Executes an output of the group. Breaks with the result of the session if the group has ended.
    fn execute_output(
        &mut self,
        output: GroupOutput,
        state: &mut State,
    ) -> ControlFlow<Result<(), GroupFailure>> {
        let shared = self.shared;
        // The requests of this clone are still sent during a shutdown, so that the member can commit and leave. The group's keys
        // have the client's prefix already.
        let session = self.lease.session().clone_for_release();
        match output {
            GroupOutput::Scan(scan) => {
                self.tasks
                    .spawn(boxed(async move { session.client().scan(scan).await.map(GroupInput::Scanned) }));
            }
            GroupOutput::Transact(transaction) => {
                self.tasks.spawn(boxed(async move {
                    session.transact_with_full_keys(&transaction).await.map(GroupInput::Transacted)
                }));
            }
            GroupOutput::Watch(key_range, after_index) => {
                let watch_position = WatchPosition::new(key_range, after_index);
                self.tasks
                    .spawn(boxed(async move { Ok(poll_group_keys(session.client(), watch_position).await) }));
            }
            GroupOutput::Start {
                number: partition_number,
                token: fencing_token,
                position: start_position,
            } => {
                let resume = Arc::default();
                let memory_share = self.memory_share.clone();
                let reader = PartitionReader {
                    shared: Arc::clone(shared),
                    partition_number,
                    fencing_token,
                    memory_share,
                };
                let task = self.tasks.spawn(boxed(reader.run(start_position, Arc::clone(&resume))));
                self.readers.insert(partition_number, ReaderHandle { task, resume });
                shared.events.send(GroupEvent::Gained(partition_number));
            }
            GroupOutput::Continue(partition_number) => {
                if let Some(reader) = self.readers.get(&partition_number) {
                    reader.resume.notify_one();
                }
            }
            GroupOutput::Stop(partition_number) => {
                state.lag_tracker.remove(partition_number);
                if let Some(reader) = self.readers.remove(&partition_number) {
                    reader.task.abort();
                }
                shared.events.send(GroupEvent::Lost(partition_number));
            }
            GroupOutput::Committed(outcome) => state.commit_result = Some(Ok(outcome)),
            GroupOutput::Ended(result) => return ControlFlow::Break(result.map_err(session_failure)),
        }
        ControlFlow::Continue(())
    }
}

/// Returns the group of the current session, even if its lease may have expired.
fn joined_group(state: &mut State) -> &mut Group {
    &mut state.member.as_mut().expect("only this task removes it").group
}

fn warn_of_idle_application(topic: &str) {
    tracing::warn!("leaving the group of topic {topic}: the application has stopped calling for records");
}

/// Returns the failure for a group that has ended with an error. `LeaseLost` means that the member was removed.
fn session_failure(error: ClientError) -> GroupFailure {
    if error == ClientError::LeaseLost { GroupFailure::Lost } else { error.into() }
}

/// Sends one long poll for changes of the group's keys. After a failure, this waits and returns `Watched(None)`.
async fn poll_group_keys(client: &Client, mut position: WatchPosition) -> GroupInput {
    let changes = client.poll_changes(&mut position).await.ok();
    if changes.is_none() {
        sleep(RETRY_DELAY).await;
    }
    GroupInput::Watched(changes)
}
