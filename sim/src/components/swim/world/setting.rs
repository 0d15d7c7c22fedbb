//! Parameters of the members and of the network.

use core::ops::Range;
use core::time::Duration;

use rivven_cluster::id::PeerName;
use rivven_cluster::swim::{Caution, Timing};

/// Parameters of the members and of the network.
#[derive(Clone, Debug)]
pub struct Setting {
    /// Number of members at the start.
    pub member_count: usize,
    /// Seed of all randomness.
    pub seed: u64,
    /// Timeouts and intervals of the members.
    pub timing: Timing,
    /// The safeguards against false deaths that the members use, such as those of Lifeguard.
    pub caution: Caution,
    /// Range from which the latency of each datagram is drawn.
    pub latency: Range<Duration>,
    /// Datagrams per million that are lost.
    pub loss_ppm: u64,
    /// Whether all members know each other from the start, instead of joining through the seed members.
    pub starts_converged: bool,
    /// Names of the seed members, which a member contacts to join. If it is empty, they are the first three members.
    pub seeds: Vec<PeerName>,
    /// Number of failure domains. Members are assigned to them round-robin.
    pub zone_count: usize,
    /// Maximum size of a datagram in bytes. Longer ones are lost on every path, as behind a tunnel with a smaller
    /// MTU.
    pub datagram_bytes_max: usize,
}

impl Setting {
    /// Returns the setting for members that know each other, on a network without loss or an MTU.
    #[must_use]
    pub fn new(member_count: usize, seed: u64) -> Setting {
        Setting {
            member_count,
            seed,
            timing: Timing::LAN,
            caution: Caution::ALL,
            latency: Duration::from_micros(200)..Duration::from_millis(2),
            loss_ppm: 0,
            starts_converged: true,
            seeds: Vec::new(),
            zone_count: 1,
            datagram_bytes_max: usize::MAX,
        }
    }
}
