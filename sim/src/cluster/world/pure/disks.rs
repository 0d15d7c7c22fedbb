//! The store tasks and background jobs of the nodes of the pure world: how long they take, and why they fail.
//!
//! `node` is the number of a host. It differs from the node ID, which the roster has, once a new node has joined on that host.
//! Times without a unit in their name, such as `now`, are in nanoseconds.

use core::time::Duration;

use rivven_cluster::id::WriteId;
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::node::{
    BackgroundJob, Input, Node, NodeInput, NodeJob, Output, Request, StoreTask, WriteBatch,
};
use rivven_cluster::primitives::to_u64;
use rivven_cluster::raft::Snapshot;

use super::event::{CompletedUpkeep, Event};
use super::host::SlowSync;
use super::interface::DriverInput;
use super::{World, fault_stream_key, index_of};
use crate::cluster::app::Application;
use crate::cluster::checkers::{Exemption, LogUsage, Rule};
use crate::cluster::scenario::shape::{LIBRARY_DEFAULT, Shape, Store};
use crate::cluster::storage::block_device::DiskFaults;
use crate::cluster::world::decay::SEGMENT_BYTES;
use crate::cluster::world::identities::store_owner;
use crate::kit::faults::FaultKind;
use crate::kit::runtime::choice::Draw;
use crate::kit::runtime::{MICROSECOND, MILLISECOND};
use crate::reachable;

/// Bound of the extra time that a slow snapshot takes to be built or saved.
const SLOW_SNAPSHOT_MICROS_MAX: u64 = 1_500_000;

/// Bound of the delay with which the result of an ordinary job arrives.
const JOB_MILLIS_MAX: u64 = 500;
/// Bound of the delay with which the result of a slow job arrives.
const SLOW_JOB_MILLIS_MAX: u64 = 10_000;

/// Time for which a node waits for the result of a write before it blames its driver.
const WRITE_RESULT_TIMEOUT: Duration = Duration::from_secs(30);

const MICROS_PER_MILLI: u64 = 1000;

impl<A: Application> World<A> {
    /// Passes a task to the store of a node. Tasks run in their order, but their results arrive in any order.
    ///
    /// `observed_output` says what the task does: a write, the save of a snapshot, or a read. It is `None` for maintenance.
    pub(super) fn start_task(&mut self, node: u64, task: StoreTask, observed_output: Option<Output>) {
        let process_number = self.host(node).last_process_number;
        match observed_output {
            Some(Output::Write(batch)) => self.begin_write(node, &batch, Some(task)),
            Some(Output::SaveSnapshot(snapshot)) => {
                self.begin_snapshot_save(node, &snapshot, |world| world.run_non_write_task(node, task))
            }
            // Any other output is a read. It runs later in one of four cases, so that other tasks overtake it.
            Some(_) if self.choices.stream(Draw::Disk, node).chance(1, 4) => {
                let is_snapshot = false;
                let at = self.now + self.random_disk_delay_nanos(node, is_snapshot);
                self.queue.push(at, Event::DelayedRead { node, process_number, task });
            }
            Some(_) => {
                let result = self.run_non_write_task(node, task);
                self.deliver_after_disk_delay(node, result);
            }
            None => self.run_maintenance(node, task),
        }
    }

    /// Runs a maintenance task. Upkeep (a scrub or a repair) takes as long as the slowest ordinary write, and other
    /// maintenance takes no time.
    fn run_maintenance(&mut self, node: u64, task: StoreTask) {
        let process_number = self.host(node).last_process_number;
        let task_result = self.run_non_write_task(node, task);
        let Some((upkeep, upkeep_result)) = self.host(node).disk.take_upkeep() else {
            return self.deliver_maintenance_result(node, task_result);
        };
        let (_, write_micros_max) = self.scenario.shape.write_micros;
        let completed = Box::new(CompletedUpkeep { task: upkeep, result: upkeep_result, input: task_result });
        self.queue.push(
            self.now + write_micros_max * MICROSECOND,
            Event::UpkeepDone { node, process_number, completed },
        );
    }

    /// Passes on the result of a task that has taken no time: a success at once, and a failure in the next step.
    fn deliver_maintenance_result(&mut self, node: u64, result: NodeInput) {
        if !matches!(result.observed(), Some(Input::WriteFailed { .. })) {
            return self.pass_input(node, result);
        }
        // The failure halts the node, which then drops its replicas. So the checkers must see the end of this step first.
        let process_number = self.host(node).last_process_number;
        self.queue.push(self.now, Event::Input { node, process_number, input: result.into() });
    }

    /// Runs a job now and delivers its result later. A job that needs the state machine also runs later.
    pub(super) fn start_job(&mut self, node: u64, job: NodeJob, observed_output: Option<Output>) {
        if let Some(Output::SaveSnapshot(snapshot)) = observed_output {
            self.begin_snapshot_save(node, &snapshot, |_| job.run());
        } else if job.uses_state_machine() {
            self.schedule_state_machine_job(node, job);
        } else if job.observe().is_none_or(BackgroundJob::uses_copy) {
            // `observe` returns `None` for a job that builds a snapshot. Such a job, like other work on a frozen copy of the
            // state, takes as long as an operation of the disk.
            self.deliver_after_disk_delay(node, job.run());
        } else {
            self.deliver_job_result_later(node, job.run());
        }
    }

    /// Runs a task other than a write.
    pub(super) fn run_non_write_task(&mut self, node: u64, task: StoreTask) -> NodeInput {
        let faults_before = self.accumulate_write_faults(node);
        if self.host(node).node().is_some_and(Node::accepts_only_deletions) {
            reachable!(self.coverage, OnlyDeletions);
        }
        let result = self.host(node).disk.run_non_write_task(task);
        if let Some(Input::WriteFailed { reason, .. }) = result.observed() {
            self.attribute_write_failure(node, faults_before, reason);
        }
        result
    }

    /// Begins a write. `task` is `None` for a node of an earlier release, which writes its own files.
    pub(super) fn begin_write(&mut self, node: u64, batch: &WriteBatch, task: Option<StoreTask>) {
        let write_nanos = self.random_write_micros(node) * MICROSECOND;
        // A deferred write reaches the store only when its result is due, or before the next task.
        let may_defer = self.choices.stream(Draw::Disk, node).chance(1, 4);
        let completes_at = self.write_completion_time(node, self.now + write_nanos);
        let host = &mut self.hosts[index_of(node)];
        let write_id = batch.id;
        let process_number = host.last_process_number;
        // A write that a pending crash is to interrupt must run at once.
        let is_deferred = may_defer && host.pending_crash_fault_index.is_none();
        let faults_before = host.disk.disk_faults();
        host.faults_during_write = faults_before;
        host.write_started_at = host.clock.local_time(self.now);
        // `snapshot` replaces the log, and `compact` discards its beginning.
        if batch.snapshot.is_some() || batch.compact.is_some() {
            host.record_compaction();
        }
        if let Some(task) = task {
            host.disk.submit_write(task, is_deferred);
        } else if let Some(process) = &mut host.process {
            process.is_old_release_writing = true;
        }
        self.detect_misdirected_write(node, faults_before);
        self.queue.push(completes_at, Event::WriteDone { node, process_number, id: write_id });
        let host = &self.hosts[index_of(node)];
        let Some(fault_index) = host.pending_crash_fault_index else { return };
        // A pending crash is a power loss, which waits for any write, or a restart, which waits for one that changes file names.
        let is_power_loss = self.scenario.faults[fault_index].fault.kind() != FaultKind::Restart;
        if is_power_loss || host.disk.has_pending_name_change() {
            // The crash happens while the write is in progress, where it does the most harm.
            let crash_at = self.now + self.choices.draw_below(Draw::PowerLoss, node, write_nanos + 1);
            self.queue.push(crash_at, Event::Crash { fault_index });
        }
    }

    /// Draws the duration of a write, including what the fault `slow-sync` adds to it.
    fn random_write_micros(&mut self, node: u64) -> u64 {
        let Shape {
            write_micros: (micros_min, micros_max),
            slow_write_in: slow_one_in,
            slow_write: slow_millis_max,
            ..
        } = self.scenario.shape;
        let stream = self.choices.stream(Draw::Disk, node);
        let mut micros = stream.between(micros_min, micros_max);
        if stream.chance(1, slow_one_in) {
            micros += stream.below(slow_millis_max * MICROS_PER_MILLI);
        }
        if let Some(SlowSync { extra_millis_max, fault_index }) = self.host(node).slow_sync {
            let fault_id = self.scenario.faults[fault_index].id;
            micros += self.choices.draw_below(
                Draw::Fault,
                fault_stream_key(fault_id),
                extra_millis_max * MICROS_PER_MILLI,
            );
            self.fault_effects.record(fault_id, FaultKind::SlowSync);
        }
        micros
    }

    /// Returns whether the write in progress has had no result for [`WRITE_RESULT_TIMEOUT`], by the clock of the node.
    pub(super) fn has_overdue_write(&self, node: u64) -> bool {
        let host = &self.hosts[index_of(node)];
        host.disk.is_writing()
            && host.write_started_at + WRITE_RESULT_TIMEOUT <= host.clock.local_time(self.now)
    }

    /// Saves a snapshot. This takes as long as a write and runs in parallel with writes.
    fn begin_snapshot_save(
        &mut self,
        node: u64,
        snapshot: &Snapshot,
        run_save: impl FnOnce(&mut Self) -> NodeInput,
    ) {
        // The rules name the application of a cluster. Until a node has them, it cannot detect that it runs the wrong program.
        let lacks_rules =
            || ClusterState::restore(&snapshot.state).is_ok_and(|(state, _)| state.rules().is_none());
        if self.host(node).has_wrong_binary && lacks_rules() {
            self.checkers.stop_checking(Exemption::WrongProgramSnapshot);
        }
        self.checkers.on_snapshot_save(&self.app, self.roster.node_id_on(node), snapshot);
        // A write in progress may have failed already. After that, every further operation fails.
        let faults_before = self.accumulate_write_faults(node);
        let result = run_save(self);
        self.detect_misdirected_write(node, faults_before);
        if let Some(Input::SnapshotFailed { reason }) = result.observed() {
            self.attribute_write_failure(node, faults_before, reason);
        } else if result.observed() == Some(&Input::SnapshotSaved) {
            self.host(node).disk.track_pending_save(snapshot);
        }
        self.deliver_after_disk_delay(node, result);
    }

    /// Adds the present faults of a disk to those that it has had since its write in progress began, and returns them all.
    ///
    /// Call it before each operation of the disk. The operation may run a deferred write first, which clears a one-time fault.
    fn accumulate_write_faults(&mut self, node: u64) -> DiskFaults {
        let host = self.host(node);
        let faults = host.faults_during_write.or(host.disk.disk_faults());
        if host.disk.is_writing() {
            host.faults_during_write = faults;
        }
        faults
    }

    /// Delivers an input after the duration of a disk operation.
    pub(super) fn deliver_after_disk_delay(&mut self, node: u64, input: impl Into<DriverInput>) {
        let input = input.into();
        let is_snapshot =
            matches!(input.observed_input(), Some(Input::SnapshotBuilt(_) | Input::SnapshotSaved));
        let at = self.now + self.random_disk_delay_nanos(node, is_snapshot);
        let process_number = self.host(node).last_process_number;
        self.queue.push(at, Event::Input { node, process_number, input });
    }

    /// Draws the duration of an operation other than a write.
    fn random_disk_delay_nanos(&mut self, node: u64, is_snapshot: bool) -> u64 {
        let (micros_min, micros_max) = self.scenario.shape.write_micros;
        let stream = self.choices.stream(Draw::SnapshotOrRead, node);
        let mut micros = stream.between(micros_min, micros_max);
        if is_snapshot && stream.chance(1, 4) {
            // A large state takes long. Meanwhile the cluster may have another leader.
            micros += stream.below(SLOW_SNAPSHOT_MICROS_MAX);
        }
        micros * MICROSECOND
    }

    /// Delivers the result of a background job after a random delay.
    ///
    /// A slow job takes so long that the cluster has changed before the result arrives. That counts as a fault, so no job
    /// is slow in liveness mode. Nor is a job slow after the planned end of the run, which would not wait for its result.
    pub(super) fn deliver_job_result_later(&mut self, node: u64, result: impl Into<DriverInput>) {
        let shape = &self.scenario.shape;
        let now_millis = self.now / MILLISECOND;
        let is_in_liveness_mode = shape.is_trial_active_at(now_millis);
        let run_end_millis = shape.ends;
        let may_be_slow = !is_in_liveness_mode && now_millis < run_end_millis;
        let stream = self.choices.stream(Draw::Job, node);
        let is_slow = stream.chance(1, 4) && may_be_slow;
        let millis_max = if is_slow { SLOW_JOB_MILLIS_MAX } else { JOB_MILLIS_MAX };
        let delay_nanos = stream.below(millis_max) * MILLISECOND;
        self.phases.record_delayed_job_result(shape, now_millis, (self.now + delay_nanos) / MILLISECOND);
        let process_number = self.host(node).last_process_number;
        self.queue.push(self.now + delay_nanos, Event::Input { node, process_number, input: result.into() });
    }

    /// Delivers a queued input. If it reports work on a disk, that work completes first.
    pub(super) fn deliver_queued_input(&mut self, node: u64, input: DriverInput) {
        if input.observed_input() == Some(&Input::SnapshotSaved) {
            self.host(node).disk.complete_save();
        }
        // `Input` has no variant for the results of most jobs, so they are encoded as `QueryStale` requests.
        let is_job_result = matches!(
            input.observed_input(),
            Some(Input::SnapshotBuilt(_) | Input::Request { request: Request::QueryStale { .. }, .. })
        );
        if is_job_result {
            // Complete the writes that the job has made to the database.
            self.host(node).disk.database.complete_pending_operations();
        }
        self.deliver_input(node, input);
    }

    /// Records a misdirected write, if the disk has had one since it had `faults_before`. Such a write clears the fault.
    pub(super) fn detect_misdirected_write(&mut self, node: u64, faults_before: DiskFaults) {
        let faults_after = self.host(node).disk.disk_faults();
        if faults_before.misdirects_by.is_some() && faults_after.misdirects_by.is_none() {
            self.checkers.mark_damaged(self.roster.node_id_on(node));
            self.record_effect(node, FaultKind::Misdirection);
        }
    }

    pub(super) fn on_write_done(&mut self, node: u64, write_id: WriteId) {
        let host = self.host(node);
        let faults_before = core::mem::take(&mut host.faults_during_write).or(host.disk.disk_faults());
        if let Some(process) = &mut host.process {
            process.is_old_release_writing = false;
        }
        let result = match host.disk.complete_write() {
            Some(task_result) => DriverInput::WorkResult(task_result),
            // A node of an earlier release has submitted no task, and its writes always succeed.
            None => DriverInput::Plain(Input::Written(write_id)),
        };
        self.detect_misdirected_write(node, faults_before);
        if let Some(Input::WriteFailed { reason, .. }) = result.observed_input() {
            self.attribute_write_failure(node, faults_before, reason);
        }
        self.deliver_input(node, result);
    }

    /// Passes the size of each node's directory of log segments to the checkers.
    ///
    /// Does nothing if the logs are compacted at the default size, which no run reaches.
    pub(super) fn check_log_sizes(&mut self) {
        let shape = &self.scenario.shape;
        let snapshot_bytes = shape.snapshot_bytes;
        if shape.store != Store::Segments || snapshot_bytes == LIBRARY_DEFAULT {
            return;
        }
        for node in 1..=shape.nodes {
            let node_id = self.roster.node_id_on(node);
            let host = &mut self.hosts[index_of(node)];
            if host.node().is_none() || host.disk.is_writing() {
                continue;
            }
            host.disk.finish_compaction();
            let Ok(durable) = host.disk.read_durable_from_copy(&store_owner(node_id)) else { continue };
            // Only the operator deletes quarantined files, so the limit does not cover them.
            let is_quarantined = |name: &str| name.starts_with("damaged.") || name.starts_with("quarantine");
            let files = host.disk.files().into_iter().filter(|(name, _)| !is_quarantined(name));
            let file_bytes = files.map(|(_, bytes)| to_u64(bytes.len())).sum();
            let batches = durable.logs.iter().flat_map(|(_, log)| log.batches());
            let record_bytes =
                batches.map(|batch| u64::from(batch.length) + LogUsage::BATCH_OVERHEAD_BYTES).sum();
            let state_bytes = durable.snapshot.map_or(0, |snapshot| to_u64(snapshot.state.len()));
            let usage = LogUsage {
                directory_bytes: file_bytes,
                record_bytes,
                state_bytes,
                snapshot_bytes,
                segment_bytes: SEGMENT_BYTES,
                segments_per_snapshot: host.segments_between_compactions_max,
            };
            self.checkers.check_directory_size(node_id, usage);
        }
    }

    /// Counts the fault that made a write fail. A failed write on a disk without faults is a violation. Further
    /// failures in the same process follow from the first one and are ignored.
    fn attribute_write_failure(&mut self, node: u64, faults_before: DiskFaults, reason: &str) {
        if self.host(node).has_write_failed {
            return;
        }
        self.host(node).has_write_failed = true;
        if faults_before.is_full {
            self.record_effect(node, FaultKind::FullDisk);
        } else if faults_before.is_unreadable {
            self.record_effect(node, FaultKind::ReadErrors);
        } else if faults_before.fails_next_sync {
            self.host(node).may_have_unsynced_data = true;
            self.record_effect(node, FaultKind::FailedSync);
        } else if self.host(node).disk.has_run_out_of_space() {
            self.record_effect(node, FaultKind::DiskFills);
        } else if !self.checkers.is_damaged(self.roster.node_id_on(node)) {
            let description = format!("node {node} halts: a write failed on a sound disk: {reason}");
            self.checkers.record_violation(Rule::Invariant, description);
        }
    }
}
