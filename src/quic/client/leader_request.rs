//! Sends a request to the leader of a partition, and retries until it is answered or times out.
//!
//! [`PartitionCall`] decides when to retry. An attempt has no timeout of its own: it ends when it is answered, when its connection
//! is lost, or when the leader changes.
//!
//! The client's metadata may be stale. So a request refreshes it before it reports an unknown topic or partition. If the topic
//! was recreated, the request goes to the new topic, unless it was meant for the old one or may have changed it.
//!
//! A partition that refuses requests must cost next to nothing. So the backoff between attempts doubles, until the metadata shows a
//! change. A batch is not sent while the metadata shows too few in-sync replicas. After a refusal, a *probe* first asks whether the
//! leader would accept the batch: it is a dry run without the records.

use core::time::Duration;
use std::sync::Arc;

use tokio::time::{Instant, sleep_until, timeout_at};

use super::connections::CLOSED_REASON;
use super::exchanges::PendingOutcome;
use super::lifecycle::Stage;
use super::partition_manager::NO_METADATA_REASON;
use crate::base::backoff::Backoff;
use crate::base::id::{ClusterId, LeaderEpoch, PartitionId};
use crate::base::primitives::{saturating_u32, to_usize};
use crate::base::time;
use crate::client::{
    ClientError, Failure, Outcome as AttemptOutcome, PartitionCall, PartitionError, Payload, Unanswered,
};
use crate::node::Reply;
use crate::partition::replica::io::{Acks, Stamp};
use crate::partition::replicas::exchange::{Addressed, Question};
use crate::partition::replicas::io::{Answer, PartitionRequestError};
use crate::quic::{PartitionManager, Route, RouteBy};

/// Delay before the next attempt.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(30), Duration::from_secs(1));
/// Size in bytes up to which a refused batch is sent again without a probe.
const UNPROBED_BATCH_BYTES_MAX: usize = 1024;
/// Interval at which an attempt checks that its node is still the leader.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Reason for the failure of an attempt whose node no longer leads.
const LEADER_CHANGED_REASON: &str = "no answer before the leader changed";

/// The partition to which a request goes. It names the topic, so it also matches a recreated one.
pub(super) struct TargetPartition {
    pub(super) manager: Arc<PartitionManager>,
    pub(super) topic: String,
    /// Number of the partition within its topic.
    pub(super) number: u32,
}

impl TargetPartition {
    pub(super) fn route(&self) -> Result<Route, PartitionError> {
        self.manager.route(&self.topic, RouteBy::Partition(self.number))
    }

    /// Returns the error for a write with `acks=all`, if the metadata shows too few in-sync replicas.
    fn isr_shortage_error(&self) -> Option<PartitionRequestError> {
        self.manager.with_metadata(|metadata| {
            let (_, topic) = metadata.topic_named(&self.topic)?;
            let partition = topic.partitions.get(to_usize(self.number))?;
            let in_sync = partition.in_sync.len();
            let min_in_sync = partition.min_in_sync(topic.spec.min_in_sync);
            if in_sync >= min_in_sync {
                return None;
            }
            Some(PartitionRequestError::NotEnoughReplicas { in_sync, min_in_sync })
        })
    }

    fn metadata_view(&self) -> PartitionView {
        PartitionView { route: self.route().ok(), is_below_min_isr: self.isr_shortage_error().is_some() }
    }
}

/// What the metadata shows of a partition.
#[derive(Default, PartialEq)]
struct PartitionView {
    /// `None` without a leader.
    route: Option<Route>,
    /// Whether too few replicas are in sync.
    is_below_min_isr: bool,
}

/// The partition ID and the leader epoch that a request requires. A field that is `None` accepts any value.
#[derive(Clone, Copy)]
pub(super) struct ExpectedLog {
    /// The request fails with [`PartitionError::TopicReplaced`] if the target has another ID.
    pub(super) partition: Option<PartitionId>,
    /// The request fails with [`PartitionRequestError::EpochFenced`] if the target has another leader epoch.
    pub(super) epoch: Option<LeaderEpoch>,
}

impl ExpectedLog {
    /// The current log of the topic, under any leader.
    pub(super) const ANY: ExpectedLog = ExpectedLog { partition: None, epoch: None };

    /// Returns the log of the partition with this ID, under any leader. Without an ID, any log will do.
    pub(super) fn of_partition(partition: Option<PartitionId>) -> ExpectedLog {
        ExpectedLog { partition, epoch: None }
    }
}

/// The final result of a request, after all of its attempts.
pub(super) struct RequestOutcome {
    /// The route of the last attempt; `None` if none was sent.
    pub(super) route: Option<Route>,
    /// The cluster that has answered, if it has an ID.
    pub(super) cluster_id: Option<ClusterId>,
    pub(super) result: Result<Answer, Unanswered>,
}

/// A request in progress.
pub(super) struct LeaderRequest {
    /// What the leader is asked to do, such as to read, append or delete records.
    question: Question,
    /// The records, if the request appends a batch.
    payload: Option<Payload>,
    expected_log: ExpectedLog,
    /// Tracks the deadline and the failures, and decides whether to retry.
    retry_tracker: PartitionCall,
    /// The route of the last attempt; `None` until one is sent.
    last_route: Option<Route>,
    state: State,
    /// Time at which the attempt next checks that its node still leads. Cancelling `wait_for_event` does not postpone it.
    next_leader_check_at: Instant,
    /// Length of the last backoff; zero until an attempt has failed.
    last_backoff: Duration,
    /// Whether the leader has refused the batch, and no probe has succeeded since.
    is_batch_refused: bool,
    /// Start time of the request. An unknown topic or partition is reported only from metadata that was fetched after this time.
    /// `None` once that refresh has started, so that a request refreshes at most once.
    refresh_needed_since: Option<Instant>,
}

enum State {
    /// Waits for the answer to an attempt.
    Attempting(PendingOutcome),
    /// Waits for the answer to a probe.
    Probing(PendingOutcome),
    /// Waits until the time `until`, or until the metadata differs from `metadata_view`.
    BackingOff { until: Instant, metadata_view: PartitionView },
    /// Waits for metadata that was fetched after `since`, because the local copy lacks the partition.
    Refreshing { since: Instant },
    /// Has its result. `cluster_id` is the one in the answer, if there is one.
    Ended { cluster_id: Option<ClusterId>, result: Result<Answer, Unanswered> },
}

/// A batch, before its first attempt.
pub(super) struct NewBatch {
    pub(super) payload: Payload,
    /// The producer ID and sequence number of the batch in flight that this one must follow in the log.
    pub(super) predecessor: Option<Stamp>,
    /// How long the batch can still be retried after an attempt with an unknown outcome.
    pub(super) retry_window: Duration,
    /// Whether the partition has refused the producer's previous batch, so that this one may start with a probe.
    pub(super) was_previous_batch_refused: bool,
}

impl LeaderRequest {
    /// Sends the first attempt of a request that is safe to repeat.
    pub(super) fn begin(
        target: &TargetPartition,
        expected_log: ExpectedLog,
        question: Question,
        deadline: time::Instant,
    ) -> LeaderRequest {
        let unlimited_retry_window = Duration::MAX;
        let mut request = LeaderRequest::new(expected_log, question, deadline, unlimited_retry_window);
        request.attempt(target);
        request
    }

    /// Sends the first attempt of a request that appends a batch.
    pub(super) fn begin_batch(
        target: &TargetPartition,
        question: Question,
        deadline: time::Instant,
        batch: NewBatch,
    ) -> LeaderRequest {
        let mut request = LeaderRequest::new(ExpectedLog::ANY, question, deadline, batch.retry_window);
        request.payload = Some(batch.payload);
        // A batch that follows one in flight is never delayed by a probe.
        request.is_batch_refused = batch.was_previous_batch_refused && batch.predecessor.is_none();
        request.attempt_after(target, batch.predecessor);
        request
    }

    fn new(
        expected_log: ExpectedLog,
        question: Question,
        deadline: time::Instant,
        retry_window: Duration,
    ) -> LeaderRequest {
        let standalone_request = question.plain();
        let retry_tracker = PartitionCall::new(&standalone_request, deadline, retry_window);
        let now = Instant::now();
        LeaderRequest {
            question,
            payload: None,
            expected_log,
            retry_tracker,
            last_route: None,
            // A placeholder, which the first attempt replaces.
            state: State::BackingOff { until: now, metadata_view: PartitionView::default() },
            next_leader_check_at: now,
            last_backoff: Duration::ZERO,
            is_batch_refused: false,
            refresh_needed_since: Some(now),
        }
    }

    pub(super) fn question(&self) -> &Question {
        &self.question
    }

    /// Returns whether an attempt has failed.
    pub(super) fn has_failed_attempt(&self) -> bool {
        self.has_backed_off() || self.is_batch_refused || matches!(self.result(), Some(Err(_)))
    }

    fn has_backed_off(&self) -> bool {
        !self.last_backoff.is_zero()
    }

    /// Returns whether a node may have carried out an earlier attempt.
    fn may_have_taken_effect(&self) -> bool {
        self.retry_tracker.last_failure_if_no_effect().is_none()
    }

    fn is_deletion(&self) -> bool {
        matches!(self.question, Question::Delete(_))
    }

    /// Returns the number of records in the batch.
    pub(super) fn record_count(&self) -> u32 {
        self.payload.as_ref().map_or(0, Payload::count)
    }

    /// Makes an attempt that does not depend on another batch.
    fn attempt(&mut self, target: &TargetPartition) {
        let predecessor = None;
        self.attempt_after(target, predecessor);
    }

    /// Makes an attempt. With a `predecessor`, the leader appends the batch only if its log contains that batch.
    fn attempt_after(&mut self, target: &TargetPartition, predecessor: Option<Stamp>) {
        if target.manager.client().has_reached(Stage::Stopping) {
            return self.on_not_sent(target, ClientError::Closed.into());
        }
        // This fails if too little time remains for another attempt.
        if let Err(unanswered) = self.retry_tracker.begin(target.manager.client().now()) {
            return self.fail(unanswered);
        }
        // An *exchange* bundles the requests for one node. In an older cluster, each request is sent by itself.
        let is_standalone = !target.manager.supports_exchanges();
        let route = match target.route() {
            Ok(route) => route,
            Err(error) => return self.on_no_route(target, error),
        };
        if self.required_partition_id().is_some_and(|partition| partition != route.partition) {
            return self.on_not_sent(target, PartitionError::TopicReplaced(target.topic.clone()));
        }
        if self.expected_log.epoch.is_some_and(|epoch| epoch != route.epoch) {
            return self
                .fail(Unanswered::Refused(PartitionRequestError::EpochFenced { current: route.epoch }));
        }
        // Only an exchange can name a predecessor.
        if is_standalone && predecessor.is_some() {
            return self.back_off(target);
        }
        if is_standalone && self.is_deletion() {
            let error = ClientError::NotUpgraded("deleting records needs feature level 5".to_owned());
            return self.on_not_sent(target, error.into());
        }
        self.send(target, route, predecessor, is_standalone);
    }

    /// Refreshes the metadata the first time that it lacks the topic or the partition. Otherwise the attempt has failed.
    fn on_no_route(&mut self, target: &TargetPartition, error: PartitionError) {
        if let PartitionError::TopicUnknown(_) | PartitionError::PartitionUnknown { .. } = error
            && let Some(since) = self.refresh_needed_since.take()
        {
            // The refresh counts as a backoff, so `has_failed_attempt` reports it.
            self.last_backoff = self.last_backoff.max(BACKOFF.min);
            self.state = State::Refreshing { since };
            return;
        }
        self.on_not_sent(target, error);
    }

    /// Ends the request if `error` is final, and otherwise backs off, after an attempt could not be sent.
    fn on_not_sent(&mut self, target: &TargetPartition, error: PartitionError) {
        match self.retry_tracker.not_sent(error) {
            Some(unanswered) => self.fail(unanswered),
            None => self.back_off(target),
        }
    }

    /// Returns the ID that the target must have: the one that the caller expects, or the one whose log an attempt may have changed.
    fn required_partition_id(&self) -> Option<PartitionId> {
        if self.expected_log.partition.is_some() {
            return self.expected_log.partition;
        }
        let last_route = self.last_route.as_ref()?;
        let may_have_written = self.payload.is_some() && self.may_have_taken_effect();
        if self.is_deletion() || may_have_written { Some(last_route.partition) } else { None }
    }

    /// Sends the request to a leader. Backs off instead if the metadata shows that the leader would refuse the batch.
    fn send(
        &mut self,
        target: &TargetPartition,
        route: Route,
        predecessor: Option<Stamp>,
        is_standalone: bool,
    ) {
        let acks = self.question.as_produce().map(|produce| produce.acks);
        // A batch that may have been written is sent even if the ISR is too small, because the leader can confirm that it is committed.
        if acks == Some(Acks::All)
            && let Some(shortage) = target.isr_shortage_error()
            && !self.may_have_taken_effect()
        {
            self.retry_tracker.record_predicted_rejection(&shortage);
            return self.back_off(target);
        }
        // A refusal says nothing about another leader.
        if self.last_route.as_ref().is_some_and(|last_route| *last_route != route) {
            self.is_batch_refused = false;
        }
        let batch_bytes = self.payload.as_ref().map_or(0, Payload::bytes);
        let send_question = |question, payload| {
            let addressed = Addressed { partition: route.partition, epoch: route.epoch, question };
            target.manager.exchanges().send(&route.address, addressed, payload, is_standalone)
        };
        let needs_probe = self.is_batch_refused
            && batch_bytes > UNPROBED_BATCH_BYTES_MAX
            && target.manager.supports_batch_fencing();
        self.state = if needs_probe && let Some(acks) = acks {
            let probe = Question::Admits(acks, saturating_u32(batch_bytes));
            let payload = None;
            State::Probing(send_question(probe, payload))
        } else {
            let question = self.question.clone().with_preceding_batch(predecessor);
            State::Attempting(send_question(question, self.payload.clone()))
        };
        self.next_leader_check_at = Instant::now() + LEADER_CHECK_INTERVAL;
        self.last_route = Some(route);
    }

    /// Ends the request without an answer.
    fn fail(&mut self, unanswered: Unanswered) {
        self.state = State::Ended { cluster_id: None, result: Err(unanswered) };
    }

    /// Schedules the next attempt.
    fn back_off(&mut self, target: &TargetPartition) {
        let metadata_view = target.metadata_view();
        // The metadata may have named another leader while the attempt was on its way.
        let has_new_leader = metadata_view.route.is_some()
            && self.last_route.is_some()
            && metadata_view.route != self.last_route;
        self.last_backoff = if has_new_leader && !metadata_view.is_below_min_isr {
            BACKOFF.min
        } else {
            BACKOFF.delay_after(self.last_backoff)
        };
        self.state = State::BackingOff { until: Instant::now() + self.last_backoff, metadata_view };
    }

    /// Handles the outcome of an attempt or of a probe.
    fn on_attempt_outcome(&mut self, target: &TargetPartition, outcome: AttemptOutcome) {
        let (cluster_id, mut reply) = outcome;
        if matches!(self.state, State::Probing(_)) {
            reply = match reply {
                // `Told` is the reply to a partition request. Success means that the leader would accept the batch.
                Ok(Reply::Told(Ok(_))) => {
                    self.is_batch_refused = false;
                    return self.attempt(target);
                }
                // A probe has no records, so the batch was not sent even if the probe is lost.
                Err(Failure::Lost(reason)) => Err(Failure::NotSent(reason)),
                Ok(Reply::Unknown) => Err(Failure::NotSent("the node is overloaded".to_owned())),
                refusal => refusal,
            };
        }
        // The node has refused the client's certificate. If most nodes do, a retry is pointless.
        if matches!(reply, Err(Failure::Refused(_)))
            && let Some(denial) = target.manager.client().certificate_refusal()
        {
            self.state = State::Ended {
                cluster_id,
                result: Err(self.retry_tracker.error_after_client_failure(denial)),
            };
            return;
        }
        let has_reply = reply.is_ok();
        let final_result = match &self.last_route {
            Some(route) => self.retry_tracker.answered(&route.address, reply),
            None => None,
        };
        match final_result {
            Some(result) => self.state = State::Ended { cluster_id, result },
            None => {
                // A reply that does not end the request is a temporary refusal.
                if has_reply {
                    self.is_batch_refused = true;
                }
                self.back_off(target);
            }
        }
    }

    /// Waits until the request has ended. This is cancel safe.
    ///
    /// The request must not be a batch. This fails after `wait_timeout`, which restarts whenever the node sends records. The
    /// request then stays in progress, so that a later call can still get the answer.
    pub(super) async fn wait(
        &mut self,
        target: &TargetPartition,
        wait_timeout: Duration,
    ) -> Result<(), Unanswered> {
        self.retry_tracker.extend(target.manager.client().now() + wait_timeout);
        while self.result().is_none() {
            self.wait_for_event(target, Some(wait_timeout)).await?;
        }
        Ok(())
    }

    /// Waits for the next event of the request, such as an answer or the end of a backoff. This is cancel safe.
    ///
    /// `wait_timeout` is `None` for a batch, and this then never fails. Otherwise it is as for [`wait`](Self::wait).
    pub(super) async fn wait_for_event(
        &mut self,
        target: &TargetPartition,
        wait_timeout: Option<Duration>,
    ) -> Result<(), Unanswered> {
        let client = target.manager.client();
        let deadline = client.to_tokio_instant(self.retry_tracker.deadline());
        let pending_outcome = match &mut self.state {
            State::Ended { .. } => return Ok(()),
            State::Attempting(pending_outcome) | State::Probing(pending_outcome) => pending_outcome,
            State::Refreshing { since } => {
                let refresh = Box::pin(target.manager.refresh_with_retries(*since));
                match timeout_at(deadline, refresh).await {
                    Ok(Ok(())) => self.attempt(target),
                    Ok(Err(error)) => {
                        let unanswered = self.retry_tracker.error_after_client_failure(error);
                        self.fail(unanswered);
                    }
                    Err(_elapsed) => {
                        let unanswered = self.retry_tracker.timeout_error(NO_METADATA_REASON.to_owned());
                        self.fail(unanswered);
                    }
                }
                return Ok(());
            }
            State::BackingOff { until, metadata_view } => {
                tokio::select! {
                    biased;
                    () = sleep_until(deadline.min(*until)) => {}
                    () = target.manager.wait_until(|| target.metadata_view() != *metadata_view) => {
                        // `back_off` doubles this, so the next backoff is the minimum.
                        self.last_backoff = BACKOFF.min / 2;
                    }
                    () = client.wait_for_stage(Stage::Stopping) => {}
                }
                self.attempt(target);
                return Ok(());
            }
        };
        let wake_at = deadline.min(self.next_leader_check_at);
        let outcome = match timeout_at(wake_at, client.unless_closed(&mut *pending_outcome)).await {
            Ok(Ok(outcome)) => outcome,
            Ok(Err(_closed)) => withdraw_attempt(pending_outcome, CLOSED_REASON),
            Err(_elapsed) => return self.check_unanswered_attempt(target, wait_timeout),
        };
        self.on_attempt_outcome(target, outcome);
        Ok(())
    }

    /// Gives up waiting for an attempt if the leader has changed or the deadline has passed.
    fn check_unanswered_attempt(
        &mut self,
        target: &TargetPartition,
        wait_timeout: Option<Duration>,
    ) -> Result<(), Unanswered> {
        let client = target.manager.client();
        self.next_leader_check_at = Instant::now() + LEADER_CHECK_INTERVAL;
        // While the node keeps sending records, the answer may be queued behind them, so the deadline is extended. A deletion
        // gets no extension, because it waits for the replicas instead.
        if !self.is_deletion()
            && let Some(wait_timeout) = wait_timeout
            && let Some(route) = &self.last_route
            && let Some(last_progress_at) = target.manager.exchanges().last_progress_at(&route.address)
        {
            self.retry_tracker.extend(client.now() + wait_timeout - last_progress_at.elapsed());
        }
        let has_same_leader = target.route().ok() == self.last_route;
        if has_same_leader && client.now() < self.retry_tracker.deadline() {
            return Ok(());
        }
        let reason = if has_same_leader { "no answer in time" } else { LEADER_CHANGED_REASON };
        // After a timeout, only a batch is withdrawn. Any other request stays in progress for a later call.
        let is_batch = wait_timeout.is_none();
        if !is_batch
            && self.retry_tracker.deadline() <= client.now()
            && let Some(route) = &self.last_route
        {
            let reason = if self.is_deletion()
                && let Some(shortage) = target.isr_shortage_error()
            {
                shortage.to_string()
            } else {
                reason.to_owned()
            };
            return Err(Unanswered::TooLate(format!("{}: {reason}", route.address)));
        }
        if let State::Attempting(pending_outcome) | State::Probing(pending_outcome) = &mut self.state {
            let outcome = withdraw_attempt(pending_outcome, reason);
            self.on_attempt_outcome(target, outcome);
        }
        Ok(())
    }

    /// Sends a batch again at once if its attempt has failed. The batch must follow `predecessor` in the log.
    ///
    /// Returns whether the batch is now on its way, or written.
    pub(super) fn resend_if_failed(&mut self, target: &TargetPartition, predecessor: Option<Stamp>) -> bool {
        if let State::Attempting(pending_outcome) = &mut self.state {
            let has_leader_changed = target.route().ok() != self.last_route;
            if let Some(outcome) = pending_outcome.take_outcome() {
                self.on_attempt_outcome(target, outcome);
            } else if has_leader_changed {
                let outcome = withdraw_attempt(pending_outcome, LEADER_CHANGED_REASON);
                self.on_attempt_outcome(target, outcome);
            }
        }
        if matches!(self.state, State::BackingOff { .. }) {
            // The batch itself is sent, without a probe first.
            self.is_batch_refused = false;
            self.attempt_after(target, predecessor);
        }
        matches!(self.state, State::Attempting(_) | State::Ended { result: Ok(_), .. })
    }

    /// Drops all but the last `kept_count` records of the batch, and returns why no leader has written it.
    ///
    /// Returns `None`, and keeps all records, if a leader may have written the batch.
    pub(super) fn trim_if_unwritten(
        &mut self,
        target: &TargetPartition,
        kept_count: usize,
    ) -> Option<String> {
        if let State::Attempting(pending_outcome) = &mut self.state
            && let Some(outcome) = pending_outcome.take_outcome()
        {
            self.on_attempt_outcome(target, outcome);
        }
        // This is `None` if an earlier attempt may have taken effect.
        let last_failure = self.retry_tracker.last_failure_if_no_effect()?;
        match &self.state {
            State::Attempting(pending_outcome) => {
                // The attempt has its own copy of the batch, which can be trimmed only until it is sent.
                let was_trimmed = pending_outcome.keep_last_records(kept_count);
                if !was_trimmed {
                    return None;
                }
            }
            State::Ended { .. } => return None,
            State::Probing(_) | State::BackingOff { .. } | State::Refreshing { .. } => {}
        }
        self.payload.as_mut()?.keep_last(kept_count);
        Some(if self.has_backed_off() { last_failure } else { "the batch was not sent in time".to_owned() })
    }

    /// Returns the result, once the request has ended.
    pub(super) fn result(&self) -> Option<&Result<Answer, Unanswered>> {
        if let State::Ended { result, .. } = &self.state { Some(result) } else { None }
    }

    /// Returns a copy of the outcome, once the request has ended.
    pub(super) fn outcome(&self) -> Option<RequestOutcome> {
        let State::Ended { cluster_id, result } = &self.state else { return None };
        Some(RequestOutcome {
            route: self.last_route.clone(),
            cluster_id: *cluster_id,
            result: result.clone(),
        })
    }

    /// Takes the result of a request that has ended.
    pub(super) fn into_outcome(self) -> RequestOutcome {
        let State::Ended { cluster_id, result } = self.state else { unreachable!("the request has ended") };
        RequestOutcome { route: self.last_route, cluster_id, result }
    }
}

/// Ends an attempt that has no answer, and returns its outcome.
fn withdraw_attempt(pending_outcome: &mut PendingOutcome, reason: &str) -> AttemptOutcome {
    let was_never_sent = pending_outcome.withdraw();
    let reason = reason.to_owned();
    let failure = if was_never_sent { Failure::NotSent(reason) } else { Failure::Lost(reason) };
    let cluster_id = None;
    (cluster_id, Err(failure))
}
