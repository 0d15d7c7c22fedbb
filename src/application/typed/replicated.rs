//! The trait that an application implements for its typed state.

use core::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::encoding::{self, Messages};
use super::format::SnapshotFormat;
use crate::application::access::{Denial, Permissions};
use crate::application::state_machine::{
    ApplyError, Context, QueryContext, RestoreError, Rules, SHORT_COMMAND_BYTES,
};
use crate::base::codec;
use crate::base::id::LogIndex;

/// Application state that Raft replicates, with typed commands and queries.
///
/// A *command* changes the state: it is committed to the Raft log and applied on every node in the same order. A
/// *query* reads the state on one node and adds no log entry. Wrap the initial state in [`Typed`](super::Typed) to
/// start a node, and send commands and queries through [`Client::typed`](crate::Client::typed). The library encodes
/// them, takes snapshots and restores the state after a restart.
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
///     let node = RaftNode::from_file("rivven/node.yaml", Typed::new(Counter(0))).await?;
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
///   at the end. [`SnapshotFormat::Bincode`] lists the serde features that bincode does not support.
///
/// `docs/develop/state-machine-rules.md#requirements` has the full list. `docs/develop/state-machine.md` builds a
/// service that runs in three processes.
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

    /// Applies a committed command like [`apply`](Replicated::apply), but may fail.
    ///
    /// A node always calls this method. The default calls `apply`.
    ///
    /// # Errors
    ///
    /// Returns [`ApplyError`] to halt this node, for a cause that other nodes may not have.
    fn try_apply(&mut self, context: &Context, command: Self::Command) -> Result<Self::Answer, ApplyError> {
        Ok(self.apply(context, command))
    }

    /// Returns whether a command can make the state larger.
    ///
    /// While its disk is full, a node rejects such commands but still accepts the others, so that clients can delete
    /// data. By default, commands whose encoding is longer than 1 KiB count as growing.
    #[must_use]
    fn grows(&self, command: &Self::Command) -> bool {
        // A command that cannot be encoded has no known length, and counts as growing.
        codec::is_longer_than(command, SHORT_COMMAND_BYTES).unwrap_or(true)
    }

    /// Checks that a restricted client, one that has only the permissions granted to it, may send a command.
    ///
    /// The module [`access`](crate::access) has an example.
    ///
    /// The leader calls this on its own task before it appends the command, so it must be fast.
    ///
    /// # Errors
    ///
    /// Returns the [`Denial`] for the client. The default denies every command.
    fn authorize_command(permissions: &Permissions<'_>, _command: &Self::Command) -> Result<(), Denial> {
        permissions.deny_without_authorizer()
    }

    /// Checks that a restricted client may send a query, like [`authorize_command`](Replicated::authorize_command).
    ///
    /// # Errors
    ///
    /// Returns the [`Denial`] for the client. The default denies every query.
    fn authorize_query(permissions: &Permissions<'_>, _query: &Self::Query) -> Result<(), Denial> {
        permissions.deny_without_authorizer()
    }

    /// Returns the maximum nesting depth of commands and queries while `version` is active.
    ///
    /// Each enum, struct, tuple, option, sequence and map adds 1. A deeper command has no effect. The limit applies to
    /// commands once the cluster has feature level 5 or higher. Changing it needs a new version. The default is 1,024.
    #[must_use]
    fn max_depth(_version: u16) -> usize {
        encoding::DEPTH_MAX
    }

    /// Answers a read-only query.
    fn query(&self, query: Self::Query) -> Self::Reply;

    /// Answers a read-only query with its [`QueryContext`], which has the cluster time.
    ///
    /// A node always calls this method. The default calls [`query`](Replicated::query).
    fn query_in(&self, _context: &QueryContext, query: Self::Query) -> Self::Reply {
        self.query(query)
    }

    /// Returns whether a query takes so long that it should run on a clone of the state, on another thread.
    ///
    /// Such a query delays only its caller, provided that the state is cheap to clone. The default is `false`.
    ///
    /// A node runs up to 32 such queries at a time, and cannot cancel them. A client waits for a running query until
    /// its own timeout.
    #[must_use]
    fn is_long_query(_query: &Self::Query) -> bool {
        false
    }

    /// Returns whether a query has nothing to report yet.
    ///
    /// [`TypedClient::watch`](crate::client::TypedClient::watch) waits until this returns `false`. By default, no query
    /// waits.
    fn waits(&self, _query: &Self::Query) -> bool {
        false
    }

    /// Returns the prefix of the keys on which a waiting query depends.
    ///
    /// Together with [`keys_changed_after`](Replicated::keys_changed_after), it lets a node wake the query only when a key
    /// with this prefix changes. The default is the empty prefix, which matches every key.
    #[must_use]
    fn watched_prefix(_query: &Self::Query) -> Bytes {
        Bytes::new()
    }

    /// Returns the keys that have changed after a log index, for example from a [`History`](crate::history::History).
    ///
    /// With `None`, the default, every change wakes all waiting queries.
    fn keys_changed_after(&self, _index: LogIndex) -> Option<Vec<Bytes>> {
        None
    }

    /// Returns the cluster time of the next timer. See [`StateMachine::next_deadline`](crate::StateMachine::next_deadline).
    fn next_deadline(&self) -> Option<Duration> {
        None
    }

    /// Called when the cluster time reaches [`next_deadline`](Replicated::next_deadline).
    ///
    /// See [`StateMachine::deadline_reached`](crate::StateMachine::deadline_reached).
    ///
    /// Timer calls alternate with commands. A timer that runs for longer than its period therefore fires less often, and
    /// delays each request by its own duration.
    ///
    /// Each timer call has its own log entry, but the leader appends timers that are due together in one batch. The size of
    /// that batch doubles up to 128 entries, as long as the leader applies a batch within 20 ms. A state machine that
    /// [runs inline](Replicated::runs_inline) gets one timer call per step of the node, so that the node can send
    /// heartbeats between the calls. Two cases need care:
    ///
    /// - **Slow calls right after many fast ones** enter the log as one large batch, and requests wait for all of them. If
    ///   a call can take more than a few milliseconds, do its work in parts, or handle all cheap timers in one call.
    /// - **A call that never moves its deadline forward** fills the log as fast as the cluster can commit.
    fn deadline_reached(&mut self, _context: &Context) {}

    /// Returns whether all methods are fast enough to run on the node's own task.
    ///
    /// See [`StateMachine::runs_inline`](crate::StateMachine::runs_inline).
    #[must_use]
    fn runs_inline() -> bool {
        false
    }

    /// Called when a new version becomes active. See [`StateMachine::raised`](crate::StateMachine::raised).
    fn raised(&mut self, _context: &Context) {}

    /// Called when a client session ends. See [`StateMachine::session_ended`](crate::StateMachine::session_ended).
    ///
    /// # Example
    ///
    /// In this example, a client holds a seat until its session ends, and other clients wait for the seat to become
    /// free:
    ///
    /// ```no_run
    /// use rivven_cluster::id::LogIndex;
    /// use rivven_cluster::state_machine::Context;
    /// use rivven_cluster::{Client, ClientError, Replicated};
    /// use serde::{Deserialize, Serialize};
    ///
    /// #[derive(Clone, Default, Deserialize, Serialize)]
    /// struct Seat {
    ///     /// The holder's session. A session ID is the index of the log entry that opened the session.
    ///     holder: Option<LogIndex>,
    /// }
    ///
    /// impl Replicated for Seat {
    ///     type Command = (); // takes the seat if it is free
    ///     type Answer = bool; // whether the caller holds the seat
    ///     type Query = ();
    ///     type Reply = bool; // whether the seat is free
    ///
    ///     fn apply(&mut self, context: &Context, _command: ()) -> bool {
    ///         self.holder = self.holder.or(context.session);
    ///         self.holder.is_some() && self.holder == context.session
    ///     }
    ///
    ///     fn session_ended(&mut self, _context: &Context, session: LogIndex) {
    ///         if self.holder == Some(session) {
    ///             self.holder = None;
    ///         }
    ///     }
    ///
    ///     fn query(&self, _query: ()) -> bool {
    ///         self.holder.is_none()
    ///     }
    ///
    ///     fn waits(&self, _query: &()) -> bool {
    ///         self.holder.is_some()
    ///     }
    /// }
    ///
    /// async fn wait_until_free(client: &Client) -> Result<(), ClientError> {
    ///     client.typed::<Seat>().watch(&()).await?;
    ///     Ok(())
    /// }
    /// ```
    fn session_ended(&mut self, _context: &Context, _session: LogIndex) {}

    /// Called on a state that was loaded from a snapshot, just before it replaces `previous`.
    ///
    /// That happens when a node restarts, joins or has fallen far behind. Fields with `#[serde(skip)]` have their
    /// default values now. Take process-local resources, such as channels, from `previous`, and rebuild derived data:
    /// `apply` is not called for the commands in the snapshot. Leave the replicated fields unchanged.
    /// See `docs/develop/embedding.md#act-on-committed-commands`.
    ///
    /// # Example
    ///
    /// ```
    /// use std::collections::BTreeMap;
    ///
    /// use rivven_cluster::Replicated;
    /// use rivven_cluster::state_machine::Context;
    /// use serde::{Deserialize, Serialize};
    /// use tokio::sync::watch;
    ///
    /// #[derive(Clone, Deserialize, Serialize)]
    /// struct Prices {
    ///     by_item: BTreeMap<String, u64>,
    ///     /// Local to this process, whose request handlers hold the receivers.
    ///     #[serde(skip)]
    ///     cache: watch::Sender<BTreeMap<String, u64>>,
    /// }
    ///
    /// impl Replicated for Prices {
    ///     type Command = (String, u64);
    ///     type Answer = ();
    ///     type Query = String;
    ///     type Reply = Option<u64>;
    ///
    ///     fn apply(&mut self, _context: &Context, (item, price): (String, u64)) {
    ///         self.by_item.insert(item.clone(), price);
    ///         self.cache.send_modify(|cached_prices| {
    ///             cached_prices.insert(item, price);
    ///         });
    ///     }
    ///
    ///     fn query(&self, item: String) -> Option<u64> {
    ///         self.by_item.get(&item).copied()
    ///     }
    ///
    ///     fn restored(&mut self, previous: &mut Prices) {
    ///         self.cache = previous.cache.clone();
    ///         self.cache.send_replace(self.by_item.clone());
    ///     }
    /// }
    ///
    /// let (cache, cache_receiver) = watch::channel(BTreeMap::new());
    /// let state_machine = rivven_cluster::Typed::new(Prices { by_item: BTreeMap::new(), cache });
    /// ```
    fn restored(&mut self, _previous: &mut Self) {}

    /// Applies a command that does not have the typed encoding. The default ignores it and returns an empty result.
    ///
    /// Implement this to migrate from a byte-level [`StateMachine`](crate::StateMachine) whose commands are still in the log.
    fn apply_untyped(&mut self, _context: &Context, _command: &[u8]) -> Bytes {
        Bytes::new()
    }

    /// Returns the format of the snapshots that are taken while `version` is active. The default is bincode.
    #[must_use]
    fn snapshot_format(_version: u16) -> SnapshotFormat {
        SnapshotFormat::Bincode
    }

    /// Encodes the state for a snapshot, in the [format](Replicated::snapshot_format) of the active `version`.
    ///
    /// Override this method and [`load`](Replicated::load) when a new version changes the layout of the state, so that
    /// nodes with the old binary can still load snapshots during the rolling upgrade.
    ///
    /// # The round-trip check
    ///
    /// A node checks each snapshot before it compacts the log, which takes the memory of up to two more copies of the
    /// state. It decodes the bytes without calling `restored`. The decoded state must have the same encoding or the same
    /// serialized fields, apart from the iteration order of a `HashMap`. Therefore:
    ///
    /// - if `load` derives a field from that order, mark the field with `#[serde(skip)]`;
    /// - if you serialize a set as text, sort it;
    /// - floats must survive exactly. For that, serde_json needs its feature `float_roundtrip`, which this crate's feature
    ///   `config` enables.
    ///
    /// The check does not detect:
    ///
    /// - a field that `save` omits;
    /// - a list, a tuple or a tuple struct that `load` reorders;
    /// - confusion between two `untagged` variants with the same fields;
    /// - reordered parts of a field that differs from load to load, such as one that contains the time.
    ///
    /// If the state has a `HashMap` or a timestamp, the check may also miss a `#[serde(skip)]` field that `save` writes
    /// and `load` forgets.
    #[must_use]
    fn save(&self, version: u16) -> Vec<u8> {
        Self::snapshot_format(version).encode(self)
    }

    /// Decodes a state that was [saved](Replicated::save) while `version` was active.
    ///
    /// A node also calls this to check its own snapshots, so side effects belong in [`restored`](Replicated::restored).
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError`] if the state cannot be decoded.
    fn load(version: u16, snapshot: &[u8]) -> Result<Self, RestoreError> {
        Self::snapshot_format(version).decode(snapshot)
    }
}

impl<T: Replicated> Messages for T {
    type Command = T::Command;
    type Answer = T::Answer;
    type Query = T::Query;
    type Reply = T::Reply;

    fn supported_rules() -> Rules {
        T::rules()
    }

    fn needed_version(command: &T::Command) -> u16 {
        T::needs(command)
    }

    fn depth_max() -> usize {
        let latest_version = *T::rules().versions().end();
        T::max_depth(latest_version)
    }
}
