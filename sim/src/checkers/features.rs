//! (Ours, features) No node receives a message that it cannot decode, and no upgrade locks a member out.
//!
//! A node that was rolled back is exempt. It is expected to halt, and the messages that it receives until then were
//! meant for its newer version. A new node that runs an earlier version cannot join either.

use std::collections::{BTreeMap, BTreeSet};

use rivven_cluster::node::Message;
use rivven_cluster::partition::metadata::FEATURE_LEVEL_FIRST;

use super::{Rule, Verdict, broken};

/// Remembers the feature levels of the nodes.
#[derive(Clone, Default)]
pub struct Features {
    /// Feature level that each node supports, and the highest that it ever supported.
    nodes: BTreeMap<u64, (u16, u16)>,
    /// Nodes that have been members.
    members: BTreeSet<u64>,
}

/// Returns the lowest feature level at which a message may be sent.
pub fn level_of(message: &Message) -> u16 {
    match message {
        Message::Forwards { .. } => 2,
        Message::Formation(_)
        | Message::Raft(_)
        | Message::Forward { .. }
        | Message::Forwarded { .. }
        | Message::Transfer(_)
        | Message::ReadIndex(_)
        | Message::ReadIndexAt { .. }
        | Message::Announce { .. }
        | Message::Notice { .. }
        | Message::Meet { .. }
        | Message::Dismissed { .. }
        | Message::Beat(_)
        | Message::Alterations(_)
        | Message::Records(_) => FEATURE_LEVEL_FIRST,
    }
}

impl Features {
    /// Records the feature level that a new process of `node` supports.
    pub fn started(&mut self, node: u64, understood: u16) {
        let most = self.nodes.get(&node).map_or(0, |(_, most)| *most);
        self.nodes.insert(node, (understood, most.max(understood)));
    }

    /// Records that `node` has become a member.
    pub fn joined(&mut self, node: u64) {
        self.members.insert(node);
    }

    /// Checks that `node` supports a message that it receives.
    pub fn hears(&self, node: u64, message: &Message) -> Verdict {
        let (Some((understood, most)), needed) = (self.nodes.get(&node), level_of(message)) else {
            return Ok(());
        };
        if needed <= *understood || most > understood {
            return Ok(());
        }
        let what =
            format!("node {node} understands level {understood} and is sent what came with level {needed}");
        broken(Rule::Features, what)
    }

    /// Checks a report of `node` that the cluster uses a feature level that it does not support.
    pub fn outdated(&self, node: u64) -> Verdict {
        match self.nodes.get(&node) {
            Some((understood, most)) if most > understood => Ok(()),
            _ if !self.members.contains(&node) => Ok(()),
            _ => broken(Rule::Features, format!("the level was raised over the head of node {node}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use rivven_cluster::id::Term;

    use super::*;

    #[test]
    fn unsupported_message_is_a_violation_unless_the_receiver_was_rolled_back() {
        let (news, later) = (Message::Forwards { term: Term::new(1), wanted: Vec::new() }, 2);
        let mut checker = Features::default();
        checker.started(1, FEATURE_LEVEL_FIRST);
        assert_eq!(checker.outdated(1), Ok(()), "it is new");
        checker.joined(1);
        assert!(checker.hears(1, &news).is_err());
        assert!(checker.outdated(1).is_err());
        checker.started(1, later);
        assert_eq!(checker.hears(1, &news), Ok(()));
        assert!(checker.outdated(1).is_err(), "it understands everything");
        checker.started(1, FEATURE_LEVEL_FIRST);
        assert_eq!((checker.hears(1, &news), checker.outdated(1)), (Ok(()), Ok(())));
    }
}
