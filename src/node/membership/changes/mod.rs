//! Changes of the membership: which ones an operator may request, and which ones a leader makes by itself.
//!
//! A leader promotes a new learner that is configured to vote as soon as it has caught up. It also replaces a voter that was silent
//! or suspended for `replace_after` by a *standby*, which is a learner that is not configured to vote. A *suspended* node has lost
//! its disk, and is out of the membership until it rejoins. The leader checks these conditions in a periodic *review*, from the
//! applied log and from the messages that it receives. So nothing is lost when a leader fails.
//!
//! *Enrollment* is joining with a token: see [`enrolling`]. Each such *joiner* has a replicated *admission*, which may name the
//! members that it replaces, its *predecessors*. It is then promoted only when the leader *retires* (removes or demotes) them.
//!
//! In a joint configuration, `Membership::voters` has only the new voters, whereas `is_voter` holds for the old ones, too.
//!
//! No change is made that the reachable members could not commit, or after which they could not continue: the voters
//! that were active recently, and have their state, must be a majority of the old membership and of the new one. A leader never
//! promotes a silent learner, which would only add another missing voter.
//!
//! A running member is removed only if other running members have complete copies of its partitions. If a silent member has the
//! last copy, an operator may remove it, because it may be lost. The leader itself only demotes it, because it may return.
//!
//! A new learner has *caught up* when it needed less than an election timeout to receive everything that was in the
//! log at the start of that time (Raft thesis §4.2.1). A leader that is to be removed or demoted transfers its
//! leadership first (§4.2.2, §3.10). It selects a voter that stays, because one that is to leave as well would have
//! to transfer the leadership again. In the API, a leadership transfer is called a *hand-over*.
//!
//! # Who decides which learner votes
//!
//! The replicated *directory* has a [`Listing`] for each member: its address, its disk, and whether it is meant to vote.
//!
//! The first announcement (request to join) of a node states whether it is configured to vote. After it has become a member, operators
//! decide, and their decisions are in the directory ([`Listing::votes`]), where every later leader finds them. A
//! leader lists a demoted member as not voting *before* it appends the demotion. In the opposite order, a leader that
//! fails in between would leave a learner that the next leader promotes again. Later announcements of a member change
//! only its address. From feature level 6, the listing outlasts a suspension, so the member returns in its role.

pub(in crate::node) mod enrolling;

use core::cmp::Reverse;
use core::time::Duration;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use self::enrolling::{has_last_in_sync_replica, has_open_enrollment, retirement_delay, review_enrollment};
use crate::base::id::{LogIndex, NodeId, PeerName, RequestId, Token};
use crate::base::primitives::to_usize;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::cluster_state::directory::Listing;
use crate::cluster_state::session::seal_listing;
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::requests::proposals::Proposals;
use crate::node::{Caller, MemberStatus, Members, Output, Problem, Rejection, Reply, api};
use crate::raft::{self, Change, Membership, Progress, Raft, SoftState, Step};

/// Time for which a silent member counts as active, in multiples of the longest election timeout. It is also the time
/// limit of a leadership transfer.
const ACTIVITY_ELECTION_TIMEOUTS: u32 = 2;

/// State that a leader keeps about the members.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct MemberTracker {
    /// What this node has observed about the members and the suspended nodes since it became the leader.
    progress: SortedMap<NodeId, MemberProgress>,
    /// Time of the next review of the learners. `None` unless this node leads, and has learners or an enrollment to review.
    next_review_at: Option<Instant>,
    /// The leadership transfer that an operator has requested.
    hand_over: Option<PendingHandOver>,
}

/// A request that waits for the end of a leadership transfer.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct PendingHandOver {
    /// ID of the operator's request.
    id: RequestId,
    deadline: Instant,
}

/// What a leader has observed about one node.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
struct MemberProgress {
    /// `None` unless the node is a member.
    activity: Option<Activity>,
    /// Time since which this leader knows that the node is suspended.
    suspended_since: Option<Instant>,
    /// Current catch-up round of a learner.
    round: Option<CatchUpRound>,
    /// Whether the last round of a learner was fast enough.
    is_caught_up: bool,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Activity {
    last_message_at: Instant,
    /// Time since which the member has been active without a break.
    active_since: Instant,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct CatchUpRound {
    /// Index that the learner has to reach.
    target: LogIndex,
    started_at: Instant,
}

/// The role that the directory intends for a member.
#[derive(Clone, Copy, PartialEq)]
enum ListedRole {
    Voter,
    Standby,
}

/// The rank of a voter as the next leader. The fields are compared in order, and the lowest rank is the best.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct SuccessorRank {
    is_behind: bool,
    /// Whether the voter would be a poor leader, for example because it is slow or its disk is full.
    is_unfit: bool,
    /// Expected latency of a command. It is zero for a fit voter, so that it orders only the unfit ones.
    delay_if_unfit: Duration,
    priority: Reverse<u8>,
    matched: Reverse<LogIndex>,
    node: Reverse<NodeId>,
}

impl MemberTracker {
    /// Records that a member has sent a message.
    pub(in crate::node) fn record_message(&mut self, cx: &Context, from: NodeId) {
        let Some(MemberProgress { activity: Some(activity), .. }) = self.progress.get_mut(&from) else {
            return;
        };
        if cx.now.saturating_since(activity.last_message_at) >= activity_timeout(cx) {
            activity.active_since = cx.now;
        }
        activity.last_message_at = cx.now;
    }

    fn activity(&self, node: NodeId) -> Option<Activity> {
        self.progress.get(&node)?.activity
    }

    /// Returns the time since the last message of a member.
    fn silent_for(&self, cx: &Context, node: NodeId) -> Option<Duration> {
        Some(cx.now.saturating_since(self.activity(node)?.last_message_at))
    }

    /// Returns the members that have been active throughout the last [`retirement_delay`].
    fn continuously_active_members(&self, cx: &Context) -> BTreeSet<NodeId> {
        let has_been_active_long_enough = |node: &NodeId| {
            self.activity(*node).is_some_and(|activity| activity.active_since + retirement_delay() <= cx.now)
        };
        self.active_members(cx).into_iter().filter(has_been_active_long_enough).collect()
    }

    /// Returns the members that were active recently, including this node.
    pub(in crate::node) fn active_members(&self, cx: &Context) -> BTreeSet<NodeId> {
        let is_active =
            |node: &NodeId| self.silent_for(cx, *node).is_some_and(|silence| silence < activity_timeout(cx));
        self.progress.keys().copied().filter(is_active).chain([cx.config.id]).collect()
    }

    /// Returns the active members that can acknowledge entries. A member that is fetching its state cannot.
    pub(in crate::node) fn acknowledging_members(&self, cx: &Context) -> BTreeSet<NodeId> {
        self.active_members(cx).into_iter().filter(|node| !cx.is_fetching_state(*node)).collect()
    }

    /// Returns a problem if this leader has no quorum of acknowledging voters while a voter is still fetching its state.
    pub(in crate::node) fn problem(&self, cx: &Context) -> Option<Problem> {
        if !cx.is_leader() {
            return None;
        }
        let membership = cx.membership()?;
        let fetching_voter =
            membership.members().find(|node| membership.is_voter(*node) && cx.is_fetching_state(*node))?;
        if membership.is_quorum(&self.acknowledging_members(cx)) {
            return None;
        }
        Some(Problem::QuorumAwaitsState { node: fetching_voter })
    }

    /// Schedules the next review, which is needed only while there are learners, valid join tokens or open admissions.
    pub(in crate::node) fn schedule_review(&mut self, cx: &Context) {
        let has_learners = cx.membership().is_some_and(|membership| !membership.learners().is_empty());
        if cx.is_leader() && (has_learners || has_open_enrollment(cx)) {
            // The shortest election timeout.
            let review_interval = cx.config.timing.election_timeout.start;
            self.next_review_at.get_or_insert(cx.now + review_interval);
        } else {
            self.next_review_at = None;
        }
    }

    /// Records which learners have completed a catch-up round, and whether they were fast enough.
    fn update_catch_up_rounds(&mut self, cx: &Context) {
        let raft = cx.raft.as_ref().expect("only a leader plans a review");
        let last_index = raft.indexes().last;
        for Progress { node, matched, .. } in raft.progress() {
            if !raft.membership().learners().contains(&node) {
                continue;
            }
            let learner = self.progress.entry(node).or_default();
            let next_round = CatchUpRound { target: last_index, started_at: cx.now };
            let round = *learner.round.get_or_insert(next_round);
            let is_in_time = cx.now.saturating_since(round.started_at) <= cx.election_timeout_max();
            if matched >= round.target {
                learner.is_caught_up = is_in_time;
                learner.round = Some(next_round);
            } else if !is_in_time {
                learner.is_caught_up = false;
            }
        }
    }

    /// Returns the learners that are active and have caught up. Both are necessary: in an idle cluster, a learner
    /// that has failed still has the whole log.
    fn ready_learners(&self, cx: &Context) -> BTreeSet<NodeId> {
        let is_caught_up =
            |node: &NodeId| self.progress.get(node).is_some_and(|learner| learner.is_caught_up);
        self.acknowledging_members(cx).into_iter().filter(is_caught_up).collect()
    }

    /// Returns a ready learner that is listed with this role. A learner that replaces a voter is skipped: it is promoted when
    /// that voter is retired.
    fn promotable_learner(&self, cx: &Context, role: ListedRole) -> Option<NodeId> {
        if !cx.has_applied_member_changes() {
            return None;
        }
        let membership = cx.membership()?;
        let is_promotable = |node: &NodeId| {
            let mut predecessors = cx.cluster_state.enrollment().predecessors(*node);
            is_listed_as(cx, *node, role) && !predecessors.any(|predecessor| membership.is_voter(predecessor))
        };
        self.ready_learners(cx).into_iter().find(is_promotable)
    }

    /// Returns the promotion of a learner that is configured to vote and has caught up.
    fn plan_promotion(&self, cx: &Context) -> Option<Change> {
        let learner = self.promotable_learner(cx, ListedRole::Voter)?;
        let change = Change::one(Step::Promote(learner));
        self.preserves_quorum(cx, &change).then_some(change)
    }

    /// Returns the replacement of a voter that was silent for too long by a standby, as one joint change.
    fn plan_standby_replacement(&self, cx: &Context) -> Option<Change> {
        let membership = cx.membership()?;
        let failed_voter = self.failed_voter(cx, membership)?;
        let standby = self.promotable_learner(cx, ListedRole::Standby)?;
        let must_stay_member =
            membership.is_voter(failed_voter) && has_last_in_sync_replica(cx, failed_voter);
        let removal_or_demotion =
            if must_stay_member { Step::Demote(failed_voter) } else { Step::Remove(failed_voter) };
        let change = Change::Steps(vec![Step::Promote(standby), removal_or_demotion]);
        self.preserves_quorum(cx, &change).then_some(change)
    }

    /// Returns a voter that has been silent, or else suspended, for `replace_after`. A limit of zero disables this.
    fn failed_voter(&self, cx: &Context, membership: &Membership) -> Option<NodeId> {
        let timeout = cx.config.limits.replace_after;
        if timeout.is_zero() {
            return None;
        }
        for &voter in membership.voters() {
            if voter != cx.config.id && self.silent_for(cx, voter).is_some_and(|silence| silence >= timeout) {
                return Some(voter);
            }
        }
        for (&node, progress) in self.progress.iter() {
            if let Some(suspended_since) = progress.suspended_since
                && cx.now.saturating_since(suspended_since) >= timeout
                && is_listed_as(cx, node, ListedRole::Voter)
            {
                return Some(node);
            }
        }
        None
    }

    /// Checks that the active members can commit the change, and can continue after it.
    fn preserves_quorum(&self, cx: &Context, change: &Change) -> bool {
        let raft = cx.raft.as_ref().expect("only a leader plans a review");
        raft.check_change(change).is_ok_and(|next_membership| {
            self.is_quorum_active_in_both(cx, raft.membership(), &next_membership)
        })
    }

    fn is_quorum_active_in_both(
        &self,
        cx: &Context,
        old_membership: &Membership,
        new_membership: &Membership,
    ) -> bool {
        let acknowledging_members = self.acknowledging_members(cx);
        old_membership.is_quorum(&acknowledging_members) && new_membership.is_quorum(&acknowledging_members)
    }

    /// Adds a node on request of an operator, before the node starts or while it runs.
    pub(in crate::node) fn add_member(
        &self,
        cx: &mut Context,
        proposals: &Proposals,
        request_id: RequestId,
        node: NodeId,
        address: PeerName,
        should_vote: bool,
    ) {
        if cx.is_revoked_non_member(node) {
            let reason =
                format!("node-{node} is revoked; use another ID, or run `access reinstate node-{node}`");
            return cx.reject_request(request_id, Rejection::Denied(reason));
        }
        if cx.is_id_possibly_from_lost_log(node)
            && let Some(last_assigned_id) =
                cx.cluster_state.forced_recovery().and_then(|recovery| recovery.last_assigned)
        {
            let reason = format!(
                "a node may have had the ID {node} before the recovery or restore; use `join`, or an ID above {last_assigned_id}"
            );
            return cx.reject_request(request_id, Rejection::Denied(reason));
        }
        let change = Change::one(Step::AddLearner(node));
        if let Err(rejection) = self.check_change(cx, proposals, &change) {
            return cx.reject_request(request_id, rejection);
        }
        let listing = match cx.listing_of(node) {
            // The node has announced itself before. It votes only if both its configuration and the operator say so.
            Some(recorded_listing) if !is_suspended(cx, node) => {
                Listing { votes: recorded_listing.votes && should_vote, ..recorded_listing.clone() }
            }
            // The listing of a suspended member is replaced, because it may name the disk that the member has lost.
            Some(_) | None => Listing::unclaimed(address, should_vote),
        };
        match append_listing(cx, node, listing) {
            Ok(()) => cx.handle_raft(raft::Input::Change { id: Some(request_id), change }),
            Err(rejection) => cx.reject_request(request_id, rejection),
        }
    }

    /// Changes the members on request of an operator, or of a node that removes itself.
    pub(in crate::node) fn change_members(
        &self,
        cx: &mut Context,
        proposals: &Proposals,
        request_id: RequestId,
        caller: Caller,
        steps: Vec<Step>,
    ) {
        let is_authorized = match caller {
            Caller::Operator => true,
            Caller::Node(node) => steps == [Step::Remove(node)],
            Caller::Client => false,
        };
        // A learner is added only by `add_member`, and only the leader itself suspends a member.
        let may_be_requested = |step: &Step| !matches!(step, Step::AddLearner(_) | Step::Suspend(_));
        if !is_authorized || !steps.iter().all(may_be_requested) {
            return cx.reject_request(request_id, Rejection::Forbidden);
        }
        let change = Change::Steps(steps);
        if let Err(rejection) = self.check_change(cx, proposals, &change) {
            if rejection == Rejection::HandingOver {
                // The caller repeats its request at the new leader.
                self.hand_over_before_change(cx, &change);
            }
            return cx.reject_request(request_id, rejection);
        }
        if let Err(rejection) = append_listed_roles(cx, change.demoted(), ListedRole::Standby) {
            return cx.reject_request(request_id, rejection);
        }
        let promoted: Vec<NodeId> = change.promoted().collect();
        let previous_last_index = cx.last_index();
        cx.handle_raft(raft::Input::Change { id: Some(request_id), change });
        let is_appended = cx.last_index() > previous_last_index;
        if is_appended {
            // This write may be lost: a voter keeps its vote whatever the directory says.
            let _ = append_listed_roles(cx, promoted.into_iter(), ListedRole::Voter);
        }
    }

    /// Checks that this node is the leader and can make the change now.
    fn check_change(&self, cx: &Context, proposals: &Proposals, change: &Change) -> Result<(), Rejection> {
        let Some(raft) = &cx.raft else { return Err(Rejection::NotFormed) };
        if !cx.is_leader() {
            return Err(cx.not_leader_rejection());
        }
        if proposals.in_flight_count() >= cx.config.limits.proposals_max {
            return Err(Rejection::Busy);
        }
        let next_membership = raft.check_change(change)?;
        let ready_learners = self.ready_learners(cx);
        if let Some(node) = change.promoted().find(|node| !ready_learners.contains(node)) {
            return Err(Rejection::NotCaughtUp(node));
        }
        if !self.is_quorum_active_in_both(cx, raft.membership(), &next_membership) {
            return Err(Rejection::NoMajority);
        }
        self.check_no_partition_is_lost(cx, change, &next_membership)?;
        // A leader that loses its vote transfers the leadership first. If no remaining voter can take over, the leader completes
        // the change itself, and steps down when it is removed (Raft thesis §4.2.2).
        let loses_own_vote = !next_membership.voters().contains(&cx.config.id);
        if loses_own_vote && self.best_successor_in(cx, &next_membership).is_some() {
            return Err(Rejection::HandingOver);
        }
        Ok(())
    }

    /// Checks that a change loses no partition: for each partition of an active member that leaves, an active member of
    /// `next_membership` must have a complete copy.
    fn check_no_partition_is_lost(
        &self,
        cx: &Context,
        change: &Change,
        next_membership: &Membership,
    ) -> Result<(), Rejection> {
        let active_members = self.active_members(cx);
        let metadata = cx.metadata();
        let is_remaining_member = |node: NodeId| {
            active_members.contains(&node)
                && next_membership.contains(node)
                && !next_membership.removed().contains(&node)
        };
        for node in change.leavers().filter(|node| active_members.contains(node)) {
            let mut lost_partitions = metadata.partitions_lost_with(node, is_remaining_member);
            let Some((topic_name, partition_number)) = lost_partitions.next() else { continue };
            let partition = metadata
                .topic_named(topic_name)
                .and_then(|(_, topic)| topic.partitions.get(to_usize(partition_number)));
            let inactive_replica = partition.and_then(|partition| {
                partition.replicas.iter().find(|replica| !active_members.contains(replica))
            });
            // The advice has an additional first step if a replica is down.
            let optional_first_step = match inactive_replica {
                Some(inactive_replica) => format!("start or remove node {inactive_replica}, and then "),
                None => String::new(),
            };
            return Err(Rejection::OnlyCopy(format!(
                "no running node but node {node} has a complete copy of partition {partition_number} of topic {topic_name:?}; {optional_first_step}run \
                 `node drain {node}`, or delete the topic"
            )));
        }
        Ok(())
    }

    /// Transfers the leadership on request of an operator: to `requested_successor`, or else to the best successor.
    pub(in crate::node) fn request_hand_over(
        &mut self,
        cx: &mut Context,
        request_id: RequestId,
        requested_successor: Option<NodeId>,
    ) {
        if cx.raft.is_none() {
            return cx.reject_request(request_id, Rejection::NotFormed);
        }
        if !cx.is_leader() {
            return cx.reject_request(request_id, cx.not_leader_rejection());
        }
        if self.hand_over.is_some() {
            return cx.reject_request(request_id, Rejection::Busy);
        }
        if requested_successor == Some(cx.config.id) {
            return reply_handed_over(cx, request_id);
        }
        let successor = match requested_successor {
            Some(node) => self.validate_successor(cx, node),
            None => self.best_successor(cx),
        };
        let Some(successor) = successor else {
            return cx.reject_request(request_id, Rejection::NoSuccessor);
        };
        let transfer_timeout = activity_timeout(cx);
        self.hand_over = Some(PendingHandOver { id: request_id, deadline: cx.now + transfer_timeout });
        cx.handle_raft(raft::Input::HandOver(successor));
    }

    /// Returns the node if it is an active voter that may take over the leadership.
    fn validate_successor(&self, cx: &Context, node: NodeId) -> Option<NodeId> {
        let membership = cx.membership()?;
        if !is_eligible_to_lead(cx, node) {
            return None;
        }
        let is_active_voter =
            membership.voters().contains(&node) && self.acknowledging_members(cx).contains(&node);
        is_active_voter.then_some(node)
    }

    /// Returns the active voter that is best suited to take over the leadership.
    pub(in crate::node) fn best_successor(&self, cx: &Context) -> Option<NodeId> {
        self.best_successor_in(cx, cx.membership()?)
    }

    /// Returns the best successor among the active voters that are still voters in `next_membership`.
    fn best_successor_in(&self, cx: &Context, next_membership: &Membership) -> Option<NodeId> {
        self.ranked_successors(cx, next_membership).first().map(|progress| progress.node)
    }

    /// Returns the active voters whose logs reach `caught_up_index`, a recent commit index. The best successor is first.
    pub(in crate::node) fn caught_up_successors(&self, cx: &Context) -> Vec<NodeId> {
        let Some(membership) = cx.membership() else { return Vec::new() };
        self.ranked_successors(cx, membership)
            .into_iter()
            .filter(|progress| progress.matched >= cx.reports.caught_up_index)
            .map(|progress| progress.node)
            .collect()
    }

    /// Returns the active voters that are still voters in `next_membership`, in the order in which they should take over.
    fn ranked_successors(&self, cx: &Context, next_membership: &Membership) -> Vec<Progress> {
        let raft = cx.raft.as_ref().expect("the membership comes from Raft");
        let acknowledging_members = self.acknowledging_members(cx);
        let mut successors = raft.progress();
        successors.retain(|Progress { node, .. }| {
            let stays_voter =
                raft.membership().voters().contains(node) && next_membership.voters().contains(node);
            *node != cx.config.id
                && stays_voter
                && acknowledging_members.contains(node)
                && is_eligible_to_lead(cx, *node)
        });
        successors.sort_by_key(|progress| successor_rank(cx, progress));
        successors
    }

    /// Transfers the leadership to a voter that keeps its vote after the change.
    fn hand_over_before_change(&self, cx: &mut Context, change: &Change) {
        if let Some(raft) = &cx.raft
            && let Ok(next_membership) = raft.check_change(change)
            && let Some(successor) = self.best_successor_in(cx, &next_membership)
        {
            cx.handle_raft(raft::Input::HandOver(successor));
        }
    }

    /// Moves the leadership to a later term: to another voter, or to this node again if it is the only voter.
    pub(in crate::node) fn hand_over_or_step_down(&self, cx: &mut Context) {
        let is_only_voter = |raft: &Raft| raft.membership().voters().iter().eq([&cx.config.id]);
        if let Some(successor) = self.best_successor(cx) {
            cx.handle_raft(raft::Input::HandOver(successor));
        } else if cx.raft.as_ref().is_some_and(is_only_voter) {
            cx.handle_raft(raft::Input::StepDown);
        }
    }

    /// Replies to the request for a leadership transfer, after another leader is known or the time is up.
    fn end_hand_over(&mut self, cx: &mut Context) {
        if let Some(PendingHandOver { id: request_id, .. }) = self.hand_over.take() {
            if cx.is_leader() {
                cx.reject_request(request_id, Rejection::StillLeads);
            } else {
                reply_handed_over(cx, request_id);
            }
        }
    }

    /// Returns the status of all members. Only a leader knows their progress and the time since their last message.
    pub(in crate::node) fn members(&self, cx: &Context) -> Option<Members> {
        let raft = cx.raft.as_ref()?;
        let membership = raft.membership();
        let raft_progress = raft.progress();
        let status_of = |node: NodeId| MemberStatus {
            node,
            // The role of the member. An outgoing voter votes only until the joint configuration ends.
            part: if membership.voters().contains(&node) {
                api::Part::Voter
            } else if membership.outgoing().contains(&node) {
                api::Part::Outgoing
            } else {
                api::Part::Learner
            },
            address: cx.address_of(node),
            matched: raft_progress
                .iter()
                .find(|progress| progress.node == node)
                .map(|progress| progress.matched),
            silent: if node == cx.config.id { None } else { self.silent_for(cx, node) },
        };
        Some(Members {
            leader: raft.standing().leader,
            is_joint: membership.is_joint(),
            members: membership.members().map(status_of).collect(),
            suspended: membership.suspended().keys().copied().collect(),
            removed: membership.removed().iter().copied().collect(),
        })
    }

    /// Begins to track new members and suspended nodes, and forgets what no longer applies to the role of a node.
    fn sync_with_membership(&mut self, membership: &Membership, now: Instant) {
        let previous_by_node = core::mem::take(&mut self.progress);
        for node in membership.members() {
            let previous_progress = previous_by_node.get(&node).copied().unwrap_or_default();
            let member_progress = self.progress.entry(node).or_default();
            member_progress.activity = Some(
                previous_progress.activity.unwrap_or(Activity { last_message_at: now, active_since: now }),
            );
            if membership.learners().contains(&node) {
                member_progress.round = previous_progress.round;
                member_progress.is_caught_up = previous_progress.is_caught_up;
            }
        }
        for node in membership.suspended().keys() {
            let since = previous_by_node
                .get(node)
                .and_then(|previous_progress| previous_progress.suspended_since)
                .unwrap_or(now);
            self.progress.entry(*node).or_default().suspended_since = Some(since);
        }
    }

    /// Returns the change that retires a member, because the joiner that replaces it has caught up: see [`enrolling`].
    fn plan_retirement(&self, cx: &Context) -> Option<Change> {
        if !cx.has_applied_member_changes() {
            return None;
        }
        let membership = cx.membership()?;
        let enrollment = cx.cluster_state.enrollment();
        let ready_learners = self.ready_learners(cx);
        let joined_nodes = enrollment
            .admissions
            .keys()
            .filter(|node| membership.is_voter(**node) || ready_learners.contains(node));
        for &joiner_id in joined_nodes {
            for predecessor in enrollment.predecessors(joiner_id) {
                if let Some(change) = self.plan_retirement_of(cx, predecessor, joiner_id) {
                    return Some(change);
                }
            }
        }
        None
    }

    /// Returns the change that retires a silent or suspended predecessor. The joiner inherits the vote of a silent one.
    fn plan_retirement_of(&self, cx: &Context, predecessor: NodeId, joiner_id: NodeId) -> Option<Change> {
        let membership = cx.membership()?;
        if self.progress.get(&predecessor).is_some_and(|progress| progress.suspended_since.is_some()) {
            // The predecessor is suspended, so it has no data left.
            let change = Change::one(Step::Remove(predecessor));
            return self.preserves_quorum(cx, &change).then_some(change);
        }
        if predecessor == cx.config.id {
            return None;
        }
        let last_message_at = self.activity(predecessor)?.last_message_at;
        if cx.now < last_message_at + retirement_delay() {
            return None;
        }
        let removal_or_demotion = if !has_last_in_sync_replica(cx, predecessor) {
            Step::Remove(predecessor)
        } else if membership.is_voter(predecessor) {
            Step::Demote(predecessor)
        } else {
            // The predecessor must keep its last copy, and has no vote to lose.
            return None;
        };
        let inherits_vote = membership.is_voter(predecessor)
            && !membership.is_voter(joiner_id)
            && is_listed_as(cx, joiner_id, ListedRole::Voter);
        let steps = if inherits_vote {
            vec![Step::Promote(joiner_id), removal_or_demotion]
        } else {
            vec![removal_or_demotion]
        };
        let change = Change::Steps(steps);
        self.preserves_quorum(cx, &change).then_some(change)
    }
}

impl Part for MemberTracker {
    fn deadline(&self, _: &Context) -> Option<Instant> {
        let hand_over_deadline = self.hand_over.map(|pending| pending.deadline);
        [self.next_review_at, hand_over_deadline].into_iter().flatten().min()
    }

    fn handle_timeout(&mut self, cx: &mut Context) {
        if self.hand_over.is_some_and(|pending| pending.deadline <= cx.now) {
            self.end_hand_over(cx);
        }
        if self.next_review_at.is_some_and(|at| at <= cx.now) {
            self.next_review_at = None;
            self.update_catch_up_rounds(cx);
            invite_joiners(cx);
            let change = self
                .plan_promotion(cx)
                .or_else(|| self.plan_standby_replacement(cx))
                .or_else(|| self.plan_retirement(cx));
            if let Some(change) = change {
                cx.handle_raft(raft::Input::Change { id: None, change });
            }
            let continuously_active_members = self.continuously_active_members(cx);
            review_enrollment(cx, &continuously_active_members);
            self.schedule_review(cx);
        }
    }

    /// Resets the state after a change of role or leader. A new leader treats every member as active at first. A leadership
    /// transfer ends when another node leads.
    fn handle_soft_state_change(&mut self, cx: &mut Context, _: SoftState) {
        *self = MemberTracker { hand_over: self.hand_over, ..MemberTracker::default() };
        // The directory is trusted once `last_member_change_index` is applied. Earlier leaders may have appended listings,
        // so a new leader waits for its whole log. Other nodes wait for nothing, which index 0 expresses.
        cx.last_member_change_index = if cx.is_leader() { cx.last_index() } else { LogIndex::default() };
        self.handle_membership_change(cx);
        if cx.leader().is_some_and(|leader| leader != cx.config.id) {
            self.end_hand_over(cx);
        }
    }

    /// Adapts the state to a changed membership.
    fn handle_membership_change(&mut self, cx: &mut Context) {
        if cx.is_leader()
            && let Some(membership) = cx.membership()
        {
            self.sync_with_membership(membership, cx.now);
        }
        self.schedule_review(cx);
    }

    fn handle_halt(&mut self, cx: &mut Context) {
        self.end_hand_over(cx);
    }
}

fn activity_timeout(cx: &Context) -> Duration {
    cx.election_timeout_max() * ACTIVITY_ELECTION_TIMEOUTS
}

fn successor_rank(cx: &Context, progress: &Progress) -> SuccessorRank {
    let fitness = cx.fitness_of(progress.node);
    // A successor is a follower, so no commands are queued at it.
    let queued_commands = 0;
    let is_unfit = fitness.unfitness(&cx.config.timing, queued_commands).is_some();
    SuccessorRank {
        is_behind: progress.matched < cx.reports.caught_up_index,
        is_unfit,
        delay_if_unfit: if is_unfit { fitness.delay(queued_commands) } else { Duration::ZERO },
        priority: Reverse(fitness.priority),
        matched: Reverse(progress.matched),
        node: Reverse(progress.node),
    }
}

/// Checks that a node is listed with this role, and has *claimed* its listing: it has announced itself with its disk token.
fn is_listed_as(cx: &Context, node: NodeId, role: ListedRole) -> bool {
    let votes = role == ListedRole::Voter;
    cx.listing_of(node)
        .is_some_and(|listing| listing.votes == votes && listing.claimed_disk_token().is_some())
}

fn is_suspended(cx: &Context, node: NodeId) -> bool {
    cx.membership().is_some_and(|membership| membership.suspended().contains_key(&node))
}

/// Suspends a member, and first records its role in the directory.
///
/// A standby that has replaced a voter is still listed as a standby, and an initial member may not be listed yet.
pub(in crate::node) fn suspend(cx: &mut Context, node: NodeId, address: PeerName) {
    let listing_outlasts_suspension = cx.cluster_state.lists_suspended_members();
    if listing_outlasts_suspension {
        let is_voter = cx.is_voter(node);
        let listing = match cx.listing_of(node) {
            Some(recorded_listing) => {
                Listing { votes: recorded_listing.votes || is_voter, ..recorded_listing.clone() }
            }
            // The disk of an initial member has the default token.
            None => Listing { address, token: Token::default(), votes: is_voter },
        };
        if append_listing(cx, node, listing).is_err() {
            // The member repeats its announcement, and the leader then tries again.
            return;
        }
    }
    cx.handle_raft(raft::Input::Change { id: None, change: Change::one(Step::Suspend(node)) });
}

/// Sends the leader's address to members that an operator has added and that have not announced themselves yet.
fn invite_joiners(cx: &mut Context) {
    let listings = cx.cluster_state.directory().iter();
    let unannounced_nodes: Vec<NodeId> = listings
        .filter(|(_, listing)| listing.claimed_disk_token().is_none())
        .map(|(node, _)| node)
        .collect();
    for recipient in unannounced_nodes {
        cx.send_address(recipient, cx.config.id, cx.config.address.clone());
    }
}

/// Appends a listing with this role for each member whose listing differs. A member that is not listed yet is
/// listed when it announces itself, according to its role at that time.
fn append_listed_roles(
    cx: &mut Context,
    nodes: impl Iterator<Item = NodeId>,
    role: ListedRole,
) -> Result<(), Rejection> {
    let votes = role == ListedRole::Voter;
    for node in nodes {
        if let Some(recorded_listing) = cx.listing_of(node) {
            let listing = Listing { votes, ..recorded_listing.clone() };
            append_listing(cx, node, listing)?;
        }
    }
    Ok(())
}

/// Appends a listing to the log, unless the directory has it already. Returns [`Rejection::Busy`] if the log does not accept it.
fn append_listing(cx: &mut Context, node: NodeId, listing: Listing) -> Result<(), Rejection> {
    if cx.has_applied_member_changes() && cx.listing_of(node) == Some(&listing) {
        return Ok(());
    }
    let previous_last_index = cx.last_index();
    let encoded_entry = seal_listing(cx.cluster_time(), node, listing);
    // A `Note` is a proposal without a caller. Raft drops it silently if it is busy.
    cx.handle_raft(raft::Input::Note(encoded_entry));
    let last_index = cx.last_index();
    if last_index == previous_last_index {
        return Err(Rejection::Busy);
    }
    cx.last_member_change_index = last_index;
    Ok(())
}

/// Returns the listing of a node that announces itself. It equals the announcement, except that operators decide
/// whether a member votes.
pub(super) fn effective_listing(cx: &Context, node: NodeId, announced_listing: &Listing) -> Listing {
    let membership = cx.membership();
    let votes = match cx.listing_of(node) {
        // An operator has added the node before it announced itself. It votes only if both agree.
        Some(listing) if listing.claimed_disk_token().is_none() => listing.votes && announced_listing.votes,
        Some(listing) if cx.is_member(node) || is_suspended(cx, node) => listing.votes,
        // An initial member that was demoted before it was ever listed.
        None if membership.is_some_and(|membership| membership.learners().contains(&node)) => false,
        Some(_) | None => announced_listing.votes,
    };
    Listing { votes, ..announced_listing.clone() }
}

fn reply_handed_over(cx: &mut Context, request_id: RequestId) {
    let leader = cx.leader();
    cx.outputs.push_back(Output::Reply { id: request_id, reply: Reply::HandedOver { leader } });
}

/// Checks that the state of a voter has not diverged, and that no unapplied entry takes its vote away.
fn is_eligible_to_lead(cx: &Context, node: NodeId) -> bool {
    !cx.has_diverged(node) && !cx.raft.as_ref().is_some_and(|raft| raft.has_pending_vote_loss(node))
}

#[cfg(test)]
mod tests;
