//! The timeouts of an endpoint's connections. Those of a node grow with its election timeout.
//!
//! QUIC uses the shorter of the two ends' idle timeouts. So a link, which is a connection between two nodes, has the shorter
//! timeout of these nodes. A client always keeps the default idle timeout: it fails over only when its connection ends, so it
//! has to notice a crash early, whatever the node's election timeout is.

use core::time::Duration;

/// Default time limit for connecting, after the name was resolved.
///
/// A dial with a longer limit starts new attempts at this interval. QUIC doubles its retransmission delay, so the earlier
/// attempts would be slow to find a node that has restarted.
pub(in crate::quic) const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Default idle time after which a connection is considered lost.
pub(in crate::quic) const IDLE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between keep-alive packets on an idle connection.
pub(super) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(500);
/// Election timeout above which a node's timeouts begin to grow. Up to it, they equal [`Timeouts::DEFAULT`].
const SCALING_ELECTION_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// Election timeout above which a node's timeouts grow no further.
const SCALING_ELECTION_TIMEOUT_MAX: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::quic) struct Timeouts {
    /// Maximum duration of a dial, which takes two round trips.
    pub(in crate::quic) handshake: Duration,
    /// QUIC's idle timeout. It also ends a dial that gets no answer at all.
    pub(in crate::quic) idle: Duration,
    /// Time without an ACK or PING frame from the peer after which a link reconnects.
    pub(in crate::quic) silence: Duration,
}

impl Timeouts {
    pub(in crate::quic) const DEFAULT: Timeouts = Timeouts {
        handshake: DIAL_TIMEOUT,
        idle: IDLE_TIMEOUT,
        silence: KEEP_ALIVE_INTERVAL.saturating_mul(3),
    };

    /// Returns the timeouts of a node. `election_timeout` is the upper end of its range of randomized election timeouts.
    pub(in crate::quic) fn for_node(election_timeout: Duration) -> Timeouts {
        let election_timeout =
            election_timeout.clamp(SCALING_ELECTION_TIMEOUT_MIN, SCALING_ELECTION_TIMEOUT_MAX);
        Timeouts {
            handshake: election_timeout * 2,
            idle: election_timeout * 2,
            silence: election_timeout * 3 / 2,
        }
    }

    /// Returns the timeouts of a client. Its dial may take as long as a request, within the range that applies to nodes.
    pub(in crate::quic) fn for_client(request_timeout: Duration) -> Timeouts {
        let handshake_max = Timeouts::for_node(SCALING_ELECTION_TIMEOUT_MAX).handshake;
        let handshake = request_timeout.clamp(DIAL_TIMEOUT, handshake_max);
        Timeouts { handshake, ..Timeouts::DEFAULT }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::Timing;

    #[test]
    fn only_a_longer_election_timeout_changes_the_timeouts() {
        let default = Timing::default().election_timeout.end;
        assert_eq!([default / 10, default].map(Timeouts::for_node), [Timeouts::DEFAULT; 2]);
        assert_eq!(Timeouts::for_node(default * 4).silence, Timeouts::DEFAULT.silence * 4);
    }
}
