//! Sans-IO retry logic for one request.
//!
//! ```text
//!   begin: choose a node ─► send ─► answered ─┬─► Done
//!             ▲                               ├─► AtOnce: retry at the leader that the node has named
//!             └───────────────────────────────┴─► Pause: retry after a backoff
//! ```
//!
//! A request has one of three outcomes: it succeeded, it certainly had no effect, or its outcome is unknown. The last
//! happens when the connection or the leader is lost after the request was sent. The client then retries queries and
//! idempotent commands, such as those of a session, but no other command.

use core::ops::Range;
use core::time::Duration;

use super::nodes::Nodes;
use super::outcome::{ClientError, too_large_error};
use super::refusals::Refusals;
use crate::application::access::DenialKind;
use crate::base::id::PeerName;
use crate::base::rng::Stream;
use crate::base::time::Instant;
use crate::cluster_state::enrollment::EnrollmentRequest;
use crate::cluster_state::session::Proposal;
use crate::node::compat;
use crate::node::protocol::request::{NodeRequest, RemoteRequest};
use crate::node::{Rejection, Reply, Request};
use crate::wire::REQUEST_BYTES_MAX;

/// Reason for a failure before the first attempt.
const NO_ATTEMPT_REASON: &str = "the request timed out before its first attempt";
/// Range of the backoff before another attempt, in milliseconds.
const BACKOFF_MS: Range<u64> = 10..60;
/// Longest time that a node is expected to take to reject a write.
const REJECTION_LATENCY_MAX: Duration = Duration::from_millis(500);
/// Longest time that a busy leader is expected to take to apply or reject a command.
const BUSY_LEADER_LATENCY_MAX: Duration = Duration::from_secs(4);

/// The reason why one attempt of a request failed, as the transport reports it.
#[derive(Clone, Debug, Eq, PartialEq)]
#[doc(alias = "AttemptError")]
pub enum Failure {
    /// The request was not sent, or certainly changed nothing.
    NotSent(String),
    /// The node rejected the client's certificate, so the request was not sent, and a retry at this node is useless.
    Refused(String),
    /// The request was sent, but no reply arrived. It may have taken effect.
    Lost(String),
    /// The request has this many bytes, more than any node accepts.
    TooLarge(usize),
}

impl From<Failure> for ClientError {
    fn from(failure: Failure) -> ClientError {
        match failure {
            Failure::NotSent(reason) => ClientError::Unavailable(reason),
            Failure::Refused(reason) => ClientError::certificate_refused(&reason),
            Failure::Lost(reason) => ClientError::Unknown(reason),
            Failure::TooLarge(length) => too_large_error(length, REQUEST_BYTES_MAX),
        }
    }
}

/// What a failed attempt shows about the request.
#[derive(Clone, Copy, Eq, PartialEq)]
enum FailureKind {
    /// The request had no effect, because it was not sent.
    NotSent,
    /// The request had no effect, because the node does not accept the client's certificate.
    CertificateRefused,
    /// The node may have carried out the request.
    OutcomeUnknown,
}

/// The next step of a [`Call`] after an attempt.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Next {
    /// The request has completed with this result.
    Done(Result<Reply, ClientError>),
    /// Retry immediately.
    AtOnce,
    /// Retry after a [backoff](Call::pause).
    Pause,
}

/// The effect of a request, which decides whether it may be retried after an attempt with an unknown outcome.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum RequestEffect {
    /// It does not change the replicated state.
    Read,
    /// A repetition has no further effect, because the request is deduplicated or names the state that it wants.
    Idempotent,
    /// A second attempt could repeat the change.
    NotIdempotent,
}

impl RequestEffect {
    fn of(request: &Request) -> RequestEffect {
        match request {
            // `HandOver` transfers leadership, and `Record` writes a flight recording.
            Request::Propose(Proposal::Command(_)) | Request::HandOver { .. } | Request::Record => {
                RequestEffect::NotIdempotent
            }
            // A request to a partition, which only `PartitionCall` may retry.
            Request::Ask { .. } => RequestEffect::NotIdempotent,
            Request::Propose(Proposal::Once { .. } | Proposal::Open { .. } | Proposal::Metadata(_))
            | Request::AddMember { .. }
            | Request::ChangeMembers(_) => RequestEffect::Idempotent,
            Request::Query { .. }
            | Request::Status
            | Request::Entries { .. }
            | Request::Members
            | Request::Metadata
            | Request::FollowMetadata { .. }
            | Request::Explain { .. } => RequestEffect::Read,
            Request::QueryStale { .. } => {
                // A `NodeRequest` is encoded as a stale query. So are partition requests, which are skipped because decoding them
                // would copy their records.
                let is_partition_request = request.is_of_records();
                if !is_partition_request
                    && let RemoteRequest::Node(node_request) = RemoteRequest::from(request.clone())
                {
                    RequestEffect::of_node_request(&node_request)
                } else {
                    RequestEffect::Read
                }
            }
        }
    }

    fn of_node_request(request: &NodeRequest) -> RequestEffect {
        match request {
            NodeRequest::ChangePolicy(_)
            | NodeRequest::EndSessions(_)
            | NodeRequest::SetReplicationFactor(_)
            | NodeRequest::Enroll(EnrollmentRequest::Change(_)) => RequestEffect::Idempotent,
            NodeRequest::Health
            | NodeRequest::Snapshot
            | NodeRequest::Lineage
            | NodeRequest::Enroll(_)
            | NodeRequest::AwaitApplied(_)
            | NodeRequest::Export(..)
            | NodeRequest::SetScrubRate(_)
            | NodeRequest::SetPriority(_)
            | NodeRequest::Policy
            | NodeRequest::Access(_)
            | NodeRequest::ListMoves
            | NodeRequest::VirtualNodes => RequestEffect::Read,
        }
    }
}

/// What a client knows about the attempts of a request so far, and whether it may send the request again.
#[derive(Clone, Debug)]
pub(super) struct Attempts {
    /// Whether the request may be sent again although a node may have carried it out.
    pub(super) is_safe_to_repeat: bool,
    /// Whether a node may have carried it out.
    pub(super) may_have_happened: bool,
    /// Reason for the last failure.
    pub(super) last_reason: Option<String>,
    /// Reason for the last rejection of the client's certificate, which a later failure of another node must not hide.
    pub(super) certificate_refusal: Option<String>,
}

impl Attempts {
    pub(super) fn new(is_safe_to_repeat: bool) -> Attempts {
        Attempts { is_safe_to_repeat, may_have_happened: false, last_reason: None, certificate_refusal: None }
    }

    /// Records a failed attempt. Returns whether another one is allowed.
    pub(super) fn record_failure(&mut self, reason: String, may_have_happened: bool) -> bool {
        self.last_reason = Some(reason);
        self.may_have_happened |= may_have_happened;
        self.is_safe_to_repeat || !self.may_have_happened
    }

    /// Returns the reason for the last failure, followed by any earlier refusal of the certificate.
    pub(super) fn describe_failure(&self) -> String {
        let last_reason = self.last_reason.as_deref().unwrap_or(NO_ATTEMPT_REASON);
        match &self.certificate_refusal {
            Some(refusal) if refusal != last_reason => format!("{last_reason}; {refusal}"),
            Some(_) | None => last_reason.to_owned(),
        }
    }
}

/// The retry state of one request, from its first attempt to its outcome.
///
/// Call [`begin`](Self::begin) to get a node, send the request there, and pass the result to
/// [`answered`](Self::answered). Repeat until that returns [`Next::Done`]. After an attempt with an unknown outcome,
/// only queries and idempotent commands are retried.
#[derive(Clone, Debug)]
#[doc(alias = "RetryState")]
pub struct Call {
    attempts: Attempts,
    /// Whether the request is a `Request::Propose`.
    is_proposal: bool,
    /// Whether the request does not change the replicated state, so that its outcome is never unknown.
    is_read: bool,
    /// Whether the next attempt may go to the *local* node, which runs in the client's process. Only a query's first attempt may.
    may_use_local: bool,
    /// Whether the last attempt went to that local node.
    was_last_attempt_local: bool,
    /// Whether the last attempt followed a redirect without a backoff.
    followed_redirect: bool,
    /// Which nodes have refused the client's certificate during this request.
    refusals: Refusals,
    /// Whether the request is a proposal with a non-empty command for the state machine.
    has_command: bool,
    deadline: Instant,
    /// `None` before the first attempt.
    first_attempt_at: Option<Instant>,
    /// Time at which the last attempt began. It has no meaning before the first one.
    attempt_started_at: Instant,
}

impl Call {
    /// Creates the state for a request that may be retried until `deadline`.
    #[must_use]
    pub fn new(request: &Request, deadline: Instant) -> Call {
        let effect = RequestEffect::of(request);
        let is_safe_to_repeat = effect != RequestEffect::NotIdempotent;
        let command = if let Request::Propose(proposal) = request { proposal.command() } else { None };
        let has_command = command.is_some_and(|command| !command.is_empty());
        Call {
            attempts: Attempts::new(is_safe_to_repeat),
            is_proposal: matches!(request, Request::Propose(_)),
            is_read: effect == RequestEffect::Read,
            may_use_local: matches!(request, Request::Query { .. }),
            was_last_attempt_local: false,
            followed_redirect: false,
            refusals: Refusals::default(),
            has_command,
            deadline,
            first_attempt_at: None,
            attempt_started_at: Instant::ORIGIN,
        }
    }

    /// Starts an attempt, and returns the address of the node to send it to.
    ///
    /// # Errors
    ///
    /// Returns the final error of the request if its deadline has passed, or if `nodes` is empty.
    pub fn begin(&mut self, now: Instant, nodes: &mut Nodes) -> Result<PeerName, ClientError> {
        if now >= self.deadline || self.is_too_late_for_write(now) {
            return Err(self.final_error());
        }
        self.first_attempt_at.get_or_insert(now);
        self.attempt_started_at = now;
        let local_address = if self.may_use_local { nodes.usable_local_address(now) } else { None };
        self.may_use_local = false;
        self.was_last_attempt_local = local_address.is_some();
        match local_address {
            Some(address) => Ok(address),
            None => nodes.choose(now).ok_or_else(|| self.final_error()),
        }
    }

    /// Handles the outcome of an attempt at `address`, and returns the next step.
    pub fn answered(
        &mut self,
        now: Instant,
        address: &PeerName,
        outcome: Result<Reply, Failure>,
        nodes: &mut Nodes,
    ) -> Next {
        let (reason, failure_kind) = match outcome {
            Ok(Reply::Rejected(rejection)) => {
                let rejection = compat::rejection::decode(rejection);
                if let Rejection::Denied(reason) = &rejection
                    && DenialKind::of(reason) == DenialKind::Revoked
                {
                    self.refusals.record_certificate_refusal(address, rejection.clone().into(), nodes);
                    (reason.clone(), FailureKind::CertificateRefused)
                } else {
                    self.refusals.record_other_rejection(address, &rejection, nodes);
                    return self.on_rejection(now, rejection, address, nodes);
                }
            }
            Ok(Reply::Unknown) => {
                let reason =
                    "the node lost its leadership, or the response exceeded 16 MiB or its free memory";
                (reason.to_owned(), FailureKind::OutcomeUnknown)
            }
            Ok(reply) => {
                if let Reply::Members(members) = &reply {
                    nodes.set_members(members);
                }
                if !self.was_last_attempt_local {
                    nodes.record_success(address);
                }
                return Next::Done(Ok(reply));
            }
            Err(Failure::TooLarge(length)) => {
                // A node with a higher limit may have carried out an earlier attempt.
                let error = if self.is_outcome_unknown() {
                    self.final_error()
                } else {
                    Failure::TooLarge(length).into()
                };
                return Next::Done(Err(error));
            }
            Err(Failure::Lost(reason)) => (reason, FailureKind::OutcomeUnknown),
            Err(Failure::NotSent(reason)) => {
                self.refusals.record_unreachable(address);
                (reason, FailureKind::NotSent)
            }
            Err(Failure::Refused(reason)) => {
                let refusal = prefix_with_address(address, &reason);
                self.refusals.record_certificate_refusal(
                    address,
                    ClientError::certificate_refused(&refusal),
                    nodes,
                );
                self.attempts.certificate_refusal = Some(refusal);
                (reason, FailureKind::CertificateRefused)
            }
        };
        self.avoid_node(now, address, failure_kind, nodes);
        let may_have_happened = failure_kind == FailureKind::OutcomeUnknown;
        let is_cut_short = !may_have_happened && now >= self.deadline;
        // If the deadline has cut this attempt short, the previous attempt's reason is more informative.
        let reason = match self.attempts.last_reason.take() {
            Some(previous_reason) if is_cut_short => previous_reason,
            Some(_) | None => prefix_with_address(address, &reason),
        };
        let may_retry = self.attempts.record_failure(reason, may_have_happened);
        if may_retry && !self.refusals.is_denial_final() {
            Next::Pause
        } else {
            Next::Done(Err(self.final_error()))
        }
    }

    /// Returns to the earlier attempt that began at `started_at`, to handle its late reply.
    pub(super) fn resume_attempt(&mut self, started_at: Instant) {
        self.attempt_started_at = started_at;
    }

    /// Makes later attempts avoid the node at which an attempt has failed.
    fn avoid_node(&self, now: Instant, address: &PeerName, failure_kind: FailureKind, nodes: &mut Nodes) {
        if self.was_last_attempt_local {
            nodes.back_off_from_local_node(now);
        } else if failure_kind == FailureKind::CertificateRefused {
            nodes.record_certificate_refusal(now, address);
        } else {
            nodes.avoid(now, address);
        }
        // If most nodes refuse the certificate, they are not at fault. Avoiding them would make the client prefer a node that
        // is partitioned and has missed the revocation.
        for refusing_node in self.refusals.refusing_nodes_if_majority() {
            nodes.stop_avoiding(refusing_node);
        }
    }

    /// Handles a rejection that is not about the client's certificate.
    fn on_rejection(
        &mut self,
        now: Instant,
        rejection: Rejection,
        address: &PeerName,
        nodes: &mut Nodes,
    ) -> Next {
        // Nodes accept queries of any length, so the limit applies to the answer.
        if let Rejection::TooLarge { length, limit } = rejection
            && !self.is_proposal
        {
            return Next::Done(Err(ClientError::AnswerTooLarge { length, limit }));
        }
        let may_have_happened = false;
        let may_retry = self.attempts.record_failure(format!("{address}: {rejection}"), may_have_happened);
        let can_retry_succeed = if self.was_last_attempt_local {
            nodes.back_off_from_local_node(now);
            // A rejection by the local node must not change which remote node is preferred, so it is applied to a copy.
            nodes.clone().handle_rejection(now, &rejection, address, self.is_proposal)
        } else {
            nodes.handle_rejection(now, &rejection, address, self.is_proposal)
        };
        if !can_retry_succeed || !may_retry {
            // Another node may have carried out an earlier attempt, although this one rejects the request.
            let error = if self.is_outcome_unknown() { self.final_error() } else { rejection.into() };
            return Next::Done(Err(error));
        }
        let is_busy_until_deadline = rejection == Rejection::Busy && self.is_too_late_for_busy_leader(now);
        if self.refusals.is_denial_final() || is_busy_until_deadline {
            return Next::Done(Err(self.final_error()));
        }
        // Of consecutive redirects, every second one waits for a backoff, so that a cycle of redirects is not a busy loop.
        let is_redirect =
            matches!(&rejection, Rejection::NotLeader { address: Some(leader), .. } if leader != address);
        let should_retry_at_once = is_redirect && !self.followed_redirect;
        self.followed_redirect = should_retry_at_once;
        if should_retry_at_once { Next::AtOnce } else { Next::Pause }
    }

    /// Returns whether another attempt of a write could outlast the deadline. That would turn a failure that is known to have
    /// had no effect into an unknown outcome.
    fn is_too_late_for_write(&self, now: Instant) -> bool {
        if self.is_read || self.may_have_happened() {
            return false;
        }
        let Some(first_attempt_at) = self.first_attempt_at else { return false };
        let request_timeout = self.deadline.saturating_since(first_attempt_at);
        // The margin is at most 10% of the timeout.
        let margin = REJECTION_LATENCY_MAX.min(request_timeout / 10);
        now + margin > self.deadline
    }

    /// Returns whether another attempt at a busy leader could outlast the deadline, and so leave the outcome unknown.
    fn is_too_late_for_busy_leader(&self, now: Instant) -> bool {
        if !self.has_command || self.may_have_happened() {
            return false;
        }
        let first_attempt_at = self.first_attempt_at.unwrap_or(now);
        let request_timeout = self.deadline.saturating_since(first_attempt_at);
        // The margin is at most 40% of the timeout.
        let margin = BUSY_LEADER_LATENCY_MAX.min(request_timeout / 5 * 2);
        now + margin > self.deadline
    }

    /// Returns the error for a request that is not retried again.
    fn final_error(&self) -> ClientError {
        let reason = self.attempts.describe_failure();
        if self.is_outcome_unknown() {
            return ClientError::Unknown(reason);
        }
        match self.refusals.denial() {
            Some(denial) => denial.clone(),
            None => ClientError::Unavailable(reason),
        }
    }

    /// Returns whether an attempt may have changed the state of the cluster.
    fn is_outcome_unknown(&self) -> bool {
        self.may_have_happened() && !self.is_read
    }

    /// Returns the error for a request whose client was closed.
    #[cfg(feature = "quic-base")]
    pub(crate) fn closed_error(&self) -> ClientError {
        if self.is_outcome_unknown() { self.final_error() } else { ClientError::Closed }
    }

    /// Returns whether the request leaves the replicated state unchanged.
    pub(crate) fn is_read(&self) -> bool {
        self.is_read
    }

    /// Returns whether a failed attempt may have taken effect.
    #[must_use]
    pub fn may_have_happened(&self) -> bool {
        self.attempts.may_have_happened
    }

    /// Returns the time at which the last attempt began.
    pub(crate) fn attempt_started_at(&self) -> Instant {
        self.attempt_started_at
    }

    /// Returns the deadline of the request.
    pub(super) fn deadline(&self) -> Instant {
        self.deadline
    }

    /// Returns a random backoff of 10 to 60 ms, so that clients do not retry in lockstep.
    #[must_use]
    pub fn pause(rng: &mut Stream) -> Duration {
        Duration::from_millis(rng.between(BACKOFF_MS.start, BACKOFF_MS.end))
    }
}

/// Prefixes the reason for a failure with the node's address, unless the reason already starts with it.
pub(crate) fn prefix_with_address(address: &PeerName, reason: &str) -> String {
    let has_address = reason.strip_prefix(address.as_str()).is_some_and(|rest| rest.starts_with([' ', ':']));
    if has_address { reason.to_owned() } else { format!("{address}: {reason}") }
}

#[cfg(test)]
mod tests {
    use core::assert_matches;

    use bytes::Bytes;

    use super::*;
    use crate::base::id::LogIndex;
    use crate::cluster_state::session::Ticket;

    const NOW: Instant = Instant::ORIGIN;

    fn name(node: u8) -> PeerName {
        format!("node{node}:9093").parse().unwrap()
    }

    fn nodes() -> Nodes {
        Nodes::new(vec![name(1), name(2), name(3)])
    }

    fn call(request: &Request) -> Call {
        Call::new(request, NOW + Duration::from_secs(30))
    }

    fn command() -> Call {
        call(&Request::Propose(Proposal::Command(Bytes::from("a"))))
    }

    fn query() -> Call {
        call(&Request::Query { query: Bytes::new() })
    }

    fn rejected(call: &mut Call, nodes: &mut Nodes, asked: u8, rejection: Rejection) -> Next {
        call.answered(NOW, &name(asked), Ok(Reply::Rejected(rejection)), nodes)
    }

    fn revoked() -> Rejection {
        Rejection::Denied("shop.client is revoked; ask an operator".to_owned())
    }

    fn hint(node: u8) -> Rejection {
        Rejection::NotLeader { leader: None, address: Some(name(node)) }
    }

    #[test]
    fn client_has_lost_its_access_only_if_most_nodes_refuse_it() {
        for (refusing, is_certificate_refused) in [([1, 1, 1], false), ([1, 2, 1], true)] {
            let mut call = query();
            let mut nodes = nodes();
            for node in refusing {
                call.answered(
                    NOW,
                    &name(node),
                    Err(Failure::Refused("it has expired".to_owned())),
                    &mut nodes,
                );
            }
            assert_eq!(call.final_error().denial(), is_certificate_refused.then_some(DenialKind::Expired));
            rejected(&mut call, &mut nodes, 1, Rejection::Busy);
            assert_eq!(call.final_error().denial(), None);
        }
    }

    #[test]
    fn revocation_at_one_node_does_not_end_a_request_that_another_accepts() {
        let mut call = query();
        let mut nodes = nodes();
        for _ in 0..4 {
            assert_eq!(rejected(&mut call, &mut nodes, 1, revoked()), Next::Pause);
            assert_eq!(rejected(&mut call, &mut nodes, 2, Rejection::Unconfirmed), Next::Pause);
        }
        assert_eq!(rejected(&mut call, &mut nodes, 3, revoked()), Next::Done(Err(revoked().into())));
        let next: Vec<_> = (0..3).filter_map(|_| nodes.choose(NOW)).collect();
        assert_eq!(next, [1, 2, 3].map(name), "nodes that are right are not avoided");
    }

    #[test]
    fn node_that_confirms_the_refusal_of_a_majority_is_not_avoided() {
        let mut call = query();
        let mut nodes = nodes();
        for node in [1, 2, 3] {
            rejected(&mut call, &mut nodes, node, revoked());
        }
        let next: Vec<_> = (0..3).filter_map(|_| nodes.choose(NOW)).collect();
        assert_eq!(next, [1, 2, 3].map(name));
    }

    #[test]
    fn majority_that_refuses_different_requests_is_not_avoided() {
        let mut nodes = nodes();
        for (refusing, expected) in [(2, [1, 3]), (3, [1, 2])] {
            assert_eq!(rejected(&mut query(), &mut nodes, refusing, revoked()), Next::Pause);
            let next: Vec<_> = (0..2).filter_map(|_| nodes.choose(NOW)).collect();
            assert_eq!(next, expected.map(name));
        }
    }

    #[test]
    fn node_that_is_out_of_service_does_not_dispute_a_revocation() {
        for rejection in [Rejection::NotFormed, Rejection::Halted] {
            let mut call = command();
            let mut nodes = Nodes::new((1..=4).map(name).collect());
            call.answered(NOW, &name(2), Err(Failure::NotSent("down".to_owned())), &mut nodes);
            assert_eq!(rejected(&mut call, &mut nodes, 4, rejection), Next::Pause);
            for node in [1, 3, 1] {
                assert_eq!(rejected(&mut call, &mut nodes, node, revoked()), Next::Pause);
            }
            assert_eq!(rejected(&mut call, &mut nodes, 3, revoked()), Next::Done(Err(revoked().into())));
        }
    }

    #[test]
    fn first_redirect_is_followed_immediately_and_the_next_after_a_backoff() {
        let mut call = command();
        let mut nodes = nodes();
        assert_eq!(rejected(&mut call, &mut nodes, 1, hint(2)), Next::AtOnce);
        assert_eq!(call.begin(NOW, &mut nodes), Ok(name(2)));
        assert_eq!(rejected(&mut call, &mut nodes, 2, hint(1)), Next::Pause);
        assert_eq!(rejected(&mut call, &mut nodes, 1, hint(2)), Next::AtOnce);
    }

    #[test]
    fn a_command_is_not_retried_at_a_busy_leader_shortly_before_its_deadline() {
        let mut call = command();
        let mut nodes = nodes();
        call.begin(NOW, &mut nodes).unwrap();
        let mut busy = |seconds| {
            let reply = Reply::Rejected(Rejection::Busy);
            call.answered(NOW + Duration::from_secs(seconds), &name(1), Ok(reply), &mut nodes)
        };
        assert_eq!(busy(25), Next::Pause);
        assert_matches!(busy(27), Next::Done(Err(ClientError::Unavailable(_))));
    }

    #[test]
    fn a_rejected_command_is_not_sent_again_just_before_its_deadline() {
        let mut call = command();
        let mut nodes = nodes();
        call.begin(NOW, &mut nodes).unwrap();
        rejected(&mut call, &mut nodes, 1, hint(2));
        let last = call.begin(call.deadline() - Duration::from_millis(5), &mut nodes);
        assert_matches!(last, Err(ClientError::Unavailable(_)));
    }

    #[test]
    fn redirect_to_the_same_node_is_ignored() {
        let mut call = command();
        let mut nodes = nodes();
        assert_eq!(call.begin(NOW, &mut nodes), Ok(name(1)));
        assert_eq!(rejected(&mut call, &mut nodes, 1, hint(1)), Next::Pause);
        assert_eq!(call.begin(NOW, &mut nodes), Ok(name(2)));
    }

    #[test]
    fn avoided_nodes_are_tried_if_all_others_are_out_of_service() {
        for (rejection, next) in [(Rejection::NotFormed, 1), (Rejection::Halted, 1), (hint(3), 3)] {
            let mut call = query();
            let mut nodes = nodes();
            for node in [1, 2] {
                assert_eq!(call.begin(NOW, &mut nodes), Ok(name(node)));
                call.answered(NOW, &name(node), Err(Failure::NotSent("no route".to_owned())), &mut nodes);
            }
            assert_eq!(call.begin(NOW, &mut nodes), Ok(name(3)));
            rejected(&mut call, &mut nodes, 3, rejection);
            assert_eq!(call.begin(NOW, &mut nodes), Ok(name(next)));
        }
    }

    #[test]
    fn query_fails_over_from_a_busy_or_partitioned_node() {
        for rejection in [Rejection::Unconfirmed, Rejection::Busy] {
            let mut call = query();
            let mut nodes = nodes();
            nodes.prefer(Some(name(2)));
            assert_eq!(rejected(&mut call, &mut nodes, 2, rejection), Next::Pause);
            assert_eq!(call.begin(NOW, &mut nodes), Ok(name(1)));
        }
    }

    #[test]
    fn unreachable_node_is_tried_last() {
        let mut call = query();
        let mut nodes = nodes();
        let failed = || Err(Failure::NotSent("it does not answer".to_owned()));
        let mut asked = Vec::new();
        for _ in 0..4 {
            let address = call.begin(NOW, &mut nodes).unwrap();
            if address == name(2) {
                assert_eq!(call.answered(NOW, &address, failed(), &mut nodes), Next::Pause);
            } else {
                rejected(&mut call, &mut nodes, u8::from(address == name(1)) * 2 + 1, Rejection::Unconfirmed);
            }
            asked.push(address);
        }
        assert_eq!(asked, [name(1), name(2), name(3), name(1)]);
        assert_eq!(call.begin(NOW, &mut nodes), Ok(name(3)));
        let later = NOW + Duration::from_secs(6);
        assert_eq!(call.begin(later, &mut nodes), Ok(name(1)));
        assert_eq!(call.begin(later, &mut nodes), Ok(name(2)));
    }

    #[test]
    fn only_idempotent_commands_are_retried_after_a_lost_reply() {
        let lost = || Err(Failure::Lost("the connection broke".to_owned()));
        let next = command().answered(NOW, &name(1), lost(), &mut nodes());
        assert_matches!(next, Next::Done(Err(ClientError::Unknown(_))));
        let ticket = Ticket { session: LogIndex::new(5), number: 1, oldest: 1 };
        let once = Request::Propose(Proposal::Once { ticket, command: Bytes::from("a") });
        let mut once = call(&once);
        let mut nodes = nodes();
        assert_eq!(once.answered(NOW, &name(1), lost(), &mut nodes), Next::Pause);
        assert_matches!(
            rejected(&mut once, &mut nodes, 2, Rejection::Forbidden),
            Next::Done(Err(ClientError::Unknown(_))),
            "the first attempt may have been carried out"
        );
    }

    #[test]
    fn retry_that_is_too_large_leaves_the_outcome_unknown() {
        let ticket = Ticket { session: LogIndex::new(5), number: 1, oldest: 1 };
        let mut once = call(&Request::Propose(Proposal::Once { ticket, command: Bytes::from("a") }));
        assert_eq!(once.answered(NOW, &name(1), Ok(Reply::Unknown), &mut nodes()), Next::Pause);
        let next = once.answered(NOW, &name(2), Err(Failure::TooLarge(9)), &mut nodes());
        assert_matches!(next, Next::Done(Err(ClientError::Unknown(_))));
    }

    #[test]
    fn the_outcome_of_a_query_is_never_unknown() {
        let mut call = query();
        let mut nodes = nodes();
        let lost = Err(Failure::Lost("the connection broke".to_owned()));
        assert_eq!(call.answered(NOW, &name(1), lost, &mut nodes), Next::Pause);
        let late = call.begin(call.deadline(), &mut nodes);
        assert_matches!(late, Err(ClientError::Unavailable(reason)) if reason.contains("broke"));
    }

    #[test]
    fn request_fails_when_all_nodes_reject_the_certificate() {
        let mut call = query();
        let mut nodes = nodes();
        let refused = || Err(Failure::Refused("expired".to_owned()));
        assert_eq!(call.answered(NOW, &name(1), refused(), &mut nodes), Next::Pause);
        assert_eq!(call.answered(NOW, &name(2), refused(), &mut nodes), Next::Pause);
        let next = call.answered(NOW, &name(3), refused(), &mut nodes);
        assert_matches!(next, Next::Done(Err(ClientError::Rejected(Rejection::Denied(_)))));
    }

    #[test]
    fn a_node_that_is_down_does_not_hide_that_another_one_rejects_the_certificate() {
        let mut call = query();
        let mut nodes = nodes();
        call.answered(NOW, &name(1), Err(Failure::Refused("revoked".to_owned())), &mut nodes);
        call.answered(NOW, &name(2), Err(Failure::NotSent("down".to_owned())), &mut nodes);
        let reason = "node2:9093: down; node1:9093: revoked".to_owned();
        assert_eq!(call.begin(call.deadline(), &mut nodes), Err(ClientError::Unavailable(reason)));
    }

    #[test]
    fn only_the_first_attempt_of_a_query_goes_to_the_in_process_node() {
        let mut call = query();
        let mut nodes = nodes();
        nodes.set_own(name(3));
        assert_eq!(call.begin(NOW, &mut nodes), Ok(name(3)));
        assert_eq!(rejected(&mut call, &mut nodes, 3, Rejection::Unconfirmed), Next::Pause);
        assert_eq!(call.begin(NOW, &mut nodes), Ok(name(1)));
        assert_eq!(command().begin(NOW, &mut nodes), Ok(name(2)));
        nodes.prefer(Some(name(2)));
        assert_eq!(query().begin(NOW, &mut nodes), Ok(name(2)), "it could not answer a moment ago");
        assert_eq!(query().begin(NOW + Duration::from_secs(5), &mut nodes), Ok(name(3)));
    }

    #[test]
    fn failure_of_the_in_process_node_keeps_the_preferred_node() {
        let mut call = query();
        let mut nodes = nodes();
        nodes.set_own(name(3));
        nodes.prefer(Some(name(2)));
        assert_eq!(call.begin(NOW, &mut nodes), Ok(name(3)));
        assert_eq!(rejected(&mut call, &mut nodes, 3, Rejection::Unconfirmed), Next::Pause);
        assert_eq!(call.begin(NOW, &mut nodes), Ok(name(2)));
    }

    #[test]
    fn redirect_does_not_revive_a_command_with_an_unknown_outcome() {
        let mut call = command();
        let mut nodes = nodes();
        call.answered(NOW, &name(1), Ok(Reply::Unknown), &mut nodes);
        let next = rejected(&mut call, &mut nodes, 1, hint(2));
        assert_matches!(next, Next::Done(Err(ClientError::Unknown(_))));
    }
}
