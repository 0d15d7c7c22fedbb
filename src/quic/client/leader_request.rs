//! Sends a request to the leader of a partition, and retries until it is answered or times out.
//!
//! [`PartitionCall`] decides when to retry. An attempt has no timeout of its own: it ends with its answer, its connection or its
//! leader.
//!
//! The client's metadata may be stale. So a request refreshes it before it reports an unknown topic or partition, and follows a
//! topic that was recreated. It fails instead if it was meant for the old topic, or may have changed it.
//!
//! A partition that refuses requests must cost next to nothing. So the backoff between attempts doubles, until the metadata shows a
//! change. A batch is not sent while the metadata shows too few in-sync replicas, and after a refusal, a small request first
//! asks whether the leader would accept it.

use core::time::Duration;
use std::sync::Arc;

use tokio::time::{Instant, sleep_until, timeout_at};

use super::connections::CLOSED;
use super::exchanges::Ticket;
use super::lifecycle::Stage;
use super::partition_manager::NO_METADATA;
use crate::base::backoff::Backoff;
use crate::base::id::{ClusterId, LeaderEpoch, PartitionId};
use crate::base::primitives::{saturating_u32, to_usize};
use crate::base::time;
use crate::client::{ClientError, Failure, Outcome, PartitionCall, PartitionError, Payload, Unanswered};
use crate::node::Reply;
use crate::partition::replica::io::{Acks, Stamp};
use crate::partition::replicas::exchange::{Addressed, Question};
use crate::partition::replicas::io::{Answer, PartitionRequestError};
use crate::quic::{PartitionManager, Route, RouteBy};

/// Delay before the next attempt.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(30), Duration::from_secs(1));
/// Size in bytes up to which a refused batch is sent again without asking first.
const SMALL_BYTES: usize = 1024;
/// Interval at which an attempt checks that its node is still the leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Reason for the failure of an attempt whose node no longer leads.
const LEADER_CHANGED: &str = "no answer before the leader changed";

/// A partition, by the name of its topic.
pub(super) struct Target {
    pub(super) partitions: Arc<PartitionManager>,
    pub(super) topic: String,
    pub(super) number: u32,
}

impl Target {
    pub(super) fn route(&self) -> Result<Route, PartitionError> {
        self.partitions.route(&self.topic, RouteBy::Partition(self.number))
    }

    /// Returns the error of a write with `acks=all`, if the metadata shows too few in-sync replicas.
    fn shortage(&self) -> Option<PartitionRequestError> {
        self.partitions.with_metadata(|metadata| {
            let (_, topic) = metadata.topic_named(&self.topic)?;
            let partition = topic.partitions.get(to_usize(self.number))?;
            let in_sync = partition.in_sync.len();
            let min_in_sync = partition.min_in_sync(topic.spec.min_in_sync);
            (in_sync < min_in_sync)
                .then_some(PartitionRequestError::NotEnoughReplicas { in_sync, min_in_sync })
        })
    }

    fn view(&self) -> PartitionView {
        PartitionView { route: self.route().ok(), lacks_replicas: self.shortage().is_some() }
    }
}

/// What the metadata shows of a partition.
#[derive(Default, PartialEq)]
struct PartitionView {
    /// `None` without a leader.
    route: Option<Route>,
    /// Whether too few replicas are in sync.
    lacks_replicas: bool,
}

/// The log for which a request is meant. By default, that is the current log of the topic, under any leader.
#[derive(Clone, Copy, Default)]
pub(super) struct Expected {
    /// ID of the partition. The request fails with [`PartitionError::TopicReplaced`] if it has another one.
    pub(super) partition: Option<PartitionId>,
    /// The leader epoch. The request fails with [`PartitionRequestError::EpochFenced`] in any other.
    pub(super) epoch: Option<LeaderEpoch>,
}

impl Expected {
    pub(super) fn partition(partition: Option<PartitionId>) -> Expected {
        Expected { partition, epoch: None }
    }
}

/// The result of a request.
pub(super) struct RequestOutcome {
    /// The last route that it took.
    pub(super) route: Option<Route>,
    /// The cluster that has answered, if it has an ID.
    pub(super) cluster: Option<ClusterId>,
    pub(super) result: Result<Answer, Unanswered>,
}

/// A request in progress.
pub(super) struct LeaderRequest {
    question: Question,
    /// The records, if the request appends a batch.
    payload: Option<Payload>,
    expected: Expected,
    call: PartitionCall,
    route: Option<Route>,
    state: State,
    /// Time at which the attempt next checks its leader. It outlasts a wait that is cancelled.
    next_check_at: Instant,
    /// Length of the last backoff; zero until an attempt has failed.
    backoff: Duration,
    /// Whether the leader has refused the batch, and has not admitted it since.
    is_refused: bool,
    /// Time at which the request began, until it has refreshed the metadata.
    unconfirmed_since: Option<Instant>,
}

enum State {
    Waiting(Ticket),
    /// Waits for the answer to whether the leader admits the batch.
    Probing(Ticket),
    /// Waits until a time, or until the situation changes.
    BackingOff(Instant, PartitionView),
    /// Waits for metadata from after this time, because the local copy lacks the partition.
    Refreshing(Instant),
    Ended(Option<ClusterId>, Result<Answer, Unanswered>),
}

/// A batch, before its first attempt.
pub(super) struct NewBatch {
    pub(super) payload: Payload,
    /// The batch in flight that it must follow.
    pub(super) before: Option<Stamp>,
    /// Time during which it may be sent again once a node may have written it.
    pub(super) repeats_for: Duration,
    /// Whether the partition has refused the last batch.
    pub(super) is_refused: bool,
}

impl LeaderRequest {
    /// Sends the first attempt of a request that is safe to repeat.
    pub(super) fn begin(
        target: &Target,
        expected: Expected,
        question: Question,
        until: time::Instant,
    ) -> LeaderRequest {
        let mut request = LeaderRequest::new(expected, question, until, Duration::MAX);
        request.attempt(target, None);
        request
    }

    /// Sends the first attempt of a request that appends a batch.
    pub(super) fn begin_batch(
        target: &Target,
        question: Question,
        until: time::Instant,
        batch: NewBatch,
    ) -> LeaderRequest {
        let mut request = LeaderRequest::new(Expected::default(), question, until, batch.repeats_for);
        request.payload = Some(batch.payload);
        request.is_refused = batch.is_refused && batch.before.is_none();
        request.attempt(target, batch.before);
        request
    }

    fn new(
        expected: Expected,
        question: Question,
        until: time::Instant,
        repeats_for: Duration,
    ) -> LeaderRequest {
        let call = PartitionCall::new(&question.plain(), until, repeats_for);
        let now = Instant::now();
        LeaderRequest {
            question,
            payload: None,
            expected,
            call,
            route: None,
            state: State::BackingOff(now, PartitionView::default()),
            next_check_at: now,
            backoff: Duration::ZERO,
            is_refused: false,
            unconfirmed_since: Some(now),
        }
    }

    pub(super) fn question(&self) -> &Question {
        &self.question
    }

    /// Returns whether an attempt has failed.
    pub(super) fn has_failed(&self) -> bool {
        !self.backoff.is_zero() || self.is_refused || matches!(self.result(), Some(Err(_)))
    }

    /// Returns the number of records in the batch.
    pub(super) fn count(&self) -> u32 {
        self.payload.as_ref().map_or(0, Payload::count)
    }

    /// Makes an attempt. A batch must follow the one `before` it, if that is still in flight.
    fn attempt(&mut self, target: &Target, before: Option<Stamp>) {
        if target.partitions.client().has_reached(Stage::Stopping) {
            let result = self.call.not_sent(ClientError::Closed.into()).map(Err);
            return self.continue_with(target, None, result);
        }
        if let Err(unanswered) = self.call.begin(target.partitions.client().now()) {
            self.state = State::Ended(None, Err(unanswered));
            return;
        }
        let is_alone = !target.partitions.has_exchanges();
        let error = match target.route() {
            Ok(route) if self.bound_to().is_some_and(|partition| partition != route.partition) => {
                PartitionError::TopicReplaced(target.topic.clone())
            }
            Ok(route) if self.expected.epoch.is_some_and(|epoch| epoch != route.epoch) => {
                let fenced = PartitionRequestError::EpochFenced { current: route.epoch };
                return self.continue_with(target, None, Some(Err(Unanswered::Refused(fenced))));
            }
            Ok(_) if is_alone && before.is_some() => return self.continue_with(target, None, None),
            Ok(_) if is_alone && matches!(self.question, Question::Delete(_)) => {
                ClientError::NotUpgraded("deleting records needs feature level 5".to_owned()).into()
            }
            Ok(route) => return self.send(target, route, before, is_alone),
            Err(error) => error,
        };
        if let PartitionError::TopicUnknown(_) | PartitionError::PartitionUnknown { .. } = error
            && let Some(began) = self.unconfirmed_since.take()
        {
            self.backoff = self.backoff.max(BACKOFF.min);
            self.state = State::Refreshing(began);
            return;
        }
        let result = self.call.not_sent(error).map(Err);
        self.continue_with(target, None, result);
    }

    /// Returns the partition to which the request is bound: by its caller, or by an attempt that may have changed it.
    fn bound_to(&self) -> Option<PartitionId> {
        let tried = self.route.as_ref().and_then(|route| {
            let is_deletion = matches!(self.question, Question::Delete(_));
            let may_have_written = self.payload.is_some() && self.call.certain_failure().is_none();
            (is_deletion || may_have_written).then_some(route.partition)
        });
        self.expected.partition.or(tried)
    }

    /// Sends the request to a leader, unless that would refuse it.
    fn send(&mut self, target: &Target, route: Route, before: Option<Stamp>, is_alone: bool) {
        let acks = self.question.produce().map(|produce| produce.acks);
        // The leader can still confirm a batch that it has committed.
        if acks == Some(Acks::All)
            && let Some(shortage) = target.shortage()
            && self.call.certain_failure().is_some()
        {
            self.call.record_not_attempted(&shortage);
            return self.continue_with(target, None, None);
        }
        self.is_refused &= self.route.as_ref().is_none_or(|last| *last == route);
        let bytes = self.payload.as_ref().map_or(0, Payload::bytes);
        let send = |question, payload| {
            let addressed = Addressed { partition: route.partition, epoch: route.epoch, question };
            target.partitions.exchanges().send(&route.address, addressed, payload, is_alone)
        };
        let needs_probe = self.is_refused && bytes > SMALL_BYTES && target.partitions.has_fencing();
        self.state = if needs_probe && let Some(acks) = acks {
            State::Probing(send(Question::Admits(acks, saturating_u32(bytes)), None))
        } else {
            State::Waiting(send(self.question.clone().after(before), self.payload.clone()))
        };
        self.next_check_at = Instant::now() + CHECK_INTERVAL;
        self.route = Some(route);
    }

    /// Ends the request with its result, or prepares the next attempt.
    fn continue_with(
        &mut self,
        target: &Target,
        cluster: Option<ClusterId>,
        result: Option<Result<Answer, Unanswered>>,
    ) {
        self.state = match result {
            Some(result) => State::Ended(cluster, result),
            None => {
                let view = target.view();
                // The metadata may have named another leader while the attempt was on its way.
                let has_new_leader = view.route.is_some() && self.route.is_some() && view.route != self.route;
                self.backoff = if has_new_leader && !view.lacks_replicas {
                    BACKOFF.min
                } else {
                    BACKOFF.after(self.backoff)
                };
                State::BackingOff(Instant::now() + self.backoff, view)
            }
        };
    }

    fn answered(&mut self, target: &Target, outcome: Outcome) {
        let (cluster, mut outcome) = outcome;
        if matches!(self.state, State::Probing(_)) {
            outcome = match outcome {
                Ok(Reply::Told(Ok(_))) => {
                    self.is_refused = false;
                    return self.attempt(target, None);
                }
                Err(Failure::Lost(reason)) => Err(Failure::NotSent(reason)),
                Ok(Reply::Unknown) => Err(Failure::NotSent("the node is overloaded".to_owned())),
                refusal => refusal,
            };
        }
        if matches!(outcome, Err(Failure::Refused(_)))
            && let Some(denial) = target.partitions.client().denial()
        {
            return self.continue_with(target, cluster, Some(Err(self.call.failed(denial))));
        }
        let is_answer = outcome.is_ok();
        let result = self.route.as_ref().and_then(|route| self.call.answered(&route.address, outcome));
        self.is_refused |= is_answer && result.is_none();
        self.continue_with(target, cluster, result);
    }

    /// Waits until the request has ended. This is cancel safe.
    ///
    /// The request must be a read. It may take `read_timeout` from now, and from the last records that its node has sent. After that
    /// it fails, but stays in progress, so that a later call can still get the answer.
    pub(super) async fn wait(&mut self, target: &Target, read_timeout: Duration) -> Result<(), Unanswered> {
        self.call.extend(target.partitions.client().now() + read_timeout);
        while self.result().is_none() {
            self.advance(target, Some(read_timeout)).await?;
        }
        Ok(())
    }

    /// Waits for the next event of the request, such as an answer or the end of a backoff. This is cancel safe.
    pub(super) async fn advance(
        &mut self,
        target: &Target,
        read_timeout: Option<Duration>,
    ) -> Result<(), Unanswered> {
        let client = target.partitions.client();
        let deadline = client.wake_at(self.call.deadline());
        let ticket = match &mut self.state {
            State::Ended(..) => return Ok(()),
            State::Waiting(ticket) | State::Probing(ticket) => ticket,
            State::Refreshing(began) => {
                match timeout_at(deadline, Box::pin(target.partitions.confirm_miss(*began))).await {
                    Ok(Ok(())) => self.attempt(target, None),
                    Ok(Err(error)) => self.state = State::Ended(None, Err(self.call.failed(error))),
                    Err(_) => {
                        self.state = State::Ended(None, Err(self.call.timed_out(NO_METADATA.to_owned())))
                    }
                }
                return Ok(());
            }
            State::BackingOff(until, view) => {
                tokio::select! {
                    biased;
                    () = sleep_until(deadline.min(*until)) => {}
                    () = target.partitions.wait_until(|| target.view() != *view) => self.backoff = BACKOFF.min / 2,
                    () = client.reached(Stage::Stopping) => {}
                }
                self.attempt(target, None);
                return Ok(());
            }
        };
        if let Ok(outcome) =
            timeout_at(deadline.min(self.next_check_at), client.unless_closed(&mut *ticket)).await
        {
            let outcome = outcome.unwrap_or_else(|_| withdraw_attempt(ticket, CLOSED));
            self.answered(target, outcome);
            return Ok(());
        }
        self.next_check_at = Instant::now() + CHECK_INTERVAL;
        let progressed = |route: &Route| target.partitions.exchanges().last_progress_at(&route.address);
        // A deletion does not wait behind other records, but for its replicas.
        let is_deletion = matches!(self.question, Question::Delete(_));
        if !is_deletion
            && let Some(read_timeout) = read_timeout
            && let Some(progressed) = self.route.as_ref().and_then(progressed)
        {
            self.call.extend(client.now() + read_timeout - progressed.elapsed());
        }
        let has_same_leader = target.route().ok() == self.route;
        if has_same_leader && client.now() < self.call.deadline() {
            return Ok(());
        }
        let reason = if has_same_leader { "no answer in time" } else { LEADER_CHANGED };
        if read_timeout.is_some()
            && self.call.deadline() <= client.now()
            && let Some(route) = &self.route
        {
            let reason = if is_deletion && let Some(shortage) = target.shortage() {
                shortage.to_string()
            } else {
                reason.to_owned()
            };
            return Err(Unanswered::TooLate(format!("{}: {reason}", route.address)));
        }
        let outcome = withdraw_attempt(ticket, reason);
        self.answered(target, outcome);
        Ok(())
    }

    /// Sends a batch again at once if its attempt has failed, behind the one `before` it. Returns whether it is now on its way, or
    /// written.
    pub(super) fn resume(&mut self, target: &Target, before: Option<Stamp>) -> bool {
        if let State::Waiting(ticket) = &mut self.state {
            let is_outdated = target.route().ok() != self.route;
            if let Some(outcome) = ticket.outcome() {
                self.answered(target, outcome);
            } else if is_outdated {
                let outcome = withdraw_attempt(ticket, LEADER_CHANGED);
                self.answered(target, outcome);
            }
        }
        if matches!(self.state, State::BackingOff(..)) {
            self.is_refused = false;
            self.attempt(target, before);
        }
        matches!(self.state, State::Waiting(_) | State::Ended(_, Ok(_)))
    }

    /// Drops all but the last `kept` records of the batch if no leader can have written it, and returns why none has.
    pub(super) fn keep_last(&mut self, target: &Target, kept: usize) -> Option<String> {
        if let State::Waiting(ticket) = &mut self.state
            && let Some(outcome) = ticket.outcome()
        {
            self.answered(target, outcome);
        }
        let reason = self.call.certain_failure()?;
        match &self.state {
            State::Waiting(ticket) => {
                let is_unsent = ticket.keep_last(kept);
                if !is_unsent {
                    return None;
                }
            }
            State::Ended(..) => return None,
            State::Probing(_) | State::BackingOff(..) | State::Refreshing(_) => {}
        }
        self.payload.as_mut()?.keep_last(kept);
        Some(if self.backoff.is_zero() { "the batch was not sent in time".to_owned() } else { reason })
    }

    /// Returns the result, once the request has ended.
    pub(super) fn result(&self) -> Option<&Result<Answer, Unanswered>> {
        if let State::Ended(_, result) = &self.state { Some(result) } else { None }
    }

    /// Returns a copy of the outcome, once the request has ended.
    pub(super) fn outcome(&self) -> Option<RequestOutcome> {
        let State::Ended(cluster, result) = &self.state else { return None };
        Some(RequestOutcome { route: self.route.clone(), cluster: *cluster, result: result.clone() })
    }

    /// Takes the result of a request that has ended.
    pub(super) fn end(self) -> RequestOutcome {
        let State::Ended(cluster, result) = self.state else { unreachable!("the request has ended") };
        RequestOutcome { route: self.route, cluster, result }
    }
}

/// Ends an attempt that has no answer, and returns its outcome.
fn withdraw_attempt(ticket: &mut Ticket, reason: &str) -> Outcome {
    let failure = if ticket.withdraw() { Failure::NotSent } else { Failure::Lost };
    (None, Err(failure(reason.to_owned())))
}
