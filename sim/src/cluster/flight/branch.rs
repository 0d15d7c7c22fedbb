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
const DISK: Duration = Duration::from_millis(1);

/// Longest time that a branch runs while the recording continues. [`Turn::then`] is added to it.
const SPAN_MAX: Duration = Duration::from_secs(24 * 3600);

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
    pub parting: Option<Parting>,
    /// Number of reads that found no records, because the branch has no disk with records.
    pub unread: usize,
    /// Message of a panic or a broken invariant.
    pub broken: Option<String>,
    /// Role, term and leader at the end of the branch, and at the end of the recording.
    pub standings: [Option<SoftState>; 2],
}

/// The first difference between the branch and the recording.
#[derive(Debug)]
pub struct Parting {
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
pub fn branch(flight: &Flight, turn: Turn, trace: &mut Trace) -> Result<Branched, BranchError> {
    let (place, at, lost) = find(flight, turn.input)?;
    let mut stage = ReplayTrace::new(flight, trace);
    let begins = stage.begins;
    let (_, ends) = flight.times();
    let mut player = caught(|| flight.player()).map_err(BranchError::Differs)?;
    stage.settles(player.node());
    let mut disk = Disk::default();
    let mut parted = None;
    let kept = flight.steps.iter().enumerate().filter(|(number, _)| *number != place);
    for (number, step) in kept {
        stage.before(step);
        match caught(|| player.step(step)) {
            Ok(Ok(said)) => follow(flight, number, &mut stage, &mut disk, said.as_ref()),
            Ok(Err(difference)) if number > place => {
                parted = Some((number, difference));
                break;
            }
            Ok(Err(difference)) => return Err(BranchError::Differs(difference.to_string())),
            Err(text) => return Err(BranchError::Differs(text)),
        }
        if *step == Step::Settled {
            stage.settles(player.node());
        }
    }
    let final_state = player.node().standing();
    let (_, recorded_state) = undisturbed(flight, flight.steps.len());
    let mut branched = Branched {
        lost: lost.clone(),
        at: at.saturating_since(begins),
        parting: None,
        unread: 0,
        broken: None,
        standings: [final_state, recorded_state],
    };
    let Some((number, difference)) = parted else { return Ok(branched) };
    let now = stage.now;
    let said = difference.found.map(|found| *found);
    let (then, _) = undisturbed(flight, number + 1);
    branched.parting = Some(Parting { at: now.saturating_since(begins), now: said.clone(), then });
    let rest = flight.steps[number..].iter().filter_map(by_others).collect();
    let mut world = World { node: player.into_node(), stage, disk, rest, now };
    let ran = caught(|| {
        if let Some(output) = said {
            world.act(&output);
        }
        world.run(ends.min(now + SPAN_MAX) + turn.then)
    });
    branched.broken = ran.flatten().err();
    branched.standings[0] = world.node.standing();
    branched.unread = world.disk.unread;
    Ok(branched)
}

/// Returns the input with this number, the index of its step, and its time.
fn find(flight: &Flight, wanted: usize) -> Result<(usize, Instant, &Input), BranchError> {
    let inputs = flight.steps.iter().enumerate().filter_map(|(place, step)| match step {
        Step::Input(at, input) => Some((place, *at, input)),
        Step::Output(_) | Step::Timeout(_) | Step::Settled | Step::Said(_) => None,
    });
    let found = wanted.checked_sub(1).and_then(|before| inputs.clone().nth(before));
    found.ok_or_else(|| BranchError::NoSuchInput(inputs.count()))
}

/// Updates the trace and the disk after a step with the same outputs as in the recording.
fn follow(
    flight: &Flight,
    number: usize,
    stage: &mut ReplayTrace<'_>,
    disk: &mut Disk,
    said: Option<&Output>,
) {
    if let Some(output) = said {
        stage.said(output);
        disk.asked(stage.now, output, || built_after(flight, number));
    }
    if let Step::Input(_, input) = &flight.steps[number] {
        disk.note_input(input);
    }
}

/// Returns the snapshot that the recording contains for a request at this step.
fn built_after(flight: &Flight, step: usize) -> Bytes {
    let built = flight.steps[step..].iter().find_map(|step| match step {
        Step::Input(_, Input::SnapshotBuilt(state)) => Some(state.clone()),
        Step::Input(..) | Step::Output(_) | Step::Timeout(_) | Step::Settled | Step::Said(_) => None,
    });
    built.unwrap_or_default()
}

/// Returns the input of a step with its time, unless it is a result of the recorded disk.
fn by_others(step: &Step) -> Option<(Instant, Input)> {
    let Step::Input(now, input) = step else { return None };
    (!is_of_disk(input)).then(|| (*now, input.clone()))
}

fn is_of_disk(input: &Input) -> bool {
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
fn undisturbed(flight: &Flight, steps: usize) -> (Option<Output>, Option<SoftState>) {
    let mut player = flight.player();
    let mut last = None;
    for step in &flight.steps[..steps] {
        // The recording ended with this panic.
        let Ok(Ok(said)) = caught(|| player.step(step)) else { break };
        last = said;
    }
    (last, player.node().standing())
}

/// A disk on which every operation succeeds.
#[derive(Default)]
struct Disk {
    /// Pending results, with their times.
    due: VecDeque<(Instant, Input)>,
    unread: usize,
}

impl Disk {
    /// Starts an operation of the node.
    fn asked(&mut self, now: Instant, output: &Output, build: impl FnOnce() -> Bytes) {
        let done = match output {
            Output::Write(batch) => Input::Written(batch.id),
            Output::Read { id, .. } => Input::Read { id: *id, batches: Vec::new() },
            Output::SaveSnapshot(_) => Input::SnapshotSaved,
            Output::BuildSnapshot => Input::SnapshotBuilt(build()),
            Output::Send { .. }
            | Output::Dial(_)
            | Output::HangUp(_)
            | Output::Reply { .. }
            | Output::Gossip(_)
            | Output::Event(_) => return,
        };
        self.due.push_back((now + DISK, done));
    }

    /// Removes a pending result that the recording has already delivered.
    fn note_input(&mut self, input: &Input) {
        self.due.retain(|(_, due)| match (due, input) {
            (Input::Written(due), Input::Written(id)) => due != id,
            (Input::Read { id: due, .. }, Input::Read { id, .. }) => due != id,
            (Input::SnapshotSaved, Input::SnapshotSaved) => false,
            (Input::SnapshotBuilt(_), Input::SnapshotBuilt(_)) => false,
            _ => true,
        });
    }

    fn next_at(&self) -> Option<Instant> {
        self.due.front().map(|(at, _)| *at)
    }

    fn take(&mut self) -> Option<Input> {
        let (_, input) = self.due.pop_front()?;
        if matches!(input, Input::Read { .. }) {
            self.unread += 1;
        }
        Some(input)
    }
}

/// The world of the node after the first difference.
struct World<'a> {
    node: Node<StandIn>,
    stage: ReplayTrace<'a>,
    disk: Disk,
    /// Recorded inputs from outside the node, in order.
    rest: VecDeque<(Instant, Input)>,
    now: Instant,
}

impl World<'_> {
    fn run(&mut self, until: Instant) -> Result<(), String> {
        self.drain()?;
        loop {
            let others = self.rest.front().map(|(at, _)| *at);
            let next = [self.disk.next_at(), others, self.node.deadline()].into_iter().flatten().min();
            let Some(next) = next.filter(|next| *next <= until) else { return Ok(()) };
            self.now = self.now.max(next);
            let now = self.now;
            if self.disk.next_at().is_some_and(|at| at <= now) {
                let input = self.disk.take();
                self.tell(input);
            } else if others.is_some_and(|at| at <= now) {
                let input = self.rest.pop_front().map(|(_, input)| input);
                self.tell(input);
            } else {
                self.stage.fires(now);
                self.node.handle_timeout(now);
            }
            self.drain()?;
        }
    }

    fn tell(&mut self, input: Option<Input>) {
        let Some(input) = input else { return };
        self.stage.note_input(self.now, &input);
        self.node.handle(self.now, input);
    }

    fn act(&mut self, output: &Output) {
        self.stage.said(output);
        let node = &mut self.node;
        self.disk.asked(self.now, output, || match node.poll_job() {
            Some(rivven_cluster::node::Job::Snapshot(job)) => job.write(),
            _ => unreachable!("a snapshot job follows its announcement"),
        });
    }

    fn drain(&mut self) -> Result<(), String> {
        while let Some(output) = self.node.poll() {
            self.act(&output);
        }
        caught(|| self.node.assert_invariants())?;
        self.stage.settles(&self.node);
        Ok(())
    }
}
