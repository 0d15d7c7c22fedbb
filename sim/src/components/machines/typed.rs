//! A typed state machine, and a model of its answers to valid and invalid requests.
//!
//! The state machine runs beside the key-value store. `own_command` and `own_query` add the prefix that routes a request to it.

use core::time::Duration;

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{own_command, own_query};
use rivven_cluster::primitives::to_u64;
use rivven_cluster::rng::Stream;
use rivven_cluster::state_machine::{Context, DatabaseApi, Rules, SnapshotFormat};
use rivven_cluster::wire::codec;
use rivven_cluster::{Replicated, StateMachine};
use serde::{Deserialize, Serialize};

use crate::kit::runtime::choice::{below, pick};

pub(super) const NAME: &str = "counter";
pub(super) const VERSION_MAX: u16 = 3;
/// First byte of a typed command. The minimum version and the encoded [`Number`] follow.
const TYPED_COMMAND_TAG: u8 = 0xfd;
/// Bytes before the minimum version: the one with which `own_command` routes a command to the counter, and the tag.
const COMMAND_PREFIX_BYTES: usize = 2;
// The encoded variants of `Number`.
const ZERO_TAG: u8 = 0;
const NEXT_TAG: u8 = 1;
/// Maximum nesting depth of a command.
const DEPTH_MAX: usize = 16;
/// Feature level from which the depth of a command is limited.
const DEPTH_LIMIT_FEATURE_LEVEL: u16 = 5;
/// The last byte of a typed query is its *mode*. This mode makes the query wait until its reply changes.
const WATCH_MODE: u8 = 1;

/// A state machine that sums the numbers in its commands.
#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct Counter {
    pub(super) total: u64,
    /// Cluster time at which the timer fires. Each command sets it.
    pub(super) deadline: Option<Duration>,
    /// Index of the last command.
    #[serde(rename = "changed")]
    pub(super) changed_index: LogIndex,
    /// Whether the counter reports changes of its only key, [`NAME`]. Otherwise, a node re-evaluates each watch.
    pub(super) reports_keys: bool,
}

/// A number in unary, so that its value is its nesting depth.
#[derive(Deserialize, Serialize)]
pub(super) enum Number {
    Zero,
    Next(Box<Number>),
}

impl Number {
    fn value(&self) -> u64 {
        match self {
            Number::Zero => 0,
            Number::Next(rest) => rest.value() + 1,
        }
    }
}

impl Replicated for Counter {
    type Command = Number;
    type Answer = u64;
    /// The total that the client has seen. A watch waits until the total differs.
    type Query = u64;
    type Reply = u64;

    fn rules() -> Rules {
        Rules::new(NAME, 1..=VERSION_MAX)
    }

    fn apply(&mut self, context: &Context, command: Number) -> u64 {
        self.total += command.value();
        self.changed_index = context.index;
        self.deadline = Some(context.time + Duration::from_secs(1));
        self.total
    }

    fn query(&self, _seen_total: u64) -> u64 {
        self.total
    }

    fn waits(&self, seen_total: &u64) -> bool {
        *seen_total == self.total
    }

    fn watched_prefix(_seen_total: &u64) -> Bytes {
        NAME.into()
    }

    /// Returns the counter's only key, or `None` for "unknown". A change to an odd total counts as compacted.
    fn keys_changed_after(&self, index: LogIndex) -> Option<Vec<Bytes>> {
        let is_compacted = index < self.changed_index && !self.total.is_multiple_of(2);
        if self.reports_keys && !is_compacted { Some(vec![NAME.into()]) } else { None }
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.deadline
    }

    fn deadline_reached(&mut self, _: &Context) {
        self.deadline = None;
    }

    fn max_depth(_version: u16) -> usize {
        DEPTH_MAX
    }

    fn snapshot_format(version: u16) -> SnapshotFormat {
        if version == VERSION_MAX { SnapshotFormat::Cbor } else { SnapshotFormat::Bincode }
    }
}

/// The model of [`Counter`].
///
/// It also implements the typed interface of a *database*, a state machine on disk, which must encode the same answers as one
/// in memory. That interface provides `serve_command` and `serve_query`, which decode a request and encode its result.
#[derive(Default)]
pub(super) struct CounterModel {
    total: u64,
}

impl DatabaseApi for CounterModel {
    type Command = Number;
    type Answer = u64;
    type Query = u64;
    type Reply = u64;

    fn api_rules() -> Rules {
        Counter::rules()
    }

    fn keeps_waiting(seen_total: &u64, total: &u64) -> bool {
        seen_total == total
    }
}

/// Mirrors the library's encoding of the result of a typed command.
#[derive(Debug, Deserialize, PartialEq)]
enum CommandResult {
    Answer(u64),
    /// The command needs a later version. The field is the active version.
    TooEarly(u16),
    Malformed,
}

/// Draws a command. It may need a later version, be nested too deeply, be truncated or have a trailing byte.
pub(super) fn random_command(rng: &mut Stream) -> Bytes {
    let version_min = *pick(rng, &[1, 1, 2, 3]);
    let depth = *pick(rng, &[1, 2, 3, DEPTH_MAX + 1]);
    let mut bytes = vec![TYPED_COMMAND_TAG, version_min];
    bytes.extend(vec![NEXT_TAG; depth]);
    bytes.push(ZERO_TAG);
    match rng.below(8) {
        // A truncation, which keeps at least the tag.
        0 => bytes.truncate(1 + below(rng, bytes.len())),
        // A trailing byte.
        1 => bytes.push(0),
        // The command stays well-formed.
        _ => {}
    }
    own_command(&bytes)
}

impl CounterModel {
    /// Applies a command to the model, and compares the result with the counter's answer.
    pub(super) fn check_command(&mut self, context: &Context, command: &[u8], answer: &[u8]) {
        // Each level of a `Number` takes one byte, and the drawn depths are either far below the limit or above it.
        let is_too_deep = command.len() > DEPTH_MAX && context.feature_level >= DEPTH_LIMIT_FEATURE_LEVEL;
        // A database does not know the counter's depth limit.
        if !is_too_deep {
            let database_result =
                CounterModel::serve_command(context, command, |number| Ok(self.total + number.value()));
            assert_eq!(
                database_result.ok().as_deref(),
                Some(answer),
                "a database answers {command:?} differently"
            );
        }
        let expected = match &command[COMMAND_PREFIX_BYTES..] {
            [version_min, ..] if u16::from(*version_min) > context.version => {
                CommandResult::TooEarly(context.version)
            }
            // A well-formed number ends at its first `ZERO_TAG`.
            [_version_min, next_tags @ .., ZERO_TAG] if !next_tags.contains(&ZERO_TAG) && !is_too_deep => {
                self.total += to_u64(next_tags.len());
                CommandResult::Answer(self.total)
            }
            _ => CommandResult::Malformed,
        };
        assert_eq!(codec::decode(answer), Ok(expected), "wrong answer to {command:?}");
    }

    /// Draws a query, and checks that the counter replies as a database would.
    pub(super) fn check_query(&self, rng: &mut Stream, machine: &dyn StateMachine) {
        // The client has seen the current total, or another one.
        let seen_total = self.total + rng.below(2);
        // Mode 0 asks for an immediate reply, 1 is `WATCH_MODE`, and 2 is invalid.
        let mode = rng.below(3);
        let mut query = codec::encode(&(seen_total, mode));
        let omits_mode = below(rng, 2) == 1;
        if omits_mode {
            query.truncate(query.len() - 1);
        }
        let database_result = CounterModel::serve_query(&query, |_| Ok(self.total));
        assert_eq!(database_result.ok(), Some(machine.query(&own_query(&query))), "wrong reply to {query:?}");
    }

    /// Returns a query that waits for the next change.
    pub(super) fn watch_query(&self) -> Bytes {
        own_query(&codec::encode(&(self.total, WATCH_MODE)))
    }
}
