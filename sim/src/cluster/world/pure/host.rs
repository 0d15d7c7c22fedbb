//! A host of the pure (sans-IO) world: its disk, its clocks and the effects of faults, which outlive its processes.
//!
//! The *world's time* is the true simulated time, in nanoseconds since the start of the run.

use rivven_cluster::node::Node;
use rivven_cluster::partition::metadata::FEATURE_LEVEL;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::StateMachine;
use rivven_cluster::time::Instant;

use super::event::Event;
use super::process::Process;
use crate::cluster::app::Recorded;
use crate::cluster::scenario::shape::Store;
use crate::cluster::storage::block_device::DiskFaults;
use crate::cluster::world::disk::{DatabaseImage, NodeDisk};
use crate::cluster::world::names::Address;
use crate::cluster::world::stored::Image;
use crate::kit::runtime::clock::LocalClock;

/// The host of a node. `M` is the state machine of the application.
pub(super) struct Host<M> {
    /// `None` while the node is down.
    pub(super) process: Option<Process<M>>,
    /// Number of the last process that has started, or 0 before the first.
    pub(super) last_process_number: u64,
    /// Feature level that the last process supports.
    pub(super) feature_level: u16,
    pub(super) disk: NodeDisk,
    /// The monotonic clock, which converts between the world's time and the time of the node.
    pub(super) clock: LocalClock,
    /// Error of the wall clock in seconds; positive if the clock is ahead.
    pub(super) wall_clock_error_seconds: i64,
    /// Whether a fault of the plan keeps the node from starting.
    pub(super) is_kept_down: bool,
    /// Whether a fault has installed the binary of another application.
    pub(super) has_wrong_binary: bool,
    /// Whether the node has halted because the cluster was recovered or restored without it.
    pub(super) is_superseded: bool,
    /// Whether the fault `decay` has made its one attempt to damage the snapshot after the workload.
    pub(super) was_final_decay_attempted: bool,
    /// Whether the process is receiving its deferred events, as one batch of inputs.
    pub(super) is_receiving_batch: bool,
    /// Events that wait until the process resumes. `Some` while the process is paused or busy.
    pub(super) deferred_events: Option<Vec<Event>>,
    /// Whether a fault pauses the process.
    pub(super) is_paused: bool,
    /// World's time until which the work of the last step keeps the process busy.
    pub(super) busy_until: u64,
    /// World's time at which the checkers last saw all partitions of the node.
    pub(super) partitions_checked_at: u64,
    /// Whether an output since `partitions_checked_at` concerns a partition.
    pub(super) has_partition_output: bool,
    /// World's time at which the checkers last saw the state of the node.
    pub(super) state_checked_at: u64,
    /// Index in the fault plan of a power loss or restart that waits for a write to interrupt.
    pub(super) pending_crash_fault_index: Option<usize>,
    /// Whether the last process may have left unsynced data in the page cache. The world then often cuts the power
    /// soon after the next start.
    pub(super) may_have_unsynced_data: bool,
    /// Disk faults that have been active since the write in progress began.
    pub(super) faults_during_write: DiskFaults,
    /// Whether a write of the last process has failed.
    pub(super) has_write_failed: bool,
    pub(super) slow_sync: Option<SlowSync>,
    /// Index in the fault plan of the fault that makes `clock` drift.
    pub(super) clock_drift_fault_index: Option<usize>,
    /// Old copies of the disk, by the index of the fault that will put them back.
    pub(super) old_disk_images: SortedMap<usize, Image>,
    /// Number of the segment to which the log was appending at its last compaction.
    pub(super) last_compaction_segment: u64,
    /// Highest number of segments that the log has used between two compactions.
    pub(super) segments_between_compactions_max: u64,
    /// The database as it was when the fault `wrong-database` began. The fault may put this copy back.
    pub(super) old_database_image: DatabaseImage,
    /// Time on `clock` at which the last write began.
    pub(super) write_started_at: Instant,
}

/// A fault that slows down the syncs of a disk.
#[derive(Clone, Copy)]
pub(super) struct SlowSync {
    /// Bound of the random time that the fault adds to each write.
    pub(super) extra_millis_max: u64,
    /// Index in the fault plan.
    pub(super) fault_index: usize,
}

impl<M: StateMachine> Host<M> {
    pub(super) fn new(store: Store, is_compaction_enabled: bool) -> Host<M> {
        let mut disk = NodeDisk::new(store);
        disk.is_compaction_enabled = is_compaction_enabled;
        Host {
            process: None,
            last_process_number: 0,
            feature_level: FEATURE_LEVEL,
            disk,
            clock: LocalClock::starting_at(0),
            wall_clock_error_seconds: 0,
            write_started_at: Instant::ORIGIN,
            is_kept_down: false,
            has_wrong_binary: false,
            is_superseded: false,
            was_final_decay_attempted: false,
            is_receiving_batch: false,
            deferred_events: None,
            is_paused: false,
            busy_until: 0,
            partitions_checked_at: 0,
            has_partition_output: false,
            state_checked_at: 0,
            pending_crash_fault_index: None,
            may_have_unsynced_data: false,
            faults_during_write: DiskFaults::default(),
            has_write_failed: false,
            slow_sync: None,
            clock_drift_fault_index: None,
            old_disk_images: SortedMap::new(),
            last_compaction_segment: 0,
            segments_between_compactions_max: 0,
            old_database_image: DatabaseImage::default(),
        }
    }

    /// Returns the node, unless it is down or runs an earlier release of the library.
    pub(super) fn node(&self) -> Option<&Node<Recorded<M>>> {
        self.process.as_ref()?.node()
    }

    /// Counts the segments that the log has used since its last compaction. Call it when the next compaction begins.
    pub(super) fn record_compaction(&mut self) {
        let Some(current_segment) = self.disk.current_segment() else { return };
        // The write that compacts the log may begin one more segment.
        let next_segment = current_segment + 1;
        let segment_count = next_segment.saturating_sub(self.last_compaction_segment);
        self.last_compaction_segment = current_segment;
        self.segments_between_compactions_max = self.segments_between_compactions_max.max(segment_count);
    }

    /// Returns the addresses at which the process wants to be connected to the host with the number `peer_host`.
    pub(super) fn dialed_addresses_of(&self, peer_host: u64) -> Vec<Address> {
        let Some(process) = &self.process else { return Vec::new() };
        process.dialed_addresses.iter().filter(|address| address.host == peer_host).copied().collect()
    }

    /// Defers all further events of the process, and keeps those that are deferred already.
    pub(super) fn start_deferring_events(&mut self) {
        if self.deferred_events.is_none() {
            self.deferred_events = Some(Vec::new());
        }
    }

    /// Checks whether the process is paused or busy, so that its events wait.
    pub(super) fn is_deferring_events(&self) -> bool {
        self.deferred_events.is_some()
    }

    /// Returns the number of the process that runs, if one does.
    pub(super) fn process_number(&self) -> Option<u64> {
        self.process.as_ref().map(|process| process.number)
    }

    /// Checks whether the process with this number still runs.
    pub(super) fn runs_process(&self, process_number: u64) -> bool {
        self.process_number() == Some(process_number)
    }
}
