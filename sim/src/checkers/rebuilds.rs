//! (Ours, repair) A leader lets a node discard its store only while it hears from all other voters.
//!
//! The metadata shows a failure only after seconds. A node that discards its store in that time can cost the quorum.

use core::time::Duration;
use std::collections::BTreeMap;

use rivven_cluster::id::{LogIndex, NodeId, Term};
use rivven_cluster::partition::metadata::{Command, FenceReason};
use rivven_cluster::raft::Membership;
use rivven_cluster::session::Ordered;

use super::{Rule, Verdict, broken};

/// Remembers which voters were silent when a leader appended its entries.
#[derive(Clone)]
pub struct Rebuilds {
    /// Time after which a leader must count a voter as silent.
    silence: Duration,
    /// Time at which each node last received a message from another one.
    heard: BTreeMap<(u64, u64), Duration>,
    /// The voters that were silent when the log of a term's leader first reached an index.
    silent: BTreeMap<(Term, LogIndex), Vec<NodeId>>,
}

impl Rebuilds {
    /// Creates the checker for nodes with this longest election timeout.
    pub fn new(election_max: Duration) -> Rebuilds {
        Rebuilds { silence: election_max * 3 / 2, heard: BTreeMap::new(), silent: BTreeMap::new() }
    }

    /// Records that `node` receives a message.
    pub fn hears(&mut self, node: u64, from: u64, now: Duration) {
        self.heard.insert((node, from), now);
    }

    /// Records the last index of a leader at the end of a step.
    pub fn leads(&mut self, node: u64, last: (Term, LogIndex), members: &Membership, now: Duration) {
        let is_silent = |voter: &NodeId| {
            self.heard.get(&(node, voter.value())).is_some_and(|at| *at + self.silence < now)
        };
        let silent = || {
            members.voters().iter().copied().filter(|voter| voter.value() != node).filter(is_silent).collect()
        };
        self.silent.entry(last).or_insert_with(silent);
    }

    /// Checks a committed command.
    pub fn ordered(&self, Ordered { at, command, .. }: &Ordered) -> Verdict {
        let Command::FenceNode { node, reason: FenceReason::Disk, .. } = command else { return Ok(()) };
        let step = self.silent.range((at.term, at.index)..).next().filter(|((term, _), _)| *term == at.term);
        match step.and_then(|(_, silent)| silent.iter().find(|voter| *voter != node)) {
            None => Ok(()),
            Some(voter) => broken(
                Rule::Rebuild,
                format!("node {node} may discard its store, although node {voter} is silent"),
            ),
        }
    }
}
