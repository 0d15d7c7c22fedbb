//! The record of one run: what has happened, who is running, and what has gone wrong.
//!
//! The watchdog reads it while the thread of the run hangs, so no lock in here is held while code of the application runs.

use core::panic::Location;
use std::backtrace::Backtrace;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use rivven_cluster::primitives::lock;

use super::plan::Plan;
use crate::kit::faults::Window;
use crate::kit::report::{Kind, Lane, Picture, SharedPicture};
use crate::kit::rule::Rule;
use crate::kit::runtime::MILLISECOND;
use crate::kit::trace::Trace;

/// Number of events that a timeline keeps.
const PICTURE_EVENTS: usize = 100_000;
/// Number of events that a failure prints.
const LAST_EVENTS: usize = 12;

/// Times are in milliseconds.
pub(super) struct Journal {
    pub(super) trace: Arc<Mutex<Trace>>,
    picture: SharedPicture,
    state: Mutex<State>,
}

struct State {
    now: u64,
    /// The lane of the code that is running, or `None` while a process is dropped.
    actor: Option<Lane>,
    /// Whether the events of the application are left out.
    is_quiet: bool,
    /// Number of steps that have begun.
    progress: u64,
    /// Calls of the test that wait for a resource.
    waits: Vec<&'static Location<'static>>,
    is_concluded: bool,
    outcome: Outcome,
}

/// What is left of a run.
pub(super) struct Outcome {
    pub(super) defect: Option<Defect>,
    /// The steps that have added to the trace.
    pub(super) steps: Vec<Step>,
    pub(super) picture: Picture,
    /// The latest events of the application and of the faults, as lines.
    pub(super) last_events: VecDeque<String>,
    /// The random faults, at the times of the plan.
    pub(super) plan: Plan,
    /// All faults that have begun, at the times of the run. The end of one that is still active is `u64::MAX`.
    pub(super) faults: Vec<Window>,
    pub(super) ended_at: u64,
}

/// A step, with the hash of the trace after it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Step {
    pub(super) at: u64,
    pub(super) actor: Lane,
    pub(super) hash: u64,
}

/// The reason why a run has failed.
#[derive(Clone, Debug)]
pub(super) struct Defect {
    pub(super) at: u64,
    pub(super) cause: Cause,
    pub(super) text: String,
    /// That of a panic, if `RUST_BACKTRACE` asks for it.
    pub(super) backtrace: Option<Arc<Backtrace>>,
}

/// Two runs fail in the same way if they have the same cause.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Cause {
    /// A panic at this place in the source.
    Panic(String),
    /// The test has returned an error.
    Error,
    Rule(Rule),
    Deadline,
    /// A process has ignored SIGTERM.
    Shutdown,
    /// A step has not ended.
    Watchdog,
    /// The application has interfered with tokio's clock.
    Clock,
}

impl Journal {
    pub(super) fn new(plan: Plan) -> Journal {
        let picture = Arc::new(Mutex::new(Picture::new(PICTURE_EVENTS)));
        let state = State {
            now: 0,
            actor: Some(Lane::Test),
            is_quiet: false,
            progress: 0,
            waits: Vec::new(),
            is_concluded: false,
            outcome: Outcome::new(plan),
        };
        let trace = Arc::new(Mutex::new(Trace::new(None, Some(Arc::clone(&picture)))));
        Journal { trace, picture, state: Mutex::new(state) }
    }

    pub(super) fn now(&self) -> u64 {
        lock(&self.state).now
    }

    pub(super) fn set_now(&self, now: u64) {
        lock(&self.state).now = now;
    }

    pub(super) fn actor(&self) -> Option<Lane> {
        lock(&self.state).actor
    }

    pub(super) fn progress(&self) -> u64 {
        lock(&self.state).progress
    }

    /// Runs one step of an actor.
    pub(super) fn step<T>(&self, actor: Lane, work: impl FnOnce() -> T) -> T {
        {
            let mut state = lock(&self.state);
            state.actor = Some(actor);
            state.progress += 1;
        }
        let result = work();
        let failure = lock(&self.state).outcome.defect.as_ref().map(|defect| format!("{:?}", defect.cause));
        if let Some(failure) = failure {
            self.hash(actor, &failure);
        }
        let (hash, mut state) = (lock(&self.trace).hash(), lock(&self.state));
        if state.outcome.steps.last().is_none_or(|last| last.hash != hash) {
            let at = state.now;
            state.outcome.steps.push(Step { at, actor, hash });
        }
        result
    }

    /// Runs destructors whose events and panics do not count, because a process that is killed would not run them.
    pub(super) fn unobserved(&self, work: impl FnOnce()) {
        let actor = lock(&self.state).actor.take();
        work();
        lock(&self.state).actor = actor;
    }

    /// Runs destructors whose panics count, but whose events do not. tokio drops its tasks in an order that no seed controls.
    pub(super) fn quietly(&self, work: impl FnOnce()) {
        lock(&self.state).is_quiet = true;
        work();
        lock(&self.state).is_quiet = false;
    }

    pub(super) fn is_quiet(&self) -> bool {
        lock(&self.state).is_quiet
    }

    /// Adds an event of the application to the trace, the timeline and the last events.
    pub(super) fn event(&self, lane: Lane, kind: Kind, text: &str) {
        self.draw(|picture, at| picture.event(at, lane, kind, text.to_owned()));
        self.hash(lane, text);
        self.remember(lane, text);
    }

    /// Adds something to the timeline only. `draw` gets the time in nanoseconds.
    pub(super) fn draw(&self, draw: impl FnOnce(&mut Picture, u64)) {
        let at = self.now() * MILLISECOND;
        draw(&mut lock(&self.picture), at);
    }

    /// Adds an event to the trace only.
    pub(super) fn hash(&self, lane: Lane, text: &str) {
        let at = self.now() * MILLISECOND;
        lock(&self.trace).record_text(at, format_args!("{lane} {text}"));
    }

    /// Adds an event to the last events only.
    pub(super) fn remember(&self, lane: Lane, text: &str) {
        let mut state = lock(&self.state);
        let line = format!("{:>10}  {lane:<9} {}", seconds(state.now), one_line(text));
        if state.outcome.defect.is_some() {
            return;
        }
        if state.outcome.last_events.len() == LAST_EVENTS {
            state.outcome.last_events.pop_front();
        }
        state.outcome.last_events.push_back(line);
    }

    /// Records that a fault begins or ends.
    pub(super) fn fault(&self, window: &Window, begins: bool) {
        self.remember(Lane::World, &format!("{}: {}", if begins { "begins" } else { "ends" }, window.fault));
        let mut state = lock(&self.state);
        let (now, faults) = (state.now, &mut state.outcome.faults);
        if begins {
            faults.push(Window { begins: now, ends: u64::MAX, ..window.clone() });
        } else if let Some(begun) = faults.iter_mut().rfind(|begun| begun.id == window.id) {
            begun.ends = now;
        }
    }

    /// Reads or extends the plan of the run.
    pub(super) fn with_plan<T>(&self, work: impl FnOnce(&mut Plan) -> T) -> T {
        work(&mut lock(&self.state).outcome.plan)
    }

    /// Records that the test waits at this place, until the result is dropped.
    pub(super) fn wait_at(&self, place: &'static Location<'static>) -> Wait<'_> {
        lock(&self.state).waits.push(place);
        Wait { journal: self, place }
    }

    pub(super) fn waits(&self) -> Vec<&'static Location<'static>> {
        lock(&self.state).waits.clone()
    }

    /// Records why the run fails. Only the first reason counts.
    pub(super) fn fail(&self, cause: Cause, text: String) {
        self.fail_with_backtrace(cause, text, None);
    }

    pub(super) fn fail_with_backtrace(&self, cause: Cause, text: String, backtrace: Option<Arc<Backtrace>>) {
        let mut state = lock(&self.state);
        let at = state.now;
        state.outcome.defect.get_or_insert(Defect { at, cause, text, backtrace });
    }

    pub(super) fn has_failed(&self) -> bool {
        lock(&self.state).outcome.defect.is_some()
    }

    /// Ends the run, and returns its outcome unless another thread already has.
    pub(super) fn conclude(&self) -> Option<Outcome> {
        let mut picture = core::mem::replace(&mut *lock(&self.picture), Picture::new(1));
        let mut state = lock(&self.state);
        if core::mem::replace(&mut state.is_concluded, true) {
            return None;
        }
        let outcome = core::mem::replace(&mut state.outcome, Outcome::new(Plan::empty(0, 0)));
        if let Some(defect) = &outcome.defect {
            // The page marks the last event as the violation.
            picture.event(
                state.now * MILLISECOND,
                state.actor.unwrap_or(Lane::World),
                Kind::Outcome,
                defect.text.clone(),
            );
        }
        Some(Outcome { picture, ended_at: state.now, ..outcome })
    }
}

impl Outcome {
    fn new(plan: Plan) -> Outcome {
        let (steps, last_events, faults) = Default::default();
        Outcome { defect: None, steps, picture: Picture::new(1), last_events, plan, faults, ended_at: 0 }
    }

    pub(super) fn hash(&self) -> u64 {
        self.steps.last().map_or(0, |step| step.hash)
    }

    pub(super) fn cause(&self) -> Option<&Cause> {
        self.defect.as_ref().map(|defect| &defect.cause)
    }
}

/// A wait of the test.
pub(super) struct Wait<'a> {
    journal: &'a Journal,
    place: &'static Location<'static>,
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let waits = &mut lock(&self.journal.state).waits;
        if let Some(place) = waits.iter().position(|place| *place == self.place) {
            waits.remove(place);
        }
    }
}

/// Names the code in a lane, for a sentence.
pub(super) fn name_of(actor: Lane) -> String {
    match actor {
        Lane::Application(host) | Lane::Node(host) => format!("host {host}"),
        Lane::Resource(name) => format!("the resource `{name}`"),
        Lane::Test => "the test".to_owned(),
        Lane::Client(_) | Lane::Clients | Lane::World => "the simulator".to_owned(),
    }
}

/// Formats milliseconds as seconds.
pub(super) fn seconds(millis: u64) -> String {
    format!("{}.{:03} s", millis / 1000, millis % 1000)
}

/// Shortens a text of the application to one line without control characters.
fn one_line(text: &str) -> String {
    const LENGTH_MAX: usize = 200;
    let shown = text.chars().take(LENGTH_MAX).map(|letter| if letter.is_control() { ' ' } else { letter });
    shown.chain(text.chars().nth(LENGTH_MAX).map(|_| '…')).collect()
}
