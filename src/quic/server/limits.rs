//! Limits on the connections and requests that a node serves.

use core::time::Duration;

use tokio::sync::Semaphore;

/// Limits on the connections that a node accepts, and on the requests in progress on them.
///
/// A peer that exceeds a limit is rejected or has to wait. Client connections, requests and memory are shared fairly:
/// the callers with one role and one IP address (or IPv6 /64 network) can take no more than they leave free. The
/// clients on one host therefore get at most half, unless one request alone needs more.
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
    /// 8,192. The requests of consumers are counted separately, against the same number.
    ///
    /// The node's [`Limits`](crate::node::Limits) should have room for half of this number. Otherwise one host can
    /// starve all others.
    pub requests_max: usize,
    /// The maximum memory for all requests and responses in progress, in bytes. Defaults to 256 MiB.
    ///
    /// It must be at least 33 MiB, which fits two responses of the maximum size. At the limit, a large request waits,
    /// and a small one is rejected as busy. A response that does not fit is dropped: the client gets `Busy` for a read,
    /// and `Unknown` for a write. In addition, each connection may have 1 MiB in flight in each direction, and distant
    /// clients that move records share another quarter of this limit.
    pub callers_bytes_max: usize,
    /// The timeout for receiving each 64 KiB of a frame, and for a caller to read each 64 KiB of a response. Defaults to 30 s.
    ///
    /// When it expires, the node closes the connection.
    pub frame_timeout: Duration,
}

impl ConnectionLimits {
    /// Returns the limits with each 0 replaced by 1, since no client could connect otherwise, and with values that
    /// tokio accepts.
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
