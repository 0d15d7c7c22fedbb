//! Widens the flow control windows of a producer or consumer with a long round-trip time.
//!
//! A window of 1 MiB carries only 40 Mbit/s over a round trip of 200 ms. Wider windows hold more memory, so they come from a
//! quota, and a client keeps its share until its connection ends.

use std::sync::{Arc, Mutex};

use quinn::{Connection, VarInt};

use crate::base::primitives::{lock, saturating_u32, to_usize};
use crate::quic::connection::endpoint::{CLIENT_WINDOW_BYTES, STREAM_WINDOW_BYTES};
use crate::quic::connection::quota::Reservation;

/// The quota for widening windows is `ConnectionLimits::callers_bytes_max` divided by this.
pub(super) const WINDOW_QUOTA_DIVISOR: usize = 4;
/// The bandwidth that a window is sized for, which is enough for a link of 300 Mbit/s.
const TARGET_BYTES_PER_MILLISECOND: u128 = 40_000;

/// The send window and the receive window of one client connection, which always have the same size.
#[derive(Clone)]
pub(super) struct ConnectionWindows {
    connection: Connection,
    state: Arc<Mutex<WindowState>>,
}

struct WindowState {
    /// Current size of each of the two windows.
    window_bytes: u32,
    /// This connection's share of the quota: the bytes by which `window_bytes` exceeds [`CLIENT_WINDOW_BYTES`].
    reservation: Reservation,
}

impl ConnectionWindows {
    pub(super) fn new(connection: Connection, reservation: Reservation) -> ConnectionWindows {
        ConnectionWindows {
            connection,
            state: Arc::new(Mutex::new(WindowState { window_bytes: CLIENT_WINDOW_BYTES, reservation })),
        }
    }

    /// Widens the windows to the bandwidth-delay product if they are smaller, and if the quota has room.
    pub(super) fn widen_if_needed(&self) {
        let bandwidth_delay_bytes =
            saturating_u32(self.connection.rtt().as_millis() * TARGET_BYTES_PER_MILLISECOND);
        // A stream cannot have more than its own window in flight.
        let target_bytes = bandwidth_delay_bytes.min(STREAM_WINDOW_BYTES);
        let WindowState { window_bytes, reservation } = &mut *lock(&self.state);
        if target_bytes <= *window_bytes {
            return;
        }
        if reservation.try_grow(to_usize(target_bytes - *window_bytes)) {
            *window_bytes = target_bytes;
            self.connection.set_send_window(target_bytes.into());
            self.connection.set_receive_window(VarInt::from_u32(target_bytes));
        }
    }
}
