//! Records and looks up the [`Fitness`] of the members: how fast each would serve as the leader, and what prevents it.
//!
//! Expired reports are removed, so an `…_until` field that is `Some` is still in force.

use core::time::Duration;

use super::Context;
use super::reports::FitnessReport;
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::node::Unfitness;
use crate::node::protocol::fitness::Fitness;

/// Time for which a report is valid, in maximum election timeouts.
const REPORT_LIFETIME_ELECTION_TIMEOUTS: u32 = 4;
/// Command latency that is assumed for a member without a report, in maximum election timeouts. Such a member takes over
/// only from a leader that is far slower.
const ASSUMED_DELAY_ELECTION_TIMEOUTS: u32 = 2;

impl Context {
    /// Returns a member's fitness to lead.
    ///
    /// A member that runs an earlier release does not report its fitness. It is then estimated from whether the member's state
    /// machine is behind, and whether the member is fetching its state from another node.
    pub(in crate::node) fn fitness_of(&self, node: NodeId) -> Fitness {
        let peer_report = self.reports.peers.get(&node).copied().unwrap_or_default();
        if let Some(FitnessReport { fitness, .. }) = peer_report.fitness {
            return fitness;
        }
        let is_behind = peer_report.behind_until.is_some();
        let is_fetching = peer_report.fetching_until.is_some();
        let lag = if is_behind { self.election_timeout_max() } else { Duration::ZERO };
        let obstacle = if is_fetching { Some(Unfitness::LacksState) } else { None };
        Fitness {
            obstacle,
            lag,
            delay_min: self.election_timeout_max() * ASSUMED_DELAY_ELECTION_TIMEOUTS,
            ..Fitness::default()
        }
    }

    /// Returns whether the last fitness report of a member is at most one report interval old.
    pub(in crate::node) fn has_fresh_fitness_report(&self, node: NodeId) -> bool {
        // Members report once per minimum election timeout.
        let report_interval = self.config.timing.election_timeout.start;
        let Some(peer_report) = self.reports.peers.get(&node) else { return false };
        let Some(fitness_report) = peer_report.fitness else { return false };
        let remaining_lifetime = fitness_report.expires_at.saturating_since(self.now);
        let age = self.report_lifetime().saturating_sub(remaining_lifetime);
        age <= report_interval
    }

    /// Returns whether a member lacks its state and must fetch it. It then votes, but acknowledges no entry and cannot lead.
    pub(in crate::node) fn is_fetching_state(&self, node: NodeId) -> bool {
        self.fitness_of(node).obstacle == Some(Unfitness::LacksState)
    }

    /// Returns whether a member reports that the hash of its state machine differs from that of a quorum.
    pub(in crate::node) fn has_diverged(&self, node: NodeId) -> bool {
        self.fitness_of(node).obstacle == Some(Unfitness::Diverged)
    }

    /// Returns the length in bytes of the longest command that fits on the disks of this node and the other voters.
    ///
    /// `None` if none of these disks is full.
    pub(in crate::node) fn command_bytes_max(&self) -> Option<u64> {
        let voter_limits =
            self.reports.peers.keys().filter_map(|node| self.command_bytes_max_of_voter(*node));
        let own_limit = self.database.resources.command_limit;
        voter_limits.chain(own_limit).min()
    }

    /// Returns the limit that a member has reported, if it is a voter and its disk is full.
    fn command_bytes_max_of_voter(&self, node: NodeId) -> Option<u64> {
        let fitness_report = self.reports.peers.get(&node)?.fitness?;
        let is_disk_full = fitness_report.fitness.obstacle == Some(Unfitness::DiskFull);
        if is_disk_full && self.is_voter(node) { fitness_report.command_limit } else { None }
    }

    /// Records the length of the longest command that a member's full disk accepts.
    ///
    /// The member sends this limit after its fitness report. It is ignored if that report is missing.
    pub(in crate::node) fn record_command_bytes_max(&mut self, node: NodeId, command_bytes_max: Option<u64>) {
        if let Some(peer_report) = self.reports.peers.get_mut(&node)
            && let Some(fitness_report) = &mut peer_report.fitness
        {
            fitness_report.command_limit = command_bytes_max;
        }
    }

    /// Records that a member has requested a chunk of the state, which shows that it lacks its own.
    pub(in crate::node) fn record_state_request(&mut self, node: NodeId) {
        let expires_at = self.report_expiry();
        self.reports.peers.entry(node).or_default().fetching_until = Some(expires_at);
    }

    pub(in crate::node) fn record_fitness(&mut self, node: NodeId, fitness: Fitness) {
        if !self.is_member(node) {
            return;
        }
        let expires_at = self.report_expiry();
        let peer_report = self.reports.peers.entry(node).or_default();
        // The limit arrives in a message of its own, so the previous one stays in force.
        let command_limit = peer_report.fitness.and_then(|previous_report| previous_report.command_limit);
        peer_report.fitness = Some(FitnessReport { fitness, expires_at, command_limit });
    }

    /// Records that the state machine of a follower is behind. The follower repeats its report while that lasts.
    ///
    /// The report of a voter also throttles new commands for a while.
    pub(in crate::node) fn record_lagging_state_machine(&mut self, node: NodeId) {
        if self.is_voter(node) {
            let throttling_duration = self.election_timeout_max() / 2;
            self.reports.start_throttling(node, self.now + throttling_duration);
        }
        if self.is_member(node) {
            let expires_at = self.report_expiry();
            self.reports.peers.entry(node).or_default().behind_until = Some(expires_at);
        }
    }

    /// Returns the expiry time for a report that arrives now.
    fn report_expiry(&self) -> Instant {
        self.now + self.report_lifetime()
    }

    fn report_lifetime(&self) -> Duration {
        self.election_timeout_max() * REPORT_LIFETIME_ELECTION_TIMEOUTS
    }
}
