//! Limits the rate of failed connections per address. Beyond the limit, an address is refused without a handshake.
//!
//! A handshake makes the node create one signature and verify two, whereas a refusal costs one hash. A failure counts only
//! if the peer has proved that it owns its address, so a sender with forged addresses cannot lock out another peer. A
//! peer that shares its address or its host with an attacker may have to dial more than once during the attack.
//! Established connections are not affected.

use core::net::IpAddr;
use core::time::Duration;

use tokio::time::Instant;

use crate::base::sorted_map::SortedMap;

/// The failure count of an address drops by one in each such interval.
const FAILURE_DECAY_INTERVAL: Duration = Duration::from_millis(100);
/// The failure count at which an address is refused.
const FAILURES_MAX: u32 = 20;
/// Maximum number of tracked addresses. Beyond it, the address whose count reaches zero first is evicted.
const ADDRESSES_MAX: usize = 1024;

/// A leaky bucket of failures for each address.
#[derive(Default)]
pub(in crate::quic) struct FailureLimiter {
    /// The time at which the failure count of each address reaches zero. It stands in for the count: each failure moves it
    /// one [`FAILURE_DECAY_INTERVAL`] further into the future.
    cleared_at_by_ip: SortedMap<IpAddr, Instant>,
}

impl FailureLimiter {
    /// Records a failed connection from this address.
    pub(in crate::quic) fn record_failure(&mut self, ip: IpAddr, now: Instant) {
        if self.cleared_at_by_ip.len() >= ADDRESSES_MAX && !self.cleared_at_by_ip.contains_key(&ip) {
            let cleared_first = self.cleared_at_by_ip.iter().min_by_key(|(_, cleared_at)| **cleared_at);
            if let Some((&evicted_ip, _)) = cleared_first {
                self.cleared_at_by_ip.remove(&evicted_ip);
            }
        }
        let cleared_at = self.cleared_at_by_ip.entry(ip).or_insert(now);
        *cleared_at = (*cleared_at).max(now) + FAILURE_DECAY_INTERVAL;
    }

    /// Returns `true` if `ip` has too many recent failures and must be refused. Removes its entry if its count is zero.
    pub(in crate::quic) fn check_rate_limited(&mut self, ip: IpAddr, now: Instant) -> bool {
        let Some(cleared_at) = self.cleared_at_by_ip.get(&ip) else { return false };
        if *cleared_at <= now {
            self.cleared_at_by_ip.remove(&ip);
            return false;
        }
        // The failure count is the remaining time in intervals, rounded up.
        let remaining_time = cleared_at.duration_since(now);
        remaining_time > FAILURE_DECAY_INTERVAL * (FAILURES_MAX - 1)
    }
}

#[cfg(test)]
mod tests {
    use core::net::Ipv4Addr;

    use super::*;

    fn address(number: u32) -> IpAddr {
        Ipv4Addr::from_bits(number).into()
    }

    #[test]
    fn failures_per_address_are_rate_limited() {
        let mut failures = FailureLimiter::default();
        let now = Instant::now();
        for _ in 0..FAILURES_MAX {
            assert!(!failures.check_rate_limited(address(1), now));
            failures.record_failure(address(1), now);
        }
        assert!(failures.check_rate_limited(address(1), now));
        assert!(!failures.check_rate_limited(address(2), now), "this is another address");
        let later = now + FAILURE_DECAY_INTERVAL;
        assert!(!failures.check_rate_limited(address(1), later));
        failures.record_failure(address(1), later);
        assert!(failures.check_rate_limited(address(1), later));
        assert!(!failures.check_rate_limited(address(1), later + FAILURE_DECAY_INTERVAL * FAILURES_MAX));
        assert!(failures.cleared_at_by_ip.is_empty(), "who is forgiven is forgotten");
    }

    #[test]
    fn number_of_tracked_addresses_is_bounded() {
        let mut failures = FailureLimiter::default();
        let now = Instant::now();
        for _ in 0..FAILURES_MAX {
            failures.record_failure(address(0), now);
        }
        for number in 1..10_000 {
            failures.record_failure(address(number), now);
        }
        assert_eq!(failures.cleared_at_by_ip.len(), ADDRESSES_MAX);
        assert!(failures.check_rate_limited(address(0), now), "who has failed most is remembered longest");
    }

    #[test]
    fn tracked_address_evicts_no_other_one() {
        let mut failures = FailureLimiter::default();
        let now = Instant::now();
        for number in (0..).take(ADDRESSES_MAX).chain([1]) {
            failures.record_failure(address(number), now);
        }
        assert_eq!(failures.cleared_at_by_ip.len(), ADDRESSES_MAX);
    }
}
