//! What a voter measures about itself as a leader, and how two such reports compare.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::primitives::saturating_u32;
use crate::node::Unfitness;
use crate::raft::Timing;

/// Factor by which a voter must be faster than a slow leader. Equal nodes under the same load never differ by as much for long.
const SPEED_MARGIN_FACTOR: u32 = 4;

/// How well a voter would lead. The default is a voter without a handicap or a priority.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Fitness {
    /// What keeps the node from serving commands, however long they wait.
    pub(crate) obstacle: Option<Unfitness>,
    /// Time that its state machine needs for the entries in its log.
    pub(crate) lag: Duration,
    /// Time that its state machine needs for one command.
    pub(crate) command_time: Duration,
    /// Time that its disk needs for one write.
    pub(crate) sync_time: Duration,
    /// Lower bound of [`Fitness::delay`]. For a while after a node has resigned (its *probation*), this is the delay for which it resigned.
    pub(crate) delay_min: Duration,
    /// The operator's priority, or 0 during its probation, and while it misses a member that the leader reaches.
    pub(crate) priority: u8,
}

impl Fitness {
    /// Returns the time that a new command would take at this node, behind this many queued ones.
    pub(crate) fn delay(&self, queued_commands: usize) -> Duration {
        if self.obstacle.is_some() {
            return Duration::MAX;
        }
        // The command waits for the write in flight, and then for its own.
        let write_time = self.sync_time.saturating_mul(2);
        self.apply_time(queued_commands).saturating_add(write_time).max(self.delay_min)
    }

    /// Returns what makes this node a poor leader for this many queued commands.
    pub(crate) fn unfitness(&self, timing: &Timing, queued_commands: usize) -> Option<Unfitness> {
        if self.obstacle.is_some() {
            self.obstacle
        } else if self.apply_time(queued_commands) >= timing.election_timeout.end {
            Some(Unfitness::Behind)
        } else if is_disk_slow(self.sync_time, timing) {
            Some(Unfitness::DiskSlow)
        } else {
            None
        }
    }

    /// Returns whether this voter should take over from a leader that has this many queued commands.
    pub(crate) fn outranks(&self, leader: &Fitness, timing: &Timing, queued_commands: usize) -> bool {
        let is_preferred =
            self.priority > leader.priority && self.unfitness(timing, queued_commands).is_none();
        let is_faster = leader
            .takeover_delay_max(timing, queued_commands)
            .is_some_and(|takeover_delay_max| self.delay(queued_commands) < takeover_delay_max);
        let is_caught_up = self.lag < timing.election_timeout.end;
        is_preferred || (is_faster && is_caught_up)
    }

    /// Returns whether this voter could take over from a leader without having to give the leadership back for its speed.
    pub(crate) fn could_keep_leadership_from(
        &self,
        leader: &Fitness,
        timing: &Timing,
        queued_commands: usize,
    ) -> bool {
        let leader_without_priority = Fitness { priority: 0, ..*leader };
        let is_outranked = leader_without_priority.outranks(self, timing, queued_commands);
        let is_on_probation = !self.delay_min.is_zero();
        self.obstacle.is_none() && !is_on_probation && !is_outranked
    }

    /// Returns the delay below which another node should take over, if this one is unfit.
    pub(crate) fn takeover_delay_max(&self, timing: &Timing, queued_commands: usize) -> Option<Duration> {
        let is_unfit = self.unfitness(timing, queued_commands).is_some();
        is_unfit.then(|| self.delay(queued_commands) / SPEED_MARGIN_FACTOR)
    }

    fn apply_time(&self, queued_commands: usize) -> Duration {
        self.lag.saturating_add(self.command_time.saturating_mul(saturating_u32(queued_commands)))
    }
}

/// Returns whether a disk that needs this long for a write is too slow for a leader.
pub(in crate::node) fn is_disk_slow(sync_time: Duration, timing: &Timing) -> bool {
    sync_time > timing.election_timeout.start / 2
}
