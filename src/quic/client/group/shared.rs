//! The state of a group member that the application shares with the member's background task.
//!
//! A *session* is the membership under one lease. When the lease is lost, the task rejoins the group in a new session.

use core::task::Poll;
use std::sync::{Mutex, MutexGuard};

use tokio::sync::Notify;

use super::event::GroupEvent;
use super::failure::GroupFailure;
use super::lag::LagTracker;
use super::options::GroupOptions;
use crate::application::kv::Transacted;
use crate::base::machine::Machine as _;
use crate::base::primitives::lock;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::client::{Group, GroupInput, RecordPosition};
use crate::quic::client::Client;
use crate::quic::client::events::Events;
use crate::quic::client::group_positions::GroupPositions;
use crate::quic::client::lease::Lease;
use crate::quic::client::lifecycle::Stage;

/// What the application's handle and the background task of a group member both use.
pub(super) struct Shared {
    /// Access to the group's committed positions, and to the topic and the partition manager.
    pub(super) group_positions: GroupPositions,
    pub(super) options: GroupOptions,
    pub(super) state: Mutex<State>,
    /// Wakes the background task after the application has changed `state`.
    pub(super) task_wakeup: Notify,
    /// Wakes the application in [`wait_for`](Self::wait_for).
    pub(super) application_wakeup: Notify,
    pub(super) events: Events<GroupEvent>,
}

/// The mutable part of [`Shared`].
pub(super) struct State {
    /// `None` between two sessions.
    pub(super) member: Option<Member>,
    /// The failure to return to the application next.
    pub(super) unreported_failure: Option<GroupFailure>,
    /// Result of the transaction of the last commit, or the reason why the session ended before that result arrived.
    pub(super) commit_result: Option<Result<Transacted, GroupFailure>>,
    /// Whether the application has called `close`.
    pub(super) is_closing: bool,
    /// Result of leaving the group; `None` until the task has ended.
    pub(super) close_result: Option<Result<(), GroupFailure>>,
    /// Time at which the application's last poll for records returned; `None` during a poll.
    pub(super) last_polled_at: Option<Instant>,
    /// Whether the application has processed records that can no longer be committed. The next delivery clears it.
    pub(super) has_lost_progress: bool,
    /// Position after the last records that were delivered to the application in any session, by partition number.
    pub(super) delivered_positions: SortedMap<u32, RecordPosition>,
    /// The consumer lag of each partition.
    pub(super) lag_tracker: LagTracker,
}

/// The membership in the group during one session.
pub(super) struct Member {
    /// This member's side of the group protocol.
    pub(super) group: Group,
    pub(super) lease: Lease,
}

impl State {
    /// Returns whether the application has unfinished records of a partition that the member still owns.
    pub(super) fn has_unfinished_records(&self) -> bool {
        self.member.as_ref().is_some_and(|member| member.group.has_work())
    }

    /// Returns the member's protocol state, unless the lease may have expired.
    pub(super) fn group_if_lease_valid(&mut self) -> Option<&mut Group> {
        let member = self.member.as_mut()?;
        let is_lease_valid = member.lease.remaining().is_some();
        is_lease_valid.then_some(&mut member.group)
    }
}

impl Shared {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    pub(super) fn client(&self) -> &Client {
        self.group_positions.manager.client()
    }

    pub(super) fn now(&self) -> Instant {
        self.client().now()
    }

    /// Fails if the client has begun to shut down, which makes the member leave its group.
    pub(super) async fn fail_if_shutting_down(&self) -> Result<(), GroupFailure> {
        Ok(self.client().fail_if_shutdown_reached(Stage::Draining).await?)
    }

    /// Returns the time at which the member is evicted if the application does not poll again.
    ///
    /// Returns `None` during a poll, and if the poll interval is unlimited.
    pub(super) fn eviction_deadline(&self, state: &State) -> Option<Instant> {
        let last_polled_at = state.last_polled_at?;
        let poll_interval_max = self.options.poll_interval_max?;
        Some(last_polled_at + poll_interval_max)
    }

    /// Passes an input to the group, and wakes the task to execute the outputs. Between sessions, the input is dropped.
    pub(super) fn handle_input(&self, state: &mut State, input: GroupInput) {
        if let Some(Member { group, .. }) = &mut state.member {
            group.handle(self.now(), input);
        }
        self.task_wakeup.notify_one();
    }

    /// Stores a failure for the application. A temporary failure never replaces a permanent one.
    pub(super) fn report_failure(&self, failure: GroupFailure) {
        let mut state = self.state();
        let has_permanent_failure =
            state.unreported_failure.as_ref().is_some_and(|unreported| !unreported.is_temporary());
        let would_hide_permanent_failure = has_permanent_failure && failure.is_temporary();
        if !would_hide_permanent_failure {
            state.unreported_failure = Some(failure);
        }
        self.application_wakeup.notify_one();
    }

    /// Calls `poll_state` now and after each `application_wakeup`, until it returns `Ready`.
    pub(super) async fn wait_for<T>(&self, mut poll_state: impl FnMut(&mut State) -> Poll<T>) -> T {
        loop {
            // The separate statement releases the lock before the wait.
            let readiness = poll_state(&mut self.state());
            match readiness {
                Poll::Ready(value) => return value,
                Poll::Pending => self.application_wakeup.notified().await,
            }
        }
    }
}
