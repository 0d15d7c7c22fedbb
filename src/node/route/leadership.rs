//! Collects the fitness that this node reports to its leader from the parts that measure it.

use core::time::Duration;

use crate::base::primitives::saturating_u32;
use crate::node::Unfitness;
use crate::node::parts::node_core::Core;
use crate::node::protocol::fitness::Fitness;
use crate::node::protocol::message::PeerMessage;

impl Core<'_> {
    /// Executor, disk, throttle and readiness -> leadership: reviews the leadership, if that is due.
    pub(in crate::node) fn review_leadership(&mut self) {
        if self.state.leadership.is_review_due(&self.cx) {
            let fitness = self.measure_fitness();
            let queued_command_count = self.state.proposals.throttle.len();
            self.state.leadership.review(
                &mut self.cx,
                &self.state.member_tracker,
                fitness,
                queued_command_count,
            );
            if self.accepts_only_deletions() {
                self.report_command_limit();
            }
        }
    }

    /// Log and database -> leader: names the length of the longest command for which a full disk has space.
    fn report_command_limit(&mut self) {
        let Core { cx, state, .. } = self;
        let log_limit = state.snapshots.command_limit();
        let database_limit = cx.database.resources.command_limit;
        let limit = [log_limit, database_limit].into_iter().flatten().min();
        if let Some(leader) = cx.leader()
            && !cx.is_leader()
            && cx.can_send()
        {
            cx.send_to(leader, PeerMessage::CommandLimit(limit));
        }
    }

    /// Returns why this node is not fit to lead.
    pub(in crate::node) fn unfitness(&self) -> Option<Unfitness> {
        self.measure_fitness().unfitness(&self.cx.config.timing, self.state.proposals.throttle.len())
    }

    /// Returns what keeps this node from serving commands, however long they wait.
    pub(super) fn obstacle(&self) -> Option<Unfitness> {
        if self.cx.lacks_state {
            Some(Unfitness::LacksState)
        } else if self.state.leaving.since.is_some() {
            Some(Unfitness::ShuttingDown)
        } else if self.state.verdict.is_outvoted_and_replaceable(&self.cx) {
            Some(Unfitness::Diverged)
        } else if self.accepts_only_deletions() {
            Some(Unfitness::DiskFull)
        } else {
            None
        }
    }

    fn measure_fitness(&self) -> Fitness {
        let Core { cx, state, .. } = self;
        let command_time = state.proposals.throttle.average_command_time();
        let unapplied_entry_count =
            saturating_u32(cx.last_index().value().saturating_sub(cx.applied.value()));
        // A follower that receives no entries has nothing to apply, but lags nonetheless.
        let log_lag =
            if state.readiness.is_lagging_follower(cx) { cx.election_timeout_max() } else { Duration::ZERO };
        let backlog_time = command_time.saturating_mul(unapplied_entry_count);
        Fitness {
            obstacle: self.obstacle(),
            lag: state.executor.node_specific_lag(cx).max(backlog_time).max(log_lag),
            command_time,
            sync_time: state.diagnosis.fastest_write_time(cx),
            ..Fitness::default()
        }
    }
}
