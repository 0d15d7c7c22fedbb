//! Counts the connections of clients against their limit.
//!
//! After a certificate renewal, a client [opens a new connection](crate::quic::connection::rotation) from the same socket
//! while the old one drains. That must work at the limit, too. So a remote address that has a connection may have one
//! *extra* connection, which counts against no limit.

use core::net::SocketAddr;
use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use crate::base::primitives::lock;
use crate::base::sorted_map::SortedMap;
use crate::quic::connection::quota::{Quota, QuotaHolder, Reservation};

/// Hands out one [`ConnectionPermit`] for each client connection.
pub(super) struct ConnectionLimiter {
    /// Each connection reserves one unit, unless it is an extra one.
    quota: Arc<Quota>,
    state: Mutex<LimiterState>,
}

#[derive(Default)]
struct LimiterState {
    by_remote_address: SortedMap<SocketAddr, AddressConnections>,
    /// Number of addresses that have an extra connection.
    extra_connection_count: usize,
}

/// The connections from one remote address.
#[derive(Default)]
struct AddressConnections {
    /// One for each connection that counts against the limit, oldest first. Never empty while this is in the map.
    reservations: VecDeque<Reservation>,
    has_extra: bool,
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

    /// Counts a new connection of a client. Returns `None` if it fits neither within the limit nor as an extra one.
    pub(super) fn try_acquire(
        &self,
        holder: QuotaHolder,
        remote_address: SocketAddr,
    ) -> Option<ConnectionPermit<'_>> {
        let mut state = lock(&self.state);
        let mut reservation = self.quota.reservation_for(holder);
        if reservation.try_grow(1) {
            state.by_remote_address.entry(remote_address).or_default().reservations.push_back(reservation);
        } else {
            // Only an address that already has a connection may have an extra one.
            let connections = state.by_remote_address.get_mut(&remote_address)?;
            if connections.has_extra {
                return None;
            }
            connections.has_extra = true;
            state.extra_connection_count += 1;
        }
        Some(ConnectionPermit { limiter: self, remote_address })
    }

    /// Returns the number of extra connections. The server leaves them out of its total, so that they displace no node or
    /// operator.
    pub(super) fn extra_connection_count(&self) -> usize {
        lock(&self.state).extra_connection_count
    }
}

impl Drop for ConnectionPermit<'_> {
    fn drop(&mut self) {
        let LimiterState { by_remote_address, extra_connection_count } = &mut *lock(&self.limiter.state);
        let Some(connections) = by_remote_address.get_mut(&self.remote_address) else { return };
        if connections.has_extra {
            // Whichever connection has ended, the remaining ones keep the reservations.
            connections.has_extra = false;
            *extra_connection_count -= 1;
        } else {
            connections.reservations.pop_front();
        }
        if connections.reservations.is_empty() {
            by_remote_address.remove(&self.remote_address);
        }
    }
}
