//! Records and looks up the fitness of the members.

use core::time::Duration;

use super::Context;
use super::reports::FitnessReport;
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::node::Unfitness;
use crate::node::protocol::fitness::Fitness;

/// Number of longest election timeouts for which a report counts.
const REPORT_LIFETIME_ELECTION_TIMEOUTS: u32 = 4;
/// Number of longest election timeouts that is assumed as the delay of a member without a report. Such a member takes over
/// only from a leader that is far slower.
const ASSUMED_DELAY_ELECTION_TIMEOUTS: u32 = 2;

impl Context {
    /// Returns a member's fitness to lead.
    ///
    /// A member that runs an earlier release does not report it. Its fitness is estimated from whether it is behind or fetches its state.
    pub(in crate::node) fn fitness_of(&self, node: NodeId) -> Fitness {
        let peer_report = self.reports.peers.get(&node).copied().unwrap_or_default();
        if let Some(FitnessReport { fitness, .. }) = peer_report.fitness {
            return fitness;
        }
        let lag =
            if peer_report.behind_until.is_some() { self.election_timeout_max() } else { Duration::ZERO };
        let obstacle = peer_report.fetching_until.is_some().then_some(Unfitness::LacksState);
        Fitness {
            obstacle,
            lag,
            delay_min: self.election_timeout_max() * ASSUMED_DELAY_ELECTION_TIMEOUTS,
            ..Fitness::default()
        }
    }

    /// Returns whether a member has reported its fitness within the interval of the reports.
    pub(in crate::node) fn has_fresh_fitness_report(&self, node: NodeId) -> bool {
        let report_interval = self.config.timing.election_timeout.start;
        let Some(peer_report) = self.reports.peers.get(&node) else { return false };
        let Some(fitness_report) = peer_report.fitness else { return false };
        // This is `arrived_at + report_interval >= now`, with the lifetime of a report added to both sides.
        fitness_report.expires_at + report_interval >= self.report_expiry()
    }

    /// Returns whether a member lacks its state. It then votes, but acknowledges no entry and cannot lead.
    pub(in crate::node) fn is_fetching(&self, node: NodeId) -> bool {
        self.fitness_of(node).obstacle == Some(Unfitness::LacksState)
    }

    /// Returns whether a member reports that a quorum contradicts its state machine.
    pub(in crate::node) fn has_diverged(&self, node: NodeId) -> bool {
        self.fitness_of(node).obstacle == Some(Unfitness::Diverged)
    }

    /// Returns the length of the longest command for which this node's database and the other voters have space.
    pub(in crate::node) fn command_limit(&self) -> Option<u64> {
        let is_full_voter =
            |node: NodeId| self.fitness_of(node).obstacle == Some(Unfitness::DiskFull) && self.is_voter(node);
        let full_voters = self.reports.peers.iter().filter(|(node, _)| is_full_voter(**node));
        let fitness_reports = full_voters.filter_map(|(_, report)| report.fitness);
        let peer_limits = fitness_reports.filter_map(|report| report.command_limit);
        peer_limits.chain(self.database.resources.command_limit).min()
    }

    /// Records the limit that follows a report of the fitness. Without such a report, it is ignored.
    pub(in crate::node) fn record_command_limit(&mut self, node: NodeId, limit: Option<u64>) {
        if let Some(peer_report) = self.reports.peers.get_mut(&node)
            && let Some(fitness_report) = &mut peer_report.fitness
        {
            fitness_report.command_limit = limit;
        }
    }

    /// Records that a member has requested a chunk of the state.
    pub(in crate::node) fn record_fetch(&mut self, node: NodeId) {
        let expires_at = self.report_expiry();
        self.reports.peers.entry(node).or_default().fetching_until = Some(expires_at);
    }

    pub(in crate::node) fn record_fitness(&mut self, node: NodeId, fitness: Fitness) {
        if !self.is_member(node) {
            return;
        }
        let expires_at = self.report_expiry();
        let peer_report = self.reports.peers.entry(node).or_default();
        let command_limit = peer_report.fitness.and_then(|previous_report| previous_report.command_limit);
        peer_report.fitness = Some(FitnessReport { fitness, expires_at, command_limit });
    }

    /// Records that the state machine of a follower is behind. The follower repeats its report while that lasts.
    pub(in crate::node) fn record_behind(&mut self, node: NodeId) {
        if self.is_voter(node) {
            let expires_at = self.now + self.election_timeout_max() / 2;
            self.reports.start_throttling(node, expires_at);
        }
        if self.is_member(node) {
            let expires_at = self.report_expiry();
            self.reports.peers.entry(node).or_default().behind_until = Some(expires_at);
        }
    }

    /// Returns the time at which a report expires that arrives now.
    fn report_expiry(&self) -> Instant {
        self.now + self.election_timeout_max() * REPORT_LIFETIME_ELECTION_TIMEOUTS
    }
}
