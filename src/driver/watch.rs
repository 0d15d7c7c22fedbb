//! Lets an application wait for changes of the leader, the membership and the metadata.
//!
//! An application that embeds a node rarely needs every event. It needs the current state, and a notification when that
//! state changes. Each of the three is therefore a tokio `watch` channel, in which a slow reader skips to the latest
//! value.
//!
//! # Fencing
//!
//! "This node is the leader" can be stale before the application acts on it, because a process can pause between the
//! check and the action. Inside the cluster this is harmless, because the other nodes have a later term. An external
//! resource, such as a volume or an object store, needs a fencing token: [`Leadership::fencing_token`] increases with
//! every leader, and the resource rejects any token lower than the highest it has seen.
//!
//! The term serves as the token because it has at most one leader (Raft §5.2), but only once it is durable. A single
//! voter becomes leader immediately, and if it then crashes, it can become leader in the same term again. The token is
//! therefore available only after an entry of the term is committed.

use tokio::sync::watch;

use super::Observer;
use crate::application::state_machine::StateMachine;
use crate::base::id::{LogIndex, NodeId, Term};
use crate::base::time::Instant;
use crate::node::{Event, Node, Output};
use crate::raft::{Membership, Role, SoftState};

/// The current leader, as one node sees it.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Leadership {
    /// The node's current term, or 0 before the cluster is bootstrapped.
    pub term: Term,
    /// ID of the leader in this term, if the node knows it.
    pub leader: Option<NodeId>,
    /// The value of [`Leadership::fencing_token`].
    token: Option<Term>,
}

impl Leadership {
    /// Returns the term as a fencing token, if this node is the leader and has committed an entry in its term.
    ///
    /// Send it with every read and every write of an external resource, which must reject any token lower than the
    /// highest it has seen. See the [module](self) and `docs/develop/locks.md#fencing-tokens`.
    #[must_use]
    pub fn fencing_token(&self) -> Option<Term> {
        self.token
    }

    fn from_node<S: StateMachine>(node: &Node<S>) -> Leadership {
        // A node has no Raft soft state before it is a member.
        let Some(SoftState { role, term, leader }) = node.standing() else { return Leadership::default() };
        let is_established_leader =
            role == Role::Leader && node.halted().is_none() && node.has_committed_in_its_term();
        Leadership { term, leader, token: is_established_leader.then_some(term) }
    }
}

/// Watch channels for the state of the cluster, as one node sees it. Clones receive the same values.
#[derive(Clone, Debug)]
pub struct Watched {
    /// The current leader.
    pub leadership: watch::Receiver<Leadership>,
    /// The membership, or `None` before this node is a member. A joint configuration appears as a separate value.
    pub members: watch::Receiver<Option<Membership>>,
    /// Index of the last applied command that changed topics, partitions or nodes.
    ///
    /// Fetch the metadata itself with [`Request::Metadata`](crate::node::Request::Metadata). Copying it for every
    /// change would be too expensive in a cluster with many partitions.
    pub metadata: watch::Receiver<LogIndex>,
}

/// The [`Observer`] that updates a [`Watched`].
#[derive(Debug)]
pub struct Watcher {
    leadership: watch::Sender<Leadership>,
    members: watch::Sender<Option<Membership>>,
    metadata: watch::Sender<LogIndex>,
}

/// Creates an observer for [`Driver::new`](super::Driver::new), and the channels that it updates.
#[must_use]
pub fn watched() -> (Watcher, Watched) {
    let (leadership, leadership_receiver) = watch::channel(Leadership::default());
    let (members, members_receiver) = watch::channel(None);
    let (metadata, metadata_receiver) = watch::channel(LogIndex::default());
    let watched =
        Watched { leadership: leadership_receiver, members: members_receiver, metadata: metadata_receiver };
    (Watcher { leadership, members, metadata }, watched)
}

impl<S: StateMachine> Observer<S> for Watcher {
    /// Runs after the driver has drained the node's outputs.
    fn settled(&mut self, _now: Instant, node: &Node<S>) {
        let leadership = Leadership::from_node(node);
        self.leadership.send_if_modified(|current| {
            let has_changed = *current != leadership;
            *current = leadership;
            has_changed
        });
        self.members.send_if_modified(|current| {
            let has_changed = current.as_ref() != node.membership();
            if has_changed {
                *current = node.membership().cloned();
            }
            has_changed
        });
    }

    fn output(&mut self, _now: Instant, output: &Output) {
        if let Output::Event(Event::Metadata { at: index, .. }) = output {
            self.metadata.send_replace(*index);
        }
    }
}

/// A node that has stopped is not the leader and knows no leader, whatever its last state was.
impl Drop for Watcher {
    fn drop(&mut self) {
        self.leadership
            .send_modify(|leadership| *leadership = Leadership { leader: None, token: None, ..*leadership });
    }
}
