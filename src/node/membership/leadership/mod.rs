//! Fitness to lead: which voter should be the leader, among those that Raft allows.
//!
//! # The problem
//!
//! Raft elects any voter with a complete log. That voter may be replaying its log for a minute, or have a full or a slow
//! disk. It sends heartbeats all the same, so it stays leader while the cluster serves nothing.
//!
//! # The idea
//!
//! Every member measures its [`Fitness`] in a periodic *review*, and reports it to the leader: how long a command would take
//! there, and whether anything keeps it from serving. A voter *outranks* another if it is fit and has a higher configured
//! priority, or if the other is unfit and far slower. Three decisions use this:
//!
//! | Decision | Rule |
//! |---|---|
//! | Election | A voter that is unfit, or knows a fit one of higher priority, skips its first election timeout. |
//! | Transfer | A leader that must step down selects the fittest voter that is caught up. |
//! | Resignation | A leader transfers its leadership to a *rival*, a voter that outranks it, after several consecutive reviews. |
//!
//! None of them withholds a vote or stops a leader without a successor. So Raft's guarantees are unchanged, and a cluster whose
//! only possible leader is unfit still has one. The controller uses the same reports for the leaders of partitions.
//!
//! # Connectivity
//!
//! A member that the leader cannot [reach](reach) serves nothing, and loses its partitions. So a voter also outranks the leader
//! if it reaches the same members and at least one more. That leader is *cut off*. A follower has no priority while it cannot
//! reach a member that its leader reaches. A member that is down is unreachable for all, and changes nothing.
//!
//! # No flapping
//!
//! A voter outranks a slow leader only by a wide margin, for the leader's own load. Load that no follower can measure would still
//! pass the leadership around. So a node that restarts, stops leading, or loses an election, is on *probation* for a
//! while, and reports no priority. If it has resigned for being slow, it reports at least the delay that it had then. If it has
//! resigned for being cut off, it does not report which members it reaches. A probation that soon follows another is twice as long.
//!
//! # Measuring fitness
//!
//! After 10 s without a write, a disk counts as fast until a write shows otherwise. A slow query counts only after
//! 30 s, because its client would send it to the next leader, too.
//!
//! Nodes of releases before 0.1.4 report no fitness. They take over only from a leader that cannot serve, or is about
//! 8 s behind.

mod reach;

use core::time::Duration;

use serde::{Deserialize, Serialize};

use self::reach::{Reach, other_voters};
use super::changes::MemberTracker;
use crate::base::id::NodeId;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::protocol::fitness::Fitness;
use crate::node::protocol::message::PeerMessage;
use crate::node::{Event, Unfitness};
use crate::raft::{self, BIRTH, Role, SoftState};

/// Consecutive reviews in which a voter must outrank a leader that cannot serve.
const REVIEWS_IF_UNABLE_TO_SERVE: u32 = 2;
/// Consecutive reviews in which a voter must outrank a slow leader.
const REVIEWS_IF_SLOW: u32 = 4;
/// Consecutive reviews in which a voter must outrank a leader that is cut off from a member.
const REVIEWS_IF_CUT_OFF: u32 = 6;
/// Consecutive reviews in which a voter must outrank a fit leader.
const REVIEWS_IF_FIT: u32 = 10;
/// Shortest probation, in longest election timeouts.
const PROBATION_MIN_ELECTION_TIMEOUTS: u32 = 20;
/// Maximum number of times that the length of a probation doubles. It also limits the backoff after failed transfers.
const DOUBLINGS_MAX: u32 = 5;

/// This node's priority, and what it has observed about its own fitness and that of its rivals.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Leadership {
    /// The configured preference for this node as the leader. Higher is preferred, and 0 is no preference.
    pub(in crate::node) priority: u8,
    /// Which members answer this node and the other voters.
    pub(in crate::node) reach: Reach,
    next_review_at: Instant,
    /// Whether the last review found that another voter should campaign first.
    should_defer: bool,
    /// Whether this node leads or is a candidate, so that a probation follows if it loses.
    is_contending: bool,
    /// Number of consecutive reviews in which each voter has outranked this leader.
    outranked_reviews_by_rival: SortedMap<NodeId, u32>,
    /// Transfers that this leader has begun in its term. Each one blocks commands until it fails.
    transfer_attempts: u32,
    probation: Probation,
}

#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
struct Probation {
    /// End of the current or last probation.
    until: Instant,
    /// Time until which the next probation is twice as long.
    remembered_until: Instant,
    /// Number of times that the length has doubled.
    doublings: u32,
    /// The [delay](Fitness::delay) of this node when it resigned for being slow, or zero. It reports at least this on probation.
    resignation_delay: Duration,
    /// Whether this node has resigned because it could not reach a member.
    was_cut_off: bool,
}

impl Leadership {
    fn has_priority(&self) -> bool {
        self.priority > 0
    }

    pub(in crate::node) fn is_review_due(&self, cx: &Context) -> bool {
        self.deadline(cx).is_some_and(|due_at| due_at <= cx.now)
    }

    /// Returns whether this node skips its election timeout. It then only forgets its leader, and campaigns at the next timeout.
    pub(in crate::node) fn should_defer_campaign(&self, cx: &Context) -> bool {
        self.should_defer && cx.leader().is_some()
    }

    /// Makes the next review due, so that a change of the fitness is reported at once.
    pub(in crate::node) fn schedule_review_now(&mut self, cx: &Context) {
        self.next_review_at = cx.now;
    }

    /// Returns whether a voter has outranked this leader in the last review, so that a resignation may follow.
    pub(in crate::node) fn has_rival(&self) -> bool {
        !self.outranked_reviews_by_rival.is_empty()
    }

    /// Reports the measured fitness to the leader, or, on the leader, compares it with that of the followers.
    ///
    /// `queued_commands` is the number of commands that wait at this node.
    pub(in crate::node) fn review(
        &mut self,
        cx: &mut Context,
        tracker: &MemberTracker,
        measured_fitness: Fitness,
        queued_commands: usize,
    ) {
        // Reviews are one shortest election timeout apart.
        let review_interval = cx.config.timing.election_timeout.start;
        self.next_review_at = cx.now.next_periodic_run(review_interval);
        cx.reports.expire_fitness(cx.now);
        let is_on_probation = cx.now < self.probation.until && !cx.is_leader();
        let may_report_reach = !(is_on_probation && self.probation.was_cut_off);
        let has_priority = self.has_priority();
        self.reach.measure_and_report(cx, has_priority, may_report_reach);
        // `measured_fitness` has no priority, so only the last branch reports one.
        let own_fitness = if is_on_probation {
            Fitness { delay_min: self.probation.resignation_delay, ..measured_fitness }
        } else if self.reach.reaches_fewer_than_leader(cx) {
            measured_fitness
        } else {
            Fitness { priority: self.priority, ..measured_fitness }
        };
        if cx.is_leader() {
            cx.record_fitness(cx.config.id, own_fitness);
            self.consider_resigning(cx, tracker, own_fitness, queued_commands);
        } else {
            self.report_fitness(cx, own_fitness);
        }
        // At the next review, a follower counts as caught up if its log has reached the present commit index.
        cx.reports.caught_up_index = cx.indexes().map(|indexes| indexes.commit).unwrap_or_default();
    }

    /// Decides whether to defer the next campaign, and sends the fitness to the leader. A node with a priority sends it to all voters.
    fn report_fitness(&mut self, cx: &mut Context, own_fitness: Fitness) {
        let other_voter_ids = other_voters(cx);
        let leader = cx.leader();
        let timing = &cx.config.timing;
        // Only a leader has commands that wait.
        let queued_commands = 0;
        let outranks_this_node = |node: &NodeId| {
            Some(*node) != leader && cx.fitness_of(*node).outranks(&own_fitness, timing, queued_commands)
        };
        let is_unfit = own_fitness.unfitness(timing, queued_commands).is_some();
        self.should_defer = is_unfit || other_voter_ids.iter().any(outranks_this_node);
        for node in other_voter_ids {
            let is_recipient = self.has_priority() || Some(node) == leader;
            if is_recipient && cx.can_send_without_delay() && !cx.links.has_lost_connection_to(node) {
                cx.send_to(node, PeerMessage::Fitness(own_fitness));
            }
        }
    }

    /// Counts the reviews in which each voter has outranked this leader, and transfers the leadership once there are enough.
    fn consider_resigning(
        &mut self,
        cx: &mut Context,
        tracker: &MemberTracker,
        own_fitness: Fitness,
        queued_commands: usize,
    ) {
        let timing = &cx.config.timing;
        let successors = tracker.caught_up_successors(cx);
        // A voter that reaches more members counts only if this node would not take the leadership back for being faster.
        let is_better_connected = |node: NodeId| {
            self.reach.reaches_fewer_than_voter(node)
                && cx.fitness_of(node).could_keep_leadership_from(&own_fitness, timing, queued_commands)
        };
        let is_cut_off = successors.iter().any(|node| is_better_connected(*node));
        let is_rival = |node: NodeId| {
            if is_cut_off {
                is_better_connected(node)
            } else {
                cx.fitness_of(node).outranks(&own_fitness, timing, queued_commands)
            }
        };
        let review_count_of = |node: NodeId| self.outranked_reviews_by_rival.get(&node).copied().unwrap_or(0);
        let rivals = successors.iter().copied().filter(|node| is_rival(*node));
        self.outranked_reviews_by_rival =
            rivals.map(|rival| (rival, review_count_of(rival).saturating_add(1))).collect();

        let measured_unfitness = own_fitness.unfitness(timing, queued_commands);
        let is_fit = measured_unfitness.is_none();
        let resignation_reason =
            if is_fit && is_cut_off { Some(Unfitness::CutOff) } else { measured_unfitness };
        let base_reviews = match resignation_reason {
            Some(Unfitness::DiskFull | Unfitness::LacksState | Unfitness::Diverged) => {
                REVIEWS_IF_UNABLE_TO_SERVE
            }
            Some(Unfitness::Behind | Unfitness::DiskSlow) => REVIEWS_IF_SLOW,
            Some(Unfitness::CutOff) => REVIEWS_IF_CUT_OFF,
            None => REVIEWS_IF_FIT,
            // The graceful shutdown transfers the leadership itself.
            Some(Unfitness::ShuttingDown) => return,
        };
        // Each failed transfer doubles the wait.
        let required_reviews = base_reviews << self.transfer_attempts.min(DOUBLINGS_MAX);
        let has_outranked_long_enough = |node: &NodeId| {
            self.outranked_reviews_by_rival.get(node).is_some_and(|reviews| *reviews >= required_reviews)
        };
        let Some(successor) = successors.into_iter().find(has_outranked_long_enough) else { return };
        // An old fitness report may be from an earlier process of the successor. A fit leader can wait for the next one.
        if is_fit && !cx.has_fresh_fitness_report(successor) {
            return;
        }
        self.outranked_reviews_by_rival.clear();
        self.transfer_attempts = self.transfer_attempts.saturating_add(1);
        // An obstacle, such as a full disk, makes a node unfit whatever its speed.
        let is_slow = !is_fit && own_fitness.obstacle.is_none();
        self.probation.resignation_delay =
            if is_slow { own_fitness.delay(queued_commands) } else { Duration::ZERO };
        self.probation.was_cut_off = is_cut_off;
        // Without a reason, this leader only yields to a higher priority. That is no lost contest, so no probation follows.
        self.is_contending = resignation_reason.is_some();
        cx.emit_event(Event::Resigning { to: successor, unfitness: resignation_reason });
        cx.handle_raft(raft::Input::HandOver(successor));
    }
}

impl Probation {
    fn begin(&mut self, cx: &Context) {
        self.doublings =
            if cx.now < self.remembered_until { (self.doublings + 1).min(DOUBLINGS_MAX) } else { 0 };
        let length = cx.election_timeout_max() * (PROBATION_MIN_ELECTION_TIMEOUTS << self.doublings);
        self.until = cx.now + length;
        self.remembered_until = self.until + length;
    }

    fn end(&mut self, now: Instant) {
        self.until = now;
        self.resignation_delay = Duration::ZERO;
        self.was_cut_off = false;
    }
}

impl Part for Leadership {
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        let membership = cx.membership()?;
        if !membership.contains(cx.config.id) {
            return None;
        }
        // Counting the voters is much cheaper than merging all members, and this runs after each step.
        let has_several_voters = membership.voters().len() > 1;
        let has_several_members = has_several_voters || membership.members().nth(1).is_some();
        has_several_members.then_some(self.next_review_at)
    }

    /// Does nothing: the review needs the measurements of other parts, so the node calls it after all parts have run.
    fn handle_timeout(&mut self, _: &mut Context) {}

    /// Begins a probation unless the cluster is new, because this node may have crashed as the leader, and may do so again.
    fn handle_raft_started(&mut self, cx: &mut Context) {
        // `BIRTH` is the position of a new cluster's empty log.
        let has_entries = cx.last_index() > BIRTH.index;
        if has_entries {
            self.probation.begin(cx);
        }
    }

    /// Begins or ends a probation, and reports the fitness to a new leader at once.
    fn handle_soft_state_change(&mut self, cx: &mut Context, soft_state: SoftState) {
        let is_leader_or_candidate = matches!(soft_state.role, Role::Leader | Role::Candidate);
        let has_lost = self.is_contending && !is_leader_or_candidate;
        let is_on_probation = cx.now < self.probation.until;
        if soft_state.role == Role::Leader {
            self.probation.end(cx.now);
        } else if has_lost && !is_on_probation {
            self.probation.begin(cx);
        }
        self.is_contending = is_leader_or_candidate;
        self.outranked_reviews_by_rival.clear();
        self.transfer_attempts = 0;
        if soft_state.leader.is_some() {
            self.schedule_review_now(cx);
        }
    }

    fn handle_snapshot_restored(&mut self, cx: &mut Context) {
        if cx.lacks_state {
            self.schedule_review_now(cx);
        }
    }

    fn handle_leave(&mut self, cx: &mut Context) {
        self.schedule_review_now(cx);
    }
}

#[cfg(test)]
mod tests;
