//! (Ours) A node replies to each request exactly once.
//!
//! Clients time out and retry, which hides a lost reply. So a run ends with a phase without clients, in which nothing may be left.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::id::RequestId;
use rivven_cluster::node::Request;
use rivven_cluster::partition::replicas::io::PartitionRequest;
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, broken};

/// First ID that a driver does not assign. Such inputs get no reply.
const FIRST_RESERVED_ID: u64 = 1 << 63;

/// The requests that each process has yet to answer, each with the time until which it has asked to wait.
#[derive(Default)]
pub struct Conservation {
    open_requests: SortedMap<u64, SortedMap<RequestId, Duration>>,
}

impl Conservation {
    /// Records that a process of `node` started.
    pub fn on_start(&mut self, node: u64) {
        self.open_requests.remove(&node);
    }

    /// Records a request to `node`.
    pub fn on_request(&mut self, node: u64, id: RequestId, request: &Request, now: Duration) {
        let wait = if let Request::Ask { ask: PartitionRequest::Consume(consume), .. } = request {
            consume.wait
        } else {
            Duration::ZERO
        };
        if id.value() < FIRST_RESERVED_ID {
            self.open_requests.entry(node).or_default().insert(id, now.saturating_add(wait));
        }
    }

    /// Checks a reply of `node`.
    pub fn on_reply(&mut self, node: u64, id: RequestId) -> Verdict {
        match self.open_requests.get_mut(&node).and_then(|requests| requests.remove(&id)) {
            Some(_) => Ok(()),
            None => {
                broken(Rule::Conservation, format!("node {node} replies to request {id}, which is not open"))
            }
        }
    }

    /// Describes an overdue request to one of these nodes.
    pub fn describe_overdue_request(&self, nodes: &BTreeSet<u64>, now: Duration) -> Option<String> {
        nodes.iter().find_map(|node| {
            let (id, deadline) =
                self.open_requests.get(node)?.iter().find(|(_, deadline)| **deadline <= now)?;
            Some(format!("node {node} has not replied to request {id} since {deadline:?}"))
        })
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
