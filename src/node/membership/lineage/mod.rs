//! Compares the [lineage](crate::cluster_state::lineage) of this node with those of its peers.
//!
//! A node greets each link until an answer with its own lineage has arrived. If the lineages differ, it drops the messages of
//! that peer and reports a problem. If the peer has a later generation of the same cluster, the node stops for good.
//!
//! # Whom a node believes
//!
//! A false claim would stop a sound cluster. So a revoked node is never believed, nor one that an operator has removed. A
//! restored backup may be a drill beside production, with the ID of a real member. It is therefore believed only if it has taken
//! the place of a member: it answers a greeting that was sent to that member's address.
//!
//! | later generation by | believed from |
//! |---|---|
//! | `recover` | a member, a member before this cluster's own recovery, or any node at a member's address |
//! | `restore`, or any `recover` after one | any node at a member's address |
//!
//! While a member is connected with this node's own lineage, another node with its ID is only a copy, and is not believed.
//!
//! # Two nodes with one ID
//!
//! The node knows only the ID of a sender. While a member and a foreign node share one, it accepts the messages of both, and
//! only the QUIC transport tells them apart: see [`Transport::set_lineage`](crate::driver::Transport::set_lineage).
//! It dials such a foreign node only if their founders differ, and only while it does not reach the member.
//!
//! # How the generations meet
//!
//! The survivor of a recovery or a restore dials the former members for 30 days. A superseded node tells the other
//! members, and does not start again, unless its disk fails to record that.
//!
//! # Clients
//!
//! Commands read the lineage from `node.lineage`, which the node writes within a second of learning it. From then on,
//! `access issue` writes it into a client's file. Such commands and clients refuse a node with another ID or an earlier
//! generation. `Client::expect_lineage` does the same for any other client.

use core::time::Duration;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::base::id::{NodeId, PeerName};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::cluster_state::lineage::{LINEAGE, Lineage, Origin, draw_id};
use crate::cluster_state::session::ControlEntry;
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::protocol::message::{Greeting, PeerMessage};
use crate::node::{Caller, Peer, Problem};
use crate::raft;

/// Time for which a node counts as foreign after its last greeting.
const MEMORY: Duration = Duration::from_secs(10);
/// Maximum number of foreign nodes that are remembered. Further ones are ignored.
const NODES_MAX: usize = 64;

/// What this node knows about the lineages of its peers.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Lineages {
    /// Links that are up, and have not shown the lineage of this node yet.
    unconfirmed: BTreeSet<PeerName>,
    greets_at: Instant,
    /// Nodes of other lineages, each with the time until which that counts.
    foreign: SortedMap<NodeId, (Lineage, Instant)>,
    /// Time before which this leader does not propose a lineage again.
    proposes_at: Instant,
}

/// What a greeting means for the rest of the node.
#[derive(Debug, PartialEq)]
pub(in crate::node) enum Finding {
    Nothing,
    /// The cluster goes on in this later generation.
    Superseded(Lineage),
    /// A cluster with another ID and the same founders, which was never recovered, counts this node as a member.
    Claimed,
}

impl Lineages {
    /// Greets the node at a link that has come up, as soon as this node can send.
    pub(in crate::node) fn note_connected(&mut self, cx: &mut Context, name: &PeerName) {
        if !cx.can_send() {
            self.greets_at = cx.now;
        } else if self.unconfirmed.is_empty() {
            self.greets_at = cx.now + cx.election_timeout();
        }
        self.unconfirmed.insert(name.clone());
        greet(cx, name);
    }

    /// Checks whether the messages of a node come from another lineage.
    pub(in crate::node) fn is_foreign(&self, cx: &Context, node: NodeId) -> bool {
        self.has_greeted_as_foreign(cx, node)
            && cx.links.reaching(node).all(|name| self.unconfirmed.contains(name))
    }

    /// Checks whether a process with this ID has named another lineage, even if a member has the ID, too.
    pub(in crate::node) fn has_greeted_as_foreign(&self, cx: &Context, node: NodeId) -> bool {
        self.foreign.get(&node).is_some_and(|(_, until)| cx.now < *until)
    }

    pub(in crate::node) fn handle_greeting(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        greeting: &Greeting,
    ) -> Finding {
        let Some(own) = cx.cluster_state.lineage() else { return Finding::Nothing };
        if is_revoked(cx, from) {
            // An operator may have revoked a lost member. After a restore, only an answer stops that node.
            let is_left_behind = greeting.lineage != own && own.continues(&greeting.lineage);
            if is_left_behind && !greeting.is_answer {
                answer(cx, from, greeting);
            }
            return Finding::Nothing;
        }
        let is_at_link = greeting.is_answer && cx.links.node_at(&greeting.dialed) == Some(from);
        if greeting.lineage != own {
            self.note_foreign(cx, from, greeting);
        } else if is_at_link {
            self.unconfirmed.remove(&greeting.dialed);
        }
        if !greeting.is_answer {
            answer(cx, from, greeting);
        }
        let is_former = cx.cluster_state.loss().is_some_and(|loss| loss.former.contains_key(&from));
        if greeting.lineage == own || (cx.was_removed(from) && !is_former) {
            Finding::Nothing
        } else if greeting.lineage.continues(&own) {
            let is_known = is_former || cx.membership().is_some_and(|members| members.has_known(from));
            let has_taken_a_place = is_at_link && is_address_of_member(cx, &greeting.dialed);
            let is_copy = from == cx.config.id || !self.is_foreign(cx, from);
            let is_proved =
                has_taken_a_place || (is_known && !is_copy && greeting.origin == Origin::Recovery);
            if is_proved { Finding::Superseded(greeting.lineage) } else { Finding::Nothing }
        } else if greeting.lineage.cluster() != own.cluster() && is_claim(cx, greeting) {
            Finding::Claimed
        } else {
            Finding::Nothing
        }
    }

    fn note_foreign(&mut self, cx: &mut Context, from: NodeId, greeting: &Greeting) {
        self.foreign.retain(|_, (_, until)| cx.now < *until);
        if self.foreign.len() < NODES_MAX || self.foreign.contains_key(&from) {
            self.foreign.insert(from, (greeting.lineage, cx.now + MEMORY));
        }
        // Clusters with different founders compare their ages, which needs a link in each direction.
        let has_other_founders = greeting.founders.as_ref() != cx.formation.standing().cluster();
        if !is_member(cx, from) || (has_other_founders && !has_other_route(cx, from, &greeting.address)) {
            cx.add_temporary_peer(from, &greeting.address);
        } else if cx.links.drop_temporary_peer(from, &greeting.address) {
            // The transport would send it messages for the member.
            cx.update_links();
            if has_other_founders {
                // The ID counts as foreign until the member names its founders again.
                let question = PeerMessage::Formation(cx.formation.greeting());
                cx.send_to(from, question);
            }
        }
    }

    /// Returns a node of another lineage, or a former member that still runs.
    pub(in crate::node) fn problem(&self, cx: &Context) -> Option<Problem> {
        let foreign = self.foreign.iter().find(|(_, (_, until))| cx.now < *until);
        let foreign = foreign
            .map(|(node, (lineage, _))| Problem::OtherCluster { node: *node, lineage: Some(*lineage) });
        foreign.or_else(|| {
            let mut former = cx.cluster_state.loss()?.former.iter();
            let (node, _) = former.find(|(node, address)| cx.links.node_at(address) == Some(**node))?;
            Some(Problem::OtherCluster { node: *node, lineage: None })
        })
    }
}

impl Part for Lineages {
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        if cx.cluster_state.descent().is_some() {
            (!self.unconfirmed.is_empty() && cx.can_send()).then_some(self.greets_at)
        } else {
            (cx.metadata().feature_level() >= LINEAGE && cx.leads()).then_some(self.proposes_at)
        }
    }

    fn handle_timeout(&mut self, cx: &mut Context) {
        if self.deadline(cx).is_none_or(|at| cx.now < at) {
            return;
        }
        if cx.cluster_state.descent().is_none() {
            self.proposes_at = cx.now + cx.election_timeout();
            let entry = ControlEntry::BeginLineage(draw_id(cx.seed)).seal(cx.cluster_time());
            return cx.handle_raft(raft::Input::Note(entry));
        }
        self.greets_at = cx.now + cx.election_timeout();
        self.unconfirmed.retain(|name| cx.links.node_at(name).is_some());
        for name in &self.unconfirmed {
            greet(cx, name);
        }
    }
}

/// Tells the other members of a later generation, which they may not reach themselves.
pub(in crate::node) fn pass_on(cx: &mut Context, by: Lineage) {
    for node in cx.links.reached() {
        if is_member(cx, node) && node != cx.config.id {
            cx.send_to(node, PeerMessage::Superseded(by));
        }
    }
}

fn greet(cx: &mut Context, name: &PeerName) {
    let node = cx.links.node_at(name).expect("only a link that is up is greeted");
    send(cx, node, name, None);
}

/// Answers over each link to a node with that ID, because only one of them may lead to the sender.
fn answer(cx: &mut Context, to: NodeId, greeting: &Greeting) {
    for link in cx.links.reaching(to).cloned().collect::<Vec<PeerName>>() {
        send(cx, to, &link, Some(greeting));
    }
}

fn send(cx: &mut Context, to: NodeId, link: &PeerName, answered: Option<&Greeting>) {
    let (Some(lineage), Some(descent)) = (cx.cluster_state.lineage(), cx.cluster_state.descent()) else {
        return;
    };
    let greeting = Greeting {
        lineage,
        origin: descent.origin,
        founders: cx.formation.standing().cluster().cloned(),
        address: cx.config.address.clone(),
        dialed: answered.map_or(link, |greeting| &greeting.dialed).clone(),
        is_answer: answered.is_some(),
        knows_recipient: is_member(cx, to),
    };
    if cx.can_send() {
        cx.send_when_durable(Peer::Address(link.clone()), PeerMessage::Greeting(Box::new(greeting)), None);
    }
}

/// Checks whether a greeting may come from the cluster of which this one is a second bootstrap.
fn is_claim(cx: &Context, greeting: &Greeting) -> bool {
    greeting.knows_recipient
        && greeting.origin == Origin::Bootstrap
        && greeting.founders.as_ref() == cx.formation.standing().cluster()
}

/// Checks whether `node` is this node, or is connected or a temporary peer at another address than `address`.
fn has_other_route(cx: &Context, node: NodeId, address: &PeerName) -> bool {
    let mut routes = cx.links.reaching(node).chain(cx.links.temporary_address(node));
    node == cx.config.id || routes.any(|name| name != address)
}

fn is_member(cx: &Context, node: NodeId) -> bool {
    cx.membership().is_some_and(|members| members.contains(node))
}

fn is_revoked(cx: &Context, node: NodeId) -> bool {
    cx.access.policy.check_revocations(&Caller::Node(node).into()).is_err()
}

fn is_address_of_member(cx: &Context, address: &PeerName) -> bool {
    let mut members = cx.membership().into_iter().flat_map(raft::Membership::members);
    cx.config.peers.contains(address)
        || members.any(|node| cx.listed(node).is_some_and(|listing| listing.address == *address))
}

#[cfg(test)]
mod tests;
