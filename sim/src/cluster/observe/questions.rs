//! The requests of producers and consumers and their responses, whether they travel alone or in an exchange.

use rivven_cluster::id::PartitionId;
use rivven_cluster::node::{Reply, Request};
use rivven_cluster::partition::replicas::exchange::Question;
use rivven_cluster::partition::replicas::io::Answer;

/// The tag of a request or response that travels alone.
const NO_TAG: u64 = 0;

/// Returns the partition requests in a request, with their tags. One that travels alone has [`NO_TAG`].
pub(crate) fn partition_requests_in(request: &Request) -> Vec<(u64, PartitionId, Question)> {
    if let Request::Ask { partition, ask, .. } = request {
        return vec![(NO_TAG, *partition, Question::Plain(ask.clone()))];
    }
    let Some(exchange) = request.exchange() else { return Vec::new() };
    exchange
        .questions
        .into_iter()
        .map(|(tag, addressed)| (tag, addressed.partition, addressed.question))
        .collect()
}

/// Returns the tags that a reply responds to, each with its response if that is no error.
pub(crate) fn partition_responses_in(reply: &Reply) -> Vec<(u64, Option<Answer>)> {
    if let Reply::Told(answer) = reply {
        return vec![(NO_TAG, answer.clone().ok())];
    }
    let Some(exchanged) = reply.exchanged() else { return Vec::new() };
    exchanged.answers.into_iter().map(|(tag, answer)| (tag, answer.ok())).collect()
}
