//! [`StateMachine`]: the application state that every node builds from the same replicated log.
//!
//! Each node has one state machine and applies the committed commands to it in log order, so equal logs give equal
//! states. A state machine must be deterministic and total. Its answer depends only on the state and the command. It
//! answers an invalid command with an error of its own and never panics, because the command is in the log of every
//! node and is applied again after every restart.
//!
//! # Leases and watches
//!
//! The methods with a default body are for state machines that need more than commands:
//!
//! * [`apply_in`](StateMachine::apply_in) also gets the cluster time, and the client session of the command.
//! * [`session_ended`](StateMachine::session_ended) deletes what belonged to a client that is gone. So a session is a
//!   *lease*: the cluster counts its time, renews it with each command, and ends it at the same position of every log.
//! * [`waits_for`](StateMachine::waits_for) and [`changed_keys`](StateMachine::changed_keys) let a query wait until there
//!   is something to report. [`History`](crate::history::History) keeps the changes for that.
//!
//! [`KeyValue`](crate::kv::KeyValue) uses all of them.
//!
//! # Name and versions
//!
//! [`rules`](StateMachine::rules) names the state machine, and the versions of its rules. So a node with another program does
//! not take part, and all nodes execute each command by the same rules while they are upgraded. The chapter on
//! [state machines](crate::guide::state_machine) leads from the first version to the third.

mod decoder;
mod panics;

use core::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::decoder::{Decoded, Decoder};
pub(crate) use self::panics::catch_panic;
use crate::id::LogIndex;
pub use crate::rules::{OtherRules, Rules, RulesInForce};
#[doc(inline)]
pub use crate::typed::{Replicated, Typed};
#[doc(no_inline)]
pub use crate::{history::History, shared_map::SharedMap};

/// Circumstances in which a command is executed. They are the same on every node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Context {
    /// Index of the command in the log.
    pub index: LogIndex,
    /// Cluster time since the cluster was formed. It pauses while there is no leader, and never goes back.
    pub time: Duration,
    /// Session of the client that sent the command; `None` if it was sent outside of a session.
    pub session: Option<LogIndex>,
    /// Feature level of the cluster. All nodes support the features of this level.
    pub feature_level: u16,
    /// Version of the state machine's rules that is in force: execute the command by these [`Rules`]. 1 in a cluster whose
    /// state machine has no name.
    pub version: u16,
}

impl Default for Context {
    fn default() -> Context {
        let (index, time, session) = (LogIndex::default(), Duration::ZERO, None);
        Context { index, time, session, feature_level: 0, version: 1 }
    }
}

impl Context {
    /// Creates the context of a command at `index`, outside of a session and at time zero.
    #[must_use]
    pub fn new(index: LogIndex, feature_level: u16) -> Context {
        Context { index, feature_level, ..Context::default() }
    }
}

/// Length of a command in bytes up to which it is not expected to make the state much larger.
const SHORT_COMMAND: usize = 1024;

/// Deterministic state that is changed by commands.
pub trait StateMachine {
    /// Returns the name of the state machine, and the versions of its rules that this program can execute. A node asks once,
    /// when it starts.
    ///
    /// The default has no name, and only version 1.
    #[must_use]
    fn rules(&self) -> Rules {
        Rules::default()
    }

    /// Handles that a later version of the rules is in force from here on. It is in the context.
    ///
    /// The call takes place at the same position of every log, and may change the state. Convert a large state piece by piece,
    /// with later commands.
    fn raised(&mut self, _context: &Context) {}

    /// Executes the command at `index` and returns the answer for the client.
    ///
    /// Indexes increase but have gaps, since leaders also append entries of their own.
    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes;

    /// Executes a command like [`apply`](StateMachine::apply), in a known context. Nodes call only this method.
    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        self.apply(context.index, command)
    }

    /// Handles the end of a client's session: it expired, or had to make room for another one.
    ///
    /// The call comes before the command of the same log entry. It should take a limited time, however much the session
    /// has. It begins with feature level [`LEASES`](crate::session::LEASES).
    fn session_ended(&mut self, _context: &Context, _session: LogIndex) {}

    /// Handles that an operator has continued the cluster after a loss, with `recover` or `restore`. Commands that were
    /// acknowledged may be missing from the log, and all sessions have ended.
    ///
    /// The log goes on at an index that it never had before. Clients that follow changes have to read the state again, so a
    /// [`History`](crate::history::History) begins anew at the index of the context.
    fn recovered(&mut self, _context: &Context) {}

    /// Returns whether a command makes the state larger. If the disk of a node is full, the node refuses such commands, so
    /// that others can make the state smaller.
    ///
    /// The default takes long commands for such that do.
    #[must_use]
    fn grows(&self, command: &[u8]) -> bool {
        command.len() > SHORT_COMMAND
    }

    /// Returns what a query waits for, if it has nothing to report yet: a common prefix of the keys whose change could
    /// give it an answer. The driver then holds the query back until such a key changes, or for a few seconds.
    #[must_use]
    fn waits_for(&self, _query: &[u8]) -> Option<Bytes> {
        None
    }

    /// Answers a query that had to wait. All keys that it [waits for](StateMachine::waits_for) are unchanged up to the
    /// command at `seen`, so it needs no earlier changes.
    #[must_use]
    fn query_again(&self, query: &[u8], _seen: LogIndex) -> Bytes {
        self.query(query)
    }

    /// Returns the keys that changed after the command at `after`. `None` if they are unknown: then all waiting queries
    /// are asked again.
    #[must_use]
    fn changed_keys(&self, _after: LogIndex) -> Option<Vec<Bytes>> {
        None
    }

    /// Answers a query without changing the state.
    ///
    /// If it panics, the client gets [`Rejection::QueryPanicked`](crate::node::Rejection::QueryPanicked), and the node continues.
    #[must_use]
    fn query(&self, query: &[u8]) -> Bytes;

    /// Encodes the whole state. Equal states give equal bytes.
    ///
    /// During an upgrade, nodes with an earlier program must be able to restore it. So use the format of the version in force.
    #[must_use]
    fn snapshot(&self) -> Bytes;

    /// Returns whether the [`snapshot`](StateMachine::snapshot) would be longer than about this many bytes. It must take no longer
    /// than to encode that many.
    ///
    /// Nodes compare small states, and ask this before they encode one. With `None`, the default, a node finds out by encoding the
    /// state, which blocks it once when the state has become large.
    #[must_use]
    fn is_larger_than(&self, _bytes: usize) -> Option<bool> {
        None
    }

    /// Copies the current state, so that it can be encoded on another thread while this one continues.
    ///
    /// The default encodes the state at once, which blocks the node for that time. Override it if the state can be
    /// copied faster than it can be encoded.
    #[must_use]
    fn freeze(&self) -> Frozen {
        let state = self.snapshot();
        Frozen::new(move || state)
    }

    /// Replaces the whole state by that of a snapshot.
    ///
    /// # Errors
    ///
    /// [`RestoreError`] if the bytes are not a snapshot of this kind of state; the state is unchanged.
    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError>;

    /// Replaces the whole state like [`restore`](StateMachine::restore). The snapshot was made while this version of the rules
    /// was in force. Nodes call only this method.
    ///
    /// # Errors
    ///
    /// As [`restore`](StateMachine::restore).
    fn restore_as(&mut self, _version: u16, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.restore(snapshot)
    }

    /// Returns a function that decodes a snapshot on another thread, so that the node does not stand still for a large state.
    /// Implement [`exchange`](StateMachine::exchange) with it. By default there is none, and the node calls `restore_as`.
    fn decoder(&self) -> Option<Decoder> {
        None
    }

    /// [Swaps](Decoded::swap) the state with one that the [`decoder`](StateMachine::decoder) has made, with the same effect as
    /// `restore_as`. The earlier state is freed on another thread. Returns `false` if nothing was changed.
    fn exchange(&mut self, _decoded: &mut Decoded) -> bool {
        false
    }

    /// Returns a function with which the node decodes its own snapshot before it compacts the log with it. The result is dropped,
    /// so the function must have no side effects. If it fails, the node keeps its log, and reports
    /// [`Event::StateUnreadable`](crate::node::Event::StateUnreadable). By default there is none, and snapshots are not read back.
    fn verifier(&self) -> Option<Decoder> {
        None
    }

    /// Returns the hashes that a node computed when it was recorded. Only the replay of a recording has them.
    #[doc(hidden)]
    fn recorded_hashes(&self) -> Option<Hashes> {
        None
    }
}

/// Hashes by which nodes compare their state machines.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Hashes {
    /// Hash of all answers since the last comparison; `None` if the node has not executed all of these commands.
    pub answers: Option<u64>,
    /// Hash of the state, if it was short enough.
    pub state: Option<u64>,
}

/// Copy of a state that can be encoded on any thread.
pub struct Frozen(Writer);

enum Writer {
    Whole(Box<dyn FnOnce() -> Bytes + Send>),
    Appending(Box<AppendTo>),
}

type AppendTo = dyn FnOnce(&mut Vec<u8>) + Send;

impl Frozen {
    /// Wraps the function that encodes the state. It must return the same bytes as [`StateMachine::snapshot`].
    #[must_use]
    pub fn new(write: impl FnOnce() -> Bytes + Send + 'static) -> Frozen {
        Frozen(Writer::Whole(Box::new(write)))
    }

    /// Wraps the function that encodes the state and appends it to a buffer, which already has other content. It must
    /// append the same bytes as [`StateMachine::snapshot`] returns.
    ///
    /// With [`Frozen::new`], the whole state is copied once more.
    #[must_use]
    pub fn appending(write: impl FnOnce(&mut Vec<u8>) + Send + 'static) -> Frozen {
        Frozen(Writer::Appending(Box::new(write)))
    }

    /// Encodes the state.
    #[must_use]
    pub fn write(self) -> Bytes {
        match self.0 {
            Writer::Whole(write) => write(),
            Writer::Appending(write) => {
                let mut bytes = Vec::new();
                write(&mut bytes);
                bytes.into()
            }
        }
    }

    /// Encodes the state and appends it to `bytes`.
    pub(crate) fn append_to(self, bytes: &mut Vec<u8>) {
        match self.0 {
            Writer::Whole(write) => bytes.extend_from_slice(&write()),
            Writer::Appending(write) => write(bytes),
        }
    }
}

/// The bytes are not a snapshot of this state machine. The state is unchanged.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("not a snapshot of this state machine: {0}")]
pub struct RestoreError(pub String);
