//! Raft thesis §9.6 and §6.2: no node disrupts a working leader, and no leader outlasts its quorum.
//!
//! A candidate raises its term only after another node has granted it a pre-vote. A leader whose heartbeats a quorum has
//! left unanswered for several election timeouts steps down, so that its clients go elsewhere. It proposes no membership
//! whose quorum needs such silent members, and promotes no learner that lags (§4.2.1).

use std::collections::BTreeSet;

use rivven_cluster::id::{LogIndex, NodeId, Term};
use rivven_cluster::raft::{Body, Change, Content, Entry, Membership, Message, Position};
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, violated};
use crate::cluster::scenario::shape::Shape;

/// Number of election timeouts within which a leader must notice that a follower is silent or lags.
const ELECTION_TIMEOUTS_MAX: u64 = 4;
/// Number of heartbeat intervals that a leader may take beyond those election timeouts.
const HEARTBEAT_MARGIN: u64 = 10;

/// Remembers the pre-votes and the unanswered heartbeats of each node.
#[derive(Default)]
pub struct Disruption {
    /// Number of heartbeats after which a leader must have noticed that a follower is silent or lags. With `None`, the timing is
    /// unknown and leaders are not checked.
    heartbeats_max: Option<u64>,
    granted_pre_votes: BTreeSet<GrantedPreVote>,
    unanswered_heartbeats: SortedMap<NodePair, UnansweredHeartbeats>,
    catch_up_rounds: SortedMap<NodePair, CatchUpRound>,
    /// Log position of the latest membership change that a leader has proposed.
    last_proposal_position: Option<Position>,
    /// The latest proposed membership change, until it is checked.
    unchecked_proposal: Option<ProposedChange>,
}

/// A pre-vote that allows `candidate` to campaign in `term`.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct GrantedPreVote {
    candidate: u64,
    term: Term,
}

#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct NodePair {
    leader: u64,
    follower: u64,
}

/// The periodic heartbeats that a leader has sent to a follower in a term, since the last message from that follower.
#[derive(Default)]
struct UnansweredHeartbeats {
    term: Term,
    heartbeat_count: u64,
}

/// An index that a follower has yet to reach, and the heartbeats since its leader sent that entry.
///
/// The default has term 0, which no leader has, and stands for no round.
#[derive(Default)]
struct CatchUpRound {
    term: Term,
    target_index: LogIndex,
    heartbeat_count: u64,
}

struct ProposedChange {
    leader: u64,
    term: Term,
    change: Change,
}

impl Disruption {
    /// Creates the checker for the Raft timing in `shape`, the configuration of a run.
    pub fn new(shape: &Shape) -> Disruption {
        let time_to_notice_ms = ELECTION_TIMEOUTS_MAX * shape.election_max;
        let heartbeat_interval_ms = shape.heartbeat;
        let heartbeats_max = time_to_notice_ms / heartbeat_interval_ms + HEARTBEAT_MARGIN;
        Disruption { heartbeats_max: Some(heartbeats_max), ..Disruption::default() }
    }

    /// Records a message that `node` receives.
    pub fn on_receive(&mut self, node: u64, from: u64, message: &Message) {
        // The maps have an entry for this pair only if `node` has led `from`.
        let pair = NodePair { leader: node, follower: from };
        self.unanswered_heartbeats.remove(&pair);
        if let Body::AppendAccepted { index, .. } = message.body
            && self.catch_up_rounds.get(&pair).is_some_and(|round| index >= round.target_index)
        {
            self.catch_up_rounds.remove(&pair);
        }
        if matches!(&message.body, Body::PreVoteResponse(response) if response.granted) {
            self.granted_pre_votes.insert(GrantedPreVote { candidate: node, term: message.term });
            // raft-rs also counts a late pre-vote for the next election.
            let next_term = Term::new(message.term.value().saturating_add(1));
            self.granted_pre_votes.insert(GrantedPreVote { candidate: node, term: next_term });
        }
    }

    /// Records the membership changes in entries that `node` writes or sends. The first node that has a change is its proposer.
    pub fn track_proposals(&mut self, node: u64, entries: &[Entry]) {
        for Entry { at: position, content, .. } in entries {
            let Content::Change(change) = content else { continue };
            let is_new_proposal = self
                .last_proposal_position
                .is_none_or(|last| (last.term, last.index) < (position.term, position.index));
            if is_new_proposal {
                self.last_proposal_position = Some(*position);
                self.unchecked_proposal =
                    Some(ProposedChange { leader: node, term: position.term, change: change.clone() });
            }
        }
    }

    /// Checks a message that `node` sends.
    pub fn on_send(&mut self, node: u64, message: &Message) -> Verdict {
        let term = message.term;
        let pair = NodePair { leader: node, follower: message.to.value() };
        // A heartbeat with a context is not periodic: it confirms the leadership for a read (ReadIndex).
        let is_periodic_heartbeat =
            matches!(&message.body, Body::Heartbeat { context, .. } if context.is_empty());
        if is_periodic_heartbeat {
            let unanswered = self.unanswered_heartbeats.entry(pair).or_default();
            if unanswered.term != term {
                *unanswered = UnansweredHeartbeats { term, heartbeat_count: 0 };
            }
            unanswered.heartbeat_count += 1;
            if let Some(round) = self.catch_up_rounds.get_mut(&pair) {
                round.heartbeat_count += 1;
            }
        }
        if let Body::Append { entries, .. } = &message.body {
            if let Some(last_entry) = entries.last() {
                let round = self.catch_up_rounds.entry(pair).or_default();
                let is_round_in_progress = round.term == term;
                if !is_round_in_progress {
                    *round = CatchUpRound { term, target_index: last_entry.at.index, heartbeat_count: 0 };
                }
            }
            self.track_proposals(node, entries);
        }
        // The target of a leadership transfer skips the pre-vote.
        let needs_pre_vote = matches!(&message.body, Body::Vote(request) if !request.transfer);
        if needs_pre_vote && !self.granted_pre_votes.contains(&GrantedPreVote { candidate: node, term }) {
            return violated(
                Rule::Disruption,
                format!("node {node} campaigns in term {term} without a pre-vote"),
            );
        }
        Ok(())
    }

    /// Checks that `node`, the leader of `term`, has heard from a quorum.
    ///
    /// If it has just proposed a membership change, it must also have heard from a quorum of the new membership, and no promoted
    /// learner may lag.
    pub fn check_leader(&mut self, node: u64, term: Term, membership: &Membership) -> Verdict {
        // `Change::Leave`, which leaves joint consensus, is not checked.
        let proposal = self.unchecked_proposal.take_if(|proposal| {
            proposal.leader == node && proposal.term == term && proposal.change != Change::Leave
        });
        let Some(heartbeats_max) = self.heartbeats_max else { return Ok(()) };
        let is_lagging = |learner: &NodeId| {
            self.catch_up_rounds
                .get(&NodePair { leader: node, follower: learner.value() })
                .is_some_and(|round| round.term == term && round.heartbeat_count > heartbeats_max)
        };
        if let Some(proposal) = &proposal
            && let Some(learner) = proposal.change.promoted().find(is_lagging)
        {
            return violated(
                Rule::Disruption,
                format!(
                    "node {node} promotes node {learner}, which has lagged for {heartbeats_max} heartbeats"
                ),
            );
        }
        let is_silent = |unanswered: &UnansweredHeartbeats| {
            unanswered.term == term && unanswered.heartbeat_count > heartbeats_max
        };
        let pair_with = |follower: u64| NodePair { leader: node, follower };
        let all_followers = pair_with(u64::MIN)..=pair_with(u64::MAX);
        let has_silent_follower =
            self.unanswered_heartbeats.range(all_followers).any(|(_, unanswered)| is_silent(unanswered));
        if !has_silent_follower {
            return Ok(());
        }
        let is_responsive = |member: &NodeId| {
            !self.unanswered_heartbeats.get(&pair_with(member.value())).is_some_and(is_silent)
        };
        let responsive_members = membership.members().filter(is_responsive).collect();
        if !membership.is_quorum(&responsive_members) {
            return violated(
                Rule::Disruption,
                format!("node {node} leads term {term} after {heartbeats_max} heartbeats without a quorum"),
            );
        }
        if let Some(proposal) = proposal
            && let Ok(next_membership) = membership.after(&proposal.change, term)
            && !next_membership.is_quorum(&responsive_members)
        {
            return violated(
                Rule::Disruption,
                format!(
                    "node {node} proposes {next_membership:?}, although only {responsive_members:?} answer"
                ),
            );
        }
        Ok(())
    }
}
