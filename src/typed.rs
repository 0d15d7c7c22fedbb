//! Typed commands: a state machine without bytes.
//!
//! [`Replicated`] has one type for commands and one for queries, each with the type of its answers. [`Typed`] makes a
//! [`StateMachine`] of it, and `Client::typed` a client. The chapter on [state machines](crate::guide::state_machine) has an
//! example, with a second and a third version.
//!
//! ```text
//!   command:   fd │ version that it needs │ the command        answer:   done │ the answer
//! ```

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::id::LogIndex;
use crate::kv::{command_of_own, own_command, own_query, query_of_own};
use crate::state_machine::{Context, Decoded, Decoder, Frozen, RestoreError, Rules, StateMachine};
use crate::wire::codec;

/// First byte of a typed command. Commands without it come from a log that is older than the types.
const TYPED: u8 = 0xfd;

/// A replicated state with typed commands and queries.
///
/// It must be deterministic, as a [`StateMachine`]: no clock, no random numbers, and no `HashMap` whose order matters. Equal
/// states must also be encoded equally, so use a `BTreeMap`.
pub trait Replicated: Clone + DeserializeOwned + Serialize + Send + 'static {
    /// Commands that change the state. Each one goes through the log. New variants of an enum have to come last.
    type Command: DeserializeOwned + Serialize;
    /// Answer to a command.
    type Answer: DeserializeOwned + Serialize;
    /// Queries that read the state.
    type Query: DeserializeOwned + Serialize;
    /// Answer to a query.
    type Reply: DeserializeOwned + Serialize;

    /// Returns the name of the state machine, and the versions of its rules that this program can execute.
    #[must_use]
    fn rules() -> Rules {
        Rules::default()
    }

    /// Returns the version that must be in force before a command is executed. Until then, it changes nothing, and its client
    /// tries again.
    ///
    /// The default is the latest version that the program supports. That is always safe, but during an upgrade, new programs
    /// have to wait with all commands. So return 1 for those that version 1 had already.
    #[must_use]
    fn needs(_command: &Self::Command) -> u16 {
        *Self::rules().versions().end()
    }

    /// Executes a command by the rules of [`Context::version`].
    fn apply(&mut self, context: &Context, command: Self::Command) -> Self::Answer;

    /// Answers a query without changing the state.
    fn query(&self, query: Self::Query) -> Self::Reply;

    /// Returns whether a query has nothing to report yet. `TypedClient::watch` then waits, and the query is answered after a later
    /// command.
    fn waits(&self, _query: &Self::Query) -> bool {
        false
    }

    /// Handles that a later version is in force, see [`StateMachine::raised`].
    fn raised(&mut self, _context: &Context) {}

    /// Handles the end of a client's session, see [`StateMachine::session_ended`].
    fn session_ended(&mut self, _context: &Context, _session: LogIndex) {}

    /// Executes a command that was not typed. Only logs have them that began with another [`StateMachine`].
    fn apply_untyped(&mut self, _context: &Context, _command: &[u8]) -> Bytes {
        Bytes::new()
    }

    /// Encodes the state as programs of this version can decode it. Override it when the state gets a new form.
    ///
    /// The default format is bincode, which has no field names or types. It cannot decode `skip_serializing_if`, `flatten`, `tag`,
    /// `untagged`, or `serde_json::Value`. For these, override `save` and [`load`](Replicated::load) with a self-describing format.
    #[must_use]
    fn save(&self, _version: u16) -> Vec<u8> {
        codec::encode(self)
    }

    /// Decodes a state that was saved while this version was in force.
    ///
    /// # Errors
    ///
    /// [`RestoreError`] if the bytes are no such state.
    fn load(_version: u16, state: &[u8]) -> Result<Self, RestoreError> {
        codec::decode_state(state).map_err(|error| {
            RestoreError(format!(
                "the state has another type, or uses a serde feature that bincode cannot decode, such as \
                 `skip_serializing_if`, `tag`, `untagged` or `serde_json::Value` ({error})"
            ))
        })
    }
}

/// Result of a typed command.
#[derive(Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum Done<A> {
    /// It was executed.
    Answer(A),
    /// It needs a later version than this one, which is in force.
    TooEarly(u16),
    /// It is of another type. Nothing was changed.
    Malformed,
}

/// State machine with typed commands.
#[derive(Clone, Debug)]
pub struct Typed<T> {
    state: T,
    version: u16,
}

impl<T: Replicated + Default> Default for Typed<T> {
    fn default() -> Typed<T> {
        Typed::new(T::default())
    }
}

impl<T: Replicated> Typed<T> {
    /// Makes a state machine of a state.
    #[must_use]
    pub fn new(state: T) -> Typed<T> {
        Typed { state, version: 1 }
    }

    /// Returns the state.
    #[must_use]
    pub fn state(&self) -> &T {
        &self.state
    }

    /// Encodes a command, also for a state machine [beside the map](crate::kv::WithMap).
    #[must_use]
    pub fn command(command: &T::Command) -> Bytes {
        let mut bytes = vec![TYPED];
        codec::encode_into(&(T::needs(command), command), &mut bytes);
        own_command(&bytes)
    }

    /// Encodes a query, also for a state machine [beside the map](crate::kv::WithMap).
    #[must_use]
    pub fn query_of(query: &T::Query) -> Bytes {
        own_query(&codec::encode(query))
    }

    fn execute(&mut self, context: &Context, command: &[u8]) -> Done<T::Answer> {
        let Ok((needs, used)) = codec::decode_prefix::<u16>(command) else { return Done::Malformed };
        // Programs of an earlier version cannot decode it.
        if needs > context.version {
            return Done::TooEarly(context.version);
        }
        match codec::decode(&command[used..]) {
            Ok(command) => Done::Answer(self.state.apply(context, command)),
            Err(_) => Done::Malformed,
        }
    }
}

/// Decodes the answer to a typed command.
#[cfg(any(test, feature = "quic-core"))]
pub(crate) fn decode_done<A: DeserializeOwned>(answer: &[u8]) -> Result<Done<A>, codec::CodecError> {
    codec::decode(answer)
}

impl<T: Replicated> StateMachine for Typed<T> {
    fn rules(&self) -> Rules {
        T::rules()
    }

    fn raised(&mut self, context: &Context) {
        self.version = context.version;
        self.state.raised(context);
    }

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
        self.apply_in(&Context::new(index, 1), command)
    }

    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        let command = command_of_own(command).unwrap_or(command);
        match command.strip_prefix(&[TYPED]) {
            Some(command) => codec::encode(&self.execute(context, command)).into(),
            None => self.state.apply_untyped(context, command),
        }
    }

    fn session_ended(&mut self, context: &Context, session: LogIndex) {
        self.state.session_ended(context, session);
    }

    /// Answers with the encoded [`Replicated::Reply`], or with nothing if the query is of another type.
    fn query(&self, query: &[u8]) -> Bytes {
        let query = codec::decode(query_of_own(query).unwrap_or(query));
        query.map_or(Bytes::new(), |query| codec::encode(&Some(self.state.query(query))).into())
    }

    fn waits_for(&self, query: &[u8]) -> Option<Bytes> {
        let query = codec::decode(query_of_own(query).unwrap_or(query)).ok()?;
        // It waits for any command.
        self.state.waits(&query).then(Bytes::new)
    }

    fn snapshot(&self) -> Bytes {
        self.state.save(self.version).into()
    }

    fn is_larger_than(&self, bytes: usize) -> Option<bool> {
        codec::is_longer_than(&self.state, bytes)
    }

    fn verifier(&self) -> Option<Decoder> {
        self.decoder()
    }

    fn freeze(&self) -> Frozen {
        let (state, version) = (self.state.clone(), self.version);
        Frozen::new(move || state.save(version).into())
    }

    fn decoder(&self) -> Option<Decoder> {
        Some(Decoder::new(|version, snapshot| Ok(Typed { state: T::load(version, snapshot)?, version })))
    }

    fn exchange(&mut self, decoded: &mut Decoded) -> bool {
        decoded.swap(self)
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.restore_as(1, snapshot)
    }

    fn restore_as(&mut self, version: u16, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.state = T::load(version, snapshot)?;
        self.version = version;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A counter whose second version can be reset.
    #[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
    struct Counter(u64);

    #[derive(Deserialize, Serialize)]
    enum Change {
        Add(u64),
        Reset,
    }

    impl Replicated for Counter {
        type Command = Change;
        type Answer = u64;
        type Query = ();
        type Reply = u64;

        fn rules() -> Rules {
            Rules::new("counter", 1..=2)
        }

        fn needs(command: &Change) -> u16 {
            match command {
                Change::Add(_) => 1,
                Change::Reset => 2,
            }
        }

        fn apply(&mut self, _context: &Context, command: Change) -> u64 {
            self.0 = match command {
                Change::Add(more) => self.0 + more,
                Change::Reset => 0,
            };
            self.0
        }

        fn query(&self, (): ()) -> u64 {
            self.0
        }

        fn waits(&self, (): &()) -> bool {
            self.0 == 0
        }
    }

    fn context(version: u16) -> Context {
        let mut context = Context::new(LogIndex::new(1), 4);
        context.version = version;
        context
    }

    #[test]
    fn a_command_waits_for_the_version_that_it_needs() {
        let mut counter = Typed::new(Counter::default());
        let mut apply = |version, command: &Change| {
            let answer = counter.apply_in(&context(version), &Typed::<Counter>::command(command));
            decode_done::<u64>(&answer).unwrap()
        };
        assert_eq!(apply(1, &Change::Add(5)), Done::Answer(5));
        assert_eq!(apply(1, &Change::Reset), Done::TooEarly(1));
        assert_eq!(apply(1, &Change::Add(1)), Done::Answer(6));
        assert_eq!(apply(2, &Change::Reset), Done::Answer(0));
    }

    #[test]
    fn other_commands_change_nothing() {
        let mut counter = Typed::new(Counter(7));
        let unknown = own_command(&[TYPED, 1, 9]);
        assert_eq!(decode_done::<u64>(&counter.apply_in(&context(1), &unknown)), Ok(Done::Malformed));
        assert_eq!(counter.apply_in(&context(1), b"\x00"), Bytes::new());
        assert_eq!(counter.state(), &Counter(7));
    }

    #[test]
    fn a_query_can_wait_for_the_next_command() {
        let query = Typed::<Counter>::query_of(&());
        assert_eq!(Typed::new(Counter(0)).waits_for(&query), Some(Bytes::new()));
        assert_eq!(Typed::new(Counter(7)).waits_for(&query), None);
    }

    #[test]
    fn it_knows_whether_its_state_is_large_without_encoding_all_of_it() {
        let counter = Typed::new(Counter(u64::MAX));
        assert_eq!([8, 9].map(|bytes| counter.is_larger_than(bytes)), [Some(true), Some(false)]);
    }

    #[test]
    fn its_state_is_in_the_snapshot() {
        let counter = Typed::new(Counter(7));
        let mut copy = Typed::new(Counter::default());
        copy.restore_as(2, &counter.snapshot()).unwrap();
        assert_eq!(copy.state(), counter.state());
        assert!(copy.restore_as(2, b"\x07\x07").is_err());
    }
}
