//! Remembers when the batches of producers have arrived, so that a driver can measure their latency.

use crate::base::id::RequestId;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;

/// The arrival times of produce requests. They affect no output, and are recorded only after the first [`drain`](Self::drain).
#[derive(Clone, Debug, Default)]
pub(super) struct Arrivals {
    is_enabled: bool,
    /// Arrival times of the requests that have no response yet.
    pending: SortedMap<RequestId, Instant>,
    /// Arrival times of the batches that were answered since the driver last asked.
    answered: Vec<Instant>,
}

impl Arrivals {
    pub(super) fn record_arrival(&mut self, request_id: RequestId, now: Instant) {
        if self.is_enabled {
            self.pending.insert(request_id, now);
        }
    }

    pub(super) fn record_answer(&mut self, request_id: RequestId) {
        if let Some(arrived_at) = self.pending.remove(&request_id) {
            self.answered.push(arrived_at);
        }
    }

    pub(super) fn drain(&mut self) -> impl Iterator<Item = Instant> {
        self.is_enabled = true;
        self.answered.drain(..)
    }
}
