//! The trait through which a node calls its state machine.

use core::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::apply_error::ApplyError;
use super::context::{Context, QueryContext};
use super::decoder::{Decoded, Decoder};
use super::frozen::Frozen;
use super::growth::SHORT_COMMAND_BYTES;
use super::restore_error::RestoreError;
use super::stored::Stored;
use crate::application::access::{Authorizer, Denial};
use crate::application::rules::Rules;
use crate::base::id::LogIndex;

/// A deterministic, replicated state machine whose commands, queries and snapshots are bytes.
///
/// This is the trait that a node calls. Most applications implement [`Replicated`](super::Replicated) instead, which
/// handles the encoding. Implement `StateMachine` to choose your own encoding, to avoid cloning the state for each
/// snapshot, or to wake only some of the waiting queries. Pass the initial state to
/// [`RaftNode::from_file`](crate::RaftNode::from_file), and access it with [`Client::propose`](crate::Client::propose)
/// and [`Client::query`](crate::Client::query).
///
/// If the state machine is wrapped in [`WithMap`](crate::kv::WithMap), clients must wrap its commands with
/// [`own_command`](crate::kv::own_command), and its queries with [`own_query`](crate::kv::own_query).
///
/// This trait has no counterpart of [`Replicated::needs`](super::Replicated::needs), which holds back a command until its
/// version is active, so check `context.version` in `apply_in`. No snapshot is verified before the log is compacted
/// unless you implement `verifier`.
///
/// # Example
///
/// ```
/// use bytes::Bytes;
/// use rivven_cluster::StateMachine;
/// use rivven_cluster::id::LogIndex;
/// use rivven_cluster::state_machine::RestoreError;
///
/// /// Holds one value. A command replaces it and returns the previous value.
/// #[derive(Default)]
/// struct Register(Bytes);
///
/// impl StateMachine for Register {
///     fn apply(&mut self, _index: LogIndex, command: &[u8]) -> Bytes {
///         std::mem::replace(&mut self.0, Bytes::copy_from_slice(command))
///     }
///
///     fn query(&self, _query: &[u8]) -> Bytes {
///         self.0.clone()
///     }
///
///     fn snapshot(&self) -> Bytes {
///         self.0.clone()
///     }
///
///     fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
///         self.0 = Bytes::copy_from_slice(snapshot);
///         Ok(())
///     }
/// }
///
/// let mut register = Register::default();
/// register.apply(LogIndex::new(2), b"blue");
/// assert_eq!(register.query(b""), "blue");
/// ```
///
/// # Requirements
///
/// Every node applies every committed command, and replays the log from its last snapshot after a restart. Therefore:
///
/// * `apply` must be deterministic. Its effect and its result may depend only on the state, the command and the
///   [`Context`], never on a clock, random numbers, files or the iteration order of a `HashMap`.
/// * `apply` must not panic. A panic halts each node that applies the command, again after every restart, until you
///   deploy a fix. Report an invalid command in its result.
/// * All nodes must start from the same initial state, and equal states must produce identical snapshots.
///
/// A `RaftNode` calls the methods one at a time. Both these calls and the final drop run outside of the node's task, so they
/// may block: a slow state machine slows its clients down, but causes no election.
///
/// # Optional methods
///
/// | To | Implement |
/// |---|---|
/// | see the caller, the session, the cluster time and the version | [`apply_in`], [`query_in`] |
/// | serve restricted clients | [`authorizer`] |
/// | halt the node after an I/O error | [`try_apply`] |
/// | act at a certain time | [`next_deadline`], [`deadline_reached`] |
/// | run a long query while commands are applied | [`freeze_query`] |
/// | save the thread switches of a state machine that is always fast | [`runs_inline`] |
/// | clean up after a client, so that its session acts as a lease | [`session_ended`] |
/// | support watches | [`waits_for`], [`changed_keys`], [`query_again`], [`recovered`] |
/// | change the behavior in a rolling upgrade | [`rules`], [`raised`], [`restore_as`] |
/// | keep a large state from stalling commands | [`freeze`], [`decoder`], [`exchange`], [`is_larger_than`] |
/// | check each snapshot before the log is compacted | [`verifier`] |
/// | wrap a [`Stored`] state machine | [`stored`] |
/// | choose which commands are rejected when the disk is full | [`grows`] |
///
/// The module [`history`](crate::proto::history) has an example with sessions and watches.
///
/// [`apply_in`]: StateMachine::apply_in
/// [`query_in`]: StateMachine::query_in
/// [`authorizer`]: StateMachine::authorizer
/// [`try_apply`]: StateMachine::try_apply
/// [`next_deadline`]: StateMachine::next_deadline
/// [`deadline_reached`]: StateMachine::deadline_reached
/// [`freeze_query`]: StateMachine::freeze_query
/// [`runs_inline`]: StateMachine::runs_inline
/// [`session_ended`]: StateMachine::session_ended
/// [`waits_for`]: StateMachine::waits_for
/// [`changed_keys`]: StateMachine::changed_keys
/// [`query_again`]: StateMachine::query_again
/// [`recovered`]: StateMachine::recovered
/// [`rules`]: StateMachine::rules
/// [`raised`]: StateMachine::raised
/// [`restore_as`]: StateMachine::restore_as
/// [`freeze`]: StateMachine::freeze
/// [`decoder`]: StateMachine::decoder
/// [`exchange`]: StateMachine::exchange
/// [`is_larger_than`]: StateMachine::is_larger_than
/// [`verifier`]: StateMachine::verifier
/// [`stored`]: StateMachine::stored
/// [`grows`]: StateMachine::grows
pub trait StateMachine {
    /// Returns the name of the state machine and the versions that this binary supports.
    ///
    /// It must return the same value on every call. The default has no name and supports only version 1.
    #[must_use]
    fn rules(&self) -> Rules {
        Rules::default()
    }

    /// Called when the cluster has raised the active version of the state machine to [`Context::version`].
    ///
    /// Every node makes this call at the same log index, so it may change the state. To avoid stalling commands,
    /// migrate a large state incrementally, with later commands.
    fn raised(&mut self, _context: &Context) {}

    /// Applies the committed command at `index`, and returns the result for the client.
    ///
    /// Indexes increase but have gaps, because the log also contains entries that are not commands.
    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes;

    /// Applies a committed command with its full [`Context`], and returns the result for the client.
    ///
    /// The default calls [`apply`](StateMachine::apply).
    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        self.apply(context.index, command)
    }

    /// Applies a committed command like [`apply_in`](StateMachine::apply_in), which the default calls, but may fail.
    ///
    /// A node always calls this method.
    ///
    /// # Errors
    ///
    /// Returns [`ApplyError`] to halt this node. The node makes no further call, so the state may be inconsistent.
    fn try_apply(&mut self, context: &Context, command: &[u8]) -> Result<Bytes, ApplyError> {
        Ok(self.apply_in(context, command))
    }

    /// Returns the authorizer, which decides which commands and queries a [restricted client](crate::access) may send.
    ///
    /// A node calls this only once. The default denies every command and query. A state machine that wraps another one must
    /// forward this method.
    #[must_use]
    fn authorizer(&self) -> Authorizer {
        Authorizer::default()
    }

    /// Returns the cluster time at which [`deadline_reached`](StateMachine::deadline_reached) is to be called next.
    ///
    /// The result may depend only on the state. A node asks again after the state has changed, so this must be cheap.
    /// Timers need feature level 5 ([`TIMERS`](crate::session::TIMERS)). By default, there is no deadline.
    #[must_use]
    fn next_deadline(&self) -> Option<Duration> {
        None
    }

    /// Called when [`Context::time`] has reached the [next deadline](StateMachine::next_deadline).
    ///
    /// The leader appends an entry at that time, so every node makes this call at the same log index. Commands with a
    /// time after the deadline can precede that entry. The call may handle only a part of what is due, because it is repeated
    /// until the next deadline is in the future.
    fn deadline_reached(&mut self, _context: &Context) {}

    /// Called when a client session ends, so that the state machine can release the client's resources.
    ///
    /// A session ends when it expires, when its client ends it, or when an operator recovers the cluster. At feature
    /// level 3, a full session table can also evict it. Below level 3 ([`LEASES`](crate::session::LEASES)), this method
    /// is never called.
    ///
    /// Every node makes this call at the same log index, before it applies the command of that entry. One entry can
    /// end many sessions, so limit the resources that a session can own.
    fn session_ended(&mut self, _context: &Context, _session: LogIndex) {}

    /// Called when an operator has recovered the cluster with `recover` or `restore`.
    ///
    /// Acknowledged commands may have been lost, and all sessions have ended. The log continues at an index that it has
    /// never used before. Clients that watch the state must read it again, so restart any [`History`](super::History) at
    /// [`Context::index`].
    fn recovered(&mut self, _context: &Context) {}

    /// Returns whether a command can make the state larger.
    ///
    /// While its disk is full, a node rejects such commands but still accepts the others, so that clients can delete
    /// data. By default, commands longer than 1 KiB count as growing, so implement this if shorter ones add data.
    #[must_use]
    fn grows(&self, command: &[u8]) -> bool {
        command.len() > SHORT_COMMAND_BYTES
    }

    /// Returns the key prefix that a query waits for, or `None` if the query can be answered immediately.
    ///
    /// This turns a query into a long poll. The node delays the response until
    /// [`changed_keys`](StateMachine::changed_keys) reports a key with this prefix, or for at most 5 s. The empty
    /// prefix matches every key. By default, no query waits.
    #[must_use]
    fn waits_for(&self, _query: &[u8]) -> Option<Bytes> {
        None
    }

    /// Answers a long poll again, after it has waited.
    ///
    /// No key that the query [waits for](StateMachine::waits_for) has changed up to the given index, so the result
    /// does not depend on older history. The default calls [`query`](StateMachine::query).
    #[must_use]
    fn query_again(&self, query: &[u8], _unchanged_up_to: LogIndex) -> Bytes {
        self.query(query)
    }

    /// Returns the keys that have changed after the index `after`, or `None` if they are unknown.
    ///
    /// The node uses them to wake waiting queries. With `None`, the default, it re-evaluates all of them.
    #[must_use]
    fn changed_keys(&self, _after: LogIndex) -> Option<Vec<Bytes>> {
        None
    }

    /// Answers a read-only query.
    ///
    /// A panic fails only this query, with [`Rejection::QueryPanicked`](crate::node::Rejection::QueryPanicked),
    /// provided that the binary is built with `panic = "unwind"`.
    #[must_use]
    fn query(&self, query: &[u8]) -> Bytes;

    /// Answers a read-only query with its [`QueryContext`], which has the cluster time.
    ///
    /// A node always calls this method. The default calls [`query`](StateMachine::query), or
    /// [`query_again`](StateMachine::query_again) if the query has waited.
    #[must_use]
    fn query_in(&self, context: &QueryContext, query: &[u8]) -> Bytes {
        match context.seen {
            Some(unchanged_up_to) => self.query_again(query, unchanged_up_to),
            None => self.query(query),
        }
    }

    /// Returns a function that answers a long query from a copy of the state, or `None` to answer it in place.
    ///
    /// The function runs on another thread, so the query delays only its caller. A query that is answered in place delays
    /// the commands and queries behind it. A node runs up to 32 such functions at a time, and rejects further queries as
    /// busy. The default returns `None`.
    #[must_use]
    fn freeze_query(&self, _context: &QueryContext, _query: &[u8]) -> Option<Frozen> {
        None
    }

    /// Returns whether the node may call this state machine on its own task, which saves two thread switches per batch.
    ///
    /// Return `true` only if no call ever blocks or takes more than a few milliseconds. Otherwise the node misses
    /// heartbeats. The default is `false`.
    #[must_use]
    fn runs_inline(&self) -> bool {
        false
    }

    /// Encodes the whole state. Equal states must produce identical bytes.
    ///
    /// Use the format of the active version: during a rolling upgrade, nodes that still run the old binary must be able
    /// to restore the snapshot.
    #[must_use]
    fn snapshot(&self) -> Bytes;

    /// Returns whether a [`snapshot`](StateMachine::snapshot) would exceed roughly `limit_bytes`, or `None` if unknown.
    ///
    /// To detect divergence, nodes compare hashes of their states every second while the state is small. They call this
    /// method first, so it must not take longer than encoding that many bytes. With `None`, the default, a node encodes
    /// the state to find out, which stalls commands once after the state has become large.
    #[must_use]
    fn is_larger_than(&self, _limit_bytes: usize) -> Option<bool> {
        None
    }

    /// Captures the current state, so that another thread can encode it while the node continues to apply commands.
    ///
    /// The default calls [`snapshot`](StateMachine::snapshot), which stalls commands until the state is encoded.
    /// Override it if copying the state is faster than encoding it, as it is with a [`SharedMap`](super::SharedMap).
    #[must_use]
    fn freeze(&self) -> Frozen {
        let state = self.snapshot();
        Frozen::new(move || state)
    }

    /// Replaces the whole state with the contents of a snapshot.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError`] if the snapshot cannot be decoded. The state must then be unchanged.
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError>;

    /// Replaces the whole state with a snapshot that was taken while `version` was active.
    ///
    /// A node calls this method instead of [`restore`](StateMachine::restore), which the default forwards to.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError`] if the snapshot cannot be decoded. The state must then be unchanged.
    fn restore_as(&mut self, _version: u16, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.restore(snapshot)
    }

    /// Returns a function that decodes a snapshot on another thread, so that a large state does not stall the node.
    ///
    /// This matters only if the state machine runs on the node's task. If you implement this method, also implement
    /// [`exchange`](StateMachine::exchange). With `None`, the default, the node calls
    /// [`restore_as`](StateMachine::restore_as).
    fn decoder(&self) -> Option<Decoder> {
        None
    }

    /// Installs a state that the [`decoder`](StateMachine::decoder) has produced, typically with [`Decoded::swap`].
    ///
    /// The effect must equal that of [`restore_as`](StateMachine::restore_as). Leave the old state in `decoded`, which
    /// the node drops on another thread. Returns whether the state was installed. If not, the state machine must be unchanged.
    fn exchange(&mut self, _decoded: &mut Decoded) -> bool {
        false
    }

    /// Returns a function with which the node checks that its own snapshot can be decoded before it compacts the log.
    ///
    /// The decoded state is dropped, so the function must have no side effects. If it fails, the node keeps its log and
    /// reports [`Event::StateUnreadable`](crate::node::Event::StateUnreadable). With `None`, the default, snapshots are
    /// not verified.
    fn verifier(&self) -> Option<Decoder> {
        None
    }

    /// Returns the [`Stored`] state machine that this one wraps, if any. A wrapper must forward this method.
    #[must_use]
    fn stored(&self) -> Option<&Stored> {
        None
    }

    /// Returns the recorded results, if this is the stub that replaces the real state machine in a replay.
    ///
    /// A replay repeats a *flight recording*, which has the inputs of a node and the results of its state machine.
    #[doc(hidden)]
    fn replay(&self) -> Option<&dyn Replay> {
        None
    }

    /// Returns the recorded hashes of the node, if this is the stub that replays a flight recording.
    #[doc(hidden)]
    fn recorded_hashes(&self) -> Option<Hashes> {
        None
    }
}

/// Supplies the results in a flight recording that no single method of [`StateMachine`] returns.
///
/// Each call of a method consumes the next recorded result.
pub trait Replay {
    /// Returns the result of the next change of the state: a command, a timer, the end of a session or a new version.
    fn change(&self) -> Bytes;

    /// Returns whether the authorizer has allowed the next request.
    ///
    /// # Errors
    ///
    /// The recorded denial.
    fn verdict(&self) -> Result<(), Denial>;

    /// Returns the IDs of the waiting queries that a change of the state has woken.
    fn released(&self) -> Vec<u64>;
}

/// Hashes by which nodes compare their state machines.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Hashes {
    /// Hash of all command results since the last comparison, or `None` if the node has not applied all of them.
    pub answers: Option<u64>,
    /// Hash of the state, or `None` if the state is too large.
    pub state: Option<u64>,
}
