//! Raft §5.4.3, state machine safety: no two nodes apply different commands at one index.
//!
//! All nodes must also get the same results. Each node applies the commands in order and without gaps, and resumes
//! from its snapshot after a restart.
//!
//! In a *forced recovery*, the cluster continues with one node, the *survivor*. The commands that the survivor lacks are lost.

use std::ops::Bound;

use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{Transacted, decode_answer};
use rivven_cluster::node::WriteBatch;
use rivven_cluster::sorted_map::SortedMap;
use xxhash_rust::xxh3::xxh3_128;

use super::transactions::{is_malformed_answer, is_refused_for_feature_level};
use super::{Rule, Verdict, violated};
use crate::cluster::app::history::Operation;
use crate::cluster::app::{Application, Call, Executed, Ticket};
use crate::kit::report::truncated_debug;

/// Remembers the commands that were applied.
#[derive(Default)]
pub struct StateMachineSafety {
    /// Applied command at each index, with its answer and the version of the state machine.
    commands_by_index: SortedMap<LogIndex, Executed>,
    /// The indexes that each running node has applied since it started or installed a snapshot.
    applied_ranges: SortedMap<u64, IndexRange>,
    /// Index of each command that has a [`Ticket`], by the hash of the command. No two such commands are equal.
    indexes_by_command_hash: SortedMap<u128, LogIndex>,
    /// Index of the snapshot that each node has installed in its current step. In the same step, the node may still report
    /// commands that it has applied before the snapshot.
    installed_snapshot_indexes: SortedMap<u64, LogIndex>,
    /// Indexes whose commands were lost in a forced recovery.
    lost_range: Option<IndexRange>,
    /// `None` unless the cluster has continued with a database that does not match the survivor's log.
    pub(super) adopted_database: Option<AdoptedDatabase>,
    /// Whether no command has a [`Ticket`], the prefix with which a simulated client makes a command unique. Bytes that look like
    /// one are then part of the command.
    is_without_tickets: bool,
}

/// The indexes above `after`, up to and including `last`.
#[derive(Clone, Copy, Default)]
struct IndexRange {
    after: LogIndex,
    last: LogIndex,
}

/// The on-disk state machine with which the cluster has continued after a forced recovery. If the survivor was fetching that
/// database from another node, it may be ahead of the survivor's log, or behind it.
pub(super) struct AdoptedDatabase {
    /// Index up to which the database and the survivor's log have the same commands.
    last_common_index: LogIndex,
    /// Index at which the log continues after the recovery.
    pub(super) log_continues_at: LogIndex,
    /// The commands that the database contains and the survivor's log lacks.
    pub(super) commands_ahead_of_log: Vec<Executed>,
}

impl AdoptedDatabase {
    /// Returns whether the command of the log at this index has not reached the database.
    pub(super) fn lacks_command_at(&self, index: LogIndex) -> bool {
        self.last_common_index < index && index < self.log_continues_at
    }
}

/// Describes commands and their answers, for a violation. If a method returns `None`, the bytes are shown.
pub trait DescribeCommand {
    /// Describes a command.
    fn command_text(&self, _command: &[u8]) -> Option<String> {
        None
    }

    /// Describes the answer to a command.
    fn answer_text(&self, _command: &[u8], _answer: &[u8]) -> Option<String> {
        None
    }
}

impl<A: Application> DescribeCommand for A {
    fn command_text(&self, command: &[u8]) -> Option<String> {
        self.describe_command(command)
    }

    fn answer_text(&self, command: &[u8], answer: &[u8]) -> Option<String> {
        self.describe_answer(command, answer)
    }
}

impl StateMachineSafety {
    /// Creates the checker for commands that no simulated client has prefixed with a ticket.
    pub(crate) fn without_tickets() -> StateMachineSafety {
        StateMachineSafety { is_without_tickets: true, ..StateMachineSafety::default() }
    }

    /// Records that the state machine of `node` starts anew: after a snapshot, or at the beginning of the log.
    pub fn on_start(&mut self, node: u64, snapshot_index: Option<LogIndex>) {
        let applied_index = snapshot_index.unwrap_or_default();
        self.installed_snapshot_indexes.remove(&node);
        self.applied_ranges.insert(node, IndexRange { after: applied_index, last: applied_index });
    }

    /// Records a forced recovery whose survivor has the committed log up to `last_kept_index`. The later commands,
    /// up to `last_lost_index`, are lost.
    pub fn on_recovery(&mut self, last_kept_index: LogIndex, last_lost_index: LogIndex) {
        if let Some(database) = &mut self.adopted_database
            && database.last_common_index > last_kept_index
        {
            // The adopted database keeps some of the commands that the log loses.
            database.commands_ahead_of_log = self
                .commands_by_index
                .range(last_kept_index.next()..=database.last_common_index)
                .map(|(_, applied)| applied.clone())
                .collect();
            database.last_common_index = last_kept_index;
        }
        let lost_commands = self.commands_by_index.split_off(&last_kept_index.next());
        for lost in lost_commands.into_values() {
            self.indexes_by_command_hash.remove(&xxh3_128(&lost.command));
        }
        self.applied_ranges.clear();
        self.lost_range = Some(IndexRange { after: last_kept_index, last: last_lost_index });
    }

    /// Records that the survivor's database ends at `last_database_index`, and stands in for the log before `log_continues_at`.
    /// [`Self::on_recovery`] follows.
    pub(super) fn adopt_database(&mut self, last_database_index: LogIndex, log_continues_at: LogIndex) {
        self.adopted_database = Some(AdoptedDatabase {
            last_common_index: last_database_index,
            log_continues_at,
            commands_ahead_of_log: Vec::new(),
        });
    }

    /// Checks whether the command at an index may have been lost after its client received the answer.
    pub fn may_be_lost(&self, index: LogIndex) -> bool {
        self.lost_range.is_some_and(|lost| lost.after < index && index <= lost.last)
    }

    /// Checks whether an operation is a command that was applied, and not lost since.
    pub fn has_applied(&self, operation: &Operation) -> bool {
        let Call::Command(command) = &operation.call else { return false };
        self.index_of(&operation.ticket.wrap(command)).is_some()
    }

    /// Records a batch that `node` writes. A snapshot in it replaces the state machine.
    pub fn on_write(&mut self, node: u64, batch: &WriteBatch) {
        if let Some(snapshot) = &batch.snapshot {
            self.installed_snapshot_indexes.insert(node, snapshot.at.index);
        }
    }

    /// Records that all commands of a step of `node` have been checked.
    pub fn on_outputs_drained(&mut self, node: u64) {
        self.continue_after_installed_snapshot(node);
    }

    /// Expects the next command of `node` after the snapshot that it has installed in this step, if any.
    fn continue_after_installed_snapshot(&mut self, node: u64) {
        if let Some(snapshot_index) = self.installed_snapshot_indexes.remove(&node) {
            self.on_start(node, Some(snapshot_index));
        }
    }

    /// Checks a command that `node` has applied, and its answer. `app` describes them if something is wrong.
    pub fn on_apply(&mut self, app: &impl DescribeCommand, node: u64, applied: &Executed) -> Verdict {
        let Executed { index, command, .. } = applied;
        let index = *index;
        let violation = |description: String| violated(Rule::StateMachineSafety, description);
        if let Some(snapshot_index) = self.installed_snapshot_indexes.get(&node)
            && *snapshot_index < index
        {
            self.continue_after_installed_snapshot(node);
        }
        let last_applied_index = &mut self.applied_ranges.entry(node).or_default().last;
        if *last_applied_index >= index {
            return violation(format!("node {node} went back to index {index}"));
        }
        let gap = (Bound::Excluded(*last_applied_index), Bound::Excluded(index));
        if let Some((skipped_index, _)) = self.commands_by_index.range(gap).next() {
            return violation(format!("node {node} left out the command at index {skipped_index}"));
        }
        *last_applied_index = index;
        let is_first_to_apply = !self.commands_by_index.contains_key(&index);
        // If no node has applied this command before, any node that is past its index has skipped it.
        let has_passed_index = |range: &IndexRange| range.after < index && index < range.last;
        if is_first_to_apply
            && let Some((other_node, _)) =
                self.applied_ranges.iter().find(|(_, range)| has_passed_index(range))
        {
            return violation(format!("node {other_node} left out the command at index {index}"));
        }
        let first_applied = self.commands_by_index.entry(index).or_insert_with(|| applied.clone());
        // A survivor does not apply the commands that its adopted database replaces, so its answers to them are empty.
        let is_replaced_by_adopted_database =
            self.adopted_database.as_ref().is_some_and(|database| index < database.log_continues_at)
                && applied.answer.is_empty();
        if first_applied != applied
            && !is_replaced_by_adopted_database
            && !are_equivalent_rejections(first_applied, applied)
        {
            return violation(describe_difference(
                app,
                node,
                first_applied,
                applied,
                self.is_without_tickets,
            ));
        }
        let has_ticket = !self.is_without_tickets && Ticket::unwrap(command).is_some();
        if !has_ticket {
            // Without a ticket, clients may send equal commands. The checker of transactions detects their duplicates.
            return Ok(());
        }
        let first_index = *self.indexes_by_command_hash.entry(xxh3_128(command)).or_insert(index);
        if first_index != index {
            return violation(format!(
                "node {node} executed at index {index} what was executed at {first_index}"
            ));
        }
        Ok(())
    }

    /// Returns the applied commands in the order of the log.
    pub fn commands_in_log_order(&self) -> impl Iterator<Item = &Executed> {
        self.commands_by_index.values()
    }

    /// Returns the index at which a command was applied, if it was.
    pub fn index_of(&self, command: &[u8]) -> Option<LogIndex> {
        self.indexes_by_command_hash.get(&xxh3_128(command)).copied()
    }

    /// Returns whether `node` has neither applied a command nor started from a snapshot of applied commands.
    pub fn has_applied_nothing(&self, node: u64) -> bool {
        self.applied_ranges.get(&node).is_none_or(|range| range.last == LogIndex::default())
    }

    /// Returns the first index that another node has applied and `node` has not.
    pub fn first_unapplied_index(&self, node: u64) -> Option<LogIndex> {
        let last_applied_index = self.applied_ranges.get(&node).copied().unwrap_or_default().last;
        let later_indexes = (Bound::Excluded(last_applied_index), Bound::Unbounded);
        self.commands_by_index.range(later_indexes).next().map(|(index, _)| *index)
    }
}

/// Returns whether two nodes have rejected the same transaction for different reasons: release 0.1.0 as malformed, and a later
/// release for the feature level.
fn are_equivalent_rejections(one: &Executed, other: &Executed) -> bool {
    let is_old_and_new_rejection = |by_first_release: &Executed, by_later_release: &Executed| {
        if !is_malformed_answer(&by_first_release.answer) {
            return false;
        }
        let Ok(transaction_result) = decode_answer::<Transacted>(&by_later_release.answer) else {
            return false;
        };
        let Err(refusal) = transaction_result else { return false };
        is_refused_for_feature_level(&refusal)
    };
    one.version == other.version
        && one.command == other.command
        && (is_old_and_new_rejection(one, other) || is_old_and_new_rejection(other, one))
}

/// Describes how the `newly_applied` command of `node` differs from what the first node has applied at the same index.
fn describe_difference(
    app: &impl DescribeCommand,
    node: u64,
    first_applied: &Executed,
    newly_applied: &Executed,
    is_without_tickets: bool,
) -> String {
    let index = newly_applied.index;
    let without_ticket = |applied: &Executed| match Ticket::unwrap(&applied.command) {
        Some((_, command)) if !is_without_tickets => applied.command.slice_ref(command),
        Some(_) | None => applied.command.clone(),
    };
    let describe_command = |applied: &Executed| {
        let command = without_ticket(applied);
        app.command_text(&command).unwrap_or_else(|| truncated_debug(&command))
    };
    if first_applied.command != newly_applied.command {
        return format!(
            "node {node} executed another command at index {index} than a node before it: {}, not {}",
            describe_command(newly_applied),
            describe_command(first_applied)
        );
    }
    if first_applied.version != newly_applied.version {
        return format!(
            "node {node} executed the command at index {index} by version {}, and a node before it by version {}: {}",
            newly_applied.version,
            first_applied.version,
            describe_command(newly_applied)
        );
    }
    let describe_answer = |applied: &Executed| {
        let text = app.answer_text(&without_ticket(applied), &applied.answer);
        text.unwrap_or_else(|| truncated_debug(&applied.answer))
    };
    format!(
        "node {node} got another answer at index {index} than a node before it: to {}, {}, not {}",
        describe_command(newly_applied),
        describe_answer(newly_applied),
        describe_answer(first_applied)
    )
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::cluster::scenario::shape::Shape;
    use crate::cluster::workload::default_app::DefaultApp;

    impl StateMachineSafety {
        /// Records a command that a node of a key-value map has executed.
        pub(in crate::cluster::checkers) fn executes(
            &mut self,
            node: u64,
            index: LogIndex,
            command: impl Into<Bytes>,
            answer: &'static str,
        ) -> Verdict {
            let app = DefaultApp::new(&Shape::light(1));
            let command = command.into();
            self.on_apply(&app, node, &Executed { index, version: 1, command, answer: answer.into() })
        }
    }

    fn apply(checker: &mut StateMachineSafety, node: u64, index: u64, command: &'static str) -> Verdict {
        checker.executes(node, LogIndex::new(index), command, "done")
    }

    #[test]
    fn different_commands_or_results_at_one_index_are_a_violation() {
        let mut checker = StateMachineSafety::default();
        assert_eq!(apply(&mut checker, 1, 2, "a"), Ok(()));
        assert_eq!(apply(&mut checker, 2, 2, "a"), Ok(()));
        assert!(apply(&mut checker, 3, 2, "b").is_err());
        let other_answer = checker.executes(4, LogIndex::new(2), "a", "not done").unwrap_err();
        assert!(other_answer.what.ends_with("to b\"a\", b\"not done\", not b\"done\""), "{other_answer}");
    }

    #[test]
    fn command_applied_twice_is_a_violation() {
        let mut checker = StateMachineSafety::default();
        let command = Ticket { client: 1, operation: 1 }.wrap(b"a");
        assert_eq!(checker.executes(1, LogIndex::new(2), command.clone(), "done"), Ok(()));
        assert!(checker.executes(1, LogIndex::new(3), command, "done").is_err());
    }

    #[test]
    fn regression_without_a_restart_is_a_violation() {
        let mut checker = StateMachineSafety::default();
        assert_eq!(apply(&mut checker, 1, 2, "a"), Ok(()));
        checker.on_start(1, None);
        assert_eq!(apply(&mut checker, 1, 2, "a"), Ok(()));
        assert!(apply(&mut checker, 1, 2, "a").is_err());
    }

    #[test]
    fn skipped_command_is_a_violation() {
        let mut checker = StateMachineSafety::default();
        assert_eq!(apply(&mut checker, 1, 2, "a"), Ok(()));
        assert_eq!(apply(&mut checker, 1, 3, "b"), Ok(()));
        assert_eq!(checker.first_unapplied_index(2), Some(LogIndex::new(2)));
        assert!(apply(&mut checker, 2, 3, "b").is_err());
        assert_eq!(checker.first_unapplied_index(1), None);
    }

    #[test]
    fn command_skipped_by_the_first_node_is_also_a_violation() {
        let mut checker = StateMachineSafety::default();
        assert_eq!(apply(&mut checker, 1, 3, "b"), Ok(()));
        assert!(apply(&mut checker, 2, 2, "a").is_err(), "node 1 went past it");
    }
}
