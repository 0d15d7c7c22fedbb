//! Replicate your own application state with Raft.
//!
//! Each node owns one state machine and applies committed commands to it in log order. Because the state machine is
//! deterministic, all nodes reach the same state. The library provides the log, snapshot transfer and the network.
//!
//! | To | Use |
//! |---|---|
//! | define commands and queries as Rust types | [`Replicated`], wrapped in [`Typed`] |
//! | choose your own encoding, or control snapshots | [`StateMachine`] |
//! | keep the state in a database, so that it may be larger than memory | [`Database`], wrapped in [`Stored`] |
//! | change the behavior in a rolling upgrade | [`Rules`] and [`Context::version`] |
//! | use locks, elections and watches next to your state | [`WithMap`](crate::kv::WithMap) |
//! | keep recent changes for clients that watch your state | [`History`] |
//! | copy a large state cheaply for a snapshot | [`SharedMap`] |
//!
//! `docs/develop/state-machine.md` builds a service in three processes, and `docs/develop/versioning.md` upgrades it.

mod apply_error;
mod context;
mod decoder;
mod frozen;
mod growth;
mod interface;
mod panics;
mod restore_error;
pub(crate) mod stored;

pub use self::apply_error::ApplyError;
pub use self::context::{Context, QueryContext};
pub use self::decoder::{Decoded, Decoder};
pub(crate) use self::decoder::{Encoding, VerifierReport, hash_byte_histogram};
pub use self::frozen::Frozen;
pub(super) use self::growth::SHORT_COMMAND_BYTES;
pub use self::interface::StateMachine;
#[doc(hidden)]
pub use self::interface::{Hashes, Replay};
pub(crate) use self::panics::{CallError, catch_panic};
pub use self::restore_error::RestoreError;
pub use self::stored::{
    CopyMethod, Database, DatabaseError, DatabaseReader, DatabaseResult, DatabaseUsage, Deadline,
    JournalChange, ReceivedFile, StateGap, Stored, View,
};
#[doc(no_inline)]
pub use crate::application::history::History;
pub use crate::application::rules::{OtherRules, Rules, RulesInForce};
#[doc(inline)]
pub use crate::application::typed::{DatabaseApi, OnDatabase, Replicated, SnapshotFormat, Typed};
#[doc(no_inline)]
pub use crate::base::shared_map::SharedMap;
