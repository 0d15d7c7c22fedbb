//! Decides by a majority which node has diverged.
//!
//! The log has only the leader's hashes, and the leader may be the node that is wrong. So a node that another one contradicts
//! *polls* the members: it sends them its recent hashes, and they reply with theirs. Without a divergence, no node polls.
//!
//! A [mark](super::comparison) is a log entry at which all nodes hash their *answers* (the results of their commands) and a small
//! state. An [audit](super::audits) is one at which they hash a large state. A *round* holds the hashes of the members at one mark or
//! audit. The leader's hashes in the log are its *claim*.
//!
//! | The node is | If | Effect |
//! |---|---|---|
//! | outvoted | a quorum agrees on other hashes than its own | unready, unfit to lead, and no linearizable queries |
//! | suspect | it differs from the leader, and no other voter is known to differ from the leader | unready |
//!
//! A rare nondeterminism can hit each node in turn, so a verdict has an effect only while a quorum is not outvoted. It ends when a
//! quorum has this node's state again. A suspect node stops a rolling upgrade when too few nodes answer polls to form a
//! quorum, as when the others run an earlier release.

use core::time::Duration;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::state_hash;
use crate::application::state_machine::{Hashes, Rules};
use crate::base::id::{LogIndex, NodeId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::protocol::message::{HashPoll, PeerMessage};
use crate::raft::Membership;

/// Number of marks that are kept, besides the last audit.
const MARKS_MAX: usize = 8;
/// Number of rounds that are kept: the marks and the last audit.
const ROUNDS_MAX: usize = MARKS_MAX + 1;
/// Time for which a node that has caught up waits for the hashes of other voters before it counts as suspect.
const GRACE_PERIOD: Duration = Duration::from_secs(5);

/// The recent hashes of the members, and what follows from them for this node.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Verdict {
    /// The oldest and the latest version of the state machine that this node's binary supports.
    supported_versions: (u16, u16),
    /// The recent marks and the last audit, by their indexes in the log.
    rounds: SortedMap<LogIndex, Round>,
    /// Zero until the first audit.
    last_audit_index: LogIndex,
    /// Index of the last round that has decided whether this node is outvoted; zero if none has.
    decided_index: LogIndex,
    /// Whether a quorum has contradicted this node at `decided_index`.
    is_outvoted: bool,
    /// The members that were outvoted according to their last poll or reply.
    outvoted_peers: BTreeSet<NodeId>,
    /// `None` unless a round is disputed, or this node is outvoted.
    next_poll_at: Option<Instant>,
}

/// The hashes at one mark or audit.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct Round {
    feature_level: u16,
    hashes: SortedMap<NodeId, Hashes>,
    leader_claim: Option<LeaderClaim>,
}

/// The hashes that a leader has put into the log.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct LeaderClaim {
    hashes: Hashes,
    applied_at: Instant,
    /// Whether this node had caught up and was serving when it applied the claim.
    was_in_service: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum PollKind {
    Request,
    Reply,
}

impl Verdict {
    pub(in crate::node) fn new(rules: &Rules) -> Verdict {
        Verdict { supported_versions: rules.versions().into_inner(), ..Verdict::default() }
    }

    /// Returns whether this node is outvoted, and a quorum of the others can serve in its place.
    pub(in crate::node) fn is_outvoted_and_replaceable(&self, cx: &Context) -> bool {
        if !self.is_outvoted {
            return false;
        }
        let Some(membership) = cx.membership() else { return false };
        let is_other_and_not_outvoted =
            |node: &NodeId| *node != cx.config.id && !self.outvoted_peers.contains(node);
        let serving_members = membership.members().filter(is_other_and_not_outvoted).collect();
        membership.is_quorum(&serving_members)
    }

    /// Returns the index of the round in which this node was outvoted, if `node` contradicts it in that round.
    pub(in crate::node) fn index_outvoted_by(&self, cx: &Context, node: NodeId) -> Option<LogIndex> {
        let round = self.rounds.get(&self.decided_index)?;
        let own_hashes = round.hashes.get(&cx.config.id)?;
        let peer_hashes = round.hashes.get(&node)?;
        if self.is_outvoted && round.disagree(own_hashes, peer_hashes) {
            Some(self.decided_index)
        } else {
            None
        }
    }

    pub(in crate::node) fn is_suspect(&self, cx: &Context) -> bool {
        !self.is_outvoted && self.current_rounds().any(|round| round.is_suspect(cx))
    }

    /// Iterates over the round that has last decided, and the later ones.
    fn current_rounds(&self) -> impl Iterator<Item = &Round> {
        self.rounds.range(self.decided_index..).map(|(_, round)| round)
    }

    /// Begins the round of the entry that was just applied, and evicts the oldest mark if there are too many.
    pub(in crate::node) fn begin_round(&mut self, cx: &Context) {
        let feature_level = cx.metadata().feature_level();
        self.rounds.insert(cx.applied, Round { feature_level, hashes: SortedMap::new(), leader_claim: None });
        let mark_indexes = self.rounds.keys().copied().filter(|index| *index != self.last_audit_index);
        // Counting from the newest, this is the first mark beyond the limit.
        let excess_mark_index = mark_indexes.rev().nth(MARKS_MAX);
        if let Some(evicted_index) = excess_mark_index {
            self.rounds.remove(&evicted_index);
        }
    }

    /// Begins the round of the audit that was just applied.
    pub(in crate::node) fn begin_audit_round(&mut self, cx: &Context) {
        self.last_audit_index = cx.applied;
        self.begin_round(cx);
    }

    /// Records a leader's hashes from the log. The leader may have restarted since, so they do not replace hashes from a poll.
    pub(in crate::node) fn record_claim(
        &mut self,
        cx: &Context,
        leader: NodeId,
        index: LogIndex,
        hashes: Hashes,
        was_in_service: bool,
    ) {
        let Some(round) = self.rounds.get_mut(&index) else { return };
        round.leader_claim = Some(LeaderClaim { hashes, applied_at: cx.now, was_in_service });
        if leader != cx.config.id {
            round.hashes.entry(leader).or_insert(hashes);
        }
        self.decide_if_outvoted(cx, index);
    }

    /// Records the hashes of a member, which may be this node.
    pub(in crate::node) fn record_hashes(
        &mut self,
        cx: &Context,
        node: NodeId,
        index: LogIndex,
        hashes: Hashes,
    ) {
        let Some(round) = self.rounds.get_mut(&index) else { return };
        let previous_hashes = round.hashes.insert(node, hashes);
        if previous_hashes != Some(hashes) {
            self.decide_if_outvoted(cx, index);
        }
    }

    pub(in crate::node) fn handle_poll(&mut self, cx: &mut Context, from: NodeId, poll: HashPoll) {
        for (index, hashes) in poll.hashes.into_iter().take(ROUNDS_MAX) {
            self.record_hashes(cx, from, index, hashes);
        }
        if poll.is_outvoted {
            self.outvoted_peers.insert(from);
        } else {
            self.outvoted_peers.remove(&from);
        }
        if !poll.is_reply {
            self.send_poll(cx, from, PollKind::Reply);
        }
    }

    /// Decides whether this node is outvoted, if a quorum agrees in the round at `index`. Starts polling if the round is disputed.
    fn decide_if_outvoted(&mut self, cx: &Context, index: LogIndex) {
        let round = &self.rounds[&index];
        if index < self.decided_index {
            return;
        }
        if round.is_disputed(cx) {
            self.next_poll_at.get_or_insert(cx.now);
        }
        let Some(membership) = cx.membership() else { return };
        let Some(own_hashes) = round.hashes.get(&cx.config.id) else { return };
        // Equal answers do not show that an earlier divergence of the state is gone. So a round after `decided_index` clears
        // this node only if it compares the states.
        let confirms_own_state = |peer_hashes: &Hashes| {
            if !round.agree(own_hashes, peer_hashes) {
                return false;
            }
            let are_states_comparable = round.are_states_equal(own_hashes, peer_hashes).is_some();
            index == self.decided_index || are_states_comparable
        };
        if round.has_quorum_against(own_hashes, membership) {
            self.is_outvoted = true;
            self.decided_index = index;
        } else if membership.is_quorum(&round.nodes_matching(confirms_own_state)) {
            self.is_outvoted = false;
            self.decided_index = index;
        }
    }

    fn send_poll(&self, cx: &mut Context, to: NodeId, kind: PollKind) {
        if to == cx.config.id || !cx.can_send_without_delay() || cx.links.has_lost_connection_to(to) {
            return;
        }
        let mut hashes = Vec::new();
        for (index, round) in &self.rounds {
            if let Some(own_hashes) = round.hashes.get(&cx.config.id) {
                hashes.push((*index, *own_hashes));
            }
        }
        let poll = HashPoll {
            versions: self.supported_versions,
            hashes,
            is_outvoted: self.is_outvoted,
            is_reply: kind == PollKind::Reply,
        };
        cx.send_to(to, PeerMessage::HashPoll(poll));
    }
}

impl Round {
    /// Returns whether the hashes of two nodes are comparable and equal.
    fn agree(&self, first: &Hashes, second: &Hashes) -> bool {
        self.are_hashes_equal(first, second) == Some(true)
    }

    /// Returns whether the hashes of two nodes are comparable and differ.
    fn disagree(&self, first: &Hashes, second: &Hashes) -> bool {
        self.are_hashes_equal(first, second) == Some(false)
    }

    /// Returns whether all comparable hashes of two nodes are equal, or `None` if none is comparable.
    fn are_hashes_equal(&self, first: &Hashes, second: &Hashes) -> Option<bool> {
        let same_answers = match (first.answers, second.answers) {
            (Some(first_hash), Some(second_hash)) => Some(first_hash == second_hash),
            (None, _) | (_, None) => None,
        };
        match (same_answers, self.are_states_equal(first, second)) {
            (Some(same_answers), Some(same_state)) => Some(same_answers && same_state),
            (Some(is_same), None) | (None, Some(is_same)) => Some(is_same),
            (None, None) => None,
        }
    }

    /// Returns whether two states are equal, or `None` if their hashes are missing or not comparable.
    fn are_states_equal(&self, first: &Hashes, second: &Hashes) -> Option<bool> {
        state_hash::has_same_content(first.state?, second.state?, self.feature_level)
    }

    fn nodes_matching(&self, is_match: impl Fn(&Hashes) -> bool) -> BTreeSet<NodeId> {
        self.hashes.iter().filter(|(_, hashes)| is_match(hashes)).map(|(node, _)| *node).collect()
    }

    /// Returns whether a quorum agrees on hashes that contradict those of this node.
    fn has_quorum_against(&self, own_hashes: &Hashes, membership: &Membership) -> bool {
        let contradicts = |peer_hashes: &Hashes| self.disagree(own_hashes, peer_hashes);
        self.hashes.values().filter(|rival_hashes| contradicts(rival_hashes)).any(|rival_hashes| {
            let supporters = self.nodes_matching(|peer_hashes| {
                contradicts(peer_hashes) && self.agree(rival_hashes, peer_hashes)
            });
            membership.is_quorum(&supporters)
        })
    }

    /// Returns whether the leader's claim or a member contradicts this node.
    fn is_disputed(&self, cx: &Context) -> bool {
        let Some(own_hashes) = self.hashes.get(&cx.config.id) else { return false };
        if self.claim_disputed_only_by_this_node(cx).is_some() {
            return true;
        }
        let opponents = self.nodes_matching(|peer_hashes| self.disagree(own_hashes, peer_hashes));
        opponents.iter().any(|node| cx.is_member(*node))
    }

    /// Returns the leader's claim if this node disagrees with it, and no other voter is known to disagree.
    fn claim_disputed_only_by_this_node(&self, cx: &Context) -> Option<LeaderClaim> {
        let claim = self.leader_claim?;
        let membership = cx.membership()?;
        let dissenters = self.nodes_matching(|hashes| self.disagree(&claim.hashes, hashes));
        let own_id = cx.config.id;
        let has_other_dissenting_voter =
            dissenters.iter().any(|node| *node != own_id && membership.is_voter(*node));
        if !dissenters.contains(&own_id) || has_other_dissenting_voter {
            return None;
        }
        // If this node is the only voter, the claim is its own from before a restart, and no other node could serve.
        let is_only_voter = membership.is_quorum(&BTreeSet::from([own_id]));
        if is_only_voter { None } else { Some(claim) }
    }

    fn is_suspect(&self, cx: &Context) -> bool {
        let Some(claim) = self.claim_disputed_only_by_this_node(cx) else { return false };
        // A node that was not serving yet has no grace period.
        if !claim.was_in_service {
            return true;
        }
        // A voter that is down might side with this node, and its absence stops a rolling upgrade anyway.
        let is_voter_down = cx.membership().is_some_and(|membership| {
            membership.voters().iter().any(|node| cx.links.has_lost_connection_to(*node))
        });
        claim.applied_at + GRACE_PERIOD <= cx.now && !is_voter_down
    }
}

impl Part for Verdict {
    fn deadline(&self, _: &Context) -> Option<Instant> {
        self.next_poll_at
    }

    /// Polls for as long as the dispute lasts, because a member may be behind, or be restarted with another binary.
    fn handle_timeout(&mut self, cx: &mut Context) {
        if self.next_poll_at.is_none_or(|due_at| cx.now < due_at) {
            return;
        }
        self.next_poll_at = None;
        if self.is_outvoted || self.current_rounds().any(|round| round.is_disputed(cx)) {
            self.next_poll_at = Some(cx.now + cx.election_timeout_max());
            let members: Vec<NodeId> =
                cx.membership().map(|membership| membership.members().collect()).unwrap_or_default();
            for node in members {
                self.send_poll(cx, node, PollKind::Request);
            }
        }
    }

    /// Forgets the verdict about a state in memory, which the snapshot has replaced. A database keeps its rows, and so its verdict.
    fn handle_snapshot_restored(&mut self, cx: &mut Context) {
        if !cx.has_database {
            *self = Verdict { supported_versions: self.supported_versions, ..Verdict::default() };
        }
    }
}

#[cfg(test)]
mod tests;
