//! The wrapper around an application's state machine: it records calls for the checkers, and injects faults.

use core::panic::Location;
use core::time::Duration;
use std::cell::{Cell, RefCell};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use rivven_cluster::access::Authorizer;
use rivven_cluster::id::LogIndex;
use rivven_cluster::knobs::Scope;
use rivven_cluster::kv::{Command, own_command};
use rivven_cluster::primitives::lock;
use rivven_cluster::state_machine::{
    ApplyError, Context, Decoded, Decoder, Frozen, QueryContext, RestoreError, Rules, StateMachine, Stored,
};

use super::limits::LimitsByIndex;
use super::marks::ComparisonChecker;
use super::ticket::Ticket;

/// Message with which a state machine fails while a fault lasts.
pub(crate) const INJECTED_FAULT_MESSAGE: &str = "an injected fault";

/// The injected faults of a state machine, where it runs, and what the checkers need to know about its calls.
#[derive(Clone, Copy, Default)]
pub(crate) struct MachineStatus {
    /// Whether the state machine fails when it applies the [`poison_command`].
    pub(crate) is_poisoned: bool,
    /// Whether the state machine rejects every snapshot.
    pub(crate) fails_to_restore: bool,
    /// Whether the state machine runs on an executor, so that it does not block the node's task.
    pub(crate) is_offloaded: bool,
    /// Whether calls currently come from the node's task, and not from the executor.
    pub(crate) is_on_node_task: bool,
    /// Source location of the first call from the node's task while the state machine is offloaded, which is a violation.
    blocking_call_location: Option<&'static Location<'static>>,
    /// Whether the state machine has restored a snapshot since the last [`Recorded::take_unreported_restore`].
    has_unreported_restore: bool,
    /// The last result of `next_deadline`.
    reported_deadline: Option<Duration>,
}

/// Returns the command at which a state machine fails during the fault `poison`.
pub(crate) fn poison_command() -> Bytes {
    Command::Get { key: Bytes::from_static(b"poison") }.encode()
}

/// A state machine that strips the [`Ticket`], a unique ID, from each command, and records its calls for the checkers.
pub struct Recorded<M> {
    machine: M,
    /// Applied commands, or `None` if recording is off.
    executed_commands: Option<RefCell<Vec<Executed>>>,
    /// Ended sessions that the checkers have not taken yet. It stays empty if recording is off.
    ended_sessions: RefCell<Vec<SessionEnd>>,
    /// The calls that have changed the state, which the checkers replay to verify a state on disk. `None` for a state in memory.
    changes: Option<RefCell<Vec<(Context, Change)>>>,
    /// How often the state machine has diverged at the [`divergence_probe`]. `None` while the fault `divergence` is inactive.
    divergence_count: Cell<Option<u64>>,
    /// Whether optional methods such as `freeze` and `grows` use the trait's defaults instead of those of `machine`.
    uses_default_methods: bool,
    /// Whether simulated clients prefix their commands with tickets.
    has_tickets: bool,
    /// Checks how the node encodes the state at the log indexes where the nodes compare their states.
    comparison_checker: RefCell<ComparisonChecker>,
    status: Cell<MachineStatus>,
    /// Command that is silently applied at the [`divergence_probe`], so that the state diverges. If it is `None`, the probe gets
    /// a wrong result instead.
    silent_command: RefCell<Option<Bytes>>,
    /// The size limits of the replicated state at each log index; `None` if they never change during the run.
    limits_by_index: Option<Arc<Mutex<LimitsByIndex>>>,
}

/// Returns the command at which a state machine diverges during the fault `divergence`. No client depends on its result.
pub(crate) fn divergence_probe() -> Bytes {
    Command::Get { key: Bytes::from_static(b"divergence") }.encode()
}

/// A command that a state machine has applied.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Executed {
    /// Index of the command in the log.
    pub index: LogIndex,
    /// The state machine version under which the command was applied.
    pub version: u16,
    /// The command, with its ticket.
    pub command: Bytes,
    /// The result that the state machine returned.
    pub answer: Bytes,
}

/// A call that changes a state machine.
#[derive(Clone, Debug)]
pub(crate) enum Change {
    Command(Bytes),
    /// The session with this ID has ended.
    SessionEnd(LogIndex),
    /// The version of the state machine was raised.
    VersionRaised,
    /// The state machine's deadline was reached.
    DeadlineReached,
    /// The cluster continues after a forced recovery.
    Recovery,
}

impl Change {
    /// Replays the call on another state machine.
    pub(crate) fn replay(&self, context: &Context, machine: &mut impl StateMachine) {
        match self {
            Change::Command(command) => {
                // A command is recorded even if it fails, so it may fail here, too.
                let _ = machine.try_apply(context, command);
            }
            Change::SessionEnd(session) => machine.session_ended(context, *session),
            Change::VersionRaised => machine.raised(context),
            Change::DeadlineReached => machine.deadline_reached(context),
            Change::Recovery => machine.recovered(context),
        }
    }
}

/// The end of a client session, as reported to a state machine.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct SessionEnd {
    /// ID of the session, which is the index of the entry that opened it.
    pub session: LogIndex,
    /// Index of the entry that ended it.
    pub index: LogIndex,
}

impl<M> Recorded<M> {
    /// Wraps a state machine. Calls are recorded only if `is_recording` is true.
    pub fn new(machine: M, is_recording: bool) -> Recorded<M> {
        Recorded {
            machine,
            executed_commands: is_recording.then(RefCell::default),
            ended_sessions: RefCell::default(),
            changes: None,
            divergence_count: Cell::new(None),
            uses_default_methods: false,
            has_tickets: true,
            comparison_checker: RefCell::default(),
            status: Cell::default(),
            silent_command: RefCell::default(),
            limits_by_index: None,
        }
    }

    /// Returns the state machine of the application.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// Copies everything but the state machine from `other`: its settings, its faults, and the calls that it has recorded.
    #[must_use]
    pub fn with_wrapper_state_of(self, other: &Recorded<M>) -> Recorded<M> {
        Recorded {
            machine: self.machine,
            executed_commands: other.executed_commands.clone(),
            ended_sessions: other.ended_sessions.clone(),
            changes: other.changes.clone(),
            divergence_count: other.divergence_count.clone(),
            uses_default_methods: other.uses_default_methods,
            has_tickets: other.has_tickets,
            comparison_checker: other.comparison_checker.clone(),
            status: other.status.clone(),
            silent_command: other.silent_command.clone(),
            limits_by_index: other.limits_by_index.clone(),
        }
    }

    /// Sets whether the optional methods use the trait's defaults. A state on disk always keeps its own methods.
    pub(crate) fn with_default_methods(self, uses_defaults: bool) -> Recorded<M> {
        // Changes are recorded only for a state on disk.
        let is_in_memory = self.changes.is_none();
        Recorded { uses_default_methods: uses_defaults && is_in_memory, ..self }
    }

    /// Passes all commands on unchanged, because they come from an application that knows no tickets.
    pub(crate) fn without_tickets(self) -> Recorded<M> {
        Recorded { has_tickets: false, ..self }
    }

    /// Applies each entry under the limits for its index, which all nodes must share.
    pub(crate) fn with_limits(self, limits: Arc<Mutex<LimitsByIndex>>) -> Recorded<M> {
        Recorded { limits_by_index: Some(limits), ..self }
    }

    /// Puts the limits for an entry into effect until the returned guard is dropped.
    fn enter_limits(&self, context: &Context) -> Option<Scope> {
        let limits = self.limits_by_index.as_ref()?;
        Some(lock(limits).at(context.index).enter())
    }

    /// Returns a command without its ticket, if it has one.
    fn strip_ticket<'a>(&self, command: &'a [u8]) -> &'a [u8] {
        match Ticket::unwrap(command) {
            Some((_, bare_command)) if self.has_tickets => bare_command,
            Some(_) | None => command,
        }
    }

    /// Sets whether each [`Change`] is recorded, which the checkers need for a state on disk.
    pub(crate) fn with_change_recording(self, is_recording: bool) -> Recorded<M> {
        Recorded { changes: is_recording.then(RefCell::default), ..self }
    }

    fn record_change(&self, context: &Context, change: impl FnOnce() -> Change) {
        if let Some(changes) = &self.changes {
            changes.borrow_mut().push((*context, change()));
        }
    }

    /// Removes and returns the recorded changes.
    pub(crate) fn take_changes(&self) -> Vec<(Context, Change)> {
        self.changes.as_ref().map(RefCell::take).unwrap_or_default()
    }

    /// Returns whether the state machine has restored a snapshot that the checkers do not know of yet.
    pub(crate) fn has_unreported_restore(&self) -> bool {
        self.status.get().has_unreported_restore
    }

    /// Returns [`has_restored`](Self::has_restored), and resets it.
    pub(crate) fn take_unreported_restore(&self) -> bool {
        let has_restored = self.status.get().has_unreported_restore;
        self.update_status(|status| status.has_unreported_restore = false);
        has_restored
    }

    /// Modifies the [`MachineStatus`].
    pub(crate) fn update_status(&self, modify: impl FnOnce(&mut MachineStatus)) {
        let mut status = self.status.get();
        modify(&mut status);
        self.status.set(status);
    }

    /// Returns the deadline that the state machine has last reported to its node.
    pub(crate) fn reported_deadline(&self) -> Option<Duration> {
        self.status.get().reported_deadline
    }

    /// Returns the source location of the first call that the node's task has made to an offloaded state machine.
    pub(crate) fn blocking_call_location(&self) -> Option<&'static Location<'static>> {
        self.status.get().blocking_call_location
    }

    /// Records the caller's source location, if this is the first call from the node's task to an offloaded state machine.
    #[track_caller]
    fn detect_blocking_call(&self) {
        let location = Location::caller();
        self.update_status(|status| {
            if status.is_offloaded && status.is_on_node_task {
                status.blocking_call_location.get_or_insert(location);
            }
        });
    }

    /// Ends a step of the node. Returns a description if the node has broken a rule of [`ComparisonChecker`].
    pub(crate) fn end_step(&self) -> Option<&'static str> {
        let mut checker = self.comparison_checker.borrow_mut();
        // A mark is a log index at which the nodes compare their states. The node has finished with it when its step ends.
        checker.on_mark_passed();
        checker.violation
    }

    /// Removes and returns the recorded commands.
    pub fn take_executed(&self) -> Vec<Executed> {
        self.executed_commands.as_ref().map(RefCell::take).unwrap_or_default()
    }

    /// Removes and returns the recorded ends of sessions.
    pub fn take_ended_sessions(&self) -> Vec<SessionEnd> {
        self.ended_sessions.take()
    }

    /// Starts the fault `divergence`: each [`divergence_probe`] also applies `silent_command`, or else gets a wrong result.
    pub(crate) fn start_divergence(&self, silent_command: Option<Bytes>) {
        self.silent_command.replace(silent_command);
        self.divergence_count.set(Some(0));
    }

    /// Ends the fault `divergence`. Returns how often the state machine has diverged.
    pub(crate) fn end_divergence(&self) -> u64 {
        self.divergence_count.take().unwrap_or_default()
    }
}

/// A read-only view of a state machine that forwards the required methods, and has the defaults of the optional ones.
struct RequiredMethodsOnly<'a, M>(&'a M);

impl<M: StateMachine> StateMachine for RequiredMethodsOnly<'_, M> {
    fn apply(&mut self, _: LogIndex, _: &[u8]) -> Bytes {
        unreachable!("a view is never mutable")
    }

    fn query(&self, query: &[u8]) -> Bytes {
        self.0.query(query)
    }

    fn snapshot(&self) -> Bytes {
        self.0.snapshot()
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), RestoreError> {
        unreachable!("a view is never mutable")
    }
}

impl<M: StateMachine> Recorded<M> {
    /// Calls an optional method of the state machine, or the trait's default if `uses_default_methods` is set.
    fn call_optional_method<T>(&self, call: impl FnOnce(&dyn StateMachine) -> T) -> T {
        if self.uses_default_methods {
            call(&RequiredMethodsOnly(&self.machine))
        } else {
            call(&self.machine)
        }
    }

    /// Returns a wrong result for the [`divergence_probe`], or changes the state silently and returns the correct `answer`.
    fn diverge_at_probe(
        &mut self,
        context: &Context,
        answer: Bytes,
        divergence_count: u64,
    ) -> Result<Bytes, ApplyError> {
        if let Some(stored) = self.machine.stored()
            && let Some(silent_command) = self.silent_command.get_mut()
        {
            // `own_command` adds the prefix that routes a command past the key-value store. The database expects none.
            let routing_prefix = own_command(&[]);
            let bare_command = silent_command.strip_prefix(&routing_prefix[..]).unwrap_or(silent_command);
            // `tamper` applies a command without journaling it.
            let has_tampered = stored.tamper(context, bare_command);
            if has_tampered {
                self.divergence_count.set(Some(divergence_count + 1));
            }
            return Ok(answer);
        }
        self.divergence_count.set(Some(divergence_count + 1));
        match self.silent_command.get_mut() {
            Some(silent_command) => {
                self.machine.try_apply(context, silent_command)?;
                Ok(answer)
            }
            None => Ok(Bytes::from_static(b"wrong")),
        }
    }
}

impl<M: StateMachine> StateMachine for Recorded<M> {
    fn rules(&self) -> Rules {
        self.machine.rules()
    }

    fn raised(&mut self, context: &Context) {
        self.detect_blocking_call();
        self.record_change(context, || Change::VersionRaised);
        self.machine.raised(context);
    }

    /// Returns the state machine on disk, if this wraps one.
    fn stored(&self) -> Option<&Stored> {
        self.machine.stored()
    }

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
        let lowest_feature_level = 1;
        self.apply_in(&Context::new(index, lowest_feature_level), command)
    }

    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        self.try_apply(context, command).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Passes on a command without its ticket, and records it.
    fn try_apply(&mut self, context: &Context, command: &[u8]) -> Result<Bytes, ApplyError> {
        self.detect_blocking_call();
        if self.status.get().is_poisoned && command == poison_command() {
            // Half of the failures are errors, and half are panics.
            if context.index.value().is_multiple_of(2) {
                return Err(ApplyError::new(INJECTED_FAULT_MESSAGE));
            }
            // Unlike `panic!`, this prints nothing.
            std::panic::resume_unwind(Box::new(INJECTED_FAULT_MESSAGE));
        }
        let _limits_guard = self.enter_limits(context);
        let bare_command = self.strip_ticket(command);
        // Recorded first, because a command can reach the disk even if the database then reports an error.
        self.record_change(context, || Change::Command(Bytes::copy_from_slice(bare_command)));
        let answer = self.machine.try_apply(context, bare_command)?;
        if let Some(executed) = &self.executed_commands {
            let index = context.index;
            let version = context.version;
            let command = Bytes::copy_from_slice(command);
            executed.borrow_mut().push(Executed { index, version, command, answer: answer.clone() });
        }
        match self.divergence_count.get() {
            Some(divergence_count) if command == divergence_probe() => {
                self.diverge_at_probe(context, answer, divergence_count)
            }
            Some(_) | None => Ok(answer),
        }
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.detect_blocking_call();
        let deadline = self.machine.next_deadline();
        self.update_status(|status| status.reported_deadline = deadline);
        deadline
    }

    fn deadline_reached(&mut self, context: &Context) {
        self.detect_blocking_call();
        self.record_change(context, || Change::DeadlineReached);
        let _limits_guard = self.enter_limits(context);
        self.machine.deadline_reached(context);
    }

    fn runs_inline(&self) -> bool {
        !self.status.get().is_offloaded
    }

    fn query_in(&self, context: &QueryContext, query: &[u8]) -> Bytes {
        self.detect_blocking_call();
        self.machine.query_in(context, query)
    }

    fn freeze_query(&self, context: &QueryContext, query: &[u8]) -> Option<Frozen> {
        self.detect_blocking_call();
        self.call_optional_method(|machine| machine.freeze_query(context, query))
    }

    fn session_ended(&mut self, context: &Context, session: LogIndex) {
        self.detect_blocking_call();
        self.record_change(context, || Change::SessionEnd(session));
        let _limits_guard = self.enter_limits(context);
        self.machine.session_ended(context, session);
        let is_recording = self.executed_commands.is_some();
        if is_recording {
            self.ended_sessions.borrow_mut().push(SessionEnd { session, index: context.index });
        }
    }

    fn recovered(&mut self, context: &Context) {
        self.record_change(context, || Change::Recovery);
        self.machine.recovered(context);
    }

    fn authorizer(&self) -> Authorizer {
        self.machine.authorizer()
    }

    fn grows(&self, command: &[u8]) -> bool {
        self.detect_blocking_call();
        self.call_optional_method(|machine| machine.grows(self.strip_ticket(command)))
    }

    fn waits_for(&self, query: &[u8]) -> Option<Bytes> {
        self.detect_blocking_call();
        self.machine.waits_for(query)
    }

    fn query_again(&self, query: &[u8], unchanged_up_to: LogIndex) -> Bytes {
        self.machine.query_again(query, unchanged_up_to)
    }

    fn changed_keys(&self, after: LogIndex) -> Option<Vec<Bytes>> {
        self.detect_blocking_call();
        self.call_optional_method(|machine| machine.changed_keys(after))
    }

    fn query(&self, query: &[u8]) -> Bytes {
        self.machine.query(query)
    }

    fn snapshot(&self) -> Bytes {
        self.detect_blocking_call();
        let state = self.machine.snapshot();
        self.comparison_checker.borrow_mut().on_encode(state.len());
        state
    }

    fn is_larger_than(&self, limit_bytes: usize) -> Option<bool> {
        self.detect_blocking_call();
        let is_larger = self.call_optional_method(|machine| machine.is_larger_than(limit_bytes));
        self.comparison_checker.borrow_mut().on_size_query(limit_bytes, is_larger);
        is_larger
    }

    fn verifier(&self) -> Option<Decoder> {
        self.detect_blocking_call();
        self.call_optional_method(|machine| machine.verifier())
    }

    fn freeze(&self) -> Frozen {
        self.detect_blocking_call();
        self.call_optional_method(|machine| machine.freeze())
    }

    fn decoder(&self) -> Option<Decoder> {
        self.call_optional_method(|machine| machine.decoder())
    }

    /// Installs a decoded snapshot. Returns `false` if the state is unchanged.
    fn exchange(&mut self, decoded: &mut Decoded) -> bool {
        !self.status.get().fails_to_restore && self.machine.exchange(decoded)
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.machine.restore(snapshot)
    }

    fn restore_as(&mut self, version: u16, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.detect_blocking_call();
        if self.status.get().fails_to_restore {
            return Err(RestoreError(INJECTED_FAULT_MESSAGE.to_owned()));
        }
        self.machine.restore_as(version, snapshot)?;
        self.update_status(|status| status.has_unreported_restore = true);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use rivven_cluster::kv::{
        Answer, Changes, KeyValue, Operation, Query, Range, TRANSACTIONS, Transaction, decode_answer,
    };

    use super::*;

    #[test]
    fn the_state_machine_sees_commands_without_tickets() {
        let mut recorded = Recorded::new(KeyValue::default(), true);
        let command = Command::Put { key: Bytes::from("k"), value: Bytes::from("v") }.encode();
        let ticketed = Ticket { client: 3, operation: 9 }.wrap(&command);
        let answer = recorded.apply(LogIndex::new(2), &ticketed);
        assert_eq!(Answer::decode(&answer), Ok(Answer::Stored));
        let executed = recorded.take_executed();
        let expected = Executed { index: LogIndex::new(2), version: 1, command: ticketed.clone(), answer };
        assert_eq!(executed, [expected]);
        assert_eq!(recorded.take_executed(), []);
        assert_eq!(Ticket::unwrap(&ticketed), Some((Ticket { client: 3, operation: 9 }, &command[..])));
    }

    #[test]
    fn the_state_machine_learns_of_sessions_and_answers_watches() {
        let mut recorded = Recorded::new(KeyValue::default(), true);
        let session = LogIndex::new(2);
        let range = Range::key("k");
        let mut context = Context::new(LogIndex::new(3), TRANSACTIONS);
        context.session = Some(session);
        recorded.apply_in(&context, &Transaction::new().then(Operation::hold("k", "v")).encode());
        let watch = Query::Watch { range, after: context.index }.encode();
        assert_eq!(recorded.waits_for(&watch), Some(Bytes::from("k")));
        recorded.session_ended(&Context::new(LogIndex::new(4), TRANSACTIONS), session);
        assert_eq!(recorded.take_ended_sessions(), [SessionEnd { session, index: LogIndex::new(4) }]);
        assert_eq!(recorded.changed_keys(context.index), Some(vec![Bytes::from("k")]));
        let changes: Changes = decode_answer(&recorded.query_again(&watch, context.index)).unwrap().unwrap();
        assert_eq!(changes.changes.len(), 1, "its key was deleted");
    }
}
