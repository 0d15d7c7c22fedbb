//! Promise of a voter to its leader: it elects no other leader for a while (Raft thesis §6.4.1).
//!
//! # The problem
//!
//! A leader with a lease answers reads without asking a majority. This is correct only while no other leader can
//! be elected. raft-rs ignores candidates for the shortest election timeout after a message from the leader. But
//! it forgets that leader when the process restarts, and when a message of a later term arrives. After that, the
//! voter could elect another leader although the lease has not ended.
//!
//! # The idea
//!
//! A voter that confirms a read promises to vote for no candidate for the shortest election timeout. While the
//! promise is active, the [guard](super::guard) drops vote requests, and this node does not campaign. The promise is
//! not written to the disk. Instead, a member makes a new promise whenever it restarts.
//!
//! The election of a leadership transfer is exempt (Raft thesis §3.10), because the leader gives up its lease first.
//!
//! Every voter keeps its promises, whether it would use leases as a leader or not.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::message::{Body, Message};
use crate::base::time::Instant;

/// The latest promise of a voter.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Promise {
    /// Time for which a promise is active.
    duration: Duration,
    expires_at: Instant,
}

impl Promise {
    /// Returns the state of a voter that has made no promise.
    pub(super) fn expired(shortest_election_timeout: Duration) -> Promise {
        Promise { duration: shortest_election_timeout, expires_at: Instant::ORIGIN }
    }

    pub(super) fn is_active(&self, now: Instant) -> bool {
        now < self.expires_at
    }

    pub(super) fn renew(&mut self, now: Instant) {
        self.expires_at = now + self.duration;
    }

    /// Makes a promise if `message`, which the guard has accepted, asks this node to confirm a read.
    pub(super) fn renew_on_read_request(&mut self, now: Instant, own_term: u64, message: &Message) {
        let Body::Heartbeat { context, .. } = &message.body else { return };
        // The context of a heartbeat is the ID of the read to confirm.
        let requests_read_confirmation = !context.is_empty();
        let is_from_stale_leader = message.term.value() < own_term;
        if requests_read_confirmation && !is_from_stale_leader {
            self.renew(now);
        }
    }
}
