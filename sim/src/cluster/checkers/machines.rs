//! (Ours) A slow or failing state machine costs its cluster as little as possible.
//!
//! - A leader whose state machine lags appends no further command.
//! - A leader fires the timers of its state machine by appending timer entries, in *bursts*. It appends a burst only after it has
//!   applied the previous one, and with at most twice as many entries.
//! - Commands do not keep a due timer out of the log.
//! - A node that fails to restore a snapshot backs off before it tries the next one.

use core::time::Duration;

use rivven_cluster::id::LogIndex;
use rivven_cluster::node::{Event, Message, Node, Output};
use rivven_cluster::raft::{self, Body, Entry, Position, Role};
use rivven_cluster::session::{ClusterTime, TIMERS, command_in, is_timer, time_in};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::StateMachine;
use rivven_cluster::time::Instant;

use super::{Rule, Verdict, violated};
use crate::cluster::app::recorded::{INJECTED_FAULT_MESSAGE, Recorded};

/// Shortest time between two attempts to restore a snapshot.
const RESTORE_BACKOFF: Duration = Duration::from_secs(2);
/// Number of commands that may *overtake* a timer, which means that a leader appends them while it knows that the timer is due.
///
/// A timer may wait for one earlier entry, and then for the commands that the leader has queued, which takes up to 3 s.
const OVERTAKING_COMMANDS_MAX: u64 = 5;
/// An overtaking command counts only if it is this much later than the last counted one, and that one is applied.
const OVERTAKING_INTERVAL: Duration = Duration::from_secs(1);

/// Checks the rules of this module after each step of a node.
#[derive(Default)]
pub struct StateMachines {
    /// Apply lag from which a leader appends no command: the longest election timeout. `None` if that is not known.
    apply_lag_max: Option<Duration>,
    /// The running process of each node, by node ID.
    processes: SortedMap<u64, Process>,
}

/// What the checker has observed of one process.
#[derive(Clone, Copy, Default)]
struct Process {
    /// Last index of the log after the previous step. It is `None` if the leader had queued commands then, because it may still
    /// append those while it lags.
    previous_step_last_index: Option<LogIndex>,
    /// Index of a command that the node has appended and sent in this step.
    sent_command_index: Option<LogIndex>,
    /// The last timers that the node has written to its log.
    latest_burst: Option<TimerBurst>,
    /// The burst before `latest_burst`. It is set only in the step in which `latest_burst` begins.
    previous_burst: Option<TimerBurst>,
    /// The last command that the node has written in this step, with its cluster time.
    written_command: Option<WrittenCommand>,
    overdue_timer: Option<OverdueTimer>,
    /// Whether an injected fault has kept the node from restoring a snapshot in this step.
    has_failed_to_restore: bool,
    /// Time of the last such failure before this step, by the node's clock.
    restore_failed_at: Option<Instant>,
}

/// Timer entries with the same term and cluster time.
#[derive(Clone, Copy)]
struct TimerBurst {
    last_entry_at: Position,
    cluster_time: Option<ClusterTime>,
    entry_count: u64,
}

/// A timer that is due, and the commands that its leader has appended instead.
#[derive(Clone, Copy)]
struct OverdueTimer {
    /// Cluster time at which the timer was due.
    deadline: Duration,
    /// Number of commands that have overtaken the timer.
    overtaking_count: u64,
    /// The last command that `overtaking_count` includes.
    last_counted_command: WrittenCommand,
}

#[derive(Clone, Copy)]
struct WrittenCommand {
    index: LogIndex,
    /// Cluster time of the entry.
    time: Duration,
}

impl StateMachines {
    /// Creates the checker for nodes with this longest election timeout.
    pub fn new(election_timeout_max: Duration) -> StateMachines {
        StateMachines { apply_lag_max: Some(election_timeout_max), processes: SortedMap::new() }
    }

    /// Records that a process of `node` started.
    pub fn on_start(&mut self, node: u64) {
        self.processes.remove(&node);
    }

    /// Records an output of `node`.
    pub fn on_output(&mut self, node: u64, output: &Output) {
        let process = self.processes.entry(node).or_default();
        if let Output::Send {
            message: Message::Raft(raft::Message { body: Body::Append { entries, .. }, .. }),
            ..
        } = output
        {
            let is_appended_in_step = |entry: &Entry| {
                process.previous_step_last_index.is_some_and(|last_index| entry.at.index > last_index)
            };
            let new_command =
                entries.iter().find(|entry| is_appended_in_step(entry) && is_state_machine_command(entry));
            process.sent_command_index = new_command.map(|entry| entry.at.index);
        } else if let Output::Write(batch) = output {
            for entry in &batch.entries {
                process.record_written_entry(entry);
            }
        } else if let Output::Event(Event::SnapshotUnreadable { reason }) = output
            && reason.contains(INJECTED_FAULT_MESSAGE)
        {
            process.has_failed_to_restore = true;
        }
    }

    /// Checks the step that `node` has completed at this time of its own clock.
    pub fn on_step_end<M: StateMachine>(
        &mut self,
        node: u64,
        running_node: &Node<Recorded<M>>,
        local_time: Instant,
    ) -> Verdict {
        let process = self.processes.entry(node).or_default();
        process.previous_step_last_index = match running_node.indexes() {
            Some(indexes) if running_node.commands_waiting() == 0 => Some(indexes.last),
            Some(_) | None => None,
        };
        if process.has_failed_to_restore {
            process.has_failed_to_restore = false;
            let previous_failure_at = process.restore_failed_at.replace(local_time);
            if previous_failure_at.is_some_and(|failed_at| local_time < failed_at + RESTORE_BACKOFF) {
                return violated(
                    Rule::Efficiency,
                    format!("node {node} fails to restore one snapshot right after another"),
                );
            }
        }
        process.check_timer_burst(node, running_node)?;
        process.check_overdue_timer(node, running_node)?;
        let Some(index) = process.sent_command_index.take() else { return Ok(()) };
        // The lag is checked only while a background task uses the state machine or waits for it.
        if running_node.pending_task().is_none() {
            return Ok(());
        }
        let lag = running_node.health().apply_lag;
        if self.apply_lag_max.is_some_and(|lag_max| lag >= lag_max) {
            return violated(
                Rule::Resources,
                format!("node {node} appends a command at {index} while it is {lag:?} behind"),
            );
        }
        Ok(())
    }
}

/// Returns whether an entry has a command for the state machine. An empty command only renews or ends a session.
fn is_state_machine_command(entry: &Entry) -> bool {
    let Some(payload) = entry.command() else { return false };
    command_in(payload).is_some_and(|(_ticket, command)| !command.is_empty())
}

impl Process {
    fn record_written_entry(&mut self, entry: &Entry) {
        let Some(payload) = entry.command() else { return };
        if is_timer(payload) {
            self.overdue_timer = None;
            self.record_timer(entry.at, time_in(payload));
        } else if is_state_machine_command(entry) {
            self.written_command =
                time_in(payload).map(|time| WrittenCommand { index: entry.at.index, time: time.elapsed() });
        }
    }

    /// Checks that a leader does not keep appending commands instead of a timer that it knows to be due.
    fn check_overdue_timer<M: StateMachine>(
        &mut self,
        node: u64,
        running_node: &Node<Recorded<M>>,
    ) -> Verdict {
        let written_command = self.written_command.take();
        let is_leader = running_node.standing().is_some_and(|soft_state| soft_state.role == Role::Leader);
        let fires_timers = is_leader && running_node.metadata().feature_level() >= TIMERS;
        let deadline = if fires_timers { running_node.state_machine().reported_deadline() } else { None };
        // The count starts again when the timer has fired or moved, or the node no longer leads.
        if self.overdue_timer.is_some_and(|overdue| Some(overdue.deadline) != deadline) {
            self.overdue_timer = None;
        }
        let Some(deadline) = deadline else { return Ok(()) };
        let Some(written_command) = written_command else { return Ok(()) };
        let Some(indexes) = running_node.indexes() else { return Ok(()) };
        let time = written_command.time;
        let is_timer_overdue = time > deadline;
        if !is_timer_overdue {
            return Ok(());
        }
        let overdue = self.overdue_timer.get_or_insert(OverdueTimer {
            deadline,
            overtaking_count: 1,
            last_counted_command: written_command,
        });
        let is_last_counted_applied = overdue.last_counted_command.index <= indexes.applied;
        if is_last_counted_applied && overdue.last_counted_command.time + OVERTAKING_INTERVAL <= time {
            overdue.overtaking_count += 1;
            overdue.last_counted_command = written_command;
        }
        if overdue.overtaking_count > OVERTAKING_COMMANDS_MAX {
            let description = format!("node {node} has not fired the timer for {deadline:?} by {time:?}");
            return violated(Rule::Liveness, description);
        }
        Ok(())
    }

    /// Adds a timer entry to the latest burst, or begins a new burst with it.
    fn record_timer(&mut self, at: Position, time: Option<ClusterTime>) {
        match &mut self.latest_burst {
            Some(burst) if burst.last_entry_at.term == at.term && burst.cluster_time == time => {
                burst.last_entry_at = at;
                burst.entry_count += 1;
            }
            Some(_) | None => {
                self.previous_burst = self.latest_burst.replace(TimerBurst {
                    last_entry_at: at,
                    cluster_time: time,
                    entry_count: 1,
                })
            }
        }
    }

    /// Checks the timers that a leader has written in this step.
    fn check_timer_burst<M: StateMachine>(&mut self, node: u64, running_node: &Node<M>) -> Verdict {
        let Some(previous_burst) = self.previous_burst.take() else { return Ok(()) };
        let Some(soft_state) = running_node.standing() else { return Ok(()) };
        let Some(indexes) = running_node.indexes() else { return Ok(()) };
        if soft_state.role != Role::Leader || previous_burst.last_entry_at.term != soft_state.term {
            return Ok(());
        }
        if let Some(burst) = self.latest_burst
            && burst.entry_count > 2 * previous_burst.entry_count
        {
            let description = format!(
                "node {node} appends {} timers after a burst of {}",
                burst.entry_count, previous_burst.entry_count
            );
            return violated(Rule::Resources, description);
        }
        if previous_burst.last_entry_at.index > indexes.applied {
            let description = format!(
                "node {node} appends a timer before it has applied the one at {}",
                previous_burst.last_entry_at.index
            );
            return violated(Rule::Resources, description);
        }
        Ok(())
    }
}
