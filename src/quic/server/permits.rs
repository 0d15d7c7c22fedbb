//! Counts the connections of clients against their limit.
//!
//! After a renewal, a client [opens its next connection](crate::quic::connection::rotation) while the old one drains. That must
//! work at the limit, too. So a socket that has a connection may have one more, which counts against no limit.

use core::net::SocketAddr;
use std::sync::{Arc, Mutex};

use crate::base::primitives::lock;
use crate::base::sorted_map::SortedMap;
use crate::quic::connection::quota::{Quota, QuotaHolder, Reservation};

pub(super) struct ConnectionPermits {
    quota: Arc<Quota>,
    state: Mutex<PermitState>,
}

#[derive(Default)]
struct PermitState {
    /// One entry for each connection of a socket. The last one is `None` if the socket has a connection beyond the limit.
    by_socket: SortedMap<SocketAddr, Vec<Option<Reservation>>>,
    /// Number of connections beyond the limit, which have no reservation.
    uncounted_connections: usize,
}

/// Counts one connection until it is dropped.
pub(super) struct ConnectionPermit<'a> {
    connection_permits: &'a ConnectionPermits,
    socket: SocketAddr,
}

impl ConnectionPermits {
    pub(super) fn new(limit: usize) -> ConnectionPermits {
        ConnectionPermits {
            quota: Quota::new(limit, metrics::gauge!("rivven_client_connections")),
            state: Mutex::default(),
        }
    }

    /// Counts a new connection of a client. Returns `None` if the limit is reached and the socket may have no extra one.
    pub(super) fn try_acquire(
        &self,
        holder: QuotaHolder,
        socket: SocketAddr,
    ) -> Option<ConnectionPermit<'_>> {
        let mut state = lock(&self.state);
        let mut reservation = self.quota.reservation_for(holder);
        if reservation.try_grow(1) {
            state.by_socket.entry(socket).or_default().insert(0, Some(reservation));
        } else {
            let reservations = state.by_socket.get_mut(&socket)?;
            let are_all_counted = reservations.last().is_some_and(Option::is_some);
            if !are_all_counted {
                return None;
            }
            reservations.push(None);
            state.uncounted_connections += 1;
        }
        Some(ConnectionPermit { connection_permits: self, socket })
    }

    /// Returns the number of connections beyond the limit, which must not displace those of nodes and operators.
    pub(super) fn uncounted_connections(&self) -> usize {
        lock(&self.state).uncounted_connections
    }
}

impl Drop for ConnectionPermit<'_> {
    fn drop(&mut self) {
        let PermitState { by_socket, uncounted_connections } = &mut *lock(&self.connection_permits.state);
        let Some(reservations) = by_socket.get_mut(&self.socket) else { return };
        // The connection that remains of a renewal inherits the reservation.
        let had_uncounted = reservations.last().is_some_and(Option::is_none);
        reservations.pop();
        if had_uncounted {
            *uncounted_connections -= 1;
        }
        if reservations.is_empty() {
            by_socket.remove(&self.socket);
        }
    }
}
