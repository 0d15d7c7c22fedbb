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
//! join it, even if the other cluster falls silent. The decision that the other cluster is older is the *verdict*. The leader
//! passes it on to its followers, which may lead partitions. The verdict is not stored, so a restarted node reaches it again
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

/// Length of the observation of an unknown leader, as a multiple of the longest election timeout.
const OBSERVATION_ELECTION_TIMEOUTS: u32 = 4;
/// Time for which a notice or a report about two clusters stays valid.
const NOTICE_TTL: Duration = Duration::from_secs(10);
/// Maximum time after which the sender repeats such a notice or report: half of [`NOTICE_TTL`].
const NOTICE_REPEAT_INTERVAL: Duration = Duration::from_secs(5);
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

/// The period in which this node watches whether an unknown leader keeps sending.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Observation {
    /// Time from which the next message of that leader leads to a verdict, or to a repetition of the verdict.
    ends_at: Instant,
    last_message_at: Instant,
}

impl Observation {
    /// Returns whether the observed leader still sends. A longer gap, even from a pause of this process, ends the observation.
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
    /// The cluster has the same initial voters, and its leader says that it is the younger one. This expires, because it also
    /// blocks the real member with the node's ID.
    Younger { until: Instant },
    /// The node is no member yet. On the disk with this token, it has begun to join a cluster with other initial voters.
    Joining(Token),
    /// The node named these initial voters while the local node was no member yet, so they have yet to be compared.
    Uncompared(VoterSet),
}

impl ForeignNode {
    fn of_unknown_age(initial_voters: VoterSet) -> ForeignNode {
        ForeignNode::OtherInitialVoters(initial_voters, None)
    }
}

/// Returns whether a message is of a kind that only members of one cluster send each other.
pub(in crate::node) fn is_members_only(message: &PeerMessage) -> bool {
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
    /// Returns whether a node currently counts as a member of another cluster.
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

    /// Like [`is_foreign`](Self::is_foreign), but excludes a younger cluster, for which the only evidence is its own notice.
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
        // This is `None` unless the peer is a member.
        let peer_initial_voters = peer_formation.cluster();
        let Some(our_voters) = cx.initial_voters() else {
            if let Some(their_voters) = peer_initial_voters {
                self.record_foreign_node(cx, from, ForeignNode::Uncompared(their_voters.clone()));
            } else {
                self.foreign_nodes.remove(&from);
            }
            return;
        };
        if let FormationState::Joining { cluster: their_voters, token, .. } = peer_formation
            && their_voters != our_voters
            && !self.is_of_older_cluster(from)
        {
            self.record_foreign_node(cx, from, ForeignNode::Joining(*token));
            return;
        }
        match peer_initial_voters {
            Some(their_voters) if their_voters != our_voters => {
                if !self.is_proved_foreign(from) {
                    self.record_foreign_node(cx, from, ForeignNode::of_unknown_age(their_voters.clone()));
                }
                send_cluster_age_if_leader(cx, from);
                self.report_tie_if_won(cx, from);
                send_address_to_leader(cx, from);
            }
            // The rest of the older cluster may still run although this node of it was reset.
            _ if self.is_of_older_cluster(from) => {}
            // A younger cluster has the same initial voters, so a match does not show that the node belongs to this one.
            Some(_) if matches!(self.foreign_nodes.get(&from), Some(ForeignNode::Younger { .. })) => {}
            Some(_) | None => {
                self.foreign_nodes.remove(&from);
            }
        }
    }

    /// Checks that `node` has not begun to join a cluster with other initial voters on the disk with this token. As a member,
    /// it would treat this cluster as foreign.
    pub(in crate::node) fn check_not_joining_other_cluster(
        &self,
        cx: &Context,
        node: NodeId,
        token: Token,
    ) -> Result<(), Refusal> {
        if let Some(ForeignNode::Joining(joining_token)) = self.foreign_nodes.get(&node)
            && *joining_token == token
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
        let own_formation = cx.formation.standing();
        if let FormationState::Joining { cluster: our_voters, .. } = own_formation
            && let Some(ForeignNode::Uncompared(their_voters)) = self.foreign_nodes.get(&from)
            && their_voters != our_voters
        {
            // With `Noted`, a leader accepts a request to join.
            let is_admission = matches!(message, PeerMessage::Notice { notice: Notice::Noted { .. }, .. });
            return is_admission || is_members_only(message);
        }
        if !is_members_only(message) {
            return false;
        }
        if self.is_of_older_cluster(from) {
            // The message is dropped in any case. Screening it continues the observation, which repeats the verdict.
            self.screen_unknown_member(cx, from, message);
            return true;
        }
        self.is_foreign(from, cx.now) || self.screen_unknown_member(cx, from, message)
    }

    /// Returns whether the sender acts as a member of this cluster but has never been one. If it acts as the leader, this
    /// begins or continues its observation.
    ///
    /// Only a leader that has committed in its term, or the sole member of a cluster, can tell. Any other node may lack the entry
    /// that added the sender.
    fn screen_unknown_member(&mut self, cx: &mut Context, from: NodeId, message: &PeerMessage) -> bool {
        let Some(raft) = &cx.raft else { return false };
        let PeerMessage::Raft(raft_message) = message else { return false };
        let own_id = cx.config.id;
        let membership = raft.membership();
        let was_ever_member = membership.has_known(from);
        if was_ever_member {
            return false;
        }
        let knows_all_members = raft.has_committed_in_its_term() || membership.members().eq([own_id]);
        let is_message_of_leader = matches!(raft_message.body, Body::Append { .. } | Body::Heartbeat { .. });
        let acts_as_our_leader = is_message_of_leader && raft_message.to == own_id;
        if knows_all_members && acts_as_our_leader && raft::is_well_formed_leader_message(raft_message) {
            self.observe_unknown_leader(cx, from);
        }
        // The sender is unknown, which proves something only if this node knows all members.
        knows_all_members
    }

    /// Records a message of an unknown leader. If it still sends at the end of its observation, its cluster is the older one.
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
        let has_committed_in_term = cx.raft.as_ref().is_some_and(raft::Raft::has_committed_in_its_term);
        if !has_committed_in_term {
            // The rest of the log may add the sender as a member, so the observation starts over.
            *observation = new_observation;
        } else if observation.ends_at <= cx.now {
            observation.ends_at = cx.now + NOTICE_REPEAT_INTERVAL;
            self.record_foreign_node(cx, from, ForeignNode::Older);
            announce_verdict(cx, from);
        }
    }

    /// Handles a greeting in which `from` counts this node as a member of its cluster, which has another cluster ID and the same
    /// initial voters.
    ///
    /// That cluster is the older one if this one has never known the sender.
    pub(in crate::node) fn handle_membership_claim(&mut self, cx: &mut Context, from: NodeId) {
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
    /// `is_final` is true if both clusters have the same initial voters. Otherwise the verdict rests on their ages, and expires
    /// unless it is repeated.
    pub(in crate::node) fn handle_older_cluster_verdict(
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
    fn find_node_older_by_age(&self, cx: &Context) -> Option<NodeId> {
        for (node, foreign_node) in self.foreign_nodes.iter() {
            let has_other_initial_voters = matches!(foreign_node, ForeignNode::OtherInitialVoters(..));
            if has_other_initial_voters && is_known_to_be_older(cx, foreign_node) {
                return Some(*node);
            }
        }
        None
    }

    /// Handles the notice of another leader that it does not know this member, and so leads a younger cluster.
    ///
    /// The notice is trusted, because that leader has committed an entry in its term.
    pub(in crate::node) fn on_refused_by_leader(&mut self, cx: &mut Context, from: NodeId) {
        if cx.initial_voters().is_some() && !self.is_proved_foreign(from) {
            self.record_foreign_node(cx, from, ForeignNode::Younger { until: cx.now + NOTICE_TTL });
        }
    }

    /// Remembers a node of another cluster, and emits an event if that changes the message for operators.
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
            send_cluster_age_if_leader(cx, from);
        }
        self.report_tie_if_won(cx, from);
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

    /// Tells another leader that the ages count as equal, if this cluster wins that tie.
    ///
    /// Each leader underestimates the other's age by the delay of a message. Without this report, the other leader may see no
    /// tie, and both clusters would accept writes.
    fn report_tie_if_won(&self, cx: &mut Context, to: NodeId) {
        if self.wins_tie(cx, to) {
            cx.send_to(to, PeerMessage::EqualAges);
        }
    }

    /// Returns whether both clusters count as equally old, and the initial voters decide in favor of this one.
    fn wins_tie(&self, cx: &Context, other_leader: NodeId) -> bool {
        let Some(foreign_node) = self.foreign_nodes.get(&other_leader) else { return false };
        let ForeignNode::OtherInitialVoters(_, Some(reported_age)) = foreign_node else { return false };
        let is_known_to_be_younger = is_other_cluster_older(cx, foreign_node) == Some(false);
        is_known_to_be_younger && is_tie(reported_age.extrapolate_to(cx.now), cx.cluster_time())
    }

    /// Returns the message for operators about another cluster, if there is one.
    pub(in crate::node) fn split_brain_refusal(&self, cx: &Context) -> Option<Refusal> {
        let our_voters = cx.initial_voters()?;
        let foreign_nodes = self.foreign_nodes.iter().filter(|(node, _)| self.is_foreign(**node, cx.now));
        // An older cluster (`Some(true)`) is reported before a younger one, and that before one of unknown age (`None`).
        let (peer, foreign_node) =
            foreign_nodes.max_by_key(|(_, foreign_node)| is_other_cluster_older(cx, foreign_node))?;
        let their_voters = match foreign_node {
            ForeignNode::OtherInitialVoters(their_voters, _) | ForeignNode::Uncompared(their_voters) => {
                their_voters
            }
            ForeignNode::Older | ForeignNode::Younger { .. } | ForeignNode::Joining(_) => our_voters,
        };
        let is_older = is_other_cluster_older(cx, foreign_node);
        Some(Refusal::TwoClusters { peer: *peer, theirs: their_voters.clone(), is_older })
    }

    /// Checks that this cluster accepts writes: it does not while it knows of an older one, or observes an unknown leader.
    pub(in crate::node) fn check_accepts_writes(&self, cx: &Context) -> Result<(), Rejection> {
        for (node, foreign_node) in self.foreign_nodes.iter() {
            if is_known_to_be_older(cx, foreign_node) {
                return Err(Rejection::YoungerCluster { member: *node });
            }
        }
        if let Some(report) = self.older_cluster_report
            && cx.now < report.expires_at
        {
            return Err(Rejection::YoungerCluster { member: report.node });
        }
        let is_observing =
            cx.is_leader() && self.unknown_leaders.values().any(|observation| observation.is_active(cx));
        if is_observing { Err(Rejection::Busy) } else { Ok(()) }
    }
}

impl Part for OtherClusters {
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        let knows_older_cluster = self.find_node_older_by_age(cx).is_some();
        knows_older_cluster.then(|| self.next_report_at.max(cx.now))
    }

    fn handle_timeout(&mut self, cx: &mut Context) {
        if self.next_report_at <= cx.now
            && let Some(node) = self.find_node_older_by_age(cx)
        {
            self.next_report_at = cx.now + cx.election_timeout_max().min(NOTICE_REPEAT_INTERVAL);
            send_to_other_members(cx, &PeerMessage::OlderCluster { node, is_final: false });
        }
    }

    /// Resolves the [`ForeignNode::Uncompared`] entries, because those nodes do not name their initial voters again.
    fn handle_raft_started(&mut self, cx: &mut Context) {
        let our_voters = cx.initial_voters();
        self.foreign_nodes.retain(|_, foreign_node| {
            let ForeignNode::Uncompared(their_voters) = foreign_node else { return true };
            Some(&*their_voters) != our_voters
        });
        for foreign_node in self.foreign_nodes.values_mut() {
            if let ForeignNode::Uncompared(their_voters) = foreign_node {
                *foreign_node = ForeignNode::of_unknown_age(their_voters.clone());
            }
        }
    }

    /// Forgets the observations of, and the verdicts about, nodes that have become members.
    ///
    /// A node with other initial voters stays foreign until its greeting names those of this cluster.
    fn handle_membership_change(&mut self, cx: &mut Context) {
        let Some(membership) = cx.membership() else { return };
        self.unknown_leaders.retain(|node, _| !membership.has_known(*node));
        self.foreign_nodes.retain(|node, foreign_node| {
            let is_verdict_refuted =
                matches!(foreign_node, ForeignNode::Older) && membership.has_known(*node);
            !is_verdict_refuted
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
            send_cluster_age_if_leader(cx, node);
            self.report_tie_if_won(cx, node);
            send_address_to_leader(cx, node);
        }
    }
}

/// Tells the leader of an older cluster, and the members of this one, that this cluster yields to it.
fn announce_verdict(cx: &mut Context, older_cluster_node: NodeId) {
    let own_id = cx.config.id;
    cx.links.extend_temporary_peer(older_cluster_node, cx.now);
    let reason = "this node leads another cluster of the same name".to_owned();
    // The other leader takes this refusal to admit it as the verdict.
    let notice = Notice::Refused(Refusal::NotTakenIn { peer: own_id, reason });
    // The notice responds to no request to join, so it has no disk token.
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
    let address = cx.links.up_addresses_of(foreign_id).next().cloned();
    if let Some(address) = address
        && let Some(leader) = cx.leader()
        && leader != cx.config.id
    {
        cx.send_address(leader, foreign_id, address);
    }
}

/// Sends a node the time for which this cluster has had a leader.
fn send_cluster_age_if_leader(cx: &mut Context, to: NodeId) {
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

fn is_known_to_be_older(cx: &Context, foreign_node: &ForeignNode) -> bool {
    is_other_cluster_older(cx, foreign_node) == Some(true)
}

/// Returns whether another cluster is older than this one; `None` if that is unknown or outdated.
fn is_other_cluster_older(cx: &Context, foreign_node: &ForeignNode) -> Option<bool> {
    match foreign_node {
        ForeignNode::Joining(_) | ForeignNode::Uncompared(_) => None,
        ForeignNode::Older => Some(true),
        ForeignNode::Younger { until } if cx.now < *until => Some(false),
        ForeignNode::Younger { .. } => None,
        ForeignNode::OtherInitialVoters(their_voters, reported_age) => {
            // A follower does not know the age of its own cluster.
            if !cx.is_leader() {
                return None;
            }
            let Some(reported_age) = reported_age else { return None };
            let their_age = reported_age.extrapolate_to(cx.now);
            let our_age = cx.cluster_time();
            let our_voters = cx.initial_voters()?;
            // In a tie, the cluster whose initial voters sort first counts as older.
            let is_older =
                if is_tie(their_age, our_age) { their_voters < our_voters } else { their_age > our_age };
            Some(is_older)
        }
    }
}

/// Returns whether two ages differ by at most [`AGE_TOLERANCE`].
fn is_tie(their_age: ClusterTime, our_age: ClusterTime) -> bool {
    their_age <= our_age.after(AGE_TOLERANCE) && our_age <= their_age.after(AGE_TOLERANCE)
}

#[cfg(test)]
mod tests;
