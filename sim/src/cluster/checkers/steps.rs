//! (Ours, not from a paper) A step stays within its budgets, so that no backlog keeps a node from its heartbeats.
//!
//! In a *step*, a node handles a batch of inputs, and then returns all its outputs. In production, only a huge backlog exhausts a
//! budget, so a run may lower it: [`Knob::or`] returns the lowered value, or else the default. This checker counts what each step
//! has done.

use core::time::Duration;

use rivven_cluster::id::{LogIndex, NodeId};
use rivven_cluster::knobs::Knob;
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{Event, Input, Message, Node, Output, Reply, SnapshotMessage};
use rivven_cluster::partition::metadata::{Delta, FEATURE_LEVEL, Metadata};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::raft::{self, Body, Indexes};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::StateMachine;
use rivven_cluster::time::Instant;

use super::{Rule, Verdict, violated};

/// Default budget for applying entries. Each entry costs 1, and so does each partition that a metadata command examines.
const APPLIED_ENTRIES_MAX: usize = 2048;
/// Default budget for the entries that a leader sends to its followers.
const SENT_ENTRIES_MAX: usize = 4096;
/// Entries that each follower still gets when the budget for sent entries is exhausted.
const SENT_ENTRIES_OVER_BUDGET: usize = 16;
/// First bytes of the answers to queries about the node itself, such as its health. Those answers are short, and have no budget.
const NODE_QUERY_PREFIX: &[u8] = b"\0\xf1node query";
/// Longest time for which a command waits for others to share its append.
const BATCHING_DELAY: Duration = Duration::from_millis(2);

/// Counts the work of the current step of each node.
#[derive(Default)]
pub struct Steps {
    /// Budget for the bytes of answers to queries; `None` if it is not known.
    answer_bytes_max: Option<usize>,
    /// Whether an executor thread runs the state machine. A step may then also handle the results of an executor task.
    has_executor: bool,
    /// The step in progress of each node.
    current_steps: SortedMap<u64, Step>,
}

#[derive(Default)]
struct Step {
    /// The log at the end of the previous step.
    previous_log: Option<LogState>,
    /// Number of inputs.
    input_count: usize,
    /// Number of the inputs that are Raft messages.
    raft_input_count: usize,
    /// Whether the node has changed its role, or has restored a snapshot.
    has_changed_role_or_restored: bool,
    /// Bytes of the answers to queries.
    answer_bytes: BudgetUse,
    /// Entries that were sent to each follower.
    sent_entries: SortedMap<NodeId, BudgetUse>,
    /// The metadata commands that were applied.
    metadata_changes: Vec<MetadataChange>,
}

struct MetadataChange {
    index: LogIndex,
    deltas: Vec<Delta>,
}

#[derive(Clone, Copy)]
struct LogState {
    indexes: Indexes,
    /// Index of the first entry that the node has in memory.
    first_in_memory: Option<LogIndex>,
}

/// The sizes of the answers or appends in a step. A single one may exceed a budget, so the largest does not count.
#[derive(Clone, Copy, Default)]
struct BudgetUse {
    sum: usize,
    largest: usize,
}

impl BudgetUse {
    fn add(&mut self, size: usize) {
        self.sum += size;
        self.largest = self.largest.max(size);
    }

    fn sum_without_largest(self) -> usize {
        self.sum - self.largest
    }
}

impl Steps {
    /// Creates the checker for nodes with this budget for the bytes of answers to queries.
    pub fn new(answer_bytes_max: usize, has_executor: bool) -> Steps {
        Steps { answer_bytes_max: Some(answer_bytes_max), has_executor, current_steps: SortedMap::new() }
    }

    /// Records that a process of `node` started.
    pub fn on_start(&mut self, node: u64) {
        self.current_steps.remove(&node);
    }

    /// Records an input of `node`. A report of an unreachable peer does not count, since it arises while the outputs are sent.
    pub fn on_input(&mut self, node: u64, input: &Input) {
        let step = self.current_steps.entry(node).or_default();
        if !matches!(input, Input::Unreachable(_)) {
            step.input_count += 1;
        }
        if matches!(input, Input::Message { message: Message::Raft(_), .. }) {
            step.raft_input_count += 1;
        }
    }

    /// Records an output of `node`.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others have no budget")]
    pub fn on_output(&mut self, node: u64, output: &Output) {
        let step = self.current_steps.entry(node).or_default();
        match output {
            Output::Reply { reply: Reply::Answer { answer, .. }, .. }
                if !answer.starts_with(NODE_QUERY_PREFIX) =>
            {
                step.answer_bytes.add(answer.len());
            }
            Output::Send {
                message: Message::Raft(raft::Message { to, body: Body::Append { entries, .. }, .. }),
                ..
            } => step.sent_entries.entry(*to).or_default().add(entries.len()),
            Output::Event(Event::Metadata { at, deltas }) => {
                step.metadata_changes.push(MetadataChange { index: *at, deltas: deltas.clone() });
            }
            // `Standing` reports a new role, term or leader. The message confirms the last chunk of a snapshot.
            Output::Event(Event::Standing(_))
            | Output::Send {
                message: Message::Transfer(SnapshotMessage::Received { is_done: true, .. }),
                ..
            } => {
                step.has_changed_role_or_restored = true;
            }
            _ => {}
        }
    }

    /// Checks the step that the node with ID `node` has completed at `local_time` on its own clock. `process` is that node.
    pub fn on_step_end<S: StateMachine>(
        &mut self,
        node: u64,
        process: &Node<S>,
        local_time: Instant,
    ) -> Verdict {
        let current_log =
            process.indexes().map(|indexes| LogState { indexes, first_in_memory: process.first_entry() });
        let next_step = Step { previous_log: current_log, ..Step::default() };
        let step = core::mem::replace(self.current_steps.entry(node).or_default(), next_step);
        let violation = |description: String| {
            violated(Rule::Resources, format!("in one step, node {node} {description}"))
        };
        if let Some(budget) = self.answer_bytes_max
            && step.answer_bytes.sum_without_largest() > self.usage_max(budget)
        {
            return violation(format!("returns {} bytes of query results", step.answer_bytes.sum));
        }
        // A new cluster holds its first commands back until it has reached the latest feature level.
        let has_ready_commands =
            process.commands_waiting() > 0 && process.metadata().feature_level() == FEATURE_LEVEL;
        let append_due_at = local_time + BATCHING_DELAY;
        if has_ready_commands
            && process.halted().is_none()
            && process.deadline().is_some_and(|next_wakeup| next_wakeup > append_due_at)
        {
            return violation("leaves commands waiting without a deadline".to_owned());
        }
        let Some(log_before) = step.previous_log else { return Ok(()) };
        let Some(log_after) = current_log else { return Ok(()) };
        // A node that changes its role or installs a snapshot also works while it handles the inputs, beyond the budgets.
        if step.has_changed_role_or_restored || log_before.first_in_memory != log_after.first_in_memory {
            return Ok(());
        }
        let applied_count =
            log_after.indexes.applied.value().saturating_sub(log_before.indexes.applied.value());
        // The last entry of a step may exceed the budget, so a command's partitions count only if another entry follows it.
        // They are counted in the current metadata, which must therefore be the result of that one command.
        let examined_count = match &step.metadata_changes[..] {
            [change] if change.index < log_after.indexes.applied && !self.has_executor => {
                count_examined_partitions(process.metadata(), &change.deltas)
            }
            _ => 0,
        };
        let apply_budget = self.usage_max(Knob::AppliedPerStep.or(APPLIED_ENTRIES_MAX));
        if to_usize(applied_count) + examined_count > apply_budget {
            return violation(format!(
                "applies {applied_count} entries, and examines {examined_count} partitions"
            ));
        }
        // The checker tolerates twice what a leader should send.
        let sent_entries_max = 2 * (Knob::SentPerStep.or(SENT_ENTRIES_MAX) + SENT_ENTRIES_OVER_BUDGET);
        // Each input and each proposal has a budget of its own. So only a step with one Raft message and no new entry is checked.
        let has_single_send_budget = step.input_count == 1
            && step.raft_input_count == 1
            && log_before.indexes.last == log_after.indexes.last;
        if has_single_send_budget
            && let Some((follower, sent)) =
                step.sent_entries.iter().find(|(_, sent)| sent.sum_without_largest() > sent_entries_max)
        {
            return violation(format!("sends {} entries to node {follower}", sent.sum));
        }
        Ok(())
    }

    /// Returns the most that a step may use of a budget. An executor task has the same budget again, and 1 more is tolerated.
    fn usage_max(&self, budget: usize) -> usize {
        if self.has_executor { 2 * budget + 1 } else { budget }
    }
}

/// Returns the number of partitions that a command with these changes has examined.
#[expect(clippy::wildcard_enum_match_arm, reason = "the others leave no partition to count")]
fn count_examined_partitions(metadata: &Metadata, deltas: &[Delta]) -> usize {
    let partition_count = |delta: &Delta| match delta {
        Delta::Partition(_) => 1,
        Delta::Node(node) => metadata.partitions_of(*node).count(),
        Delta::Topic(topic) => metadata.topic(*topic).map_or(0, |topic| topic.partitions.len()),
        _ => 0,
    };
    deltas.iter().map(partition_count).sum()
}
