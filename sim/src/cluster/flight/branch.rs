//! Replays a flight recording without one of its inputs, such as a message.
//!
//! The node receives all other recorded inputs. The replay follows the recording as long as the outputs match.
//!
//! After the first different output, the node runs in a small pure world, in which time passes, writes become durable,
//! and snapshots are built and saved. Its peers still send the recorded messages at the recorded times. They do not
//! react to the new outputs, so the branch becomes less meaningful the longer it runs. Look at the first difference.

use core::time::Duration;
use std::collections::VecDeque;

use bytes::Bytes;
use rivven_cluster::flight::{Flight, StandIn, Step};
use rivven_cluster::machine::Machine;
use rivven_cluster::node::{Input, Node, Output};
use rivven_cluster::raft::SoftState;
use rivven_cluster::time::Instant;

use super::ReplayTrace;
use crate::cluster::world::caught;
use crate::kit::trace::Trace;

/// Time that the disk of a branch takes for any operation.
const DISK_LATENCY: Duration = Duration::from_millis(1);

/// Longest time for which a branch follows the rest of the recording after the first difference. It then runs for
/// [`Turn::then`].
const RECORDING_TAIL_MAX: Duration = Duration::from_secs(24 * 3600);

/// A change to a flight.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Turn {
    /// Number of the input that is lost, from 1.
    pub input: usize,
    /// Time for which the node continues after the end of the recording, without other nodes.
    pub then: Duration,
}

/// Result of a branch.
#[derive(Debug)]
pub struct Branched {
    /// The lost input.
    pub lost: Input,
    /// Time of that input since the beginning of the flight.
    pub at: Duration,
    /// The first different output, if there is one.
    pub divergence: Option<Divergence>,
    /// Number of reads that found no records, because the branch has no disk with records.
    pub unread: usize,
    /// Message of a panic or a broken invariant.
    pub broken: Option<String>,
    /// Role, term and leader at the end of the branch, and at the end of the recording.
    pub soft_states: [Option<SoftState>; 2],
}

/// The first difference between the branch and the recording.
#[derive(Debug)]
pub struct Divergence {
    /// Time since the beginning of the flight.
    pub at: Duration,
    /// Output in the branch.
    pub now: Option<Output>,
    /// Output in the recording.
    pub then: Option<Output>,
}

/// Reason why a flight cannot be branched.
#[derive(Debug, thiserror::Error)]
pub enum BranchError {
    /// The flight has no input with this number. Choose another one.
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
pub fn branch(flight: &Flight, alteration: Turn, trace: &mut Trace) -> Result<Branched, BranchError> {
    let (lost_index, lost_at, lost_input) = find_input(flight, alteration.input)?;
    let mut tracer = ReplayTrace::new(flight, trace);
    let start = tracer.start;
    let (_, recording_end) = flight.times();
    let mut player = caught(|| flight.player()).map_err(BranchError::Differs)?;
    tracer.record_state(player.node());
    let mut disk = BranchDisk::default();
    let mut first_difference = None;
    let kept_steps = flight.steps.iter().enumerate().filter(|(step_index, _)| *step_index != lost_index);
    for (step_index, step) in kept_steps {
        tracer.record_step(step);
        // The outer error is a panic, and the inner one an output that differs from the recording.
        match caught(|| player.step(step)) {
            Ok(Ok(replayed_output)) => {
                record_matching_step(flight, step_index, &mut tracer, &mut disk, replayed_output.as_ref())
            }
            Ok(Err(difference)) if step_index > lost_index => {
                first_difference = Some((step_index, difference));
                break;
            }
            Ok(Err(difference)) => return Err(BranchError::Differs(difference.to_string())),
            Err(message) => return Err(BranchError::Differs(message)),
        }
        if *step == Step::Settled {
            tracer.record_state(player.node());
        }
    }
    let final_state = player.node().standing();
    let (_, recorded_state) = replay_unchanged(flight, flight.steps.len());
    let mut outcome = Branched {
        lost: lost_input.clone(),
        at: lost_at.saturating_since(start),
        divergence: None,
        unread: 0,
        broken: None,
        soft_states: [final_state, recorded_state],
    };
    let Some((step_index, difference)) = first_difference else { return Ok(outcome) };
    let now = tracer.now;
    let replayed_output = difference.found.map(|found| *found);
    let (recorded_output, _) = replay_unchanged(flight, step_index + 1);
    outcome.divergence = Some(Divergence {
        at: now.saturating_since(start),
        now: replayed_output.clone(),
        then: recorded_output,
    });
    let external_inputs = flight.steps[step_index..].iter().filter_map(external_input).collect();
    let mut world = BranchWorld { node: player.into_node(), tracer, disk, external_inputs, now };
    let result = caught(|| {
        if let Some(output) = replayed_output {
            world.handle_output(&output);
        }
        world.run(recording_end.min(now + RECORDING_TAIL_MAX) + alteration.then)
    });
    // Either a panic or a broken invariant.
    outcome.broken = result.flatten().err();
    outcome.soft_states = [world.node.standing(), recorded_state];
    outcome.unread = world.disk.unread;
    Ok(outcome)
}

/// Finds the input with this number, counted from 1. Returns the index of its step, its time, and the input.
fn find_input(flight: &Flight, input_number: usize) -> Result<(usize, Instant, &Input), BranchError> {
    let inputs = flight.steps.iter().enumerate().filter_map(|(index, step)| match step {
        Step::Input(at, input) => Some((index, *at, input)),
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
fn record_matching_step(
    flight: &Flight,
    step_index: usize,
    tracer: &mut ReplayTrace<'_>,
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

/// Returns the state of the next snapshot that was built after this step. It is empty if the recording ends earlier.
fn recorded_snapshot(flight: &Flight, step_index: usize) -> Bytes {
    let snapshot_state = flight.steps[step_index..].iter().find_map(|step| match step {
        Step::Input(_, Input::SnapshotBuilt(state)) => Some(state.clone()),
        Step::Input(..) | Step::Output(_) | Step::Timeout(_) | Step::Settled | Step::Said(_) => None,
    });
    snapshot_state.unwrap_or_default()
}

/// Returns the input of a step with its time, unless it is a result of the recorded disk.
fn external_input(step: &Step) -> Option<(Instant, Input)> {
    let Step::Input(now, input) = step else { return None };
    if is_disk_result(input) { None } else { Some((*now, input.clone())) }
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

/// Replays the first steps without changes. Returns the output of the last one, and the role of the node after it.
fn replay_unchanged(flight: &Flight, step_count: usize) -> (Option<Output>, Option<SoftState>) {
    let mut player = flight.player();
    let mut last_output = None;
    for step in &flight.steps[..step_count] {
        // Stop at a panic, with which a recording can end, or at a different output.
        let Ok(Ok(replayed_output)) = caught(|| player.step(step)) else { break };
        last_output = replayed_output;
    }
    (last_output, player.node().standing())
}

/// A disk on which every operation succeeds.
#[derive(Default)]
struct BranchDisk {
    /// Pending results, with their times.
    pending_results: VecDeque<(Instant, Input)>,
    /// Number of reads that have returned no records.
    unread: usize,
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
        self.pending_results.push_back((now + DISK_LATENCY, result));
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
        self.pending_results.retain(|(_, pending)| !is_same_result(pending));
    }

    fn next_result_at(&self) -> Option<Instant> {
        self.pending_results.front().map(|(at, _)| *at)
    }

    fn take_result(&mut self) -> Option<Input> {
        let (_, input) = self.pending_results.pop_front()?;
        if matches!(input, Input::Read { .. }) {
            self.unread += 1;
        }
        Some(input)
    }
}

/// The world of the node after the first difference.
struct BranchWorld<'a> {
    node: Node<StandIn>,
    tracer: ReplayTrace<'a>,
    disk: BranchDisk,
    /// Recorded inputs from outside the node, in order.
    external_inputs: VecDeque<(Instant, Input)>,
    now: Instant,
}

impl BranchWorld<'_> {
    /// Handles the results of the disk, the recorded inputs and the timers up to `until`. Fails if an invariant breaks.
    fn run(&mut self, until: Instant) -> Result<(), String> {
        self.drain_outputs()?;
        loop {
            let next_external_at = self.external_inputs.front().map(|(at, _)| *at);
            let event_times = [self.disk.next_result_at(), next_external_at, self.node.deadline()];
            let next_at = event_times.into_iter().flatten().min();
            let Some(next_at) = next_at else { return Ok(()) };
            if next_at > until {
                return Ok(());
            }
            self.now = self.now.max(next_at);
            let now = self.now;
            if self.disk.next_result_at().is_some_and(|at| at <= now)
                && let Some(result) = self.disk.take_result()
            {
                self.deliver(result);
            } else if let Some((_, input)) = self.external_inputs.pop_front_if(|(at, _)| *at <= now) {
                self.deliver(input);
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
        self.disk.start_operation(self.now, output, || match node.poll_job() {
            Some(rivven_cluster::node::Job::Snapshot(job)) => job.write(),
            _ => unreachable!("a snapshot job follows its announcement"),
        });
    }

    fn drain_outputs(&mut self) -> Result<(), String> {
        while let Some(output) = self.node.poll() {
            self.handle_output(&output);
        }
        caught(|| self.node.assert_invariants())?;
        self.tracer.record_state(&self.node);
        Ok(())
    }
}
