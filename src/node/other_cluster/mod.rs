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
//! 1. *Different founding nodes.* A member greets each node that it connects to, and both name the founding nodes of
//!    their clusters, which never change.
//! 2. *The same founding nodes, but an unknown leader.* A leader that has committed an entry in its term knows every
//!    member that the cluster has ever had. Any other node that keeps acting as a leader leads another cluster. A
//!    deposed leader briefly looks the same, so this leader waits for a few election timeouts, by which time a deposed
//!    leader would have noticed the loss of its quorum.
//!
//! # Resolution
//!
//! Both sides report the conflict in their status and their logs, and ignore each other's entries, records and votes.
//! The younger cluster accepts no writes until its leader is restarted, or the nodes of the other cluster are reset or
//! join it. If both have the same founding nodes, it also resumes once the other leader has been silent for [`MEMORY`].
//!
//! In the first case, the younger cluster is the one with the lower cluster time (see [`crate::session`]), and the
//! founding nodes break a tie. In the second case, it is the one whose leader does not know the other leader, because
//! the other cluster remembers a member of this one from before.
//!
//! Leaders exchange their cluster times in an unsolicited response that holds a timestamped entry. Earlier releases
//! drop such a response, whereas they would close the connection on a message of an unknown type.

use core::time::Duration;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::context::{Context, UNCLAIMED};
use super::part::Part;
use super::{Event, Message, Notice, Rejection, Reply};
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::cluster_state::session::{ClusterTime, seal_listing, time_in};
use crate::formation::{FormationState, Refusal, VoterSet};
use crate::raft::{self, Body, Content, Entry, Position, SoftState};

/// Factor of the longest election timeout after which an unknown leader that still sends belongs to another cluster.
const TRIAL_FACTOR: u32 = 4;
/// Time for which a message of an unknown leader counts.
const MEMORY: Duration = Duration::from_secs(10);
/// Difference up to which two cluster times count as equal, because a message takes a while.
const EQUAL_TIMES: Duration = Duration::from_secs(1);
/// Maximum number of nodes of other clusters that are remembered. Further ones are ignored.
const NODES_MAX: usize = 64;

/// Nodes of other clusters that this node has met.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct OtherClusters {
    met: BTreeMap<NodeId, ForeignNode>,
    /// Leaders that this leader does not know, with the times of their first and last message.
    unknown_leaders: BTreeMap<NodeId, (Instant, Instant)>,
}

/// Node of another cluster, and what is known of that cluster.
#[derive(Clone, Debug, Deserialize, Serialize)]
enum ForeignNode {
    /// The cluster has other founders. If its leader has reported for how long the cluster has had a leader, that
    /// time and the time of the report.
    OtherFounders(VoterSet, Option<(ClusterTime, Instant)>),
    /// The cluster has the same founders. Whether it is the older one, and until when that counts.
    SameFounders { is_older: bool, until: Instant },
}

/// Checks that only members send each other such a message.
pub(super) fn is_between_members(message: &Message) -> bool {
    match message {
        Message::Raft(_)
        | Message::Transfer(_)
        | Message::Records(_)
        | Message::Beat(_)
        | Message::Alterations(_)
        | Message::Forward { .. }
        | Message::Forwards { .. }
        | Message::ReadIndex(_)
        | Message::ReadIndexAt { .. } => true,
        Message::Formation(_)
        | Message::Announce { .. }
        | Message::Notice { .. }
        | Message::Meet { .. }
        | Message::Dismissed { .. }
        | Message::Forwarded { .. } => false,
    }
}

impl OtherClusters {
    fn has_met(&self, node: NodeId, now: Instant) -> bool {
        match self.met.get(&node) {
            Some(ForeignNode::OtherFounders(..)) => true,
            Some(ForeignNode::SameFounders { until, .. }) => now < *until,
            None => false,
        }
    }

    /// Compares the founding nodes of a peer's cluster with those of this one.
    pub(super) fn compare_founders(&mut self, cx: &mut Context, from: NodeId, standing: &FormationState) {
        let Some(ours) = cx.formation.standing().cluster() else { return };
        match standing.cluster() {
            Some(theirs) if theirs != ours => {
                if !self.has_met(from, cx.now) {
                    self.note_stranger(cx, from, ForeignNode::OtherFounders(theirs.clone(), None));
                }
                tell_time(cx, from);
                report_to_leader(cx, from);
            }
            Some(_) if matches!(self.met.get(&from), Some(ForeignNode::SameFounders { .. })) => {}
            Some(_) | None => _ = self.met.remove(&from),
        }
    }

    /// Checks whether a message between members comes from another cluster, or may do so.
    pub(super) fn is_from_other_cluster(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        message: &Message,
    ) -> bool {
        is_between_members(message)
            && (self.has_met(from, cx.now) || self.is_unknown_to_all(cx, from, message))
    }

    /// Checks whether the sender acts as a member of this cluster but has never been one.
    ///
    /// Only a leader and the only member of a cluster can know that: any other node may be behind.
    fn is_unknown_to_all(&mut self, cx: &mut Context, from: NodeId, message: &Message) -> bool {
        let (Some(raft), Message::Raft(message)) = (&cx.raft, message) else { return false };
        let (own, membership) = (cx.config.id, raft.membership());
        if membership.has_known(from) {
            return false;
        }
        let knows_all = raft.has_committed_in_its_term() || membership.members().eq([own]);
        let is_leader = matches!(message.body, Body::Append { .. } | Body::Heartbeat { .. });
        if knows_all && is_leader && message.to == own && raft::is_well_formed(message) {
            self.try_unknown_leader(cx, from);
        }
        knows_all
    }

    fn try_unknown_leader(&mut self, cx: &mut Context, from: NodeId) {
        let (now, trial) = (cx.now, cx.election_timeout() * TRIAL_FACTOR);
        let unknown_leaders = &mut self.unknown_leaders;
        unknown_leaders.retain(|_, (_, last)| now.saturating_since(*last) < MEMORY);
        if unknown_leaders.len() >= NODES_MAX && !unknown_leaders.contains_key(&from) {
            return;
        }
        let (since, last) = unknown_leaders.entry(from).or_insert((now, now));
        *last = now;
        let is_over = now.saturating_since(*since) >= trial;
        if is_over && !self.has_met(from, now + MEMORY / 2) {
            self.note_stranger(cx, from, ForeignNode::SameFounders { is_older: true, until: now + MEMORY });
            cx.links.extend_temporary_peer(from, now);
            let reason = "this node leads another cluster of the same name".to_owned();
            let notice = Notice::Refused(Refusal::NotTakenIn { peer: cx.config.id, reason });
            cx.send_to(from, Message::Notice { to: from, token: UNCLAIMED, notice });
        }
    }

    /// Handles the notice of a leader that this member belongs to another cluster.
    ///
    /// That leader knows better than this node: it has committed an entry in its term.
    pub(super) fn note_refused_member(&mut self, cx: &mut Context, from: NodeId) {
        let until = cx.now + MEMORY;
        if cx.formation.standing().cluster().is_none() {
            return;
        }
        self.note_stranger(cx, from, ForeignNode::SameFounders { is_older: false, until });
    }

    fn note_stranger(&mut self, cx: &mut Context, from: NodeId, stranger: ForeignNode) {
        if self.met.len() >= NODES_MAX && !self.met.contains_key(&from) {
            return;
        }
        let before = self.two_clusters(cx);
        self.met.insert(from, stranger);
        let after = self.two_clusters(cx);
        if let Some(refusal) = after.filter(|refusal| Some(refusal) != before.as_ref()) {
            cx.event(Event::FormationRefused(refusal));
        }
    }

    /// Records for how long another cluster has had a leader, as reported by that leader.
    pub(super) fn hear_time(&mut self, cx: &mut Context, from: NodeId, reply: &Reply) {
        let Reply::Entries(entries) = reply else { return };
        let time = entries.first().and_then(|entry| time_in(entry.command()?));
        if let (Some(time), Some(ForeignNode::OtherFounders(founders, _))) = (time, self.met.get(&from)) {
            let stranger = ForeignNode::OtherFounders(founders.clone(), Some((time, cx.now)));
            self.note_stranger(cx, from, stranger);
        }
    }

    /// Returns the message for operators about another cluster, if there is one.
    pub(super) fn two_clusters(&self, cx: &Context) -> Option<Refusal> {
        let ours = cx.formation.standing().cluster()?;
        let met = self.met.iter().filter(|(node, _)| self.has_met(**node, cx.now));
        let all = met.map(|(peer, stranger)| {
            let theirs = match stranger {
                ForeignNode::OtherFounders(founders, _) => founders.clone(),
                ForeignNode::SameFounders { .. } => ours.clone(),
            };
            let is_older = is_older(cx, stranger);
            (is_older, Refusal::TwoClusters { peer: *peer, theirs, is_older })
        });
        // If there are several, report the older one.
        all.max_by_key(|(is_older, _)| *is_older).map(|(_, refusal)| refusal)
    }

    /// Checks that this cluster accepts writes: it does not while it knows of an older one.
    pub(super) fn check_gives_way(&self, cx: &Context) -> Result<(), Rejection> {
        let older = self.met.iter().find(|(_, stranger)| is_older(cx, stranger) == Some(true));
        older.map_or(Ok(()), |(member, _)| Err(Rejection::YoungerCluster { member: *member }))
    }
}

impl Part for OtherClusters {
    fn deadline(&self, _: &Context) -> Option<Instant> {
        None
    }

    fn handle_timeout(&mut self, _: &mut Context) {}

    /// Forgets the nodes that have become members. One with other founders counts until its greeting says otherwise.
    fn handle_membership(&mut self, cx: &mut Context) {
        let Some(members) = cx.membership() else { return };
        self.unknown_leaders.retain(|node, _| !members.contains(*node));
        let has_joined = |node: &NodeId, stranger: &ForeignNode| {
            members.contains(*node) && matches!(stranger, ForeignNode::SameFounders { is_older: true, .. })
        };
        self.met.retain(|node, stranger| !has_joined(node, stranger));
    }

    /// Repeats the exchange with other clusters after a change of leader.
    ///
    /// The new leader may not know which nodes belong to another cluster, and they may not know the new leader.
    fn handle_standing(&mut self, cx: &mut Context, _: SoftState) {
        self.unknown_leaders.clear();
        let met: Vec<NodeId> = self.met.keys().copied().collect();
        for node in met {
            tell_time(cx, node);
            report_to_leader(cx, node);
        }
    }
}

/// Sends the address of a node of another cluster to the leader.
///
/// The leader decides whether its cluster accepts writes, so it has to connect to that node itself.
fn report_to_leader(cx: &mut Context, stranger: NodeId) {
    let leader = cx.leader();
    if let (Some(to), Some(address)) = (leader, cx.links.reached_at(stranger).cloned())
        && to != cx.config.id
    {
        cx.tell_address(to, stranger, address);
    }
}

/// Sends a node the time for which this cluster has had a leader.
fn tell_time(cx: &mut Context, to: NodeId) {
    if let (true, Some(standing)) = (cx.leads(), cx.standing()) {
        let command = seal_listing(cx.cluster_time(), cx.config.id, cx.listing());
        let at = Position { index: cx.applied, term: standing.term };
        let reply = Box::new(Reply::Entries(vec![Entry { at, content: Content::Command(command) }]));
        cx.send_to(to, Message::Forwarded { call: cx.call_id(0), reply });
    }
}

/// Returns whether another cluster is older than this one; `None` if that is unknown or outdated.
fn is_older(cx: &Context, stranger: &ForeignNode) -> Option<bool> {
    match stranger {
        ForeignNode::SameFounders { is_older, until } => (cx.now < *until).then_some(*is_older),
        ForeignNode::OtherFounders(founders, time) => {
            let (time, heard) = (*time).filter(|_| cx.leads())?;
            let (theirs, ours) = (time.after(cx.now.saturating_since(heard)), cx.cluster_time());
            let are_equal = theirs <= ours.after(EQUAL_TIMES) && ours <= theirs.after(EQUAL_TIMES);
            let ours_founders = cx.formation.standing().cluster()?;
            Some(if are_equal { founders < ours_founders } else { theirs > ours })
        }
    }
}

#[cfg(test)]
mod tests;
