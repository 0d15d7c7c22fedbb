//! The requests of producers and consumers and their responses, whether they travel alone or in an exchange.

use rivven_cluster::id::PartitionId;
use rivven_cluster::node::{Reply, Request};
use rivven_cluster::partition::replicas::exchange::Question;
use rivven_cluster::partition::replicas::io::Answer;

/// Returns the partition requests in a request, with their tags. One that travels alone has the tag 0.
pub(crate) fn questions(request: &Request) -> Vec<(u64, PartitionId, Question)> {
    if let Request::Ask { partition, ask, .. } = request {
        return vec![(0, *partition, Question::Plain(ask.clone()))];
    }
    let tagged = request.exchange().into_iter().flat_map(|exchange| exchange.questions);
    tagged.map(|(tag, addressed)| (tag, addressed.partition, addressed.question)).collect()
}

/// Returns the tags that a reply responds to, each with its response if that is no error.
pub(crate) fn answers(reply: &Reply) -> Vec<(u64, Option<Answer>)> {
    if let Reply::Told(answer) = reply {
        return vec![(0, answer.clone().ok())];
    }
    let tagged = reply.exchanged().into_iter().flat_map(|exchanged| exchanged.answers);
    tagged.map(|(tag, answer)| (tag, answer.ok())).collect()
}
