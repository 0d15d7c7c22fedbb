//! Counts the connections of clients against their limit.
//!
//! After a renewal, a client [opens its next connection](crate::quic::connection::rotation) while the old one drains. That must
//! work at the limit, too. So a socket that has a connection may have one more, which counts against no limit.

use core::net::SocketAddr;
use std::sync::{Arc, Mutex};

use crate::base::primitives::lock;
use crate::base::sorted_map::SortedMap;
use crate::quic::connection::quota::{Quota, QuotaKey, Reservation};

pub(super) struct Seats {
    quota: Arc<Quota>,
    taken: Mutex<Taken>,
}

#[derive(Default)]
struct Taken {
    /// One reservation for each connection of a socket. Only the last one can be missing.
    by_socket: SortedMap<SocketAddr, Vec<Option<Reservation>>>,
    /// Number of missing reservations.
    uncounted: usize,
}

/// Counts one connection until it is dropped.
pub(super) struct Seat<'a> {
    seats: &'a Seats,
    socket: SocketAddr,
}

impl Seats {
    pub(super) fn new(limit: usize) -> Seats {
        Seats {
            quota: Quota::new(limit, metrics::gauge!("rivven_client_connections")),
            taken: Mutex::default(),
        }
    }

    pub(super) fn take(&self, holder: QuotaKey, socket: SocketAddr) -> Option<Seat<'_>> {
        let mut taken = lock(&self.taken);
        let mut reservation = self.quota.reservation_for(holder);
        if reservation.try_grow(1) {
            taken.by_socket.entry(socket).or_default().insert(0, Some(reservation));
        } else {
            let own = taken.by_socket.get_mut(&socket)?;
            let are_all_counted = own.last().is_some_and(Option::is_some);
            if !are_all_counted {
                return None;
            }
            own.push(None);
            taken.uncounted += 1;
        }
        Some(Seat { seats: self, socket })
    }

    /// Returns the number of connections beyond the limit, which must not displace those of nodes and operators.
    pub(super) fn uncounted(&self) -> usize {
        lock(&self.taken).uncounted
    }
}

impl Drop for Seat<'_> {
    fn drop(&mut self) {
        let Taken { by_socket, uncounted } = &mut *lock(&self.seats.taken);
        let Some(own) = by_socket.get_mut(&self.socket) else { return };
        if let Some(reservation) = own.pop()
            && reservation.is_none()
        {
            *uncounted -= 1;
        }
        if own.is_empty() {
            by_socket.remove(&self.socket);
        }
    }
}
