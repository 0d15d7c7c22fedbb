//! The controller: it compares the actual state of the nodes with the metadata, and proposes commands to correct the
//! metadata.
//!
//! # The problem
//!
//! When a node fails, the controller notices it and other nodes become leaders. It also notices that the node is back,
//! or that it stays away so long that its replicas must move to other nodes. But the controller sees the cluster
//! through an unreliable network. A node that seems dead may only be unreachable *from here*. A gossip message may
//! refer to a process that was replaced long ago. And the controller itself may crash between an observation and the
//! reaction.
//!
//! # The idea: reconcile states
//!
//! The controller runs on the Raft leader only. At regular intervals it examines the whole cluster
//! ([`Controller::review`]) and proposes commands that bring the metadata closer to what it observes. It reacts to
//! *states*, never to events. So a lost event does no harm, and a new leader completes the work of the previous one
//! without any handover.
//!
//! ```text
//!   heartbeats ─────────► voices ─┐
//!   gossip (a hint) ────► sight ──┼─► verdict for each node ─► commands ─► log ─► metadata ─┐
//!   metadata ─────────────────────┘                                                         │
//!        ▲──────────────────────────────────────────────────────────────────────────────────┘
//! ```
//!
//! Each command names the record that it is based on, so it does no harm if it is applied twice or late. A command is
//! not proposed again until it is answered or some time has passed.
//!
//! # Which information it trusts
//!
//! * Each node sends *heartbeats*, which name its disk, its process, and the last log entry that it has applied. Gossip
//!   provides hints about processes, matched by their boot number: a late message about an older process is ignored.
//! * A node is fenced when gossip considers it dead *and* it has sent no heartbeat to the controller for
//!   [`fence_delay`](Settings::fence_delay). It is also fenced after [`silence_max`](Settings::silence_max) without a
//!   heartbeat, whatever the state in gossip, since it then no longer learns of changes.
//! * A node is unfenced when it has sent heartbeats steadily for some time. This time doubles with each recent fencing.
//!   So a node that flaps moves leaders a few times, not every few seconds.
//! * A new leader grants every node the full timeouts again, since the silence before may have been its own fault.
//! * When many nodes are to be fenced at once, the controller itself is probably cut off. Then it fences at most one
//!   node at a time ([circuit breaker](Review::is_braking)). Without a majority it cannot fence any node, because it
//!   cannot commit.
//!
//! | file | content |
//! |---|---|
//! | `beat` | heartbeats, and what gossip reports about a node |
//! | `watch` | what the controller remembers of a node: its last heartbeat, how often it flapped |
//! | `verdict` | the decision about each node, and the reason |
//! | `moves` | plans: submitted, executed, cancelled; replicas of nodes that are given up |
//! | `search` | the search for such a plan, in the controller or in the driver |
//! | `explain` | the state of a node and the reasons for it, for operators |
//!
//! # What it does not do
//!
//! It does not elect partition leaders: every node derives them from the same commands. It does not decide which
//! replicas are in sync: partition leaders do.

mod beat;
mod explain;
mod moves;
mod progress;
mod search;
mod verdict;
mod watch;

use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

pub use self::beat::{Heartbeat, Hint, Life, NodeObservation};
pub use self::explain::Explanation;
pub use self::moves::schedule;
pub(crate) use self::search::Search;
pub use self::verdict::Verdict;

/// Renamed to [`Heartbeat`].
#[deprecated(note = "renamed to `Heartbeat`")]
pub type Beat = Heartbeat;

/// Renamed to [`NodeObservation`].
#[deprecated(note = "renamed to `NodeObservation`")]
pub type Sight = NodeObservation;

use self::progress::Moves;
use self::watch::Watch;
use super::metadata::{Command, Delta, Election, FenceReason, Metadata, NodeState, Outcome, Refusal, Why};
use super::planner::steps;
use crate::id::{LogIndex, NodeId, PartitionId};
use crate::time::Instant;

/// Timeouts and limits of the controller. All nodes of a cluster should use the same values.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Settings {
    /// Interval between two heartbeats of a node.
    pub beat_interval: Duration,
    /// Time without a heartbeat after which a node is fenced if gossip considers it dead.
    pub fence_delay: Duration,
    /// Time without a heartbeat after which a node is fenced, whatever its state in gossip.
    pub silence_max: Duration,
    /// Time for which a fenced node must send heartbeats steadily before it is unfenced. It doubles with each recent
    /// fencing.
    pub unfence_hold: Duration,
    /// Maximum of the doubled `unfence_hold`.
    pub unfence_hold_max: Duration,
    /// Time without a fencing after which the number of recent fencings is halved.
    pub calm: Duration,
    /// Time after which the replicas of a fenced node move to other nodes. Zero: never.
    pub replace_after: Duration,
    /// Time for which a plan waits for an unavailable node, or for its next part, before it is cancelled.
    pub plan_patience: Duration,
    /// Limits on the replica moves that are in progress at a time.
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
    /// The heartbeat interval is zero. Use a positive time.
    #[error("the heartbeat interval is 0: use a positive time")]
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
    /// A silent node would be fenced earlier than one that gossip considers dead. Increase `silence_max` to at least
    /// `fence_delay`.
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
    /// The limits allow no moves. Allow at least one at a time.
    #[error("the limits allow no moves, so a plan would never end: allow at least one at a time")]
    NoMoves,
}

impl Settings {
    /// Checks that the settings are valid.
    ///
    /// # Errors
    ///
    /// [`SettingsError`] for the first problem that is found.
    pub fn validate(&self) -> Result<(), SettingsError> {
        let Settings { beat_interval, fence_delay, .. } = *self;
        if beat_interval.is_zero() {
            return Err(SettingsError::NoInterval);
        }
        if fence_delay < beat_interval * 2 {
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
const REVIEWS_PER_BEAT: u32 = 4;
/// Number of heartbeat intervals after which an unanswered command is proposed again.
const RETRY_AFTER_BEATS: u32 = 2;
/// Maximum number of partitions whose leadership is moved back in one review.
const ELECTIONS_AT_ONCE: usize = 64;
/// Maximum number of partitions that are examined for that in one review.
const PARTITIONS_AT_ONCE: usize = 10_000;
/// Number of heartbeat intervals between the return of a node and the return of its preferred leaderships.
const SETTLES_AFTER: u32 = 5;

/// Subject of a command. For each subject, at most one command is in progress at a time.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
enum Subject {
    Node(NodeId),
    Partition(PartitionId),
    Plan,
}

/// Progress in returning the preferred leaderships of one node.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Return {
    node: NodeId,
    /// Last partition that was examined.
    after: Option<PartitionId>,
    /// Whether the node leads all partitions up to `after` that it is preferred for.
    is_settled: bool,
}

/// Result of a review.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Review {
    /// Commands to propose, in this order.
    pub commands: Vec<Command>,
    /// Whether nodes that seem gone are fenced only one at a time, because many of them seem gone at once.
    pub is_braking: bool,
}

/// The controller, for one term of leadership.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Controller {
    settings: Settings,
    /// Time at which this node became leader or resumed after a pause. Earlier silence of a node does not count.
    since: Instant,
    /// Time of the last review.
    reviewed: Instant,
    watches: BTreeMap<NodeId, Watch>,
    /// Commands in progress, each with the time after which it may be proposed again, and the index up to which the
    /// leader's log contains it.
    in_progress: BTreeMap<Subject, (Instant, LogIndex)>,
    /// Times of recent fencings of nodes that seemed gone.
    fences: VecDeque<Instant>,
    is_braking: bool,
    /// Node whose preferred leaderships are being returned.
    returning: Option<Return>,
    moves: Moves,
}

impl Controller {
    /// Creates the controller of a new leader, which has not received any heartbeat yet.
    #[must_use]
    pub fn start(settings: Settings, now: Instant) -> Controller {
        Controller {
            settings,
            since: now,
            reviewed: now,
            watches: BTreeMap::new(),
            in_progress: BTreeMap::new(),
            fences: VecDeque::new(),
            is_braking: false,
            returning: None,
            moves: Moves::start(now),
        }
    }

    /// Returns the time between two reviews.
    #[must_use]
    pub fn interval(&self) -> Duration {
        self.settings.beat_interval / REVIEWS_PER_BEAT
    }

    /// Handles a heartbeat.
    pub fn hear(&mut self, now: Instant, beat: Heartbeat, metadata: &Metadata) {
        let record = metadata.node(beat.registration.node);
        let watch = self.watches.entry(beat.registration.node).or_default();
        watch.hear(now, beat, record, self.settings.beat_interval * 3);
    }

    /// Handles the result of a command, proposed by this controller or by an operator.
    pub fn note(
        &mut self,
        now: Instant,
        command: &Command,
        answer: &Result<Outcome, Refusal>,
        deltas: &[Delta],
        metadata: &Metadata,
    ) {
        match answer {
            // A rejected command may be proposed again when its timeout expires, not at once.
            Err(refusal) => self.moves.note_refusal(command, refusal),
            Ok(_) => {
                if let Some(subject) = subject(command) {
                    self.in_progress.remove(&subject);
                }
            }
        }
        if let (Command::FenceNode { node, reason, .. }, Ok(Outcome::Changed)) = (command, answer) {
            let watch = self.watches.entry(*node).or_default();
            watch.note_fence(now, self.settings.calm);
            if seems_failed(*reason) {
                self.fences.push_back(now);
            }
        }
        for delta in deltas {
            if let Delta::Partition(id) = delta
                && let Some(partition) = metadata.partition(*id)
                && let Some(first) = partition.replicas.first()
                && partition.leader != Some(*first)
                && let Some(watch) = self.watches.get_mut(first)
            {
                watch.is_settled = false;
                if let Some(returning) = self.returning.as_mut().filter(|returning| returning.node == *first)
                {
                    returning.is_settled = false;
                }
            }
        }
    }

    /// Records that the log contains all commands of the last review up to this index.
    pub(crate) fn note_appended(&mut self, last: LogIndex) {
        let new = self.in_progress.values_mut().filter(|(_, at)| *at == LogIndex::default());
        new.for_each(|(_, at)| *at = last);
    }

    /// Postpones the repetition of commands that are still in the log, before a review.
    ///
    /// To append them again would not help. It would make the log grow faster than slow disks can write it.
    pub(crate) fn keep_waiting(&mut self, now: Instant, applied: LogIndex) {
        let next_review = now + self.interval();
        let waiting = self.in_progress.values_mut().filter(|(_, at)| *at > applied);
        waiting.for_each(|(again, _)| *again = next_review.max(*again));
    }

    /// Examines all nodes and plans, and returns the commands to propose.
    ///
    /// `observation` returns what is known of a node besides its heartbeats.
    pub fn review(
        &mut self,
        now: Instant,
        metadata: &Metadata,
        observation: &dyn Fn(NodeId) -> NodeObservation,
    ) -> Review {
        // After a pause of this process, the silence of the other nodes means nothing.
        if now.saturating_since(self.reviewed) > self.settings.beat_interval * 2 {
            self.since = now;
        }
        self.reviewed = now;
        self.in_progress.retain(|_, (again, _)| *again > now);
        self.watch_states(now, metadata);
        let mut commands = self.reconcile_nodes(now, metadata, observation);
        commands.extend(self.return_leaders(now, metadata));
        commands.extend(self.reconcile_plan(now, metadata, observation));
        commands.retain(|command| self.ask(now, command));
        Review { commands, is_braking: self.is_braking }
    }

    /// Records since when each node has been in its current state.
    fn watch_states(&mut self, now: Instant, metadata: &Metadata) {
        for (node, record) in metadata.nodes() {
            self.watches.entry(node).or_default().note_state(now, record);
        }
        self.watches.retain(|node, watch| metadata.node(*node).is_some() || watch.was_heard_lately(now));
    }

    fn reconcile_nodes(
        &mut self,
        now: Instant,
        metadata: &Metadata,
        observation: &dyn Fn(NodeId) -> NodeObservation,
    ) -> Vec<Command> {
        let verdicts: Vec<(NodeId, Verdict)> = self
            .watches
            .keys()
            .map(|node| (*node, self.verdict(now, *node, metadata, observation(*node))))
            .collect();
        let presumed = verdicts.iter().filter(|(_, verdict)| verdict.seems_failed());
        let presumed: Vec<NodeId> = presumed.map(|(node, _)| *node).collect();
        let mut allowed = self.fence_limit(now, metadata, &presumed);
        let mut commands = Vec::new();
        for (node, verdict) in &verdicts {
            if verdict.seems_failed() {
                if allowed == 0 {
                    continue;
                }
                allowed -= 1;
            }
            commands.extend(self.command_for(*node, verdict, metadata));
        }
        commands
    }

    /// Returns how many of the `presumed` nodes, which seem gone, may be fenced now.
    ///
    /// If there are many, it is one per heartbeat interval, and only after the previous command was answered or has
    /// timed out. Otherwise a leader without a majority could collect many proposals, which might all be committed
    /// later.
    fn fence_limit(&mut self, now: Instant, metadata: &Metadata, presumed: &[NodeId]) -> usize {
        let window = self.settings.silence_max;
        while self.fences.front().is_some_and(|at| now.saturating_since(*at) > window) {
            self.fences.pop_front();
        }
        let active = metadata.nodes().filter(|(_, record)| record.state == NodeState::Active).count();
        let most = ((active + self.fences.len()) * 3 / 10).max(1);
        self.is_braking = presumed.len() + self.fences.len() > most;
        if !self.is_braking {
            return presumed.len();
        }
        let is_under_way = presumed.iter().any(|node| self.in_progress.contains_key(&Subject::Node(*node)));
        let last = self.fences.back();
        let is_free = last.is_none_or(|at| now.saturating_since(*at) >= self.settings.beat_interval);
        usize::from(is_free && !is_under_way)
    }

    /// Proposes to return leaderships to nodes that are back, for the partitions that they are preferred for.
    ///
    /// It processes one node after the other, and limits the work per review, so that a review stays short however many
    /// replicas a node has.
    fn return_leaders(&mut self, now: Instant, metadata: &Metadata) -> Vec<Command> {
        let settles_after = self.settings.beat_interval * SETTLES_AFTER;
        let is_due = |(node, watch): &(&NodeId, &Watch)| {
            let is_ready = watch.active_for(now).is_some_and(|active| active >= settles_after);
            let is_draining = metadata.node(**node).is_none_or(|record| record.is_draining);
            !watch.is_settled && is_ready && !is_draining
        };
        let mut due: Vec<NodeId> = self.watches.iter().filter(is_due).map(|(node, _)| *node).collect();
        let first = self.returning.map_or(0, |returning| due.partition_point(|node| *node < returning.node));
        due.rotate_left(first);
        let (mut commands, mut looked_at) = (Vec::new(), 0);
        for node in due {
            let begins = Return { node, after: None, is_settled: true };
            let mut returning = self.returning.filter(|returning| returning.node == node).unwrap_or(begins);
            for id in metadata.partitions_behind(node, returning.after) {
                if looked_at >= PARTITIONS_AT_ONCE || commands.len() >= ELECTIONS_AT_ONCE {
                    self.returning = Some(returning);
                    return commands;
                }
                looked_at += 1;
                returning.after = Some(id);
                let Some(partition) = metadata.partition(id) else { continue };
                if partition.replicas.first() != Some(&node) || partition.leader == Some(node) {
                    continue;
                }
                returning.is_settled = false;
                // A designated leader may have records that a follower needs and the preferred one cannot read.
                let is_needed =
                    partition.why == Why::Elected && partition.in_sync.len() < partition.replicas.len();
                if partition.leader.is_some() && partition.in_sync.contains(&node) && !is_needed {
                    let (epoch, election) = (partition.epoch, Election::Preferred);
                    commands.push(Command::ElectLeader { partition: id, epoch, election });
                }
            }
            if let Some(watch) = self.watches.get_mut(&node) {
                watch.is_settled = returning.is_settled;
            }
            self.returning = None;
        }
        commands
    }

    /// Records a command as in progress. Returns false if there is one for the same subject already.
    fn ask(&mut self, now: Instant, command: &Command) -> bool {
        let Some(subject) = subject(command) else { return true };
        let until = now + self.settings.beat_interval * RETRY_AFTER_BEATS;
        let is_new = !self.in_progress.contains_key(&subject);
        if is_new {
            self.in_progress.insert(subject, (until, LogIndex::default()));
        }
        is_new
    }
}

/// Returns whether a node is fenced because it seems gone, not because the node or an operator requested it.
fn seems_failed(reason: FenceReason) -> bool {
    matches!(reason, FenceReason::Dead | FenceReason::Silent)
}

fn subject(command: &Command) -> Option<Subject> {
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
