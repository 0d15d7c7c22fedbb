//! Routes the steps of bootstrapping, joining and leaving a cluster.
//!
//! *Formation* is the protocol that bootstraps or joins a cluster, and its *standing* is its [`FormationState`]. The *gate*
//! batches disk writes, and holds messages back until those are durable. A node asks to join with an *announcement*, which
//! carries its [`Listing`]: its record in the member directory. "A -> B" says that a function passes an output of A to B.

use crate::base::id::NodeId;
use crate::base::machine::Machine;
use crate::cluster_state::directory::Listing;
use crate::formation::{self, Addressee, FormationState};
use crate::node::gate;
use crate::node::membership::changes::suspend;
use crate::node::membership::join::{
    AnnouncementOutcome, JoinStep, append_listing_if_changed, handle_announcement, next_join_step,
};
use crate::node::parts::node_core::Core;
use crate::node::protocol::message::PeerMessage;
use crate::node::requests::authority::Rank;
use crate::node::upgrades::versions::Compatibility;
use crate::node::{CallId, Caller, Event, Halt, Life, Notice, Peer};
use crate::partition::controller::Heartbeat;
use crate::raft::{self, Membership, Recovered};

impl Core<'_> {
    /// Peer -> partition controller. Without partitioning, there is no controller, and this node only collects the sender's
    /// registration, which has its feature level.
    pub(super) fn handle_heartbeat(&mut self, from: NodeId, heartbeat: Heartbeat) {
        if let Some(registration) = self.parts.controller_host.handle_heartbeat(&mut self.cx, from, heartbeat)
        {
            self.parts.registrations.on_registration(&mut self.cx, &registration);
        }
    }

    pub(super) fn route_formation_output(&mut self, output: formation::Output) {
        match output {
            formation::Output::Record(formation_state) => self.persist_formation_state(formation_state),
            formation::Output::Send { to, message } => self.send_formation(to, message),
            formation::Output::Refused(refusal) => self.cx.emit_event(Event::FormationRefused(refusal)),
        }
    }

    /// Formation -> gate: makes a formation state durable before peers learn of it. A new member's first snapshot is
    /// written in the same batch.
    fn persist_formation_state(&mut self, formation_state: FormationState) {
        let first_raft_state = match &formation_state {
            FormationState::Formed(voters) => {
                Some(gate::first_state_of_new_cluster(self.initial_snapshot(voters)))
            }
            FormationState::Joined { .. } => {
                self.parts.snapshots.first_state.as_ref().map(gate::first_state_of_joining_node)
            }
            FormationState::Fresh
            | FormationState::Pledged(_)
            | FormationState::Joining { .. }
            | FormationState::Damaged
            | FormationState::Removed => None,
        };
        self.cx.gate.add_formation_state(formation_state, first_raft_state);
    }

    /// Formation -> gate -> peers.
    fn send_formation(&mut self, to: Addressee, message: formation::Message) {
        let to = match to {
            Addressee::Address(address) => Peer::Address(address),
            Addressee::Node(node) => Peer::Node(node),
        };
        // The message depends on no Raft `Ready`.
        let depends_on = None;
        self.cx.send_when_durable(to, PeerMessage::Formation(message), depends_on);
    }

    /// Formation -> Raft: starts Raft if this node has bootstrapped or joined a cluster. Halts a node that was removed.
    pub(super) fn on_formation_state_durable(&mut self) {
        match self.cx.formation.standing() {
            FormationState::Formed(voters) => {
                let voters = voters.clone();
                self.start_raft_of_new_cluster(self.initial_snapshot(&voters));
                self.cx.bootstrapped_at = Some(self.cx.now);
                self.cx.emit_event(Event::Formed { voters: voters.voters().to_vec() });
            }
            FormationState::Joined { .. } => {
                if let Some(first_raft_state) = self.parts.snapshots.first_state.take() {
                    self.start_raft(first_raft_state)
                        .expect("the leader's snapshot is a consistent first state");
                    // `TakenIn` means admitted to the cluster.
                    self.cx.emit_event(Event::TakenIn);
                }
            }
            FormationState::Removed => self.halt(Halt::Removed),
            FormationState::Fresh
            | FormationState::Pledged(_)
            | FormationState::Joining { .. }
            | FormationState::Damaged => {}
        }
        self.parts.join.update_links_and_announcements(&mut self.cx);
    }

    fn start_raft_of_new_cluster(&mut self, snapshot: raft::Snapshot) {
        self.cx.applied = snapshot.at.index;
        self.cx.snapshot = Some(snapshot.clone());
        let first_raft_state = gate::first_state_of_new_cluster(snapshot.clone());
        let hard_state = first_raft_state.hard_state.expect("a new cluster has a hard state");
        let recovered = Recovered { snapshot, hard_state, entries: Vec::new() };
        self.start_raft(recovered).expect("the log of a new cluster is consistent");
        let raft = self.cx.raft.as_mut().expect("Raft has just started");
        if let Some(timeout) = self.first_election_timeout {
            raft.campaign_after(timeout);
        }
        raft.campaign_if_alone();
    }

    /// Handles an announcement. The leader takes the next step towards making its sender a member, and responds.
    ///
    /// `log_state` says whether the sender's log is intact, new or lost.
    pub(super) fn route_announcement(
        &mut self,
        from: NodeId,
        listing: Listing,
        log_state: Life,
        answered_challenge: Option<CallId>,
    ) {
        let Core { cx, parts, .. } = self;
        if handle_announcement(cx, from, &listing) == AnnouncementOutcome::Handled {
            return;
        }
        let disk_token = listing.token;
        if let Err(refusal) = parts.other_clusters.check_not_joining_other_cluster(cx, from, disk_token) {
            return cx.send_notice(from, disk_token, Notice::Refused(refusal));
        }
        let compatibility = if cx.is_member(from) {
            Compatibility::Compatible
        } else {
            parts.binary_versions.check_joiner_binary(cx, from)
        };
        match next_join_step(cx, &parts.member_tracker, from, &listing, log_state, compatibility) {
            JoinStep::Nothing => {}
            JoinStep::Refuse(refusal) => return cx.send_notice(from, disk_token, Notice::Refused(refusal)),
            JoinStep::AppendListing(new_listing) => append_listing_if_changed(cx, from, new_listing),
            // The leader suspends a damaged member only after a challenge has proved that the announcement is not a delayed duplicate.
            JoinStep::Suspend if parts.join.has_answered_challenge(from, answered_challenge) => {
                suspend(cx, from, listing.address)
            }
            JoinStep::Suspend => return parts.join.send_challenge(cx, from, disk_token),
            // The change has no request ID, because no caller waits for its result.
            JoinStep::AddLearner(change) => cx.handle_raft(raft::Input::Change { id: None, change }),
            JoinStep::SendSnapshot => {
                let is_sending = parts.transfers.try_send_first_snapshot(cx, from);
                // The first snapshot must not be older than the node's admission.
                if !is_sending {
                    self.force_snapshot();
                }
            }
            JoinStep::HandOver => parts.member_tracker.hand_over_or_step_down(cx),
        }
        // A node whose disk was damaged again must not begin with a snapshot that was sent to its previous disk.
        let is_disk_listed = self.cx.listing_of(from).is_some_and(|recorded| recorded.token == disk_token);
        let first_snapshot_index_min =
            if is_disk_listed { self.parts.transfers.first_snapshot_index_min(from) } else { None };
        // `Noted` acknowledges the announcement.
        self.cx.send_notice(from, disk_token, Notice::Noted { begins: first_snapshot_index_min });
    }

    /// Raft -> links and parts: handles a change of the membership, and notifies removed nodes.
    pub(super) fn on_membership_change(&mut self, membership: Membership) {
        // A restart applies only the changes up to the durable commit index. The former voters may no longer have a quorum.
        self.cx.gate.write_commit_index();
        // A removed voter remains a member until the joint configuration has ended.
        for node in membership.removed().iter().copied().filter(|node| !membership.contains(*node)) {
            if let Some(address) = self.cx.links.last_known_address_of(node).cloned() {
                // The link has to stay open for the notification.
                self.cx.links.keep_as_temporary_peer(node, address, self.cx.now);
                self.cx.notify_removed(node);
            }
        }
        self.parts.for_each_part(|part| part.handle_membership_change(&mut self.cx));
        self.cx.emit_event(Event::Membership(membership));
    }

    pub(super) fn handle_formation_message(&mut self, from: NodeId, message: formation::Message) {
        if let formation::Message::Greeting { address, .. } = &message
            && !self.parts.lineages.is_known_as_foreign(&self.cx, from)
        {
            self.cx.add_temporary_peer(from, address);
        }
        // A removed node is ignored here: by claiming to belong to an older cluster, it could make this cluster reject writes.
        let is_sender_removed = Rank::of(&self.cx, Caller::Node(from)) == Rank::Removed;
        if !is_sender_removed {
            self.parts.other_clusters.compare_initial_voters(&mut self.cx, from, message.standing());
        }
        self.cx.formation.handle(self.cx.now, formation::Input::Message { from, message });
    }
}
