//! Measures which members answer this node, and remembers what other voters have measured.
//!
//! A connection proves nothing about the way back, so only an answer counts: to a heartbeat, or else to a
//! [probe](crate::node::health::readiness). A follower probes only if it has a priority, or while its leader misses a member.

use core::time::Duration;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::base::id::NodeId;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::context::Context;
use crate::node::health::readiness::send_probe;
use crate::node::protocol::message::PeerMessage;

/// Time for which an answer or a report counts, in longest election timeouts.
const MEASUREMENT_TTL_ELECTION_TIMEOUTS: u32 = 2;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Reach {
    /// Time of the last answer of each member.
    last_response_at: SortedMap<NodeId, Instant>,
    reports: SortedMap<NodeId, ReachReport>,
    /// The members that this node has missed at its last review, if it has measured them.
    unreached: BTreeSet<NodeId>,
}

/// The members that another node has last missed.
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

    /// Measures the reach of this node if that matters, and tells those that have to know. A follower tells its leader only if it
    /// `may_report_reach`.
    pub(super) fn review(&mut self, cx: &mut Context, has_priority: bool, may_report_reach: bool) {
        self.last_response_at.retain(|_, responded_at| cx.now < *responded_at + measurement_ttl(cx));
        self.reports.retain(|_, report| cx.now < report.received_at + measurement_ttl(cx));
        self.unreached.clear();
        let is_voter = cx.is_voter(cx.config.id);
        // A leader's report of the members that it misses is its request for this node's report.
        let requesting_leader = match cx.leader() {
            Some(leader) if may_report_reach && !cx.is_leader() && self.reports.contains_key(&leader) => {
                Some(leader)
            }
            Some(_) | None => None,
        };
        // The first answers to a new leader are on their way.
        let has_led_for_one_ttl =
            cx.leadership_start.is_some_and(|start| start.at + measurement_ttl(cx) <= cx.now);
        let should_measure =
            if cx.is_leader() { has_led_for_one_ttl } else { has_priority || requesting_leader.is_some() };
        if !should_measure || !is_voter || !cx.can_send() {
            return;
        }
        self.measure(cx);
        let recipients: Vec<NodeId> = if cx.is_leader() && !self.unreached.is_empty() {
            other_voters(cx).into_iter().filter(|voter| !self.unreached.contains(voter)).collect()
        } else {
            requesting_leader.into_iter().collect()
        };
        for node in recipients {
            cx.send_to(node, PeerMessage::Unreached(self.unreached.clone()));
        }
    }

    /// Returns whether this follower misses a member that its leader reaches.
    pub(super) fn reaches_fewer_than_leader(&self, cx: &Context) -> bool {
        if cx.is_leader() {
            return false;
        }
        // A leader reports only if it misses a member.
        match cx.leader().and_then(|leader| self.reports.get(&leader)) {
            Some(leader_report) => !self.unreached.is_subset(&leader_report.unreached),
            None => !self.unreached.is_empty(),
        }
    }

    /// Returns whether a voter reaches all members that this leader does, and another one.
    pub(super) fn reaches_fewer_than_voter(&self, voter: NodeId) -> bool {
        let Some(report) = self.reports.get(&voter) else { return false };
        report.unreached.len() < self.unreached.len() && report.unreached.is_subset(&self.unreached)
    }

    fn measure(&mut self, cx: &mut Context) {
        let members: Vec<NodeId> = cx.other_members().filter(|node| Some(*node) != cx.leader()).collect();
        for node in members {
            let last_response_at = self.last_response_at.get(&node);
            let has_lost_connection = cx.links.has_lost_connection_to(node);
            if has_lost_connection || last_response_at.is_none() {
                self.unreached.insert(node);
            }
            if !has_lost_connection
                && last_response_at.is_none_or(|responded_at| {
                    *responded_at + cx.config.timing.election_timeout.start <= cx.now
                })
            {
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

/// Returns the time for which an answer or a report counts.
fn measurement_ttl(cx: &Context) -> Duration {
    cx.election_timeout_max() * MEASUREMENT_TTL_ELECTION_TIMEOUTS
}
