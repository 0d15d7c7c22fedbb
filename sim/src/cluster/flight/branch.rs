//! Replays a flight recording without one of its inputs, such as a message.
//!
//! The node receives all other recorded inputs. The replay follows the recording as long as the outputs match.
//!
//! After the first different output, the node runs in a small simulation (the *branch*), in which time passes, writes
//! become durable, and snapshots are built and saved. Its peers still send the recorded messages at the recorded times.
//! They do not react to the new outputs, so the branch becomes less meaningful the longer it runs.

use core::time::Duration;
use std::collections::VecDeque;

use bytes::Bytes;
use rivven_cluster::flight::{Flight, StandIn, Step};
use rivven_cluster::machine::Machine;
use rivven_cluster::node::{Input, Job, Node, Output};
use rivven_cluster::raft::SoftState;
use rivven_cluster::time::Instant;

use super::ReplayTracer;
use crate::kit::runtime::panics::catch_panic;
use crate::kit::trace::Trace;

/// Time that the disk of a branch takes for any operation.
const DISK_LATENCY: Duration = Duration::from_millis(1);

/// Longest part of the recording after the first difference that a branch still replays.
const RECORDING_TAIL_MAX: Duration = Duration::from_secs(24 * 3600);

/// How a branch differs from its flight recording.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct BranchOptions {
    /// Number of the input to omit, counted from 1.
    pub omitted_input_number: usize,
    /// Time for which the node continues after the end of the recording, without other nodes.
    pub extra_time: Duration,
}

/// Result of a branch.
#[derive(Debug)]
pub struct BranchOutcome {
    /// The input that was omitted.
    pub omitted_input: Input,
    /// Time of the omitted input, since the start of the recording.
    pub omitted_at: Duration,
    /// The first different output, if there is one.
    pub divergence: Option<Divergence>,
    /// Number of reads that returned no records, because a branch has no partition logs.
    pub empty_read_count: usize,
    /// Message of a panic or a broken invariant.
    pub violation: Option<String>,
    /// Role, term and leader at the end of the branch.
    pub final_soft_state: Option<SoftState>,
    /// Role, term and leader at the end of the recording.
    pub recorded_soft_state: Option<SoftState>,
}

/// The first difference between the branch and the recording.
#[derive(Debug)]
pub struct Divergence {
    /// Time since the start of the recording.
    pub diverged_at: Duration,
    /// Output in the branch, or `None` if the node had no further output.
    pub replayed_output: Option<Output>,
    /// Output in the recording, or `None` if the node had no further output.
    pub recorded_output: Option<Output>,
}

/// Reason why a flight cannot be branched.
#[derive(Debug, thiserror::Error)]
pub enum BranchError {
    /// The requested input does not exist. The value is the number of inputs in the flight.
    #[error("the flight has {0} inputs; they are counted from 1")]
    NoSuchInput(usize),
    /// The replay differs from the recording before the branch begins.
    #[error("the flight does not replay up to there: {0}")]
    Differs(String),
}

/// Replays a flight without one of its inputs.
///
/// # Errors
///
/// [`BranchError`] if there is no such input, or the flight does not replay up to there.
pub fn branch(
    flight: &Flight,
    options: BranchOptions,
    trace: &mut Trace,
) -> Result<BranchOutcome, BranchError> {
    let omitted = find_input(flight, options.omitted_input_number)?;
    let mut tracer = ReplayTracer::new(flight, trace);
    let (recording_start, recording_end) = flight.times();
    let mut player = catch_panic(|| flight.player()).map_err(BranchError::Differs)?;
    tracer.record_state(player.node());
    let mut disk = BranchDisk::default();
    let mut first_difference = None;
    for (step_index, step) in flight.steps.iter().enumerate() {
        if step_index == omitted.step_index {
            continue;
        }
        tracer.record_step(step);
        // The outer error is a panic, and the inner one an output that differs from the recording.
        match catch_panic(|| player.step(step)) {
            Ok(Ok(replayed_output)) => {
                record_matching_step(flight, step_index, &mut tracer, &mut disk, replayed_output.as_ref())
            }
            Ok(Err(difference)) if step_index > omitted.step_index => {
                first_difference = Some((step_index, difference));
                break;
            }
            Ok(Err(difference)) => return Err(BranchError::Differs(difference.to_string())),
            Err(message) => return Err(BranchError::Differs(message)),
        }
        // `Settled` marks the point at which the driver has drained all outputs.
        if *step == Step::Settled {
            tracer.record_state(player.node());
        }
    }
    // `standing` returns Raft's soft state.
    let final_soft_state = player.node().standing();
    let recorded_soft_state = replay_unchanged(flight, flight.steps.len()).soft_state;
    let mut outcome = BranchOutcome {
        omitted_input: omitted.input.clone(),
        omitted_at: omitted.at.saturating_since(recording_start),
        divergence: None,
        empty_read_count: 0,
        violation: None,
        final_soft_state,
        recorded_soft_state,
    };
    let Some((step_index, difference)) = first_difference else { return Ok(outcome) };
    let diverged_at = tracer.now;
    let replayed_output: Option<Output> = difference.found.map(|boxed_output| *boxed_output);
    // The recording has only a digest of each output, so a replay must reproduce the output itself.
    let recorded_output = replay_unchanged(flight, step_index + 1).last_output;
    outcome.divergence = Some(Divergence {
        diverged_at: diverged_at.saturating_since(recording_start),
        replayed_output: replayed_output.clone(),
        recorded_output,
    });
    let external_inputs = flight.steps[step_index..].iter().filter_map(external_input).collect();
    let mut world = BranchWorld { node: player.into_node(), tracer, disk, external_inputs, now: diverged_at };
    let replay_end = recording_end.min(diverged_at + RECORDING_TAIL_MAX);
    let result = catch_panic(|| {
        if let Some(output) = replayed_output {
            world.handle_output(&output);
        }
        world.run(replay_end + options.extra_time)
    });
    // The outer error is a panic, and the inner one a violated invariant.
    outcome.violation = result.flatten().err();
    outcome.final_soft_state = world.node.standing();
    outcome.empty_read_count = world.disk.empty_read_count;
    Ok(outcome)
}

struct RecordedInput<'a> {
    step_index: usize,
    at: Instant,
    input: &'a Input,
}

/// Finds the input with this number, counted from 1.
fn find_input(flight: &Flight, input_number: usize) -> Result<RecordedInput<'_>, BranchError> {
    let inputs = flight.steps.iter().enumerate().filter_map(|(step_index, step)| match step {
        Step::Input(at, input) => Some(RecordedInput { step_index, at: *at, input }),
        // `Said` is a return value of the state machine.
        Step::Output(_) | Step::Timeout(_) | Step::Settled | Step::Said(_) => None,
    });
    if input_number > 0
        && let Some(input) = inputs.clone().nth(input_number - 1)
    {
        return Ok(input);
    }
    Err(BranchError::NoSuchInput(inputs.count()))
}

/// Updates the trace and the disk after a step with the same outputs as in the recording.
///
/// The disk follows the recording, so that it can complete the operations that are pending when the branch begins.
fn record_matching_step(
    flight: &Flight,
    step_index: usize,
    tracer: &mut ReplayTracer<'_>,
    disk: &mut BranchDisk,
    step_output: Option<&Output>,
) {
    if let Some(output) = step_output {
        tracer.record_output(output);
        disk.start_operation(tracer.now, output, || recorded_snapshot(flight, step_index));
    }
    if let Step::Input(_, input) = &flight.steps[step_index] {
        disk.remove_delivered_result(input);
    }
}

/// Returns the bytes of the next snapshot that was built after this step, or no bytes if the recording has none.
fn recorded_snapshot(flight: &Flight, step_index: usize) -> Bytes {
    let snapshot_state = flight.steps[step_index..].iter().find_map(|step| match step {
        Step::Input(_, Input::SnapshotBuilt(state)) => Some(state.clone()),
        Step::Input(..) | Step::Output(_) | Step::Timeout(_) | Step::Settled | Step::Said(_) => None,
    });
    snapshot_state.unwrap_or_default()
}

/// An input, and the time at which the node receives it.
struct ScheduledInput {
    at: Instant,
    input: Input,
}

/// Returns the input of a step, unless it is a result of the recorded disk.
fn external_input(step: &Step) -> Option<ScheduledInput> {
    let Step::Input(at, input) = step else { return None };
    if is_disk_result(input) { None } else { Some(ScheduledInput { at: *at, input: input.clone() }) }
}

fn is_disk_result(input: &Input) -> bool {
    match input {
        Input::Written(_)
        | Input::WriteFailed { .. }
        | Input::Read { .. }
        | Input::ReadFailed { .. }
        | Input::SnapshotBuilt(_)
        | Input::SnapshotSaved
        | Input::SnapshotFailed { .. } => true,
        Input::Link { .. }
        | Input::Message { .. }
        | Input::Unreachable(_)
        | Input::WallClock(_)
        | Input::Gossip(_)
        | Input::Leave
        | Input::Request { .. } => false,
    }
}

/// The result of a replay that omits no input.
struct UnchangedReplay {
    /// Output of the last step, if that step is an output.
    last_output: Option<Output>,
    soft_state: Option<SoftState>,
}

/// Replays the first `step_count` steps, and omits no input.
fn replay_unchanged(flight: &Flight, step_count: usize) -> UnchangedReplay {
    let mut player = flight.player();
    let mut last_output = None;
    for step in &flight.steps[..step_count] {
        // Stop at a panic, with which a recording can end, or at a different output.
        let Ok(Ok(replayed_output)) = catch_panic(|| player.step(step)) else { break };
        last_output = replayed_output;
    }
    UnchangedReplay { last_output, soft_state: player.node().standing() }
}

/// A disk on which every operation succeeds.
#[derive(Default)]
struct BranchDisk {
    pending_results: VecDeque<ScheduledInput>,
    /// Number of reads that have returned no records.
    empty_read_count: usize,
}

impl BranchDisk {
    /// Schedules the result of an output, if it is an operation of the disk.
    fn start_operation(&mut self, now: Instant, output: &Output, build_snapshot: impl FnOnce() -> Bytes) {
        let result = match output {
            Output::Write(batch) => Input::Written(batch.id),
            Output::Read { id, .. } => Input::Read { id: *id, batches: Vec::new() },
            Output::SaveSnapshot(_) => Input::SnapshotSaved,
            Output::BuildSnapshot => Input::SnapshotBuilt(build_snapshot()),
            Output::Send { .. }
            | Output::Dial(_)
            | Output::HangUp(_)
            | Output::Reply { .. }
            | Output::Gossip(_)
            | Output::Event(_) => return,
        };
        self.pending_results.push_back(ScheduledInput { at: now + DISK_LATENCY, input: result });
    }

    /// Removes a pending result that the recording has already delivered.
    fn remove_delivered_result(&mut self, input: &Input) {
        let is_same_result = |pending: &Input| match (pending, input) {
            (Input::Written(pending_id), Input::Written(id)) => pending_id == id,
            (Input::Read { id: pending_id, .. }, Input::Read { id, .. }) => pending_id == id,
            (Input::SnapshotSaved, Input::SnapshotSaved) => true,
            (Input::SnapshotBuilt(_), Input::SnapshotBuilt(_)) => true,
            _ => false,
        };
        self.pending_results.retain(|pending| !is_same_result(&pending.input));
    }

    fn next_result_at(&self) -> Option<Instant> {
        self.pending_results.front().map(|pending| pending.at)
    }

    /// Removes the next result, if it is due at `now`.
    fn take_due_result(&mut self, now: Instant) -> Option<Input> {
        let input = self.pending_results.pop_front_if(|pending| pending.at <= now)?.input;
        if matches!(input, Input::Read { .. }) {
            self.empty_read_count += 1;
        }
        Some(input)
    }
}

/// The world of the node after the first difference.
struct BranchWorld<'a> {
    /// Its state machine is a stand-in that returns the recorded results.
    node: Node<StandIn>,
    tracer: ReplayTracer<'a>,
    disk: BranchDisk,
    /// Recorded inputs from outside the node, in order.
    external_inputs: VecDeque<ScheduledInput>,
    now: Instant,
}

impl BranchWorld<'_> {
    /// Handles the results of the disk, the recorded inputs and the timers up to `until`. Fails if an invariant breaks.
    fn run(&mut self, until: Instant) -> Result<(), String> {
        self.drain_outputs()?;
        loop {
            let next_external_at = self.external_inputs.front().map(|external| external.at);
            let event_times = [self.disk.next_result_at(), next_external_at, self.node.deadline()];
            let Some(next_at) = event_times.into_iter().flatten().min() else { return Ok(()) };
            if next_at > until {
                return Ok(());
            }
            // An overdue event must not turn the clock back.
            self.now = self.now.max(next_at);
            let now = self.now;
            if let Some(result) = self.disk.take_due_result(now) {
                self.deliver(result);
            } else if let Some(external) = self.external_inputs.pop_front_if(|external| external.at <= now) {
                self.deliver(external.input);
            } else {
                self.tracer.record_timeout(now);
                self.node.handle_timeout(now);
            }
            self.drain_outputs()?;
        }
    }

    fn deliver(&mut self, input: Input) {
        self.tracer.record_input(self.now, &input);
        self.node.handle(self.now, input);
    }

    fn handle_output(&mut self, output: &Output) {
        self.tracer.record_output(output);
        let node = &mut self.node;
        let build_snapshot = || match node.poll_job() {
            Some(Job::Snapshot(job)) => job.write(),
            _ => unreachable!("a snapshot job follows its announcement"),
        };
        self.disk.start_operation(self.now, output, build_snapshot);
    }

    /// Handles all outputs of the node. Fails if an invariant is violated afterwards.
    fn drain_outputs(&mut self) -> Result<(), String> {
        while let Some(output) = self.node.poll() {
            self.handle_output(&output);
        }
        catch_panic(|| self.node.assert_invariants())?;
        self.tracer.record_state(&self.node);
        Ok(())
    }
}
