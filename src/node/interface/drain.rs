//! Merges the outputs of a node with the other duties of its driver.
//!
//! Each input or timeout begins a *drain*, whose outputs come in this order:
//!
//! ```text
//!   dials, lineage, wall clock, free space, tidying ─► the node's outputs ─► policy, jobs, upkeep ─► Settled ─► the state machine's job ─► Stop
//! ```
//!
//! The requests for a reading come first, so that a driver that responds at once does not interrupt the node's outputs, which
//! a flight recording could not replay. The state machine's next job begins only after `Settled`, so that an observer can
//! look at it between two jobs.

use core::time::Duration;
use std::sync::Arc;

use super::input::{Content, NodeInput};
use super::job::{Kind, NodeJob};
use super::opaque::OpaqueMessage;
use super::output::NodeOutput;
use super::store_task::{Failure, StoreOperation, StoreTask};
use super::tidying::Tidying;
use crate::base::id::PeerName;
use crate::base::time::Instant;
use crate::node::compat::stamp::Stamped;
use crate::node::context::work::Work;
use crate::node::protocol::{Incoming, LocalInput, StoreResult};
use crate::node::{Core, Output};

/// Interval at which the node asks for the wall-clock time.
const WALL_CLOCK_INTERVAL: Duration = Duration::from_secs(10);
/// Interval at which a full disk is checked for free space.
const ROOM_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum duration of a graceful shutdown.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Time by which it is extended while callers wait for committed commands.
const APPLY_TIMEOUT: Duration = Duration::from_secs(8);

/// What the driver has been asked to do, beside the outputs of the node itself.
#[derive(Clone, Debug)]
pub(super) struct Duties {
    phase: Phase,
    /// Configured peers for which there was no `Dial` yet.
    pub(super) undialed: Vec<PeerName>,
    /// Revision of the last policy that was returned.
    pub(super) policy: Option<u64>,
    is_lineage_reported: bool,
    reads_wall_clock_at: Instant,
    checks_room_at: Instant,
    /// `None` if the driver schedules the maintenance of its store itself.
    pub(super) tidying: Option<Tidying>,
    store_failure: Failure,
    /// Start of the graceful shutdown for which there was no `Stop` yet.
    leaves_since: Option<Instant>,
    is_halt_reported: bool,
}

/// The kind of output that comes next in a drain.
#[derive(Clone, Copy, Debug)]
enum Phase {
    Readings,
    Outputs,
    Work,
    End,
    Drained,
}

impl Duties {
    pub(super) fn new(node: &Core<'_>) -> Duties {
        Duties {
            phase: Phase::Readings,
            undialed: node.cx.config.peers.iter().rev().cloned().collect(),
            policy: None,
            is_lineage_reported: false,
            reads_wall_clock_at: node.cx.now,
            checks_room_at: node.cx.now,
            tidying: Some(Tidying::default()),
            store_failure: Failure::default(),
            leaves_since: None,
            is_halt_reported: false,
        }
    }

    pub(super) fn handle(&mut self, node: &mut Core<'_>, now: Instant, input: NodeInput) {
        self.note_store_result(now, &input.0);
        let Content::ForNode(incoming) = input.0 else { return };
        self.phase = Phase::Readings;
        if matches!(incoming, Incoming::Local(LocalInput::Leave)) {
            self.leaves_since.get_or_insert(now);
        }
        node.step(now, incoming);
    }

    pub(super) fn fire_timers(&mut self, node: &mut Core<'_>, now: Instant) {
        self.phase = Phase::Readings;
        node.fire_timers(now);
    }

    pub(super) fn deadline(&self, node: &Core<'_>) -> Option<Instant> {
        if node.halted().is_some() {
            return None;
        }
        let others =
            [node.next_deadline(), self.checks_room_at(node), self.tidies_at(), self.leaves_at(node)];
        Some(others.into_iter().flatten().fold(self.reads_wall_clock_at, Instant::min))
    }

    pub(super) fn poll(
        &mut self,
        node: &mut Core<'_>,
        observe: &mut dyn FnMut(&Output),
    ) -> Option<NodeOutput> {
        loop {
            match self.phase {
                Phase::Readings => {
                    if let Some(reading) = self.poll_reading(node) {
                        return Some(reading);
                    }
                    self.phase = Phase::Outputs;
                }
                Phase::Outputs => {
                    if let Some(output) = node.next_output() {
                        observe(&output);
                        return Some(self.translate(node, output));
                    }
                    self.phase = Phase::Work;
                }
                Phase::Work => {
                    if let Some(work) = self.poll_work(node) {
                        return Some(work);
                    }
                    self.phase = Phase::End;
                    return Some(NodeOutput::Settled);
                }
                Phase::End => {
                    if let Some(last) =
                        node.lend_state_machine().map(background).or_else(|| self.poll_stop(node))
                    {
                        return Some(last);
                    }
                    self.phase = Phase::Drained;
                }
                Phase::Drained => return None,
            }
        }
    }

    fn poll_reading(&mut self, node: &Core<'_>) -> Option<NodeOutput> {
        if let Some(peer) = self.undialed.pop() {
            return Some(NodeOutput::Dial(peer));
        }
        if node.halted().is_some() {
            return None;
        }
        if !self.is_lineage_reported
            && let Some(lineage) = node.cx.lineage()
        {
            self.is_lineage_reported = true;
            return Some(NodeOutput::Lineage(lineage));
        }
        let now = node.cx.now;
        if self.reads_wall_clock_at <= now {
            self.reads_wall_clock_at = now + WALL_CLOCK_INTERVAL;
            return Some(NodeOutput::ReadWallClock);
        }
        if self.checks_room_at(node).is_some_and(|due| due <= now) {
            self.checks_room_at = now + ROOM_INTERVAL;
            return Some(self.store(StoreOperation::CheckRoom));
        }
        if self.tidies_at().is_some_and(|due| due <= now) {
            return Some(self.store(StoreOperation::Tidy));
        }
        None
    }

    fn store(&mut self, operation: StoreOperation) -> NodeOutput {
        NodeOutput::Store(self.task(operation))
    }

    pub(super) fn task(&mut self, operation: StoreOperation) -> StoreTask {
        if let Some(tidying) = &mut self.tidying {
            tidying.note_begun();
        }
        StoreTask { operation, failure: Arc::clone(&self.store_failure) }
    }

    /// Updates the schedule of the store's maintenance, if an input is the result of a task.
    fn note_store_result(&mut self, now: Instant, input: &Content) {
        let Some(tidying) = &mut self.tidying else { return };
        match input {
            Content::Tidied { has_more } => tidying.set_tidy(!has_more),
            Content::ForNode(Incoming::Local(LocalInput::Store(
                StoreResult::Written(_) | StoreResult::Upkeep(_),
            ))) => tidying.set_tidy(false),
            Content::ForNode(Incoming::Local(LocalInput::Store(_))) | Content::NoResult => {}
            Content::ForNode(_) => return,
        }
        tidying.note_ended(now);
    }

    fn translate(&mut self, node: &mut Core<'_>, output: Output) -> NodeOutput {
        match output {
            Output::Write(batch) => self.store(StoreOperation::Write(batch)),
            Output::Read { id, read } => self.store(StoreOperation::Read { id, read }),
            Output::SaveSnapshot(snapshot) => self.store(StoreOperation::Save(snapshot)),
            Output::BuildSnapshot => {
                let job = node.cx.jobs.waiting.take().expect("one snapshot job waits for each announcement");
                NodeOutput::Job(NodeJob(Kind::Snapshot(job)))
            }
            Output::Send { to, message } => {
                let stamp = node.cx.stamp().map(|lineage| (node.cx.config.id, lineage));
                NodeOutput::Send { to, message: OpaqueMessage(Stamped { stamp, message }) }
            }
            Output::Dial(name) => NodeOutput::Dial(name),
            Output::HangUp(name) => NodeOutput::HangUp(name),
            Output::Reply { id, reply } => NodeOutput::Reply { id, reply: reply.into() },
            Output::Gossip(output) => NodeOutput::Gossip(output),
            Output::Event(event) => NodeOutput::Event(event),
        }
    }

    fn poll_work(&mut self, node: &mut Core<'_>) -> Option<NodeOutput> {
        let revision = node.cx.access.revision;
        if self.policy.replace(revision) != Some(revision) {
            return Some(NodeOutput::Policy(node.cx.cluster_state.policy().clone()));
        }
        if let Some(work) = node.take_work() {
            return Some(background(work));
        }
        node.take_upkeep().map(|task| self.store(StoreOperation::Upkeep(task)))
    }

    fn poll_stop(&mut self, node: &Core<'_>) -> Option<NodeOutput> {
        if let Some(halt) = node.halted() {
            let is_reported = core::mem::replace(&mut self.is_halt_reported, true);
            return (!is_reported).then(|| NodeOutput::Stop(Err(halt.clone())));
        }
        if node.cx.now < self.leaves_at(node)? && !node.has_left() {
            return None;
        }
        self.leaves_since = None;
        Some(NodeOutput::Stop(Ok(())))
    }

    fn tidies_at(&self) -> Option<Instant> {
        self.tidying.as_ref()?.deadline()
    }

    fn checks_room_at(&self, node: &Core<'_>) -> Option<Instant> {
        node.accepts_only_deletions().then_some(self.checks_room_at)
    }

    /// Returns the time at which a graceful shutdown ends at the latest, if one has begun.
    fn leaves_at(&self, node: &Core<'_>) -> Option<Instant> {
        let since = self.leaves_since?;
        let extension = if node.owes_answers() { APPLY_TIMEOUT } else { Duration::ZERO };
        Some(since + LEAVE_TIMEOUT + extension)
    }
}

fn background(work: Work) -> NodeOutput {
    NodeOutput::Job(NodeJob(Kind::Background(work)))
}
