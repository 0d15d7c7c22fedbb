//! (Ours) Conservation of requests: a node replies to each request exactly once.
//!
//! Clients time out and retry, which hides a lost reply. So a run ends with a phase without clients, after which no request may
//! be unanswered.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::id::RequestId;
use rivven_cluster::node::Request;
use rivven_cluster::partition::replicas::io::PartitionRequest;
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, violated};

/// Request IDs from this one on mark internal inputs, which get no reply. A driver assigns only lower IDs.
const FIRST_RESERVED_ID: u64 = 1 << 63;

/// Tracks the requests that the process of each node has yet to answer.
#[derive(Default)]
pub struct Conservation {
    /// By node and request, the time from which the reply is due.
    open_requests: SortedMap<u64, SortedMap<RequestId, Duration>>,
}

impl Conservation {
    /// Records that a process of `node` started. It owes no replies for its predecessor.
    pub fn on_start(&mut self, node: u64) {
        self.open_requests.remove(&node);
    }

    /// Records a request to `node`.
    pub fn on_request(&mut self, node: u64, id: RequestId, request: &Request, now: Duration) {
        if id.value() >= FIRST_RESERVED_ID {
            return;
        }
        // A consumer's fetch is a long poll. Any other reply is due at once.
        let due_at = if let Request::Ask { ask: PartitionRequest::Consume(consume), .. } = request {
            now.saturating_add(consume.wait)
        } else {
            now
        };
        self.open_requests.entry(node).or_default().insert(id, due_at);
    }

    /// Checks that a reply of `node` answers an open request, and closes that request.
    pub fn on_reply(&mut self, node: u64, id: RequestId) -> Verdict {
        let was_open = self.open_requests.get_mut(&node).and_then(|requests| requests.remove(&id)).is_some();
        if !was_open {
            return violated(
                Rule::Conservation,
                format!("node {node} replies to request {id}, which is not open"),
            );
        }
        Ok(())
    }

    /// Describes an overdue request to one of these nodes.
    pub fn describe_overdue_request(&self, nodes: &BTreeSet<u64>, now: Duration) -> Option<String> {
        for node in nodes {
            let Some(requests) = self.open_requests.get(node) else { continue };
            if let Some((id, due_at)) = requests.iter().find(|(_, due_at)| **due_at <= now) {
                return Some(format!("node {node} has not replied to request {id} since {due_at:?}"));
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_has_exactly_one_reply() {
        let mut checker = Conservation::default();
        let id = RequestId::new(7);
        let nodes = [1].into();
        checker.on_request(1, id, &Request::Status, Duration::ZERO);
        assert!(checker.describe_overdue_request(&nodes, Duration::ZERO).is_some());
        assert_eq!(checker.on_reply(1, id), Ok(()));
        assert_eq!(checker.describe_overdue_request(&nodes, Duration::ZERO), None);
        assert!(checker.on_reply(1, id).is_err());
    }
}
