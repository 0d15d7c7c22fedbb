//! Tracks the requests for records that a process has not answered yet, so that the checkers learn what each answer means.
//!
//! A request has one or more *questions*, each for one partition. It is either a single question (`Request::Ask`), or
//! an *exchange*: a set of questions in a session of the client, where a tag identifies each one. A later reply in the
//! same session may carry the answer.
//!
//! A [`Claim`] is the fact that the answer to a question will assert, and that the checkers then verify.

use rivven_cluster::id::{LeaderEpoch, PartitionId, RequestId};
use rivven_cluster::node::{Reply, Request};
use rivven_cluster::partition::replica::io::{Acks, Stamp};
use rivven_cluster::partition::replicas::exchange::Question;
use rivven_cluster::partition::replicas::io::{Answer, Consume, PartitionRequest, Produce};
use rivven_cluster::sorted_map::SortedMap;

use crate::cluster::checkers::ClientResponse;
use crate::cluster::observe::questions::{partition_requests_in, partition_responses_in};

/// What the answer to a question claims about committed records.
enum Claim {
    /// The batch with this producer ID and sequence number is committed.
    Committed(Stamp),
    /// The answer has the records that `consume` asks for.
    Records {
        consume: Consume,
        /// Epoch in which the node led the partition when the request arrived. `None` if it did not lead, or for a single question.
        request_epoch: Option<LeaderEpoch>,
    },
    /// The partition ends at the high watermark in the answer. `request_epoch` is as for `Records`.
    EndOffset { request_epoch: Option<LeaderEpoch> },
    /// The records before the start offset in the answer are deleted.
    Deleted,
}

/// The claims of the questions that one process has not answered yet.
#[derive(Default)]
pub(super) struct PartitionRequestTracker {
    /// The session of each request. A request outside of a session uses its own ID as the session.
    session_ids: SortedMap<RequestId, u64>,
    pending_claims: SortedMap<QuestionId, PendingClaim>,
}

/// The claim of an unanswered question, and the partition that it is about.
struct PendingClaim {
    partition: PartitionId,
    claim: Claim,
}

/// Identifies a question among those of all clients.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct QuestionId {
    session: u64,
    tag: u64,
}

impl PartitionRequestTracker {
    /// Records the questions of a request. `epoch_if_leader` returns the epoch in which this process leads a partition.
    pub(super) fn record_request(
        &mut self,
        request_id: RequestId,
        request: &Request,
        epoch_if_leader: impl Fn(PartitionId) -> Option<LeaderEpoch>,
    ) {
        let is_partition_request = request.is_of_records();
        if !is_partition_request {
            return;
        }
        let session = match request.exchange() {
            Some(exchange) => exchange.session,
            None => request_id.value(),
        };
        self.session_ids.insert(request_id, session);
        for (tag, partition, question) in partition_requests_in(request) {
            let is_single_question = matches!(request, Request::Ask { .. });
            let request_epoch = if is_single_question { None } else { epoch_if_leader(partition) };
            if let Some(claim) = Claim::for_question(&question, request_epoch) {
                self.pending_claims.insert(QuestionId { session, tag }, PendingClaim { partition, claim });
            }
        }
    }

    /// Removes the claims that a reply answers, and returns what the client learns from it.
    pub(super) fn take_responses(&mut self, request_id: RequestId, reply: &Reply) -> Vec<ClientResponse> {
        let Some(session) = self.session_ids.remove(&request_id) else { return Vec::new() };
        let mut responses = Vec::new();
        for (tag, answer) in partition_responses_in(reply) {
            // A question that has failed has no answer, but its claim is removed, too.
            let pending_claim = self.pending_claims.remove(&QuestionId { session, tag });
            if let Some(PendingClaim { partition, claim }) = pending_claim
                && let Some(answer) = answer
                && let Some(response) = claim.into_response(partition, answer)
            {
                responses.push(response);
            }
        }
        responses
    }
}

impl Claim {
    /// Returns what the answer to a question will claim, if anything.
    fn for_question(question: &Question, request_epoch: Option<LeaderEpoch>) -> Option<Claim> {
        // An epoch lookup, a dry run of a produce request (`Admits`) and a search by timestamp claim nothing.
        if matches!(question, Question::Epoch(_) | Question::Admits(..) | Question::Search(_)) {
            return None;
        }
        if matches!(question, Question::Delete(_)) {
            return Some(Claim::Deleted);
        }
        // Each other question is a variation of a produce, consume or offsets request, which `plain` returns. A produce request
        // claims something only with `Acks::All` and a stamp: the producer ID and sequence number that identify its batch.
        match question.plain() {
            PartitionRequest::Produce(Produce { acks: Acks::All, stamp, .. }) => stamp.map(Claim::Committed),
            PartitionRequest::Consume(consume) => Some(Claim::Records { consume, request_epoch }),
            PartitionRequest::Offsets => Some(Claim::EndOffset { request_epoch }),
            PartitionRequest::Produce(_) => None,
        }
    }

    /// Returns what a client learns about a partition from `answer`, if anything.
    fn into_response(self, partition: PartitionId, answer: Answer) -> Option<ClientResponse> {
        match (self, answer) {
            (Claim::Committed(stamp), Answer::Produced { first: Some(first_offset) }) => {
                Some(ClientResponse::Acknowledged { partition, first: first_offset, stamp })
            }
            (Claim::Records { consume, .. }, Answer::Consumed { batches, .. }) if !batches.is_empty() => {
                Some(ClientResponse::Read { partition, from: consume.from, batches })
            }
            (Claim::Records { consume, request_epoch }, Answer::Consumed { high_watermark: end, .. }) => {
                // An empty answer shows the end only if it comes from the leader, because a follower may lag.
                let may_be_from_follower = consume.from_anybody;
                let shows_end = !may_be_from_follower && consume.from >= end;
                shows_end.then_some(ClientResponse::End { partition, end, request_epoch })
            }
            (Claim::EndOffset { request_epoch }, Answer::Offsets { high_watermark: end, .. }) => {
                Some(ClientResponse::End { partition, end, request_epoch })
            }
            (Claim::Deleted, Answer::Offsets { start, .. }) => {
                Some(ClientResponse::Deleted { partition, start })
            }
            (_, _) => None,
        }
    }
}
