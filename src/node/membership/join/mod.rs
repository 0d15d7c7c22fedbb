//! How a node joins an existing cluster, and how members announce a new address.
//!
//! ```text
//!   new node ──Announce──► any member ──Ask (redirect to the leader)──► new node
//!   new node ──Announce──► leader: append its listing │ add it as a learner │ send it a snapshot, one step at a time
//!   new node: save the snapshot, record that it has Joined, start Raft
//!   leader: promote it when it has caught up (changes/mod.rs)
//! ```
//!
//! An *announcement* carries the [`Listing`] that the sender wants in the replicated *directory*: its address, the token that
//! identifies its disk, and whether it is to vote. It also says whether the sender's log is intact, new or lost ([`Life`]).
//! The response is a [`Notice`]. `cx.formation` runs the bootstrap or the join, and its *standing* is its [`FormationState`].
//!
//! A joining node repeats its announcement, and each time the leader performs the next missing step. The progress is
//! in the log, so a lost message, a failover or a restart costs only a retry.
//!
//! A member also announces itself when the directory lists another address for it, and when it has not reached a leader
//! for a long time, because it may have missed the notice of its removal or the new address of the leader. A member
//! that receives such an announcement and knows no leader either passes on the new addresses that it knows, so all
//! members can change their addresses at the same time.
//!
//! A node that has learned its lineage (cluster ID) from the `join` command ignores the nodes of other lineages, and they ignore
//! it. So it enters no other cluster, even if one answers at its configured peers.
//!
//! # A damaged member
//!
//! A member that has lost its disk has forgotten its votes and acknowledgments. The leader therefore *suspends* it
//! first, which a quorum of the other voters must commit, and adds it again in a later term (see `raft/membership/mod.rs`).
//! Until the node has a snapshot again, it neither votes nor acknowledges entries. The leader rejects a node that
//! announces a member's ID with an *empty* disk, because the old disk may still be in use on another host.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::changes::{MemberTracker, effective_listing};
use crate::base::id::{LogIndex, NodeId, PeerName, Token};
use crate::base::machine::Machine;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::cluster_state::directory::Listing;
use crate::cluster_state::session::seal_listing;
use crate::formation::{self, FormationState, Refusal};
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::protocol::message::PeerMessage;
use crate::node::upgrades::versions::Compatibility;
use crate::node::{CallId, Life, Notice, Peer};
use crate::raft::{self, Change, ChangeError, Raft, SoftState, Step};
use crate::swim;

/// Number of members that are dialled at a time to find the cluster.
const DIALS_PER_ANNOUNCEMENT: usize = 3;
/// Interval between announcements, as a multiple of the longest election timeout.
const ANNOUNCEMENT_INTERVAL_ELECTION_TIMEOUTS: u32 = 2;

/// Progress of this node in joining its cluster.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct JoinState {
    /// Time of the next announcement, if the node has to announce itself.
    next_announcement_at: Option<Instant>,
    /// The node accepts a first snapshot only from this source.
    snapshot_source: Option<SnapshotSource>,
    /// ID of the last challenge ([`Notice::Prove`]) that this node has received. Its announcements repeat that ID.
    challenge_to_answer: Option<CallId>,
    /// Sequence number of the last challenge that this node has sent as the leader.
    last_challenge_number: u64,
    /// Members that were asked to confirm that their disks are damaged, with the ID that they must repeat.
    challenges: SortedMap<NodeId, CallId>,
    /// Number of members that were dialled so far to find the cluster. It rotates the choice of the next ones.
    dialled_count: usize,
    /// Members that have reported the removal of this node.
    removal_reported_by: BTreeSet<NodeId>,
}

/// The leader that has accepted the announcement.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct SnapshotSource {
    leader: NodeId,
    /// Lowest index of a first snapshot.
    index_min: LogIndex,
}

/// Step that a leader takes for a node that announces itself.
#[derive(Debug, PartialEq)]
pub(in crate::node) enum JoinStep {
    Nothing,
    /// Write this listing of the node to the directory.
    AppendListing(Listing),
    /// Add the node as a learner.
    AddLearner(Change),
    /// Suspend the member, whose disk is damaged.
    Suspend,
    SendSnapshot,
    /// Transfer the leadership, because a suspended node can be added again only in a later term.
    HandOver,
    Refuse(Refusal),
}

/// The result of [`handle_announcement`].
#[derive(PartialEq)]
pub(in crate::node) enum AnnouncementOutcome {
    /// Nothing is left to do.
    Handled,
    /// This node leads, and has to take the [next step](next_join_step) for the sender.
    NeedsJoinStep,
}

/// The address of `node`, which is to be sent to the member `to`.
struct AddressUpdate {
    to: NodeId,
    node: NodeId,
    address: PeerName,
}

impl JoinState {
    /// Checks that this node accepts a first snapshot at `index` from `node`.
    pub(in crate::node) fn is_snapshot_source(&self, node: NodeId, index: LogIndex) -> bool {
        self.snapshot_source.is_some_and(|source| source.leader == node && source.index_min <= index)
    }

    /// Schedules the next announcement, or stops the announcements when the node no longer needs them.
    fn update_announcement_schedule(&mut self, cx: &Context) {
        let interval = cx.election_timeout_max() * ANNOUNCEMENT_INTERVAL_ELECTION_TIMEOUTS;
        let announce_at = match cx.formation.standing() {
            FormationState::Joining { .. } => Some(cx.now),
            FormationState::Formed(_) | FormationState::Joined { .. } => {
                needs_announcement(cx).then(|| cx.now + interval)
            }
            FormationState::Fresh
            | FormationState::Pledged(_)
            | FormationState::Damaged
            | FormationState::Removed => None,
        };
        if announce_at.is_none() {
            self.next_announcement_at = None;
            return;
        }
        // An announcement that is already scheduled keeps its time.
        if self.next_announcement_at.is_none() {
            self.next_announcement_at = announce_at;
        }
    }

    /// Stops the announcements if a new connection has ended the need for them.
    pub(in crate::node) fn on_connected(&mut self, cx: &Context) {
        let is_announcing = self.next_announcement_at.is_some();
        if is_announcing {
            self.update_announcement_schedule(cx);
        }
    }

    fn announce_if_due(&mut self, cx: &mut Context) {
        let is_due = self.next_announcement_at.is_some_and(|at| at <= cx.now);
        if !is_due {
            return;
        }
        let interval = cx.election_timeout_max() * ANNOUNCEMENT_INTERVAL_ELECTION_TIMEOUTS;
        self.next_announcement_at = Some(cx.now + interval);
        let log_state = match cx.formation.standing() {
            // `repairs` is set if a member joins again because its disk was damaged.
            FormationState::Joining { repairs: true, .. } => Life::Damaged,
            FormationState::Joining { repairs: false, .. } => Life::New,
            FormationState::Fresh
            | FormationState::Pledged(_)
            | FormationState::Formed(_)
            | FormationState::Joined { .. }
            | FormationState::Damaged
            | FormationState::Removed => Life::Member,
        };
        let announcement = PeerMessage::Announce {
            listing: cx.own_listing(),
            life: log_state,
            proves: self.challenge_to_answer,
        };
        // A node that is not a member always broadcasts.
        let leader = if cx.is_member(cx.config.id) { connected_leader(cx) } else { None };
        match leader {
            Some(leader) if leader == cx.config.id => append_listing_if_changed(cx, leader, cx.own_listing()),
            Some(leader) => cx.send_to(leader, announcement),
            None => self.broadcast_announcement(cx, &announcement, log_state),
        }
        self.update_announcement_schedule(cx);
    }

    /// Sends an announcement over all connections. Without any, dials some members that gossip knows.
    fn broadcast_announcement(&mut self, cx: &mut Context, announcement: &PeerMessage, log_state: Life) {
        let has_connection = cx.links.up_addresses().next().is_some();
        if !has_connection {
            self.dial_gossip_members(cx);
        }
        // These messages wait for no write of Raft.
        let depends_on = None;
        let connected_addresses: Vec<PeerName> = cx.links.up_addresses().cloned().collect();
        for address in connected_addresses {
            // The greeting names the initial voters, by which the peer detects another cluster of the same name.
            if log_state != Life::Member {
                let greeting = PeerMessage::Formation(cx.formation.greeting());
                cx.send_when_durable(Peer::Address(address.clone()), greeting, depends_on);
            }
            cx.send_when_durable(Peer::Address(address), announcement.clone(), depends_on);
        }
    }

    /// Asks a node to confirm its announcement. A message from an earlier start of the node may arrive late, and only
    /// a current one may lead to the suspension of a member.
    pub(in crate::node) fn send_challenge(&mut self, cx: &mut Context, node: NodeId, token: Token) {
        let next_challenge = cx.call_id(self.last_challenge_number + 1);
        // The same ID is sent until the node answers, because a new ID would invalidate an answer that is on its way.
        let challenge = *self.challenges.entry(node).or_insert(next_challenge);
        // The counter advances only if `next_challenge` was inserted.
        self.last_challenge_number = self.last_challenge_number.max(challenge.number);
        cx.send_notice(node, token, Notice::Prove(challenge));
    }

    /// Returns whether an announcement repeats the ID of this node's challenge.
    pub(in crate::node) fn has_answered_challenge(
        &self,
        node: NodeId,
        repeated_challenge: Option<CallId>,
    ) -> bool {
        repeated_challenge.is_some() && self.challenges.get(&node).copied() == repeated_challenge
    }

    /// Handles the answer to an announcement.
    pub(in crate::node) fn handle_notice(&mut self, cx: &mut Context, from: NodeId, notice: Notice) {
        match notice {
            // A redirect to the leader, or the new address of another member.
            Notice::Ask { leader, address } => {
                if leader != cx.config.id {
                    cx.add_temporary_peer(leader, &address);
                }
            }
            // The leader has accepted the announcement. It names an index once this node is a member.
            Notice::Noted { begins: snapshot_index_min } => {
                self.snapshot_source =
                    snapshot_index_min.map(|index_min| SnapshotSource { leader: from, index_min });
            }
            // The announcements repeat this challenge already.
            Notice::Prove(challenge) if self.challenge_to_answer == Some(challenge) => {}
            Notice::Prove(challenge) => {
                self.challenge_to_answer = Some(challenge);
                // A node that is announcing itself answers at once.
                if let Some(announce_at) = &mut self.next_announcement_at
                    && *announce_at > cx.now
                {
                    *announce_at = cx.now;
                }
            }
            Notice::Refused(refusal) => {
                cx.formation.handle(cx.now, formation::Input::Refused(refusal));
            }
        }
    }

    /// Handles a report that this node was removed.
    ///
    /// The report takes effect when a majority of the voters that this node knows has sent it, so no single peer can
    /// stop a node. The node counts itself if its own log contains the removal. Until then it keeps running, because
    /// the others may need its vote to elect the leader that commits the removal (Raft thesis §4.2.2). A node without
    /// a log only treats the report as a refusal of its join.
    pub(in crate::node) fn handle_removal_notice(&mut self, cx: &mut Context, from: NodeId) {
        let Some(raft) = &cx.raft else {
            let refusal = Refusal::WasRemoved { peer: from };
            return cx.formation.handle(cx.now, formation::Input::Refused(refusal));
        };
        let membership = raft.membership();
        let own_id = cx.config.id;
        let is_removal_in_log = raft.is_removal_in_log();
        if from != own_id {
            self.removal_reported_by.insert(from);
        }
        self.removal_reported_by.retain(|node| membership.is_voter(*node));
        let mut confirming_voters = self.removal_reported_by.clone();
        if is_removal_in_log {
            confirming_voters.insert(own_id);
        }
        if membership.is_quorum(&confirming_voters) {
            // `PutOut` confirms the removal, after which the node halts.
            cx.formation.handle(cx.now, formation::Input::PutOut);
        }
    }

    /// Updates links and announcements after a change of the membership or the directory.
    pub(in crate::node) fn update_links_and_announcements(&mut self, cx: &mut Context) {
        cx.update_links();
        self.update_announcement_schedule(cx);
    }

    /// Dials some live members to ask them for the leader. Called when this node has no connections.
    fn dial_gossip_members(&mut self, cx: &mut Context) {
        let Some(swim) = cx.swim.as_deref() else { return };
        let is_live_peer = |member: &swim::Member| member.state.is_live() && member.record.id != cx.config.id;
        let live_peers: Vec<NodeId> =
            swim.members().filter(is_live_peer).map(|member| member.record.id).collect();
        for dial_number in 0..live_peers.len().min(DIALS_PER_ANNOUNCEMENT) {
            let node = live_peers[(self.dialled_count + dial_number) % live_peers.len()];
            if let Some(address) = cx.gossiped_address(node) {
                cx.add_temporary_peer(node, &address);
            }
        }
        self.dialled_count += DIALS_PER_ANNOUNCEMENT;
    }
}

impl Part for JoinState {
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        [self.next_announcement_at, cx.links.deadline()].into_iter().flatten().min()
    }

    fn handle_timeout(&mut self, cx: &mut Context) {
        let has_any_peer_expired = cx.links.remove_expired(cx.now);
        let has_redialled = cx.links.redial_misdirected(cx.now, &mut cx.outputs);
        if has_any_peer_expired || has_redialled {
            cx.update_links();
        }
        self.announce_if_due(cx);
    }

    fn handle_soft_state_change(&mut self, cx: &mut Context, _: SoftState) {
        self.challenges.clear();
        self.update_announcement_schedule(cx);
    }

    fn handle_membership_change(&mut self, cx: &mut Context) {
        self.challenges.retain(|node, _| cx.is_member(*node));
        self.update_links_and_announcements(cx);
    }
}

/// Checks whether a member has another address than the directory lists, or has lost contact with its cluster.
fn needs_announcement(cx: &Context) -> bool {
    let Some(raft) = &cx.raft else { return false };
    let is_member = cx.is_member(cx.config.id);
    let is_listing_current = cx.listing_of(cx.config.id) == Some(&cx.own_listing());
    let is_only_member = raft.membership().members().eq([cx.config.id]);
    !is_member || !is_listing_current || (connected_leader(cx).is_none() && !is_only_member)
}

/// Returns the leader, unless this node has no connection to it.
///
/// A node can receive messages from a leader whose new address it has missed, and so cannot dial.
fn connected_leader(cx: &Context) -> Option<NodeId> {
    let leader = cx.leader()?;
    let is_reachable = leader == cx.config.id || cx.links.connected_address_of(leader).is_some();
    is_reachable.then_some(leader)
}

/// Handles the announcement of a node, apart from the steps that only the leader takes.
pub(in crate::node) fn handle_announcement(
    cx: &mut Context,
    from: NodeId,
    listing: &Listing,
) -> AnnouncementOutcome {
    if cx.raft.is_none() {
        return AnnouncementOutcome::Handled;
    }
    cx.add_temporary_peer(from, &listing.address);
    if cx.was_removed(from) {
        cx.notify_removed(from);
        return AnnouncementOutcome::Handled;
    }
    match cx.leader() {
        Some(leader) if leader == cx.config.id => return AnnouncementOutcome::NeedsJoinStep,
        Some(leader) => {
            if let Some(address) = cx.address_of(leader) {
                cx.send_notice(from, listing.token, Notice::Ask { leader, address });
            }
        }
        None => forward_new_addresses(cx, from, listing.address.clone()),
    }
    AnnouncementOutcome::Handled
}

/// Passes on new addresses while there is no leader.
///
/// Only a leader can write a new address to the directory, and without votes from the new addresses there is no
/// leader. So the members send each other these addresses in the same notice that otherwise carries the address
/// of the leader.
fn forward_new_addresses(cx: &mut Context, from: NodeId, sender_address: PeerName) {
    let raft = cx.raft.as_ref().expect("only a member handles an announcement");
    let other_members = raft.membership().members().filter(|node| *node != from && *node != cx.config.id);
    let has_moved = |node: NodeId, address: &PeerName| {
        cx.listing_of(node).is_none_or(|listing| listing.address != *address)
    };
    let has_sender_moved = has_moved(from, &sender_address);
    let mut updates = Vec::new();
    for node in other_members {
        let Some(connected_address) = cx.links.connected_address_of(node) else { continue };
        if has_moved(node, connected_address) {
            updates.push(AddressUpdate { to: from, node, address: connected_address.clone() });
        }
        if has_sender_moved {
            updates.push(AddressUpdate { to: node, node: from, address: sender_address.clone() });
        }
    }
    for AddressUpdate { to, node, address } in updates {
        cx.send_address(to, node, address);
    }
}

/// Checks that a notice is for this node and its current disk. A notice without a disk token is for any disk.
pub(in crate::node) fn is_addressed_to_this_node(cx: &Context, to: NodeId, token: Option<Token>) -> bool {
    to == cx.config.id && token.is_none_or(|token| token == cx.own_listing().token)
}

/// Selects the step that this leader takes for a node that announces itself.
pub(in crate::node) fn next_join_step(
    cx: &Context,
    tracker: &MemberTracker,
    from: NodeId,
    announced_listing: &Listing,
    log_state: Life,
    compatibility: Compatibility,
) -> JoinStep {
    // Operators decide which members vote. A listing must not be derived from a directory that lacks such a decision.
    if !cx.has_applied_member_changes() {
        return JoinStep::Nothing;
    }
    let Some(raft) = &cx.raft else { return JoinStep::Nothing };
    let listing = effective_listing(cx, from, announced_listing);
    if !raft.membership().contains(from) {
        return join_step_for_non_member(cx, raft, from, listing, log_state, compatibility);
    }
    let recorded_listing = cx.listing_of(from);
    // `None` accepts any disk: an operator has added the node, which has not announced itself yet.
    let expected_token = match recorded_listing {
        Some(recorded) => recorded.claimed_disk_token(),
        // An initial member that is not listed yet has the default token.
        None => Some(Token::default()),
    };
    if expected_token.is_some_and(|expected_token| expected_token != listing.token) {
        return join_step_for_other_disk(cx, raft, tracker, from, log_state);
    }
    if recorded_listing != Some(&listing) {
        return JoinStep::AppendListing(listing);
    }
    if log_state == Life::Member { JoinStep::Nothing } else { JoinStep::SendSnapshot }
}

/// Selects the step for a node that is new or suspended.
fn join_step_for_non_member(
    cx: &Context,
    raft: &Raft,
    from: NodeId,
    listing: Listing,
    log_state: Life,
    compatibility: Compatibility,
) -> JoinStep {
    let is_suspended = raft.membership().suspended().contains_key(&from);
    if is_suspended && log_state != Life::Damaged {
        return JoinStep::Refuse(Refusal::OtherDisk { peer: cx.config.id });
    }
    if log_state == Life::Member {
        // The node may belong to this cluster as it was before a forced recovery. Its log is a different one.
        return refuse_to_admit(
            cx,
            "this node has the log of another cluster: empty its data directory".to_owned(),
        );
    }
    match compatibility {
        Compatibility::Compatible => {}
        // The node will repeat its announcement.
        Compatibility::Unknown => return JoinStep::Nothing,
        Compatibility::Incompatible(error) => return refuse_to_admit(cx, error.to_string()),
    }
    let add_learner = Change::one(Step::AddLearner(from));
    match raft.check_change(&add_learner) {
        Ok(_) if cx.listing_of(from) == Some(&listing) => JoinStep::AddLearner(add_learner),
        Ok(_) => JoinStep::AppendListing(listing),
        // Another membership change is in progress.
        Err(ChangeError::UnderWay) => JoinStep::Nothing,
        // The node was suspended in this term.
        Err(ChangeError::TooSoon(_)) => JoinStep::HandOver,
        Err(error) => refuse_to_admit(cx, error.to_string()),
    }
}

/// Selects the step for a node that has the ID of a member, but another disk.
fn join_step_for_other_disk(
    cx: &Context,
    raft: &Raft,
    tracker: &MemberTracker,
    from: NodeId,
    log_state: Life,
) -> JoinStep {
    if log_state != Life::Damaged {
        return JoinStep::Refuse(Refusal::OtherDisk { peer: cx.config.id });
    }
    let mut other_active_members = tracker.active_members(cx);
    other_active_members.remove(&from);
    if !raft.membership().is_quorum(&other_active_members) {
        return refuse_to_admit(cx, "without this node, the live voters do not form a quorum".to_owned());
    }
    let other_acknowledging_members: BTreeSet<NodeId> =
        other_active_members.intersection(&tracker.acknowledging_members(cx)).copied().collect();
    if !raft.membership().is_quorum(&other_acknowledging_members) {
        // Some voters are still fetching their state, and cannot acknowledge the suspension yet.
        return JoinStep::Nothing;
    }
    match raft.check_change(&Change::one(Step::Suspend(from))) {
        Ok(_) => JoinStep::Suspend,
        Err(ChangeError::UnderWay) => JoinStep::Nothing,
        Err(error) => refuse_to_admit(cx, error.to_string()),
    }
}

fn refuse_to_admit(cx: &Context, reason: String) -> JoinStep {
    JoinStep::Refuse(Refusal::NotTakenIn { peer: cx.config.id, reason })
}

/// Writes the address, the disk token and the vote setting of a member to the directory, through the log.
pub(in crate::node) fn append_listing_if_changed(cx: &mut Context, node: NodeId, listing: Listing) {
    if cx.listing_of(node) == Some(&listing) {
        return;
    }
    // Nothing would delete a listing that follows the removal of its member.
    if let Some(raft) = &cx.raft
        && (raft.has_pending_removal(node) || raft.membership().removed().contains(&node))
    {
        return;
    }
    let encoded_entry = seal_listing(cx.cluster_time(), node, listing);
    // A `Note` is a proposal without a caller.
    cx.handle_raft(raft::Input::Note(encoded_entry));
}

#[cfg(test)]
mod tests;
