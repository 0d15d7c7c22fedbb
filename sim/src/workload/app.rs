//! The state machine of a simulated cluster and the workload of its clients.
//!
//! Implement [`Application`] to simulate your own state machine, or use the built-in [`DefaultApp`]. The world
//! prefixes each command with a unique [`Ticket`], so that the checkers can tell commands apart. It removes the ticket
//! before the state machine sees the command.

use std::cell::{Cell, RefCell};

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::Command;
use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::{Context, Decoded, Decoder, Frozen, RestoreError, Rules, StateMachine};

use super::default_app::DefaultApp;
use super::marks::Marks;

/// Renamed to [`DefaultApp`].
#[deprecated(note = "renamed to `DefaultApp`")]
pub type KeyValueApp = DefaultApp;

/// Length of a ticket in bytes: the number of the client, then that of the operation.
const TICKET_BYTES: usize = 16;
/// Number that no client reaches. A command whose first bytes are a higher number has no ticket.
const CLIENTS_END: u64 = 1 << 32;

/// A state machine and its workload. The [guide](crate::guide) has a complete example.
pub trait Application: Clone {
    /// The state machine that every node runs.
    type Machine: StateMachine;
    /// The state that a client keeps between its calls.
    type Memory: Clone + Default;

    /// Creates the initial state machine of a node. Every call must return the same state.
    fn machine(&self) -> Self::Machine;

    /// Returns the number of releases of the application. The default is 1.
    ///
    /// If there are several, all nodes start with the first release, and are upgraded in random order, one release at
    /// a time.
    fn releases(&self) -> u16 {
        1
    }

    /// Creates the initial state machine of a release. Releases are numbered from 1.
    ///
    /// Each release should return different [`rules`](StateMachine::rules).
    fn machine_of(&self, _release: u16) -> Self::Machine {
        self.machine()
    }

    /// Generates a client's next call.
    ///
    /// To keep the run deterministic, take all randomness from `choices`.
    fn call(&self, memory: &mut Self::Memory, ticket: Ticket, choices: &mut Stream) -> Call;

    /// Updates a client's memory with the result of its last call.
    fn told(&self, _memory: &mut Self::Memory, _call: &Call, _answer: &[u8]) {}

    /// Describes a command for violations and for the [report](crate::report).
    fn describe_command(&self, _command: &[u8]) -> Option<String> {
        None
    }

    /// Describes the result of a command.
    fn describe_answer(&self, _command: &[u8], _answer: &[u8]) -> Option<String> {
        None
    }

    /// Checks the application's invariants. The simulator calls this on every node after each command.
    ///
    /// # Errors
    ///
    /// Returns a description of the violated invariant.
    fn check(&self, _machine: &Self::Machine) -> Result<(), String> {
        Ok(())
    }

    /// Describes a call as an operation on a register, or returns `None` if it is not one.
    ///
    /// The simulator can check the history of each register for linearizability, without trusting the order of the
    /// log. These operations are also readable in a history file.
    fn register(&self, _call: &Call, _answer: Option<&[u8]>) -> Option<RegisterCall> {
        None
    }

    /// Returns whether the [coordination workload](super::coordination) may run alongside this application's clients.
    ///
    /// Return `true` only if the state machine is a [`KeyValue`](rivven_cluster::KeyValue) or a
    /// [`WithMap`](rivven_cluster::kv::WithMap).
    fn coordinates(&self) -> bool {
        false
    }

    /// Creates the state machine of another application, with another name in its [`rules`](StateMachine::rules).
    ///
    /// The fault `wrong-program` starts a node with it. By default there is none, and that fault has no effect.
    fn impostor(&self) -> Option<Self::Machine> {
        None
    }
}

/// A client's request to the state machine.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Call {
    /// A command, which goes through the log.
    Command(Bytes),
    /// A linearizable query, which does not go through the log.
    Query(Bytes),
}

impl Call {
    /// Returns the bytes of the command or query.
    pub fn bytes(&self) -> &Bytes {
        match self {
            Call::Command(bytes) | Call::Query(bytes) => bytes,
        }
    }
}

/// The unique ID of a command: a client number and an operation number, which starts at 1.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Ticket {
    /// Number of the client.
    pub client: u64,
    /// Number of the client's operation.
    pub operation: u64,
}

impl Ticket {
    /// Prefixes a command with this ticket.
    pub fn wrap(self, command: &[u8]) -> Bytes {
        let mut bytes = Vec::with_capacity(TICKET_BYTES + command.len());
        bytes.extend_from_slice(&self.client.to_le_bytes());
        bytes.extend_from_slice(&self.operation.to_le_bytes());
        bytes.extend_from_slice(command);
        Bytes::from(bytes)
    }

    /// Splits a command into its ticket and its payload.
    ///
    /// Returns `None` if there is no ticket, as in the commands of the production client.
    pub fn unwrap(bytes: &[u8]) -> Option<(Ticket, &[u8])> {
        let (client, rest) = bytes.split_first_chunk::<8>()?;
        let (operation, command) = rest.split_first_chunk::<8>()?;
        let (client, operation) = (u64::from_le_bytes(*client), u64::from_le_bytes(*operation));
        (client < CLIENTS_END).then_some((Ticket { client, operation }, command))
    }
}

/// An operation on one register, with its result if that is known.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct RegisterCall {
    /// Name of the register.
    pub key: String,
    /// The operation.
    pub action: RegisterAction,
}

/// An operation on a register.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum RegisterAction {
    /// Reads the value.
    Read {
        /// Result, once it is known: the value, or `None` if there is none.
        found: Option<Option<String>>,
    },
    /// Sets the value.
    Write {
        /// New value.
        value: String,
    },
    /// Sets the value if the current one is as expected.
    CompareAndSet {
        /// Expected current value.
        expected: Option<String>,
        /// New value.
        value: String,
        /// Whether the value was set, once that is known.
        stored: Option<bool>,
    },
}

/// A state machine that removes tickets, and records its calls for the checkers.
pub struct Recorded<M> {
    machine: M,
    /// Applied commands, or `None` if recording is off.
    executed: Option<RefCell<Vec<Executed>>>,
    ended: RefCell<Vec<SessionEnd>>,
    /// Number of wrong results for the [`probe`], once the fault `divergence` has begun.
    wrong_results: Cell<Option<u64>>,
    /// Whether it behaves like a state machine that does not know its size.
    hides_size: bool,
    marks: Cell<Marks>,
}

/// Returns the command for which a node with the fault `divergence` returns a wrong result. No client depends on it.
pub(crate) fn probe() -> Bytes {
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

/// The end of a client session, as reported to a state machine.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct SessionEnd {
    /// ID of the session.
    pub session: LogIndex,
    /// Index of the entry that ended it.
    pub index: LogIndex,
}

impl<M> Recorded<M> {
    /// Wraps a state machine. Calls are recorded only if `is_watched` is true.
    pub fn new(machine: M, is_watched: bool) -> Recorded<M> {
        let (ended, wrong_results, hides_size, marks) = Default::default();
        Recorded {
            machine,
            executed: is_watched.then(RefCell::default),
            ended,
            wrong_results,
            hides_size,
            marks,
        }
    }

    /// Returns the state machine of the application.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// Copies from `other` the recorded calls that the checkers have not yet taken.
    #[must_use]
    pub fn with_records_of(self, other: &Recorded<M>) -> Recorded<M> {
        let (executed, ended) = (other.executed.clone(), other.ended.clone());
        let (wrong_results, marks) = (other.wrong_results.clone(), other.marks.clone());
        Recorded {
            machine: self.machine,
            executed,
            ended,
            wrong_results,
            hides_size: other.hides_size,
            marks,
        }
    }

    /// Sets whether it behaves like a state machine that does not know its size.
    pub(crate) fn hiding_size(self, hides_size: bool) -> Recorded<M> {
        Recorded { hides_size, ..self }
    }

    /// Ends a step of the node. Describes a mistake in its comparisons, if it has made one.
    pub(crate) fn end_step(&self) -> Option<&'static str> {
        self.marks.update(Marks::passed);
        self.marks.get().fault
    }

    /// Returns the commands that were applied since the last call.
    pub fn take_executed(&self) -> Vec<Executed> {
        self.executed.as_ref().map(RefCell::take).unwrap_or_default()
    }

    /// Returns the sessions that have ended since the last call.
    pub fn take_ended(&self) -> Vec<SessionEnd> {
        self.ended.take()
    }

    /// Begins to return wrong results for the [`probe`].
    pub(crate) fn diverge(&self) {
        self.wrong_results.set(Some(0));
    }

    /// Returns correct results again. Returns the number of wrong ones.
    pub(crate) fn converge(&self) -> u64 {
        self.wrong_results.take().unwrap_or_default()
    }

    /// Passes on a command without its ticket, and records it.
    fn execute(
        &mut self,
        (index, version): (LogIndex, u16),
        command: &[u8],
        execute: impl FnOnce(&mut M, &[u8]) -> Bytes,
    ) -> Bytes {
        let bare = Ticket::unwrap(command).map_or(command, |(_, bare)| bare);
        let answer = execute(&mut self.machine, bare);
        if let Some(executed) = &self.executed {
            let command = Bytes::copy_from_slice(command);
            executed.borrow_mut().push(Executed { index, version, command, answer: answer.clone() });
        }
        let Some(count) = self.wrong_results.get().filter(|_| command == probe()) else { return answer };
        self.wrong_results.set(Some(count + 1));
        Bytes::from_static(b"wrong")
    }
}

impl<M: StateMachine> StateMachine for Recorded<M> {
    fn rules(&self) -> Rules {
        self.machine.rules()
    }

    fn raised(&mut self, context: &Context) {
        self.machine.raised(context);
    }

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
        self.execute((index, 1), command, |machine, command| machine.apply(index, command))
    }

    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        self.execute((context.index, context.version), command, |machine, command| {
            machine.apply_in(context, command)
        })
    }

    fn session_ended(&mut self, context: &Context, session: LogIndex) {
        self.machine.session_ended(context, session);
        if self.executed.is_some() {
            self.ended.borrow_mut().push(SessionEnd { session, index: context.index });
        }
    }

    fn recovered(&mut self, context: &Context) {
        self.machine.recovered(context);
    }

    fn grows(&self, command: &[u8]) -> bool {
        self.machine.grows(Ticket::unwrap(command).map_or(command, |(_, bare)| bare))
    }

    fn waits_for(&self, query: &[u8]) -> Option<Bytes> {
        self.machine.waits_for(query)
    }

    fn query_again(&self, query: &[u8], seen: LogIndex) -> Bytes {
        self.machine.query_again(query, seen)
    }

    fn changed_keys(&self, after: LogIndex) -> Option<Vec<Bytes>> {
        self.machine.changed_keys(after)
    }

    fn query(&self, query: &[u8]) -> Bytes {
        self.machine.query(query)
    }

    fn snapshot(&self) -> Bytes {
        let state = self.machine.snapshot();
        self.marks.update(|marks| marks.encoded(state.len()));
        state
    }

    fn is_larger_than(&self, bytes: usize) -> Option<bool> {
        let is_larger = self.machine.is_larger_than(bytes).filter(|_| !self.hides_size);
        self.marks.update(|marks| marks.asked(bytes, is_larger));
        is_larger
    }

    fn verifier(&self) -> Option<Decoder> {
        self.machine.verifier()
    }

    fn freeze(&self) -> Frozen {
        self.machine.freeze()
    }

    fn decoder(&self) -> Option<Decoder> {
        self.machine.decoder()
    }

    fn exchange(&mut self, decoded: &mut Decoded) -> bool {
        self.machine.exchange(decoded)
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.machine.restore(snapshot)
    }

    fn restore_as(&mut self, version: u16, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.machine.restore_as(version, snapshot)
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
        let (session, range) = (LogIndex::new(2), Range::key("k"));
        let mut context = Context::new(LogIndex::new(3), TRANSACTIONS);
        context.session = Some(session);
        recorded.apply_in(&context, &Transaction::new().then(Operation::hold("k", "v")).encode());
        let watch = Query::Watch { range, after: context.index }.encode();
        assert_eq!(recorded.waits_for(&watch), Some(Bytes::from("k")));
        recorded.session_ended(&Context::new(LogIndex::new(4), TRANSACTIONS), session);
        assert_eq!(recorded.take_ended(), [SessionEnd { session, index: LogIndex::new(4) }]);
        assert_eq!(recorded.changed_keys(context.index), Some(vec![Bytes::from("k")]));
        let changes: Changes = decode_answer(&recorded.query_again(&watch, context.index)).unwrap().unwrap();
        assert_eq!(changes.changes.len(), 1, "its key was deleted");
    }
}
