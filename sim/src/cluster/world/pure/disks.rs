//! The disk operations of the nodes of the pure world: how long they take, and why they fail.

use rivven_cluster::id::{ReadId, WriteId};
use rivven_cluster::node::{Input, Node, Request, WriteBatch};
use rivven_cluster::partition::log::Read;
use rivven_cluster::primitives::to_u64;
use rivven_cluster::raft::Snapshot;

use super::World;
use super::event::Event;
use crate::cluster::app::Application;
use crate::cluster::checkers::{LogUsage, Rule};
use crate::cluster::scenario::shape::Store;
use crate::cluster::storage::block_device::DiskFaults;
use crate::cluster::world::decay::SEGMENT_BYTES;
use crate::cluster::world::identities::owner;
use crate::kit::faults::FaultKind;
use crate::kit::runtime::choice::Draw;
use crate::kit::runtime::{MICROSECOND, MILLISECOND};
use crate::reachable;

/// Longest time that a snapshot takes, in microseconds.
const SLOW_SNAPSHOT: u64 = 1_500_000;
/// Time without a write after which the driver lets a store do its maintenance, in nanoseconds.
const IDLE_TIME: u64 = 20 * MILLISECOND;
/// Interval at which the driver checks whether a full disk has room again, in nanoseconds.
const ROOM_INTERVAL: u64 = 2000 * MILLISECOND;

impl<A: Application> World<A> {
    pub(super) fn read(&mut self, node: u64, id: ReadId, read: &Read) {
        self.note_faults_of_write(node);
        let done = match self.host(node).disk.read(read) {
            Ok(batches) => Input::Read { id, batches },
            Err(reason) => Input::ReadFailed { id, reason },
        };
        self.finish_later(node, done);
    }

    pub(super) fn write(&mut self, node: u64, batch: WriteBatch) {
        let shape = &self.scenario.shape;
        let stream = self.choices.stream(Draw::Disk, node);
        let mut micros = stream.between(shape.write_micros.0, shape.write_micros.1);
        if stream.chance(1, shape.slow_write_in) {
            micros += stream.below(shape.slow_write * 1000);
        }
        let is_late = stream.chance(1, 4);
        let place = super::place(node);
        if let Some((most, fault)) = self.hosts[place].slow {
            let window = &self.scenario.faults[fault];
            micros += self.choices.choose(Draw::Fault, window.id * 10_000, most * 1000);
            self.effects.count(window.id, FaultKind::SlowSync);
        }
        let done = self.delay_write(node, self.now + micros * MICROSECOND);
        let host = &mut self.hosts[place];
        let (id, process) = (batch.id, host.started);
        // A power loss that waits for this write is to hit in the middle of it.
        let is_late = is_late && host.pending_crash.is_none();
        let before = host.disk.disk_faults();
        host.faults_at_write = before;
        if (batch.snapshot.is_some() || batch.compact.is_some())
            && let Some(segment) = host.disk.current_segment()
        {
            // This write may begin one more.
            let used = (segment + 1).saturating_sub(core::mem::replace(&mut host.compacted_in, segment));
            host.segments_per_snapshot = host.segments_per_snapshot.max(used);
        }
        match &mut host.process {
            Some(process) if process.node().is_none() => process.is_writing = true,
            Some(_) | None => host.disk.submit(batch, is_late),
        }
        self.note_misdirection(node, before);
        self.queue.push(done, Event::WriteDone { node, process, id });
        let is_due = |fault: &usize| {
            let kind = self.scenario.faults[*fault].fault.kind();
            kind != FaultKind::Restart || self.hosts[place].disk.is_renaming()
        };
        if let Some(fault) = self.hosts[place].pending_crash.filter(is_due) {
            // The power fails while the write is in progress, where it does the most harm.
            let at = self.now + self.choices.choose(Draw::PowerLoss, node, micros * MICROSECOND + 1);
            self.queue.push(at, Event::Cut { place: fault });
        }
    }

    /// Saves a snapshot. This takes as long as a write and runs in parallel with writes.
    pub(super) fn save(&mut self, node: u64, snapshot: &Snapshot) {
        self.checkers.saves(&self.app, self.roster.id(node), snapshot);
        // A write in progress may have failed already. After that, the store rejects every further operation.
        let before = self.note_faults_of_write(node);
        let saved = self.host(node).disk.save(snapshot);
        self.note_misdirection(node, before);
        let input = match saved {
            Ok(()) => Input::SnapshotSaved,
            Err(reason) => {
                self.explain_failure(node, before, &reason);
                Input::SnapshotFailed { reason }
            }
        };
        self.finish_later(node, input);
    }

    /// Records the present faults of a disk before an operation, which may be the first one after a write was submitted, and
    /// then carries the write out, too. Returns all faults since then.
    fn note_faults_of_write(&mut self, node: u64) -> DiskFaults {
        let host = self.host(node);
        let faults = host.faults_at_write.or(host.disk.disk_faults());
        if host.disk.is_busy() {
            host.faults_at_write = faults;
        }
        faults
    }

    pub(super) fn finish_later(&mut self, node: u64, input: Input) {
        let (least, most) = self.scenario.shape.write_micros;
        let stream = self.choices.stream(Draw::Snapshot, node);
        let mut micros = stream.between(least, most);
        if matches!(input, Input::SnapshotBuilt(_) | Input::SnapshotSaved) && stream.chance(1, 4) {
            // A large state takes long. Meanwhile the cluster may have another leader.
            micros += stream.below(SLOW_SNAPSHOT);
        }
        let process = self.host(node).started;
        self.queue.push(self.now + micros * MICROSECOND, Event::Input { node, process, input });
    }

    /// Delivers the result of a background job after a random delay. Some delays are so long that the cluster has
    /// changed before the result arrives. That is a fault, which a healthy node on trial does not have. It does not
    /// begin after the deadline of the run, which would not wait for its end.
    pub(super) fn tell_result_later(&mut self, node: u64, result: Input) {
        let shape = &self.scenario.shape;
        let now = self.now / MILLISECOND;
        let may_be_slow = !shape.is_on_trial_at(now) && now < shape.ends;
        let stream = self.choices.stream(Draw::Plan, node);
        let most = if stream.chance(1, 4) && may_be_slow { 10_000 } else { 500 };
        let delay = stream.below(most) * MILLISECOND;
        self.phases.delay_result(shape, now, (self.now + delay) / MILLISECOND);
        let process = self.host(node).started;
        self.queue.push(self.now + delay, Event::Input { node, process, input: result });
    }

    pub(super) fn input_arrives(&mut self, node: u64, input: Input) {
        if input == Input::SnapshotSaved {
            self.host(node).disk.complete_save();
        }
        if matches!(
            input,
            Input::SnapshotBuilt(_) | Input::Request { request: Request::QueryStale { .. }, .. }
        ) {
            self.host(node).disk.database.settle();
        }
        self.deliver(node, input);
    }

    /// Records that a write was misdirected: the fault was set before the write and is cleared after it.
    pub(super) fn note_misdirection(&mut self, node: u64, before: DiskFaults) {
        if before.misdirects_by.is_some() && self.host(node).disk.disk_faults().misdirects_by.is_none() {
            self.checkers.suspect(self.roster.id(node));
            self.count_effect(node, FaultKind::Misdirection);
        }
    }

    pub(super) fn write_is_done(&mut self, node: u64, id: WriteId) {
        let host = self.host(node);
        let before = core::mem::take(&mut host.faults_at_write).or(host.disk.disk_faults());
        if let Some(process) = &mut host.process {
            process.is_writing = false;
        }
        let completed = host.disk.complete();
        self.note_misdirection(node, before);
        let input = match completed {
            Ok(()) => Input::Written(id),
            Err(reason) => {
                self.explain_failure(node, before, &reason);
                Input::WriteFailed { id, reason }
            }
        };
        self.plan_tidying(node);
        self.deliver(node, input);
    }

    /// Lets the store do its maintenance once it is idle.
    fn plan_tidying(&mut self, node: u64) {
        let (at, tidies) = (self.now + IDLE_TIME, self.scenario.shape.tidies);
        let Some(process) =
            self.host(node).process.as_mut().filter(|process| tidies && process.node().is_some())
        else {
            return;
        };
        if process.tidies_at.replace(at).is_none() {
            let process = process.number;
            self.queue.push(at, Event::Tidy { node, process });
        }
    }

    pub(super) fn tidy(&mut self, node: u64, number: u64) {
        let now = self.now;
        let host = self.host(node);
        let Some(process) = &mut host.process else { return };
        if let Some(at) = process.tidies_at.filter(|at| *at > now) {
            return self.queue.push(at, Event::Tidy { node, process: number });
        }
        process.tidies_at = None;
        if !host.disk.is_busy()
            && !host.has_failed
            && host.disk.disk_faults() == DiskFaults::default()
            && host.disk.tidy()
        {
            self.plan_tidying(node);
        }
    }

    /// Checks at intervals whether a node lacks room, and whether its disk has some again, as a driver of `Node` must.
    pub(super) fn check_room(&mut self, node: u64, process: u64) {
        self.queue.push(self.now + ROOM_INTERVAL, Event::Room { node, process });
        if self.host(node).node().is_some_and(Node::accepts_only_deletions)
            && let Some(input) = self.find_room(node)
        {
            self.deliver(node, input);
        }
    }

    /// Returns the input that tells a node that its disk has room again, if it has.
    pub(super) fn find_room(&mut self, node: u64) -> Option<Input> {
        reachable!(self.marks, OnlyDeletions);
        let host = self.host(node);
        let faults = DiskFaults { drops_pages: false, ..host.disk.disk_faults() };
        let has_room = faults == DiskFaults::default() && host.disk.regains_room();
        host.node().filter(|_| has_room).map(Node::room_is_back)
    }

    /// Passes the size of each segment log to the checkers. No run writes enough to reach the default of `snapshot_bytes`.
    pub(super) fn measure_logs(&mut self) {
        let (shape, snapshot_bytes) = (&self.scenario.shape, self.scenario.shape.snapshot_bytes);
        if shape.store != Store::Segments || snapshot_bytes == 0 {
            return;
        }
        for host in 1..=shape.nodes {
            let (id, state) = (self.roster.id(host), &mut self.hosts[super::place(host)]);
            if state.node().is_none() || state.disk.is_busy() {
                continue;
            }
            state.disk.finish_tidying();
            let Ok(durable) = state.disk.look(&owner(id)) else { continue };
            // Only the operator deletes quarantined files, so the limit does not cover them.
            let is_quarantined = |name: &str| name.starts_with("damaged.") || name.starts_with("quarantine");
            let files = state.disk.files().into_iter().filter(|(name, _)| !is_quarantined(name));
            let usage = LogUsage {
                used: files.map(|(_, bytes)| to_u64(bytes.len())).sum(),
                records: durable
                    .logs
                    .iter()
                    .flat_map(|(_, log)| log.batches())
                    .map(|batch| u64::from(batch.length) + LogUsage::BATCH_BYTES)
                    .sum(),
                state: durable.snapshot.map_or(0, |snapshot| to_u64(snapshot.state.len())),
                snapshot_bytes,
                segment: SEGMENT_BYTES,
                segments_per_snapshot: state.segments_per_snapshot,
            };
            self.checkers.measure_log(id, usage);
        }
    }

    /// Counts the fault that made a write fail. A failed write on a disk without faults is a violation. Further
    /// failures in the same process follow from the first one and are ignored.
    fn explain_failure(&mut self, node: u64, before: DiskFaults, reason: &str) {
        if core::mem::replace(&mut self.host(node).has_failed, true) {
            return;
        }
        if before.is_full {
            self.count_effect(node, FaultKind::FullDisk);
        } else if before.is_unreadable {
            self.count_effect(node, FaultKind::ReadErrors);
        } else if before.fails_next_sync {
            self.host(node).is_exposed = true;
            self.count_effect(node, FaultKind::FailedSync);
        } else if self.host(node).disk.has_lacked_room() {
            self.count_effect(node, FaultKind::DiskFills);
        } else if !self.checkers.suspects(self.roster.id(node)) {
            let what = format!("node {node} halts: a write failed on a sound disk: {reason}");
            self.checkers.broken(Rule::Invariant, what);
        }
    }
}
