//! Decides whether a later generation of the cluster has superseded this node, or only runs beside it.
//!
//! # The problem
//!
//! After a recovery or a restore, the nodes that were lost must stop when they return, or two clusters accept writes. But a
//! test system that was made from a backup or a copy is a later generation, too, and must not stop production.
//!
//! # The rule
//!
//! A real successor *displaces* a member: it answers at the member's address in the directory, or it is that member after a
//! `recover`. The member cannot run at the same time. If it does, it *coexists* with the generation. The generation is then a
//! copy, and can never displace that member. [`verdict`] has the whole rule.
//!
//! # The evidence
//!
//! A *greeting* is the handshake in which nodes exchange their *lineage*: the ID and the generation of their cluster. While a node
//! sees a later generation, it greets the members, and records those that respond as coexisting. In a periodic *review*, it weighs
//! the evidence, and reports it to other members in a [`Sighting`]. From feature level 7, the leader writes the coexisting members
//! to the log, so that no restart forgets them.
//!
//! A member may only seem displaced, because this node has just started, is cut off from the member, or has an outdated directory.
//! So the node first catches up, and then asks the other members for 3.5 s. Any of them can *object* by listing that member as
//! coexisting, and none of them accepts a change meanwhile. Then the node halts, and tells them. They halt too, unless they have an
//! objection, or find one within the same period.
//!
//! A node that has halted does not start again, unless its disk fails to record that.

mod verdict;

use core::time::Duration;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use self::verdict::{Evidence, IdStatus, Verdict, classify};
use super::lineage::{FOREIGN_NODE_TTL, FOREIGN_NODES_MAX, send_greeting};
use crate::base::features::COEXISTING_GENERATIONS;
use crate::base::id::{NodeId, PeerName};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::cluster_state::lineage::{Coexistence, Generation, Lineage, Origin, Superseded};
use crate::cluster_state::session::ControlEntry;
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::protocol::message::{Greeting, PeerMessage, Sighting};
use crate::raft::{self, Entry};

const REVIEW_INTERVAL: Duration = Duration::from_millis(500);
/// Consecutive reviews in which a member must seem displaced. They outlast the time in which members connect to a node that starts.
/// The limit is in reviews and not in seconds, because a process that was paused has observed nothing meanwhile.
const HALT_AFTER_REVIEWS: u32 = 8;
/// Time for which the report of a displaced member stays valid. Its sender repeats it with each review.
const REPORT_TTL: Duration = REVIEW_INTERVAL.saturating_mul(3);
/// Maximum number of later generations that are tracked. Further ones are ignored.
const LATER_GENERATIONS_MAX: usize = 64;

/// What this node knows about later generations of its cluster.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Sightings {
    /// The generations that this node or another member has seen lately.
    later_generations: SortedMap<Generation, LaterGeneration>,
    /// The members that have coexisted with each generation, whether or not the log records that yet.
    coexistence: Coexistence,
    next_review_at: Instant,
    /// Whether a later generation seemed to displace a member at the last check.
    expects_halt: bool,
}

/// A later generation that runs.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct LaterGeneration {
    /// Time at which the generation is forgotten, unless it is seen again.
    expires_at: Instant,
    /// Its nodes that have greeted this one.
    greeting_nodes: SortedMap<NodeId, GreetingNode>,
    reported_displacement: Option<ReportedDisplacement>,
    /// A member that has halted because it found itself superseded by this generation.
    halted_member: Option<NodeId>,
    /// Consecutive reviews in which this generation has seemed to displace a member.
    suspicious_reviews: u32,
}

/// A node of a later generation that has greeted this node.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct GreetingNode {
    expires_at: Instant,
    /// How its generation began, according to its greeting.
    origin: Origin,
    /// The addresses at which the node has answered.
    addresses: BTreeSet<PeerName>,
}

/// The report of a peer that the generation has displaced `member`.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct ReportedDisplacement {
    member: NodeId,
    expires_at: Instant,
}

/// A reason to halt, unless a member objects.
#[derive(Clone, Copy)]
struct Suspicion {
    /// The node of the later generation that has greeted this one, or the member that has halted for it.
    witness: NodeId,
    /// The displaced member. `None` if the witness has halted without naming one, as releases before 0.1.5 do.
    displaced: Option<NodeId>,
}

impl Sightings {
    /// Loads the coexisting members from the log of a node that starts. Uncommitted entries count, because they record observations.
    pub(in crate::node) fn load_coexisting_members(&mut self, entries: &[Entry]) {
        for command in entries.iter().filter_map(Entry::command) {
            if let Some(ControlEntry::Coexisted(generation, members)) = ControlEntry::decode(command) {
                self.coexistence.record(generation, members);
            }
        }
    }

    /// Returns whether this node is about to halt, unless a member objects.
    pub(in crate::node) fn expects_halt(&self) -> bool {
        self.expects_halt
    }

    pub(in crate::node) fn is_review_due(&self, cx: &Context) -> bool {
        self.deadline(cx).is_some_and(|due_at| due_at <= cx.now)
    }

    /// Records the greeting of a node of a later generation.
    ///
    /// `answering_address` is the address at which that node has answered a greeting of this one, if it has.
    pub(in crate::node) fn record_greeting(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        greeting: &Greeting,
        answering_address: Option<PeerName>,
    ) {
        let expires_at = cx.now + FOREIGN_NODE_TTL;
        let Some(later_generation) = self.track_generation(cx, greeting.lineage.generation()) else { return };
        let greeting_nodes = &mut later_generation.greeting_nodes;
        if greeting_nodes.len() < FOREIGN_NODES_MAX || greeting_nodes.contains_key(&from) {
            let greeting_node = greeting_nodes.entry(from).or_insert_with(|| GreetingNode {
                expires_at,
                origin: greeting.origin,
                addresses: BTreeSet::new(),
            });
            greeting_node.expires_at = expires_at;
            if let Some(address) = answering_address {
                greeting_node.addresses.insert(address);
            }
        }
        self.update_expects_halt(cx);
    }

    /// Records that `node` has answered with this node's own lineage, and so coexists with all later generations that run.
    pub(in crate::node) fn record_coexisting_member(&mut self, cx: &Context, node: NodeId) {
        if !cx.is_member(node) {
            return;
        }
        for (generation, later_generation) in self.later_generations.iter() {
            if cx.now < later_generation.expires_at {
                self.coexistence.record(*generation, [node]);
            }
        }
        self.update_expects_halt(cx);
    }

    /// Handles what another member knows, and responds if this node knows more.
    pub(in crate::node) fn handle_sighting(&mut self, cx: &mut Context, from: NodeId, sighting: Sighting) {
        let Sighting { generation, coexisting: reported_coexisting, displaced } = sighting;
        let Some(later_generation) = self.track_generation(cx, generation) else { return };
        if let Some(member) = displaced {
            later_generation.reported_displacement =
                Some(ReportedDisplacement { member, expires_at: cx.now + REPORT_TTL });
        }
        // The sender may have missed the removal of the displaced member. Listing that member as coexisting refutes the report.
        let removed_member = match displaced {
            Some(member) if was_removed_by_operator(cx, member) => Some(member),
            Some(_) | None => None,
        };
        let candidates = reported_coexisting.iter().copied().chain(removed_member);
        self.coexistence.record(generation, candidates.filter(|node| cx.was_ever_member(*node)));
        let own_coexisting = self.coexisting_members(cx, generation);
        let knows_more = !own_coexisting.is_subset(&reported_coexisting);
        if knows_more && cx.can_send_without_delay() {
            let coexisting = own_coexisting.union(&reported_coexisting).copied().collect();
            send_sighting(cx, from, Sighting { generation, coexisting, displaced: None });
        }
        self.update_expects_halt(cx);
    }

    /// Records that another member has halted because a later generation has superseded it.
    pub(in crate::node) fn on_peer_halted(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        superseding_lineage: Lineage,
    ) {
        if cx.lineage().is_some_and(|own_lineage| superseding_lineage.continues(&own_lineage))
            && let Some(later_generation) = self.track_generation(cx, superseding_lineage.generation())
        {
            later_generation.halted_member = Some(from);
            self.update_expects_halt(cx);
        }
    }

    /// Gathers and shares the evidence. Returns the reason to halt, if there is one.
    ///
    /// `is_caught_up` says whether this node has applied all entries that it can get.
    pub(in crate::node) fn review(&mut self, cx: &mut Context, is_caught_up: bool) -> Option<Superseded> {
        self.later_generations.retain(|_, later_generation| {
            later_generation.greeting_nodes.retain(|_, greeting_node| cx.now < greeting_node.expires_at);
            cx.now < later_generation.expires_at
        });
        self.update_expects_halt(cx);
        self.next_review_at = cx.now + REVIEW_INTERVAL;
        if !cx.can_send_without_delay() {
            return None;
        }
        for generation in self.later_generations.keys().copied().collect::<Vec<Generation>>() {
            let own_suspicion = if is_caught_up { self.own_suspicion(cx, generation) } else { None };
            let suspicion = own_suspicion.or_else(|| self.suspicion_from_halted_peer(cx, generation));
            let seems_to_displace_member = self.seems_to_displace_member(cx, generation);
            // A displacement that this node sees before it has caught up neither counts nor resets the count.
            let counts_towards_halt = suspicion.is_some() || self.is_displacement_reported(cx, generation);
            self.share_evidence(cx, generation, suspicion.and_then(|suspicion| suspicion.displaced));
            self.greet_members_not_known_to_coexist(cx, generation);
            let later_generation =
                self.later_generations.get_mut(&generation).expect("the loop removes no generation");
            if !seems_to_displace_member {
                later_generation.suspicious_reviews = 0;
            } else if counts_towards_halt {
                later_generation.suspicious_reviews = later_generation.suspicious_reviews.saturating_add(1);
            }
            if later_generation.suspicious_reviews >= HALT_AFTER_REVIEWS
                && let Some(Suspicion { witness, .. }) = suspicion
            {
                let cluster_id = cx.lineage()?.cluster();
                return Some(Superseded { by: Lineage::new(cluster_id, generation), witness });
            }
        }
        None
    }

    /// Records that a generation runs. If it is new, greets the members to learn which of them coexist with it.
    ///
    /// Returns `None` if the generation is not later than that of this node, or if too many are tracked.
    fn track_generation(&mut self, cx: &mut Context, generation: Generation) -> Option<&mut LaterGeneration> {
        let own_generation = cx.cluster_state.lineage()?.generation();
        if generation <= own_generation {
            return None;
        }
        if !self.later_generations.contains_key(&generation) {
            if self.later_generations.len() >= LATER_GENERATIONS_MAX {
                return None;
            }
            if self.later_generations.is_empty() {
                self.next_review_at = cx.now + REVIEW_INTERVAL;
            }
            self.coexistence.record(generation, [cx.config.id]);
            self.greet_members_not_known_to_coexist(cx, generation);
        }
        let later_generation = self.later_generations.entry(generation).or_default();
        later_generation.expires_at = cx.now + FOREIGN_NODE_TTL;
        Some(later_generation)
    }

    /// Recomputes `expects_halt`. If it becomes true, a review is due at once, which tells the other members.
    fn update_expects_halt(&mut self, cx: &Context) {
        let expects_halt =
            self.later_generations.keys().any(|generation| self.seems_to_displace_member(cx, *generation));
        if expects_halt && !self.expects_halt {
            self.next_review_at = cx.now;
        }
        self.expects_halt = expects_halt;
    }

    /// Checks whether a generation seems to displace a member, according to this node or another one.
    fn seems_to_displace_member(&self, cx: &Context, generation: Generation) -> bool {
        self.own_suspicion(cx, generation).is_some()
            || self.suspicion_from_halted_peer(cx, generation).is_some()
            || self.is_displacement_reported(cx, generation)
    }

    /// Returns the first displacement that the greetings to this node show.
    fn own_suspicion(&self, cx: &Context, generation: Generation) -> Option<Suspicion> {
        self.verdicts(cx, generation).into_iter().find_map(|(witness, verdict)| match verdict {
            Verdict::Displaces(member) => Some(Suspicion { witness, displaced: Some(member) }),
            Verdict::CoexistingCopy | Verdict::Unrelated => None,
        })
    }

    /// Checks whether a peer reports a displaced member, and this node has no objection.
    fn is_displacement_reported(&self, cx: &Context, generation: Generation) -> bool {
        let Some(later_generation) = self.later_generations.get(&generation) else { return false };
        let Some(report) = later_generation.reported_displacement else { return false };
        cx.now < report.expires_at && !self.coexisting_members(cx, generation).contains(&report.member)
    }

    /// Returns the suspicion that follows from the halt of another member, unless this node has an objection.
    fn suspicion_from_halted_peer(&self, cx: &Context, generation: Generation) -> Option<Suspicion> {
        let later_generation = self.later_generations.get(&generation)?;
        let witness = later_generation.halted_member?;
        let displaced = later_generation.reported_displacement.map(|report| report.member);
        let has_objection = match displaced {
            Some(member) => self.coexisting_members(cx, generation).contains(&member),
            None => {
                self.verdicts(cx, generation).iter().any(|(_, verdict)| *verdict == Verdict::CoexistingCopy)
            }
        };
        if has_objection { None } else { Some(Suspicion { witness, displaced }) }
    }

    /// Classifies each node of a generation that has greeted this one.
    fn verdicts(&self, cx: &Context, generation: Generation) -> Vec<(NodeId, Verdict)> {
        let coexisting = self.coexisting_members(cx, generation);
        let Some(later_generation) = self.later_generations.get(&generation) else { return Vec::new() };
        later_generation
            .greeting_nodes
            .iter()
            .map(|(node, greeting_node)| (*node, classify(greeting_node.evidence(cx, *node), &coexisting)))
            .collect()
    }

    /// Returns the members that have coexisted with a generation, according to this node or the replicated state.
    fn coexisting_members(&self, cx: &Context, generation: Generation) -> BTreeSet<NodeId> {
        self.coexistence
            .coexisting_members_of(generation)
            .chain(cx.cluster_state.coexistence().coexisting_members_of(generation))
            .collect()
    }

    fn greet_members_not_known_to_coexist(&self, cx: &mut Context, generation: Generation) {
        let coexisting = self.coexisting_members(cx, generation);
        let members_to_greet = cx.other_members().filter(|member| !coexisting.contains(member));
        let addresses: Vec<PeerName> =
            members_to_greet.flat_map(|member| cx.links.connected_addresses_of(member)).cloned().collect();
        for address in addresses {
            send_greeting(cx, &address);
        }
    }

    /// Asks all members for an objection if a member seems `displaced`. Otherwise gets the coexisting members into the log.
    fn share_evidence(&self, cx: &mut Context, generation: Generation, displaced: Option<NodeId>) {
        let coexisting = self.coexisting_members(cx, generation);
        let logged_count = cx.cluster_state.coexistence().coexisting_members_of(generation).count();
        let is_missing_from_log =
            cx.metadata().feature_level() >= COEXISTING_GENERATIONS && logged_count < coexisting.len();
        if displaced.is_some() {
            for member in connected_members(cx) {
                send_sighting(cx, member, Sighting { generation, coexisting: coexisting.clone(), displaced });
            }
        } else if is_missing_from_log && cx.is_leader() {
            let entry = ControlEntry::Coexisted(generation, coexisting).encode_at(cx.cluster_time());
            // A `Note` appends an internal entry, for which no client waits.
            cx.handle_raft(raft::Input::Note(entry));
        } else if is_missing_from_log && let Some(leader) = cx.leader() {
            send_sighting(cx, leader, Sighting { generation, coexisting, displaced: None });
        }
    }
}

impl GreetingNode {
    fn evidence(&self, cx: &Context, node: NodeId) -> Evidence {
        let id_status = if cx.is_name_revoked(node) || was_removed_by_operator(cx, node) {
            IdStatus::RemovedOrRevoked
        } else if was_removed_by_recovery(cx, node) || cx.was_ever_member(node) {
            IdStatus::Member(node)
        } else {
            IdStatus::NeverMember
        };
        let is_at_answering_address = |member: &NodeId| {
            known_address_of(cx, *member).is_some_and(|address| self.addresses.contains(address))
                && !was_removed_by_operator(cx, *member)
        };
        Evidence {
            origin: self.origin,
            id_status,
            member_at_address: cx.other_members().find(is_at_answering_address),
        }
    }
}

impl Part for Sightings {
    fn deadline(&self, _: &Context) -> Option<Instant> {
        (!self.later_generations.is_empty()).then_some(self.next_review_at)
    }

    /// Does nothing: [`Sightings::review`] depends on other parts and can halt the node, so it runs after all of them.
    fn handle_timeout(&mut self, _: &mut Context) {}
}

/// Tells the other members that this node halts for a later generation, which they may not reach themselves.
pub(in crate::node) fn announce_superseded(cx: &mut Context, superseding_lineage: Lineage) {
    for member in connected_members(cx) {
        cx.send_to(member, PeerMessage::Superseded(superseding_lineage));
    }
}

fn send_sighting(cx: &mut Context, to: NodeId, sighting: Sighting) {
    cx.send_to(to, PeerMessage::Sighting(Box::new(sighting)));
}

fn connected_members(cx: &Context) -> Vec<NodeId> {
    cx.links
        .connected_nodes()
        .into_iter()
        .filter(|node| cx.is_member(*node) && *node != cx.config.id)
        .collect()
}

/// Returns the address at which a member is known to have run.
fn known_address_of(cx: &Context, member: NodeId) -> Option<&PeerName> {
    match cx.listing_of(member) {
        Some(listing) => {
            // An operator can add a member to the directory before it has ever started.
            let has_announced_itself = listing.claimed_disk_token().is_some();
            has_announced_itself.then_some(&listing.address)
        }
        // An initial member registers in the metadata before the directory lists it.
        None => cx.metadata().node(member).map(|record| &record.address),
    }
}

/// Checks whether a node was removed, other than by a recovery. After a restart, the removal may not count as committed yet.
fn was_removed_by_operator(cx: &Context, node: NodeId) -> bool {
    let is_removal_pending = cx.raft.as_ref().is_some_and(|raft| raft.has_pending_removal(node));
    (cx.was_removed(node) || is_removal_pending) && !was_removed_by_recovery(cx, node)
}

/// Checks whether this cluster's own recovery or restore has removed a node.
fn was_removed_by_recovery(cx: &Context, node: NodeId) -> bool {
    cx.cluster_state.forced_recovery().is_some_and(|recovery| recovery.former_members.contains_key(&node))
}

#[cfg(test)]
mod tests;
