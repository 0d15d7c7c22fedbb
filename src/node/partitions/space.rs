//! Measures the space of the disk: the replicas accept only the records that fit, and the controller learns what else does.
//!
//! A write cannot be refused after the fact, because a leader has sent its records to the followers by then. So the store says
//! in advance how many bytes it can take, and the node asks again well before they are used up.
//!
//! ```text
//!   records written ─┐                            ┌─► limit of the replicas
//!   DiskQuery ───────┴─► Upkeep::Measure ─► store ┼─► DiskReport
//!                                                 └─► the disk is full, as if the node had started with it
//! ```

use serde::{Deserialize, Serialize};

use super::repair::Repair;
use crate::base::id::{NodeId, PartitionId};
use crate::base::time::Instant;
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::partition::controller::{DiskQuery, DiskReport, LogReport, QUERIED_MAX};
use crate::partition::replicas::Replicas;
use crate::partition::upkeep::{Capacity, Space, Upkeep};

/// Bytes of records after which a store that has declined a measurement is asked again.
const RETRY_BYTES: u64 = 64 * 1024 * 1024;

/// The schedule of the measurements. Positions count as [`Replicas::written_total`] does.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct DiskSpace {
    /// Position at which the next measurement is due.
    due_at: u64,
    /// Position at which the running measurement began.
    running_from: Option<u64>,
    /// Result of the last measurement.
    capacity: Option<Capacity>,
    /// The controller's last query, until it is answered.
    query: Option<(NodeId, DiskQuery)>,
    /// Whether that query waits for a measurement.
    is_awaited: bool,
}

impl DiskSpace {
    pub(in crate::node) fn is_measuring(&self) -> bool {
        self.running_from.is_some()
    }

    /// Returns the task for the store, if a measurement is due.
    pub(in crate::node) fn take_task(&mut self, replicas: &Replicas) -> Option<Upkeep> {
        let written = replicas.written_total();
        if written < self.due_at && !self.is_awaited {
            return None;
        }
        self.running_from = Some(written);
        Some(Upkeep::Measure)
    }

    /// Handles the result of that task. Returns the limit for the replicas.
    pub(in crate::node) fn handle_result(&mut self, space: Option<Space>) -> Option<u64> {
        let from = self.running_from.take().unwrap_or_default();
        self.is_awaited = false;
        self.capacity = space.and_then(|space| space.capacity);
        let Some(Space { writable_bytes, step_bytes, shortage, .. }) = space else {
            self.due_at = from + RETRY_BYTES;
            return None;
        };
        if shortage.is_some() {
            // The first records after a full disk wait for a measurement.
            self.due_at = from;
            return Some(from);
        }
        self.due_at = from.saturating_add(step_bytes.min(writable_bytes / 2).max(1));
        Some(from.saturating_add(writable_bytes))
    }

    /// Handles a query of the controller. It waits for a new measurement only if the driver and the store have supplied one before.
    pub(in crate::node) fn handle_query(&mut self, from: NodeId, query: DiskQuery) {
        self.query = Some((from, query));
        self.is_awaited = self.capacity.is_some();
    }

    /// Returns the response to that query and its recipient, once it is complete.
    pub(in crate::node) fn take_report(
        &mut self,
        replicas: &Replicas,
        repair: &Repair,
        is_full: bool,
    ) -> Option<(NodeId, DiskReport)> {
        if self.is_awaited && !is_full {
            return None;
        }
        self.is_awaited = false;
        let (to, DiskQuery { asked_at, mut led, mut incoming }) = self.query.take()?;
        led.truncate(QUERIED_MAX);
        incoming.truncate(QUERIED_MAX);
        let log = |id: PartitionId| {
            let (bytes, end) = replicas.footprint(id)?;
            let is_damaged = repair.has_damage(id, replicas.replica(id)?.log().start..end);
            Some(LogReport { bytes, end, is_damaged })
        };
        let missing =
            incoming.iter().map(|(id, size)| size.saturating_sub(log(*id).map_or(0, |log| log.bytes)));
        let queried = led.iter().chain(incoming.iter().map(|(id, _)| id));
        let report = DiskReport {
            asked_at,
            capacity: if is_full { Some(Capacity::default()) } else { self.capacity },
            pending_bytes: missing.fold(0, u64::saturating_add),
            logs: queried.filter_map(|id| Some((*id, log(*id)?))).collect(),
        };
        Some((to, report))
    }
}

impl Part for DiskSpace {
    fn deadline(&self, _: &Context) -> Option<Instant> {
        None
    }

    fn handle_timeout(&mut self, _: &mut Context) {}
}
