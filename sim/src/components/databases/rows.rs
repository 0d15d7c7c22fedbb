//! Rows that prove their own history, and the state machine that keeps them in memory.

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

/// Key of the row with the summary.
const SUMMARY_KEY: u8 = 0;
/// All keys are below this one.
const KEY_END: u8 = 60;
/// A write to a key below this one sets the timer.
const TIMER_KEY_END: u8 = 4;

/// Draws a command. It becomes the value of the row that its first byte selects.
pub(super) fn random_command(rng: &mut Stream, bytes_max: u64) -> Bytes {
    let mut command = rng.draw().to_le_bytes().to_vec();
    command.resize(command.len() + to_usize(rng.below(bytes_max)), 1);
    command.into()
}

pub(super) fn rules(version_max: u16) -> Rules {
    Rules::new("rows", 1..=version_max).formerly(KeyValue::NAME)
}

#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Serialize)]
pub(super) struct Summary {
    /// Index of the last command or timer.
    pub(super) index: LogIndex,
    /// Hash chain over all commands and timers.
    pub(super) chain: u64,
    /// The version to which the rows were last raised, or 0.
    pub(super) version: u16,
    /// Number of forced recoveries and restores.
    pub(super) recoveries: u64,
    /// Cluster time at which the timer fires, if it is set.
    pub(super) deadline: Option<Duration>,
    /// Checksum of the other rows.
    checksum: u64,
}

impl Summary {
    /// Returns the version of the rows. Those that were never raised have version 1.
    pub(super) fn effective_version(&self) -> u16 {
        self.version.max(1)
    }
}

#[derive(Clone, Default, Deserialize, PartialEq, Serialize)]
pub(super) struct Rows(pub(super) SortedMap<u8, Bytes>);

impl Rows {
    pub(super) fn summary(&self) -> Summary {
        self.0
            .get(&SUMMARY_KEY)
            .map(|row| codec::decode(row).expect("the summary is intact"))
            .unwrap_or_default()
    }

    /// Returns whether the rows match the checksum in their summary.
    pub(super) fn matches_checksum(&self) -> bool {
        let hashes = self.0.range(SUMMARY_KEY + 1..).map(|(key, value)| hash_row(*key, value));
        hashes.fold(0, |checksum, row_hash| checksum ^ row_hash) == self.summary().checksum
    }

    pub(super) fn update_summary(&mut self, change: impl FnOnce(&mut Summary)) {
        let mut summary = self.summary();
        change(&mut summary);
        self.0.insert(SUMMARY_KEY, codec::encode(&summary).into());
    }

    pub(super) fn apply_command(&mut self, context: &Context, command: &[u8]) {
        let key = (command[0] % KEY_END).max(SUMMARY_KEY + 1);
        let previous_value = self.0.insert(key, Bytes::copy_from_slice(command));
        self.update_summary(|summary| {
            summary.index = context.index;
            summary.chain = xxh3_64_with_seed(command, summary.chain);
            if let Some(previous_value) = previous_value {
                summary.checksum ^= hash_row(key, &previous_value);
            }
            summary.checksum ^= hash_row(key, command);
            if key < TIMER_KEY_END {
                summary.deadline = Some(context.time + Duration::from_millis(300));
            }
        });
    }

    pub(super) fn fire_timer(&mut self, context: &Context) {
        // The timer writes the first key that does not set it again.
        self.apply_command(context, &[TIMER_KEY_END]);
        self.update_summary(|summary| summary.deadline = None);
    }
}

fn hash_row(key: u8, value: &[u8]) -> u64 {
    xxh3_64_with_seed(value, key.into())
}

/// The application before its state moved to a database.
#[derive(Clone)]
pub(super) struct InMemoryMachine {
    pub(super) rows: Rows,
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
