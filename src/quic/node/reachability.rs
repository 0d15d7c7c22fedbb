//! Publishes to an application which members its node can reach.

use std::collections::BTreeSet;

use tokio::sync::watch;

use crate::application::state_machine::StateMachine;
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::driver::Observer;
use crate::node::{Input, Node, Output};
use crate::raft::Membership;

/// The members of a cluster, divided into those to which a node has a connection and the others.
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
    /// The membership at the last update. `None` while the node belongs to no cluster.
    membership: Option<Membership>,
    /// Whether a link, which is a connection to a peer, has come up or gone down since the last update.
    have_links_changed: bool,
}

/// Creates a tracker, and the watch channel on which it publishes.
pub(super) fn channel() -> (ReachabilityTracker, watch::Receiver<Reachability>) {
    let (sender, receiver) = watch::channel(Reachability::default());
    (ReachabilityTracker { sender, membership: None, have_links_changed: false }, receiver)
}

impl<S: StateMachine> Observer<S> for ReachabilityTracker {
    fn input(&mut self, _now: Instant, input: &Input) {
        if let Input::Link { .. } = input {
            self.have_links_changed = true;
        }
    }

    fn output(&mut self, _now: Instant, output: &Output) {
        // When the node closes a link itself, no input reports that.
        if let Output::HangUp(_) = output {
            self.have_links_changed = true;
        }
    }

    /// Updates the reachability after the driver has drained the node's outputs.
    fn settled(&mut self, _now: Instant, node: &Node<S>) {
        if !self.have_links_changed && self.membership.as_ref() == node.membership() {
            return;
        }
        self.have_links_changed = false;
        self.membership = node.membership().cloned();
        let connected_nodes = node.connected_nodes();
        let reachability = match &self.membership {
            Some(membership) => {
                let (reachable, unreachable) =
                    membership.members().partition(|member| connected_nodes.contains(member));
                Reachability { reachable, unreachable }
            }
            None => Reachability::default(),
        };
        self.sender.send_if_modified(|published| {
            let is_modified = *published != reachability;
            *published = reachability;
            is_modified
        });
    }

    fn stopped(&mut self) {
        // A stopped node reaches no member, so move them all to `unreachable`.
        self.sender.send_modify(|published| published.unreachable.append(&mut published.reachable));
    }
}
