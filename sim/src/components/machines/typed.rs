//! A typed state machine, and a model of its answers to valid and invalid requests.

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
/// Length of the prefix that `own_command` adds, and of the tag.
const COMMAND_PREFIX_BYTES: usize = 2;
// The encoded variants of `Number`.
const ZERO_TAG: u8 = 0;
const NEXT_TAG: u8 = 1;
const DEPTH_MAX: usize = 16;
/// Feature level from which the depth of a command is limited.
const DEPTH_LIMITED_LEVEL: u16 = 5;
/// Suffix of a query that waits until its reply changes.
const WATCH_MODE: u8 = 1;

#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct Counter {
    pub(super) total: u64,
    /// Cluster time at which the timer fires. Each command sets it.
    pub(super) deadline: Option<Duration>,
    /// Index of the last command.
    #[serde(rename = "changed")]
    pub(super) changed_index: LogIndex,
    /// Whether the counter tells the node which keys have changed.
    pub(super) reports_keys: bool,
}

/// A number in unary, so that its value is its depth.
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

    fn query(&self, _: u64) -> u64 {
        self.total
    }

    fn waits(&self, seen_total: &u64) -> bool {
        *seen_total == self.total
    }

    fn watched_prefix(_: &u64) -> Bytes {
        NAME.into()
    }

    /// Forgets the changes that lead to an odd total, as if they had been compacted.
    fn keys_changed_after(&self, index: LogIndex) -> Option<Vec<Bytes>> {
        let is_known = index >= self.changed_index || self.total.is_multiple_of(2);
        (self.reports_keys && is_known).then(|| vec![NAME.into()])
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.deadline
    }

    fn deadline_reached(&mut self, _: &Context) {
        self.deadline = None;
    }

    fn max_depth(_: u16) -> usize {
        DEPTH_MAX
    }

    fn snapshot_format(version: u16) -> SnapshotFormat {
        if version == VERSION_MAX { SnapshotFormat::Cbor } else { SnapshotFormat::Bincode }
    }
}

/// The expected total. It also serves the same requests as a database would.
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

#[derive(Debug, Deserialize, PartialEq)]
enum CommandResult {
    Answer(u64),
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
        0 => bytes.truncate(1 + below(rng, bytes.len())),
        1 => bytes.push(0),
        _ => {}
    }
    own_command(&bytes)
}

impl CounterModel {
    pub(super) fn check_command(&mut self, context: &Context, command: &[u8], answer: &[u8]) {
        // Each level of a `Number` takes one byte, and the drawn depths are either far below the limit or above it.
        let is_too_deep = command.len() > DEPTH_MAX && context.feature_level >= DEPTH_LIMITED_LEVEL;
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
            [_version_min, next_tags @ .., ZERO_TAG] if !next_tags.contains(&ZERO_TAG) && !is_too_deep => {
                self.total += to_u64(next_tags.len());
                CommandResult::Answer(self.total)
            }
            _ => CommandResult::Malformed,
        };
        assert_eq!(codec::decode(answer), Ok(expected), "wrong answer to {command:?}");
    }

    pub(super) fn check_query(&self, rng: &mut Stream, machine: &dyn StateMachine) {
        let seen_total = self.total + rng.below(2);
        // The suffix is `WATCH_MODE` or one of its neighbors, and half of the queries lose their last byte.
        let mode = rng.below(3);
        let mut query = codec::encode(&(seen_total, mode));
        let dropped_bytes = below(rng, 2);
        query.truncate(query.len() - dropped_bytes);
        let database_result = CounterModel::serve_query(&query, |_| Ok(self.total));
        assert_eq!(database_result.ok(), Some(machine.query(&own_query(&query))), "wrong reply to {query:?}");
    }

    /// Returns a query that waits for the next change.
    pub(super) fn watch_query(&self) -> Bytes {
        own_query(&codec::encode(&(self.total, WATCH_MODE)))
    }
}
