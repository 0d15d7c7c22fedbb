//! Tells an application which members its node can reach.

use std::collections::BTreeSet;

use tokio::sync::watch;

use crate::application::state_machine::StateMachine;
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::driver::Observer;
use crate::node::{Input, Node, Output};
use crate::raft::Membership;

/// The members of a cluster, by whether one node has a connection to them.
///
/// This is the view of that node alone: others may still reach a member that it has lost. A connection counts as lost as
/// soon as its peer shuts down, or after 2 s of silence.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub struct Reachability {
    /// The voters and learners to which the node has a connection, and the node itself while it runs.
    pub reachable: BTreeSet<NodeId>,
    /// All other voters and learners.
    pub unreachable: BTreeSet<NodeId>,
}

/// The observer that updates a [`Reachability`].
pub(super) struct ReachabilityTracker {
    sender: watch::Sender<Reachability>,
    membership: Option<Membership>,
    have_links_changed: bool,
}

pub(super) fn channel() -> (ReachabilityTracker, watch::Receiver<Reachability>) {
    let (sender, receiver) = watch::channel(Reachability::default());
    (ReachabilityTracker { sender, membership: None, have_links_changed: false }, receiver)
}

impl<S: StateMachine> Observer<S> for ReachabilityTracker {
    fn input(&mut self, _now: Instant, input: &Input) {
        self.have_links_changed |= matches!(input, Input::Link { .. });
    }

    fn output(&mut self, _now: Instant, output: &Output) {
        self.have_links_changed |= matches!(output, Output::HangUp(_));
    }

    fn settled(&mut self, _now: Instant, node: &Node<S>) {
        let have_links_changed = core::mem::take(&mut self.have_links_changed);
        if !have_links_changed && self.membership.as_ref() == node.membership() {
            return;
        }
        self.membership = node.membership().cloned();
        let connected_nodes = node.connected_nodes();
        let mut reachability = Reachability::default();
        if let Some(membership) = &self.membership {
            (reachability.reachable, reachability.unreachable) =
                membership.members().partition(|member| connected_nodes.contains(member));
        }
        self.sender.send_if_modified(|published| {
            let is_modified = *published != reachability;
            *published = reachability;
            is_modified
        });
    }

    fn stopped(&mut self) {
        self.sender.send_modify(|published| published.unreachable.append(&mut published.reachable));
    }
}
