//! Merges the outputs of a node with the other duties of its driver.
//!
//! Each input or timeout begins a *drain*: the driver calls `poll` until it returns `None`. The outputs come in this order:
//!
//! | Phase | Outputs |
//! |---|---|
//! | `Preamble` | first dials, lineage (cluster ID), requests for the wall clock, free space and maintenance |
//! | `Protocols` | the node's own outputs, such as messages, writes and replies |
//! | `Background` | access policy, background jobs, upkeep (scrub and repair of records), and then `Settled` |
//! | `Epilogue` | the state machine's job, violations of the driver's duties, `Stop` |
//!
//! A *task* runs on the store, and a *job* in the background. Each has a [`Receipt`], which returns with its result, so that
//! the [`Watchdog`] can detect a driver that violates its duties. `Settled` tells the driver that the node has no more
//! outputs of its own. *Maintenance* is the store's own work, such as reclaiming space.
//!
//! The requests for the wall clock and the free space come first, so that a driver that responds at once does not interrupt
//! the node's outputs. A [flight recording](crate::flight) could not replay such an interruption.
//!
//! The state machine's next job begins only after `Settled`, so that an observer can inspect the state machine between two jobs.

use core::time::Duration;

use super::input::{InputContent, NodeInput};
use super::job::{JobWork, NodeJob};
use super::maintenance::{MaintenanceSchedule, StoreMaintenance};
use super::opaque::OpaqueMessage;
use super::output::NodeOutput;
use super::receipt::{Receipt, WorkKind};
use super::store_task::{StoreOperation, StoreTask};
use super::watchdog::Watchdog;
use crate::base::id::PeerName;
use crate::base::time::Instant;
use crate::node::compat::lineage::MessageWithLineage;
use crate::node::context::work::Work;
use crate::node::parts::node_core::Core;
use crate::node::protocol::{Incoming, LocalInput, Requester};
use crate::node::{BackgroundJob, Input, Output, compat};

/// Interval at which the node asks for the wall-clock time.
const WALL_CLOCK_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which the free space is checked while the disk is full.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum duration of a graceful shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);
/// Time by which a graceful shutdown is extended while callers wait for committed commands.
const SHUTDOWN_EXTENSION: Duration = Duration::from_secs(8);

/// Translates the inputs and outputs of a node for its driver, and schedules the driver's other duties.
#[derive(Debug)]
pub(super) struct DriverAdapter {
    phase: Phase,
    /// Configured peers for which no `Dial` has been returned yet.
    undialed_peers: Vec<PeerName>,
    /// Revision of the last access policy that the driver was given.
    reported_policy_revision: Option<u64>,
    is_lineage_reported: bool,
    next_wall_clock_read_at: Instant,
    next_space_check_at: Instant,
    maintenance: MaintenanceSchedule,
    /// Number of store tasks issued so far, apart from reads. It lets a task detect that it runs out of order.
    issued_non_read_count: u64,
    /// Whether the store has provided a [`SnapshotSaver`](super::storage::SnapshotSaver), so that a job saves each snapshot.
    has_snapshot_saver: bool,
    watchdog: Watchdog,
    /// Start of the graceful shutdown. `None` again once its `Stop` has been returned.
    shutdown_started_at: Option<Instant>,
    is_halt_reported: bool,
}

/// The position in a drain. The module documentation lists the outputs of each phase.
#[derive(Clone, Copy, Debug)]
enum Phase {
    Preamble,
    Protocols,
    Background,
    Epilogue,
    Drained,
}

impl DriverAdapter {
    pub(super) fn new(node: &Core<'_>) -> DriverAdapter {
        DriverAdapter {
            phase: Phase::Preamble,
            // Reversed, because the peers are popped from the end.
            undialed_peers: node.cx.config.peers.iter().rev().cloned().collect(),
            reported_policy_revision: None,
            is_lineage_reported: false,
            next_wall_clock_read_at: node.cx.now,
            next_space_check_at: node.cx.now,
            maintenance: MaintenanceSchedule::default(),
            issued_non_read_count: 0,
            has_snapshot_saver: false,
            watchdog: Watchdog::new(node.cx.config.id, node.cx.config.peers.clone()),
            shutdown_started_at: None,
            is_halt_reported: false,
        }
    }

    pub(super) fn handle(&mut self, node: &mut Core<'_>, now: Instant, input: NodeInput) {
        if let Some(receipt) = input.receipt {
            let is_for_this_node = self.accept_result(now, &receipt);
            if !is_for_this_node {
                return;
            }
        }
        let incoming = match input.content {
            InputContent::Authenticated(incoming) => incoming,
            // A caller's request is the most frequent input, and needs no decoding. A reserved ID can stand for a job's result.
            InputContent::Observable(Input::Request { id, from, request })
                if !compat::ids::is_reserved(id) =>
            {
                self.phase = Phase::Preamble;
                return node.step_request(now, id, Requester::Role(from), request.into());
            }
            // This is the form that observers and flight recordings use.
            InputContent::Observable(observable) => compat::input::decode(observable, node.cx.config.id),
            InputContent::ReceiptOnly => return,
        };
        self.phase = Phase::Preamble;
        // The watchdog checks only the requests from `NodeInput::request`, which name their callers.
        if let Incoming::Request { id, from: Requester::Named(_), .. } = &incoming {
            self.watchdog.record_request(*id);
        } else if let Incoming::Local(local_input) = &incoming {
            self.on_local_input(now, local_input);
        }
        node.step(now, incoming);
    }

    /// Lets the driver schedule the store's maintenance itself.
    pub(super) fn detach_maintenance(&mut self) -> StoreMaintenance {
        self.maintenance.is_detached = true;
        StoreMaintenance(self.watchdog.issuer())
    }

    pub(super) fn has_issued(&self, job: &NodeJob) -> bool {
        self.watchdog.has_issued(&job.receipt)
    }

    /// Records the result of a task or a job. Returns whether it is for this node.
    fn accept_result(&mut self, now: Instant, receipt: &Receipt) -> bool {
        let is_for_this_node = self.watchdog.accept_result(receipt);
        if is_for_this_node && receipt.kind == WorkKind::Task {
            self.has_snapshot_saver |= receipt.task_report.has_saver;
            self.maintenance.on_task_ended(now, receipt.task_report.maintenance_need);
        }
        is_for_this_node
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the others concern only the node")]
    fn on_local_input(&mut self, now: Instant, input: &LocalInput) {
        match input {
            LocalInput::Leave if self.shutdown_started_at.is_none() => self.shutdown_started_at = Some(now),
            // The driver reports on the connection to a peer.
            LocalInput::Link { name, .. } => self.watchdog.check_was_dialed(name),
            LocalInput::WallClock(_) => self.watchdog.on_wall_clock_reported(),
            _ => {}
        }
    }

    pub(super) fn fire_timers(&mut self, node: &mut Core<'_>, now: Instant) {
        self.phase = Phase::Preamble;
        node.fire_timers(now);
    }

    pub(super) fn deadline(&self, node: &Core<'_>) -> Option<Instant> {
        if node.reportable_halt().is_some() {
            return None;
        }
        let deadlines = [
            Some(self.next_wall_clock_read_at),
            node.next_deadline(),
            self.space_check_deadline(node),
            self.maintenance.deadline(),
            self.shutdown_deadline(node),
        ];
        deadlines.into_iter().flatten().min()
    }

    pub(super) fn poll(
        &mut self,
        node: &mut Core<'_>,
        observe: &mut dyn FnMut(&Output),
    ) -> Option<NodeOutput> {
        loop {
            match self.phase {
                Phase::Preamble => {
                    if let Some(output) = self.poll_preamble(node) {
                        return Some(output);
                    }
                    self.phase = Phase::Protocols;
                }
                Phase::Protocols => {
                    if let Some(output) = node.next_output() {
                        observe(&output);
                        return Some(self.translate(node, output));
                    }
                    self.phase = Phase::Background;
                }
                Phase::Background => {
                    if let Some(output) = self.poll_background(node) {
                        return Some(output);
                    }
                    self.phase = Phase::Epilogue;
                    return Some(NodeOutput::Settled);
                }
                Phase::Epilogue => {
                    if let Some(state_machine_work) = node.lend_state_machine() {
                        return Some(NodeOutput::Job(self.issue_background_job(node, state_machine_work)));
                    }
                    if let Some(violation) = self.watchdog.poll_violation() {
                        return Some(NodeOutput::Event(violation));
                    }
                    if let Some(stop) = self.poll_stop(node) {
                        return Some(stop);
                    }
                    self.phase = Phase::Drained;
                }
                // An input that the node ignores begins no drain, but can still be a violation.
                Phase::Drained => return self.watchdog.poll_violation().map(NodeOutput::Event),
            }
        }
    }

    fn poll_preamble(&mut self, node: &Core<'_>) -> Option<NodeOutput> {
        if let Some(peer) = self.undialed_peers.pop() {
            return Some(NodeOutput::Dial(peer));
        }
        if node.reportable_halt().is_some() {
            return None;
        }
        if !self.is_lineage_reported
            && let Some(lineage) = node.cx.lineage()
        {
            self.is_lineage_reported = true;
            return Some(NodeOutput::Lineage(lineage));
        }
        let now = node.cx.now;
        if self.next_wall_clock_read_at <= now {
            self.next_wall_clock_read_at = now + WALL_CLOCK_INTERVAL;
            self.watchdog.on_wall_clock_requested();
            return Some(NodeOutput::ReadWallClock);
        }
        if self.space_check_deadline(node).is_some_and(|deadline| deadline <= now) {
            self.next_space_check_at = now + SPACE_CHECK_INTERVAL;
            return Some(self.store_task_output(StoreOperation::CheckFreeSpace));
        }
        if self.maintenance.deadline().is_some_and(|deadline| deadline <= now) {
            // `Tidy` is one step of maintenance.
            return Some(self.store_task_output(StoreOperation::Tidy));
        }
        None
    }

    fn store_task_output(&mut self, operation: StoreOperation) -> NodeOutput {
        NodeOutput::Store(self.issue_task(operation))
    }

    pub(super) fn issue_task(&mut self, operation: StoreOperation) -> StoreTask {
        self.maintenance.on_task_started();
        let task = StoreTask {
            operation,
            preceding_non_read_count: self.issued_non_read_count,
            receipt: self.watchdog.issue_receipt(WorkKind::Task),
        };
        if !task.is_read() {
            self.issued_non_read_count += 1;
        }
        task
    }

    fn issue_job(&mut self, work: JobWork) -> NodeJob {
        NodeJob { work, receipt: self.watchdog.issue_receipt(WorkKind::Job) }
    }

    pub(super) fn issue_background_job(&mut self, node: &Core<'_>, work: Work) -> NodeJob {
        self.issue_job(JobWork::Background(BackgroundJob::new(node.cx.config.id, work)))
    }

    fn translate(&mut self, node: &mut Core<'_>, output: Output) -> NodeOutput {
        match output {
            Output::Write(batch) => self.store_task_output(StoreOperation::Write(batch)),
            Output::Read { id, read } => self.store_task_output(StoreOperation::Read { id, read }),
            Output::SaveSnapshot(snapshot) if self.has_snapshot_saver => {
                NodeOutput::Job(self.issue_job(JobWork::SaveSnapshot(snapshot)))
            }
            Output::SaveSnapshot(snapshot) => self.store_task_output(StoreOperation::Save(snapshot)),
            Output::BuildSnapshot => {
                let waiting_job = node.cx.jobs.waiting_snapshot_job.take();
                let frozen_state = waiting_job.expect("one snapshot job waits for each `BuildSnapshot`");
                NodeOutput::Job(self.issue_job(JobWork::BuildSnapshot(frozen_state)))
            }
            Output::Send { to, message } => {
                // The sender's ID is sent only together with a lineage.
                let sender = node.cx.lineage_for_messages().map(|lineage| (node.cx.config.id, lineage));
                NodeOutput::Send { to, message: OpaqueMessage(MessageWithLineage { sender, message }) }
            }
            Output::Dial(name) => {
                self.watchdog.record_dial(&name);
                NodeOutput::Dial(name)
            }
            Output::HangUp(name) => NodeOutput::HangUp(name),
            Output::Reply { id, reply } => {
                self.watchdog.record_reply(id);
                NodeOutput::Reply { id, reply: reply.into() }
            }
            Output::Gossip(output) => NodeOutput::Gossip(output),
            Output::Event(event) => NodeOutput::Event(event),
        }
    }

    fn poll_background(&mut self, node: &mut Core<'_>) -> Option<NodeOutput> {
        let policy_revision = node.cx.access.revision;
        if self.reported_policy_revision != Some(policy_revision) {
            self.reported_policy_revision = Some(policy_revision);
            return Some(NodeOutput::Policy(node.cx.cluster_state.policy().clone()));
        }
        if let Some(work) = node.take_background_work() {
            return Some(NodeOutput::Job(self.issue_background_job(node, work)));
        }
        let upkeep = node.take_upkeep()?;
        Some(self.store_task_output(StoreOperation::Upkeep(upkeep)))
    }

    fn poll_stop(&mut self, node: &Core<'_>) -> Option<NodeOutput> {
        if let Some(halt) = node.reportable_halt() {
            if self.is_halt_reported {
                return None;
            }
            self.is_halt_reported = true;
            return Some(NodeOutput::Stop(Err(halt.clone())));
        }
        let shutdown_deadline = self.shutdown_deadline(node)?;
        if node.cx.now < shutdown_deadline && !node.has_left() {
            return None;
        }
        self.shutdown_started_at = None;
        Some(NodeOutput::Stop(Ok(())))
    }

    /// Returns when to check for free space next, or `None` unless the disk is full.
    fn space_check_deadline(&self, node: &Core<'_>) -> Option<Instant> {
        let is_disk_full = node.accepts_only_deletions();
        is_disk_full.then_some(self.next_space_check_at)
    }

    /// Returns the time at which a graceful shutdown ends at the latest, if one has begun.
    fn shutdown_deadline(&self, node: &Core<'_>) -> Option<Instant> {
        let started_at = self.shutdown_started_at?;
        let extension = if node.has_callers_awaiting_apply() { SHUTDOWN_EXTENSION } else { Duration::ZERO };
        Some(started_at + SHUTDOWN_TIMEOUT + extension)
    }
}
