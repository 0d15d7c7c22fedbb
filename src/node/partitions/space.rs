//! Measures the free disk space, so that the replicas accept only records that fit, and the controller moves only replicas that fit.
//!
//! A write cannot be refused after the fact, because a leader has sent its records to the followers by then. So the store says
//! in advance how many bytes it can take, and the node asks again well before they are used up.
//!
//! ```text
//!   records written ─┐                            ┌─► write limit of the replicas
//!   DiskQuery ───────┴─► Upkeep::Measure ─► store ┼─► DiskReport
//!                                                 └─► full disk: handled like one that is full at startup
//! ```

use serde::{Deserialize, Serialize};

use super::repair::Repair;
use crate::base::id::{NodeId, PartitionId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::partition::controller::{DiskQuery, DiskReport, LogReport, QUERIED_PARTITIONS_MAX};
use crate::partition::replicas::Replicas;
use crate::partition::upkeep::{Capacity, Space, Upkeep};

/// Bytes of records after which a store that has declined a measurement is asked again.
const RETRY_AFTER_BYTES: u64 = 64 * 1024 * 1024;

/// The schedule of the measurements, and the latest result.
///
/// The schedule runs on written bytes, not on time. A *position* is the total size in bytes of the records that this process has
/// written: see [`Replicas::total_written_bytes`].
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct DiskSpace {
    /// Position at which the next measurement is due.
    next_measurement_position: u64,
    running_measurement: Option<Measurement>,
    /// The task of the running measurement, until the driver takes it.
    task_for_driver: Option<Upkeep>,
    /// Capacity of the disk at the last measurement. `None` if the store has not reported it.
    capacity: Option<Capacity>,
    /// Bytes of the queried logs at the last measurement.
    log_sizes: SortedMap<PartitionId, u64>,
    /// The controller's node and its last query, until that query is answered.
    query: Option<(NodeId, DiskQuery)>,
    /// Whether `query` waits for a new measurement.
    is_query_waiting: bool,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
struct Measurement {
    /// Position at which the measurement began.
    start_position: u64,
    /// Whether a query was waiting when the measurement began, so that the result is fresh enough for it.
    is_for_query: bool,
}

impl DiskSpace {
    pub(in crate::node) fn is_measuring(&self) -> bool {
        self.running_measurement.is_some()
    }

    /// Begins a measurement if one is due.
    pub(in crate::node) fn begin_measurement_if_due(&mut self, replicas: &Replicas) {
        let position = replicas.total_written_bytes();
        let is_due = position >= self.next_measurement_position || self.is_query_waiting;
        if self.is_measuring() || !is_due {
            return;
        }
        self.running_measurement =
            Some(Measurement { start_position: position, is_for_query: self.is_query_waiting });
        let logs = match &self.query {
            Some((_controller_node, query)) => query.partitions().collect(),
            None => Vec::new(),
        };
        self.task_for_driver = Some(Upkeep::Measure { logs });
    }

    pub(in crate::node) fn take_task(&mut self) -> Option<Upkeep> {
        self.task_for_driver.take()
    }

    /// Handles the result of the measurement, which is `None` if the store has declined it. Returns the position up to which
    /// the replicas may write, or `None` if that is unknown.
    pub(in crate::node) fn handle_measurement(&mut self, space: Option<&Space>) -> Option<u64> {
        let Measurement { start_position, is_for_query } =
            self.running_measurement.take().unwrap_or_default();
        if is_for_query {
            self.is_query_waiting = false;
        }
        let Some(space) = space else {
            self.capacity = None;
            self.log_sizes = SortedMap::new();
            self.next_measurement_position = start_position + RETRY_AFTER_BYTES;
            return None;
        };
        self.capacity = space.capacity;
        self.log_sizes = space.sizes.iter().copied().collect();
        let is_disk_full = space.shortage.is_some();
        if is_disk_full {
            // The replicas may write nothing more until another measurement, which is due as soon as space was freed.
            self.next_measurement_position = start_position;
            return Some(start_position);
        }
        // Measure again after the interval that the store asks for, or when half of the space is used, but not before a write.
        let requested_interval_bytes = space.step_bytes;
        let bytes_until_next_measurement = requested_interval_bytes.min(space.writable_bytes / 2).max(1);
        self.next_measurement_position = start_position.saturating_add(bytes_until_next_measurement);
        Some(start_position.saturating_add(space.writable_bytes))
    }

    /// Stores a query of the controller, which [`DiskSpace::take_report`] answers.
    pub(in crate::node) fn handle_query(&mut self, from: NodeId, mut query: DiskQuery) {
        // `led` has the partitions that this node leads, and `incoming` those that are being copied to it.
        query.led.truncate(QUERIED_PARTITIONS_MAX);
        query.incoming.truncate(QUERIED_PARTITIONS_MAX);
        self.query = Some((from, query));
        // A driver or a store that has reported no capacity may never measure, so the query does not wait for it.
        self.is_query_waiting = self.capacity.is_some();
    }

    /// Returns the controller's node and the response to its query, unless the query waits for a measurement.
    pub(in crate::node) fn take_report(
        &mut self,
        replicas: &Replicas,
        repair: &Repair,
        is_disk_full: bool,
    ) -> Option<(NodeId, DiskReport)> {
        // A full disk is not measured, so the query would wait in vain.
        if self.is_query_waiting && !is_disk_full {
            return None;
        }
        self.is_query_waiting = false;
        let (controller_node, query) = self.query.take()?;
        let log_sizes = core::mem::take(&mut self.log_sizes);
        // This is `None` for a log whose replica is not open.
        let log_report = |id: PartitionId| {
            // A partition whose creation this node has yet to apply is empty. No move should wait for its size.
            if !replicas.has_log(id) {
                return Some(LogReport::default());
            }
            let (estimated_bytes, log_end) = replicas.disk_bytes_and_log_end(id)?;
            let log_start = replicas.replica(id)?.log().start;
            let bytes = log_sizes.get(&id).copied().unwrap_or(estimated_bytes);
            Some(LogReport { bytes, end: log_end, is_damaged: repair.has_damage(id, log_start..log_end) })
        };
        // The bytes that the incoming replicas have yet to copy.
        let mut pending_bytes: u64 = 0;
        for (id, total_bytes) in &query.incoming {
            let copied_bytes = log_report(*id).map_or(0, |log| log.bytes);
            pending_bytes = pending_bytes.saturating_add(total_bytes.saturating_sub(copied_bytes));
        }
        // A full disk reports a capacity of zero.
        let capacity = if is_disk_full { Some(Capacity::default()) } else { self.capacity };
        let logs = query.partitions().filter_map(|id| log_report(id).map(|log| (id, log))).collect();
        Some((controller_node, DiskReport { sent_at: query.sent_at, capacity, pending_bytes, logs }))
    }
}

/// Written bytes and queries trigger the measurements, so this part has no timer.
impl Part for DiskSpace {
    fn deadline(&self, _: &Context) -> Option<Instant> {
        None
    }

    fn handle_timeout(&mut self, _: &mut Context) {}
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::TopicId;
    use crate::partition::replicas::Settings;

    #[test]
    fn partition_whose_creation_is_not_applied_yet_is_reported_as_empty() {
        let node = NodeId::new(1).unwrap();
        let partition = PartitionId { topic: TopicId::new(9), number: 0 };
        let replicas = Replicas::start(node, Settings::default(), Vec::new());
        let mut space = DiskSpace::default();
        space.handle_query(node, DiskQuery { led: vec![partition], ..DiskQuery::default() });
        let (_, report) = space.take_report(&replicas, &Repair::default(), false).unwrap();
        assert_eq!(report.logs, [(partition, LogReport::default())]);
    }
}
