//! Widens the flow control windows of a distant client that moves records.
//!
//! A window of 1 MiB carries only 40 Mbit/s over a round trip of 200 ms. Wider windows hold more memory, so they come from a
//! quota, and a client keeps its share until its connection ends.

use std::sync::{Arc, Mutex};

use quinn::{Connection, VarInt};

use crate::base::primitives::{lock, saturating_u32, to_usize};
use crate::quic::connection::endpoint::{CLIENT_WINDOW_BYTES, STREAM_WINDOW_BYTES};
use crate::quic::connection::quota::Reservation;

/// The quota for wide windows is the memory for requests and responses divided by this.
pub(super) const WINDOW_QUOTA_DIVISOR: usize = 4;
/// Bytes of a window for each millisecond of the round trip. They fill a link of 300 Mbit/s.
const TARGET_BYTES_PER_MILLISECOND: u128 = 40_000;

/// The windows of one client connection.
#[derive(Clone)]
pub(super) struct ConnectionWindows {
    connection: Connection,
    state: Arc<Mutex<WindowState>>,
}

struct WindowState {
    /// Size in each direction.
    window_bytes: u32,
    /// Covers the bytes that exceed the default.
    reservation: Reservation,
}

impl ConnectionWindows {
    pub(super) fn new(connection: Connection, reservation: Reservation) -> ConnectionWindows {
        ConnectionWindows {
            connection,
            state: Arc::new(Mutex::new(WindowState { window_bytes: CLIENT_WINDOW_BYTES, reservation })),
        }
    }

    /// Widens the windows if the round trip needs that, and the quota has room.
    pub(super) fn widen_if_needed(&self) {
        let target_bytes = saturating_u32(self.connection.rtt().as_millis() * TARGET_BYTES_PER_MILLISECOND);
        let target_bytes = target_bytes.min(STREAM_WINDOW_BYTES);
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
