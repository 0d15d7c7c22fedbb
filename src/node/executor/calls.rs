//! The calls that a node makes to its state machine, on whichever thread has it. None of them panics.

use core::time::Duration;

use bytes::Bytes;

use crate::application::state_machine::{
    CallError, Context, Decoder, Frozen, QueryContext, RestoreError, StateMachine, catch_panic,
};
use crate::base::effort;
use crate::base::id::LogIndex;
use crate::base::primitives::to_u64;
use crate::cluster_state::ledger::Effect;
use crate::node::divergence::state_hash;
use crate::node::snapshots::read_back::{self, VerifiableCopy};

/// Bytes of state that are encoded in one unit of simulated effort.
const ENCODED_BYTES_PER_UNIT: usize = 1024;

/// Applies a command, a timer or another effect of a log entry, and returns the answer. After an error, the state is undefined.
pub(in crate::node) fn apply_effect(
    machine: &mut dyn StateMachine,
    context: &Context,
    effect: Effect<'_>,
) -> Result<Bytes, CallError> {
    let perform = || match machine.replay() {
        // A state machine that replays a flight recording returns the recorded answer to this change.
        Some(replay) => Ok(replay.change()),
        None => effect.perform(context, machine),
    };
    let result = catch_panic(perform)?;
    let answer = result.map_err(|error| CallError::new(error.into_message()))?;
    // For a state on disk, a command returns a database error itself. Other effects cannot, so the database is asked.
    if !matches!(effect, Effect::Command(_))
        && let Some(stored_state) = machine.stored()
    {
        stored_state.handle().check_failure()?;
    }
    Ok(answer)
}

/// What has changed in a state machine while it applied some entries.
pub(in crate::node) struct ChangeSummary {
    /// The cluster time at which its next timer is due, if it has one. The error is the message of a panic.
    pub(in crate::node) next_deadline: Result<Option<Duration>, CallError>,
    /// `None` if the keys were not requested, or are unknown.
    pub(in crate::node) changed_keys: Option<Vec<Bytes>>,
}

/// Asks for the next deadline and, if `watched_after` is given, for the keys that have changed after that index.
pub(in crate::node) fn change_summary(
    machine: &dyn StateMachine,
    watched_after: Option<LogIndex>,
) -> ChangeSummary {
    let changed_keys = match watched_after {
        // After a panic, the keys are unknown.
        Some(watched_after) => catch_panic(|| machine.changed_keys(watched_after)).unwrap_or(None),
        None => None,
    };
    ChangeSummary { next_deadline: catch_panic(|| machine.next_deadline()), changed_keys }
}

/// What a node can do with a query besides answering it at once.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::node) struct QueryCapabilities {
    /// Whether the node can hold the query until a key changes (a long poll).
    pub(in crate::node) may_wait: bool,
    /// Whether the node can run the query in a background job.
    pub(in crate::node) may_defer: bool,
}

/// The result of a query.
pub(in crate::node) enum QueryOutcome {
    Answer(Bytes),
    /// The query waits until a key with this prefix changes.
    WaitsForKey(Bytes),
    /// A background job computes the answer from this frozen copy of the state.
    Deferred(Frozen),
    Panicked(CallError),
}

pub(in crate::node) fn query(
    machine: &dyn StateMachine,
    context: &QueryContext,
    query: &[u8],
    capabilities: QueryCapabilities,
) -> QueryOutcome {
    let run_query = || {
        let has_waited_before = context.seen.is_some();
        if capabilities.may_wait
            && !has_waited_before
            && let Some(prefix) = machine.waits_for(query)
        {
            return QueryOutcome::WaitsForKey(prefix);
        }
        if capabilities.may_defer
            && let Some(frozen) = machine.freeze_query(context, query)
        {
            return QueryOutcome::Deferred(frozen);
        }
        QueryOutcome::Answer(machine.query_in(context, query))
    };
    catch_panic(run_query).unwrap_or_else(QueryOutcome::Panicked)
}

/// Asks whether a command makes the state larger. If the state machine panics, the answer is `true`.
pub(in crate::node) fn would_grow_state(machine: &dyn StateMachine, command: &[u8]) -> bool {
    catch_panic(|| machine.grows(command)).unwrap_or(true)
}

/// The conditions under which a state is encoded and hashed for the [divergence check](crate::node::divergence::comparison).
#[derive(Clone, Copy, Debug)]
pub(in crate::node) struct HashOptions {
    /// Active version of the state machine.
    pub(in crate::node) version: u16,
    pub(in crate::node) feature_level: u16,
    /// Size up to which the state is hashed, in bytes.
    pub(in crate::node) bytes_max: usize,
    /// Whether to encode the state if the state machine says that it is at most `bytes_max`.
    pub(in crate::node) encode_if_small: bool,
    /// Whether to encode the state if the state machine does not know its size.
    pub(in crate::node) encode_if_size_unknown: bool,
}

/// The result of [`hash_state`].
pub(in crate::node) struct HashOutcome {
    /// Length of the state, if it was encoded.
    pub(in crate::node) encoded_bytes: Option<usize>,
    /// `Ok(None)` if the state was skipped, or has no comparable hash. `Err` if it could not be encoded and decoded again.
    pub(in crate::node) hash: Result<Option<u64>, RestoreError>,
}

pub(in crate::node) fn hash_state(machine: &dyn StateMachine, hash_options: HashOptions) -> HashOutcome {
    let HashOptions { version, feature_level, bytes_max, encode_if_small, encode_if_size_unknown } =
        hash_options;
    // After a panic, the size is unknown.
    let is_too_large = catch_panic(|| machine.is_larger_than(bytes_max)).unwrap_or(None);
    let should_encode = match is_too_large {
        Some(true) => false,
        Some(false) => encode_if_small,
        None => encode_if_size_unknown,
    };
    if !should_encode {
        return HashOutcome { encoded_bytes: None, hash: Ok(None) };
    }
    let state = match read_back::catch_encoding_panic(|| machine.snapshot()) {
        Ok(state) => state,
        Err(error) => return HashOutcome { encoded_bytes: None, hash: Err(error) },
    };
    effort::spend(to_u64(state.len() / ENCODED_BYTES_PER_UNIT));
    if state.len() > bytes_max {
        return HashOutcome { encoded_bytes: Some(state.len()), hash: Ok(None) };
    }
    // A binary that fixes an unreadable format encodes this state differently, so only a readable state is hashed.
    let verification = read_back::verify(verifier(machine), version, &state);
    // The hash covers only the encoded state, and no rows of a database.
    let rows_hash = 0;
    let hash = verification.map(|report| state_hash::compute(&state, rows_hash, report, feature_level));
    HashOutcome { encoded_bytes: Some(state.len()), hash }
}

/// The result of [`freeze`]. The error is the message of a panic.
pub(in crate::node) type FreezeResult = Result<VerifiableCopy, RestoreError>;

/// Takes an immutable copy of the state, which a background job can encode and verify.
pub(in crate::node) fn freeze(machine: &dyn StateMachine) -> FreezeResult {
    // `freeze` may encode the state at once, so its panic is reported as one of the encoding.
    let state = read_back::catch_encoding_panic(|| machine.freeze())?;
    Ok(VerifiableCopy { state, verifier: verifier(machine) })
}

/// Returns the function that checks an encoded state. After a panic, there is none.
fn verifier(machine: &dyn StateMachine) -> Option<Decoder> {
    catch_panic(|| machine.verifier()).unwrap_or(None)
}

/// The reason why a state was not restored.
pub(in crate::node) enum RestoreFailure {
    /// The state is unchanged.
    Error(RestoreError),
    /// The state machine panicked, or its database failed, so the state is undefined.
    Fatal(CallError),
}

/// Replaces the state by an encoded one.
///
/// `is_initial` says that `state` is from the first snapshot of a cluster, which no node has tried to decode. An error is then
/// ignored if the state machine already has exactly that state.
pub(in crate::node) fn restore(
    machine: &mut dyn StateMachine,
    version: u16,
    state: &[u8],
    is_initial: bool,
) -> Result<(), RestoreFailure> {
    let restore_result = catch_panic(|| machine.restore_as(version, state)).map_err(RestoreFailure::Fatal)?;
    if let Some(stored_state) = machine.stored() {
        stored_state.handle().check_failure().map_err(RestoreFailure::Fatal)?;
    }
    let equals_current_state = || {
        read_back::catch_encoding_panic(|| machine.snapshot())
            .is_ok_and(|current_state| current_state == state)
    };
    match restore_result {
        Ok(()) => Ok(()),
        Err(_) if is_initial && equals_current_state() => Ok(()),
        Err(error) => Err(RestoreFailure::Error(error)),
    }
}
