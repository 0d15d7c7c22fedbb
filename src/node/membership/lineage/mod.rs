//! Compares the [lineage](crate::cluster_state::lineage) of this node with those of its peers, and filters their messages.
//!
//! A lineage is a cluster ID and a generation, which each recovery or restore raises. Nodes exchange theirs in a handshake, the
//! [`Greeting`]. A node greets each link until a response with its own lineage *confirms* the link. If the lineages differ, the
//! peer is *foreign*: the node drops its messages and reports a problem. The [sightings](super::sightings) decide whether a later
//! generation stops this node.
//!
//! # Two nodes with one ID
//!
//! A node of a test system can have the ID of a real member, so only the lineage of a sender shows its cluster. QUIC streams carry
//! the lineage, and from feature level 7 so does each [`OpaqueMessage`](crate::node::OpaqueMessage). A message without one is
//! dropped if its sender's ID has greeted this node with another lineage, and no confirmed link leads to that ID. A joining node
//! that expects a lineage requires a confirmed link for every ID.
//!
//! # How the generations meet
//!
//! The survivor of a recovery or a restore dials the former members for 30 days, and they dial its address in their directory.
//!
//! # Clients
//!
//! CLI commands read the lineage from the file `node.lineage`, which the node writes within a second of learning it. From then on,
//! `access issue` writes it into a client's file. Such commands and clients refuse a node with another cluster ID or an earlier
//! generation. `Client::expect_lineage` does the same for any other client.

use core::time::Duration;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::base::features::LINEAGE;
use crate::base::id::{NodeId, PeerName};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::cluster_state::lineage::{Lineage, Origin, random_cluster_id};
use crate::cluster_state::session::ControlEntry;
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::protocol::message::{Greeting, PeerMessage};
use crate::node::{Peer, Problem};
use crate::raft;

/// Time for which a node counts as foreign after its last greeting.
pub(super) const FOREIGN_NODE_TTL: Duration = Duration::from_secs(10);
/// Maximum number of foreign nodes that are remembered. Further ones are ignored.
pub(super) const FOREIGN_NODES_MAX: usize = 64;

/// What this node knows about the lineages of its peers.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Lineages {
    /// The lineage that the driver has announced for the following messages. It applies to those that carry none.
    pub(in crate::node) announced_lineage: Option<Lineage>,
    /// Links that are up, and have not shown the lineage of this node yet.
    unconfirmed_links: BTreeSet<PeerName>,
    next_greeting_at: Instant,
    /// Nodes of other lineages.
    foreign_nodes: SortedMap<NodeId, ForeignLineage>,
    /// Time before which this leader does not propose a lineage again.
    next_proposal_at: Instant,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct ForeignLineage {
    lineage: Lineage,
    expires_at: Instant,
}

/// The cluster from which a message comes.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(in crate::node) enum SenderCluster {
    Own,
    Foreign,
    /// The message or this node has no lineage.
    Unknown,
}

/// What a greeting means for the rest of the node.
#[derive(Debug, PartialEq)]
pub(in crate::node) enum GreetingOutcome {
    NoAction,
    /// The sender has responded with the lineage of this node.
    SameLineage,
    /// The sender has a later generation of this cluster.
    LaterGeneration {
        /// The address that this node has dialed, if the greeting is the response from there.
        responder_address: Option<PeerName>,
    },
    /// A cluster with another cluster ID and the same initial voters, which was never recovered, counts this node as a member.
    ClaimedByOtherCluster,
}

/// How another lineage relates to that of this node: see [`Lineage::is_independent_of`].
#[derive(Clone, Copy, PartialEq)]
enum Relation {
    /// Another generation of this cluster, or a second bootstrap.
    Related,
    /// A copy that an operator has deliberately given a new cluster ID, such as a test system.
    Independent,
}

impl Lineages {
    /// Greets the node at a link that has come up, as soon as this node can send.
    pub(in crate::node) fn on_connected(&mut self, cx: &mut Context, address: &PeerName) {
        if !cx.can_send_without_delay() {
            // The greeting below is dropped, so it must be repeated as soon as possible.
            self.next_greeting_at = cx.now;
        } else if self.unconfirmed_links.is_empty() {
            // The retry timer is not running yet.
            self.next_greeting_at = cx.now + cx.election_timeout_max();
        }
        self.unconfirmed_links.insert(address.clone());
        send_greeting(cx, address);
    }

    /// Returns what a message shows about the cluster of its sender.
    pub(in crate::node) fn sender_cluster(
        &self,
        cx: &Context,
        from: NodeId,
        lineage_in_envelope: Option<Lineage>,
        message: &PeerMessage,
    ) -> SenderCluster {
        let lineage_in_greeting =
            if let PeerMessage::Greeting(greeting) = message { Some(greeting.lineage) } else { None };

        let sender_lineage = lineage_in_greeting.or(lineage_in_envelope).or(self.announced_lineage);
        if let Some(sender_lineage) = sender_lineage
            && let Some(own_lineage) = cx.lineage()
        {
            return if sender_lineage == own_lineage { SenderCluster::Own } else { SenderCluster::Foreign };
        }
        let needs_confirmation = cx.is_joining_expected_lineage() || self.is_known_as_foreign(cx, from);
        if needs_confirmation && !self.has_confirmed_link(cx, from) {
            SenderCluster::Foreign
        } else {
            SenderCluster::Unknown
        }
    }

    /// Checks whether a link to a node has shown the lineage of this node.
    fn has_confirmed_link(&self, cx: &Context, node: NodeId) -> bool {
        cx.links.connected_addresses_of(node).any(|address| !self.unconfirmed_links.contains(address))
    }

    /// Checks whether a process with this ID has named another lineage, even if a member has the ID, too.
    pub(in crate::node) fn is_known_as_foreign(&self, cx: &Context, node: NodeId) -> bool {
        self.foreign_nodes.get(&node).is_some_and(|foreign| cx.now < foreign.expires_at)
    }

    pub(in crate::node) fn handle_greeting(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        greeting: &Greeting,
    ) -> GreetingOutcome {
        let Some(own_lineage) = cx.lineage() else { return GreetingOutcome::NoAction };
        if cx.is_name_revoked(from) {
            // The sender may be a revoked member from before a restore. It halts only if it learns of the later generation, so it
            // still gets a response.
            let is_earlier_generation =
                greeting.lineage != own_lineage && own_lineage.continues(&greeting.lineage);
            if is_earlier_generation && !greeting.is_response {
                respond_to_greeting(cx, from, greeting);
            }
            return GreetingOutcome::NoAction;
        }
        let is_same_lineage = greeting.lineage == own_lineage;
        let dialed_address = &greeting.dialed;
        let is_response_from_dialed_node =
            greeting.is_response && cx.links.node_at(dialed_address) == Some(from);
        if is_response_from_dialed_node {
            let has_changed = cx.links.set_leads_to_other_cluster(dialed_address, !is_same_lineage);
            if has_changed {
                cx.update_links();
            }
        }
        if !is_same_lineage {
            self.record_foreign(cx, from, greeting);
        } else if self.is_known_as_foreign(cx, from) {
            // A foreign node has the same ID as the sender, so only the greeting shows which address to dial.
            cx.add_temporary_peer(from, &greeting.address);
        }
        if !greeting.is_response {
            respond_to_greeting(cx, from, greeting);
        }
        let is_later_generation = !is_same_lineage && greeting.lineage.continues(&own_lineage);
        let has_other_cluster_id = greeting.lineage.cluster() != own_lineage.cluster();
        if is_same_lineage && is_response_from_dialed_node {
            self.unconfirmed_links.remove(dialed_address);
            GreetingOutcome::SameLineage
        } else if is_later_generation {
            GreetingOutcome::LaterGeneration {
                responder_address: is_response_from_dialed_node.then(|| dialed_address.clone()),
            }
        } else if has_other_cluster_id && may_be_from_original_cluster(cx, from, greeting) {
            GreetingOutcome::ClaimedByOtherCluster
        } else {
            GreetingOutcome::NoAction
        }
    }

    /// Remembers a node of another lineage, and dials it if this node needs a link to it.
    fn record_foreign(&mut self, cx: &mut Context, from: NodeId, greeting: &Greeting) {
        self.foreign_nodes.retain(|_, foreign| cx.now < foreign.expires_at);
        if self.foreign_nodes.len() < FOREIGN_NODES_MAX || self.foreign_nodes.contains_key(&from) {
            self.foreign_nodes.insert(
                from,
                ForeignLineage { lineage: greeting.lineage, expires_at: cx.now + FOREIGN_NODE_TTL },
            );
        }
        // Clusters with different initial voters find out which of them is older, which needs a link in each direction.
        let has_other_initial_voters =
            greeting.initial_voters.is_some() && greeting.initial_voters.as_ref() != cx.initial_voters();
        let needs_link = !cx.is_member(from) || has_other_initial_voters;
        let is_own_id = from == cx.config.id;
        if needs_link && !is_own_id && !has_other_address(cx, from, &greeting.address) {
            cx.add_temporary_peer(from, &greeting.address);
        } else if has_other_initial_voters && cx.is_member(from) && !is_own_id {
            // A member has the same ID as the sender. That ID counts as foreign until the member names its initial voters again.
            let initial_voters_request = PeerMessage::Formation(cx.formation.greeting());
            cx.send_to(from, initial_voters_request);
        }
    }

    /// Returns the problem about a node of another lineage, or about a former member that still runs. An independent cluster,
    /// such as a test system, comes last, so that it does not hide the others.
    pub(in crate::node) fn problem(&self, cx: &Context) -> Option<Problem> {
        self.foreign_node_problem(cx, Relation::Related)
            .or_else(|| former_member_problem(cx))
            .or_else(|| self.foreign_node_problem(cx, Relation::Independent))
    }

    /// Returns the problem about the first foreign node whose lineage has this relation to that of this node.
    fn foreign_node_problem(&self, cx: &Context, relation: Relation) -> Option<Problem> {
        let relation_of = |lineage: &Lineage| {
            let is_independent =
                cx.lineage().is_some_and(|own_lineage| lineage.is_independent_of(&own_lineage));
            if is_independent { Relation::Independent } else { Relation::Related }
        };
        let mut unexpired_nodes =
            self.foreign_nodes.iter().filter(|(_, foreign)| cx.now < foreign.expires_at);
        let (node, foreign) =
            unexpired_nodes.find(|(_, foreign)| relation_of(&foreign.lineage) == relation)?;
        Some(Problem::OtherCluster { node: *node, lineage: Some(foreign.lineage) })
    }
}

impl Part for Lineages {
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        if cx.lineage().is_some() {
            let must_greet = !self.unconfirmed_links.is_empty() && cx.can_send_without_delay();
            must_greet.then_some(self.next_greeting_at)
        } else {
            let must_propose_lineage = cx.metadata().feature_level() >= LINEAGE && cx.is_leader();
            must_propose_lineage.then_some(self.next_proposal_at)
        }
    }

    /// Proposes a lineage if the cluster has none, and otherwise greets the unconfirmed links again.
    fn handle_timeout(&mut self, cx: &mut Context) {
        let is_due = self.deadline(cx).is_some_and(|due_at| due_at <= cx.now);
        if !is_due {
            return;
        }
        if cx.lineage().is_none() {
            self.next_proposal_at = cx.now + cx.election_timeout_max();
            let encoded_entry =
                ControlEntry::BeginLineage(random_cluster_id(cx.seed)).encode_at(cx.cluster_time());
            // A `Note` appends an internal entry, for which no client waits.
            cx.handle_raft(raft::Input::Note(encoded_entry));
            return;
        }
        self.next_greeting_at = cx.now + cx.election_timeout_max();
        self.unconfirmed_links.retain(|address| cx.links.node_at(address).is_some());
        for address in &self.unconfirmed_links {
            send_greeting(cx, address);
        }
    }
}

/// Returns the problem about a member from before the recovery that still answers at its address.
fn former_member_problem(cx: &Context) -> Option<Problem> {
    let recovery = cx.cluster_state.forced_recovery()?;
    for (node, address) in recovery.former_members.iter() {
        if cx.links.node_at(address) == Some(*node) {
            return Some(Problem::OtherCluster { node: *node, lineage: None });
        }
    }
    None
}

/// Checks whether this node handles a message from another lineage.
pub(in crate::node) fn accepts_from_other_lineage(cx: &Context, message: &PeerMessage) -> bool {
    // A joining node would mistake the initial voters of the other cluster for those of its own.
    let is_joining = cx.raft.is_none();
    if is_joining { matches!(message, PeerMessage::Greeting(_)) } else { message.may_cross_lineages() }
}

/// Greets the node at a link that is up.
pub(super) fn send_greeting(cx: &mut Context, address: &PeerName) {
    let node = cx.links.node_at(address).expect("only a link that is up is greeted");
    send_greeting_over(cx, node, address, None);
}

/// Responds over each link that leads to the ID `to`, because it is unknown which of them leads to the sender.
fn respond_to_greeting(cx: &mut Context, to: NodeId, greeting: &Greeting) {
    for address in cx.links.up_addresses_of(to).cloned().collect::<Vec<PeerName>>() {
        send_greeting_over(cx, to, &address, Some(greeting));
    }
}

/// Sends a greeting over the link to `address`. It is a response if `responds_to` is given, and otherwise a request.
fn send_greeting_over(cx: &mut Context, to: NodeId, address: &PeerName, responds_to: Option<&Greeting>) {
    let Some(lineage) = cx.lineage() else { return };
    let origin = match cx.cluster_state.generation_info() {
        Some(generation_info) => generation_info.origin,
        // A joining node does not know how its generation began. `Restore` is the safe choice: a restored node is never taken
        // as the replacement of the member with its ID.
        None => Origin::Restore,
    };
    let dialed = match responds_to {
        Some(request) => request.dialed.clone(),
        None => address.clone(),
    };
    let greeting = Greeting {
        lineage,
        origin,
        initial_voters: cx.initial_voters().cloned(),
        address: cx.config.address.clone(),
        dialed,
        is_response: responds_to.is_some(),
        knows_recipient: cx.is_member(to),
    };
    if cx.can_send_without_delay() {
        let awaited_raft_write = None;
        cx.send_when_durable(
            Peer::Address(address.clone()),
            PeerMessage::Greeting(Box::new(greeting)),
            awaited_raft_write,
        );
    }
}

/// Checks whether a greeting may come from the original cluster, whose initial voters have bootstrapped this one by mistake.
fn may_be_from_original_cluster(cx: &Context, from: NodeId, greeting: &Greeting) -> bool {
    let counts_this_node_as_member = greeting.knows_recipient && !cx.was_removed(from);
    let is_this_cluster_unrestored = cx
        .cluster_state
        .generation_info()
        .is_some_and(|generation_info| generation_info.origin != Origin::Restore);
    let has_same_bootstrap =
        greeting.origin == Origin::Bootstrap && greeting.initial_voters.as_ref() == cx.initial_voters();
    counts_this_node_as_member && is_this_cluster_unrestored && has_same_bootstrap
}

/// Returns whether `node` is connected or a temporary peer at an address besides `address`, where no other lineage has responded.
fn has_other_address(cx: &Context, node: NodeId, address: &PeerName) -> bool {
    let mut known_addresses = cx.links.connected_addresses_of(node).chain(cx.links.temporary_address(node));
    known_addresses.any(|known| known != address && !cx.links.leads_to_other_cluster(known))
}

#[cfg(test)]
mod tests;
