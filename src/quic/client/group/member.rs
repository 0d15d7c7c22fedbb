//! The task of a group member: opens a lease, drives its [`Group`], and rejoins when the lease is lost.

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

/// Delay after a failure, and between two checks of the number of partitions.
const RETRY_DELAY: Duration = Duration::from_millis(500);

pub(super) async fn run(shared: Arc<Shared>) {
    let client = shared.positions.manager.client();
    loop {
        let result =
            client.unless_closed(run_session(&shared)).await.unwrap_or_else(|closed| Err(closed.into()));
        {
            let mut state = shared.state();
            if let Some(member) = state.member.take() {
                state.has_lost_progress |= member.group.has_uncommitted();
            }
            // A member that was evicted because its application hangs keeps reporting its lag.
            if !is_evicted(&shared, &state) || state.is_closing {
                state.lags.clear();
            }
            // A commit that still waits for its result fails with the session.
            if state.commit_result.is_none() {
                let failure = result.clone().err().unwrap_or(GroupFailure::Lost);
                state.commit_result = Some(Err(failure));
            }
            shared.application_wakeup.notify_one();
            if state.is_closing || client.has_reached(Stage::Draining) {
                state.close_result = Some(result);
                return shared.events.close();
            }
        }
        tokio::select! {
            biased;
            () = client.reached(Stage::Draining) => {}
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

/// Returns whether the application has not called for records for too long.
fn is_evicted(shared: &Shared, state: &State) -> bool {
    shared.eviction_deadline(state).is_some_and(|deadline| deadline <= shared.now())
}

/// Takes part in the group for one session.
async fn run_session(shared: &Arc<Shared>) -> Result<(), GroupFailure> {
    let lease = shared.positions.unprefixed_client().lease(shared.options.settings.lifetime).await;
    let lease = lease.inspect_err(|error| shared.report_failure(error.clone().into()))?;
    shared.state().lags.clear();
    let manager = &shared.positions.manager;
    let topic = &shared.positions.topic;
    // If the topic is unknown, `drive` reports that.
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

/// The membership in the group under one lease.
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

fn warn_of_idle_application(topic: &str) {
    tracing::warn!("leaving the group of topic {topic}: the application has stopped calling for records");
}

impl SessionDriver<'_> {
    /// Joins the group, and feeds its state machine with inputs and timeouts until the session ends.
    async fn drive(&mut self) -> Result<(), GroupFailure> {
        let shared = self.shared;
        let positions = &shared.positions;
        let client = shared.positions.unprefixed_client();
        let read_partition_count = || positions.manager.partitions(&positions.topic);
        let mut partition_count = read_partition_count()?;
        let mut next_input = None;
        let mut is_leaving = false;
        let keys = positions.keys.clone();
        let session_id = self.lease.session().id();
        let group =
            Group::join(keys, session_id, shared.options.settings.clone(), partition_count, client.now());
        shared.state().member = Some(Member { group, lease: self.lease.clone() });
        // Set when a shutdown begins, which then waits until the member has left.
        let mut release_guard = None;
        loop {
            let wake_at = {
                let state = &mut *shared.state();
                let eviction_deadline = if is_leaving { None } else { shared.eviction_deadline(state) };
                let Member { group, .. } = state.member.as_mut().expect("only this task removes it");
                if eviction_deadline.is_some_and(|deadline| deadline <= client.now()) {
                    warn_of_idle_application(&positions.topic);
                    is_leaving = true;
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
                while let Some(output) = group.poll() {
                    if let GroupOutput::Committed(transacted) = output {
                        state.commit_result = Some(Ok(transacted));
                    } else if let GroupOutput::Ended(result) = output {
                        return result.map_err(session_failure);
                    } else {
                        if let GroupOutput::Stop(partition_number) = output {
                            state.lags.remove(partition_number);
                        }
                        self.execute_output(output);
                    }
                }
                let next_check_at = client.now() + RETRY_DELAY;
                let deadlines = [group.deadline(), eviction_deadline].into_iter().flatten();
                deadlines.fold(next_check_at, Ord::min)
            };
            shared.application_wakeup.notify_one();
            tokio::select! {
                biased;
                Some(joined) = self.tasks.join_next() => {
                    // An aborted reader has no result.
                    if let Ok(result) = joined {
                        next_input = Some(result?);
                    }
                }
                () = client.reached(Stage::Draining), if release_guard.is_none() => {
                    release_guard = Some(client.begin_release());
                    next_input = Some(GroupInput::Leave);
                }
                () = self.lease.expired() => {
                    return Err(ClientError::Unknown("the lease of the member was lost".to_owned()).into());
                }
                () = shared.task_wakeup.notified() => {}
                () = sleep_until(client.wake_at(wake_at)) => {}
            }
        }
    }

    fn execute_output(&mut self, output: GroupOutput) {
        let shared = self.shared;
        let session = self.lease.session().clone_for_release();
        match output {
            GroupOutput::Scan(scan) => {
                self.tasks
                    .spawn(boxed(async move { session.client().scan(scan).await.map(GroupInput::Scanned) }));
            }
            GroupOutput::Transact(transaction) => {
                self.tasks.spawn(boxed(async move {
                    session.transact_prefixed(&transaction).await.map(GroupInput::Transacted)
                }));
            }
            GroupOutput::Watch(range, after_index) => {
                self.tasks.spawn(boxed(async move {
                    Ok(poll_group_keys(session.client(), WatchPosition::new(range, after_index)).await)
                }));
            }
            GroupOutput::Start { number: partition_number, token: fencing_token, position } => {
                let resume = Arc::default();
                let memory_share = self.memory_share.clone();
                let reader = PartitionReader {
                    shared: Arc::clone(shared),
                    partition_number,
                    fencing_token,
                    memory_share,
                };
                let task = self.tasks.spawn(boxed(reader.run(position, Arc::clone(&resume))));
                self.readers.insert(partition_number, ReaderHandle { task, resume });
                shared.events.send(GroupEvent::Gained(partition_number));
            }
            GroupOutput::Continue(partition_number) => {
                if let Some(reader) = self.readers.get(&partition_number) {
                    reader.resume.notify_one();
                }
            }
            GroupOutput::Stop(partition_number) => {
                if let Some(reader) = self.readers.remove(&partition_number) {
                    reader.task.abort();
                }
                shared.events.send(GroupEvent::Lost(partition_number));
            }
            GroupOutput::Committed(_) | GroupOutput::Ended(_) => unreachable!("`drive` handles these"),
        }
    }
}

/// Returns the failure for a group that has ended with an error. `LeaseLost` means that the member was removed.
fn session_failure(error: ClientError) -> GroupFailure {
    if error == ClientError::LeaseLost { GroupFailure::Lost } else { error.into() }
}

/// Sends one long poll for changes of the group's keys. After a failure, it waits and reports `None`.
async fn poll_group_keys(client: &Client, mut position: WatchPosition) -> GroupInput {
    let changes = client.poll_changes(&mut position).await.ok();
    if changes.is_none() {
        sleep(RETRY_DELAY).await;
    }
    GroupInput::Watched(changes)
}
