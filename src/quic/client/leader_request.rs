//! Sends a question to the leader of a partition, and retries until it is answered or times out.
//!
//! [`PartitionCall`] decides when to retry. An attempt has no timeout of its own: it ends with its answer, its connection or its
//! leader. If the topic is deleted and recreated in the meantime, the request fails, because it was meant for the old topic.

use core::time::Duration;
use std::sync::Arc;

use tokio::time::{Instant, sleep_until, timeout_at};

use super::connections::CLOSED;
use super::exchanges::Ticket;
use super::lifecycle::Stage;
use crate::base::id::{ClusterId, LeaderEpoch, PartitionId};
use crate::base::time;
use crate::client::{ClientError, Failure, Outcome, PartitionCall, PartitionError, Unanswered};
use crate::partition::replicas::exchange::{Addressed, Question};
use crate::partition::replicas::io::{Answer, PartitionRequestError};
use crate::quic::{PartitionManager, Route, RouteBy};

/// Delay before the next attempt.
const PAUSE: Duration = Duration::from_millis(30);
/// Interval at which an attempt checks that its node is still the leader.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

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
}

/// The log for which a request is meant. By default, that is the log which the first attempt finds, under any leader.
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
    expected: Expected,
    call: PartitionCall,
    route: Option<Route>,
    state: State,
    /// Time at which the attempt next checks its leader. It outlasts a wait that is cancelled.
    checks_at: Instant,
    has_failed: bool,
}

enum State {
    Waiting(Ticket),
    Pausing(Instant),
    Ended(Option<ClusterId>, Result<Answer, Unanswered>),
}

impl LeaderRequest {
    /// Sends the first attempt. `repeats_for` is the time during which a batch may be sent again once a node may have written it.
    pub(super) fn begin(
        target: &Target,
        expected: Expected,
        question: Question,
        until: time::Instant,
        repeats_for: Duration,
    ) -> LeaderRequest {
        let call = PartitionCall::new(&question.plain(), until, repeats_for);
        let (state, checks_at) = (State::Pausing(Instant::now()), Instant::now());
        let mut request =
            LeaderRequest { question, expected, call, route: None, state, checks_at, has_failed: false };
        request.attempt(target);
        request
    }

    pub(super) fn question(&self) -> &Question {
        &self.question
    }

    /// Returns whether an attempt has failed.
    pub(super) fn has_failed(&self) -> bool {
        self.has_failed
    }

    fn attempt(&mut self, target: &Target) {
        if target.partitions.client().has_reached(Stage::Stopping) {
            let result = self.call.not_sent(ClientError::Closed.into()).map(Err);
            return self.continue_with(None, result);
        }
        if let Err(unanswered) = self.call.begin(target.partitions.client().now()) {
            return self.state = State::Ended(None, Err(unanswered));
        }
        let is_alone = !target.partitions.has_exchanges();
        let error = match target.route() {
            Ok(route) if *self.expected.partition.get_or_insert(route.partition) != route.partition => {
                PartitionError::TopicReplaced(target.topic.clone())
            }
            Ok(route) if self.expected.epoch.is_some_and(|epoch| epoch != route.epoch) => {
                let fenced = PartitionRequestError::EpochFenced { current: route.epoch };
                return self.continue_with(None, Some(Err(Unanswered::Refused(fenced))));
            }
            Ok(_) if is_alone && matches!(self.question, Question::After(..)) => {
                return self.continue_with(None, None);
            }
            Ok(_) if is_alone && matches!(self.question, Question::Delete(_)) => {
                ClientError::NotUpgraded("deleting records needs feature level 5".to_owned()).into()
            }
            Ok(route) => {
                let addressed = Addressed {
                    partition: route.partition,
                    epoch: route.epoch,
                    question: self.question.clone(),
                };
                self.state =
                    State::Waiting(target.partitions.exchanges().send(&route.address, addressed, is_alone));
                self.checks_at = Instant::now() + CHECK_INTERVAL;
                return self.route = Some(route);
            }
            Err(error) => error,
        };
        let result = self.call.not_sent(error).map(Err);
        self.continue_with(None, result);
    }

    /// Ends the request with its result, or prepares the next attempt.
    fn continue_with(&mut self, cluster: Option<ClusterId>, result: Option<Result<Answer, Unanswered>>) {
        self.has_failed |= !matches!(result, Some(Ok(_)));
        // The next attempt is made only when the caller waits for it, after the batch before this one has ended.
        if let (Question::After(..), None) = (&self.question, &result) {
            self.question = Question::Plain(self.question.plain());
        }
        self.state =
            result.map_or_else(|| State::Pausing(Instant::now() + PAUSE), |it| State::Ended(cluster, it));
    }

    fn answered(&mut self, (cluster, outcome): Outcome) {
        let result = self.route.as_ref().and_then(|route| self.call.answered(&route.address, outcome));
        self.continue_with(cluster, result);
    }

    /// Waits until the request has ended. This is cancel safe.
    ///
    /// With `patience`, the request is a read. It may take that long from now, and from the last records that its node has sent.
    /// After that it fails, but stays in progress, so that a later call can still get the answer.
    pub(super) async fn wait(
        &mut self,
        target: &Target,
        patience: Option<Duration>,
    ) -> Result<(), Unanswered> {
        let client = target.partitions.client();
        if let Some(patience) = patience {
            self.call.extend(client.now() + patience);
        }
        loop {
            let deadline = client.wake_at(self.call.deadline());
            let ticket = match &mut self.state {
                State::Ended(..) => return Ok(()),
                State::Waiting(ticket) => ticket,
                State::Pausing(until) => {
                    sleep_until(deadline.min(*until)).await;
                    self.attempt(target);
                    continue;
                }
            };
            if let Ok(outcome) =
                timeout_at(deadline.min(self.checks_at), client.unless_closed(&mut *ticket)).await
            {
                let outcome = outcome.unwrap_or_else(|_| withdrawn(ticket, CLOSED));
                self.answered(outcome);
                continue;
            }
            self.checks_at = Instant::now() + CHECK_INTERVAL;
            if let Some((patience, progressed)) = patience.zip(ticket.progressed()) {
                self.call.extend(client.now() + patience - progressed.elapsed());
            }
            let why = match (target.route().ok() == self.route, self.call.deadline() <= client.now()) {
                (true, false) => continue,
                (true, true) => "no answer in time",
                (false, _) => "no answer before the leader changed",
            };
            if let (Some(route), Some(_), true) =
                (&self.route, patience, self.call.deadline() <= client.now())
            {
                return Err(Unanswered::TooLate(format!("{}: {why}", route.address)));
            }
            let outcome = withdrawn(ticket, why);
            self.answered(outcome);
        }
    }

    /// Returns the result, once the request has ended.
    pub(super) fn result(&self) -> Option<&Result<Answer, Unanswered>> {
        if let State::Ended(_, result) = &self.state { Some(result) } else { None }
    }

    /// Takes the result after [`wait`](Self::wait) has succeeded.
    pub(super) fn end(self) -> RequestOutcome {
        let State::Ended(cluster, result) = self.state else { unreachable!("the request has ended") };
        RequestOutcome { route: self.route, cluster, result }
    }
}

/// Ends an attempt that has no answer, and returns its outcome.
fn withdrawn(ticket: &mut Ticket, why: &str) -> Outcome {
    let failure = if ticket.withdraw() { Failure::NotSent } else { Failure::Lost };
    (None, Err(failure(why.to_owned())))
}
