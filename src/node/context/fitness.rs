//! Records and looks up the fitness of the members.

use core::time::Duration;

use super::Context;
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::node::Unfitness;
use crate::node::protocol::fitness::Fitness;

/// Number of longest election timeouts for which a report counts.
const VALID_FACTOR: u32 = 4;
/// Delay that is assumed for a member without a report, in the same unit. It takes over only from a leader that is far slower.
const UNKNOWN_FACTOR: u32 = 2;

impl Context {
    /// Returns the fitness of a member. One of an earlier release shows only that it is behind, or fetches its state.
    pub(in crate::node) fn fitness_of(&self, node: NodeId) -> Fitness {
        if let Some((fitness, _)) = self.reports.latest.get(&node) {
            return *fitness;
        }
        let lag =
            if self.reports.behind.contains_key(&node) { self.election_timeout() } else { Duration::ZERO };
        let obstacle = self.reports.fetching.contains_key(&node).then_some(Unfitness::LacksState);
        Fitness { obstacle, lag, last_delay: self.election_timeout() * UNKNOWN_FACTOR, ..Fitness::default() }
    }

    /// Returns whether a member has reported its fitness within the interval of the reports.
    pub(in crate::node) fn has_just_reported(&self, node: NodeId) -> bool {
        let interval = self.config.timing.election_timeout.start;
        self.reports.latest.get(&node).is_some_and(|(_, until)| *until + interval >= self.report_expiry())
    }

    /// Returns whether a member lacks its state. It then votes, but acknowledges no entry and cannot lead.
    pub(in crate::node) fn is_fetching(&self, node: NodeId) -> bool {
        self.fitness_of(node).obstacle == Some(Unfitness::LacksState)
    }

    /// Returns whether a member reports that a quorum contradicts its state machine.
    pub(in crate::node) fn has_diverged(&self, node: NodeId) -> bool {
        self.fitness_of(node).obstacle == Some(Unfitness::Diverged)
    }

    /// Returns whether the database of this leader has no room, or the voters that have some are no quorum.
    pub(in crate::node) fn databases_are_full(&self) -> bool {
        let Some(members) = self.membership().filter(|_| self.is_on_disk) else { return false };
        let is_full = |node: &NodeId| {
            *node != self.config.id && self.fitness_of(*node).obstacle == Some(Unfitness::DiskFull)
        };
        let has_room =
            |node: &NodeId| !is_full(node) && !self.is_fetching(*node) && !self.links.has_lost(*node);
        self.database.resources.is_full
            || (members.voters().iter().any(is_full)
                && !members.is_quorum(&members.members().filter(has_room).collect()))
    }

    /// Returns the length of the longest command for which this node's database and the other voters have room.
    pub(in crate::node) fn command_limit(&self) -> Option<u64> {
        let counts = |node: NodeId| {
            self.fitness_of(node).obstacle == Some(Unfitness::DiskFull)
                && self.membership().is_some_and(|members| members.is_voter(node))
        };
        let reported = self.reports.command_limits.iter().filter(|(node, _)| counts(**node));
        reported.map(|(_, limit)| *limit).chain(self.database.resources.command_limit).min()
    }

    pub(in crate::node) fn note_command_limit(&mut self, node: NodeId, limit: Option<u64>) {
        match limit {
            Some(limit) if self.reports.latest.contains_key(&node) => {
                self.reports.command_limits.insert(node, limit)
            }
            _ => self.reports.command_limits.remove(&node),
        };
    }

    /// Notes that a member has asked for a piece of the state.
    pub(in crate::node) fn note_fetch(&mut self, node: NodeId) {
        self.reports.fetching.insert(node, self.report_expiry());
    }

    pub(in crate::node) fn note_fitness(&mut self, node: NodeId, fitness: Fitness) {
        if let Some(until) = self.report_counts_until(node) {
            self.reports.latest.insert(node, (fitness, until));
        }
    }

    /// Notes that the state machine of a follower is behind.
    pub(in crate::node) fn note_lag(&mut self, node: NodeId) {
        if let Some(until) = self.report_counts_until(node) {
            self.reports.behind.insert(node, until);
        }
    }

    fn report_counts_until(&self, node: NodeId) -> Option<Instant> {
        self.is_member(node).then(|| self.report_expiry())
    }

    fn report_expiry(&self) -> Instant {
        self.now + self.election_timeout() * VALID_FACTOR
    }
}
