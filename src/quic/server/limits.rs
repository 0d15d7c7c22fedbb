//! Limits on the connections and requests that a node serves.

use core::time::Duration;

use tokio::sync::Semaphore;

/// Limits on the connections that a node accepts, and on the requests in progress on them.
///
/// A peer that exceeds a limit is rejected or has to wait. Client connections, requests and memory are shared fairly.
/// The callers with the same role and IP address (or IPv6 /64 network) count as one group, and a group may hold no more of
/// a resource than remains free. So the clients on one host get at most half, unless a single request needs more.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct ConnectionLimits {
    /// The maximum number of connections, at least 1. Further connections are rejected. Defaults to 1,024.
    pub connections_max: usize,
    /// The maximum number of client connections, at least 1. Defaults to 768.
    ///
    /// The remaining connections are reserved for nodes, operators and handshakes.
    pub client_connections_max: usize,
    /// The maximum number of concurrent handshakes, at least 1. Further peers wait. Defaults to 64.
    ///
    /// Above half of this number, a new peer must first validate its address (RFC 9000 §8.1.2), which costs a round
    /// trip.
    pub handshakes_max: usize,
    /// The maximum number of requests in progress per stream, at least 1. Defaults to 1,024.
    ///
    /// At the limit, the node stops reading from the stream, which applies backpressure.
    pub requests_per_stream_max: usize,
    /// The maximum number of requests in progress, at least 1. Further requests are rejected as busy. Defaults to
    /// 8,192. The requests of consumers have a separate quota of the same size.
    ///
    /// One host can have half of this number in progress. The node's [`Limits`](crate::node::Limits) should allow at least
    /// that many pending requests, or that host can starve all others.
    pub requests_max: usize,
    /// The maximum memory for all requests and responses in progress, in bytes. Defaults to 256 MiB.
    ///
    /// It must be at least 33 MiB, which fits two responses of the maximum size. At the limit, a large request waits,
    /// and a small one is rejected as busy. A response that does not fit is dropped: the client gets `Busy` for a read,
    /// and `Unknown` for a write.
    ///
    /// QUIC's flow control windows come on top: each connection may have 1 MiB in flight in each direction. Producers and
    /// consumers with a long round-trip time get wider windows, and share another quarter of this limit for that.
    pub callers_bytes_max: usize,
    /// The time that a peer has to send each 64 KiB of a frame, or to read each 64 KiB of a response. Defaults to 30 s.
    ///
    /// When it expires, the node closes the connection.
    pub frame_timeout: Duration,
}

impl ConnectionLimits {
    /// Raises each count to at least 1, since no client could connect otherwise, and caps the counts that size a semaphore.
    pub(in crate::quic) fn clamped(self) -> ConnectionLimits {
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
    fn zero_and_maximum_limits_are_clamped_to_usable_values() {
        for count in [0, usize::MAX] {
            let connections_max = count;
            let client_connections_max = count;
            let handshakes_max = count;
            let requests_per_stream_max = count;
            let requests_max = count;
            let limits = ConnectionLimits {
                connections_max,
                client_connections_max,
                handshakes_max,
                requests_per_stream_max,
                requests_max,
                ..ConnectionLimits::default()
            };
            let limits = limits.clamped();
            for permits in [limits.handshakes_max, limits.requests_per_stream_max] {
                assert!(Semaphore::new(permits).try_acquire().is_ok());
            }
            assert!(limits.connections_max.min(limits.client_connections_max).min(limits.requests_max) > 0);
        }
    }
}
