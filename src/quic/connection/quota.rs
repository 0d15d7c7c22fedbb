//! Fair sharing of a limited resource: client connections, requests in progress, and the memory for requests and
//! answers.
//!
//! A holder's *share* is the amount that it has reserved. A share may grow only if it then does not exceed the amount that
//! stays free (Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches", 1998, with α = 1).
//! So a single holder gets half of the resource, the next one half of the rest, and so on. A holder without a share may
//! take all that is free. No shares have to be configured, and an idle holder ties up nothing.

use core::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Mutex};

use metrics::Gauge;
use tokio::sync::oneshot;

use crate::base::primitives::{lock, saturating_u32};
use crate::base::sorted_map::SortedMap;
use crate::node::Caller;

/// Maximum surplus, in the unit of the quota, that a reservation keeps when it shrinks, to avoid taking the quota's lock.
const SURPLUS_MAX: usize = 1024;
/// Selects the /64 network of an IPv6 address.
const IPV6_NETWORK_MASK: u128 = u128::MAX << 64;

/// The owner of a share. All callers with the same role and the same address count as one holder.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(in crate::quic) struct QuotaHolder {
    pub(in crate::quic) caller: Caller,
    address: IpAddr,
}

/// Returns the holder for a caller at this address. The owner of one IPv6 address usually has 2⁶⁴ of them, so the whole
/// /64 network counts as one.
pub(in crate::quic) fn quota_holder_of(caller: Caller, address: IpAddr) -> QuotaHolder {
    let address = match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & IPV6_NETWORK_MASK)),
        address @ IpAddr::V4(_) => address,
    };
    QuotaHolder { caller, address }
}

/// A limited resource that many holders share. All amounts are in its unit: bytes, requests or connections.
pub(in crate::quic) struct Quota {
    capacity: usize,
    usage: Mutex<QuotaUsage>,
    /// Metric that shows the amount in use.
    gauge: Gauge,
}

#[derive(Default)]
struct QuotaUsage {
    total_used: usize,
    /// The share of each holder: the amount that it has reserved.
    shares: SortedMap<QuotaHolder, usize>,
    /// Pending reservations by waiter ID, which is their order of arrival.
    waiters: SortedMap<u64, Waiter>,
    last_waiter_id: u64,
}

struct Waiter {
    holder: QuotaHolder,
    amount: usize,
    grant_sender: oneshot::Sender<()>,
}

/// A reserved part of a [`Quota`]. It is released when this is dropped.
pub(in crate::quic) struct Reservation {
    quota: Arc<Quota>,
    holder: QuotaHolder,
    amount: usize,
}

impl Quota {
    /// Creates a quota of this size; `gauge` reports the amount in use.
    pub(in crate::quic) fn new(capacity: usize, gauge: Gauge) -> Arc<Quota> {
        gauge.set(0);
        Arc::new(Quota { capacity, usage: Mutex::default(), gauge })
    }

    /// Creates an empty reservation for this holder.
    pub(in crate::quic) fn reservation_for(self: &Arc<Quota>, holder: QuotaHolder) -> Reservation {
        Reservation { quota: Arc::clone(self), holder, amount: 0 }
    }

    fn update_gauge(&self, total_used: usize) {
        self.gauge.set(saturating_u32(total_used));
    }
}

impl QuotaUsage {
    /// Checks whether `holder` may reserve `amount` more of a quota with this `capacity`.
    fn may_reserve(&self, capacity: usize, holder: QuotaHolder, amount: usize) -> bool {
        let free = capacity - self.total_used;
        if amount > free {
            return false;
        }
        let free_afterwards = free - amount;
        // Fast path: while at most half of the quota is used, no share can exceed the free amount.
        if self.total_used + amount <= free_afterwards {
            return true;
        }
        let share = self.shares.get(&holder).copied().unwrap_or(0);
        // A holder without a share gets whatever is free.
        share == 0 || share.saturating_add(amount) <= free_afterwards
    }

    fn acquire(&mut self, holder: QuotaHolder, amount: usize) {
        self.total_used += amount;
        *self.shares.entry(holder).or_default() += amount;
    }

    fn release(&mut self, holder: QuotaHolder, amount: usize) {
        self.total_used -= amount;
        if let Some(share) = self.shares.get_mut(&holder) {
            *share -= amount;
            if *share == 0 {
                self.shares.remove(&holder);
            }
        }
    }

    /// Grants pending reservations that now fit, and wakes their tasks. Skips those that were cancelled.
    fn grant_waiters(&mut self, capacity: usize) {
        let waiter_ids: Vec<u64> = self.waiters.keys().copied().collect();
        for waiter_id in waiter_ids {
            let Some(&Waiter { holder, amount, .. }) = self.waiters.get(&waiter_id) else { continue };
            if !self.may_reserve(capacity, holder, amount) {
                continue;
            }
            let Some(waiter) = self.waiters.remove(&waiter_id) else { continue };
            let is_still_waiting = waiter.grant_sender.send(()).is_ok();
            if is_still_waiting {
                self.acquire(holder, amount);
            }
        }
    }
}

/// A pending reservation; dropping it cancels the wait.
struct PendingReservation<'a> {
    quota: &'a Quota,
    waiter_id: u64,
    holder: QuotaHolder,
    amount: usize,
    grant_receiver: oneshot::Receiver<()>,
    /// Whether the grant has arrived, so that the amount belongs to the [`Reservation`].
    is_handed_over: bool,
}

impl Drop for PendingReservation<'_> {
    fn drop(&mut self) {
        if self.is_handed_over {
            return;
        }
        let mut usage = lock(&self.quota.usage);
        // `grant_waiters` removes a waiter when it grants the reservation.
        let was_granted = usage.waiters.remove(&self.waiter_id).is_none();
        if was_granted {
            // The reservation was granted while the waiting task was being cancelled.
            usage.release(self.holder, self.amount);
            usage.grant_waiters(self.quota.capacity);
            self.quota.update_gauge(usage.total_used);
        }
    }
}

impl Reservation {
    /// Reserves `amount` more; returns `false` if this holder cannot get it now.
    pub(in crate::quic) fn try_grow(&mut self, amount: usize) -> bool {
        self.try_grow_each([amount].into_iter()) == 1
    }

    /// Reserves one amount after the other, until this holder cannot get the next. Returns how many of them it has reserved.
    pub(in crate::quic) fn try_grow_each(&mut self, amounts: impl Iterator<Item = usize>) -> usize {
        let mut usage = lock(&self.quota.usage);
        let mut reserved_count = 0;
        for amount in amounts {
            if !usage.may_reserve(self.quota.capacity, self.holder, amount) {
                break;
            }
            usage.acquire(self.holder, amount);
            self.amount += amount;
            reserved_count += 1;
        }
        self.quota.update_gauge(usage.total_used);
        reserved_count
    }

    pub(in crate::quic) fn amount(&self) -> usize {
        self.amount
    }

    /// Waits until at least `target_amount` is reserved. Cancelling the wait reserves nothing.
    pub(in crate::quic) async fn grow_to(&mut self, target_amount: usize) {
        if target_amount <= self.amount {
            return;
        }
        let extra_amount = target_amount - self.amount;
        if self.try_grow(extra_amount) {
            return;
        }
        let mut pending = {
            let (grant_sender, grant_receiver) = oneshot::channel();
            let holder = self.holder;
            let mut usage = lock(&self.quota.usage);
            usage.last_waiter_id += 1;
            let waiter_id = usage.last_waiter_id;
            usage.waiters.insert(waiter_id, Waiter { holder, amount: extra_amount, grant_sender });
            // A release between the failed attempt and this registration woke no task, so try again.
            usage.grant_waiters(self.quota.capacity);
            PendingReservation {
                quota: &self.quota,
                waiter_id,
                holder,
                amount: extra_amount,
                grant_receiver,
                is_handed_over: false,
            }
        };
        // This cannot fail: while `pending` exists, its waiter is removed only with a grant.
        let _ = (&mut pending.grant_receiver).await;
        pending.is_handed_over = true;
        drop(pending);
        self.amount += extra_amount;
    }

    /// Changes a `part` of the reservation to `target_amount`, or keeps up to [`SURPLUS_MAX`] more. Returns `false` if it cannot grow.
    pub(in crate::quic) fn try_resize_part(&mut self, part: &mut usize, target_amount: usize) -> bool {
        if target_amount > *part {
            if !self.try_grow(target_amount - *part) {
                return false;
            }
            *part = target_amount;
        } else if *part - target_amount > SURPLUS_MAX {
            // Dropping a reservation releases it.
            drop(self.split(*part - target_amount));
            *part = target_amount;
        }
        true
    }

    /// Moves up to `amount` of this reservation into a separate one.
    pub(in crate::quic) fn split(&mut self, amount: usize) -> Reservation {
        let amount = amount.min(self.amount);
        self.amount -= amount;
        Reservation { quota: Arc::clone(&self.quota), holder: self.holder, amount }
    }

    /// Moves all of this reservation into a separate one.
    pub(in crate::quic) fn take_all(&mut self) -> Reservation {
        self.split(self.amount)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if self.amount == 0 {
            return;
        }
        let mut usage = lock(&self.quota.usage);
        usage.release(self.holder, self.amount);
        usage.grant_waiters(self.quota.capacity);
        self.quota.update_gauge(usage.total_used);
    }
}

#[cfg(test)]
mod tests {
    use core::net::Ipv4Addr;

    use super::*;

    fn quota_holder_of(last: u8) -> QuotaHolder {
        QuotaHolder { caller: Caller::Client, address: IpAddr::V4(Ipv4Addr::new(10, 0, 0, last)) }
    }

    /// Makes reservations of 1 until this holder gets no more.
    fn take_all(quota: &Arc<Quota>, last: u8) -> Vec<Reservation> {
        let one = || {
            let mut reservation = quota.reservation_for(quota_holder_of(last));
            reservation.try_grow(1).then_some(reservation)
        };
        core::iter::from_fn(one).collect()
    }

    #[test]
    fn no_holder_gets_more_than_is_left_for_others() {
        let quota = Quota::new(16, Gauge::noop());
        let first = take_all(&quota, 1);
        let second = take_all(&quota, 2);
        let third = take_all(&quota, 3);
        assert_eq!([first.len(), second.len(), third.len()], [8, 4, 2]);
        assert_eq!(take_all(&quota, 1).len(), 0);
        drop((second, third));
        assert_eq!(take_all(&quota, 1).len(), 0, "eight are held, eight are free");
        assert_eq!(take_all(&quota, 2).len(), 4);
        drop(first);
        assert_eq!(take_all(&quota, 2).len(), 8);
        assert_eq!(lock(&quota.usage).total_used, 0);
        assert!(lock(&quota.usage).shares.is_empty(), "a holder without a share is forgotten");
    }

    #[test]
    fn a_holder_without_a_share_gets_whatever_is_free() {
        let quota = Quota::new(1, Gauge::noop());
        let only = take_all(&quota, 1);
        assert_eq!((only.len(), take_all(&quota, 2).len()), (1, 0));
    }

    #[test]
    fn operators_and_clients_on_one_address_have_separate_shares() {
        let quota = Quota::new(4, Gauge::noop());
        let _clients = take_all(&quota, 1);
        let mut operator =
            quota.reservation_for(QuotaHolder { caller: Caller::Operator, ..quota_holder_of(1) });
        assert!(operator.try_grow(2), "clients hold two");
        assert!(!operator.try_grow(1));
    }

    #[test]
    fn split_reservation_is_released_independently() {
        let quota = Quota::new(100, Gauge::noop());
        let mut reservation = quota.reservation_for(quota_holder_of(1));
        assert!(reservation.try_grow(30));
        let part = reservation.split(20);
        drop(reservation);
        assert_eq!(lock(&quota.usage).total_used, 20);
        drop(part);
        assert_eq!(lock(&quota.usage).total_used, 0);
    }

    #[test]
    fn fit_reserves_the_amount_with_bounded_slack() {
        let quota = Quota::new(100_000, Gauge::noop());
        let mut reservation = quota.reservation_for(quota_holder_of(1));
        let mut part = 0;
        for (amount, reserved) in
            [(5000, 5000), (5000 - SURPLUS_MAX, 5000), (3000, 3000), (3001, 3001), (0, 0)]
        {
            assert!(reservation.try_resize_part(&mut part, amount));
            assert_eq!((part, lock(&quota.usage).total_used), (reserved, reserved));
        }
    }

    #[test]
    fn only_a_holders_first_reservation_may_exceed_the_free_remainder() {
        let quota = Quota::new(100, Gauge::noop());
        let mut first = quota.reservation_for(quota_holder_of(1));
        assert!(first.try_grow(20) && first.try_grow(30), "fifty are left");
        assert!(!first.try_grow(1));
        let mut second = quota.reservation_for(quota_holder_of(2));
        assert!(!second.try_grow(51), "there is no more than there is");
        assert!(second.try_grow(50), "who holds nothing gets what is there");
        assert!(!quota.reservation_for(quota_holder_of(3)).try_grow(1));
        drop(second);
        assert!(!first.try_grow(26), "that would leave twenty-four");
    }

    #[test]
    fn quota_holder_is_an_ipv6_network_or_an_ipv4_address() {
        let from = |address: &str| super::quota_holder_of(Caller::Client, address.parse().unwrap());
        assert_eq!(from("2001:db8::1"), from("2001:db8::2:3"));
        assert_ne!(from("2001:db8:0:1::1"), from("2001:db8:0:2::1"));
        assert_eq!(from("::ffff:10.0.0.1"), from("10.0.0.1"));
        assert_ne!(from("::ffff:10.0.0.1"), from("::ffff:10.0.0.2"));
    }

    /// Polls once; returns whether the future is ready.
    async fn is_done(future: &mut (impl Future<Output = ()> + Unpin)) -> bool {
        tokio::select! {
            biased;
            () = future => true,
            () = core::future::ready(()) => false,
        }
    }

    #[tokio::test]
    async fn a_release_wakes_only_waiters_whose_request_fits() {
        let quota = Quota::new(10, Gauge::noop());
        let mut held = quota.reservation_for(quota_holder_of(1));
        assert!(held.try_grow(5));
        let mut much = quota.reservation_for(quota_holder_of(1));
        let mut little = quota.reservation_for(quota_holder_of(1));
        let mut waits_for_much = Box::pin(much.grow_to(5));
        let mut waits_for_little = Box::pin(little.grow_to(2));
        assert!(!is_done(&mut waits_for_much).await && !is_done(&mut waits_for_little).await);
        drop(held.split(2));
        assert!(!is_done(&mut waits_for_much).await, "three are held, and five do not fit beside them");
        assert!(is_done(&mut waits_for_little).await);
        assert_eq!(lock(&quota.usage).total_used, 5);
        drop(held);
        assert!(!is_done(&mut waits_for_much).await);
        drop(waits_for_little);
        drop(little);
        assert!(is_done(&mut waits_for_much).await);
        assert_eq!(lock(&quota.usage).total_used, 5);
        assert!(lock(&quota.usage).waiters.is_empty());
    }

    #[tokio::test]
    async fn a_cancelled_wait_reserves_nothing() {
        let quota = Quota::new(10, Gauge::noop());
        let mut held = quota.reservation_for(quota_holder_of(1));
        assert!(held.try_grow(5));
        let mut first = quota.reservation_for(quota_holder_of(1));
        let mut waits = Box::pin(first.grow_to(2));
        assert!(!is_done(&mut waits).await);
        drop(waits);
        assert_eq!(lock(&quota.usage).waiters.len(), 0);
        let mut waits = Box::pin(first.grow_to(2));
        assert!(!is_done(&mut waits).await);
        drop(held);
        assert_eq!(lock(&quota.usage).total_used, 2, "it is given before it is noticed");
        drop(waits);
        assert_eq!(lock(&quota.usage).total_used, 0, "and given back when the waiter is gone");
        assert_eq!(first.amount, 0);
    }
}
