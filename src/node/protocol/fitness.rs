//! *Fitness*: a voter's estimate of its own command latency and availability as a leader, and how two such reports compare.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::primitives::saturating_u32;
use crate::node::Unfitness;
use crate::raft::Timing;

/// Factor by which a voter must be faster than a slow leader. Equal nodes under the same load differ less, except briefly.
const SPEED_MARGIN_FACTOR: u32 = 4;

/// How well a voter would lead. The default is a voter without any obstacle, delay or priority.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Fitness {
    /// A condition under which the node cannot serve commands at all, such as a full disk.
    pub(crate) obstacle: Option<Unfitness>,
    /// Time that its state machine needs to apply the backlog of its log.
    pub(crate) lag: Duration,
    /// Time that its state machine needs for one command.
    pub(crate) command_time: Duration,
    /// Time that its disk needs for one durable write.
    pub(crate) sync_time: Duration,
    /// Lower bound of [`Fitness::delay`], normally zero. For a while after a node has resigned for being slow (its *probation*), this
    /// is the delay that it had then.
    pub(crate) delay_min: Duration,
    /// The configured preference for this node as the leader, where higher wins. It is 0, for no preference, during the probation,
    /// and while the node cannot reach a member that the leader reaches.
    pub(crate) priority: u8,
}

impl Fitness {
    /// Returns the time that a new command would take at this node, behind this many queued ones. With an obstacle, that is
    /// [`Duration::MAX`].
    pub(crate) fn delay(&self, queued_commands: usize) -> Duration {
        if self.obstacle.is_some() {
            return Duration::MAX;
        }
        // The command waits for the write in flight, and then for its own.
        let write_time = self.sync_time.saturating_mul(2);
        self.apply_time(queued_commands).saturating_add(write_time).max(self.delay_min)
    }

    /// Returns what makes this node a poor leader with this many queued commands, or `None` if it is fit.
    pub(crate) fn unfitness(&self, timing: &Timing, queued_commands: usize) -> Option<Unfitness> {
        let election_timeout_max = timing.election_timeout.end;
        if let Some(obstacle) = self.obstacle {
            Some(obstacle)
        } else if self.apply_time(queued_commands) >= election_timeout_max {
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
        let election_timeout_max = timing.election_timeout.end;
        let is_caught_up = self.lag < election_timeout_max;
        is_preferred || (is_faster && is_caught_up)
    }

    /// Returns whether this voter could take over from `leader`, and would not have to give the leadership back for being slower.
    pub(crate) fn could_keep_leadership_from(
        &self,
        leader: &Fitness,
        timing: &Timing,
        queued_commands: usize,
    ) -> bool {
        let leader_without_priority = Fitness { priority: 0, ..*leader };
        // The roles are swapped here: this voter is the leader, and the former leader challenges it.
        let would_be_outranked = leader_without_priority.outranks(self, timing, queued_commands);
        let has_resigned_as_slow = !self.delay_min.is_zero();
        self.obstacle.is_none() && !has_resigned_as_slow && !would_be_outranked
    }

    /// Returns the delay that another node must stay below to take over from this one, or `None` if this one is fit.
    pub(crate) fn takeover_delay_max(&self, timing: &Timing, queued_commands: usize) -> Option<Duration> {
        let is_unfit = self.unfitness(timing, queued_commands).is_some();
        is_unfit.then(|| self.delay(queued_commands) / SPEED_MARGIN_FACTOR)
    }

    /// Returns the time that the state machine needs for its backlog and for this many queued commands.
    fn apply_time(&self, queued_commands: usize) -> Duration {
        self.lag.saturating_add(self.command_time.saturating_mul(saturating_u32(queued_commands)))
    }
}

/// Returns whether a disk that needs this long for a write is too slow for a leader.
pub(in crate::node) fn is_disk_slow(sync_time: Duration, timing: &Timing) -> bool {
    let election_timeout_min = timing.election_timeout.start;
    sync_time > election_timeout_min / 2
}
