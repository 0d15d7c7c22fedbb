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
use crate::kit::runtime::panics::caught;
use crate::kit::trace::{Record, Trace};

/// How a replay ended.
#[derive(Debug)]
pub enum Ending {
    /// All outputs are the same.
    Same,
    /// The node panicked on the last step, as in the recording.
    PanickedAgain(String),
    /// All outputs are the same, up to a panic of the state machine. A flight does not contain the state machine.
    PanickedOutside,
    /// The recorded node panicked, and the replay did not.
    PanicsNoMore,
    /// The output of this step is different.
    Differs(usize, Difference),
    /// The node panicked or broke an invariant at this step.
    Broken(usize, String),
}

/// Result of a replay.
#[derive(Debug)]
pub struct Played {
    /// How it ended.
    pub ending: Ending,
    /// Number of steps that were replayed.
    pub steps: usize,
    /// Number of outputs that were the same.
    pub outputs: usize,
    /// Number of calls to the state machine for which the recording has no answer.
    pub missing_results: u64,
}

impl Played {
    /// Checks that the replay is the same as the recording.
    #[must_use]
    pub fn is_same(&self) -> bool {
        let is_same =
            matches!(self.ending, Ending::Same | Ending::PanickedAgain(_) | Ending::PanickedOutside);
        is_same && self.missing_results == 0
    }
}

/// Calls [`Flight::decode`], which is large and would otherwise be compiled for each caller.
#[inline(never)]
pub fn decode_flight(bytes: &[u8]) -> Result<Flight, FlightError> {
    Flight::decode(bytes)
}

/// Replays a flight from its beginning to its end.
#[must_use]
pub fn replay(flight: &Flight, trace: &mut Trace) -> Played {
    let mut tracer = ReplayTrace::new(flight, trace);
    let mut outcome = Played { ending: Ending::Same, steps: 0, outputs: 0, missing_results: 0 };
    let mut player = match caught(|| flight.player()) {
        Ok(player) => player,
        Err(message) => {
            outcome.ending = Ending::Broken(0, format!("no node can be made of its image: {message}"));
            return outcome;
        }
    };
    tracer.record_state(player.node());
    for step in &flight.steps {
        tracer.record_step(step);
        // The outer error is a panic, and the inner one an output that differs from the recording.
        match caught(|| player.step(step)) {
            Ok(Ok(None)) => {}
            Ok(Ok(Some(output))) => {
                outcome.outputs += 1;
                tracer.record_output(&output);
            }
            Ok(Err(difference)) => {
                outcome.ending = Ending::Differs(outcome.steps, difference);
                return outcome;
            }
            Err(message) => return outcome_of_panic(flight, outcome, message),
        }
        if *step == Step::Settled {
            if let Err(message) = caught(|| player.node().assert_invariants()) {
                outcome.ending = Ending::Broken(outcome.steps, message);
                return outcome;
            }
            tracer.record_state(player.node());
        }
        outcome.steps += 1;
        outcome.missing_results = player.node().state_machine().missed();
    }
    if let Reason::Panicked(_) = flight.reason {
        return outcome_of_recorded_panic(flight, outcome, player);
    }
    outcome
}

/// Handles a panic. It is expected if the recording ended with it.
fn outcome_of_panic(flight: &Flight, mut outcome: Played, message: String) -> Played {
    let later_steps = flight.steps.get(outcome.steps + 1..).unwrap_or_default();
    // `Step::Said` is a recorded result of the state machine, which belongs to the step before it.
    let is_last_step = later_steps.iter().all(|step| matches!(step, Step::Said(_)));
    outcome.ending = match &flight.reason {
        Reason::Panicked(_) if is_last_step => Ending::PanickedAgain(message),
        Reason::Panicked(_) | Reason::Asked | Reason::Alarm(_) | Reason::Halted(_) => {
            Ending::Broken(outcome.steps, message)
        }
    };
    outcome
}

/// Decides how a replay ended if the recorded node panicked after the last step.
///
/// The panic was either in the next output or in the state machine.
fn outcome_of_recorded_panic(flight: &Flight, mut outcome: Played, mut player: Player<StandIn>) -> Played {
    if let Err(message) = caught(|| while player.poll().is_some() {}) {
        return outcome_of_panic(flight, outcome, message);
    }
    let missing_results = player.node().state_machine().missed();
    // The state machine panicked before it could answer these calls.
    outcome.ending = if missing_results > 0 { Ending::PanickedOutside } else { Ending::PanicsNoMore };
    outcome.missing_results = 0;
    outcome
}

/// The trace and the HTML timeline of a replay.
struct ReplayTrace<'a> {
    trace: &'a mut Trace,
    node_id: NodeId,
    /// Time of the beginning of the flight, on the clock of the node.
    start: Instant,
    /// Time of the latest input or timeout.
    now: Instant,
}

impl<'a> ReplayTrace<'a> {
    fn new(flight: &Flight, trace: &'a mut Trace) -> ReplayTrace<'a> {
        let (start, _) = flight.times();
        ReplayTrace { trace, node_id: flight.node(), start, now: start }
    }

    /// Returns the time since the beginning of the flight, in nanoseconds.
    fn elapsed_nanos(&self) -> u64 {
        self.now.as_nanos().saturating_sub(self.start.as_nanos())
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
        let at = self.elapsed_nanos();
        let node = self.node_id.value();
        // The peers are not recorded. The timeline still needs the sending of a message, to draw an arrow.
        if let Input::Message { from, message } = input {
            let output = Output::Send { to: Peer::Node(self.node_id), message: message.clone() };
            let send_record = Record::Output { node: from.value(), output: &output };
            self.trace.draw(|timeline| timeline.record(at, &send_record));
        }
        self.trace.record(at, &Record::Input { node, now: now.as_nanos(), input });
    }

    fn record_timeout(&mut self, now: Instant) {
        self.now = now;
        self.trace.record(
            self.elapsed_nanos(),
            &Record::Timeout { node: self.node_id.value(), now: now.as_nanos() },
        );
    }

    fn record_output(&mut self, output: &Output) {
        let at = self.elapsed_nanos();
        self.trace.record(at, &Record::Output { node: self.node_id.value(), output });
        // The timeline needs the arrival at the peer, too.
        if let Output::Send { to: Peer::Node(to), message } = output {
            let input = Input::Message { from: self.node_id, message: message.clone() };
            let arrival_record = Record::Input { node: to.value(), now: self.now.as_nanos(), input: &input };
            self.trace.draw(|timeline| timeline.record(at, &arrival_record));
        }
    }

    fn record_state(&mut self, node: &Node<StandIn>) {
        let at = self.elapsed_nanos();
        let node_id = self.node_id.value();
        self.trace.draw(|timeline| timeline.settled(at, node_id, NodeView::of(node)));
    }
}
