//! (Ours) A node acts on what it knows of its connections, which are called *links*.
//!
//! - It sends a *hello* (a formation message) to each peer that it reaches, which may have lost its disk and be about to bootstrap.
//! - It redirects no client to a leader from which it is disconnected.
//! - Without a leader, it does not tell a client that the metadata is unchanged.
//! - As the follower of a partition, it keeps fetching.

use std::collections::BTreeSet;

use rivven_cluster::id::{LogIndex, NodeId, PeerName, RequestId};
use rivven_cluster::node::{Event, Input, LinkState, Message, Output, Peer, Rejection, Reply};
use rivven_cluster::partition::replicas::io;
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, violated};

/// Number of disk writes that a node may complete between a link coming up and its hello.
const WRITES_BEFORE_HELLO_MAX: u64 = 2;
/// Number of heartbeats to the controller, about 100 ms apart or more, within which a follower fetches.
const HEARTBEATS_WITHOUT_FETCH_MAX: u64 = 25;

/// Remembers the connections of each node.
#[derive(Default)]
pub struct Links {
    /// By node ID.
    nodes: SortedMap<u64, NodeState>,
    /// Whether there was a forced recovery. The survivor sends the lost nodes no formation message, so any message then counts
    /// as a hello.
    pub(super) is_after_forced_recovery: bool,
}

#[derive(Default)]
struct NodeState {
    links: SortedMap<PeerName, Link>,
    /// Addresses that were sent no hello yet, with the number of disk writes since their links came up.
    awaiting_hello: SortedMap<PeerName, u64>,
    /// Requests of this step that have arrived after the last change of a link.
    requests_since_link_change: BTreeSet<RequestId>,
    /// All requests of this step.
    step_requests: BTreeSet<RequestId>,
    /// Whether the node knows no Raft leader.
    is_leaderless: bool,
    /// Whether the last step has applied an entry. The node then answers its long polls for metadata changes, even without a change.
    has_applied_in_last_step: bool,
    /// Applied index at the end of the last step.
    applied_index: LogIndex,
    /// Number of heartbeats to the controller since the last fetch, while a fetch was due.
    heartbeats_since_fetch: u64,
}

#[derive(Clone, Copy, Eq, PartialEq)]
struct Link {
    /// The node that last answered at the address.
    peer: NodeId,
    is_up: bool,
}

impl NodeState {
    /// Returns whether a long poll for metadata changes has waited since an earlier step, and nothing was applied meanwhile.
    fn has_poll_waited_idle(&self, id: RequestId, reply_applied_index: LogIndex) -> bool {
        let has_applied = reply_applied_index != self.applied_index || self.has_applied_in_last_step;
        !has_applied && !self.step_requests.contains(&id)
    }

    /// Checks whether there have been links to `node`, and all of them are down.
    fn is_disconnected_from(&self, node: NodeId) -> bool {
        let links_to_node = || self.links.values().filter(|link| link.peer == node);
        let was_ever_connected = links_to_node().next().is_some();
        was_ever_connected && links_to_node().all(|link| !link.is_up)
    }
}

impl Links {
    /// Records that a process of `node` started.
    pub fn on_start(&mut self, node: u64) {
        self.nodes.remove(&node);
    }

    /// Checks an input of `node`. `is_member` tells whether its disk belongs to a cluster.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others concern no link")]
    pub fn on_input(&mut self, node: u64, input: &Input, is_member: impl FnOnce() -> bool) -> Verdict {
        let node_state = self.nodes.entry(node).or_default();
        match input {
            Input::Link { name: address, state: LinkState::Up { node: peer } } => {
                node_state.requests_since_link_change.clear();
                let link = Link { peer: *peer, is_up: true };
                let previous = node_state.links.insert(address.clone(), link);
                let is_new = previous != Some(link);
                let leads_to_other_node = peer.value() != node;
                if is_new && leads_to_other_node && is_member() {
                    let write_count = 0;
                    node_state.awaiting_hello.insert(address.clone(), write_count);
                }
            }
            // The link is down.
            Input::Link { name: address, .. } => {
                node_state.requests_since_link_change.clear();
                if let Some(link) = node_state.links.get_mut(address) {
                    link.is_up = false;
                }
                node_state.awaiting_hello.remove(address);
            }
            Input::Request { id, .. } => {
                node_state.requests_since_link_change.insert(*id);
                node_state.step_requests.insert(*id);
            }
            // A disk write has completed.
            Input::Written(_) => {
                for write_count in node_state.awaiting_hello.values_mut() {
                    *write_count += 1;
                }
                if let Some((address, _)) = node_state
                    .awaiting_hello
                    .iter()
                    .find(|(_, write_count)| **write_count > WRITES_BEFORE_HELLO_MAX)
                {
                    return violated(
                        Rule::Formation,
                        format!("node {node} does not greet the node at {address}"),
                    );
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks an output of `node`.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others concern no link")]
    pub fn on_output(&mut self, node: u64, output: &Output) -> Verdict {
        let node_state = self.nodes.entry(node).or_default();
        match output {
            Output::Send { to: Peer::Address(address), message }
                if matches!(message, Message::Formation(_)) || self.is_after_forced_recovery =>
            {
                node_state.awaiting_hello.remove(address);
            }
            Output::Send { message: Message::Records(io::Message::Fetch(_)), .. } => {
                node_state.heartbeats_since_fetch = 0
            }
            // A heartbeat to the controller.
            Output::Send { message: Message::Beat(_), .. } => node_state.heartbeats_since_fetch += 1,
            // The node closes the link.
            Output::HangUp(address) => {
                node_state.links.remove(address);
                node_state.awaiting_hello.remove(address);
            }
            // The role, the term or the leader has changed.
            Output::Event(Event::Standing(soft_state)) => {
                node_state.is_leaderless = soft_state.leader.is_none()
            }
            Output::Reply {
                id,
                reply: Reply::Rejected(Rejection::NotLeader { leader: Some(leader), .. }),
            } if node_state.requests_since_link_change.contains(id)
                && node_state.is_disconnected_from(*leader) =>
            {
                let description =
                    format!("node {node} redirects a client to node {leader}, which it has lost");
                return violated(Rule::Clients, description);
            }
            // The reply to a long poll for metadata changes.
            Output::Reply { id, reply: Reply::Followed { commands, applied } }
                if commands.is_empty()
                    && node_state.is_leaderless
                    && node_state.has_poll_waited_idle(*id, *applied) =>
            {
                let description =
                    format!("node {node} has no leader, and reports that the metadata is unchanged");
                return violated(Rule::Clients, description);
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks that a follower keeps fetching, even without space for records: it must learn what retention has deleted.
    pub fn check_fetching(&mut self, node: u64, is_following: impl FnOnce() -> bool) -> Verdict {
        let node_state = self.nodes.entry(node).or_default();
        // Heartbeats count only while the node follows a partition.
        if node_state.heartbeats_since_fetch > 0 && !is_following() {
            node_state.heartbeats_since_fetch = 0;
        }
        let heartbeat_count = node_state.heartbeats_since_fetch;
        if heartbeat_count <= HEARTBEATS_WITHOUT_FETCH_MAX {
            return Ok(());
        }
        violated(
            Rule::Records,
            format!("node {node} follows a partition, and has not fetched for {heartbeat_count} heartbeats"),
        )
    }

    /// Records that a step of `node` has ended, with this applied index.
    ///
    /// If the node `has_more_work`, the replies of this step may still be queued. Its requests, and whether it has applied an entry,
    /// then carry over to the next step.
    pub fn on_step_end(&mut self, node: u64, applied_index: LogIndex, has_more_work: bool) {
        let node_state = self.nodes.entry(node).or_default();
        let has_applied = node_state.applied_index != applied_index;
        node_state.applied_index = applied_index;
        node_state.has_applied_in_last_step =
            has_applied || (has_more_work && node_state.has_applied_in_last_step);
        node_state.requests_since_link_change.clear();
        if !has_more_work {
            node_state.step_requests.clear();
        }
    }
}
