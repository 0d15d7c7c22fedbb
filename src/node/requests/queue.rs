//! Proposals that wait to be appended to the log.
//!
//! An append costs more CPU time on every node than a short command does. While commands are in flight, new ones
//! therefore wait until there are equally many, and are appended as one batch, much like Nagle's algorithm (RFC 896)
//! batches small packets. The wait also ends when few commands remain in flight, and after [`WAIT_MAX`] at the latest.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::id::RequestId;
use crate::base::time::Instant;
use crate::node::protocol::request::Submitted;

/// Number of commands in flight below which new ones do not wait. An append costs little then, and a caller would notice
/// the delay.
const IN_FLIGHT_MIN: usize = 8;
/// Total size in bytes at which the queued proposals stop waiting. The fixed cost of an append is small for such a batch.
const FULL_BATCH_BYTES: usize = 64 * 1024;
/// Maximum time that a proposal waits. It is small compared with the round trip of a slow network.
const WAIT_MAX: Duration = Duration::from_millis(2);

/// Proposals that wait to be appended, in order.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Queue {
    proposals: Vec<(RequestId, Submitted)>,
    /// Estimated size of the proposals' log entries.
    bytes: usize,
    /// Time at which the oldest proposal must be appended. `None` if the queue is empty.
    due_at: Option<Instant>,
}

impl Queue {
    pub(in crate::node) fn push(&mut self, now: Instant, id: RequestId, submitted: Submitted) {
        self.bytes += submitted.proposal.estimated_entry_bytes();
        self.due_at.get_or_insert(now + WAIT_MAX);
        self.proposals.push((id, submitted));
    }

    pub(in crate::node) fn len(&self) -> usize {
        self.proposals.len()
    }

    /// Returns the estimated size of the proposals' log entries.
    pub(in crate::node) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the latest time at which the proposals must be appended.
    pub(in crate::node) fn deadline(&self) -> Option<Instant> {
        self.due_at
    }

    /// Returns whether the proposals should wait for a larger batch. `in_flight_count` commands are appended but not answered.
    pub(in crate::node) fn should_wait(&self, now: Instant, in_flight_count: usize) -> bool {
        let is_batch_small = self.proposals.len() < in_flight_count && self.bytes < FULL_BATCH_BYTES;
        let has_time_left = self.due_at.is_some_and(|due_at| now < due_at);
        in_flight_count >= IN_FLIGHT_MIN && is_batch_small && has_time_left
    }

    pub(in crate::node) fn take_all(&mut self) -> Vec<(RequestId, Submitted)> {
        core::mem::take(self).proposals
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::application::kv::KeyValue;
    use crate::base::machine::Machine as _;
    use crate::base::rng::Seed;
    use crate::node::tests::{config, elected, formed, propose, settle};
    use crate::node::{Config, Limits, Node};

    fn queue_of(proposals: u64, bytes: usize) -> Queue {
        let mut queue = Queue::default();
        for number in 0..proposals {
            let proposal = crate::cluster_state::session::Proposal::Command(vec![7; bytes].into());
            queue.push(Instant::ORIGIN, RequestId::new(number), Submitted { sender: None, proposal });
        }
        queue
    }

    /// Returns how many proposals are taken at this time, with this number in flight.
    fn taken(mut queue: Queue, waited: Duration, in_flight: usize) -> usize {
        if queue.should_wait(Instant::ORIGIN + waited, in_flight) { 0 } else { queue.take_all().len() }
    }

    #[test]
    fn proposals_wait_until_there_are_as_many_as_in_flight() {
        assert_eq!(taken(queue_of(1, 10), Duration::ZERO, 0), 1);
        assert_eq!(taken(queue_of(1, 10), Duration::ZERO, 7), 1, "with so few in flight, none waits");
        assert_eq!(taken(queue_of(1, 10), Duration::ZERO, 8), 0);
        assert_eq!(taken(queue_of(7, 10), Duration::ZERO, 8), 0);
        assert_eq!(taken(queue_of(8, 10), Duration::ZERO, 8), 8);
    }

    #[test]
    fn proposal_batching_is_bounded_by_time_and_size() {
        assert_eq!(queue_of(0, 0).deadline(), None);
        assert_eq!(queue_of(2, 10).deadline(), Some(Instant::ORIGIN + WAIT_MAX));
        assert_eq!(taken(queue_of(2, 10), WAIT_MAX, 100), 2);
        assert_eq!(taken(queue_of(2, FULL_BATCH_BYTES / 2), Duration::ZERO, 100), 2);
        let mut queue = queue_of(2, 10);
        assert_eq!(queue.take_all().len(), 2);
        assert_eq!((queue.len(), queue.bytes, queue.deadline()), (0, 0, None));
    }
    #[test]
    fn leader_deadline_covers_queued_proposals() {
        let config = Config { limits: Limits::default(), ..config() };
        let node = Node::start(config, Seed::new(1), formed(), KeyValue::default(), Instant::ORIGIN).unwrap();
        let mut node = elected(node);
        for request in 1..=8 {
            propose(&mut node, request, 10);
        }
        settle(&mut node);
        propose(&mut node, 9, 10);
        settle(&mut node);
        assert_eq!((node.status().stats.appended, node.commands_waiting()), (8, 1));
        let until = node.core.cx.now + WAIT_MAX;
        while let Some(deadline) = node.deadline().filter(|deadline| *deadline <= until) {
            node.handle_timeout(deadline);
            settle(&mut node);
        }
        assert_eq!((node.status().stats.appended, node.commands_waiting()), (9, 0));
    }
}
