//! Parameters of the members and of the network.

use core::time::Duration;

use rivven_cluster::id::PeerName;
use rivven_cluster::swim::{Caution, Timing};

/// Parameters of the members and of the network.
#[derive(Clone, Debug)]
pub struct Setting {
    /// Number of members at the start.
    pub members: usize,
    /// Seed of all randomness.
    pub seed: u64,
    /// Timeouts and intervals of the members.
    pub timing: Timing,
    /// Safeguards of the members.
    pub caution: Caution,
    /// Range of the latency of a datagram: its minimum, and its exclusive upper bound.
    pub latency: (Duration, Duration),
    /// Datagrams per million that are lost.
    pub loss_ppm: u64,
    /// Whether all members know each other from the start, instead of only the first three as seeds.
    pub is_warm: bool,
    /// Seeds of all members. If there are none, the addresses of the first three members are used.
    pub seeds: Vec<PeerName>,
    /// Number of failure domains. Members are assigned to them in turn.
    pub zones: usize,
    /// Maximum size of a datagram in bytes. Longer ones are lost on every path, as behind a tunnel with a smaller
    /// MTU.
    pub datagram_bytes_max: usize,
}

impl Setting {
    /// Returns members that know each other, on a network without loss.
    #[must_use]
    pub fn new(members: usize, seed: u64) -> Setting {
        Setting {
            members,
            seed,
            timing: Timing::LAN,
            caution: Caution::ALL,
            latency: (Duration::from_micros(200), Duration::from_millis(2)),
            loss_ppm: 0,
            is_warm: true,
            seeds: Vec::new(),
            zones: 1,
            datagram_bytes_max: usize::MAX,
        }
    }
}
