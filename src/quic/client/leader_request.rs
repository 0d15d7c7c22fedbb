//! Sends a request to the leader of a partition, and retries until it is answered or times out.
//!
//! [`PartitionCall`] decides when to retry. If the topic is deleted and recreated in the meantime, the request fails,
//! because it was meant for the old topic.

use core::time::Duration;

use tokio::time::{Instant, sleep};

use crate::client::{PartitionCall, PartitionError, Unanswered};
use crate::id::PartitionId;
use crate::node::Request;
use crate::partition::replicas::io::{Answer, PartitionRequest};
use crate::quic::{PartitionManager, Route, RouteBy};

/// Delay before the next attempt.
const PAUSE: Duration = Duration::from_millis(30);

/// Request to the leader of a partition.
pub(in crate::quic) struct Question<'a> {
    pub(in crate::quic) topic: &'a str,
    pub(in crate::quic) partition: u32,
    /// Expected ID of the partition, if an earlier request has found it.
    pub(in crate::quic) id: Option<PartitionId>,
    pub(in crate::quic) ask: PartitionRequest,
    /// Time during which a batch may be sent again once a node may have written it.
    pub(in crate::quic) repeats_for: Duration,
}

/// Sends the request to the leader until `deadline`. Returns the last route that it took, and its outcome.
pub(in crate::quic) async fn ask(
    partitions: &PartitionManager,
    question: &Question<'_>,
    deadline: Instant,
) -> (Option<Route>, Result<Answer, Unanswered>) {
    let Question { topic, partition, id, ask, repeats_for } = question;
    let (client, mut id) = (partitions.client(), *id);
    let until = client.now() + deadline.saturating_duration_since(Instant::now());
    let mut call = PartitionCall::new(ask, until, *repeats_for);
    let mut last = None;
    loop {
        let patience = match call.begin(client.now()) {
            Ok(patience) => patience,
            Err(unanswered) => return (last, Err(unanswered)),
        };
        let over = match partitions.route(topic, RouteBy::Partition(*partition)) {
            Ok(route) if *id.get_or_insert(route.partition) != route.partition => {
                call.not_sent(PartitionError::TopicReplaced((*topic).to_owned())).map(Err)
            }
            Ok(route) => {
                let request =
                    Request::Ask { partition: route.partition, epoch: Some(route.epoch), ask: ask.clone() };
                let outcome = client.attempt(&route.address, request, Instant::now() + patience).await;
                call.answered(&last.insert(route).address, outcome)
            }
            Err(error) => call.not_sent(error).map(Err),
        };
        if let Some(outcome) = over {
            return (last, outcome);
        }
        sleep(PAUSE.min(deadline.saturating_duration_since(Instant::now()))).await;
    }
}
