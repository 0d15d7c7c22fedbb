//! The timing of a lease: when it is renewed, and until when the client may rely on it.
//!
//! The cluster expires a session when its lifetime passes without a command, and the application must have stopped by
//! then. The client therefore counts from the moment *before* it sent the last acknowledged command, and considers the
//! lease lost after 90% of the lifetime. The cluster counts from the later moment at which the command was appended. So
//! the client notices the loss first, as long as its clock rate is within 10% of the leader's. A leader change only
//! extends the session.
//!
//! A paused process can resume after its session has expired, and act before it checks the lease. Only a fencing token
//! protects against that.

use core::time::Duration;

use crate::base::time::Instant;
use crate::cluster_state::session::LIFETIMES;

/// Number of lifetimes without a renewal after which a session has certainly expired.
const LIFETIMES_UNTIL_CERTAIN_EXPIRY: u32 = 2;
/// Number of renewals in one lifetime. A renewal without an answer is sent again after the same interval.
const RENEWALS_PER_LIFETIME: u32 = 4;

/// Computes when a lease must be renewed, and until when the client may rely on it.
///
/// Both count from the moment at which the last acknowledged command was sent. A renewal is due after a quarter of the
/// lifetime, and the lease is lost after 90% of it. The client therefore notices the loss before the cluster expires
/// the session, as long as its clock rate is within 10% of the leader's.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct LeaseTime {
    lifetime: Duration,
    /// Time at which the last acknowledged command was sent. Every command renews the session.
    renewed_at: Instant,
    is_lost: bool,
}

impl LeaseTime {
    /// Starts the timing for a session with this lifetime, whose opening request was sent at `sent_at`.
    #[must_use]
    pub fn new(lifetime: Duration, sent_at: Instant) -> LeaseTime {
        let (lifetime_min, lifetime_max) = LIFETIMES;
        let lifetime = lifetime.clamp(lifetime_min, lifetime_max);
        LeaseTime { lifetime, renewed_at: sent_at, is_lost: false }
    }

    /// Returns the time until which the client may rely on the lease, or `None` if it is known to be lost.
    #[must_use]
    pub fn until(&self) -> Option<Instant> {
        if self.is_lost {
            return None;
        }
        // Only 90% of the lifetime count. The rest is a margin for clock drift.
        Some(self.renewed_at + self.lifetime / 10 * 9)
    }

    /// Returns the time at which the next renewal is due.
    #[must_use]
    pub fn due(&self) -> Instant {
        self.renewed_at + self.lifetime / RENEWALS_PER_LIFETIME
    }

    /// Returns the timeout of a renewal, after which the client also sends it to another node. A late answer still counts.
    #[must_use]
    pub fn patience(&self) -> Duration {
        self.lifetime / RENEWALS_PER_LIFETIME
    }

    /// Records that a command that was sent at `sent_at` was acknowledged at `now`. A lease that was lost in the meantime
    /// stays lost, because the application has stopped its work.
    pub(super) fn record_renewal(&mut self, sent_at: Instant, now: Instant) {
        if let Some(valid_until) = self.until()
            && valid_until <= now
        {
            self.is_lost = true;
        }
        // Commands can be acknowledged out of order.
        self.renewed_at = self.renewed_at.max(sent_at);
    }

    /// Returns whether the session was not renewed for so long that the cluster has certainly expired it.
    pub(crate) fn has_certainly_expired(&self, now: Instant) -> bool {
        now >= self.renewed_at + self.lifetime * LIFETIMES_UNTIL_CERTAIN_EXPIRY
    }

    /// Records that the session has ended.
    pub(super) fn mark_lost(&mut self) {
        self.is_lost = true;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Instant {
        Instant::ORIGIN + Duration::from_secs(seconds)
    }

    #[test]
    fn lease_counts_from_send_time_and_a_late_reply_does_not_revive_it() {
        let mut time = LeaseTime::new(Duration::from_secs(20), at(0));
        assert_eq!((time.due(), time.until()), (at(5), Some(at(18))));
        time.record_renewal(at(5), at(17));
        assert_eq!(time.until(), Some(at(23)));
        time.record_renewal(at(4), at(18));
        assert_eq!(time.until(), Some(at(23)), "answers may come in any order");
        time.record_renewal(at(20), at(23));
        assert_eq!(time.until(), None);
    }
}
