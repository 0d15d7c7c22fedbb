//! What a driver needs in order to measure the latency of requests.

use crate::base::id::RequestId;
use crate::base::time::Instant;

/// A fact about a request that its reply does not show. See [`NodeMachine::drain_timings`](super::machine::NodeMachine::drain_timings).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum RequestTiming {
    /// This query waits for a change, as a watch does, so the time until its reply is no latency.
    QueryWaits(RequestId),
    /// A batch of records that arrived at this time was answered. The answer can travel in the reply to any request of its producer.
    BatchAnswered(Instant),
}
