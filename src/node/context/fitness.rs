//! Records and looks up the fitness of the members.

use core::time::Duration;

use super::Context;
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::node::protocol::fitness::Fitness;

/// Number of longest election timeouts for which a report counts.
const VALID_FACTOR: u32 = 4;
/// Delay that is assumed for a member without a report, in the same unit. It takes over only from a leader that is far slower.
const UNKNOWN_FACTOR: u32 = 2;

impl Context {
    /// Returns the fitness of a member. One of an earlier release reports only that it is behind.
    pub(in crate::node) fn fitness_of(&self, node: NodeId) -> Fitness {
        if let Some((fitness, _)) = self.reports.latest.get(&node) {
            return *fitness;
        }
        let lag =
            if self.reports.behind.contains_key(&node) { self.election_timeout() } else { Duration::ZERO };
        Fitness { lag, last_delay: self.election_timeout() * UNKNOWN_FACTOR, ..Fitness::default() }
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
        let is_member = self.membership().is_some_and(|members| members.contains(node));
        is_member.then(|| self.now + self.election_timeout() * VALID_FACTOR)
    }
}
