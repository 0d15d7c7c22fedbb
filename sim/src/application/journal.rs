//! The record of one run: what has happened, who is running, and what has gone wrong.
//!
//! An *actor* is the test, the program of a host, a resource (a simulated external system) or the simulator. Its ID is its [`Lane`],
//! the row that shows its events in the HTML timeline, which is a [`Picture`].
//! A *step* is one uninterrupted turn of an actor.
//!
//! The watchdog reads the journal while the thread of the run hangs, so no lock is held while application code runs.

use core::panic::Location;
use core::task::{Context, Poll, Waker};
use std::backtrace::Backtrace;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use rivven_cluster::primitives::lock;

use super::log::{Line, Log};
use super::plan::{OPEN_ENDED, Plan};
use super::tally::Tally;
use crate::kit::faults::{Effects, Window};
use crate::kit::report::{EventKind, Lane, Picture, SharedPicture};
use crate::kit::rule::Rule;
use crate::kit::runtime::MILLISECOND;
use crate::kit::trace::Trace;

/// The host of the test and its resources.
pub(super) const TEST_HOST: u64 = 0;
/// Number of events that a timeline keeps.
const TIMELINE_EVENTS_MAX: usize = 100_000;

/// Records the events of a run in three places: the trace, the timeline and the text log. Times are in milliseconds.
pub(super) struct Journal {
    /// Hashes the events that must be the same in each run of a seed.
    pub(super) trace: Arc<Mutex<Trace>>,
    /// The contents of the HTML timeline.
    timeline: SharedPicture,
    /// The simulated time. The simulated clocks read it without a lock.
    now: AtomicU64,
    state: Mutex<State>,
}

struct State {
    /// The actor whose code is running.
    actor: Lane,
    mode: RecordingMode,
    /// Woken when a crash interrupts the current step, so that the step ends.
    step_waker: Option<Waker>,
    /// Number of steps that have begun.
    step_count: u64,
    /// The places in the source at which the test is waiting for a resource.
    wait_locations: Vec<&'static Location<'static>>,
    /// Whether [`Journal::take_outcome`] has taken the outcome.
    is_outcome_taken: bool,
    outcome: Outcome,
}

/// Which events and panics of the running code are recorded.
#[derive(Clone, Copy, Eq, PartialEq)]
enum RecordingMode {
    /// Both events and panics count.
    Normal,
    /// Panics count, but events do not. This is for the destructors of a process that has exited: tokio drops the tasks of
    /// a process in an order that no seed controls.
    Exiting,
    /// Nothing counts, because these are the destructors of a process that was killed.
    Killed,
    /// Nothing counts, because the process has crashed in the middle of this step.
    CrashedMidStep,
}

/// The result and the records of a run.
pub(super) struct Outcome {
    /// `None` unless the run has failed.
    pub(super) failure: Option<RunFailure>,
    /// The steps that have changed the hash of the trace. They show where two runs of a seed diverge.
    pub(super) steps: Vec<Step>,
    pub(super) timeline: Picture,
    pub(super) log: Log,
    /// Counts of what has happened, for the summary.
    pub(super) tally: Tally,
    /// The random faults. Their times are plan time, which advances only while the test injects random faults.
    pub(super) plan: Plan,
    /// All faults that have begun, random or scripted, with times since the start of the run. The end of an active one is
    /// [`OPEN_ENDED`].
    pub(super) started_faults: Vec<Window>,
    pub(super) ended_at_ms: u64,
}

/// A step, with the hash of the trace after it.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Step {
    pub(super) at: u64,
    pub(super) actor: Lane,
    pub(super) trace_hash: u64,
}

/// The reason why a run has failed.
#[derive(Clone, Debug)]
pub(super) struct RunFailure {
    pub(super) at: u64,
    pub(super) cause: Cause,
    pub(super) text: String,
    /// The backtrace of a panic, if `RUST_BACKTRACE` asks for it.
    pub(super) backtrace: Option<Arc<Backtrace>>,
}

/// Two runs fail in the same way if they have the same cause.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Cause {
    /// A panic at this place in the source. The text is empty if the place is unknown.
    Panic(String),
    /// The test has returned an error.
    Error,
    /// An invariant is violated.
    Rule(Rule),
    /// The test has not ended in time.
    Deadline,
    /// The program of a host has never started, or has failed at each start.
    NeverStarted,
    /// A process has not exited in time after SIGTERM.
    Shutdown,
    /// A step has not ended within the watchdog's limit of real time.
    Watchdog,
    /// The application has interfered with tokio's clock.
    Clock,
}

impl Cause {
    /// A panic that the panic hook has not seen, such as one of `resume_unwind`.
    pub(super) const UNLOCATED_PANIC: Cause = Cause::Panic(String::new());
}

impl Journal {
    /// Creates the journal of a run. `situations` are coverage goals: texts that some `tracing` event of the run should contain.
    pub(super) fn new(plan: Plan, situations: &[String]) -> Journal {
        let timeline = Arc::new(Mutex::new(Picture::new(TIMELINE_EVENTS_MAX)));
        let state = State {
            actor: Lane::Test,
            mode: RecordingMode::Normal,
            step_waker: None,
            step_count: 0,
            wait_locations: Vec::new(),
            is_outcome_taken: false,
            outcome: Outcome { tally: Tally::new(situations), ..Outcome::new(plan) },
        };
        let text_writer = None;
        let trace = Arc::new(Mutex::new(Trace::new(text_writer, Some(Arc::clone(&timeline)))));
        Journal { trace, timeline, now: AtomicU64::new(0), state: Mutex::new(state) }
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.now.load(Ordering::Relaxed)
    }

    fn now_ns(&self) -> u64 {
        self.now_ms() * MILLISECOND
    }

    pub(super) fn set_now(&self, now: u64) {
        self.now.store(now, Ordering::Relaxed);
    }

    /// Returns the actor whose code is running, or `None` if its process has crashed or was killed.
    pub(super) fn live_actor(&self) -> Option<Lane> {
        let state = lock(&self.state);
        match state.mode {
            RecordingMode::Normal | RecordingMode::Exiting => Some(state.actor),
            RecordingMode::Killed | RecordingMode::CrashedMidStep => None,
        }
    }

    /// Returns the host of the code that is running, even if its process has crashed.
    pub(super) fn current_host(&self) -> u64 {
        host_of(lock(&self.state).actor)
    }

    pub(super) fn step_count(&self) -> u64 {
        lock(&self.state).step_count
    }

    /// Runs one step of an actor, and records it if it has changed the hash of the trace.
    pub(super) fn run_step<T>(&self, actor: Lane, work: impl FnOnce() -> T) -> T {
        {
            let mut state = lock(&self.state);
            state.actor = actor;
            state.step_count += 1;
        }
        let result = work();
        // A failure is part of the trace, so that a run that fails differs from one that passes.
        let failure_cause =
            lock(&self.state).outcome.failure.as_ref().map(|failure| format!("{:?}", failure.cause));
        if let Some(failure_cause) = failure_cause {
            self.add_to_trace(actor, &failure_cause);
        }
        let trace_hash = lock(&self.trace).hash();
        let mut state = lock(&self.state);
        let previous_hash = state.outcome.steps.last().map(|step| step.trace_hash);
        if previous_hash != Some(trace_hash) {
            state.outcome.steps.push(Step { at: self.now_ms(), actor, trace_hash });
        }
        result
    }

    /// Runs the destructors of a killed process, and ignores their events and panics. A real process would not have run them.
    pub(super) fn run_as_killed(&self, actor: Lane, work: impl FnOnce()) {
        let previous_actor = core::mem::replace(&mut lock(&self.state).actor, actor);
        self.run_in_mode(RecordingMode::Killed, work);
        lock(&self.state).actor = previous_actor;
    }

    /// Runs the destructors of a process that has exited. Their panics fail the run, but their events are ignored.
    pub(super) fn run_as_exiting(&self, work: impl FnOnce()) {
        self.run_in_mode(RecordingMode::Exiting, work);
    }

    fn run_in_mode(&self, mode: RecordingMode, work: impl FnOnce()) {
        let previous_mode = core::mem::replace(&mut lock(&self.state).mode, mode);
        work();
        lock(&self.state).mode = previous_mode;
    }

    /// Checks whether the running code is inside [`run_as_exiting`](Self::run_as_exiting).
    pub(super) fn is_exiting(&self) -> bool {
        lock(&self.state).mode == RecordingMode::Exiting
    }

    /// Records that the running process has crashed, and ends its step. The tasks that are ready may still be polled once.
    pub(super) fn record_mid_step_crash(&self, lane: Lane, text: &str) {
        self.record_event(lane, EventKind::End, text);
        let mut state = lock(&self.state);
        state.mode = RecordingMode::CrashedMidStep;
        if let Some(waker) = state.step_waker.take() {
            waker.wake();
        }
    }

    /// Completes when a crash has interrupted the current step.
    pub(super) fn poll_mid_step_crash(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = lock(&self.state);
        if state.mode == RecordingMode::CrashedMidStep {
            return Poll::Ready(());
        }
        state.step_waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Unwinds the calling task, without a panic message, if its process has crashed in this step.
    ///
    /// Does nothing if the task is already unwinding, because a second panic would abort the test.
    pub(super) fn unwind_if_crashed(&self) {
        if self.has_crashed_mid_step() && !std::thread::panicking() {
            std::panic::resume_unwind(Box::new("the process has crashed"));
        }
    }

    pub(super) fn has_crashed_mid_step(&self) -> bool {
        lock(&self.state).mode == RecordingMode::CrashedMidStep
    }

    /// Records events and panics again, after a process that crashed in mid-step has been dropped.
    pub(super) fn resume_recording(&self) {
        lock(&self.state).mode = RecordingMode::Normal;
    }

    /// Adds an event of a process to the trace, the timeline and the log.
    pub(super) fn record_event(&self, lane: Lane, kind: EventKind, text: &str) {
        self.update_timeline(|timeline, at| timeline.add_event(at, lane, kind, text.to_owned()));
        self.add_to_trace(lane, text);
        self.log_event(lane, text.to_owned());
    }

    /// Adds a `tracing` event of the application like [`record_event`](Self::record_event).
    ///
    /// `prefix` has the level and the spans of the event. It goes into the timeline and the log, but not into the trace.
    pub(super) fn record_application_event(&self, lane: Lane, prefix: &str, text: &str) {
        let line = format!("{prefix}{text}");
        self.update_timeline(|timeline, at| timeline.add_event(at, lane, EventKind::Output, line.clone()));
        self.add_to_trace(lane, text);
        self.update_tally(|tally| tally.record_matching_situations(text));
        self.log_event(lane, line);
    }

    /// Adds a `tracing` event of a node to the timeline, and to the log as a [detail](Line::is_detail).
    pub(super) fn record_node_event(&self, lane: Lane, text: &str) {
        self.update_timeline(|timeline, at| timeline.add_event(at, lane, EventKind::Output, text.to_owned()));
        self.update_tally(|tally| tally.record_matching_situations(text));
        self.log_detail(lane, text.to_owned());
    }

    /// Adds a frequent event to the trace and the timeline, and to the log as a detail.
    pub(super) fn record_frequent_event(&self, lane: Lane, text: &str) {
        self.update_timeline(|timeline, at| timeline.add_event(at, lane, EventKind::Output, text.to_owned()));
        self.add_to_trace(lane, text);
        self.log_detail(lane, text.to_owned());
    }

    /// Calls `update` with the timeline and the current time in nanoseconds.
    pub(super) fn update_timeline(&self, update: impl FnOnce(&mut Picture, u64)) {
        let now_ns = self.now_ns();
        update(&mut lock(&self.timeline), now_ns);
    }

    /// Adds an event to the trace only.
    pub(super) fn add_to_trace(&self, lane: Lane, text: &str) {
        let now_ns = self.now_ns();
        lock(&self.trace).record_text(now_ns, format_args!("{lane} {text}"));
    }

    /// Adds an event to the log only. Returns the number of its line, unless the run has failed.
    pub(super) fn log_event(&self, lane: Lane, text: String) -> Option<usize> {
        self.push_line(Line { at: self.now_ms(), lane, text, is_detail: false })
    }

    /// Appends text to a line of the log.
    pub(super) fn append_to_line(&self, line_number: usize, text: &str) {
        lock(&self.state).outcome.log.append_to_line(line_number, text);
    }

    /// Adds an event to the log only, as a [detail](Line::is_detail).
    fn log_detail(&self, lane: Lane, text: String) {
        self.push_line(Line { at: self.now_ms(), lane, text, is_detail: true });
    }

    /// Adds a line, and returns its number. The log ends at the failure of the run, so later lines are dropped.
    fn push_line(&self, line: Line) -> Option<usize> {
        let outcome = &mut lock(&self.state).outcome;
        if outcome.failure.is_some() {
            return None;
        }
        Some(outcome.log.push(line))
    }

    pub(super) fn update_tally(&self, update: impl FnOnce(&mut Tally)) {
        update(&mut lock(&self.state).outcome.tally);
    }

    /// Completes the tally of a run that has ended. `effects` knows which faults have had an effect.
    pub(super) fn complete_tally(&self, effects: &Effects) {
        let now = self.now_ms();
        let Outcome { started_faults, tally, .. } = &mut lock(&self.state).outcome;
        // The summary adds up the tallies of all seeds.
        tally.seed_count = 1;
        tally.simulated_ms = now;
        for window in started_faults {
            tally.fault_count += 1;
            if effects.had_effect(window.id) {
                tally.effective_fault_count += 1;
                // A fault that is still active counts until now.
                let length_ms = window.ends.min(now) - window.begins;
                tally.longest_fault_ms = tally.longest_fault_ms.max(length_ms);
            }
        }
    }

    /// Records the start of a fault if `is_start`, and otherwise its end.
    pub(super) fn record_fault(&self, window: &Window, is_start: bool) {
        let description = self.with_plan(|plan| plan.describe_fault(&window.fault));
        self.log_event(Lane::World, format!("{}: {description}", if is_start { "begins" } else { "ends" }));
        let started_faults = &mut lock(&self.state).outcome.started_faults;
        if is_start {
            started_faults.push(Window { begins: self.now_ms(), ends: OPEN_ENDED, ..window.clone() });
        } else if let Some(started) = started_faults.iter_mut().rfind(|started| started.id == window.id) {
            started.ends = self.now_ms();
        }
    }

    /// Returns the name of an actor as the subject of a message, such as "host 2" or "the test".
    pub(super) fn actor_name(&self, actor: Lane) -> String {
        self.with_plan(|plan| plan.describe_actor(actor))
    }

    /// Reads or extends the plan of the run.
    pub(super) fn with_plan<T>(&self, work: impl FnOnce(&mut Plan) -> T) -> T {
        work(&mut lock(&self.state).outcome.plan)
    }

    /// Records that the test waits at this place, until the result is dropped.
    pub(super) fn track_wait(&self, location: &'static Location<'static>) -> WaitGuard<'_> {
        lock(&self.state).wait_locations.push(location);
        WaitGuard { journal: self, location }
    }

    pub(super) fn wait_locations(&self) -> Vec<&'static Location<'static>> {
        lock(&self.state).wait_locations.clone()
    }

    /// Records why the run fails. Only the first reason counts.
    pub(super) fn fail(&self, cause: Cause, text: String) {
        self.fail_with_backtrace(cause, text, None);
    }

    pub(super) fn fail_with_backtrace(&self, cause: Cause, text: String, backtrace: Option<Arc<Backtrace>>) {
        let mut state = lock(&self.state);
        // The code of a crashed process cannot fail the run, but it can still hang it.
        if state.mode != RecordingMode::CrashedMidStep || cause == Cause::Watchdog {
            state.outcome.failure.get_or_insert(RunFailure { at: self.now_ms(), cause, text, backtrace });
        }
    }

    pub(super) fn has_failed(&self) -> bool {
        lock(&self.state).outcome.failure.is_some()
    }

    /// Ends the run, and returns its outcome. The run's thread and the watchdog may both call this, and the second gets `None`.
    pub(super) fn take_outcome(&self) -> Option<Outcome> {
        let mut timeline = core::mem::replace(&mut *lock(&self.timeline), placeholder_timeline());
        let mut state = lock(&self.state);
        if state.is_outcome_taken {
            return None;
        }
        state.is_outcome_taken = true;
        // Destructors can still use the journal. They write to a placeholder, whose seed and number of hosts do not matter.
        let placeholder_outcome = Outcome::new(Plan::empty(0, 0));
        let outcome = core::mem::replace(&mut state.outcome, placeholder_outcome);
        if let Some(failure) = &outcome.failure {
            // The HTML timeline highlights its last event as the failure.
            timeline.add_event(self.now_ns(), state.actor, EventKind::Outcome, failure.text.clone());
        }
        Some(Outcome { timeline, ended_at_ms: self.now_ms(), ..outcome })
    }
}

impl Outcome {
    fn new(plan: Plan) -> Outcome {
        Outcome {
            failure: None,
            steps: Vec::new(),
            timeline: placeholder_timeline(),
            log: Log::default(),
            tally: Tally::default(),
            plan,
            started_faults: Vec::new(),
            ended_at_ms: 0,
        }
    }

    pub(super) fn log_text(&self) -> String {
        self.log.to_text(|lane| self.plan.lane_label(lane))
    }

    /// Returns the hash of the trace after the last step, or 0 if there was no step.
    pub(super) fn trace_hash(&self) -> u64 {
        self.steps.last().map_or(0, |step| step.trace_hash)
    }

    pub(super) fn failure_cause(&self) -> Option<&Cause> {
        self.failure.as_ref().map(|failure| &failure.cause)
    }
}

/// Returns an empty timeline with a capacity of one event, to stand in for the real one.
fn placeholder_timeline() -> Picture {
    Picture::new(1)
}

/// Keeps a source location in [`Journal::wait_locations`] until the guard is dropped.
pub(super) struct WaitGuard<'a> {
    journal: &'a Journal,
    location: &'static Location<'static>,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        let wait_locations = &mut lock(&self.journal.state).wait_locations;
        if let Some(index) = wait_locations.iter().position(|location| *location == self.location) {
            wait_locations.remove(index);
        }
    }
}

/// Returns the host on which the code of a lane runs. The test and the resources are on [`TEST_HOST`].
pub(super) fn host_of(lane: Lane) -> u64 {
    if let Lane::Application(host) | Lane::Node(host) = lane { host } else { TEST_HOST }
}

/// Returns the lane of the program on a host.
pub(super) fn program_lane(host: u64) -> Lane {
    if host == TEST_HOST { Lane::Test } else { Lane::Application(host) }
}
