//! The adapter from [`Replicated`] to [`StateMachine`], and its encoding of commands and results.
//!
//! ```text
//!   command:   fe │ fd │ required version │ command        result:   variant of `Done` │ answer
//! ```
//!
//! The first byte is the prefix of [`own_command`], so the same command works with and without the key-value store.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::id::LogIndex;
use crate::kv::{command_of_own, own_command, own_query, query_of_own};
use crate::state_machine::{Context, Decoded, Decoder, Frozen, RestoreError, Rules, StateMachine};
use crate::wire::codec;

/// First byte of a typed command. A command without it was written for a byte-level state machine.
const TYPED: u8 = 0xfd;

/// Application state that Raft replicates, with typed commands and queries.
///
/// A *command* changes the state: it is committed to the Raft log and applied on every node in the same order. A
/// *query* reads the state on one node and adds no log entry. Wrap the initial state in [`Typed`] to start a node, and
/// send commands and queries through [`Client::typed`](crate::Client::typed). The library encodes them, takes snapshots
/// and restores the state after a restart.
///
/// # Example
///
/// ```no_run
/// use rivven_cluster::state_machine::Context;
/// use rivven_cluster::{RaftNode, Replicated, Typed};
///
/// #[derive(Clone, serde::Deserialize, serde::Serialize)]
/// struct Counter(u64);
///
/// impl Replicated for Counter {
///     type Command = u64; // the amount to add
///     type Answer = u64; // the new total
///     type Query = ();
///     type Reply = u64;
///
///     fn apply(&mut self, _context: &Context, amount: u64) -> u64 {
///         self.0 = self.0.saturating_add(amount);
///         self.0
///     }
///
///     fn query(&self, _query: ()) -> u64 {
///         self.0
///     }
/// }
///
/// #[tokio::main]
/// async fn main() -> Result<(), Box<dyn std::error::Error>> {
///     let mut node = RaftNode::from_file("rivven/node.yaml", Typed::new(Counter(0))).await?;
///     node.wait_ready().await?;
///     let total = node.client().typed::<Counter>().apply(&5).await?;
///     println!("the total is {total}");
///     Ok(node.stopped().await?)
/// }
/// ```
///
/// # Requirements
///
/// * [`apply`](Replicated::apply) must be deterministic and must not panic. Do not use a clock, random numbers or the
///   iteration order of a `HashMap`. [`Context::time`] is a clock that all nodes agree on.
/// * Equal states must have identical encodings, because nodes compare their hashes. Use `BTreeMap`, not `HashMap`.
/// * Every change to the behavior of `apply`, even a bug fix, needs a new version. See [`Rules`].
/// * Commands, queries and their results are encoded with bincode, which is not self-describing. Add new enum variants
///   at the end. [`save`](Replicated::save) lists the serde features that bincode does not support.
///
/// [The guide](crate::guide::state_machine) has the full list, a service in three processes and a rolling upgrade.
pub trait Replicated: Clone + DeserializeOwned + Serialize + Send + 'static {
    /// A request to change the state. Commands are stored in the log, so add new enum variants at the end.
    type Command: DeserializeOwned + Serialize;
    /// The result of a command. Use a `Result` to report application errors.
    type Answer: DeserializeOwned + Serialize;
    /// A request to read the state.
    type Query: DeserializeOwned + Serialize;
    /// The result of a query.
    type Reply: DeserializeOwned + Serialize;

    /// Returns the name of the state machine and the versions that this binary supports.
    ///
    /// The default has no name and supports only version 1.
    #[must_use]
    fn rules() -> Rules {
        Rules::default()
    }

    /// Returns the lowest version that must be active for `command` to be applied.
    ///
    /// The client calls this method and sends the version with the command. While a lower version is active, the
    /// command has no effect, and the client retries it until its timeout.
    ///
    /// The default is the latest version that this binary supports. That is always safe, but it blocks all commands of
    /// an upgraded client until the rolling upgrade is complete. Return the version that introduced the command
    /// instead.
    #[must_use]
    fn needs(_command: &Self::Command) -> u16 {
        *Self::rules().versions().end()
    }

    /// Applies a committed command with the semantics of [`Context::version`], and returns the result for the client.
    fn apply(&mut self, context: &Context, command: Self::Command) -> Self::Answer;

    /// Answers a read-only query.
    fn query(&self, query: Self::Query) -> Self::Reply;

    /// Returns whether the response to a query should be delayed, which turns the query into a long poll.
    ///
    /// The node checks again after later commands, and responds after at most 5 s in any case. Send such queries with
    /// [`TypedClient::watch`](crate::client::TypedClient::watch). By default, no query waits.
    fn waits(&self, _query: &Self::Query) -> bool {
        false
    }

    /// Called when a new version becomes active. See [`StateMachine::raised`].
    fn raised(&mut self, _context: &Context) {}

    /// Called when a client session ends. See [`StateMachine::session_ended`].
    fn session_ended(&mut self, _context: &Context, _session: LogIndex) {}

    /// Applies a command that does not have the typed encoding. The default ignores it and returns an empty result.
    ///
    /// Implement this to migrate from a byte-level [`StateMachine`] whose commands are still in the log.
    fn apply_untyped(&mut self, _context: &Context, _command: &[u8]) -> Bytes {
        Bytes::new()
    }

    /// Encodes the state for a snapshot, in the format of the active `version`.
    ///
    /// Override this method and [`load`](Replicated::load) when a new version changes the layout of the state, so that
    /// nodes with the old binary can still load snapshots during the rolling upgrade.
    ///
    /// The default format is bincode, which stores no field names or types. It cannot handle the serde attributes
    /// `skip_serializing_if`, `flatten`, `tag` and `untagged`, or `serde_json::Value`. If the state needs them, use a
    /// self-describing format such as JSON.
    #[must_use]
    fn save(&self, _version: u16) -> Vec<u8> {
        codec::encode(self)
    }

    /// Decodes a state that was [saved](Replicated::save) while `version` was active.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError`] if the state cannot be decoded.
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
    /// The command was applied.
    Answer(A),
    /// The command needs a later version than the active one, which is given. The state is unchanged.
    TooEarly(u16),
    /// The command could not be decoded. The state is unchanged.
    Malformed,
}

/// Adapts a [`Replicated`] state to [`StateMachine`], the byte-level trait that a node calls.
///
/// Pass `Typed::new(state)` to [`RaftNode::from_file`](crate::RaftNode::from_file), as in the example of
/// [`Replicated`]. To use locks, elections and watches as well, wrap it in [`WithMap`](crate::kv::WithMap).
///
/// The adapter decodes commands and queries, and skips a command that [needs](Replicated::needs) a later version than
/// the active one. To take a snapshot, it clones the state on the node's task and encodes the clone on another thread.
/// Keep a large state in a [`SharedMap`](crate::shared_map::SharedMap), which is cheap to clone.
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
    /// Wraps the initial state, which must be the same on all nodes.
    #[must_use]
    pub fn new(state: T) -> Typed<T> {
        Typed { state, version: 1 }
    }

    /// Returns a reference to the wrapped state.
    #[must_use]
    pub fn state(&self) -> &T {
        &self.state
    }

    /// Encodes a command as a typed client sends it, for use with or without [`WithMap`](crate::kv::WithMap).
    #[must_use]
    pub fn command(command: &T::Command) -> Bytes {
        let mut bytes = vec![TYPED];
        codec::encode_into(&(T::needs(command), command), &mut bytes);
        own_command(&bytes)
    }

    /// Encodes a query as a typed client sends it, for use with or without [`WithMap`](crate::kv::WithMap).
    #[must_use]
    pub fn query_of(query: &T::Query) -> Bytes {
        own_query(&codec::encode(query))
    }

    fn execute(&mut self, context: &Context, command: &[u8]) -> Done<T::Answer> {
        let Ok((needs, used)) = codec::decode_prefix::<u16>(command) else { return Done::Malformed };
        // Check the version first, because an older binary may be unable to decode the command.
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

    /// Returns the encoding of `Some(reply)`, or no bytes if the query cannot be decoded.
    fn query(&self, query: &[u8]) -> Bytes {
        let query = codec::decode(query_of_own(query).unwrap_or(query));
        query.map_or(Bytes::new(), |query| codec::encode(&Some(self.state.query(query))).into())
    }

    fn waits_for(&self, query: &[u8]) -> Option<Bytes> {
        let query = codec::decode(query_of_own(query).unwrap_or(query)).ok()?;
        // The empty prefix matches every key, so any command wakes the query.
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
    fn undecodable_and_untyped_commands_change_nothing() {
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
    fn size_check_does_not_encode_the_whole_state() {
        let counter = Typed::new(Counter(u64::MAX));
        assert_eq!([8, 9].map(|bytes| counter.is_larger_than(bytes)), [Some(true), Some(false)]);
    }

    #[test]
    fn state_round_trips_through_a_snapshot() {
        let counter = Typed::new(Counter(7));
        let mut copy = Typed::new(Counter::default());
        copy.restore_as(2, &counter.snapshot()).unwrap();
        assert_eq!(copy.state(), counter.state());
        assert!(copy.restore_as(2, b"\x07\x07").is_err());
    }
}
