//! What the controller knows of the nodes' disks: their free space, the sizes of partitions, and the progress of copies.
//!
//! A *move* is a reassignment of a partition. For each replica that it adds, it makes a *copy* from the partition's leader (the
//! source) to the new node (the target). While there are moves, the controller sends each active node a [`DiskQuery`] in every
//! heartbeat interval. An idle cluster sends none.
//!
//! A partition fits on a node if a tenth of the node's capacity stays free after it and all other copies to that node. The
//! free space of a node is unlimited if its store does not measure it, or if it runs a release that does not respond.

use core::time::Duration;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::moves::{MoveObstacle, MoveProgress};
use crate::base::features::DISK_REPORTS;
use crate::base::id::{LogIndex, NodeId, Offset, PartitionId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::partition::metadata::{Metadata, Partition};
use crate::partition::upkeep::Capacity;

/// Maximum number of partitions in each list of a query.
pub(crate) const QUERIED_PARTITIONS_MAX: usize = 1024;
/// Moves leave a node's capacity, divided by this number, free for new records.
const HEADROOM_DIVISOR: u64 = 10;
/// Number of heartbeat intervals after which the size of a waiting partition is queried again.
const SIZE_REFRESH_HEARTBEATS: u32 = 10;

/// Number of heartbeat intervals after which a reported size is discarded.
const SIZE_EXPIRY_HEARTBEATS: u32 = 30;

/// The controller's request for a [`DiskReport`].
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(crate) struct DiskQuery {
    /// Time on the controller's clock, which the report repeats.
    pub(crate) sent_at: Instant,
    /// Partitions that the node leads, and whose sizes are needed.
    pub(crate) led: Vec<PartitionId>,
    /// Partitions that are being copied to the node, with their sizes in bytes.
    pub(crate) incoming: Vec<(PartitionId, u64)>,
}

impl DiskQuery {
    pub(crate) fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.led.iter().copied().chain(self.incoming.iter().map(|(id, _)| *id))
    }
}

/// The response to a [`DiskQuery`].
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(crate) struct DiskReport {
    /// The `sent_at` of the query, on the controller's clock.
    pub(crate) sent_at: Instant,
    /// `None` if the store does not measure it.
    pub(crate) capacity: Option<Capacity>,
    /// Bytes that the incoming partitions still need.
    pub(crate) pending_bytes: u64,
    /// The node's logs of the partitions in the query.
    pub(crate) logs: Vec<(PartitionId, LogReport)>,
}

/// The state of one log on a node.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(crate) struct LogReport {
    /// Size of the log.
    pub(crate) bytes: u64,
    /// Offset after its last record.
    pub(crate) end: Offset,
    pub(crate) is_damaged: bool,
}

/// The latest reports of the nodes' disks, and the copies in progress.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Disks {
    /// Whether the controller's driver delivers queries to the nodes. If not, no report arrives, and every partition counts
    /// as fitting.
    pub(super) is_connected: bool,
    /// Queries that the driver has not taken yet, with their recipients.
    pub(super) queries: Vec<(NodeId, DiskQuery)>,
    /// The disk of each node that was queried.
    nodes: SortedMap<NodeId, Disk>,
    /// The nodes that have sent a report since the last [`reset_liveness`](Disks::reset_liveness).
    responsive_nodes: BTreeSet<NodeId>,
    /// The leader's last report of each partition's log.
    leader_logs: SortedMap<PartitionId, LeaderLog>,
    /// The new replicas that are not in sync yet, by partition and target.
    copies: SortedMap<(PartitionId, NodeId), CopyProgress>,
    /// The backoffs after failed copies, by source and target.
    backoffs: SortedMap<(NodeId, NodeId), CopyBackoff>,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct LeaderLog {
    log: LogReport,
    reported_at: Instant,
}

/// The time after a failed copy in which further copies between the same two nodes are restricted.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct CopyBackoff {
    until: Instant,
    /// Version of the target's node record in the metadata. Any change of the record, such as a restart, ends the backoff.
    record_version: Option<LogIndex>,
    retry: Retry,
}

/// Whether copies start during a [`CopyBackoff`].
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Serialize)]
enum Retry {
    /// The copy failed because the target was full. Another one may start as soon as the target has free space.
    Allowed,
    /// That second copy has started, and the backoff is kept until it ends. If the target fills up again, it must be
    /// reporting free space that it cannot use, as under a quota, so the next backoff is `Forbidden`.
    Started,
    /// No copy starts before the backoff ends.
    Forbidden,
}

/// The space on a node's disk, according to its last report and the copies that have started since.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
struct Disk {
    /// Reports that were requested before this time are ignored, because they lack the copies that have started since.
    valid_from: Instant,
    has_reported: bool,
    /// `None` before the first report, and if the node's store does not measure its space.
    capacity: Option<Capacity>,
    /// Bytes that the copies to the node still need.
    pending_bytes: u64,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct CopyProgress {
    /// The new replica's log, as last reported.
    log: LogReport,
    /// Time at which the end of that log last changed, or at which tracking began.
    advanced_at: Instant,
}

impl Disks {
    pub(super) fn handle_report(
        &mut self,
        now: Instant,
        node: NodeId,
        report: DiskReport,
        metadata: &Metadata,
    ) {
        let Some(disk) = self.nodes.get_mut(&node) else { return };
        self.responsive_nodes.insert(node);
        let is_report_current = (disk.valid_from..=now).contains(&report.sent_at);
        if is_report_current {
            let DiskReport { sent_at, capacity, pending_bytes, .. } = report;
            *disk = Disk { valid_from: sent_at, has_reported: true, capacity, pending_bytes };
        }
        // A valid report has at most one log for each partition in `led` and in `incoming`.
        for (id, log) in report.logs.into_iter().take(2 * QUERIED_PARTITIONS_MAX) {
            if metadata.partition(id).is_some_and(|partition| partition.leader == Some(node)) {
                self.leader_logs.insert(id, LeaderLog { log, reported_at: now });
            } else if let Some(copy) = self.copies.get_mut(&(id, node))
                && copy.log.end != log.end
            {
                *copy = CopyProgress { log, advanced_at: now };
            }
        }
    }

    /// Replaces the tracked copies with those of the partitions in `reassigning`, and drops the backoffs that have ended.
    ///
    /// If no report is expected of a target, its copy counts as advancing while the target is active and the source is usable.
    pub(super) fn track_copies(
        &mut self,
        now: Instant,
        reassigning: &[(PartitionId, &Partition)],
        metadata: &Metadata,
    ) {
        let previous_copies = core::mem::take(&mut self.copies);
        for (id, partition) in reassigning {
            for node in partition.adding().filter(|node| !partition.in_sync.contains(node)) {
                let has_usable_source = partition.leader.is_some() && !self.is_leader_log_damaged(*id);
                let is_assumed_to_advance =
                    has_usable_source && self.expects_no_report(node, metadata) && metadata.is_active(node);
                let progress = match previous_copies.get(&(*id, node)) {
                    Some(progress) if !is_assumed_to_advance => *progress,
                    Some(_) | None => CopyProgress { log: LogReport::default(), advanced_at: now },
                };
                self.copies.insert((*id, node), progress);
            }
        }
        self.backoffs.retain(|(_, target), backoff| {
            if backoff.record_version != node_record_version(*target, metadata) {
                return false;
            }
            if now < backoff.until {
                return true;
            }
            // An expired backoff is kept while its retry is in progress.
            backoff.retry == Retry::Started
                && self.copies.keys().any(|(_, copy_target)| copy_target == target)
        });
    }

    /// Queues a query for each active node, about the copies and the partitions that wait to move.
    pub(super) fn queue_queries(
        &mut self,
        now: Instant,
        waiting_partitions: &BTreeSet<PartitionId>,
        metadata: &Metadata,
        heartbeat_interval: Duration,
    ) {
        if !self.is_connected {
            return;
        }
        self.leader_logs.retain(|_, leader_log| {
            now < leader_log.reported_at + heartbeat_interval.saturating_mul(SIZE_EXPIRY_HEARTBEATS)
        });
        self.nodes.retain(|node, _| metadata.is_active(*node));
        let mut queries = SortedMap::new();
        for (node, _) in metadata.nodes().filter(|(node, _)| metadata.is_active(*node)) {
            self.nodes.entry(node).or_default();
            queries.insert(node, DiskQuery { sent_at: now, ..DiskQuery::default() });
        }
        for (id, target) in self.copies.keys() {
            if let Some(query) = queries.get_mut(target) {
                query.incoming.push((*id, self.partition_bytes(*id)));
            }
        }
        let is_size_stale = |id: &PartitionId| {
            self.leader_logs.get(id).is_none_or(|leader_log| {
                leader_log.reported_at + heartbeat_interval.saturating_mul(SIZE_REFRESH_HEARTBEATS) <= now
            })
        };
        let copying_partitions: BTreeSet<&PartitionId> = self.copies.keys().map(|(id, _)| id).collect();
        let stale_partitions = waiting_partitions.iter().filter(|id| is_size_stale(id));
        for id in copying_partitions.into_iter().chain(stale_partitions) {
            if let Some(partition) = metadata.partition(*id)
                && let Some(leader) = partition.leader
                && let Some(query) = queries.get_mut(&leader)
                && query.led.len() < QUERIED_PARTITIONS_MAX
            {
                query.led.push(*id);
            }
        }
        self.queries = queries.into_iter().collect();
    }

    /// Forgets the reports, which would be outdated when the next move begins.
    pub(super) fn clear_reports(&mut self) {
        self.nodes.clear();
        self.leader_logs.clear();
        self.copies.clear();
        self.responsive_nodes.clear();
    }

    /// Makes [`is_confirmed_alive`](Disks::is_confirmed_alive) wait for the next report of each node.
    pub(super) fn reset_liveness(&mut self) {
        self.responsive_nodes.clear();
    }

    /// Returns whether a recent report shows that a node is running, or no report is expected of it. The metadata cannot
    /// show this, because a node that has just crashed still counts as active and in sync there.
    pub(super) fn is_confirmed_alive(&self, node: NodeId, metadata: &Metadata) -> bool {
        self.responsive_nodes.contains(&node) || self.expects_no_report(node, metadata)
    }

    /// Returns whether the reports that a copy from `source` to `target` needs have arrived.
    pub(super) fn has_reports_for_copy(
        &self,
        id: PartitionId,
        source: NodeId,
        target: NodeId,
        metadata: &Metadata,
    ) -> bool {
        let has_size = self.leader_logs.contains_key(&id) || self.expects_no_report(source, metadata);
        let has_capacity_report = self.nodes.get(&target).is_some_and(|disk| disk.has_reported);
        has_size && (has_capacity_report || self.expects_no_report(target, metadata))
    }

    /// Returns what is known to prevent a copy from `source` to `target`.
    pub(super) fn copy_obstacle(
        &self,
        id: PartitionId,
        source: NodeId,
        target: NodeId,
    ) -> Option<MoveObstacle> {
        if self.is_leader_log_damaged(id) {
            return Some(MoveObstacle::Damaged);
        }
        if let Some(available_bytes) = self.available_bytes(target)
            && available_bytes <= self.partition_bytes(id)
        {
            return Some(MoveObstacle::NoRoom(target));
        }
        if self.backoffs.get(&(source, target)).is_some_and(|backoff| backoff.retry == Retry::Forbidden) {
            return Some(MoveObstacle::CopyFailed(target));
        }
        None
    }

    /// Counts a partition against the free space of a node.
    pub(super) fn reserve_space(&mut self, id: PartitionId, target: NodeId) {
        let partition_bytes = self.partition_bytes(id);
        if let Some(disk) = self.nodes.get_mut(&target) {
            disk.pending_bytes = disk.pending_bytes.saturating_add(partition_bytes);
        }
    }

    /// Records that a copy is being proposed. The next query includes it.
    pub(super) fn begin_copy(&mut self, now: Instant, id: PartitionId, source: NodeId, target: NodeId) {
        self.reserve_space(id, target);
        if let Some(backoff) = self.backoffs.get_mut(&(source, target)) {
            backoff.retry = Retry::Started;
        }
        self.copies.insert((id, target), CopyProgress { log: LogReport::default(), advanced_at: now });
        if let Some(disk) = self.nodes.get_mut(&target) {
            disk.valid_from = now;
        }
    }

    /// Starts no copy from `source` to `target` before `until`, unless `target` restarts or is fenced meanwhile.
    ///
    /// If the copy failed because the target is full, one more attempt is allowed before then.
    pub(super) fn back_off(&mut self, source: NodeId, target: NodeId, until: Instant, metadata: &Metadata) {
        let has_retry_left =
            self.backoffs.get(&(source, target)).is_none_or(|backoff| backoff.retry == Retry::Allowed);
        let retry =
            if has_retry_left && self.is_overcommitted(target) { Retry::Allowed } else { Retry::Forbidden };
        self.backoffs.insert(
            (source, target),
            CopyBackoff { until, record_version: node_record_version(target, metadata), retry },
        );
    }

    /// Iterates over the new replicas of a partition that are not in sync, each with the time at which it last grew.
    pub(super) fn copies_in_progress(
        &self,
        id: PartitionId,
        partition: &Partition,
    ) -> impl Iterator<Item = (NodeId, Instant)> {
        partition
            .adding()
            .filter_map(move |target| self.copies.get(&(id, target)).map(|copy| (target, copy.advanced_at)))
    }

    pub(super) fn move_progress(&self, id: PartitionId, partition: &Partition) -> MoveProgress {
        let partition_bytes = self.partition_bytes(id);
        let mut copied_bytes = 0_u64;
        let mut total_bytes = 0_u64;
        for node in partition.adding() {
            let replica_bytes = if partition.in_sync.contains(&node) {
                partition_bytes
            } else {
                self.copies.get(&(id, node)).map_or(0, |copy| copy.log.bytes.min(partition_bytes))
            };
            copied_bytes = copied_bytes.saturating_add(replica_bytes);
            total_bytes = total_bytes.saturating_add(partition_bytes);
        }
        MoveProgress::Copying { copied_bytes, total_bytes }
    }

    pub(super) fn is_leader_log_damaged(&self, id: PartitionId) -> bool {
        self.leader_logs.get(&id).is_some_and(|leader_log| leader_log.log.is_damaged)
    }

    pub(super) fn is_full(&self, node: NodeId) -> bool {
        self.nodes.get(&node).and_then(|disk| disk.capacity).is_some_and(|capacity| capacity.free_bytes == 0)
    }

    /// Returns whether the copies to a node would fill its disk, or it is full.
    pub(super) fn is_overcommitted(&self, node: NodeId) -> bool {
        let Some(Disk { capacity: Some(capacity), pending_bytes, .. }) = self.nodes.get(&node) else {
            return false;
        };
        capacity.free_bytes <= *pending_bytes
    }

    /// Returns the bytes that further copies may take on a node, or `None` if its capacity is unknown.
    fn available_bytes(&self, node: NodeId) -> Option<u64> {
        let disk = self.nodes.get(&node)?;
        let Capacity { free_bytes, used_bytes } = disk.capacity?;
        let headroom = free_bytes.saturating_add(used_bytes) / HEADROOM_DIVISOR;
        Some(free_bytes.saturating_sub(headroom).saturating_sub(disk.pending_bytes))
    }

    /// Returns the size of the leader's log, or 0 if it was not reported.
    fn partition_bytes(&self, id: PartitionId) -> u64 {
        self.leader_logs.get(&id).map_or(0, |leader_log| leader_log.log.bytes)
    }

    /// Returns whether no report is expected of a node.
    ///
    /// A node that registers a feature level below [`DISK_REPORTS`] may still run a new release that is pinned to that level, and
    /// report. So it is exempt only if it has been queried and has not responded.
    fn expects_no_report(&self, node: NodeId, metadata: &Metadata) -> bool {
        if !self.is_connected {
            return true;
        }
        let may_lack_disk_reports =
            metadata.node(node).is_some_and(|node_record| node_record.features < DISK_REPORTS);
        let is_queried_without_report = self.nodes.get(&node).is_some_and(|disk| !disk.has_reported);
        may_lack_disk_reports && is_queried_without_report
    }
}

/// Returns the log index at which a node's record in the metadata last changed.
fn node_record_version(node: NodeId, metadata: &Metadata) -> Option<LogIndex> {
    metadata.node(node).map(|node_record| node_record.changed)
}
