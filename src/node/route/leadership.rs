//! Measures this node's [`Fitness`] to lead: the latency that commands would have at it, and any condition that rules it out.
//!
//! Followers report their fitness to the leader, which transfers the leadership if another voter would serve better.

use core::time::Duration;

use crate::base::primitives::saturating_u32;
use crate::node::Unfitness;
use crate::node::parts::node_core::Core;
use crate::node::protocol::fitness::Fitness;
use crate::node::protocol::message::PeerMessage;

impl Core<'_> {
    /// Runs the periodic leadership review, in which a follower reports its fitness and a leader considers resigning.
    pub(in crate::node) fn review_leadership(&mut self) {
        if !self.parts.leadership.is_review_due(&self.cx) {
            return;
        }
        let fitness = self.measure_fitness();
        let queued_command_count = self.parts.proposals.throttle.held_count();
        self.parts.leadership.review(&mut self.cx, &self.parts.member_tracker, fitness, queued_command_count);
        let is_disk_full = self.accepts_only_deletions();
        if is_disk_full {
            self.report_command_limit();
        }
    }

    /// Sends the leader the length of the longest command that still fits on this node's full disk.
    fn report_command_limit(&mut self) {
        let Core { cx, parts, .. } = self;
        let log_limit_bytes = parts.snapshots.command_bytes_max();
        let database_limit_bytes = cx.database.resources.command_limit;
        let limit_bytes = [log_limit_bytes, database_limit_bytes].into_iter().flatten().min();
        if let Some(leader) = cx.leader()
            && !cx.is_leader()
            && cx.can_send_without_delay()
        {
            cx.send_to(leader, PeerMessage::CommandLimit(limit_bytes));
        }
    }

    /// Returns why this node would be a poor leader, including being slow, or `None` if it is fit.
    pub(in crate::node) fn unfitness(&self) -> Option<Unfitness> {
        let queued_command_count = self.parts.proposals.throttle.held_count();
        self.measure_fitness().unfitness(&self.cx.config.timing, queued_command_count)
    }

    /// Returns the condition that rules this node out as the leader, if any. Being slow is not such a condition.
    pub(super) fn leadership_obstacle(&self) -> Option<Unfitness> {
        if self.cx.lacks_state {
            Some(Unfitness::LacksState)
        } else if self.parts.leaving.since.is_some() {
            Some(Unfitness::ShuttingDown)
        } else if self.parts.verdict.is_outvoted_and_replaceable(&self.cx) {
            Some(Unfitness::Diverged)
        } else if self.accepts_only_deletions() {
            Some(Unfitness::DiskFull)
        } else {
            None
        }
    }

    fn measure_fitness(&self) -> Fitness {
        let Core { cx, parts, .. } = self;
        let command_time = parts.proposals.throttle.average_command_time();
        let unapplied_entry_count =
            saturating_u32(cx.last_index().value().saturating_sub(cx.applied.value()));
        // A follower that receives no entries has no backlog, but lags nonetheless. A lag of one election timeout makes it unfit.
        let replication_lag =
            if parts.readiness.is_lagging_follower(cx) { cx.election_timeout_max() } else { Duration::ZERO };
        let backlog_time = command_time.saturating_mul(unapplied_entry_count);
        Fitness {
            obstacle: self.leadership_obstacle(),
            lag: parts.executor.node_specific_lag(cx).max(backlog_time).max(replication_lag),
            command_time,
            sync_time: parts.diagnosis.fastest_write_duration(cx),
            // The other fields are not measured. The leadership review sets them.
            ..Fitness::default()
        }
    }
}
