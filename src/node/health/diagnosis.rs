//! Diagnosis: turns symptoms that last into [`Problem`]s, and reports when each begins and ends.
//!
//! A node reviews its symptoms once per election timeout. A symptom becomes a problem when it has appeared in every review
//! for some time, so that a restart or an election raises no alarm. Times are counted in reviews: a process that was paused
//! has not observed anything meanwhile.
//!
//! A node sends only over connections that it has dialed, so a connection says nothing about the way back. The node
//! therefore sends a [probe](super::readiness) to each connected peer that has been silent. All releases answer it.
//!
//! With the default timeouts, a peer that is unreachable, does not answer or lags is reported after 10 s, blocked gossip after
//! 15 protocol periods, and an unready node after a minute. A disk is slow after three writes of more than 250 ms, and hung
//! (or *stalled*) once a write has taken 4 s.

use core::net::SocketAddr;
use core::time::Duration;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::readiness::send_probe;
use crate::base::id::{LogIndex, NodeId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::protocol::fitness::is_disk_slow;
use crate::node::{Event, NotReady, Problem};
use crate::raft::{Progress, SoftState};
use crate::swim::State;

/// Reviews without a message after which a peer is probed.
const PROBE_AFTER_REVIEWS: u32 = 3;
/// Reviews after which a faulty connection, a lagging follower or a suspended member is a problem.
const PROBLEM_AFTER_REVIEWS: u32 = 10;
/// Reviews in which a disconnected peer must be heard before the fault counts as one-way. A peer that stops or restarts is
/// heard without a connection, too, but only briefly.
const ONE_WAY_AFTER_REVIEWS: u32 = 5;
/// Reviews after which a node that is not ready has a problem.
const UNREADY_PROBLEM_AFTER_REVIEWS: u32 = 60;
/// Reviews without a write after which the earlier writes no longer show that the disk is slow.
const FORGET_WRITES_AFTER_REVIEWS: u32 = 10;
/// SWIM protocol periods without gossip from a connected peer after which its gossip counts as blocked.
const GOSSIP_BLOCKED_AFTER_PERIODS: u32 = 15;

/// Number of consecutive slow writes after which the disk counts as slow.
const SLOW_DISK_WRITES: usize = 3;

/// What a node has observed about its disk and its peers.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Diagnosis {
    next_review_at: Instant,
    /// Durations of the last writes, the latest first.
    write_durations: [Duration; SLOW_DISK_WRITES],
    /// Time at which the last write has completed.
    last_write_at: Instant,
    peers: SortedMap<NodeId, Symptoms>,
    /// Reviews since the node was last ready.
    unready_reviews: u32,
    /// For each member that is suspended because of a damaged disk, the number of reviews since it was first found suspended.
    suspended_reviews: SortedMap<NodeId, u32>,
    /// The problems that the last review has found.
    problems: Vec<Problem>,
}

/// Symptoms of one peer. The counters are streaks: a review without the symptom resets them.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct Symptoms {
    /// Whether the peer has sent this node a message since the last review.
    has_sent_message: bool,
    /// Reviews without a message from the peer.
    silent_reviews: u32,
    /// Reviews in which this node was connected to the peer, and able to send.
    connected_reviews: u32,
    disconnected_reviews: u32,
    /// Reviews with a message, but without a connection. They need not be consecutive, but a long silence resets them.
    one_way_reviews: u32,
    gossip_silence: Option<GossipSilence>,
    /// `Some` while this node leads, and the peer is a follower that lags.
    missing_index: Option<MissingIndex>,
}

/// A peer gossips at an address, but this node does not hear it.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct GossipSilence {
    address: SocketAddr,
    since: Instant,
}

/// A committed index that a follower lacks.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct MissingIndex {
    index: LogIndex,
    /// Reviews for which the follower has lacked it.
    reviews: u32,
}

impl Diagnosis {
    /// Returns the problems of the last review, except those with a node that was removed since.
    pub(in crate::node) fn problems(&self, cx: &Context) -> Vec<Problem> {
        self.problems
            .iter()
            .filter(|problem| problem.peer().is_none_or(|node| !cx.was_removed(node)))
            .cloned()
            .collect()
    }

    /// Returns the duration of the last write, or of the one in progress if that has taken longer.
    pub(in crate::node) fn last_write_duration(&self, cx: &Context) -> Duration {
        let [latest_duration, ..] = self.write_durations;
        latest_duration.max(cx.in_flight_write_duration().unwrap_or_default())
    }

    /// Returns the duration of the fastest recent write, or of the one in progress if that has taken longer.
    pub(in crate::node) fn fastest_write_duration(&self, cx: &Context) -> Duration {
        let fastest_duration = self.write_durations.into_iter().min().unwrap_or_default();
        fastest_duration.max(cx.in_flight_write_duration().unwrap_or_default())
    }

    /// Records that the write in flight has completed.
    pub(in crate::node) fn record_write(&mut self, cx: &Context) {
        self.write_durations.rotate_right(1);
        self.write_durations[0] = cx.in_flight_write_duration().unwrap_or_default();
        self.last_write_at = cx.now;
    }

    /// Records that a message of a peer has arrived.
    pub(in crate::node) fn record_message(&mut self, from: NodeId) {
        if let Some(symptoms) = self.peers.get_mut(&from) {
            symptoms.has_sent_message = true;
        }
    }

    /// Handles a peer's invitation to gossip with it at `address`.
    ///
    /// A peer invites only nodes that it does not consider alive, so gossip between the two is not getting through.
    pub(in crate::node) fn on_gossip_invitation(&mut self, cx: &Context, from: NodeId, address: SocketAddr) {
        if cx.links.connected_address_of(from).is_some() || cx.is_member(from) {
            self.peers.entry(from).or_default().record_gossip_silence(address, cx.now);
        }
    }

    pub(in crate::node) fn is_review_due(&self, cx: &Context) -> bool {
        self.next_review_at <= cx.now
    }

    /// Updates the problems, and reports the changes. Other parts of the node have found `other_problems`.
    pub(in crate::node) fn review(
        &mut self,
        cx: &mut Context,
        readiness: Result<(), NotReady>,
        other_problems: impl Iterator<Item = Problem>,
    ) {
        self.next_review_at = cx.now.next_periodic_run(cx.election_timeout_max());
        if self.last_write_at + cx.election_timeout_max() * FORGET_WRITES_AFTER_REVIEWS <= cx.now {
            // Older writes no longer count. With zeros in their place, the disk is slow again only after further slow writes.
            self.write_durations[1..].fill(Duration::ZERO);
        }
        self.observe_peers(cx);
        self.unready_reviews = if readiness.is_ok() { 0 } else { self.unready_reviews.saturating_add(1) };
        self.observe_suspended(cx);

        let mut problems = Vec::new();
        problems.extend(self.disk_problem(cx));
        problems.extend(other_problems);
        problems.extend(cx.database.problems());
        let long_suspended =
            self.suspended_reviews.iter().filter(|(_, reviews)| **reviews >= PROBLEM_AFTER_REVIEWS);
        problems.extend(long_suspended.map(|(node, _)| Problem::Suspended { node: *node }));
        // A node with a hung disk may send nothing, so the silence of its peers proves nothing.
        if !cx.is_disk_stalled() {
            problems.extend(self.peers.iter().flat_map(|(node, symptoms)| symptoms.problems(cx, *node)));
            if self.unready_reviews >= UNREADY_PROBLEM_AFTER_REVIEWS
                && let Err(reason) = readiness
            {
                problems.push(Problem::NotReady(reason));
            }
        }
        self.replace_problems(cx, problems);
    }

    /// Stores the current problems, and emits an event for each problem that has ended or begun.
    fn replace_problems(&mut self, cx: &mut Context, problems: Vec<Problem>) {
        let previous_keys: BTreeSet<ProblemKey> = self.problems.iter().map(problem_key).collect();
        let current_keys: BTreeSet<ProblemKey> = problems.iter().map(problem_key).collect();
        for ended_problem in
            self.problems.drain(..).filter(|problem| !current_keys.contains(&problem_key(problem)))
        {
            cx.emit_event(Event::ProblemEnded(ended_problem));
        }
        for new_problem in problems.iter().filter(|problem| !previous_keys.contains(&problem_key(problem))) {
            cx.emit_event(Event::Problem(new_problem.clone()));
        }
        self.problems = problems;
    }

    /// Counts the reviews for which each member has been suspended.
    fn observe_suspended(&mut self, cx: &Context) {
        let previous_reviews = core::mem::take(&mut self.suspended_reviews);
        let Some(membership) = cx.membership() else { return };
        for node in membership.suspended().keys() {
            let reviews = match previous_reviews.get(node) {
                Some(reviews) => reviews.saturating_add(1),
                None => 0,
            };
            self.suspended_reviews.insert(*node, reviews);
        }
    }

    fn disk_problem(&self, cx: &Context) -> Option<Problem> {
        if cx.is_disk_stalled() {
            return cx.in_flight_write_duration().map(Problem::DiskHung);
        }
        let fastest_duration = self.write_durations.into_iter().min()?;
        is_disk_slow(fastest_duration, &cx.config.timing).then_some(Problem::DiskSlow(fastest_duration))
    }

    fn observe_peers(&mut self, cx: &mut Context) {
        let connected_nodes = cx.links.connected_nodes();
        // A temporary peer is a node that was dialed because it has sent a message with its address.
        let mut peers: BTreeSet<NodeId> = cx
            .other_members()
            .chain(cx.links.temporary_peer_ids())
            .chain(connected_nodes.iter().copied())
            .collect();
        peers.retain(|node| *node != cx.config.id && !cx.was_removed(*node));
        self.peers.retain(|node, _| peers.contains(node));
        for node in peers {
            let symptoms = self.peers.entry(node).or_default();
            symptoms.observe(connected_nodes.contains(&node), cx.can_send_without_delay());
            let stays_disconnected = symptoms.disconnected_reviews > 1;
            let swim_member = cx.swim.as_deref().and_then(|swim| swim.member(node));
            if stays_disconnected {
                // The silence of such a peer is no fault of gossip.
                symptoms.gossip_silence = None;
            } else if let Some(member) = swim_member {
                if member.state.is_live() {
                    symptoms.gossip_silence = None;
                } else if member.state == State::Dead {
                    symptoms.record_gossip_silence(member.record.address, cx.now);
                }
            }
            if symptoms.has_usable_connection() && symptoms.silent_reviews >= PROBE_AFTER_REVIEWS {
                send_probe(cx, node);
            }
        }
        if cx.is_leader() {
            self.observe_followers(cx);
        }
    }

    /// Counts the reviews for which each responsive follower has lacked the same committed index.
    fn observe_followers(&mut self, cx: &Context) {
        let Some(raft) = &cx.raft else { return };
        for Progress { node, matched, .. } in raft.progress() {
            let Some(symptoms) = self.peers.get_mut(&node) else { continue };
            let is_responsive =
                symptoms.has_usable_connection() && symptoms.silent_reviews <= PROBE_AFTER_REVIEWS;
            // A follower that has reached the index it lacked is measured against the current commit index.
            let MissingIndex { index, reviews } = match symptoms.missing_index {
                Some(missing_index) if matched < missing_index.index => missing_index,
                Some(_) | None => MissingIndex { index: raft.indexes().commit, reviews: 0 },
            };
            let is_lagging = is_responsive && matched < index;
            symptoms.missing_index =
                is_lagging.then_some(MissingIndex { index, reviews: reviews.saturating_add(1) });
        }
    }
}

/// What identifies a problem from one review to the next, while its measured values change.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct ProblemKey {
    kind: &'static str,
    peer: Option<NodeId>,
}

fn problem_key(problem: &Problem) -> ProblemKey {
    ProblemKey { kind: problem.kind(), peer: problem.peer() }
}

impl Symptoms {
    /// Returns whether the last review has found this node connected to the peer, and able to send.
    fn has_usable_connection(&self) -> bool {
        self.connected_reviews > 0
    }

    /// Updates the streaks for one review.
    fn observe(&mut self, is_connected: bool, can_send: bool) {
        let extend_streak =
            |reviews: u32, is_present: bool| if is_present { reviews.saturating_add(1) } else { 0 };
        let was_heard = core::mem::take(&mut self.has_sent_message);
        self.silent_reviews = extend_streak(self.silent_reviews, !was_heard);
        self.connected_reviews = extend_streak(self.connected_reviews, is_connected && can_send);
        self.disconnected_reviews = extend_streak(self.disconnected_reviews, !is_connected);
        if is_connected || self.silent_reviews >= PROBLEM_AFTER_REVIEWS {
            self.one_way_reviews = 0;
        } else if was_heard {
            self.one_way_reviews = self.one_way_reviews.saturating_add(1);
        }
    }

    fn record_gossip_silence(&mut self, address: SocketAddr, now: Instant) {
        let since = self.gossip_silence.map_or(now, |silence| silence.since);
        self.gossip_silence = Some(GossipSilence { address, since });
    }

    fn problems(&self, cx: &Context, node: NodeId) -> impl Iterator<Item = Problem> {
        [self.connection_problem(cx, node), self.gossip_problem(cx, node), self.lag_problem(cx, node)]
            .into_iter()
            .flatten()
    }

    fn connection_problem(&self, cx: &Context, node: NodeId) -> Option<Problem> {
        if self.connected_reviews >= PROBLEM_AFTER_REVIEWS && self.silent_reviews >= PROBLEM_AFTER_REVIEWS {
            // The peer probably cannot dial this node, so the problem names this node's own address.
            return Some(Problem::Unanswered { node, address: cx.config.address.clone() });
        }
        let is_one_way = self.one_way_reviews >= ONE_WAY_AFTER_REVIEWS;
        let is_connection_expected = is_one_way || cx.is_member(node);
        if self.disconnected_reviews < PROBLEM_AFTER_REVIEWS || !is_connection_expected {
            return None;
        }
        let address = cx.links.temporary_address(node).cloned().or_else(|| cx.address_of(node))?;
        Some(Problem::Unreachable {
            node,
            reason: cx.links.describe_state(&address),
            address,
            is_heard: is_one_way,
        })
    }

    fn gossip_problem(&self, cx: &Context, node: NodeId) -> Option<Problem> {
        let GossipSilence { address, since } = self.gossip_silence?;
        let gossip = cx.config.gossip.as_ref()?;
        let do_other_messages_arrive =
            self.connected_reviews >= PROBLEM_AFTER_REVIEWS && self.silent_reviews < PROBLEM_AFTER_REVIEWS;
        if !do_other_messages_arrive {
            return None;
        }
        let blocked_at = since + gossip.timing.period.saturating_mul(GOSSIP_BLOCKED_AFTER_PERIODS);
        (blocked_at <= cx.now).then_some(Problem::GossipBlocked { node, address })
    }

    fn lag_problem(&self, cx: &Context, node: NodeId) -> Option<Problem> {
        let missing_index = self.missing_index?;
        if missing_index.reviews < PROBLEM_AFTER_REVIEWS {
            return None;
        }
        let raft = cx.raft.as_ref()?;
        let progress = raft.progress().into_iter().find(|progress| progress.node == node)?;
        let missing_entries = raft.indexes().commit.value().saturating_sub(progress.matched.value());
        Some(Problem::FollowerBehind { node, entries: missing_entries })
    }
}

impl Part for Diagnosis {
    fn deadline(&self, _: &Context) -> Option<Instant> {
        Some(self.next_review_at)
    }

    /// Does nothing: the review needs the readiness, so the node calls it after all parts have run.
    fn handle_timeout(&mut self, _: &mut Context) {}

    /// Forgets the lag of the followers, which only a leader knows.
    fn handle_soft_state_change(&mut self, _: &mut Context, _: SoftState) {
        for symptoms in self.peers.values_mut() {
            symptoms.missing_index = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::machine::Machine;
    use crate::node::tests::{formed, hear, id, settle, start};
    use crate::node::{Input, LinkState, Output};
    use crate::raft::{Body, Position, Verdict};

    /// Returns `is_heard` of each problem that a node reports about a peer to which it has lost its connection.
    fn reports(is_heard_in_review: impl Fn(u32) -> bool) -> Vec<bool> {
        let mut node = start(formed(), Instant::ORIGIN);
        let mut reports = Vec::new();
        for state in [LinkState::Up { node: id(2) }, LinkState::Down { reason: "closed".to_owned() }] {
            node.handle(node.core.cx.now, Input::Link { name: "node2:9093".parse().unwrap(), state });
        }
        for review in 0..2 * PROBLEM_AFTER_REVIEWS {
            if is_heard_in_review(review) {
                let refusal = Verdict { granted: false, commit: Position::default() };
                hear(&mut node, 1, Body::PreVoteResponse(refusal));
            }
            let until = node.core.cx.now + node.core.cx.election_timeout_max();
            while node.core.cx.now < until {
                node.handle_timeout(node.deadline().unwrap().min(until));
                for output in settle(&mut node) {
                    if let Output::Event(Event::Problem(Problem::Unreachable { is_heard, .. })) = output {
                        reports.push(is_heard);
                    }
                }
            }
        }
        reports
    }

    #[test]
    fn only_a_peer_that_keeps_sending_puts_the_blame_on_the_firewall() {
        assert_eq!(reports(|review| review < 2), [false]);
        assert_eq!(reports(|review| (7..10).contains(&review)), [false]);
        assert_eq!(reports(|review| review >= PROBE_AFTER_REVIEWS), [true]);
    }
}
