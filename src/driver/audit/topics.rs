//! Names the topics of a request in the audit log.
//!
//! A request refers to topics only by ID, and the name of a topic is gone once the request has deleted it. So the driver
//! looks the names up at the node just before it submits the request.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use crate::base::id::TopicId;
use crate::cluster_state::session::Proposal;
use crate::node::protocol::request::{AccessAnswer, AccessQuery, NodeRequest, RemoteRequest};
use crate::node::{Reply, Request};
use crate::partition::metadata::Command;

/// The names of the topics of one request. Clones share them.
#[derive(Clone, Default)]
pub(in crate::driver) struct TopicNames {
    /// Pairs of ID and name. It is set when the node answers the lookup.
    names: Arc<OnceLock<Vec<(TopicId, String)>>>,
}

impl TopicNames {
    /// Returns the request that looks up the names, or `None` if `audited_request` is of a kind that changes no existing topic.
    pub(super) fn lookup_request(audited_request: &RemoteRequest) -> Option<Request> {
        let topic_ids = if let RemoteRequest::Propose(Proposal::Metadata(command)) = audited_request {
            let topic = topic_of(command)?;
            BTreeSet::from([topic])
        } else if let RemoteRequest::Exchange(_, exchange) = audited_request {
            // An exchange is a batch of requests to partitions, of which only the deletions of records are logged.
            exchange.deletions().map(|(partition, _offset)| partition.topic).collect()
        } else if let RemoteRequest::Node(NodeRequest::SetReplicationFactor(replication_change)) =
            audited_request
        {
            BTreeSet::from([replication_change.topic])
        } else {
            return None;
        };
        let query = AccessQuery::TopicNames(topic_ids.into_iter().collect());
        Some(NodeRequest::Access(query).into())
    }

    /// Stores the names from the reply to the lookup. Any other reply, such as a rejection, leaves them unset.
    pub(in crate::driver) fn on_reply(&self, reply: &Reply) {
        if let Some(AccessAnswer::TopicNames(names)) = reply.decode_node_reply() {
            // There is only one lookup, so the names are not set yet.
            let _ = self.names.set(names);
        }
    }

    /// Appends the names to the description of their request.
    pub(super) fn append_to(&self, description: &mut String) {
        let Some(names) = self.names.get() else { return };
        for (id, name) in names {
            description.push_str(&format!("; topic {id} is {name:?}"));
        }
    }
}

/// Returns the existing topic that a command changes, if there is exactly one.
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
