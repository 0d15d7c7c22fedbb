//! (Ours, after etcd's data inconsistency in 3.5) After a crash, a database has exactly the rows that its journal claims.
//!
//! It also still has the state that the log continues from, so that the node need not fetch it. The checker applies the
//! same calls to a new database on a disk without faults, and compares the rows.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::{Context, StateGap, StateMachine};

use super::{Rule, Verdict, broken};
use crate::cluster::app::Application;
use crate::cluster::app::recorded::Change;
use crate::cluster::storage::block_device::Device;

/// What a database holds.
#[derive(Debug, PartialEq)]
pub struct Contents {
    /// Number of calls that have reached the database.
    call_count: u64,
    /// Index of the last call.
    pub(super) index: LogIndex,
    rows: BTreeMap<Bytes, Bytes>,
}

impl Contents {
    /// Reads the database of a state machine. Returns `None` if it has none, or if that is incomplete or fails.
    pub fn of(machine: &impl StateMachine) -> Option<Contents> {
        let (call_count, index, rows) = machine.stored()?.contents()?;
        Some(Contents { call_count, index, rows })
    }
}

/// Remembers the calls that the nodes make to their state machines for each log entry.
#[derive(Default)]
pub struct Databases {
    /// For each entry, the longest sequence of calls that any node has made.
    calls_by_index: SortedMap<LogIndex, Vec<(Context, Change)>>,
    /// Nodes that have applied a command since they last restored a snapshot, and since their disks were changed.
    nodes_with_state: BTreeSet<u64>,
    /// Index before which no further call reaches a database, because the cluster has continued with a survivor's rows.
    adoption_index: LogIndex,
}

impl Databases {
    /// Records calls that a node has made.
    pub(crate) fn record_calls(&mut self, node: u64, calls: &[(Context, Change)]) {
        if !calls.is_empty() {
            self.nodes_with_state.insert(node);
        }
        for entry_calls in calls.chunk_by(|(one, _), (other, _)| one.index == other.index) {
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

    /// Records that a node may lack its state for a good reason.
    pub fn allow_missing_state(&mut self, node: u64) {
        self.nodes_with_state.remove(&node);
    }

    /// Checks a node that finds that it lacks its state.
    pub fn check_missing_state(&self, node: u64, gap: StateGap) -> Verdict {
        if !self.nodes_with_state.contains(&node) {
            return Ok(());
        }
        broken(
            Rule::Database,
            format!("node {node} had its state before a crash, but now {gap}; was a synced commit lost?"),
        )
    }

    /// Forgets the calls after an index, because the cluster continues with a node that may lack them.
    pub fn forget_after(&mut self, index: LogIndex) {
        self.calls_by_index.split_off(&index.next().max(self.adoption_index));
    }

    /// Keeps only the calls that a survivor's rows have. The log continues at `log_continues_at`.
    pub fn adopt(
        &mut self,
        app: &impl Application,
        survivor_contents: &Contents,
        log_continues_at: LogIndex,
    ) {
        let last_entry_call_count =
            self.replay(app, survivor_contents).map_or(0, |(_, last_entry_call_count)| last_entry_call_count);
        self.calls_by_index.split_off(&survivor_contents.index.next());
        self.calls_by_index.entry(survivor_contents.index).or_default().truncate(last_entry_call_count);
        self.adoption_index = log_continues_at;
    }

    /// Replays the calls that `contents` claims to include on a new database. Returns the contents of the new database, and the
    /// number of calls that it got for the last entry.
    fn replay(&self, app: &impl Application, contents: &Contents) -> Option<(Contents, usize)> {
        let mut reference = app.machine_on(app.releases(), Device::default()).ok()?;
        // The version of the state machine's rules, which starts at 1.
        let mut version = 1;
        let mut last_entry_call_count = 0;
        for (context, change) in self.calls_by_index.range(..=contents.index).flat_map(|(_, calls)| calls) {
            // A survivor raises its rows to the version of its log.
            let is_raised_by_survivor = version < context.version && context.index == self.adoption_index;
            version = context.version;
            let changes: &[&Change] =
                if is_raised_by_survivor { &[&Change::VersionRaised, change] } else { &[change] };
            for change in changes {
                // The database may have only the first calls of its last entry.
                let is_in_database = context.index < contents.index
                    || Contents::of(&reference)?.call_count < contents.call_count;
                if is_in_database {
                    change.replay(context, &mut reference);
                    if context.index == contents.index {
                        last_entry_call_count += 1;
                    }
                }
            }
        }
        Some((Contents::of(&reference)?, last_entry_call_count))
    }

    /// Checks what a node has found in its database when it started.
    pub fn check(&self, app: &impl Application, node: u64, found: &Contents) -> Verdict {
        let Some((expected, _)) = self.replay(app, found) else { return Ok(()) };
        if expected == *found {
            return Ok(());
        }
        let claim = format!(
            "after a crash, the journal of node {node} says that its database is at index {}, after {} calls",
            found.index, found.call_count
        );
        let mut keys = expected.rows.keys().chain(found.rows.keys());
        let Some(key) = keys.find(|key| expected.rows.get(*key) != found.rows.get(*key)) else {
            return broken(
                Rule::Database,
                format!("{claim}, but the log has {} calls up to there", expected.call_count),
            );
        };
        let describe_value = |contents: &Contents| {
            contents.rows.get(key).map_or("missing".to_owned(), |value| format!("{value:?}"))
        };
        let found_value = describe_value(found);
        let expected_value = describe_value(&expected);
        broken(
            Rule::Database,
            format!(
                "{claim}; but row {key:?} is {found_value}, and at that index it should be {expected_value}. `Database::commit` must \
                 write the rows and the journal in one atomic transaction"
            ),
        )
    }
}
