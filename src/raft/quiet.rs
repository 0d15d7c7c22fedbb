//! Fewer heartbeats while all followers are up to date.
//!
//! An election timeout spans many heartbeats, so that some may be lost. A heartbeat that every follower has answered
//! was not lost, so the next one can wait for the longer *quiet interval*. The [broadcast](super::announce) of the
//! commit index also counts as a heartbeat. While any follower has not answered or is behind, heartbeats have their
//! configured interval.
//!
//! ```text
//!   heartbeat ─ all answer ───────── heartbeat ─ (no answer) ─ heartbeat ─ heartbeat ─ all answer ───────── heartbeat
//! ```
//!
//! Followers measure their timeouts from the last message, so this does not lengthen a failover.

use std::collections::BTreeSet;

use raft::StateRole;
use serde::{Deserialize, Serialize};

use super::log::Log;

/// Longest quiet interval, in heartbeat intervals.
const QUIET_HEARTBEAT_INTERVALS_MAX: usize = 3;
/// Minimum number of quiet intervals in the shortest election timeout.
const QUIET_INTERVALS_PER_TIMEOUT_MIN: usize = 4;

/// The leader's last round of heartbeats.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct HeartbeatRound {
    /// Ticks since the heartbeats were sent.
    age_ticks: usize,
    /// IDs of the followers that have answered a heartbeat in this round.
    responders: BTreeSet<u64>,
}

impl HeartbeatRound {
    pub(super) fn on_tick(&mut self) {
        self.age_ticks = self.age_ticks.saturating_add(1);
    }

    pub(super) fn record_response(&mut self, from: u64) {
        self.responders.insert(from);
    }

    /// Returns the number of ticks by which the next heartbeat of raft-rs is postponed.
    pub(super) fn postponed_ticks(&self, raft: &raft::Raft<Log>) -> usize {
        if !self.is_quiet(raft) {
            return 0;
        }
        let heartbeat_ticks = raft.heartbeat_timeout();
        let quiet_ticks_by_timeout = raft.election_timeout() / QUIET_INTERVALS_PER_TIMEOUT_MIN;
        let quiet_ticks_by_heartbeat = heartbeat_ticks * QUIET_HEARTBEAT_INTERVALS_MAX;
        let quiet_interval_ticks = quiet_ticks_by_timeout.min(quiet_ticks_by_heartbeat);
        let ticks_to_quiet_heartbeat = quiet_interval_ticks.saturating_sub(self.age_ticks);
        let ticks_to_regular_heartbeat = heartbeat_ticks.saturating_sub(raft.heartbeat_elapsed());
        ticks_to_quiet_heartbeat.saturating_sub(ticks_to_regular_heartbeat)
    }

    /// Returns whether this node leads, has no pending read, and all followers have answered and are up to date.
    fn is_quiet(&self, raft: &raft::Raft<Log>) -> bool {
        if raft.state != StateRole::Leader || raft.pending_read_count() > 0 {
            return false;
        }
        let mut followers = raft.prs().iter().filter(|(id, _)| **id != raft.id);
        followers.all(|(id, progress)| {
            self.responders.contains(id) && progress.committed_index == raft.raft_log.last_index()
        })
    }
}
