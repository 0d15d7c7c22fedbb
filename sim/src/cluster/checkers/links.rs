//! (Ours, links) A node acts on what it knows of its connections.
//!
//! It sends a hello to each peer that it reaches, which may have lost its disk and be about to bootstrap. It redirects no
//! client to a leader that it has lost. Without a leader, it does not tell a client that the metadata is unchanged.

use std::collections::BTreeSet;

use rivven_cluster::id::{LogIndex, NodeId, PeerName, RequestId};
use rivven_cluster::node::{Event, Input, LinkState, Message, Output, Peer, Rejection, Reply};
use rivven_cluster::partition::replicas::io;
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, broken};

/// Number of writes that a hello may wait for.
const WRITES_MAX: u64 = 2;
/// Number of heartbeats to the controller, about 100 ms apart or more, within which a follower fetches.
const BEATS_MAX: u64 = 25;

/// Remembers the connections of each node.
#[derive(Default)]
pub struct Links {
    nodes: SortedMap<u64, NodeLinks>,
    /// Whether a survivor looks for lost nodes, to which it names only its lineage.
    pub(super) has_lost_nodes: bool,
}

#[derive(Default)]
struct NodeLinks {
    /// The node that last answered at each address, and whether the link is up.
    links: SortedMap<PeerName, (NodeId, bool)>,
    /// Addresses that were sent no hello yet, with the number of writes since their links came up.
    ungreeted: SortedMap<PeerName, u64>,
    /// Requests of this step that no change of a link has followed.
    requests: BTreeSet<RequestId>,
    /// All requests of this step.
    arrived: BTreeSet<RequestId>,
    is_leaderless: bool,
    /// Whether the last step has applied an entry, up to `applied`. Its watchers get an answer, even an empty one.
    has_news: bool,
    applied: LogIndex,
    /// Number of heartbeats to the controller since the last fetch, while a fetch was due.
    beats: u64,
}

impl NodeLinks {
    /// Returns whether a request for changes has waited since an earlier step, and nothing was applied meanwhile.
    fn is_idle_poll(&self, id: RequestId, applied: LogIndex) -> bool {
        applied == self.applied && !self.has_news && !self.arrived.contains(&id)
    }

    fn has_lost(&self, node: NodeId) -> bool {
        let links = || self.links.values().filter(|(other, _)| *other == node);
        links().next().is_some() && links().all(|(_, is_up)| !is_up)
    }
}

impl Links {
    /// Records that a process of `node` started.
    pub fn started(&mut self, node: u64) {
        self.nodes.remove(&node);
    }

    /// Checks an input of `node`. `is_member` tells whether its disk belongs to a cluster.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others concern no link")]
    pub fn input(&mut self, node: u64, input: &Input, is_member: impl FnOnce() -> bool) -> Verdict {
        let known = self.nodes.entry(node).or_default();
        match input {
            Input::Link { name, state: LinkState::Up { node: peer } } => {
                known.requests.clear();
                let previous = known.links.insert(name.clone(), (*peer, true));
                let is_new = previous != Some((*peer, true));
                if is_new && peer.value() != node && is_member() {
                    known.ungreeted.insert(name.clone(), 0);
                }
            }
            Input::Link { name, .. } => {
                known.requests.clear();
                known.links.entry(name.clone()).and_modify(|(_, is_up)| *is_up = false);
                known.ungreeted.remove(name);
            }
            Input::Request { id, .. } => {
                known.requests.insert(*id);
                known.arrived.insert(*id);
            }
            Input::Written(_) => {
                for writes in known.ungreeted.values_mut() {
                    *writes += 1;
                }
                if let Some((name, _)) = known.ungreeted.iter().find(|(_, writes)| **writes > WRITES_MAX) {
                    return broken(Rule::Formation, format!("node {node} does not greet the node at {name}"));
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks an output of `node`.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others concern no link")]
    pub fn output(&mut self, node: u64, output: &Output) -> Verdict {
        let known = self.nodes.entry(node).or_default();
        match output {
            Output::Send { to: Peer::Address(name), message }
                if matches!(message, Message::Formation(_)) || self.has_lost_nodes =>
            {
                known.ungreeted.remove(name);
            }
            Output::Send { message: Message::Records(io::Message::Fetch(_)), .. } => known.beats = 0,
            Output::Send { message: Message::Beat(_), .. } => known.beats += 1,
            Output::HangUp(name) => {
                known.links.remove(name);
                known.ungreeted.remove(name);
            }
            Output::Event(Event::Standing(standing)) => known.is_leaderless = standing.leader.is_none(),
            Output::Reply {
                id,
                reply: Reply::Rejected(Rejection::NotLeader { leader: Some(leader), .. }),
            } if known.requests.contains(id) && known.has_lost(*leader) => {
                let what = format!("node {node} redirects a client to node {leader}, which it has lost");
                return broken(Rule::Clients, what);
            }
            Output::Reply { id, reply: Reply::Followed { commands, applied } }
                if commands.is_empty() && known.is_leaderless && known.is_idle_poll(*id, *applied) =>
            {
                let what = format!("node {node} has no leader, and reports that the metadata is unchanged");
                return broken(Rule::Clients, what);
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks that a follower keeps fetching, even without space for records: it must learn what retention has deleted.
    pub fn follows(&mut self, node: u64, is_following: impl FnOnce() -> bool) -> Verdict {
        let known = self.nodes.entry(node).or_default();
        if known.beats > 0 && !is_following() {
            known.beats = 0;
        }
        match known.beats {
            ..=BEATS_MAX => Ok(()),
            beats => broken(
                Rule::Records,
                format!("node {node} follows a partition, and has not fetched for {beats} heartbeats"),
            ),
        }
    }

    /// Records that a step of `node` has ended, with this applied index. If it `has_more`, answers may still be queued.
    pub fn ended(&mut self, node: u64, applied: LogIndex, has_more: bool) {
        let known = self.nodes.entry(node).or_default();
        let has_applied = known.applied != applied;
        known.applied = applied;
        known.has_news = has_applied || (has_more && known.has_news);
        known.requests.clear();
        if !has_more {
            known.arrived.clear();
        }
    }
}
