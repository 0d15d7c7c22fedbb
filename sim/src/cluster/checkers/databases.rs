//! (Ours, not from a paper) After a crash, a database has exactly the rows that its journal claims.
//!
//! A *call* is one `Change` that a node makes to its state machine, with its `Context`. A log entry may cause several. The
//! *journal* of a database says which calls it contains. The checker applies the same calls to a reference database on a disk
//! without faults, and compares the rows. etcd 3.5 had a data inconsistency of this kind.
//!
//! The database must also still have the state from which the log continues, so that the node need not fetch that state.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::{Context, StateGap, StateMachine};

use super::{Rule, Verdict, violated};
use crate::cluster::app::Application;
use crate::cluster::app::recorded::Change;
use crate::cluster::storage::block_device::Device;

/// What a database holds.
#[derive(Debug, PartialEq)]
pub struct DatabaseContents {
    /// Number of calls that have reached the database.
    call_count: u64,
    /// Log index of the last call.
    pub(super) last_call_index: LogIndex,
    rows: BTreeMap<Bytes, Bytes>,
}

impl DatabaseContents {
    /// Reads the database of a state machine. Returns `None` if there is no database, or if it is incomplete or has failed.
    pub fn of(machine: &impl StateMachine) -> Option<DatabaseContents> {
        let (call_count, index, rows) = machine.stored()?.contents()?;
        Some(DatabaseContents { call_count, last_call_index: index, rows })
    }
}

/// Remembers the calls that the nodes make to their state machines for each log entry.
#[derive(Default)]
pub struct Databases {
    /// For each entry, the longest sequence of calls that any node has made.
    calls_by_index: SortedMap<LogIndex, Vec<(Context, Change)>>,
    /// Nodes whose databases must have their state: each has made a call since the last [`Self::allow_missing_state`] for it.
    nodes_with_state: BTreeSet<u64>,
    /// The recorded calls for entries before this index are final. It is 0 until a forced recovery adopts the rows of its one
    /// remaining node (the *survivor*) as the state, and then the index at which the log continues.
    adoption_index: LogIndex,
}

/// The result of replaying calls on a reference database.
struct Replay {
    contents: DatabaseContents,
    /// Number of calls that were replayed for the last log entry.
    last_entry_call_count: usize,
}

impl Databases {
    /// Records calls that a node has made.
    pub(crate) fn record_calls(&mut self, node: u64, calls: &[(Context, Change)]) {
        if !calls.is_empty() {
            self.nodes_with_state.insert(node);
        }
        for entry_calls in
            calls.chunk_by(|(context, _), (next_context, _)| context.index == next_context.index)
        {
            let (context, _) = &entry_calls[0];
            if context.index < self.adoption_index {
                continue;
            }
            let recorded_calls = self.calls_by_index.entry(context.index).or_default();
            if recorded_calls.len() < entry_calls.len() {
                *recorded_calls = entry_calls.to_vec();
            }
        }
    }

    /// Records that a node may lack its state, because it has restored a snapshot or its database was wiped, replaced or has failed.
    pub fn allow_missing_state(&mut self, node: u64) {
        self.nodes_with_state.remove(&node);
    }

    /// Checks the report of a node that its database lacks the state from which its log continues.
    pub fn check_missing_state(&self, node: u64, gap: StateGap) -> Verdict {
        if !self.nodes_with_state.contains(&node) {
            return Ok(());
        }
        violated(
            Rule::Database,
            format!("node {node} had its state before a crash, but now {gap}; was a synced commit lost?"),
        )
    }

    /// Forgets the calls after an index, because the cluster continues with a node that may lack them.
    pub fn forget_calls_after(&mut self, index: LogIndex) {
        self.calls_by_index.retain(|call_index, _| *call_index <= index || *call_index < self.adoption_index);
    }

    /// Keeps only the calls that the survivor's database contains, because a forced recovery adopts its rows as the state.
    pub fn adopt_survivor_rows(
        &mut self,
        app: &impl Application,
        survivor_contents: &DatabaseContents,
        log_continues_at: LogIndex,
    ) {
        // If the reference database fails, no call of the last entry is kept.
        let last_entry_call_count =
            self.replay(app, survivor_contents).map_or(0, |replay| replay.last_entry_call_count);
        self.calls_by_index.retain(|index, _| *index <= survivor_contents.last_call_index);
        self.calls_by_index
            .entry(survivor_contents.last_call_index)
            .or_default()
            .truncate(last_entry_call_count);
        self.adoption_index = log_continues_at;
    }

    /// Replays the calls that `contents` claims to include on a reference database. Returns `None` if that database fails.
    fn replay(&self, app: &impl Application, contents: &DatabaseContents) -> Option<Replay> {
        // `releases` returns a count, and releases are numbered from 1.
        let latest_release = app.releases();
        let faultless_disk = Device::default();
        let mut reference = app.machine_on(latest_release, faultless_disk).ok()?;
        // Version of the state machine at the previous call. The first version is 1.
        let mut version = 1;
        let mut last_entry_call_count = 0;
        for (context, change) in
            self.calls_by_index.range(..=contents.last_call_index).flat_map(|(_, calls)| calls)
        {
            // A survivor upgrades its adopted rows to the version of its log, with a call that was not recorded.
            let has_unrecorded_upgrade = version < context.version && context.index == self.adoption_index;
            version = context.version;
            let changes: &[&Change] =
                if has_unrecorded_upgrade { &[&Change::VersionRaised, change] } else { &[change] };
            for change in changes {
                // The database may have only the first calls of its last entry.
                let is_last_entry = context.index == contents.last_call_index;
                if is_last_entry {
                    let replayed_call_count = DatabaseContents::of(&reference)?.call_count;
                    if replayed_call_count >= contents.call_count {
                        continue;
                    }
                    last_entry_call_count += 1;
                }
                change.replay(context, &mut reference);
            }
        }
        Some(Replay { contents: DatabaseContents::of(&reference)?, last_entry_call_count })
    }

    /// Checks what a node has found in its database when it started. The check is skipped if the reference database fails.
    pub fn check_contents(&self, app: &impl Application, node: u64, found: &DatabaseContents) -> Verdict {
        let Some(Replay { contents: expected, .. }) = self.replay(app, found) else { return Ok(()) };
        if expected == *found {
            return Ok(());
        }
        let claim = format!(
            "after a crash, the journal of node {node} says that its database is at index {}, after {} calls",
            found.last_call_index, found.call_count
        );
        let mut keys = expected.rows.keys().chain(found.rows.keys());
        let Some(key) = keys.find(|key| expected.rows.get(*key) != found.rows.get(*key)) else {
            return violated(
                Rule::Database,
                format!("{claim}, but the log has {} calls up to there", expected.call_count),
            );
        };
        let describe_value = |contents: &DatabaseContents| {
            contents.rows.get(key).map_or("missing".to_owned(), |value| format!("{value:?}"))
        };
        let found_value = describe_value(found);
        let expected_value = describe_value(&expected);
        violated(
            Rule::Database,
            format!(
                "{claim}; but row {key:?} is {found_value}, and at that index it should be {expected_value}. `Database::commit` must \
                 write the rows and the journal in one atomic transaction"
            ),
        )
    }
}
