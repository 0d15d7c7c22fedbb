//! What the controller remembers of a node: its last heartbeat, whether it is fit to lead, and how often it was fenced.
//!
//! As in Kafka, a node is *fenced* when its heartbeats stop. To be unfenced, it must send them *steadily*, without a gap, for
//! a *hold time* that grows with each recent fencing (*flap*). A node is *unfit* while it is degraded, as by a full or slow disk.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::{FitnessReport, Heartbeat};
use crate::base::id::{BootId, Token};
use crate::base::primitives::saturating_u32;
use crate::base::time::Instant;
use crate::partition::metadata::{NodeRecord, NodeState};

/// Time without a heartbeat after which a node that is not in the metadata is forgotten.
const UNREGISTERED_NODE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of recent fencings that are counted. The hold time doubles with them, so this many reach its maximum.
const FLAPS_MAX: u32 = 16;

/// A process that sends heartbeats for a node.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct HeartbeatSender {
    /// Its last heartbeat.
    pub heartbeat: Heartbeat,
    /// Time at which that heartbeat arrived.
    pub received_at: Instant,
    /// Start of the current period without a gap between heartbeats.
    pub steady_since: Instant,
}

impl HeartbeatSender {
    pub(super) fn process(&self) -> Process {
        Process::of_heartbeat(&self.heartbeat)
    }
}

/// Identifies a process by its disk and its boot ID.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Process {
    /// Identity of the disk.
    pub disk_token: Token,
    /// Boot ID, which increases with each start on the same disk.
    pub boot: BootId,
}

impl Process {
    fn of_heartbeat(heartbeat: &Heartbeat) -> Process {
        Process { disk_token: heartbeat.registration.token, boot: heartbeat.registration.boot }
    }

    fn of_record(record: &NodeRecord) -> Process {
        Process { disk_token: record.token, boot: record.boot }
    }
}

/// The periods in which a node has reported that it is unfit to lead.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(super) struct UnfitPeriods {
    /// Start of the current period, or `None` while the node is fit.
    pub since: Option<Instant>,
    /// Whether the current period has lasted long enough for the node to lose its leaderships.
    pub is_sustained: bool,
    /// Number of recent periods that were sustained, that is, that cost the node its leaderships.
    pub count: u32,
    /// Time before which the node gets no leadership. It is in the past unless the node was recently unfit.
    pub ineligible_until: Instant,
}

/// What the controller remembers of a node.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct NodeWatch {
    /// The process that is registered in the metadata.
    pub registered_sender: Option<HeartbeatSender>,
    /// Another process that sends heartbeats with the same ID: a later one, or one with another disk.
    pub claimant: Option<HeartbeatSender>,
    /// Number of recent fencings, as of `last_fenced_at`.
    pub flaps: u32,
    /// Time of the last fencing.
    pub last_fenced_at: Option<Instant>,
    /// Whether the node is known to lead all partitions that it is preferred for. If not, its partitions are examined again.
    pub leads_all_preferred: bool,
    /// The node's last report on how well it would serve as a partition leader.
    pub fitness: FitnessReport,
    pub unfit_periods: UnfitPeriods,
    /// Time at which this controller first saw the node fenced, or `None` unless it is fenced.
    fenced_since: Option<Instant>,
    /// Time at which this controller first saw the node active, or `None` unless it is active.
    active_since: Option<Instant>,
}

impl NodeWatch {
    /// Handles a heartbeat. `record` is the node's record in the metadata, or `None` if the node is not registered.
    ///
    /// If the previous heartbeat is older than `steady_gap_max`, a new steady period begins.
    pub(super) fn on_heartbeat(
        &mut self,
        now: Instant,
        heartbeat: Heartbeat,
        record: Option<&NodeRecord>,
        steady_gap_max: Duration,
    ) {
        if let Some(record) = record {
            self.reclassify_senders(record);
        }
        let process = Process::of_heartbeat(&heartbeat);
        let registered_process = record.map(Process::of_record);
        if record.is_some_and(|record| is_predecessor(process, record)) {
            // The heartbeat is from an older process with the same disk. That process is gone, and its heartbeat
            // arrived late.
            return;
        }
        let sender_slot = if registered_process == Some(process) {
            &mut self.registered_sender
        } else {
            &mut self.claimant
        };
        let steady_since = if let Some(previous) = sender_slot.as_ref()
            && previous.process() == process
            && now.saturating_since(previous.received_at) <= steady_gap_max
        {
            previous.steady_since
        } else {
            now
        };
        *sender_slot = Some(HeartbeatSender { heartbeat, received_at: now, steady_since });
    }

    /// Updates the watch from the node's record in the metadata.
    pub(super) fn update_from_record(&mut self, now: Instant, record: &NodeRecord) {
        self.reclassify_senders(record);
        match record.state {
            NodeState::Fenced => {
                self.fenced_since.get_or_insert(now);
                self.active_since = None;
                self.leads_all_preferred = false;
            }
            NodeState::Active => {
                self.active_since.get_or_insert(now);
                self.fenced_since = None;
            }
            NodeState::ShuttingDown => {
                self.active_since = None;
                self.fenced_since = None;
            }
        }
    }

    /// Matches the senders against the node's record: promotes a claimant that has been registered, and drops replaced processes.
    ///
    /// This must run before the next heartbeat of the registered process is stored. Otherwise its older heartbeat in
    /// `claimant` would later overwrite the newer one.
    fn reclassify_senders(&mut self, record: &NodeRecord) {
        let registered_process = Process::of_record(record);
        if self.registered_sender.as_ref().is_some_and(|sender| sender.process() != registered_process) {
            self.registered_sender = None;
        }
        if let Some(claimant) = self.claimant.take_if(|claimant| claimant.process() == registered_process) {
            self.registered_sender = Some(claimant);
        }
        if self.claimant.as_ref().is_some_and(|claimant| is_predecessor(claimant.process(), record)) {
            self.claimant = None;
        }
    }

    /// Counts a fencing, and restarts the steady period that the node needs to be unfenced.
    pub(super) fn record_fencing(&mut self, now: Instant, half_life: Duration) {
        self.flaps = self.recent_fencing_count(now, half_life).saturating_add(1).min(FLAPS_MAX);
        self.last_fenced_at = Some(now);
        if let Some(sender) = &mut self.registered_sender {
            sender.steady_since = now;
        }
    }

    /// Returns the number of recent fencings. It is halved for each `half_life` since the last fencing.
    pub(super) fn recent_fencing_count(&self, now: Instant, half_life: Duration) -> u32 {
        let Some(last_fenced_at) = self.last_fenced_at else { return self.flaps };
        // A half-life of zero disables the decay.
        if half_life.is_zero() {
            return self.flaps;
        }
        let halvings = now.saturating_since(last_fenced_at).as_nanos() / half_life.as_nanos();
        // Each bit of the shift halves the count.
        self.flaps.unbounded_shr(saturating_u32(halvings))
    }

    /// Returns the time of the last heartbeat of the process that is registered in the metadata.
    pub(super) fn last_heartbeat_at(&self) -> Option<Instant> {
        self.registered_sender.as_ref().map(|sender| sender.received_at)
    }

    /// Returns how long the node has been fenced, as far as this controller has seen.
    pub(super) fn fenced_for(&self, now: Instant) -> Option<Duration> {
        self.fenced_since.map(|since| now.saturating_since(since))
    }

    /// Returns how long the node has been active, as far as this controller has seen.
    pub(super) fn active_for(&self, now: Instant) -> Option<Duration> {
        self.active_since.map(|since| now.saturating_since(since))
    }

    /// Returns whether any process has sent a heartbeat within [`UNREGISTERED_NODE_TIMEOUT`].
    pub(super) fn has_recent_heartbeat(&self, now: Instant) -> bool {
        let mut senders = self.registered_sender.iter().chain(&self.claimant);
        senders.any(|sender| now.saturating_since(sender.received_at) < UNREGISTERED_NODE_TIMEOUT)
    }
}

/// Returns whether a process used the node's disk before the registered one.
fn is_predecessor(process: Process, record: &NodeRecord) -> bool {
    process.disk_token == record.token && process.boot < record.boot
}
