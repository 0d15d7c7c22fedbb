//! Limits on the connections and requests that a node serves.

use core::time::Duration;

use tokio::sync::Semaphore;

/// Limits on connections, and on the requests that are in progress on them.
///
/// A peer that exceeds a limit is rejected or has to wait. Other peers are not affected.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ConnectionLimits {
    /// Maximum number of connections, at least 1. Further connections are refused.
    pub connections_max: usize,
    /// Maximum number of client connections, at least 1. The remaining ones are reserved for nodes, operators and
    /// handshakes. Clients at the same address never get more connections than they leave free: half, if there are no
    /// other clients.
    pub client_connections_max: usize,
    /// Maximum number of handshakes in progress, at least 1. Beyond it, a new peer waits. Beyond half of it, a peer first
    /// has to prove that it owns its address (RFC 9000 §8.1.2), which costs one round trip.
    pub handshakes_max: usize,
    /// Maximum number of requests in progress per stream, at least 1. Beyond it, no more requests are read.
    pub requests_per_stream_max: usize,
    /// Maximum number of requests in progress, at least 1. Beyond it, a request is rejected as busy. Callers of the
    /// same kind at the same address never have more requests than they leave free. The node's own limits should have
    /// room for half of this number; otherwise one address can keep out all others.
    pub requests_max: usize,
    /// Maximum number of bytes for all requests and answers in progress, at least 33 MiB: room for two answers of the
    /// maximum size. Callers of the same kind at the same address never get more of it than they leave free.
    ///
    /// Beyond it, a long request waits, and a short one is rejected as busy. An answer without room is dropped: the
    /// client gets `Busy` for a read, and `Unknown` for a write. In addition, each connection may have 1 MiB in
    /// flight in each direction.
    pub callers_bytes_max: usize,
    /// Maximum time from the first to the last byte of a frame, and for the caller to read an answer. After that, the
    /// connection is closed.
    pub frame_timeout: Duration,
}

impl ConnectionLimits {
    /// Returns the limits with each 0 replaced by 1, since no client could connect otherwise, and with values that
    /// tokio accepts.
    pub(in crate::quic) fn usable(self) -> ConnectionLimits {
        ConnectionLimits {
            connections_max: self.connections_max.max(1),
            client_connections_max: self.client_connections_max.max(1),
            handshakes_max: self.handshakes_max.clamp(1, Semaphore::MAX_PERMITS),
            requests_per_stream_max: self.requests_per_stream_max.clamp(1, Semaphore::MAX_PERMITS),
            requests_max: self.requests_max.max(1),
            ..self
        }
    }
}

impl Default for ConnectionLimits {
    fn default() -> ConnectionLimits {
        ConnectionLimits {
            connections_max: 1024,
            client_connections_max: 768,
            handshakes_max: 64,
            requests_per_stream_max: 1024,
            requests_max: 8192,
            callers_bytes_max: 256 * 1024 * 1024,
            frame_timeout: Duration::from_secs(30),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_of_nothing_and_of_everything_neither_panic_nor_keep_everybody_out() {
        for count in [0, usize::MAX] {
            let (connections_max, client_connections_max, handshakes_max) = (count, count, count);
            let (requests_per_stream_max, requests_max) = (count, count);
            let limits = ConnectionLimits {
                connections_max,
                client_connections_max,
                handshakes_max,
                requests_per_stream_max,
                requests_max,
                ..ConnectionLimits::default()
            };
            let limits = limits.usable();
            for permits in [limits.handshakes_max, limits.requests_per_stream_max] {
                assert!(Semaphore::new(permits).try_acquire().is_ok());
            }
            assert!(limits.connections_max.min(limits.client_connections_max).min(limits.requests_max) > 0);
        }
    }
}
