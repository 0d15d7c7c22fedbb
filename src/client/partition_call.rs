//! Sans-IO retry logic for one request to the leader of a partition.
//!
//! The client knows the leader from its copy of the metadata, which may be slightly stale. A node that is not the
//! leader rejects the request, and the client consults the metadata again. The result distinguishes a request that
//! certainly had no effect from one that an unresponsive node may have applied.

use core::time::Duration;

use super::call::{Attempts, Failure, prefix_with_address};
use super::outcome::ClientError;
use crate::application::access::DenialKind;
use crate::base::id::{NodeId, PartitionId, PeerName};
use crate::base::primitives::to_u64;
use crate::base::time::Instant;
use crate::node::{Rejection, Reply};
use crate::partition::metadata::Refusal;
use crate::partition::planner::PlanError;
use crate::partition::planning::AssignError;
use crate::partition::replicas::io::{Answer, PartitionRequest, PartitionRequestError};
use crate::wire::REQUEST_BYTES_MAX;

/// Time after which an attempt is late, in addition to the time that the node is asked to wait.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum time left for a retry. With less, the answer would arrive too late, and a batch that every leader has
/// rejected would be reported as possibly written.
const RETRY_TIME_MIN: Duration = Duration::from_millis(100);

/// The reason why a request to the leader of a partition failed.
#[derive(Clone, Debug, Eq, PartialEq)]
#[doc(alias = "PartitionCallError")]
pub enum Unanswered {
    /// The leader rejected the request, and a retry cannot succeed. Nothing was changed.
    Refused(PartitionRequestError),
    /// The topic or partition does not exist, or the cluster does not allow the request. Nothing was changed.
    Failed(PartitionError),
    /// No leader accepted the request before the deadline. Contains the last failure. Nothing was changed.
    #[doc(alias = "Timeout")]
    TooLate(String),
    /// The request may or may not have taken effect.
    Unknown(String),
}

/// The retry state of one request to the leader of a partition.
///
/// For each attempt, call [`begin`](Self::begin) and look up the leader. Then call [`answered`](Self::answered) with
/// the result, or [`not_sent`](Self::not_sent) if there is no route.
#[derive(Clone, Debug)]
pub struct PartitionCall {
    attempts: Attempts,
    is_write: bool,
    /// Time for which the leader may delay its answer to a read while it has no records (long polling). Zero for other requests.
    poll_wait: Duration,
    /// Time for which a write may be retried, from the start of its first attempt with an unknown outcome.
    retry_window: Duration,
    deadline: Instant,
    has_begun_attempt: bool,
    /// Time at which the last attempt began. It has no meaning until `has_begun_attempt` is set.
    attempt_started_at: Instant,
}

impl PartitionCall {
    /// Creates the state for a request that may be retried until the deadline `until`.
    ///
    /// A batch that may have been written is retried only if it has a producer ID and a sequence number, and only for
    /// `retry_window`.
    #[must_use]
    pub fn new(request: &PartitionRequest, until: Instant, retry_window: Duration) -> PartitionCall {
        let is_safe_to_repeat = match request {
            // The stamp is the producer ID and the sequence number, by which the leader detects a duplicate.
            PartitionRequest::Produce(produce) => produce.stamp.is_some(),
            PartitionRequest::Consume(_) | PartitionRequest::Offsets => true,
        };
        let poll_wait = match request {
            PartitionRequest::Consume(consume) => consume.wait,
            PartitionRequest::Produce(_) | PartitionRequest::Offsets => Duration::ZERO,
        };
        PartitionCall {
            attempts: Attempts::new(is_safe_to_repeat),
            is_write: matches!(request, PartitionRequest::Produce(_)),
            poll_wait,
            retry_window,
            deadline: until,
            has_begun_attempt: false,
            attempt_started_at: Instant::ORIGIN,
        }
    }

    /// Starts an attempt, and returns the duration after which it counts as late.
    ///
    /// Abandon a late attempt only if the leader has changed or the [deadline](Self::deadline) has passed. On a slow link, a
    /// retry would only queue behind it.
    ///
    /// # Errors
    ///
    /// Returns the final error of the request if too little time remains before its deadline.
    pub fn begin(&mut self, now: Instant) -> Result<Duration, Unanswered> {
        let time_left = self.deadline.saturating_since(now);
        let time_needed = if self.has_begun_attempt { RETRY_TIME_MIN } else { Duration::ZERO };
        if time_left <= time_needed {
            return Err(self.timeout_error(self.attempts.describe_failure()));
        }
        self.has_begun_attempt = true;
        self.attempt_started_at = now;
        Ok(time_left.min(ATTEMPT_TIMEOUT + self.poll_wait))
    }

    /// Returns the final error of a request whose deadline has passed.
    pub(crate) fn timeout_error(&self, reason: String) -> Unanswered {
        if self.attempts.may_have_happened {
            Unanswered::Unknown(reason)
        } else {
            Unanswered::TooLate(reason)
        }
    }

    /// Returns the deadline of the request.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Postpones the deadline of a read to `until`, unless it is later already.
    pub fn extend(&mut self, until: Instant) {
        self.deadline = self.deadline.max(until);
    }

    /// Returns the reason for the last failure, or `None` if an attempt may have taken effect.
    #[cfg(feature = "quic-base")]
    pub(crate) fn last_failure_if_no_effect(&self) -> Option<String> {
        if self.attempts.may_have_happened { None } else { Some(self.attempts.describe_failure()) }
    }

    /// Records an attempt that was not sent, because the leader would have rejected it with `error`.
    #[cfg(feature = "quic-base")]
    pub(crate) fn record_predicted_rejection(&mut self, error: &PartitionRequestError) {
        self.record_unsent_attempt(error.to_string());
    }

    fn record_unsent_attempt(&mut self, reason: String) {
        let may_have_happened = false;
        self.attempts.record_failure(reason, may_have_happened);
    }

    /// Returns the outcome after a final error of the client, such as a refused certificate.
    #[cfg(feature = "quic-base")]
    pub(crate) fn error_after_client_failure(&self, error: ClientError) -> Unanswered {
        self.final_error(Unanswered::Failed(error.into()))
    }

    /// Handles an attempt that could not be routed, because the partition has no leader or does not exist.
    ///
    /// Returns the final error, or `None` if the client should retry after a backoff.
    pub fn not_sent(&mut self, error: PartitionError) -> Option<Unanswered> {
        if let PartitionError::Leaderless(_) | PartitionError::NodeUnknown(_) = error {
            self.record_unsent_attempt(error.to_string());
            return None;
        }
        Some(self.final_error(Unanswered::Failed(error)))
    }

    /// Handles the outcome of an attempt at `address`.
    ///
    /// Returns the final result, or `None` if the client should retry after a backoff.
    pub fn answered(
        &mut self,
        address: &PeerName,
        outcome: Result<Reply, Failure>,
    ) -> Option<Result<Answer, Unanswered>> {
        let error_class = match outcome {
            // `Told` is the reply to a partition request.
            Ok(Reply::Told(Ok(answer))) => return Some(Ok(answer)),
            Ok(Reply::Told(Err(error))) => classify_leader_error(error),
            Ok(Reply::Rejected(rejection @ (Rejection::NotFormed | Rejection::Halted | Rejection::Busy))) => {
                ErrorClass::NoEffect(rejection.to_string())
            }
            Ok(Reply::Rejected(rejection)) => ErrorClass::of_client_error(rejection.into()),
            Ok(Reply::Unknown) => {
                ErrorClass::OutcomeUnknown("the node had no memory for the response".to_owned())
            }
            Ok(unexpected_reply) => {
                ErrorClass::of_client_error(ClientError::unexpected_answer(&unexpected_reply))
            }
            Err(Failure::NotSent(reason)) => ErrorClass::NoEffect(reason),
            Err(Failure::Refused(reason)) => self.on_certificate_refused(address, reason),
            Err(Failure::Lost(reason)) => ErrorClass::OutcomeUnknown(reason),
            // The request is too large for any node, and was not sent.
            Err(Failure::TooLarge(length)) => {
                let error = PartitionRequestError::TooLarge {
                    length: to_u64(length),
                    limit: to_u64(REQUEST_BYTES_MAX),
                };
                ErrorClass::Permanent(Unanswered::Refused(error))
            }
        };
        let may_have_happened = matches!(error_class, ErrorClass::OutcomeUnknown(_));
        let reason = match error_class {
            ErrorClass::NoEffect(reason) | ErrorClass::OutcomeUnknown(reason) => reason,
            ErrorClass::Permanent(error) => return Some(Err(self.final_error(error))),
        };
        let is_first_unknown_outcome = may_have_happened && !self.attempts.may_have_happened;
        if self.is_write && is_first_unknown_outcome {
            self.deadline = self.deadline.min(self.attempt_started_at + self.retry_window);
        }
        let may_retry =
            self.attempts.record_failure(prefix_with_address(address, &reason), may_have_happened);
        if may_retry { None } else { Some(Err(Unanswered::Unknown(self.attempts.describe_failure()))) }
    }

    /// Records that the node at `address` has refused the client's certificate.
    fn on_certificate_refused(&mut self, address: &PeerName, reason: String) -> ErrorClass {
        let refusal = prefix_with_address(address, &reason);
        let error = ClientError::certificate_refused(&refusal);
        self.attempts.certificate_refusal = Some(refusal);
        // Only a revocation is final. Any other refusal may be the leader's own fault, and another leader may take over.
        if error.denial() == Some(DenialKind::Revoked) {
            ErrorClass::of_client_error(error)
        } else {
            ErrorClass::NoEffect(reason)
        }
    }

    /// Returns the final error after an attempt that changed nothing: `last_error`, or [`Unanswered::Unknown`] if an earlier
    /// attempt of a write may have been applied.
    fn final_error(&self, last_error: Unanswered) -> Unanswered {
        let reason = match &last_error {
            Unanswered::Refused(error) => error.to_string(),
            // The message of `Closed` claims that nothing was changed, which would contradict an unknown outcome.
            Unanswered::Failed(PartitionError::Client(ClientError::Closed)) => {
                "the client is closed, or its node has shut down".to_owned()
            }
            Unanswered::Failed(error) => error.to_string(),
            Unanswered::TooLate(_) | Unanswered::Unknown(_) => return last_error,
        };
        if self.attempts.may_have_happened && self.is_write {
            Unanswered::Unknown(reason)
        } else {
            last_error
        }
    }
}

/// What the failure of one attempt means for a retry. The strings describe the failure.
enum ErrorClass {
    /// The attempt certainly had no effect, and a retry can succeed.
    NoEffect(String),
    /// The leader may have carried out the request.
    OutcomeUnknown(String),
    /// A retry cannot succeed.
    Permanent(Unanswered),
}

impl ErrorClass {
    /// Classifies an error of the client as permanent.
    fn of_client_error(error: ClientError) -> ErrorClass {
        ErrorClass::Permanent(Unanswered::Failed(PartitionError::Client(error)))
    }
}

/// Classifies the error with which a partition's leader has answered.
fn classify_leader_error(error: PartitionRequestError) -> ErrorClass {
    match error {
        PartitionRequestError::NotLeader { .. }
        | PartitionRequestError::PartitionUnknown(_)
        | PartitionRequestError::NotEnoughReplicas { .. }
        | PartitionRequestError::Busy
        | PartitionRequestError::EpochFenced { .. }
        | PartitionRequestError::EpochUnknown { .. }
        | PartitionRequestError::NotAvailable => ErrorClass::NoEffect(error.to_string()),
        PartitionRequestError::NotEnoughReplicasAfterAppend
        | PartitionRequestError::Deposed
        | PartitionRequestError::TimedOut => ErrorClass::OutcomeUnknown(error.to_string()),
        PartitionRequestError::Denied(reason) => {
            ErrorClass::of_client_error(Rejection::Denied(reason).into())
        }
        PartitionRequestError::OutOfSequence { .. }
        | PartitionRequestError::StampWithoutAll
        | PartitionRequestError::TooLarge { .. }
        | PartitionRequestError::Malformed(_)
        | PartitionRequestError::OutOfRange { .. } => ErrorClass::Permanent(Unanswered::Refused(error)),
    }
}

/// The reason why an operation on topics or partitions failed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum PartitionError {
    /// The cluster could not be reached, or does not allow the request.
    #[error(transparent)]
    Client(#[from] ClientError),
    /// The cluster rejected the command. Nothing was changed.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// There are not enough nodes for the replicas.
    #[error(transparent)]
    Assign(#[from] AssignError),
    /// The rebalance plan could not be computed.
    #[error(transparent)]
    Plan(#[from] PlanError),
    /// The topic does not exist. Create it first.
    #[error("topic {0:?} does not exist")]
    TopicUnknown(String),
    /// A topic with this name exists with other settings. Change that topic, or use another name.
    #[error("topic {topic:?} already exists with other settings: {difference}")]
    TopicDiffers {
        /// Name of the topic.
        topic: String,
        /// Settings that differ.
        difference: String,
    },
    /// The topic was deleted and recreated, or the position is of another cluster. Its offsets do not apply to this topic.
    #[error(
        "topic {0:?} was deleted and created again, or this is another cluster; offsets of the old topic do not apply to the new one"
    )]
    TopicReplaced(String),
    /// The partition does not exist. Partitions are numbered from 0.
    #[error("topic {topic:?} has no partition {number}: it has {partitions} partitions, numbered from 0")]
    PartitionUnknown {
        /// Name of the topic.
        topic: String,
        /// Number of the requested partition.
        number: u32,
        /// Number of partitions of the topic.
        partitions: u32,
    },
    /// The partition has no leader. Wait until an eligible replica comes back.
    #[error("partition {0} has no leader: start a node that holds a complete replica")]
    Leaderless(PartitionId),
    /// The node ID is wrong, or the node has never registered.
    #[error("node {0} is unknown: it has never registered")]
    NodeUnknown(NodeId),
    /// There is no plan to cancel.
    #[error("no rebalance plan is in progress")]
    NoPlan,
}

impl PartitionError {
    /// Returns why the client has no access, like [`ClientError::denial`].
    #[must_use]
    pub fn denial(&self) -> Option<DenialKind> {
        if let PartitionError::Client(error) = self { error.denial() } else { None }
    }
}

#[cfg(test)]
mod tests {
    use core::assert_matches;

    use super::*;
    use crate::base::id::{ProducerId, TopicId};
    use crate::partition::replica::io::{Acks, Stamp};
    use crate::partition::replicas::io::Produce;

    const NOW: Instant = Instant::ORIGIN;

    fn at(millis: u64) -> Instant {
        NOW + Duration::from_millis(millis)
    }

    /// A batch, which is sent for ten seconds, and repeated for five.
    fn batch(stamp: Option<Stamp>) -> PartitionCall {
        let acks = Acks::All;
        let timeout = Duration::from_secs(1);
        let records = bytes::Bytes::new();
        let request = PartitionRequest::Produce(Produce { acks, timeout, count: 1, stamp, records });
        PartitionCall::new(&request, at(10_000), Duration::from_secs(5))
    }

    fn answered(
        call: &mut PartitionCall,
        error: PartitionRequestError,
    ) -> Option<Result<Answer, Unanswered>> {
        call.answered(&"node1:9093".parse().unwrap(), Ok(Reply::Told(Err(error))))
    }

    #[test]
    fn possibly_written_batch_is_retried_only_if_idempotent_and_for_a_limited_time() {
        let mut call = batch(Some(Stamp { producer: ProducerId::new(1), sequence: 0 }));
        assert_eq!(call.begin(at(1000)), Ok(ATTEMPT_TIMEOUT));
        assert_eq!(answered(&mut call, PartitionRequestError::Deposed), None);
        assert_eq!(
            call.begin(at(5000)),
            Ok(Duration::from_secs(1)),
            "the first copy was sent after one second"
        );
        assert_eq!(answered(&mut call, PartitionRequestError::Busy), None);
        assert_matches!(call.begin(at(6000)), Err(Unanswered::Unknown(_)));
        let mut call = batch(None);
        let outcome = answered(&mut call, PartitionRequestError::Deposed);
        assert_matches!(outcome, Some(Err(Unanswered::Unknown(_))));
    }

    #[test]
    fn closed_client_does_not_claim_that_a_possibly_written_batch_has_changed_nothing() {
        let mut call = batch(Some(Stamp { producer: ProducerId::new(1), sequence: 0 }));
        assert_eq!(answered(&mut call, PartitionRequestError::Deposed), None);
        let Some(Unanswered::Unknown(reason)) = call.not_sent(ClientError::Closed.into()) else {
            panic!("the first attempt may have written it");
        };
        assert!(!reason.contains("nothing was changed"), "{reason}");
    }

    #[test]
    fn batch_rejected_by_every_leader_is_reported_as_not_written() {
        let mut call = batch(None);
        assert_eq!(
            call.not_sent(PartitionError::Leaderless(PartitionId { topic: TopicId::new(1), number: 0 })),
            None
        );
        assert_eq!(answered(&mut call, PartitionRequestError::Busy), None);
        assert!(call.begin(at(9000)).is_ok());
        assert_matches!(call.begin(at(9950)), Err(Unanswered::TooLate(_)), "an answer would come too late");
        let outcome = answered(&mut call, PartitionRequestError::StampWithoutAll);
        assert_eq!(outcome, Some(Err(Unanswered::Refused(PartitionRequestError::StampWithoutAll))));
    }
}
