//! Detects split brain between two clusters of the same name and CA, and decides which one accepts writes.
//!
//! # The problem
//!
//! Nodes trust every certificate from their CA, and trust what a peer says about the log. That is safe only within one
//! cluster, because another cluster can have a different entry at the same index and term. A second cluster arises when
//! a node is started without peers by mistake, or when it loses its disk and bootstraps a new cluster while no member
//! is reachable. Each cluster then acknowledges writes that the other does not have.
//!
//! # Detection
//!
//! 1. *Different initial voters.* A member greets each node that it connects to, and both name the initial voters of
//!    their clusters, which never change.
//! 2. *The same initial voters, but an unknown leader.* A leader that has committed an entry in its term knows every
//!    member that the cluster has ever had. Any other node that keeps acting as a leader leads another cluster. A
//!    deposed leader briefly looks the same, so its *observation* lasts a few election timeouts, by which time a deposed
//!    leader would have noticed the loss of its quorum. Writes are rejected as busy meanwhile: they could either not
//!    commit, or would commit in the wrong cluster. Clusters with different [lineages](super::lineage) need no observation.
//!
//! A joining node has recorded the initial voters of one cluster, but announces itself on all links. It ignores the members
//! of any other cluster, whose leader also refuses it.
//!
//! # Resolution
//!
//! Both sides report the conflict in their status and their logs, and ignore each other's entries, records and votes.
//! The younger cluster accepts no request that changes it, until its nodes are restarted or the nodes of the other cluster
//! join it. Silence of the other cluster does not end that. The leader passes its verdict on to its followers, which may lead
//! partitions. The verdict is not stored, so a restarted node reaches it again
//! when it hears the other leader.
//!
//! In the first case, the younger cluster is the one with the lower cluster time (see [`crate::session`]), and the
//! initial voters break a tie. In the second case, it is the one whose leader does not know the other leader, because
//! the other cluster remembers a member of this one from before.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::id::{NodeId, Token};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::cluster_state::session::ClusterTime;
use crate::formation::{FormationState, Refusal, VoterSet};
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::protocol::message::PeerMessage;
use crate::node::{Event, Notice, Rejection};
use crate::raft::{self, Body, Position, SoftState};

/// Factor of the longest election timeout after which an unknown leader that still sends belongs to another cluster.
const OBSERVATION_ELECTION_TIMEOUTS: u32 = 4;
/// Time for which a notice about two clusters counts. Its sender repeats it within half of that.
const NOTICE_TTL: Duration = Duration::from_secs(10);
/// Difference up to which two cluster times count as equal, because a message takes a while.
const AGE_TOLERANCE: Duration = Duration::from_secs(1);
/// Maximum number of nodes of other clusters that are remembered. Further ones are ignored.
const FOREIGN_NODES_MAX: usize = 64;

/// Nodes of other clusters that this node has met.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct OtherClusters {
    foreign_nodes: SortedMap<NodeId, ForeignNode>,
    /// Leaders that this node has heard within the last election timeout, and does not know.
    unknown_leaders: SortedMap<NodeId, Observation>,
    /// The report of this node's leader that a cluster with other initial voters is older than this one.
    older_cluster_report: Option<OlderClusterReport>,
    /// Earliest time at which this leader repeats such a report.
    next_report_at: Instant,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct OlderClusterReport {
    /// A node of the older cluster.
    node: NodeId,
    expires_at: Instant,
}

/// The age of another cluster, as its leader has reported it. The age is the time for which a cluster has had a leader.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct ReportedAge {
    age: ClusterTime,
    received_at: Instant,
}

impl ReportedAge {
    /// Extrapolates the age to `now`.
    fn extrapolate_to(self, now: Instant) -> ClusterTime {
        self.age.after(now.saturating_since(self.received_at))
    }
}

/// The messages of an unknown leader.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Observation {
    /// Time from which its next message leads to a verdict, or to a repetition of the verdict.
    ends_at: Instant,
    /// Time of its last message.
    last_message_at: Instant,
}

impl Observation {
    /// Returns whether its leader still sends. Two messages around a pause of this process prove nothing.
    fn is_active(&self, cx: &Context) -> bool {
        cx.now < self.last_message_at + cx.election_timeout_max()
    }
}

/// Node of another cluster, and what is known of that cluster.
#[derive(Clone, Debug, Deserialize, Serialize)]
enum ForeignNode {
    /// The cluster has these initial voters, which differ from those of this one. Its age is `None` until its leader reports it.
    OtherInitialVoters(VoterSet, Option<ReportedAge>),
    /// The cluster has the same initial voters, and is the older one.
    Older,
    /// The cluster has the same initial voters, and is the younger one. This expires, because the node has the ID of a member.
    Younger { until: Instant },
    /// The node is no member yet. With this disk, it has begun to join a cluster with other initial voters.
    Joining(Token),
    /// The node has named these initial voters before this one became a member, so they have yet to be compared.
    Uncompared(VoterSet),
}

/// Returns whether a message is of a kind that only members of one cluster send each other.
pub(in crate::node) fn is_between_members(message: &PeerMessage) -> bool {
    match message {
        PeerMessage::Raft(_)
        | PeerMessage::Snapshot(_)
        | PeerMessage::StateTransfer(_)
        | PeerMessage::Replicas(_)
        | PeerMessage::Repair(_)
        | PeerMessage::Beat(_)
        | PeerMessage::Fitness(_)
        | PeerMessage::CommandLimit(_)
        | PeerMessage::HashPoll(_)
        | PeerMessage::Alterations(_)
        | PeerMessage::DiskQuery(_)
        | PeerMessage::DiskReport(_)
        | PeerMessage::Forward { .. }
        | PeerMessage::Forwards { .. }
        | PeerMessage::ReadIndex(_)
        | PeerMessage::ReadIndexAt { .. }
        | PeerMessage::Probe(_)
        | PeerMessage::Unreached(_)
        | PeerMessage::Sighting(_)
        | PeerMessage::Superseded(_)
        | PeerMessage::ProbeResponse { .. } => true,
        PeerMessage::Formation(_)
        | PeerMessage::Announce { .. }
        | PeerMessage::Notice { .. }
        | PeerMessage::Meet { .. }
        | PeerMessage::Dismissed { .. }
        | PeerMessage::Forwarded { .. }
        | PeerMessage::Introduction(_)
        | PeerMessage::Behind
        | PeerMessage::Greeting(_)
        | PeerMessage::OlderCluster { .. }
        | PeerMessage::ClusterAge { .. }
        | PeerMessage::EqualAges
        | PeerMessage::Unknown => false,
    }
}

impl OtherClusters {
    fn is_foreign(&self, node: NodeId, now: Instant) -> bool {
        match self.foreign_nodes.get(&node) {
            Some(ForeignNode::OtherInitialVoters(..) | ForeignNode::Older) => true,
            Some(ForeignNode::Younger { until }) => now < *until,
            Some(ForeignNode::Joining(_) | ForeignNode::Uncompared(_)) | None => false,
        }
    }

    fn is_of_older_cluster(&self, node: NodeId) -> bool {
        matches!(self.foreign_nodes.get(&node), Some(ForeignNode::Older))
    }

    /// Returns whether a node is known to be of another cluster, by more than its own notice.
    fn is_proved_foreign(&self, node: NodeId) -> bool {
        matches!(
            self.foreign_nodes.get(&node),
            Some(ForeignNode::OtherInitialVoters(..) | ForeignNode::Older)
        )
    }

    /// Compares the initial voters of a peer's cluster with those of this one.
    pub(in crate::node) fn compare_initial_voters(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        peer_formation: &FormationState,
    ) {
        let Some(our_voters) = cx.formation.standing().cluster() else {
            match peer_formation.cluster() {
                Some(their_voters) => {
                    self.record_foreign_node(cx, from, ForeignNode::Uncompared(their_voters.clone()))
                }
                None => {
                    self.foreign_nodes.remove(&from);
                }
            }
            return;
        };
        if let FormationState::Joining { cluster, token, .. } = peer_formation
            && cluster != our_voters
            && !self.is_of_older_cluster(from)
        {
            return self.record_foreign_node(cx, from, ForeignNode::Joining(*token));
        }
        match peer_formation.cluster() {
            Some(their_voters) if their_voters != our_voters => {
                if !self.is_proved_foreign(from) {
                    self.record_foreign_node(
                        cx,
                        from,
                        ForeignNode::OtherInitialVoters(their_voters.clone(), None),
                    );
                }
                send_cluster_age(cx, from);
                self.report_tie(cx, from);
                send_address_to_leader(cx, from);
            }
            // The rest of the older cluster may still run although this node of it was reset.
            _ if self.is_of_older_cluster(from) => {}
            Some(_) if matches!(self.foreign_nodes.get(&from), Some(ForeignNode::Younger { .. })) => {}
            Some(_) | None => {
                self.foreign_nodes.remove(&from);
            }
        }
    }

    /// Checks that `node` has not begun to join a cluster with other initial voters on the disk with this token. As a member,
    /// it would take this cluster for another one.
    pub(in crate::node) fn check_not_joining_other_cluster(
        &self,
        cx: &Context,
        node: NodeId,
        token: Token,
    ) -> Result<(), Refusal> {
        if matches!(self.foreign_nodes.get(&node), Some(ForeignNode::Joining(joining_token)) if *joining_token == token)
        {
            let reason = "this node has begun to join another cluster of the same name: correct its peers, and join with a new directory and ID";
            return Err(Refusal::NotTakenIn { peer: cx.config.id, reason: reason.to_owned() });
        }
        Ok(())
    }

    /// Returns whether a message must be dropped, because it comes from another cluster or may do so.
    pub(in crate::node) fn must_drop_as_other_cluster(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        message: &PeerMessage,
    ) -> bool {
        if let FormationState::Joining { cluster, .. } = cx.formation.standing()
            && matches!(self.foreign_nodes.get(&from), Some(ForeignNode::Uncompared(their_voters)) if their_voters != cluster)
        {
            let is_admission = matches!(message, PeerMessage::Notice { notice: Notice::Noted { .. }, .. });
            return is_admission || is_between_members(message);
        }
        if !is_between_members(message) {
            return false;
        }
        if self.is_of_older_cluster(from) {
            // The observation continues, and so repeats the verdict.
            self.screen_unknown_member(cx, from, message);
            return true;
        }
        self.is_foreign(from, cx.now) || self.screen_unknown_member(cx, from, message)
    }

    /// Returns whether the sender acts as a member of this cluster but has never been one. If it acts as the leader, this
    /// begins or continues its observation.
    ///
    /// Only a leader and the only member of a cluster can know that: any other node may be behind.
    fn screen_unknown_member(&mut self, cx: &mut Context, from: NodeId, message: &PeerMessage) -> bool {
        let Some(raft) = &cx.raft else { return false };
        let PeerMessage::Raft(message) = message else { return false };
        let own_id = cx.config.id;
        let membership = raft.membership();
        if membership.has_known(from) {
            return false;
        }
        let knows_all_members = raft.has_committed_in_its_term() || membership.members().eq([own_id]);
        let is_message_of_leader = matches!(message.body, Body::Append { .. } | Body::Heartbeat { .. });
        let acts_as_own_leader = is_message_of_leader && message.to == own_id;
        if knows_all_members && acts_as_own_leader && raft::is_well_formed(message) {
            self.observe_unknown_leader(cx, from);
        }
        knows_all_members
    }

    fn observe_unknown_leader(&mut self, cx: &mut Context, from: NodeId) {
        self.unknown_leaders.retain(|_, observation| observation.is_active(cx));
        if self.unknown_leaders.len() >= FOREIGN_NODES_MAX && !self.unknown_leaders.contains_key(&from) {
            return;
        }
        let new_observation = Observation {
            ends_at: cx.now + cx.election_timeout_max() * OBSERVATION_ELECTION_TIMEOUTS,
            last_message_at: cx.now,
        };
        let observation = self.unknown_leaders.entry(from).or_insert(new_observation);
        observation.last_message_at = cx.now;
        if !cx.raft.as_ref().is_some_and(raft::Raft::has_committed_in_its_term) {
            // The rest of the log may add the sender as a member.
            *observation = new_observation;
        } else if observation.ends_at <= cx.now {
            observation.ends_at = cx.now + NOTICE_TTL / 2;
            self.record_foreign_node(cx, from, ForeignNode::Older);
            announce_verdict(cx, from);
        }
    }

    /// Handles that `from`, whose cluster has another ID and the same initial voters, counts this node as a member.
    ///
    /// That cluster is the older one if this one has never known the sender.
    pub(in crate::node) fn handle_claim(&mut self, cx: &mut Context, from: NodeId) {
        let Some(raft) = &cx.raft else { return };
        if raft.membership().has_known(from) {
            return;
        }
        if raft.has_committed_in_its_term() {
            self.record_foreign_node(cx, from, ForeignNode::Older);
            announce_verdict(cx, from);
        } else {
            send_address_to_leader(cx, from);
        }
    }

    /// Handles the verdict of this node's leader that another cluster is older. A follower needs it because it acknowledges
    /// records itself, and may become the leader.
    ///
    /// A verdict about a cluster with the same initial voters `is_final`. One that rests on cluster ages expires unless it
    /// is repeated.
    pub(in crate::node) fn handle_verdict(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        older_cluster_node: NodeId,
        is_final: bool,
    ) {
        if cx.leader() != Some(from) {
            return;
        }
        if !is_final {
            self.older_cluster_report =
                Some(OlderClusterReport { node: older_cluster_node, expires_at: cx.now + NOTICE_TTL });
        } else if cx.membership().is_some_and(|membership| !membership.has_known(older_cluster_node)) {
            self.record_foreign_node(cx, older_cluster_node, ForeignNode::Older);
        }
    }

    /// Returns a node of a cluster with other initial voters that is older. Only a leader can compare the ages.
    fn older_cluster_by_age(&self, cx: &Context) -> Option<NodeId> {
        let has_other_initial_voters =
            |foreign_node: &ForeignNode| matches!(foreign_node, ForeignNode::OtherInitialVoters(..));
        let mut foreign_nodes =
            self.foreign_nodes.iter().filter(|(_, foreign_node)| has_other_initial_voters(foreign_node));
        foreign_nodes
            .find(|(_, foreign_node)| is_other_cluster_older(cx, foreign_node) == Some(true))
            .map(|(node, _)| *node)
    }

    /// Handles the notice of a leader that this member belongs to another cluster.
    ///
    /// That leader knows better than this node: it has committed an entry in its term.
    pub(in crate::node) fn on_refused_by_leader(&mut self, cx: &mut Context, from: NodeId) {
        if cx.formation.standing().cluster().is_some() && !self.is_proved_foreign(from) {
            self.record_foreign_node(cx, from, ForeignNode::Younger { until: cx.now + NOTICE_TTL });
        }
    }

    fn record_foreign_node(&mut self, cx: &mut Context, node: NodeId, foreign_node: ForeignNode) {
        if self.foreign_nodes.len() >= FOREIGN_NODES_MAX && !self.foreign_nodes.contains_key(&node) {
            return;
        }
        let previous_refusal = self.split_brain_refusal(cx);
        self.foreign_nodes.insert(node, foreign_node);
        if let Some(refusal) = self.split_brain_refusal(cx)
            && previous_refusal.as_ref() != Some(&refusal)
        {
            cx.emit_event(Event::FormationRefused(refusal));
        }
    }

    /// Records for how long another cluster has had a leader, as reported by that leader.
    pub(in crate::node) fn handle_cluster_age(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        cluster_age: ClusterTime,
    ) {
        let was_winning_tie = self.wins_tie(cx, from);
        self.record_cluster_age(cx, from, cluster_age);
        if was_winning_tie && !self.wins_tie(cx, from) {
            // The actual age replaces the earlier `EqualAges` at the other leader. Otherwise both clusters could yield.
            send_cluster_age(cx, from);
        }
        self.report_tie(cx, from);
    }

    /// Handles the report of another leader that the ages count as equal. A follower does not know its cluster's age.
    pub(in crate::node) fn handle_equal_ages(&mut self, cx: &mut Context, from: NodeId) {
        if cx.is_leader() {
            self.record_cluster_age(cx, from, cx.cluster_time());
        }
    }

    fn record_cluster_age(&mut self, cx: &mut Context, from: NodeId, cluster_age: ClusterTime) {
        if let Some(ForeignNode::OtherInitialVoters(their_voters, _)) = self.foreign_nodes.get(&from) {
            let foreign_node = ForeignNode::OtherInitialVoters(
                their_voters.clone(),
                Some(ReportedAge { age: cluster_age, received_at: cx.now }),
            );
            self.record_foreign_node(cx, from, foreign_node);
        }
    }

    /// Tells another leader if this cluster wins by its initial voters.
    ///
    /// Each leader underestimates the other's age by the delay of a message. Without this report, the other leader may see no
    /// tie, and both clusters would accept writes.
    fn report_tie(&self, cx: &mut Context, to: NodeId) {
        if self.wins_tie(cx, to) {
            cx.send_to(to, PeerMessage::EqualAges);
        }
    }

    /// Returns whether both clusters count as equally old, and the initial voters decide in favor of this one.
    fn wins_tie(&self, cx: &Context, other_leader: NodeId) -> bool {
        let Some(foreign_node @ ForeignNode::OtherInitialVoters(_, Some(age))) =
            self.foreign_nodes.get(&other_leader)
        else {
            return false;
        };
        is_tie(age.extrapolate_to(cx.now), cx.cluster_time())
            && is_other_cluster_older(cx, foreign_node) == Some(false)
    }

    /// Returns the message for operators about another cluster, if there is one.
    pub(in crate::node) fn split_brain_refusal(&self, cx: &Context) -> Option<Refusal> {
        let our_voters = cx.formation.standing().cluster()?;
        let foreign_nodes = self.foreign_nodes.iter().filter(|(node, _)| self.is_foreign(**node, cx.now));
        let refusals = foreign_nodes.map(|(peer, foreign_node)| {
            let their_voters = match foreign_node {
                ForeignNode::OtherInitialVoters(their_voters, _) | ForeignNode::Uncompared(their_voters) => {
                    their_voters.clone()
                }
                ForeignNode::Older | ForeignNode::Younger { .. } | ForeignNode::Joining(_) => {
                    our_voters.clone()
                }
            };
            let is_older = is_other_cluster_older(cx, foreign_node);
            (is_older, Refusal::TwoClusters { peer: *peer, theirs: their_voters, is_older })
        });
        // An older cluster (`Some(true)`) is reported before a younger one, and that before one of unknown age (`None`).
        refusals.max_by_key(|(is_older, _)| *is_older).map(|(_, refusal)| refusal)
    }

    /// Checks that this cluster accepts writes: it does not while it knows of an older one, or observes an unknown leader.
    pub(in crate::node) fn check_accepts_writes(&self, cx: &Context) -> Result<(), Rejection> {
        let older_node_entry = self
            .foreign_nodes
            .iter()
            .find(|(_, foreign_node)| is_other_cluster_older(cx, foreign_node) == Some(true));
        if let Some((node, _)) = older_node_entry {
            return Err(Rejection::YoungerCluster { member: *node });
        }
        if let Some(OlderClusterReport { node: member, expires_at }) = self.older_cluster_report
            && cx.now < expires_at
        {
            return Err(Rejection::YoungerCluster { member });
        }
        let is_observing =
            cx.is_leader() && self.unknown_leaders.values().any(|observation| observation.is_active(cx));
        if is_observing { Err(Rejection::Busy) } else { Ok(()) }
    }
}

impl Part for OtherClusters {
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        let knows_older_cluster = self.older_cluster_by_age(cx).is_some();
        knows_older_cluster.then(|| self.next_report_at.max(cx.now))
    }

    fn handle_timeout(&mut self, cx: &mut Context) {
        if self.next_report_at <= cx.now
            && let Some(node) = self.older_cluster_by_age(cx)
        {
            self.next_report_at = cx.now + cx.election_timeout_max().min(NOTICE_TTL / 2);
            send_to_other_members(cx, &PeerMessage::OlderCluster { node, is_final: false });
        }
    }

    /// Compares the initial voters that nodes have named so far, because they do not greet this node again.
    fn handle_raft_started(&mut self, cx: &mut Context) {
        let our_voters = cx.formation.standing().cluster();
        let is_of_this_cluster = |foreign_node: &ForeignNode| matches!(foreign_node, ForeignNode::Uncompared(their_voters) if Some(their_voters) == our_voters);
        self.foreign_nodes.retain(|_, foreign_node| !is_of_this_cluster(foreign_node));
        for foreign_node in self.foreign_nodes.values_mut() {
            if let ForeignNode::Uncompared(their_voters) = foreign_node {
                *foreign_node = ForeignNode::OtherInitialVoters(their_voters.clone(), None);
            }
        }
    }

    /// Forgets the nodes that have become members. One with other initial voters counts until its greeting says otherwise.
    fn handle_membership_change(&mut self, cx: &mut Context) {
        let Some(membership) = cx.membership() else { return };
        self.unknown_leaders.retain(|node, _| !membership.has_known(*node));
        self.foreign_nodes.retain(|node, foreign_node| {
            !(membership.has_known(*node) && matches!(foreign_node, ForeignNode::Older))
        });
    }

    /// Repeats the exchange with other clusters after a change of leader.
    ///
    /// The new leader may not know which nodes belong to another cluster, and they may not know the new leader.
    fn handle_soft_state_change(&mut self, cx: &mut Context, _: SoftState) {
        for observation in self.unknown_leaders.values_mut() {
            observation.ends_at = cx.now + cx.election_timeout_max() * OBSERVATION_ELECTION_TIMEOUTS;
        }
        let foreign_ids: Vec<NodeId> = self.foreign_nodes.keys().copied().collect();
        for node in foreign_ids {
            send_cluster_age(cx, node);
            self.report_tie(cx, node);
            send_address_to_leader(cx, node);
        }
    }
}

/// Tells the leader of an older cluster, and the members of this one, that this cluster yields to it.
fn announce_verdict(cx: &mut Context, older_cluster_node: NodeId) {
    let own_id = cx.config.id;
    cx.links.extend_temporary_peer(older_cluster_node, cx.now);
    let reason = "this node leads another cluster of the same name".to_owned();
    let notice = Notice::Refused(Refusal::NotTakenIn { peer: own_id, reason });
    cx.send_to(older_cluster_node, PeerMessage::Notice { to: older_cluster_node, token: None, notice });
    send_to_other_members(cx, &PeerMessage::OlderCluster { node: older_cluster_node, is_final: true });
}

fn send_to_other_members(cx: &mut Context, message: &PeerMessage) {
    let Some(membership) = cx.membership() else { return };
    let other_members: Vec<NodeId> = membership.members().filter(|member| *member != cx.config.id).collect();
    for member in other_members {
        cx.send_to(member, message.clone());
    }
}

/// Sends the address of a node of another cluster to the leader.
///
/// The leader decides whether its cluster accepts writes, so it has to connect to that node itself.
fn send_address_to_leader(cx: &mut Context, foreign_id: NodeId) {
    let address = cx.links.addresses_in_any_cluster(foreign_id).next().cloned();
    if let Some(address) = address
        && let Some(leader) = cx.leader()
        && leader != cx.config.id
    {
        cx.send_address(leader, foreign_id, address);
    }
}

/// Sends a node the time for which this cluster has had a leader.
fn send_cluster_age(cx: &mut Context, to: NodeId) {
    if cx.is_leader()
        && let Some(soft_state) = cx.soft_state()
    {
        let applied = Position { index: cx.applied, term: soft_state.term };
        cx.send_to(
            to,
            PeerMessage::ClusterAge { time: cx.cluster_time(), listing: cx.own_listing(), applied },
        );
    }
}

/// Returns whether another cluster is older than this one; `None` if that is unknown or outdated.
fn is_other_cluster_older(cx: &Context, foreign_node: &ForeignNode) -> Option<bool> {
    match foreign_node {
        ForeignNode::Joining(_) | ForeignNode::Uncompared(_) => None,
        ForeignNode::Older => Some(true),
        ForeignNode::Younger { until } => (cx.now < *until).then_some(false),
        ForeignNode::OtherInitialVoters(their_voters, age) => {
            if !cx.is_leader() {
                return None;
            }
            let Some(reported_age) = age else { return None };
            let their_age = reported_age.extrapolate_to(cx.now);
            let our_age = cx.cluster_time();
            let our_voters = cx.formation.standing().cluster()?;
            Some(if is_tie(their_age, our_age) { their_voters < our_voters } else { their_age > our_age })
        }
    }
}

fn is_tie(their_age: ClusterTime, our_age: ClusterTime) -> bool {
    their_age <= our_age.after(AGE_TOLERANCE) && our_age <= their_age.after(AGE_TOLERANCE)
}

#[cfg(test)]
mod tests;
