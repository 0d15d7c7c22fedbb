//! Names the topics of a request in the audit log.
//!
//! Requests have only IDs, and no name is left of a deleted topic. So the node is asked just before it gets the request.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use crate::base::id::TopicId;
use crate::cluster_state::session::Proposal;
use crate::node::protocol::request::{AccessAnswer, AccessQuery, NodeRequest, RemoteRequest};
use crate::node::{Reply, Request};
use crate::partition::metadata::Command;

/// The names of the topics of one request, once the node has answered.
#[derive(Clone, Default)]
pub(in crate::driver) struct TopicNames(Arc<OnceLock<Vec<(TopicId, String)>>>);

impl TopicNames {
    /// Returns the request for the names, if a request changes existing topics.
    pub(super) fn lookup_request(request: &RemoteRequest) -> Option<Request> {
        let topic_ids: BTreeSet<TopicId> =
            if let RemoteRequest::Propose(Proposal::Metadata(command)) = request {
                [topic_of(command)?].into()
            } else if let RemoteRequest::Exchange(_, exchange) = request {
                exchange.deletions().map(|(partition, _)| partition.topic).collect()
            } else if let RemoteRequest::Node(NodeRequest::SetFactor(change)) = request {
                [change.topic].into()
            } else {
                return None;
            };
        Some(NodeRequest::Access(AccessQuery::TopicNames(topic_ids.into_iter().collect())).into())
    }

    pub(in crate::driver) fn on_reply(&self, reply: &Reply) {
        if let Some(AccessAnswer::TopicNames(names)) = reply.node_answer() {
            self.0.get_or_init(|| names);
        }
    }

    /// Appends the names to the description of their request.
    pub(super) fn append_to(&self, description: &mut String) {
        let Some(names) = self.0.get() else { return };
        for (id, name) in names {
            description.push_str(&format!("; topic {id} is {name:?}"));
        }
    }
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the others are about nodes, or about many topics")]
fn topic_of(command: &Command) -> Option<TopicId> {
    match command {
        Command::DeleteTopic { topic }
        | Command::AddPartitions { topic, .. }
        | Command::ConfigureTopic { topic, .. } => Some(*topic),
        Command::ElectLeader { partition, .. }
        | Command::StartReassignment { partition, .. }
        | Command::CancelReassignment { partition, .. } => Some(partition.topic),
        _ => None,
    }
}
