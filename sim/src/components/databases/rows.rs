//! Rows that include their own checksum and a hash chain over their changes, and a state machine that keeps them in memory.

use core::time::Duration;

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::KeyValue;
use rivven_cluster::primitives::to_usize;
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::{Context, RestoreError, Rules, StateMachine};
use rivven_cluster::wire::codec;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Key of the row that holds the [`Summary`].
const SUMMARY_KEY: u8 = 0;
/// The lowest key that a command can write.
const FIRST_DATA_KEY: u8 = SUMMARY_KEY + 1;
/// All keys are below this one.
const KEY_END: u8 = 60;
/// A write to a key below this one sets the timer.
const TIMER_KEY_END: u8 = 4;
const TIMER_DELAY: Duration = Duration::from_millis(300);
/// The `version` of a [`Summary`] before the first upgrade.
const NEVER_UPGRADED: u16 = 0;
const FILLER_BYTE: u8 = 1;
/// The hash chain before the first change.
pub(super) const EMPTY_CHAIN: u64 = 0;
/// The version of the state machine before any upgrade.
pub(super) const FIRST_VERSION: u16 = 1;

/// Draws a command of eight random bytes and some filler. It becomes the value of the row that its first byte selects.
pub(super) fn random_command(rng: &mut Stream, filler_length_bound: u64) -> Bytes {
    let mut command = rng.draw().to_le_bytes().to_vec();
    let filler_length = to_usize(rng.below(filler_length_bound));
    command.extend(core::iter::repeat_n(FILLER_BYTE, filler_length));
    command.into()
}

/// Returns the name and the supported versions of the state machine. It can take over a cluster that has run the key-value store.
pub(super) fn rules(version_max: u16) -> Rules {
    Rules::new("rows", FIRST_VERSION..=version_max).formerly(KeyValue::NAME)
}

/// The content of the row that describes all other rows.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(super) struct Summary {
    /// Log index of the last change: a command, or an expiry of the timer.
    pub(super) index: LogIndex,
    /// Hash chain over all changes.
    pub(super) chain: u64,
    /// The version of the last upgrade, or [`NEVER_UPGRADED`].
    pub(super) version: u16,
    /// Number of forced recoveries and restores.
    pub(super) recoveries: u64,
    /// Cluster time at which the timer fires, if it is set.
    pub(super) deadline: Option<Duration>,
    /// XOR of the hashes of the other rows.
    checksum: u64,
}

impl Summary {
    /// Returns the version of the rows, even if they were never upgraded.
    pub(super) fn effective_version(&self) -> u16 {
        if self.version == NEVER_UPGRADED { FIRST_VERSION } else { self.version }
    }
}

#[derive(Clone, Default, Deserialize, PartialEq, Serialize)]
pub(super) struct Rows(SortedMap<u8, Bytes>);

impl Rows {
    /// Returns the values of all rows, including the summary.
    pub(super) fn by_key(&self) -> &SortedMap<u8, Bytes> {
        &self.0
    }

    pub(super) fn by_key_mut(&mut self) -> &mut SortedMap<u8, Bytes> {
        &mut self.0
    }

    pub(super) fn summary(&self) -> Summary {
        match self.by_key().get(&SUMMARY_KEY) {
            Some(value) => codec::decode(value).expect("the summary is intact"),
            None => Summary::default(),
        }
    }

    /// Returns whether the rows match the checksum in their summary.
    pub(super) fn matches_checksum(&self) -> bool {
        let mut checksum = 0;
        for (key, value) in self.by_key().range(FIRST_DATA_KEY..) {
            checksum ^= hash_row(*key, value);
        }
        checksum == self.summary().checksum
    }

    pub(super) fn update_summary(&mut self, change: impl FnOnce(&mut Summary)) {
        let mut summary = self.summary();
        change(&mut summary);
        self.by_key_mut().insert(SUMMARY_KEY, codec::encode(&summary).into());
    }

    /// Stores a command in the row that its first byte selects, which is never the summary's.
    pub(super) fn apply_command(&mut self, context: &Context, command: &[u8]) {
        let selected_key = command[0] % KEY_END;
        let key = if selected_key == SUMMARY_KEY { FIRST_DATA_KEY } else { selected_key };
        let previous_value = self.by_key_mut().insert(key, Bytes::copy_from_slice(command));
        self.update_summary(|summary| {
            summary.index = context.index;
            summary.chain = xxh3_64_with_seed(command, summary.chain);
            if let Some(previous_value) = previous_value {
                summary.checksum ^= hash_row(key, &previous_value);
            }
            summary.checksum ^= hash_row(key, command);
            if key < TIMER_KEY_END {
                summary.deadline = Some(context.time + TIMER_DELAY);
            }
        });
    }

    pub(super) fn fire_timer(&mut self, context: &Context) {
        // The expiry acts as a command of one byte, which selects the first key that does not set the timer again.
        self.apply_command(context, &[TIMER_KEY_END]);
        self.update_summary(|summary| summary.deadline = None);
    }
}

fn hash_row(key: u8, value: &[u8]) -> u64 {
    xxh3_64_with_seed(value, key.into())
}

/// A state machine that keeps its rows in memory, as an application does before it migrates to a database.
#[derive(Clone)]
pub(super) struct InMemoryMachine {
    pub(super) rows: Rows,
    /// Highest version that the state machine supports.
    pub(super) version_max: u16,
}

impl StateMachine for InMemoryMachine {
    fn rules(&self) -> Rules {
        rules(self.version_max)
    }

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
        let feature_level = 1;
        self.apply_in(&Context::new(index, feature_level), command)
    }

    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        self.rows.apply_command(context, command);
        Bytes::new()
    }

    /// Records an upgrade to the version in `context`.
    fn raised(&mut self, context: &Context) {
        self.rows.update_summary(|summary| summary.version = context.version);
    }

    fn next_deadline(&self) -> Option<Duration> {
        self.rows.summary().deadline
    }

    fn deadline_reached(&mut self, context: &Context) {
        self.rows.fire_timer(context);
    }

    fn query(&self, _query: &[u8]) -> Bytes {
        Bytes::new()
    }

    fn snapshot(&self) -> Bytes {
        codec::encode(&self.rows).into()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.rows = codec::decode(snapshot).map_err(|error| RestoreError(error.to_string()))?;
        Ok(())
    }
}
