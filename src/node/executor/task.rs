//! A task of the [executor](super). It owns all of its inputs, so that it can run on another thread.

use std::collections::VecDeque;

use bytes::Bytes;

use super::ReadOnlyCall;
use super::calls::{
    self, ChangeSummary, HashOptions, HashOutcome, QueryCapabilities, QueryOutcome, RestoreFailure,
};
use crate::application::state_machine::stored::RowHasher;
use crate::application::state_machine::{CallError, QueryContext, StateMachine};
use crate::base::id::LogIndex;
use crate::cluster_state::ledger::{ClusterState, DryRun};
use crate::raft::Entry;

/// Number of effects (calls that change the state) after which a task applies no further entry. This bounds the step in
/// which the node processes the results of the task.
const EFFECTS_PER_TASK_MAX: usize = 2048;

/// Calls of the state machine, with their arguments.
#[expect(
    clippy::large_enum_variant,
    reason = "there is one task at a time, and the largest is the most frequent"
)]
pub(in crate::node) enum ExecutorTask {
    /// Applies committed entries.
    Apply {
        /// A copy of the sessions and other cluster state that decide which effects each entry has.
        dry_run: DryRun,
        entries: Vec<Entry>,
        /// The index after which the changed keys are reported, which is the one before `entries`. `None` if no query watches keys.
        watched_after: Option<LogIndex>,
    },
    /// Answers read-only calls, until the answers together reach `answer_bytes_max`.
    ReadOnly {
        read_only_calls: Vec<ReadOnlyCall>,
        context: QueryContext,
        capabilities: QueryCapabilities,
        answer_bytes_max: usize,
    },
    /// Hashes the state, for the divergence check of a small state.
    HashState(HashOptions),
    /// Takes an immutable copy of the state, with [`StateMachine::freeze`].
    Freeze,
    /// Like `Freeze`, and also prepares to hash the database rows, for the divergence check of a large state.
    Audit,
    /// Restores this snapshot.
    Restore(Bytes),
}

/// What the state machine has returned during a task, in the order of the calls of each kind.
#[derive(Default)]
pub(in crate::node) struct TaskResults {
    pub(super) effect_results: VecDeque<Result<Bytes, CallError>>,
    pub(super) change_summary: Option<ChangeSummary>,
    pub(super) query_outcomes: VecDeque<QueryOutcome>,
    /// For each [`ReadOnlyCall::Grows`], whether the command makes the state larger.
    pub(super) growth_predictions: VecDeque<bool>,
    pub(super) hash_outcome: Option<HashOutcome>,
    pub(super) frozen_copy: Option<calls::FreezeResult>,
    pub(super) row_hasher: Option<RowHasher>,
    pub(super) restore_result: Option<Result<ClusterState, RestoreFailure>>,
}

impl ExecutorTask {
    /// Runs the task. Before each entry or read-only call except the first, it stops if `should_continue` returns `false`.
    ///
    /// Returns the number of entries or read-only calls that are done, or 1 for any other task.
    pub(in crate::node) fn run(
        self,
        machine: &mut dyn StateMachine,
        results: &mut TaskResults,
        should_continue: &mut dyn FnMut() -> bool,
    ) -> usize {
        match self {
            ExecutorTask::Apply { dry_run, entries, watched_after } => {
                let entry_count =
                    apply_entries(machine, dry_run, &entries, &mut results.effect_results, should_continue);
                // No effect follows a failed one, so the last result stands for all.
                let has_changed_without_failure = results.effect_results.back().is_some_and(Result::is_ok);
                if has_changed_without_failure {
                    results.change_summary = Some(calls::change_summary(machine, watched_after));
                }
                entry_count
            }
            ExecutorTask::ReadOnly { read_only_calls, context, capabilities, answer_bytes_max } => {
                let mut answer_bytes = 0;
                process_while(&read_only_calls, should_continue, |call| {
                    answer_bytes += call_read_only(machine, call, context, capabilities, results);
                    answer_bytes < answer_bytes_max
                })
            }
            ExecutorTask::HashState(hash_options) => {
                results.hash_outcome = Some(calls::hash_state(machine, hash_options));
                1
            }
            ExecutorTask::Freeze => {
                results.frozen_copy = Some(calls::freeze(machine));
                1
            }
            ExecutorTask::Audit => {
                results.frozen_copy = Some(calls::freeze(machine));
                results.row_hasher = machine.stored().map(|stored| stored.handle().row_hasher());
                1
            }
            ExecutorTask::Restore(snapshot) => {
                let is_initial_snapshot = false;
                let restore_result = restore(machine, &snapshot, is_initial_snapshot);
                // Any key may have changed, so the keys are not requested.
                let watched_after = None;
                results.change_summary =
                    restore_result.is_ok().then(|| calls::change_summary(machine, watched_after));
                results.restore_result = Some(restore_result);
                1
            }
        }
    }
}

/// Passes items to `process_item` until it or `should_continue` returns `false`. Returns the number of items processed.
fn process_while<T>(
    items: &[T],
    should_continue: &mut dyn FnMut() -> bool,
    mut process_item: impl FnMut(&T) -> bool,
) -> usize {
    let mut processed_count = 0;
    for item in items {
        processed_count += 1;
        let wants_more = process_item(item);
        let is_last_item = processed_count == items.len();
        if !wants_more || is_last_item || !should_continue() {
            break;
        }
    }
    processed_count
}

/// Applies entries until an effect fails, or the node must handle an entry before the next. Returns the number applied.
fn apply_entries(
    machine: &mut dyn StateMachine,
    mut dry_run: DryRun,
    entries: &[Entry],
    effect_results: &mut VecDeque<Result<Bytes, CallError>>,
    should_continue: &mut dyn FnMut() -> bool,
) -> usize {
    process_while(entries, should_continue, |entry| {
        let may_apply_next = dry_run.apply(entry, |context, effect| {
            // After a failure the state is undefined, so the rest of the entry is skipped.
            if effect_results.back().is_some_and(Result::is_err) {
                return Bytes::new();
            }
            let result = calls::apply_effect(machine, context, effect);
            effect_results.push_back(result.clone());
            // The dry run needs an answer even after a failure, which ends the task.
            result.unwrap_or_default()
        });
        let has_failed = effect_results.back().is_some_and(Result::is_err);
        may_apply_next && effect_results.len() < EFFECTS_PER_TASK_MAX && !has_failed
    })
}

/// Makes a read-only call and stores its result. Returns the length of the answer in bytes, or 0 if it yields none.
fn call_read_only(
    machine: &dyn StateMachine,
    call: &ReadOnlyCall,
    context: QueryContext,
    capabilities: QueryCapabilities,
    results: &mut TaskResults,
) -> usize {
    match call {
        ReadOnlyCall::Query(query) => {
            // This adds the caller, and the index up to which a long poll has seen the changes.
            let query_context = query.specialize_context(context);
            let outcome = calls::query(machine, &query_context, &query.bytes, capabilities);
            let length = if let QueryOutcome::Answer(answer) = &outcome { answer.len() } else { 0 };
            results.query_outcomes.push_back(outcome);
            length
        }
        ReadOnlyCall::Grows(submitted) => {
            let grows =
                submitted.proposal.command().is_some_and(|command| calls::would_grow_state(machine, command));
            results.growth_predictions.push_back(grows);
            0
        }
    }
}

/// Restores the state machine from a snapshot, and returns the cluster state in it.
///
/// `is_initial_snapshot` says that it is the first snapshot of a cluster, for which [`calls::restore`] may ignore an error.
pub(super) fn restore(
    machine: &mut dyn StateMachine,
    snapshot: &[u8],
    is_initial_snapshot: bool,
) -> Result<ClusterState, RestoreFailure> {
    let (cluster_state, machine_state) = ClusterState::restore(snapshot).map_err(RestoreFailure::Error)?;
    calls::restore(machine, cluster_state.active_version(), machine_state, is_initial_snapshot)?;
    Ok(cluster_state)
}
