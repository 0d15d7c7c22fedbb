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
/// Time within which a node answers a long poll that has nothing to report: it waits for 5 s, and its timer may be late.
pub(crate) const LONG_POLL_MAX: Duration = Duration::from_millis(5100);

/// Tracks the requests that the process of each node has yet to answer.
#[derive(Default)]
pub struct Conservation {
    /// By node and request.
    open_requests: SortedMap<u64, SortedMap<RequestId, OpenRequest>>,
}

struct OpenRequest {
    /// Time from which the run waits for the reply.
    awaited_from: Duration,
    /// Time until which the node may withhold the reply.
    due_at: Duration,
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
        // A run need not outlast the wait of a single fetch.
        let awaited_from = if let Request::Ask { ask: PartitionRequest::Consume(consume), .. } = request {
            now.saturating_add(consume.wait)
        } else {
            now
        };
        // Exchanges and watches are queries.
        let may_be_long_poll = matches!(
            request,
            Request::Query { .. } | Request::QueryStale { .. } | Request::FollowMetadata { .. }
        );
        let due_at = if may_be_long_poll { now + LONG_POLL_MAX } else { awaited_from };
        self.open_requests.entry(node).or_default().insert(id, OpenRequest { awaited_from, due_at });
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

    /// Returns whether one of these nodes has withheld a reply for longer than it may.
    pub(super) fn has_overdue_request(&self, nodes: &BTreeSet<u64>, now: Duration) -> bool {
        let mut requests =
            nodes.iter().filter_map(|node| self.open_requests.get(node)).flat_map(SortedMap::values);
        requests.any(|request| request.due_at <= now)
    }

    /// Describes a request to one of these nodes whose reply the run waits for.
    pub fn describe_awaited_request(&self, nodes: &BTreeSet<u64>, now: Duration) -> Option<String> {
        for node in nodes {
            let Some(requests) = self.open_requests.get(node) else { continue };
            if let Some((id, request)) = requests.iter().find(|(_, request)| request.awaited_from <= now) {
                let since = request.awaited_from;
                return Some(format!("node {node} has not replied to request {id} since {since:?}"));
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
        assert!(checker.describe_awaited_request(&nodes, Duration::ZERO).is_some());
        assert_eq!(checker.on_reply(1, id), Ok(()));
        assert_eq!(checker.describe_awaited_request(&nodes, Duration::ZERO), None);
        assert!(checker.on_reply(1, id).is_err());
    }

    #[test]
    fn long_poll_is_awaited_at_once_but_overdue_only_after_its_wait() {
        let nodes = [1].into();
        let long_poll = Request::QueryStale { query: "exchange".into() };
        for (request, may_wait) in [(long_poll, true), (Request::Status, false)] {
            let mut checker = Conservation::default();
            checker.on_request(1, RequestId::new(7), &request, Duration::ZERO);
            assert!(checker.describe_awaited_request(&nodes, Duration::ZERO).is_some());
            assert_eq!(checker.has_overdue_request(&nodes, Duration::from_secs(4)), !may_wait);
            assert!(checker.has_overdue_request(&nodes, LONG_POLL_MAX));
        }
    }
}
