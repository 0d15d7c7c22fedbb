//! Counts the connections of clients against their limit.
//!
//! After a renewal, a client [opens its next connection](crate::quic::connection::rotation) while the old one drains. That must
//! work at the limit, too. So a socket that has a connection may have one more, which counts against no limit.

use core::net::SocketAddr;
use std::sync::{Arc, Mutex};

use crate::base::primitives::lock;
use crate::base::sorted_map::SortedMap;
use crate::quic::connection::quota::{Quota, QuotaHolder, Reservation};

pub(super) struct ConnectionLimiter {
    quota: Arc<Quota>,
    state: Mutex<LimiterState>,
}

#[derive(Default)]
struct LimiterState {
    /// One entry for each connection of a socket. The last one is `None` if the socket has a connection beyond the limit.
    by_remote_address: SortedMap<SocketAddr, Vec<Option<Reservation>>>,
    /// Number of connections beyond the limit, which have no reservation.
    extra_connection_count: usize,
}

/// Counts one connection until it is dropped.
pub(super) struct ConnectionPermit<'a> {
    limiter: &'a ConnectionLimiter,
    remote_address: SocketAddr,
}

impl ConnectionLimiter {
    pub(super) fn new(connections_max: usize) -> ConnectionLimiter {
        ConnectionLimiter {
            quota: Quota::new(connections_max, metrics::gauge!("rivven_client_connections")),
            state: Mutex::default(),
        }
    }

    /// Counts a new connection of a client. Returns `None` if the limit is reached and the socket may have no extra one.
    pub(super) fn try_acquire(
        &self,
        holder: QuotaHolder,
        remote_address: SocketAddr,
    ) -> Option<ConnectionPermit<'_>> {
        let mut state = lock(&self.state);
        let mut reservation = self.quota.reservation_for(holder);
        if reservation.try_grow(1) {
            state.by_remote_address.entry(remote_address).or_default().insert(0, Some(reservation));
        } else {
            let reservations = state.by_remote_address.get_mut(&remote_address)?;
            let are_all_counted = reservations.last().is_some_and(Option::is_some);
            if !are_all_counted {
                return None;
            }
            reservations.push(None);
            state.extra_connection_count += 1;
        }
        Some(ConnectionPermit { limiter: self, remote_address })
    }

    /// Returns the number of connections beyond the limit, which must not displace those of nodes and operators.
    pub(super) fn extra_connection_count(&self) -> usize {
        lock(&self.state).extra_connection_count
    }
}

impl Drop for ConnectionPermit<'_> {
    fn drop(&mut self) {
        let LimiterState { by_remote_address, extra_connection_count } = &mut *lock(&self.limiter.state);
        let Some(reservations) = by_remote_address.get_mut(&self.remote_address) else { return };
        // The connection that remains of a renewal inherits the reservation.
        let had_uncounted = reservations.last().is_some_and(Option::is_none);
        reservations.pop();
        if had_uncounted {
            *extra_connection_count -= 1;
        }
        if reservations.is_empty() {
            by_remote_address.remove(&self.remote_address);
        }
    }
}
