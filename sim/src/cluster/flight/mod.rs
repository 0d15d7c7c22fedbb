//! Replays flight recordings of production nodes.
//!
//! A [`Flight`] contains the inputs and outputs of a node (see `rivven_cluster::proto::flight`). The replay feeds the
//! inputs to a sans-IO node, which must produce the same outputs. It checks the node's invariants whenever the outputs
//! are drained, and catches panics, because the file can contain anything.
//!
//! A replay has a trace and a timeline like any other run, and the timeline has a lane for each peer. Incoming
//! messages appear at the time that the node received them, and outgoing messages at the time that it sent them.
//!
//! [`branch`](mod@branch) omits one input, for example to show what would have happened if a message had been lost.

pub mod branch;

use rivven_cluster::flight::{Difference, Flight, FlightError, Player, Reason, StandIn, Step};
use rivven_cluster::id::NodeId;
use rivven_cluster::node::{Input, Node, Output, Peer};
use rivven_cluster::time::Instant;

use crate::kit::report::NodeView;
use crate::kit::runtime::panics::catch_panic;
use crate::kit::trace::{Record, Trace};

/// How a replay ended.
#[derive(Debug)]
pub enum Ending {
    /// All outputs are the same.
    Identical,
    /// The node panicked with this message on the last step, as in the recording.
    PanickedAgain(String),
    /// All outputs are the same, up to a panic of the state machine. A flight does not contain the state machine.
    PanickedInStateMachine,
    /// The recorded node panicked, and the replay did not.
    PanicNotReproduced,
    /// The output of the step with this index is different.
    Differs(usize, Difference),
    /// The node panicked or violated an invariant at the step with this index. The string is the panic message.
    NodeFailed(usize, String),
}

/// Result of a replay.
#[derive(Debug)]
pub struct ReplayOutcome {
    /// How the replay ended.
    pub ending: Ending,
    /// Number of steps that were replayed.
    pub replayed_step_count: usize,
    /// Number of outputs that were the same.
    pub matching_output_count: usize,
    /// Number of calls to the state machine for which the recording has no result.
    pub missing_result_count: u64,
}

impl ReplayOutcome {
    /// Returns `true` if the replay has reproduced the recording.
    #[must_use]
    pub fn matches_recording(&self) -> bool {
        let has_same_outputs = matches!(
            self.ending,
            Ending::Identical | Ending::PanickedAgain(_) | Ending::PanickedInStateMachine
        );
        has_same_outputs && self.missing_result_count == 0
    }
}

/// Calls [`Flight::decode`], which is large and would otherwise be compiled for each caller.
#[inline(never)]
pub fn decode_flight(bytes: &[u8]) -> Result<Flight, FlightError> {
    Flight::decode(bytes)
}

/// Replays a flight from its beginning to its end.
#[must_use]
pub fn replay(flight: &Flight, trace: &mut Trace) -> ReplayOutcome {
    let mut tracer = ReplayTracer::new(flight, trace);
    let mut outcome = ReplayOutcome {
        ending: Ending::Identical,
        replayed_step_count: 0,
        matching_output_count: 0,
        missing_result_count: 0,
    };
    let mut player = match catch_panic(|| flight.player()) {
        Ok(player) => player,
        Err(message) => {
            // The initial state of the node (its image) is unusable. That counts against the first step.
            let first_step_index = 0;
            outcome.ending =
                Ending::NodeFailed(first_step_index, format!("no node can be made of its image: {message}"));
            return outcome;
        }
    };
    tracer.record_state(player.node());
    for (step_index, step) in flight.steps.iter().enumerate() {
        tracer.record_step(step);
        // The outer error is a panic, and the inner one an output that differs from the recording.
        match catch_panic(|| player.step(step)) {
            // The step is not an output.
            Ok(Ok(None)) => {}
            Ok(Ok(Some(output))) => {
                outcome.matching_output_count += 1;
                tracer.record_output(&output);
            }
            Ok(Err(difference)) => {
                outcome.ending = Ending::Differs(step_index, difference);
                return outcome;
            }
            Err(message) => return outcome_of_replay_panic(flight, outcome, message),
        }
        // `Settled` marks the point at which the driver has drained all outputs.
        if *step == Step::Settled {
            if let Err(message) = catch_panic(|| player.node().assert_invariants()) {
                outcome.ending = Ending::NodeFailed(step_index, message);
                return outcome;
            }
            tracer.record_state(player.node());
        }
        outcome.replayed_step_count += 1;
        outcome.missing_result_count = missing_result_count(&player);
    }
    // `reason` says why the recording was saved.
    if let Reason::Panicked(_) = flight.reason {
        return outcome_of_recorded_panic(flight, outcome, player);
    }
    outcome
}

/// Completes the outcome of a replay that has panicked. The panic is expected if the recording ends with one.
fn outcome_of_replay_panic(flight: &Flight, mut outcome: ReplayOutcome, message: String) -> ReplayOutcome {
    let failed_step_index = outcome.replayed_step_count;
    let later_steps = flight.steps.get(failed_step_index + 1..).unwrap_or_default();
    // `Step::Said` is a recorded result of the state machine, which belongs to the step before it.
    let is_last_step = later_steps.iter().all(|step| matches!(step, Step::Said(_)));
    outcome.ending = match &flight.reason {
        Reason::Panicked(_) if is_last_step => Ending::PanickedAgain(message),
        Reason::Panicked(_) | Reason::Asked | Reason::Alarm(_) | Reason::Halted(_) => {
            Ending::NodeFailed(failed_step_index, message)
        }
    };
    outcome
}

/// Completes the outcome of a replay whose recorded node panicked after the last step.
///
/// The panic was either in the next output or in the state machine.
fn outcome_of_recorded_panic(
    flight: &Flight,
    mut outcome: ReplayOutcome,
    mut player: Player<StandIn>,
) -> ReplayOutcome {
    let drain_outputs = || while player.poll().is_some() {};
    if let Err(message) = catch_panic(drain_outputs) {
        return outcome_of_replay_panic(flight, outcome, message);
    }
    // A call without a recorded result is one in which the state machine panicked, so it is not a difference.
    let is_result_missing = missing_result_count(&player) > 0;
    outcome.ending =
        if is_result_missing { Ending::PanickedInStateMachine } else { Ending::PanicNotReproduced };
    outcome.missing_result_count = 0;
    outcome
}

/// Returns the number of calls for which [`StandIn`], the substitute of the state machine, has found no recorded result.
fn missing_result_count(player: &Player<StandIn>) -> u64 {
    player.node().state_machine().missed()
}

/// Writes the steps of a replay to its trace and its HTML timeline.
struct ReplayTracer<'a> {
    trace: &'a mut Trace,
    node_id: NodeId,
    /// Time of the beginning of the flight, on the clock of the node.
    started_at: Instant,
    /// Time of the latest input or timeout.
    now: Instant,
}

impl<'a> ReplayTracer<'a> {
    fn new(flight: &Flight, trace: &'a mut Trace) -> ReplayTracer<'a> {
        let (started_at, _end) = flight.times();
        ReplayTracer { trace, node_id: flight.node(), started_at, now: started_at }
    }

    /// Returns the time since the beginning of the flight, in nanoseconds.
    fn elapsed_nanos(&self) -> u64 {
        self.now.as_nanos().saturating_sub(self.started_at.as_nanos())
    }

    /// Records the input of a step before it is replayed.
    fn record_step(&mut self, step: &Step) {
        match step {
            Step::Input(now, input) => self.record_input(*now, input),
            Step::Timeout(now) => self.record_timeout(*now),
            Step::Output(_) | Step::Settled | Step::Said(_) => {}
        }
    }

    fn record_input(&mut self, now: Instant, input: &Input) {
        self.now = now;
        let at_ns = self.elapsed_nanos();
        // The peers are not recorded, so their side of a message is made up here. The timeline needs it for the arrow.
        if let Input::Message { from, message } = input {
            let output = Output::Send { to: Peer::Node(self.node_id), message: message.clone() };
            let send_record = Record::Output { node: from.value(), output: &output };
            self.trace.update_timeline(|timeline| timeline.add_record(at_ns, &send_record));
        }
        self.trace.record(at_ns, &Record::Input { node: self.node_id.value(), now: now.as_nanos(), input });
    }

    fn record_timeout(&mut self, now: Instant) {
        self.now = now;
        self.trace.record(
            self.elapsed_nanos(),
            &Record::Timeout { node: self.node_id.value(), now: now.as_nanos() },
        );
    }

    fn record_output(&mut self, output: &Output) {
        let at_ns = self.elapsed_nanos();
        self.trace.record(at_ns, &Record::Output { node: self.node_id.value(), output });
        // The timeline needs the arrival at the peer, too.
        if let Output::Send { to: Peer::Node(to), message } = output {
            let input = Input::Message { from: self.node_id, message: message.clone() };
            let arrival_record = Record::Input { node: to.value(), now: self.now.as_nanos(), input: &input };
            self.trace.update_timeline(|timeline| timeline.add_record(at_ns, &arrival_record));
        }
    }

    /// Adds the state of the node to the timeline, after its outputs were drained.
    fn record_state(&mut self, node: &Node<StandIn>) {
        let at_ns = self.elapsed_nanos();
        let node_id = self.node_id.value();
        self.trace
            .update_timeline(|timeline| timeline.add_node_view(at_ns, node_id, NodeView::from_node(node)));
    }
}
