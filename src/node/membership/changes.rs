//! Changes of the membership: which ones an operator may request, and which ones a leader makes by itself.
//!
//! A leader promotes a new learner that is configured to vote as soon as it has caught up. It also replaces a voter
//! that was silent for `replace_after` by a standby, which is a learner that is not configured to vote. The leader
//! checks both conditions periodically, from the applied log and from the messages that it receives. So nothing is
//! lost when a leader fails.
//!
//! No change is made that the reachable members could not commit, or after which they could not continue: the voters
//! that were active recently must be a majority of the old membership and of the new one. A leader never promotes a
//! silent learner, which would only add another missing voter.
//!
//! A new learner has *caught up* when it needed less than an election timeout to receive everything that was in the
//! log at the start of that time (Raft thesis §4.2.1). A leader that is to be removed or demoted transfers its
//! leadership first (§4.2.2, §3.10). It selects a voter that stays, because one that is to leave as well would have
//! to transfer the leadership again.
//!
//! # Who decides which learner votes
//!
//! The first announcement of a node states whether it is configured to vote. After it has become a member, operators
//! decide, and their decisions are in the directory ([`Listing::votes`]), where every later leader finds them. A
//! leader lists a demoted member as not voting *before* it appends the demotion. In the opposite order, a leader that
//! fails in between would leave a learner that the next leader promotes again. Later announcements of a member change
//! only its address.

mod enrolling;

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::join::UNCLAIMED;
use crate::directory::Listing;
use crate::id::{LogIndex, NodeId, PeerName, RequestId};
use crate::node::{
    CallId, Caller, MemberStatus, Members, Message, Node, Notice, Output, Part, Rejection, Reply,
};
use crate::raft::{self, Change, Membership, Progress, Raft, Step};
use crate::session::seal_listing;
use crate::state_machine::StateMachine;
use crate::time::Instant;

/// Time for which a silent member counts as active, and time limit of a leadership transfer, as a multiple of the
/// longest election timeout.
const PATIENCE_FACTOR: u32 = 2;

/// State that a leader keeps about the members.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct MemberTracker {
    /// Time of the last message from each member, in this leadership.
    heard: BTreeMap<NodeId, Instant>,
    /// Current catch-up round of each learner: the index to reach, and the start of the round.
    rounds: BTreeMap<NodeId, (LogIndex, Instant)>,
    /// Learners whose last round was fast enough.
    caught_up: BTreeSet<NodeId>,
    /// Members that were asked to confirm that their disks are damaged, with the ID that they must repeat.
    pub(in crate::node) challenges: BTreeMap<NodeId, CallId>,
    /// Time of the next review of the learners.
    reviews_at: Option<Instant>,
    /// Request that waits for the end of a leadership transfer, and its deadline.
    hand_over: Option<(RequestId, Instant)>,
    /// Index of the last entry that may hold an operator's decision about which members vote. Before it is applied,
    /// the directory may be out of date.
    decided_at: LogIndex,
}

impl MemberTracker {
    pub(in crate::node) fn deadline(&self) -> Option<Instant> {
        let hand_over = self.hand_over.as_ref().map(|(_, until)| *until);
        self.reviews_at.into_iter().chain(hand_over).min()
    }

    /// Notes that a member has sent a message.
    pub(in crate::node) fn hear(&mut self, from: NodeId, now: Instant) {
        if let Some(last) = self.heard.get_mut(&from) {
            *last = now;
        }
    }
}

impl<S: StateMachine> Node<S> {
    /// Resets the state after a change of role or leader. A new leader treats every member as active at first.
    pub(in crate::node) fn reset_member_tracker(&mut self) {
        let members = self.raft.iter().flat_map(|raft| raft.membership().members());
        let heard = members.map(|node| (node, self.now)).collect();
        let hand_over = self.member_tracker.hand_over.take();
        // Earlier leaders may have written listings that are not applied here yet.
        let decided_at = self.last_index();
        self.member_tracker = if self.leads() {
            MemberTracker { heard, decided_at, ..MemberTracker::default() }
        } else {
            MemberTracker::default()
        };
        self.member_tracker.hand_over = hand_over;
        self.plan_review();
    }

    /// Adapts the state to a changed membership.
    pub(in crate::node) fn update_member_tracker(&mut self) {
        if let (true, Some(raft)) = (self.leads(), &self.raft) {
            let members: BTreeSet<NodeId> = raft.membership().members().collect();
            self.member_tracker.heard.retain(|node, _| members.contains(node));
            self.transfers.forget_leavers(&members);
            self.member_tracker.challenges.retain(|node, _| members.contains(node));
            let learners = raft.membership().learners();
            self.member_tracker.rounds.retain(|node, _| learners.contains(node));
            self.member_tracker.caught_up.retain(|node| learners.contains(node));
            for node in members {
                self.member_tracker.heard.entry(node).or_insert(self.now);
            }
        }
        self.plan_review();
    }

    fn patience(&self) -> Duration {
        self.config.timing.election_timeout.end * PATIENCE_FACTOR
    }

    /// Returns the members that were active recently, including this node.
    pub(in crate::node) fn active_members(&self) -> BTreeSet<NodeId> {
        let since = |last: &Instant| self.now.saturating_since(*last) < self.patience();
        let heard = self.member_tracker.heard.iter().filter(|(_, last)| since(last)).map(|(node, _)| *node);
        heard.chain([self.config.id]).collect()
    }

    /// Schedules the next review, which is needed only while there are learners.
    pub(in crate::node) fn plan_review(&mut self) {
        let is_needed = |raft: &Raft| {
            let has_learners = !raft.membership().learners().is_empty();
            self.leads() && (has_learners || self.is_enrolling())
        };
        let interval = self.config.timing.election_timeout.start;
        let wanted = self.raft.as_ref().is_some_and(is_needed).then(|| self.now + interval);
        self.member_tracker.reviews_at = wanted.map(|at| self.member_tracker.reviews_at.unwrap_or(at));
    }

    pub(in crate::node) fn review_members_if_due(&mut self) {
        if self.member_tracker.hand_over.as_ref().is_some_and(|(_, until)| *until <= self.now) {
            self.end_hand_over();
        }
        if self.member_tracker.reviews_at.is_some_and(|at| at <= self.now) {
            self.member_tracker.reviews_at = None;
            self.note_rounds();
            self.invite_newcomers();
            let change = self.promotion().or_else(|| self.replacement()).or_else(|| self.retirement());
            if let Some(change) = change {
                self.handle_raft(raft::Input::Change { id: None, change });
            }
            self.tend_enrollment();
            self.plan_review();
        }
    }

    /// Notes which learners have completed a round, and whether they were fast enough.
    fn note_rounds(&mut self) {
        let Some(raft) = &self.raft else { return };
        let (last, quick) = (raft.indexes().last, self.config.timing.election_timeout.end);
        for Progress { node, matched, .. } in raft.progress() {
            if !raft.membership().learners().contains(&node) {
                continue;
            }
            let (target, began) = *self.member_tracker.rounds.entry(node).or_insert((last, self.now));
            let took = self.now.saturating_since(began);
            if took > quick {
                self.member_tracker.caught_up.remove(&node);
            }
            if matched >= target {
                if took <= quick {
                    self.member_tracker.caught_up.insert(node);
                }
                self.member_tracker.rounds.insert(node, (last, self.now));
            }
        }
    }

    /// Sends the leader's address to members that an operator has added and that have not announced themselves yet.
    fn invite_newcomers(&mut self) {
        let listings = self.cluster_state.directory().iter();
        let awaited = listings.filter(|(_, listing)| listing.token == UNCLAIMED).map(|(node, _)| node);
        for to in awaited.collect::<Vec<NodeId>>() {
            let (leader, address) = (self.config.id, self.config.address.clone());
            let notice = Notice::Ask { leader, address };
            self.send_to(to, Message::Notice { to, token: UNCLAIMED, notice });
        }
    }

    /// Returns the learners that are active and have caught up. Both are necessary: in an idle cluster, a learner
    /// that has failed still has the whole log.
    fn ready_learners(&self) -> BTreeSet<NodeId> {
        self.active_members().intersection(&self.member_tracker.caught_up).copied().collect()
    }

    /// Returns a ready learner that is listed as voting, or as a standby.
    fn ready_learner(&self, votes: bool) -> Option<NodeId> {
        let is_listed = |node: &NodeId| {
            let listing = self.cluster_state.directory().find(*node);
            listing.is_some_and(|listing| listing.votes == votes && listing.token != UNCLAIMED)
        };
        self.ready_learners().into_iter().find(is_listed).filter(|_| self.has_applied_decisions())
    }

    /// Checks that the directory holds all decisions of operators about which members vote.
    pub(in crate::node) fn has_applied_decisions(&self) -> bool {
        self.applied >= self.member_tracker.decided_at
    }

    /// Returns the promotion of a learner that is configured to vote and has caught up.
    fn promotion(&self) -> Option<Change> {
        let change = Change::one(Step::Promote(self.ready_learner(true)?));
        self.preserves_quorum(&change).then_some(change)
    }

    /// Returns the replacement of a voter that was silent for too long by a standby, as one joint change.
    fn replacement(&self) -> Option<Change> {
        let raft = self.raft.as_ref()?;
        let (membership, patience) = (raft.membership(), self.config.limits.replace_after);
        let silent = |node: &&NodeId| {
            let heard = self.member_tracker.heard.get(node);
            let is_silent = heard.is_some_and(|last| self.now.saturating_since(*last) >= patience);
            is_silent && **node != self.config.id
        };
        let dead = membership.voters().iter().find(silent).filter(|_| !patience.is_zero())?;
        let standby = self.ready_learner(false)?;
        let change = Change::Steps(vec![Step::Promote(standby), Step::Remove(*dead)]);
        self.preserves_quorum(&change).then_some(change)
    }

    /// Checks that the active members can commit the change, and can continue after it.
    fn preserves_quorum(&self, change: &Change) -> bool {
        let Some(raft) = &self.raft else { return false };
        raft.check_change(change).is_ok_and(|next| self.have_quorum(raft.membership(), &next))
    }

    fn have_quorum(&self, old: &Membership, new: &Membership) -> bool {
        let active = self.active_members();
        old.is_quorum(&active) && new.is_quorum(&active)
    }

    /// Adds a node on request of an operator, before the node starts or while it runs.
    pub(in crate::node) fn add_member(
        &mut self,
        id: RequestId,
        node: NodeId,
        address: PeerName,
        votes: bool,
    ) {
        let change = Change::one(Step::AddLearner(node));
        let listing = match self.cluster_state.directory().find(node) {
            // The node has announced itself before. It votes only if both its configuration and the operator say so.
            Some(known) => Listing { votes: known.votes && votes, ..known.clone() },
            None => Listing { address, token: UNCLAIMED, votes },
        };
        match self.judge(&change).and_then(|()| self.decide(node, listing)) {
            Ok(()) => self.handle_raft(raft::Input::Change { id: Some(id), change }),
            Err(rejection) => self.refuse_request(id, rejection),
        }
    }

    /// Changes the members on request of an operator, or of a node that removes itself.
    pub(in crate::node) fn change_members(&mut self, id: RequestId, from: Caller, steps: Vec<Step>) {
        let leaves = |node| steps == [Step::Remove(node)];
        let may = match from {
            Caller::Operator => true,
            Caller::Node(node) => leaves(node),
            Caller::Client => false,
        };
        let by_hand = |step: &Step| !matches!(step, Step::AddLearner(_) | Step::Suspend(_));
        if !may || !steps.iter().all(by_hand) {
            return self.refuse_request(id, Rejection::Forbidden);
        }
        let change = Change::Steps(steps);
        if let Err(rejection) = self.judge(&change).and_then(|()| self.decide_votes(change.demoted(), false))
        {
            if rejection == Rejection::HandingOver {
                self.hand_over_before(&change);
            }
            return self.refuse_request(id, rejection);
        }
        let promoted: Vec<NodeId> = change.promoted().collect();
        let before = self.last_index();
        self.handle_raft(raft::Input::Change { id: Some(id), change });
        if self.last_index() > before {
            // This write may be lost: a voter keeps its vote whatever the directory says.
            let _ = self.decide_votes(promoted.into_iter(), true);
        }
    }

    fn last_index(&self) -> LogIndex {
        self.indexes().map_or(LogIndex::default(), |indexes| indexes.last)
    }

    /// Writes to the directory whether these members vote, where it differs. A member that is not listed yet is
    /// listed when it announces itself, according to its role at that time.
    fn decide_votes(&mut self, nodes: impl Iterator<Item = NodeId>, votes: bool) -> Result<(), Rejection> {
        for node in nodes {
            if let Some(known) = self.cluster_state.directory().find(node) {
                let listing = Listing { votes, ..known.clone() };
                self.decide(node, listing)?;
            }
        }
        Ok(())
    }

    /// Writes an operator's decision to the log. Returns [`Rejection::Busy`] if the log does not accept it.
    fn decide(&mut self, node: NodeId, listing: Listing) -> Result<(), Rejection> {
        if self.has_applied_decisions() && self.cluster_state.directory().find(node) == Some(&listing) {
            return Ok(());
        }
        let before = self.last_index();
        let entry = seal_listing(self.cluster_time(), node, listing);
        self.handle_raft(raft::Input::Note(entry));
        let last = self.last_index();
        if last == before {
            return Err(Rejection::Busy);
        }
        self.member_tracker.decided_at = last;
        Ok(())
    }

    /// Returns the listing of a node that announces itself. It equals the announcement, except that operators decide
    /// whether a member votes.
    pub(in crate::node) fn listing_of(&self, node: NodeId, announced: &Listing) -> Listing {
        let membership = self.membership();
        let is_member = membership.is_some_and(|membership| membership.contains(node));
        let votes = match self.cluster_state.directory().find(node) {
            // An operator has added the node before it announced itself. It votes only if both agree.
            Some(known) if known.token == UNCLAIMED => known.votes && announced.votes,
            Some(known) if is_member => known.votes,
            // A founding member that was demoted before it was ever listed.
            None if membership.is_some_and(|membership| membership.learners().contains(&node)) => false,
            Some(_) | None => announced.votes,
        };
        Listing { votes, ..announced.clone() }
    }

    /// Checks that this node is the leader and can make the change now.
    fn judge(&self, change: &Change) -> Result<(), Rejection> {
        let Some(raft) = &self.raft else { return Err(Rejection::NotFormed) };
        if !self.leads() {
            return Err(self.not_leader());
        }
        if self.proposals_under_way() >= self.config.limits.proposals_max {
            return Err(Rejection::Busy);
        }
        let next = raft.check_change(change)?;
        let ready = self.ready_learners();
        if let Some(node) = change.promoted().find(|node| !ready.contains(node)) {
            return Err(Rejection::NotCaughtUp(node));
        }
        if !self.have_quorum(raft.membership(), &next) {
            return Err(Rejection::NoMajority);
        }
        // If all remaining members are still learners, none of them could take over. Then the leader completes the
        // change itself, and steps down when it is removed (Raft thesis §4.2.2).
        if !next.voters().contains(&self.config.id) && self.best_successor(&next).is_some() {
            return Err(Rejection::HandingOver);
        }
        Ok(())
    }

    /// Transfers the leadership on request of an operator.
    pub(in crate::node) fn request_hand_over(&mut self, id: RequestId, to: Option<NodeId>) {
        let rejection = if self.raft.is_none() {
            Rejection::NotFormed
        } else if !self.leads() {
            self.not_leader()
        } else if self.member_tracker.hand_over.is_some() {
            Rejection::Busy
        } else if to == Some(self.config.id) {
            return self.reply_handed_over(id);
        } else if let Some(to) = self.successor(to) {
            self.member_tracker.hand_over = Some((id, self.now + self.patience()));
            return self.handle_raft(raft::Input::HandOver(to));
        } else {
            Rejection::NoSuccessor
        };
        self.refuse_request(id, rejection);
    }

    /// Returns the wanted voter if it is active, or by default the best successor.
    pub(in crate::node) fn successor(&self, wanted: Option<NodeId>) -> Option<NodeId> {
        let voters = self.membership()?;
        match wanted {
            Some(node) => {
                (voters.voters().contains(&node) && self.active_members().contains(&node)).then_some(node)
            }
            None => self.best_successor(voters),
        }
    }

    /// Returns the voter with the longest log among the active ones that are still voters in `next`.
    fn best_successor(&self, next: &Membership) -> Option<NodeId> {
        let raft = self.raft.as_ref()?;
        let active = self.active_members();
        let may = |progress: &Progress| {
            progress.node != self.config.id
                && raft.membership().voters().contains(&progress.node)
                && next.voters().contains(&progress.node)
                && active.contains(&progress.node)
        };
        let candidates = raft.progress().into_iter().filter(may);
        candidates.max_by_key(|progress| progress.matched).map(|progress| progress.node)
    }

    /// Transfers the leadership to a voter that keeps its vote after the change.
    fn hand_over_before(&mut self, change: &Change) {
        let next = self.raft.as_ref().and_then(|raft| raft.check_change(change).ok());
        if let Some(to) = next.and_then(|next| self.best_successor(&next)) {
            self.handle_raft(raft::Input::HandOver(to));
        }
    }

    /// Moves the leadership to a later term: to another voter, or to this node again if it is the only voter.
    pub(in crate::node) fn hand_over_to_best(&mut self) {
        let is_alone = |raft: &Raft| raft.membership().voters().iter().eq([&self.config.id]);
        if let Some(to) = self.successor(None) {
            self.handle_raft(raft::Input::HandOver(to));
        } else if self.raft.as_ref().is_some_and(is_alone) {
            self.handle_raft(raft::Input::StepDown);
        }
    }

    /// Replies to the request for a leadership transfer, after another leader is known or the time is up.
    pub(in crate::node) fn end_hand_over(&mut self) {
        if let Some((id, _)) = self.member_tracker.hand_over.take() {
            if self.leads() {
                self.refuse_request(id, Rejection::StillLeads);
            } else {
                self.reply_handed_over(id);
            }
        }
    }

    /// Ends a leadership transfer when another node has become the leader.
    pub(in crate::node) fn note_new_leader(&mut self) {
        let leader = self.standing().and_then(|standing| standing.leader);
        if leader.is_some_and(|leader| leader != self.config.id) {
            self.end_hand_over();
        }
    }

    fn reply_handed_over(&mut self, id: RequestId) {
        let leader = self.standing().and_then(|standing| standing.leader);
        self.outputs.push_back(Output::Reply { id, reply: Reply::HandedOver { leader } });
    }

    /// Returns the status of all members. Only a leader knows their progress and the time since their last message.
    pub(in crate::node) fn members(&self) -> Option<Members> {
        let raft = self.raft.as_ref()?;
        let membership = raft.membership();
        let progress = raft.progress();
        let status = |node: NodeId| MemberStatus {
            node,
            part: if membership.voters().contains(&node) {
                Part::Voter
            } else if membership.outgoing().contains(&node) {
                Part::Outgoing
            } else {
                Part::Learner
            },
            address: self.address_of(node),
            matched: progress.iter().find(|progress| progress.node == node).map(|found| found.matched),
            silent: (node != self.config.id)
                .then(|| self.member_tracker.heard.get(&node).map(|last| self.now.saturating_since(*last)))
                .flatten(),
        };
        Some(Members {
            leader: raft.standing().leader,
            is_joint: membership.is_joint(),
            members: membership.members().map(status).collect(),
            suspended: membership.suspended().keys().copied().collect(),
            removed: membership.removed().iter().copied().collect(),
        })
    }
}

#[cfg(test)]
mod tests;
