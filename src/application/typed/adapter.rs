//! The adapter from [`Replicated`] to [`StateMachine`].

use core::sync::atomic::{AtomicBool, Ordering};
use core::time::Duration;
use std::sync::Arc;

use bytes::Bytes;

use super::encoding::{self, CommandResult, DecodedQuery, QueryMode, QueryResult, TYPED_PREFIX};
use super::format::{SnapshotFormat, is_cbor};
use super::replicated::Replicated;
use super::{depth, round_trip};
use crate::application::access::{Authorizer, Denial, Permissions};
use crate::application::kv::strip_own_command;
use crate::application::rules::FIRST_VERSION;
use crate::application::state_machine::{
    ApplyError, Context, Decoded, Decoder, Encoding, Frozen, QueryContext, RestoreError, Rules,
    SHORT_COMMAND_BYTES, StateMachine, VerifierReport,
};
use crate::base::id::LogIndex;
use crate::base::{codec, features};

/// Limit on the nesting of a command while the cluster's feature level is below [`features::COMMAND_DEPTH_LIMIT`].
///
/// Earlier releases had no limit, but overflowed their stack of 8 MiB before this depth. So this limit admits every command that
/// they have applied.
const LEGACY_DEPTH_MAX: usize = 1 << 18;
// A command that needs `LEGACY_DEPTH_MAX` is decoded on a temporary stack, whose size grows with the command's length.
const LEGACY_STACK_BYTES_PER_COMMAND_BYTE: usize = 4096;
const LEGACY_STACK_BYTES_MIN: usize = 16 * 1024 * 1024;
const LEGACY_STACK_BYTES_MAX: usize = 1024 * 1024 * 1024;

/// Adapts a [`Replicated`] state to [`StateMachine`], the byte-level trait that a node calls.
///
/// Pass `Typed::new(state)` to [`RaftNode::from_file`](crate::RaftNode::from_file), as in the example of
/// [`Replicated`]. To use locks, elections and watches as well, wrap it in [`WithMap`](crate::kv::WithMap).
///
/// The adapter decodes commands and queries, and skips a command that [needs](Replicated::needs) a later version than
/// the active one. To take a snapshot, it clones the state and encodes the clone on another thread.
/// Keep a large state in a [`SharedMap`](crate::shared_map::SharedMap), which is cheap to clone.
#[derive(Clone, Debug)]
pub struct Typed<T> {
    state: T,
    /// The version of the state machine that is active in the cluster.
    version: u16,
    /// Whether the state was restored from a snapshot in bincode, but this binary saves it as CBOR.
    is_converted: bool,
    /// Whether the last verified snapshot of this version was in a [`SnapshotFormat`], and not in a custom encoding. Verifying
    /// the next snapshot then needs no clone of the state. The verifier sets it from another thread.
    has_builtin_format: Arc<AtomicBool>,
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
        Typed { state, version: FIRST_VERSION, is_converted: false, has_builtin_format: Arc::default() }
    }

    /// Returns a reference to the wrapped state.
    #[must_use]
    pub fn state(&self) -> &T {
        &self.state
    }

    /// Encodes a command as a typed client sends it, for use with or without [`WithMap`](crate::kv::WithMap).
    ///
    /// # Panics
    ///
    /// Panics if bincode cannot encode the command.
    #[must_use]
    pub fn command(command: &T::Command) -> Bytes {
        encoding::encode_command::<T>(command)
            .expect("bincode can encode the command, which needs no `serde(flatten)`")
    }

    /// Encodes a query, for use with or without [`WithMap`](crate::kv::WithMap).
    ///
    /// If the query [waits](Replicated::waits), a node delays its answer for up to 5 s.
    ///
    /// # Panics
    ///
    /// Panics if bincode cannot encode the query.
    #[must_use]
    pub fn query_of(query: &T::Query) -> Bytes {
        let no_mode = None;
        encoding::encode_query::<T>(query, no_mode)
            .expect("bincode can encode the query, which needs no `serde(flatten)`")
    }

    fn load(version: u16, snapshot: &[u8]) -> Result<Typed<T>, RestoreError> {
        let is_converted = T::snapshot_format(version) == SnapshotFormat::Cbor && !is_cbor(snapshot);
        Ok(Typed { version, is_converted, ..Typed::new(T::load(version, snapshot)?) })
    }

    /// Replaces the state by one that was loaded from a snapshot. `loaded` has the previous state afterwards.
    fn swap_in(&mut self, loaded: &mut Typed<T>) {
        // The `restored` hook lets the new state take over from the previous one what a snapshot does not contain.
        loaded.state.restored(&mut self.state);
        core::mem::swap(self, loaded);
    }

    /// Applies the bytes after [`TYPED_PREFIX`]: the version that the command needs, and then the command.
    fn apply_typed(&mut self, context: &Context, bytes: &[u8]) -> Result<Bytes, ApplyError> {
        let Ok((needed_version, version_length)) = codec::decode_prefix::<u16>(bytes) else {
            return Ok(CommandResult::<()>::Malformed.encode());
        };
        // Check the version first, because an older binary may be unable to decode the command.
        if needed_version > context.version {
            return Ok(CommandResult::<()>::TooEarly(context.version).encode());
        }
        let payload = &bytes[version_length..];
        match encoding::decode_exactly(payload, T::max_depth(context.version)) {
            Err(error)
                if context.feature_level < features::COMMAND_DEPTH_LIMIT && depth::is_too_deep(&error) =>
            {
                // A node of an earlier release may have applied this command, so this node must apply it, too.
                let stack_bytes = payload
                    .len()
                    .saturating_mul(LEGACY_STACK_BYTES_PER_COMMAND_BYTE)
                    .clamp(LEGACY_STACK_BYTES_MIN, LEGACY_STACK_BYTES_MAX);
                stacker::grow(stack_bytes, || {
                    self.apply_decoded(context, encoding::decode_exactly(payload, LEGACY_DEPTH_MAX).ok())
                })
            }
            decoded => self.apply_decoded(context, decoded.ok()),
        }
    }

    /// Applies a command, which is `None` if it could not be decoded.
    fn apply_decoded(&mut self, context: &Context, command: Option<T::Command>) -> Result<Bytes, ApplyError> {
        let Some(command) = command else { return Ok(CommandResult::<()>::Malformed.encode()) };
        let answer = self.state.try_apply(context, command)?;
        Ok(CommandResult::Answer(answer).encode())
    }

    fn decode_query(version: u16, query: &[u8]) -> Option<DecodedQuery<T::Query>> {
        encoding::decode_query(query, T::max_depth(version))
    }

    fn decode_command(version: u16, command: &[u8]) -> Option<T::Command> {
        let payload = encoding::split_command(command)?.payload;
        encoding::decode_exactly(payload, T::max_depth(version)).ok()
    }

    fn authorize_command(permissions: &Permissions<'_>, command: &[u8]) -> Result<(), Denial> {
        let command = Self::decode_command(permissions.version, command).ok_or_else(undecodable_denial)?;
        T::authorize_command(permissions, &command)
    }

    fn authorize_query(permissions: &Permissions<'_>, query: &[u8]) -> Result<(), Denial> {
        let decoded = Self::decode_query(permissions.version, query).ok_or_else(undecodable_denial)?;
        T::authorize_query(permissions, &decoded.query)
    }
}

/// Returns the denial of a request that cannot be decoded. It must not pass unchecked, because a later version might decode it
/// by the time that it is applied.
fn undecodable_denial() -> Denial {
    Denial::new(
        "this node cannot decode the request, so it cannot check its permissions; it is for another state machine, or for a later version of this one",
    )
}

impl<T: Replicated> StateMachine for Typed<T> {
    fn rules(&self) -> Rules {
        T::rules()
    }

    fn raised(&mut self, context: &Context) {
        self.version = context.version;
        // A new version has become active, and may have another snapshot format. The flag is replaced instead of cleared, so
        // that a verifier that is still running cannot set it.
        self.has_builtin_format = Arc::new(AtomicBool::new(false));
        self.state.raised(context);
    }

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
        self.apply_in(&Context::from_index(index), command)
    }

    /// # Panics
    ///
    /// Panics if [`Replicated::try_apply`] fails.
    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        self.try_apply(context, command).unwrap_or_else(|error| panic!("{error}"))
    }

    fn try_apply(&mut self, context: &Context, command: &[u8]) -> Result<Bytes, ApplyError> {
        // The routing prefix is still there unless a `WithMap` around this adapter has removed it.
        let command = strip_own_command(command).unwrap_or(command);
        match command.strip_prefix(&[TYPED_PREFIX]) {
            Some(after_prefix) => self.apply_typed(context, after_prefix),
            None => Ok(self.state.apply_untyped(context, command)),
        }
    }

    fn grows(&self, command: &[u8]) -> bool {
        match Self::decode_command(self.version, command) {
            Some(command) => self.state.grows(&command),
            // Fall back to the default of `StateMachine::grows`.
            None => command.len() > SHORT_COMMAND_BYTES,
        }
    }

    fn authorizer(&self) -> Authorizer {
        Authorizer::new(Self::authorize_command, Self::authorize_query)
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.state.next_deadline()
    }

    fn deadline_reached(&mut self, context: &Context) {
        self.state.deadline_reached(context);
    }

    fn runs_inline(&self) -> bool {
        T::runs_inline()
    }

    fn session_ended(&mut self, context: &Context, session: LogIndex) {
        self.state.session_ended(context, session);
    }

    /// Returns the encoding of `Some(reply)`, or no bytes if the query cannot be decoded.
    fn query(&self, query: &[u8]) -> Bytes {
        self.query_in(&QueryContext { version: self.version, ..QueryContext::default() }, query)
    }

    fn query_in(&self, context: &QueryContext, query: &[u8]) -> Bytes {
        // An empty reply tells the client that the query cannot be decoded.
        let Some(DecodedQuery { query, mode }) = Self::decode_query(self.version, query) else {
            return Bytes::new();
        };
        let result = match mode {
            None => QueryResult::Plain(self.state.query_in(context, query)),
            Some(QueryMode::Watch) if self.state.waits(&query) => QueryResult::Waits,
            Some(QueryMode::Now | QueryMode::Watch) => {
                QueryResult::Reply(self.state.query_in(context, query))
            }
        };
        result.encode()
    }

    fn freeze_query(&self, context: &QueryContext, query: &[u8]) -> Option<Frozen> {
        let decoded = Self::decode_query(self.version, query)?;
        if !T::is_long_query(&decoded.query) {
            return None;
        }
        let adapter_copy = self.clone();
        let context = *context;
        let query = query.to_vec();
        Some(Frozen::new(move || adapter_copy.query_in(&context, &query)))
    }

    fn waits_for(&self, query: &[u8]) -> Option<Bytes> {
        let DecodedQuery { query, mode } = Self::decode_query(self.version, query)?;
        // A query without a mode may wait, too.
        let may_wait = mode != Some(QueryMode::Now);
        if may_wait && self.state.waits(&query) { Some(T::watched_prefix(&query)) } else { None }
    }

    fn changed_keys(&self, after: LogIndex) -> Option<Vec<Bytes>> {
        self.state.keys_changed_after(after)
    }

    fn snapshot(&self) -> Bytes {
        self.state.save(self.version).into()
    }

    fn is_larger_than(&self, bytes_max: usize) -> Option<bool> {
        codec::is_longer_than(&self.state, bytes_max)
    }

    fn verifier(&self) -> Option<Decoder> {
        let is_converted = self.is_converted;
        let has_builtin_format = Arc::clone(&self.has_builtin_format);
        // Only the check of a custom encoding compares the decoded state with the original.
        let original_state =
            if has_builtin_format.load(Ordering::Relaxed) { None } else { Some(self.state.clone()) };
        Some(Decoder::new(move |version, snapshot| {
            let check_result = round_trip::check(version, snapshot, original_state);
            // A failed check clears the flag, too.
            let is_builtin = check_result.as_ref().is_ok_and(|report| report.encoding != Encoding::Custom);
            has_builtin_format.store(is_builtin, Ordering::Relaxed);
            let report = check_result?;
            Ok(VerifierReport { is_converted, ..report })
        }))
    }

    fn freeze(&self) -> Frozen {
        let state = self.state.clone();
        let version = self.version;
        Frozen::new(move || state.save(version).into())
    }

    fn decoder(&self) -> Option<Decoder> {
        Some(Decoder::new(Self::load))
    }

    fn exchange(&mut self, decoded: &mut Decoded) -> bool {
        // Swaps in the state that `decoder` has loaded from a snapshot. A value of another type is declined.
        let Some(loaded) = decoded.value::<Typed<T>>() else { return false };
        self.swap_in(loaded);
        true
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.restore_as(FIRST_VERSION, snapshot)
    }

    fn restore_as(&mut self, version: u16, snapshot: &[u8]) -> Result<(), RestoreError> {
        match Self::load(version, snapshot) {
            Ok(mut loaded) => self.swap_in(&mut loaded),
            // A cluster may have switched to CBOR because bincode cannot decode its state. Its initial snapshot is still in
            // bincode, and equals the initial state that this node already has.
            Err(_) if codec::is_encoding_of(&self.state, snapshot) => {
                self.version = version;
                self.is_converted = T::snapshot_format(version) == SnapshotFormat::Cbor;
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
