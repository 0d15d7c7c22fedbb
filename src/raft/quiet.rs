//! Fewer heartbeats while the followers lack nothing.
//!
//! An election timeout spans many heartbeats, so that some may be lost. A heartbeat that every follower has answered was not
//! lost, so the next one can wait for the *quiet interval*. The [announcement](super::announce) of a commit counts as one. While
//! any follower owes an answer or lacks an entry, heartbeats have their configured interval.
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
    /// Ticks since it began.
    age_ticks: usize,
    /// Followers that have answered a heartbeat since then.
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
        let quiet_interval_ticks = (raft.election_timeout() / QUIET_INTERVALS_PER_TIMEOUT_MIN)
            .min(heartbeat_ticks * QUIET_HEARTBEAT_INTERVALS_MAX);
        let ticks_to_quiet_heartbeat = quiet_interval_ticks.saturating_sub(self.age_ticks);
        let ticks_to_regular_heartbeat = heartbeat_ticks.saturating_sub(raft.heartbeat_elapsed());
        ticks_to_quiet_heartbeat.saturating_sub(ticks_to_regular_heartbeat)
    }

    /// Returns whether this node leads, confirms no read, and all followers have answered and lack nothing.
    fn is_quiet(&self, raft: &raft::Raft<Log>) -> bool {
        let is_up_to_date = |(node, progress): (&u64, &raft::Progress)| {
            if *node == raft.id {
                return true;
            }
            self.responders.contains(node) && progress.committed_index == raft.raft_log.last_index()
        };
        raft.state == StateRole::Leader
            && raft.pending_read_count() == 0
            && raft.prs().iter().all(is_up_to_date)
    }
}
