//! Lease of the leader: it answers reads without asking a majority (Raft thesis §6.4.1).
//!
//! # The idea
//!
//! A voter that confirms a read round elects no other leader for the shortest election timeout (`src/raft/promise.rs`).
//! So after a majority has confirmed a round, no other node can lead for that time, and the commit index of this leader
//! covers every acknowledged write.
//!
//! ```text
//!  leader   round begins ├────── lease: 9/10 of the timeout ──────┤
//!  voters            confirm ├──────── promise: the whole timeout ────────┤
//! ```
//!
//! The missing tenth allows for clocks that differ in speed by 10 percent. Two Raft ticks are also subtracted, because a node's
//! reading of its clock may be up to a tick old.
//!
//! A leader renews its lease when less than half of it is left, but only if there are reads. So an idle cluster sends
//! nothing for it.
//!
//! # When a lease ends early
//!
//! - The node no longer leads in the same term.
//! - The membership changes. A majority of the new members need not contain a voter that confirmed the round.
//! - The leader was asked to transfer its leadership. The successor's request for votes overrules the promises, and can
//!   arrive at any later time. So this leader has no lease for the rest of its term.
//!
//! In the last two cases, a round in progress renews nothing.
//!
//! Voters of earlier versions make no promises. So a lease needs a [feature level](crate::node::upgrades::features) that only
//! members of this version or a later one support.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::id::Term;
use crate::base::time::Instant;
use crate::node::context::Context;
use crate::node::upgrades::features::voters_support_leases;
use crate::raft::TICK;

/// Lease of a leader.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(in crate::node) struct Lease {
    /// Term in which the node leads.
    pub(in crate::node) term: Term,
    pub(super) expires_at: Instant,
}

/// Returns the lease that this leader gets from a read round that begins now. `None` if leases are disabled or unsupported.
pub(super) fn next_lease(cx: &Context) -> Option<Lease> {
    let term = cx.soft_state()?.term;
    let is_allowed = cx.config.limits.lease_reads && voters_support_leases(cx);
    let expires_at = cx.now + lease_duration(shortest_election_timeout(cx));
    is_allowed.then_some(Lease { term, expires_at })
}

/// Returns whether a lease that ends after `remaining` should be renewed.
pub(super) fn is_renewal_due(cx: &Context, remaining: Duration) -> bool {
    remaining < lease_duration(shortest_election_timeout(cx)) / 2
}

fn shortest_election_timeout(cx: &Context) -> Duration {
    cx.config.timing.election_timeout.start
}

/// Returns the length of a lease. Zero if the shortest election timeout is too short for one.
fn lease_duration(shortest_timeout: Duration) -> Duration {
    let without_clock_drift = shortest_timeout * 9 / 10;
    let clock_staleness_margin = TICK * 2;
    without_clock_drift.saturating_sub(clock_staleness_margin)
}

#[cfg(test)]
mod tests;
