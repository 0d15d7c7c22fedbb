//! The controller, which reconciles the metadata with the observed state of the nodes.
//!
//! # The problem
//!
//! When a node fails, its partitions must fail over to other replicas. When it returns it must be unfenced, and if it
//! stays down for too long its replicas must be reassigned. But the controller observes the cluster through an
//! unreliable network. A node that appears dead may only be unreachable from the controller, and a gossip message may
//! refer to a process that was replaced long ago. The controller itself may also crash between an observation and its
//! reaction.
//!
//! # Level-triggered reconciliation
//!
//! The controller runs only on the Raft leader. At regular intervals it examines the whole cluster
//! ([`Controller::review`]) and proposes commands that bring the metadata closer to what it observes. It reacts to
//! *state*, not to events, so a lost event is harmless, and a new leader completes the work of its predecessor without
//! any state transfer.
//!
//! ```text
//!   heartbeats ───────────────────┐
//!   gossip (a hint) ──────────────┼─► verdict for each node ─► commands ─► log ─► metadata ─┐
//!   metadata ─────────────────────┘                                                         │
//!        ▲──────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Each command carries the version that it is based on, so applying it twice or late is harmless. The controller does
//! not propose a command again until it has been applied or a timeout has expired.
//!
//! # Failure detection
//!
//! * Each node sends *heartbeats* that identify its disk, its process and its applied index. SWIM gossip provides hints
//!   about processes. They are matched by boot number, so a delayed message about an older process is ignored.
//! * A node that SWIM considers dead, or that is no member, is fenced once the controller has received no heartbeat from
//!   it for [`fence_delay`](Settings::fence_delay). After [`silence_max`](Settings::silence_max) without a heartbeat any
//!   node is fenced, because it is then unlikely to receive metadata updates.
//! * A node is unfenced after it has sent heartbeats steadily for a hold time that doubles with each recent fencing. A
//!   flapping node therefore causes a few leader changes, rather than one every few seconds.
//! * A new leader restarts the timeouts of all nodes, because the earlier silence may have been its own fault.
//! * When many nodes appear to fail at once, the controller itself is probably partitioned from them. A
//!   [circuit breaker](Review::is_braking) then limits it to fencing one node at a time. Without a Raft quorum it
//!   cannot fence any node, because it cannot commit.
//!
//! # Placement
//!
//! The controller compares each partition with its topic. A partition differs if it has a replica on a node that is being
//! evacuated, has more or fewer replicas than its replication factor, or has more of them in one rack than it has to. The
//! [planner](super::planner) computes *repairs*, which are the changes of replicas that remove these differences. The *mover*
//! carries them out as reassignments, together with the changes of an operator's plan.
//! The controller never moves a replica merely to even out the load.
//!
//! ```text
//!   partitions ≠ topics ─► planner ─► repairs ──┐
//!   operator ────────────► planner ─► plan ─────┼─► mover ─► start or cancel a reassignment
//!   nodes ─► free space, sizes, progress ───────┘
//! ```
//!
//! # Source files
//!
//! | File | Contents |
//! |---|---|
//! | `heartbeat` | heartbeats, reports of whether a node is fit to lead partitions, and the hints from gossip |
//! | `watch` | per-node state: the last heartbeat, and how often the node has flapped |
//! | `decision`, `verdict` | the decision about each node, and its reason |
//! | `leaders` | moving leaderships back to preferred leaders, and away from unfit nodes |
//! | `goal` | how a partition differs from what its topic asks for |
//! | `reconcile` | noticing such differences, and deciding when to search for repairs |
//! | `search` | computing the repairs, in the controller or in the driver |
//! | `submission` | submitting an evacuation as a plan |
//! | `mover`, `status` | starting and canceling the reassignments of repairs and plans |
//! | `disks` | the free space of the nodes, the sizes of partitions, and the progress of copies |
//! | `progress` | what the controller remembers of its repairs and the plan |
//! | `moves` | the moves and their reasons, for operators |
//! | `explanation` | the state of a node and the reasons for it, for operators |
//!
//! # Scope
//!
//! The controller does not choose the new leader in a failover: every node derives it deterministically when it applies
//! the fencing command. The controller only moves leaderships between replicas that are in sync. It does not
//! decide which replicas are in sync either, which is the job of the partition leaders.

mod decision;
mod disks;
mod explanation;
mod goal;
mod heartbeat;
mod leaders;
mod mover;
mod moves;
mod progress;
mod reconcile;
mod search;
mod status;
mod submission;
mod verdict;
mod watch;

use core::time::Duration;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

pub(crate) use self::disks::{DiskQuery, DiskReport, LogReport, QUERIED_PARTITIONS_MAX};
pub use self::explanation::Explanation;
pub(crate) use self::heartbeat::FitnessReport;
pub use self::heartbeat::{Heartbeat, Hint, Life, NodeObservation};
pub use self::moves::{Move, MoveList, MoveObstacle, MoveProgress, MoveReason};
pub(crate) use self::search::{Repairs, Search};
pub use self::status::schedule;
pub use self::verdict::Verdict;

/// Renamed to [`Heartbeat`].
#[deprecated(note = "renamed to `Heartbeat`")]
pub type Beat = Heartbeat;

/// Renamed to [`NodeObservation`].
#[deprecated(note = "renamed to `NodeObservation`")]
pub type Sight = NodeObservation;

use self::disks::Disks;
use self::progress::MoverState;
use self::verdict::is_from_failure_detection;
use self::watch::NodeWatch;
use super::metadata::{Command, Delta, Metadata, NodeState, Outcome, Refusal};
use super::planner::steps;
use crate::base::id::{LogIndex, NodeId, PartitionId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;

/// Timeouts and limits of the controller. All nodes of a cluster should use the same values.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Settings {
    /// Interval between two heartbeats of a node.
    pub beat_interval: Duration,
    /// Heartbeat timeout for fencing a node that SWIM considers dead.
    pub fence_delay: Duration,
    /// Heartbeat timeout for fencing a node regardless of its state in SWIM.
    pub silence_max: Duration,
    /// How long a fenced node must send heartbeats steadily before it is unfenced. The time doubles with each recent
    /// fencing.
    pub unfence_hold: Duration,
    /// Upper limit for the doubled `unfence_hold`.
    pub unfence_hold_max: Duration,
    /// Half-life of the count of recent fencings: the count is halved after this much time without a fencing.
    ///
    /// A node that has been fit to lead for this long also has its failback backoff reset.
    pub calm: Duration,
    /// How long a node may stay fenced before its replicas are reassigned to other nodes.
    ///
    /// Zero disables the replacement. The controller then also stops correcting replica counts and rack spread.
    pub replace_after: Duration,
    /// Timeout for moves that make no progress.
    ///
    /// After this time a stalled copy is canceled, a plan skips its blocked changes, and a partly submitted plan is canceled.
    pub plan_patience: Duration,
    /// Limits on concurrent replica moves.
    pub limits: steps::Limits,
}

impl Default for Settings {
    fn default() -> Settings {
        Settings {
            beat_interval: Duration::from_secs(1),
            fence_delay: Duration::from_secs(3),
            silence_max: Duration::from_secs(10),
            unfence_hold: Duration::from_secs(2),
            unfence_hold_max: Duration::from_secs(5 * 60),
            calm: Duration::from_secs(10 * 60),
            replace_after: Duration::from_secs(15 * 60),
            plan_patience: Duration::from_secs(60),
            limits: steps::Limits::default(),
        }
    }
}

/// Error for settings that are invalid or contradict each other.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum SettingsError {
    /// The heartbeat interval is zero.
    #[error("the heartbeat interval is 0: use a positive duration")]
    NoInterval,
    /// The fence delay is shorter than two heartbeat intervals. Use a longer delay, or a shorter interval.
    #[error(
        "a fence delay of {fence_delay:?} is less than two heartbeat intervals of {beat_interval:?}: one lost heartbeat would fence a node"
    )]
    TooHasty {
        /// The configured `fence_delay`.
        fence_delay: Duration,
        /// The configured `beat_interval`.
        beat_interval: Duration,
    },
    /// `silence_max` is shorter than `fence_delay`. Increase it to at least that value.
    #[error(
        "a maximum silence of {silence_max:?} is less than the fence delay of {fence_delay:?}: a silent node would be fenced earlier than one that gossip considers dead"
    )]
    TooStrict {
        /// The configured `fence_delay`.
        fence_delay: Duration,
        /// The configured `silence_max`.
        silence_max: Duration,
    },
    /// The weight of the node is 0. Use at least 1.
    #[error("the weight is 0: use 1 or more, or drain the node")]
    Weightless,
    /// A limit on concurrent replica moves is 0. Use at least 1.
    #[error("the limits allow no moves, so a plan would never finish: allow at least one concurrent move")]
    NoMoves,
}

impl Settings {
    /// Validates the settings.
    ///
    /// # Errors
    ///
    /// Returns a [`SettingsError`] for the first problem that is found.
    pub fn validate(&self) -> Result<(), SettingsError> {
        let Settings { beat_interval, fence_delay, .. } = *self;
        if beat_interval.is_zero() {
            return Err(SettingsError::NoInterval);
        }
        let tolerates_lost_heartbeat = fence_delay / 2 >= beat_interval;
        if !tolerates_lost_heartbeat {
            return Err(SettingsError::TooHasty { fence_delay, beat_interval });
        }
        if self.silence_max < fence_delay {
            return Err(SettingsError::TooStrict { fence_delay, silence_max: self.silence_max });
        }
        if self.limits.per_node == 0 || self.limits.total == 0 {
            return Err(SettingsError::NoMoves);
        }
        Ok(())
    }
}

/// Number of reviews per heartbeat interval.
const REVIEWS_PER_HEARTBEAT: u32 = 4;
/// Number of heartbeat intervals after which an unanswered command is proposed again.
const RETRY_AFTER_HEARTBEATS: u32 = 2;

/// Longest gap between heartbeats that still count as steady, in heartbeat intervals.
const STEADY_GAP_HEARTBEATS: u32 = 3;

/// Time between two reviews above which this process counts as paused, in heartbeat intervals.
const PAUSE_HEARTBEATS: u32 = 2;

/// Percentage of the nodes that may appear to fail at once before the circuit breaker opens.
const FAILED_PERCENT_MAX: usize = 30;

/// The `last_index` of a [`PendingCommand`] that is not in the Raft log yet. No entry has this index.
const NOT_APPENDED: LogIndex = LogIndex::new(0);

/// Subject of a command. For each subject, at most one command is in progress at a time.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
enum Subject {
    Node(NodeId),
    Partition(PartitionId),
    Plan,
}

/// A command that was proposed, and has no result yet.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct PendingCommand {
    /// Time after which it may be proposed again.
    retry_at: Instant,
    /// Upper bound on the command's index: the last index of the Raft log after the review that proposed it, or [`NOT_APPENDED`].
    last_index: LogIndex,
}

/// Progress in examining the leaderships of one node.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct LeaderRebalance {
    node: NodeId,
    /// Last partition that was examined.
    last_examined: Option<PartitionId>,
    /// Whether the node leads all partitions up to `last_examined` that it is preferred for.
    leads_all_preferred: bool,
}

/// The result of one reconciliation pass.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Review {
    /// Commands to propose, in this order.
    pub commands: Vec<Command>,
    /// Whether the circuit breaker is open: many nodes appear to have failed at once, so they are fenced one at a time.
    pub is_braking: bool,
}

/// The controller's state during one term of Raft leadership. See the [module documentation](self).
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Controller {
    settings: Settings,
    /// Time at which this node became leader or resumed after a pause. Earlier silence of a node does not count.
    #[serde(rename = "since")]
    observing_since: Instant,
    /// Time of the last review.
    reviewed_at: Instant,
    /// What the controller has observed of each node: its heartbeats, its fencings, and whether it is fit to lead.
    watches: SortedMap<NodeId, NodeWatch>,
    /// Commands in progress.
    pending_commands: SortedMap<Subject, PendingCommand>,
    /// Times of the recent fencings of nodes that seemed to have failed, oldest first.
    recent_fencings: VecDeque<Instant>,
    /// Whether the circuit breaker is open.
    is_braking: bool,
    /// The examination of a node's leaderships that the last review has interrupted, if any.
    rebalance: Option<LeaderRebalance>,
    /// State of the search for repairs, and of the reassignments that carry out repairs and plans.
    moves: MoverState,
    /// What the nodes have reported about their disks.
    disks: Disks,
}

impl Controller {
    /// Creates the controller of a new leader, which has not received any heartbeat yet.
    #[must_use]
    pub fn start(settings: Settings, now: Instant) -> Controller {
        Controller {
            settings,
            observing_since: now,
            reviewed_at: now,
            watches: SortedMap::new(),
            pending_commands: SortedMap::new(),
            recent_fencings: VecDeque::new(),
            is_braking: false,
            rebalance: None,
            moves: MoverState::default(),
            disks: Disks::default(),
        }
    }

    /// Returns the interval at which the caller should run [`review`](Controller::review).
    #[must_use]
    pub fn interval(&self) -> Duration {
        self.settings.beat_interval / REVIEWS_PER_HEARTBEAT
    }

    /// Handles a heartbeat.
    pub fn hear(&mut self, now: Instant, heartbeat: Heartbeat, metadata: &Metadata) {
        let node_record = metadata.node(heartbeat.registration.node);
        let watch = self.watches.entry(heartbeat.registration.node).or_default();
        let steady_gap_max = self.settings.beat_interval.saturating_mul(STEADY_GAP_HEARTBEATS);
        watch.on_heartbeat(now, heartbeat, node_record, steady_gap_max);
    }

    /// Handles the result of an applied command, proposed by this controller or by an operator.
    ///
    /// `deltas` are the changes that the command has made to `metadata`.
    pub fn note(
        &mut self,
        now: Instant,
        command: &Command,
        result: &Result<Outcome, Refusal>,
        deltas: &[Delta],
        metadata: &Metadata,
    ) {
        match result {
            // A rejected command may be proposed again when its timeout expires, not at once.
            Err(refusal) => {
                // Only the rejection of the controller's own reassignment makes the mover skip a partition.
                let is_own_command =
                    subject_of(command).is_some_and(|subject| self.pending_commands.contains_key(&subject));
                if is_own_command {
                    self.moves.record_refusal(command, refusal);
                }
            }
            Ok(_) => {
                if let Some(subject) = subject_of(command) {
                    self.pending_commands.remove(&subject);
                }
            }
        }
        let has_changed = matches!(result, Ok(Outcome::Changed));
        if has_changed && let Command::FenceNode { node, reason, .. } = command {
            let watch = self.watches.entry(*node).or_default();
            let fencing_count_half_life = self.settings.calm;
            watch.record_fencing(now, fencing_count_half_life);
            if is_from_failure_detection(*reason) {
                self.recent_fencings.push_back(now);
            }
        }
        let may_need_repairs = matches!(
            command,
            Command::FenceNode { .. } | Command::UnfenceNode { .. } | Command::FinishPlan { .. }
        );
        if has_changed && may_need_repairs {
            // Search for repairs in the next review.
            self.moves.next_search_at = now;
        }
        for delta in deltas {
            if let Delta::Partition(id) = delta
                && let Some(partition) = metadata.partition(*id)
            {
                self.on_partition_change(partition);
            }
        }
    }

    /// Makes each move wait until its nodes have reported their disk space.
    ///
    /// The caller must deliver the [queries](Controller::take_disk_queries).
    pub(crate) fn enable_disk_queries(&mut self) {
        self.disks.is_connected = true;
    }

    /// Returns the queries of the last review, each with its recipient.
    pub(crate) fn take_disk_queries(&mut self) -> Vec<(NodeId, DiskQuery)> {
        core::mem::take(&mut self.disks.queries)
    }

    pub(crate) fn handle_disk_report(
        &mut self,
        now: Instant,
        node: NodeId,
        report: DiskReport,
        metadata: &Metadata,
    ) {
        self.disks.handle_report(now, node, report, metadata);
    }

    /// Records that the commands of the last review were appended to the Raft log, which now ends at `last_index`.
    pub(crate) fn record_appended(&mut self, last_index: LogIndex) {
        for pending in self.pending_commands.values_mut() {
            if pending.last_index == NOT_APPENDED {
                pending.last_index = last_index;
            }
        }
    }

    /// Postpones the retries of commands that are in the log but not applied yet. Call it before a review.
    ///
    /// To append them again would not help. It would make the log grow faster than slow disks can write it.
    pub(crate) fn postpone_retries(&mut self, now: Instant, applied_index: LogIndex) {
        let next_review = now + self.interval();
        for pending in self.pending_commands.values_mut() {
            let awaits_apply = pending.last_index > applied_index;
            if awaits_apply {
                pending.retry_at = pending.retry_at.max(next_review);
            }
        }
    }

    /// Records how far the metadata lags behind the Raft log. Call it before a review.
    pub(crate) fn record_apply_lag(&mut self, now: Instant, applied_index: LogIndex, commit_index: LogIndex) {
        self.moves.record_apply_lag(now, applied_index, commit_index);
    }

    /// Runs one reconciliation pass over the nodes, the partitions and the current plan, and returns the commands to propose.
    ///
    /// `observe_node` supplies the Raft membership and the SWIM state of a node.
    pub fn review(
        &mut self,
        now: Instant,
        metadata: &Metadata,
        observe_node: &dyn Fn(NodeId) -> NodeObservation,
    ) -> Review {
        // After a pause of this process, the silence of the other nodes means nothing.
        let was_paused = now.saturating_since(self.reviewed_at)
            > self.settings.beat_interval.saturating_mul(PAUSE_HEARTBEATS);
        if was_paused {
            self.observing_since = now;
        }
        self.reviewed_at = now;
        self.pending_commands.retain(|_, pending| pending.retry_at > now);
        self.update_watches(now, metadata);
        let mut commands = self.reconcile_nodes(now, metadata, observe_node);
        commands.extend(self.move_leaders(now, metadata));
        // This only looks for repairs. `move_replicas` turns them into commands.
        self.reconcile_partitions(now, metadata, observe_node);
        commands.extend(self.next_submission_command(now, metadata));
        commands.extend(self.move_replicas(now, metadata));
        // Drop each command whose subject already has a command in progress, and record the others as in progress.
        commands.retain(|command| self.try_track_command(now, command));
        Review { commands, is_braking: self.is_braking }
    }

    /// Records since when each node has been in its current state, and forgets the unregistered nodes that are silent.
    fn update_watches(&mut self, now: Instant, metadata: &Metadata) {
        for (node, node_record) in metadata.nodes() {
            self.watches.entry(node).or_default().update_from_record(now, node_record);
        }
        self.watches.retain(|node, watch| metadata.node(*node).is_some() || watch.has_recent_heartbeat(now));
    }

    /// Returns the commands that register, fence, unfence and remove nodes, as far as the circuit breaker allows.
    fn reconcile_nodes(
        &mut self,
        now: Instant,
        metadata: &Metadata,
        observe_node: &dyn Fn(NodeId) -> NodeObservation,
    ) -> Vec<Command> {
        let verdicts: Vec<(NodeId, Verdict)> = self
            .watches
            .keys()
            .map(|node| (*node, self.verdict(now, *node, metadata, observe_node(*node))))
            .collect();
        let failed_nodes: Vec<NodeId> =
            verdicts.iter().filter(|(_, verdict)| verdict.seems_failed()).map(|(node, _)| *node).collect();
        let mut remaining_fencing_count = self.update_circuit_breaker(now, metadata, &failed_nodes);
        let mut commands = Vec::new();
        for (node, verdict) in &verdicts {
            if verdict.seems_failed() {
                if remaining_fencing_count == 0 {
                    continue;
                }
                remaining_fencing_count -= 1;
            }
            commands.extend(self.command_for(*node, verdict, metadata));
        }
        commands
    }

    /// Opens or closes the circuit breaker, and returns how many of the `failed_nodes` may be fenced now.
    ///
    /// While the breaker is open, one node is fenced per heartbeat interval, and only after the previous command was answered or has
    /// timed out. Otherwise a leader without a majority could collect many proposals, which might all be committed
    /// later.
    fn update_circuit_breaker(
        &mut self,
        now: Instant,
        metadata: &Metadata,
        failed_nodes: &[NodeId],
    ) -> usize {
        let fencing_window = self.settings.silence_max;
        while let Some(fenced_at) = self.recent_fencings.front()
            && now.saturating_since(*fenced_at) > fencing_window
        {
            self.recent_fencings.pop_front();
        }
        let active_count =
            metadata.nodes().filter(|(_, node_record)| node_record.state == NodeState::Active).count();
        // Nodes that were just fenced count as both active and failed, so that fencing them does not close the breaker.
        let recently_active_count = active_count + self.recent_fencings.len();
        let failed_count = failed_nodes.len() + self.recent_fencings.len();
        // A single failure never opens the breaker, however small the cluster is.
        let failed_count_max = (recently_active_count * FAILED_PERCENT_MAX / 100).max(1);
        self.is_braking = failed_count > failed_count_max;
        if !self.is_braking {
            return failed_nodes.len();
        }
        let has_pending_command =
            failed_nodes.iter().any(|node| self.pending_commands.contains_key(&Subject::Node(*node)));
        let last_fencing = self.recent_fencings.back();
        let has_interval_elapsed = last_fencing
            .is_none_or(|fenced_at| now.saturating_since(*fenced_at) >= self.settings.beat_interval);
        let may_fence_one = has_interval_elapsed && !has_pending_command;
        if may_fence_one { 1 } else { 0 }
    }

    /// Records a command as in progress, and returns whether it may be proposed: not if its subject has another one in progress.
    fn try_track_command(&mut self, now: Instant, command: &Command) -> bool {
        let Some(subject) = subject_of(command) else { return true };
        if self.pending_commands.contains_key(&subject) {
            return false;
        }
        let retry_at = now + self.settings.beat_interval.saturating_mul(RETRY_AFTER_HEARTBEATS);
        self.pending_commands.insert(subject, PendingCommand { retry_at, last_index: NOT_APPENDED });
        true
    }
}

/// Returns the subject of a command, or `None` for the commands that the controller never proposes.
fn subject_of(command: &Command) -> Option<Subject> {
    match command {
        Command::RegisterNode(registration) => Some(Subject::Node(registration.node)),
        Command::FenceNode { node, .. }
        | Command::UnfenceNode { node, .. }
        | Command::BeginShutdown { node, .. }
        | Command::DeregisterNode { node, .. } => Some(Subject::Node(*node)),
        Command::ElectLeader { partition, .. }
        | Command::StartReassignment { partition, .. }
        | Command::CancelReassignment { partition, .. } => Some(Subject::Partition(*partition)),
        Command::SubmitPlan { .. } | Command::CancelPlan { .. } | Command::FinishPlan { .. } => {
            Some(Subject::Plan)
        }
        Command::SetDraining { .. }
        | Command::SetShare { .. }
        | Command::CreateTopic { .. }
        | Command::DeleteTopic { .. }
        | Command::AddPartitions { .. }
        | Command::ConfigureTopic { .. }
        | Command::AlterPartition(_)
        | Command::AlterPartitions(_)
        | Command::SetFeatureLevel { .. } => None,
    }
}

#[cfg(test)]
mod tests;
