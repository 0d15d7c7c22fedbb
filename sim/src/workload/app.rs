//! The state machine of a simulated cluster and the workload of its clients.
//!
//! Implement [`Application`] to simulate your own state machine, or use the built-in [`KeyValueApp`]. The world
//! prefixes each command with a unique [`Ticket`], so that the checkers can tell commands apart. It removes the ticket
//! before the state machine sees the command.

use std::cell::RefCell;
use std::collections::BTreeMap;

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{Answer, Command, KeyValue};
use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::{Context, Decoded, Decoder, Frozen, RestoreError, Rules, StateMachine};
use rivven_cluster::wire::codec;

use crate::scenario::shape::Shape;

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
    /// Return `true` only if the state machine is a [`KeyValue`].
    fn coordinates(&self) -> bool {
        false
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
        Recorded { machine, executed: is_watched.then(RefCell::default), ended: RefCell::default() }
    }

    /// Returns the state machine of the application.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// Copies from `other` the recorded calls that the checkers have not yet taken.
    #[must_use]
    pub fn with_records_of(self, other: &Recorded<M>) -> Recorded<M> {
        Recorded { machine: self.machine, executed: other.executed.clone(), ended: other.ended.clone() }
    }

    /// Returns the commands that were applied since the last call.
    pub fn take_executed(&self) -> Vec<Executed> {
        self.executed.as_ref().map(RefCell::take).unwrap_or_default()
    }

    /// Returns the sessions that have ended since the last call.
    pub fn take_ended(&self) -> Vec<SessionEnd> {
        self.ended.take()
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
        answer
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
        self.machine.snapshot()
    }

    fn is_larger_than(&self, bytes: usize) -> Option<bool> {
        self.machine.is_larger_than(bytes)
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

/// The built-in application, a key-value store. Each client uses one private key and some shared keys.
#[derive(Clone, Debug)]
pub struct KeyValueApp {
    shared_keys: u64,
    value_bytes_max: u64,
}

impl KeyValueApp {
    /// Creates the workload for a run of this shape.
    pub fn new(shape: &Shape) -> KeyValueApp {
        KeyValueApp { shared_keys: shape.shared_keys, value_bytes_max: shape.value_bytes_max }
    }

    fn value(&self, ticket: Ticket, choices: &mut Stream) -> Bytes {
        let mut value = format!("{}.{}", ticket.client, ticket.operation);
        let length = usize::try_from(choices.below(self.value_bytes_max)).unwrap_or_default();
        while value.len() < length {
            value.push('-');
        }
        Bytes::from(value)
    }
}

impl Application for KeyValueApp {
    type Machine = KeyValue;
    /// The value that the client last saw, by key.
    type Memory = BTreeMap<Bytes, Bytes>;

    fn machine(&self) -> KeyValue {
        KeyValue::default()
    }

    fn call(&self, memory: &mut Self::Memory, ticket: Ticket, choices: &mut Stream) -> Call {
        let value = self.value(ticket, choices);
        let shared = Bytes::from(format!("shared {}", choices.below(self.shared_keys)));
        let own = Bytes::from(format!("own {}", ticket.client));
        if ticket.client.is_multiple_of(3) && choices.chance(9, 10) {
            // This client mostly reads: it detects a deposed leader that still answers queries.
            return Call::Query(shared);
        }
        let command = match choices.below(12) {
            0 | 1 => Command::Put { key: own, value },
            2 => Command::Get { key: own },
            3 => return Call::Query(own),
            4 | 5 => Command::Put { key: shared, value },
            6 => Command::Get { key: shared },
            7..=9 => return Call::Query(shared),
            _ => {
                let expected = memory.get(&shared).cloned();
                Command::CompareAndSet { key: shared, expected, value }
            }
        };
        Call::Command(command.encode())
    }

    fn told(&self, memory: &mut Self::Memory, call: &Call, answer: &[u8]) {
        let (Some(command), Ok(answer)) = (as_command(call), Answer::decode(answer)) else { return };
        let (key, seen) = match (command, answer) {
            (Command::Put { key, value } | Command::CompareAndSet { key, value, .. }, Answer::Stored) => {
                (key, Some(value))
            }
            (
                Command::Get { key } | Command::CompareAndSet { key, .. },
                Answer::Value(found) | Answer::Conflict(found),
            ) => (key, found),
            (_, _) => return,
        };
        match seen {
            Some(value) => memory.insert(key, value),
            None => memory.remove(&key),
        };
    }

    fn describe_command(&self, command: &[u8]) -> Option<String> {
        codec::decode::<Command>(command).ok().map(|command| format!("{command:?}"))
    }

    fn describe_answer(&self, _command: &[u8], answer: &[u8]) -> Option<String> {
        Answer::decode(answer).ok().map(|answer| format!("{answer:?}"))
    }

    fn register(&self, call: &Call, answer: Option<&[u8]>) -> Option<RegisterCall> {
        let text = |bytes: &Bytes| String::from_utf8_lossy(bytes).into_owned();
        let answer = answer.and_then(|answer| Answer::decode(answer).ok());
        let (key, action) = match as_command(call)? {
            Command::Put { key, value } => (key, RegisterAction::Write { value: text(&value) }),
            Command::Get { key } => {
                let found = answer.and_then(|answer| match answer {
                    Answer::Value(found) => Some(found.as_ref().map(text)),
                    Answer::Stored | Answer::Conflict(_) | Answer::Malformed => None,
                });
                (key, RegisterAction::Read { found })
            }
            Command::CompareAndSet { key, expected, value } => {
                let stored = answer.map(|answer| answer == Answer::Stored);
                let (expected, value) = (expected.as_ref().map(text), text(&value));
                (key, RegisterAction::CompareAndSet { expected, value, stored })
            }
        };
        Some(RegisterCall { key: text(&key), action })
    }

    fn coordinates(&self) -> bool {
        true
    }
}

/// Returns the command of the map that a call stands for. A query reads the key that it names.
fn as_command(call: &Call) -> Option<Command> {
    match call {
        Call::Command(command) => codec::decode(command).ok(),
        Call::Query(key) => Some(Command::Get { key: key.clone() }),
    }
}

#[cfg(test)]
mod tests {
    use rivven_cluster::kv::{Changes, Operation, Query, Range, TRANSACTIONS, Transaction, decode_answer};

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
