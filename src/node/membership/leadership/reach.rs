//! Measures which members respond to this node, and remembers what other voters have measured.
//!
//! A connection proves nothing about the opposite direction, so a member is *reached* only if it responds: to a heartbeat, or else
//! to a [probe](crate::node::health::readiness). A follower probes only if it has a leadership priority, or while its leader
//! reports an unreached member. A *report* lists the members that its sender does not reach.

use core::time::Duration;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::base::id::NodeId;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::context::Context;
use crate::node::health::readiness::send_probe;
use crate::node::protocol::message::PeerMessage;

/// Time for which a response or a report stays valid, as a multiple of the longest election timeout.
const MEASUREMENT_TTL_ELECTION_TIMEOUTS: u32 = 2;

/// The connectivity of this node and of the other voters.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Reach {
    /// Time of the last response of each member.
    last_response_at: SortedMap<NodeId, Instant>,
    /// The latest report of each other voter.
    reports: SortedMap<NodeId, ReachReport>,
    /// The members that this node does not reach. Empty while it has no reason to measure.
    unreached: BTreeSet<NodeId>,
}

/// The members that another voter does not reach.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct ReachReport {
    unreached: BTreeSet<NodeId>,
    received_at: Instant,
}

impl Reach {
    pub(in crate::node) fn record_response(&mut self, cx: &Context, from: NodeId) {
        if cx.is_member(from) {
            self.last_response_at.insert(from, cx.now);
        }
    }

    pub(in crate::node) fn record_report(&mut self, cx: &Context, from: NodeId, unreached: BTreeSet<NodeId>) {
        if cx.is_member(from) {
            self.reports.insert(from, ReachReport { unreached, received_at: cx.now });
        }
    }

    /// Measures the reach of this node if the choice of the leader can depend on it, and reports the result.
    ///
    /// A leader with an unreached member reports to the voters that it reaches. A follower responds to that report if it
    /// `may_report_reach`. `has_priority` says whether this node has a leadership priority.
    pub(super) fn measure_and_report(
        &mut self,
        cx: &mut Context,
        has_priority: bool,
        may_report_reach: bool,
    ) {
        self.last_response_at.retain(|_, responded_at| cx.now < *responded_at + measurement_ttl(cx));
        self.reports.retain(|_, report| cx.now < report.received_at + measurement_ttl(cx));
        self.unreached.clear();
        let is_voter = cx.is_voter(cx.config.id);
        // A report from the leader is also its request for this node's report.
        let may_respond = may_report_reach && !cx.is_leader();
        let requesting_leader = match cx.leader() {
            Some(leader) if may_respond && self.reports.contains_key(&leader) => Some(leader),
            Some(_) | None => None,
        };
        // A new leader does not measure yet, because the first responses are still in flight.
        let has_led_for_one_ttl =
            cx.leadership_start.is_some_and(|start| start.at + measurement_ttl(cx) <= cx.now);
        let should_measure =
            if cx.is_leader() { has_led_for_one_ttl } else { has_priority || requesting_leader.is_some() };
        if !should_measure || !is_voter || !cx.can_send_without_delay() {
            return;
        }
        self.update_unreached_and_probe(cx);
        let recipients: Vec<NodeId> = if cx.is_leader() && !self.unreached.is_empty() {
            other_voters(cx).into_iter().filter(|voter| !self.unreached.contains(voter)).collect()
        } else if let Some(leader) = requesting_leader {
            vec![leader]
        } else {
            Vec::new()
        };
        for node in recipients {
            cx.send_to(node, PeerMessage::Unreached(self.unreached.clone()));
        }
    }

    /// Returns whether this node is a follower, and does not reach a member that its leader reaches.
    pub(super) fn reaches_fewer_than_leader(&self, cx: &Context) -> bool {
        if cx.is_leader() {
            return false;
        }
        // A leader that sends no report reaches all members.
        match cx.leader().and_then(|leader| self.reports.get(&leader)) {
            Some(leader_report) => !self.unreached.is_subset(&leader_report.unreached),
            None => !self.unreached.is_empty(),
        }
    }

    /// Returns whether `voter` reaches all members that this leader reaches, and at least one more.
    pub(super) fn reaches_fewer_than_voter(&self, voter: NodeId) -> bool {
        let Some(report) = self.reports.get(&voter) else { return false };
        report.unreached.len() < self.unreached.len() && report.unreached.is_subset(&self.unreached)
    }

    /// Fills `unreached`, and probes the members without a recent response. A follower skips its leader, which Raft monitors.
    fn update_unreached_and_probe(&mut self, cx: &mut Context) {
        // The interval is the shortest election timeout.
        let probe_interval = cx.config.timing.election_timeout.start;
        let members: Vec<NodeId> = cx.other_members().filter(|node| Some(*node) != cx.leader()).collect();
        for node in members {
            let last_response_at = self.last_response_at.get(&node);
            let has_lost_connection = cx.links.has_lost_connection_to(node);
            if has_lost_connection || last_response_at.is_none() {
                self.unreached.insert(node);
            }
            let has_recent_response =
                last_response_at.is_some_and(|responded_at| cx.now < *responded_at + probe_interval);
            if !has_lost_connection && !has_recent_response {
                send_probe(cx, node);
            }
        }
    }
}

/// Returns the voters besides this node.
pub(super) fn other_voters(cx: &Context) -> Vec<NodeId> {
    let Some(membership) = cx.membership() else { return Vec::new() };
    membership.voters().iter().copied().filter(|voter| *voter != cx.config.id).collect()
}

/// Returns the time for which a response or a report stays valid.
fn measurement_ttl(cx: &Context) -> Duration {
    cx.election_timeout_max() * MEASUREMENT_TTL_ELECTION_TIMEOUTS
}
