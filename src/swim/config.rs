//! Configuration of a member: identity, timeouts and safeguards against false positives.

use core::net::SocketAddr;
use core::ops::RangeInclusive;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::logarithm::{self, FIXED_POINT_ONE};
use super::member::NO_ZONE;
use super::message::METADATA_MAX;
use crate::base::id::{ClusterName, NodeId, PeerName};
use crate::base::primitives::{saturating_u32, saturating_u64, to_u64, to_usize};

/// Valid values of [`Config::datagram_max`].
const DATAGRAM_BYTES_RANGE: RangeInclusive<usize> = 512..=65_000;

/// Default of [`Config::datagram_max`].
const DEFAULT_DATAGRAM_BYTES_MAX: usize = 1160;

/// Minimum protocol period.
const PERIOD_MIN: Duration = Duration::from_millis(10);
/// Upper limit for each count and factor in [`Timing`].
const COUNT_MAX: u32 = 64;

/// Maximum number of times that an update is sent.
const TRANSMISSIONS_MAX: u32 = 60;

/// Maximum number of confirmations that can shorten a suspicion.
pub(super) const CONFIRMATIONS_MAX: usize = 4;

/// Largest cluster in which [`Timing::sync_interval`] applies unscaled.
const UNSCALED_SYNC_MEMBERS_MAX: usize = 32;

/// Configuration of a SWIM member.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Config {
    /// ID of the member. It must match the ID in its certificate.
    pub id: NodeId,
    /// Name of the cluster. Datagrams of other clusters are dropped.
    pub cluster: ClusterName,
    /// Address that this member advertises to the others.
    pub address: SocketAddr,
    /// Boot number, which must differ on every start. It distinguishes two processes with the same ID.
    pub boot: u32,
    /// Failure domain of the member, or 0 if the cluster has no failure domains.
    pub zone: u16,
    /// Application metadata to publish, at most 64 KiB. The other members are notified when it changes.
    pub metadata: Vec<u8>,
    /// Seeds to join through. Unlike dead members, seeds never expire: the member keeps contacting a seed for as long as it
    /// knows no live member at the seed's address.
    pub seeds: Vec<PeerName>,
    /// Timeouts, intervals and gossip parameters.
    pub timing: Timing,
    /// Safeguards against declaring healthy members dead.
    pub caution: Caution,
    /// Policy for a second process with the same ID.
    pub id_conflict: IdConflictPolicy,
    /// Maximum datagram size in bytes, from 512 to 65,000. Keep it within the path MTU, or datagrams will be lost.
    pub datagram_max: usize,
    /// Maximum number of members in the table, including dead ones. When the table is full, new members are
    /// ignored.
    pub members_max: usize,
}

impl Config {
    /// Creates a configuration with [`Timing::LAN`], all safeguards enabled, no failure domain, and no seeds.
    #[must_use]
    pub fn new(id: NodeId, cluster: ClusterName, address: SocketAddr, boot: u32) -> Config {
        Config {
            id,
            cluster,
            address,
            boot,
            zone: NO_ZONE,
            metadata: Vec::new(),
            seeds: Vec::new(),
            timing: Timing::LAN,
            caution: Caution::ALL,
            id_conflict: IdConflictPolicy::KeepNewest,
            datagram_max: DEFAULT_DATAGRAM_BYTES_MAX,
            members_max: 1_000_000,
        }
    }

    /// Validates the configuration.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] for the first invalid value.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.timing.validate()?;
        if self.metadata.len() > METADATA_MAX {
            return Err(ConfigError::Metadata(self.metadata.len()));
        }
        if !DATAGRAM_BYTES_RANGE.contains(&self.datagram_max) {
            return Err(ConfigError::Datagram(self.datagram_max));
        }
        Ok(())
    }
}

/// Error for an invalid SWIM configuration.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The probe timeout is not shorter than the period. Increase the period or decrease the timeout: an ack
    /// must be able to arrive within the period.
    #[error("the probe timeout is {timeout:?}; it must be shorter than the protocol period of {period:?}")]
    ProbeTimeout {
        /// Configured probe timeout.
        timeout: Duration,
        /// Configured protocol period.
        period: Duration,
    },
    /// The named duration is zero, which would cause a busy loop.
    #[error("{0} is zero; it must be longer")]
    Zero(&'static str),
    /// The protocol period is shorter than 10 ms, which is below the precision of operating system schedulers.
    #[error("the protocol period is {0:?}; choose at least {PERIOD_MIN:?}")]
    TooShort(Duration),
    /// A count or factor is greater than 64.
    #[error("{name} is {count}; choose at most {COUNT_MAX}")]
    TooMany {
        /// Name of the field.
        name: &'static str,
        /// Configured value.
        count: u32,
    },
    /// The metadata is larger than [`METADATA_MAX`].
    #[error("the metadata has {0} bytes; at most {METADATA_MAX} are allowed")]
    Metadata(usize),
    /// The maximum datagram size is outside the range of 512 to 65,000 bytes.
    #[error("the maximum datagram size is {0} bytes; choose 512 to 65000")]
    Datagram(usize),
}

/// Timeouts, intervals and gossip parameters of a member.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Timing {
    /// Protocol period: each member probes one other member per period (SWIM §3: T).
    pub period: Duration,
    /// Time to wait for a direct ack before probing indirectly. It must be shorter than the period.
    pub probe_timeout: Duration,
    /// Number of members that are asked to probe the target indirectly (SWIM §3.1: k).
    pub helpers: usize,
    /// α: the minimum suspicion timeout is α · max(1, log10 n) periods in a cluster of n members (Lifeguard §4).
    pub suspicion_alpha: u32,
    /// β: the maximum suspicion timeout is β times the minimum.
    pub suspicion_beta: u32,
    /// Fixed minimum suspicion timeout. If set, it overrides the value computed from α.
    pub suspicion_min: Option<Duration>,
    /// λ: each update is sent λ · ceil(log10(n + 1)) times, but at least once and at most 60 times (SWIM §4.1).
    pub retransmit: u32,
    /// Interval at which queued updates are sent in dedicated gossip datagrams, in addition to the probes.
    pub gossip_interval: Duration,
    /// Number of members that receive updates per gossip interval.
    pub gossip_fanout: usize,
    /// How long a dead member still receives gossip, in case it is in fact alive.
    pub recently_dead: Duration,
    /// Interval between anti-entropy rounds, which compare the membership table with that of another member.
    ///
    /// A round takes place only if recent datagrams carried a different membership hash. The effective interval grows
    /// with the size of the cluster.
    pub sync_interval: Duration,
    /// Interval between attempts to reach a dead member or a lost seed, which heal a network partition.
    pub heal_interval: Duration,
    /// How long dead members stay in the table.
    pub retention: Duration,
}

impl Timing {
    /// Timing for members in one data center.
    pub const LAN: Timing = Timing {
        period: Duration::from_secs(1),
        probe_timeout: Duration::from_millis(500),
        helpers: 3,
        suspicion_alpha: 4,
        suspicion_beta: 6,
        suspicion_min: None,
        retransmit: 4,
        gossip_interval: Duration::from_millis(200),
        gossip_fanout: 3,
        recently_dead: Duration::from_secs(30),
        sync_interval: Duration::from_secs(30),
        heal_interval: Duration::from_secs(5),
        retention: Duration::from_secs(24 * 60 * 60),
    };

    /// Timing for members in different data centers.
    pub const WAN: Timing = Timing {
        period: Duration::from_secs(5),
        probe_timeout: Duration::from_secs(3),
        suspicion_alpha: 6,
        gossip_interval: Duration::from_millis(500),
        gossip_fanout: 4,
        recently_dead: Duration::from_secs(60),
        sync_interval: Duration::from_secs(60),
        ..Timing::LAN
    };

    /// Timing for members on one host.
    pub const LOCAL: Timing = Timing {
        probe_timeout: Duration::from_millis(200),
        suspicion_alpha: 3,
        retransmit: 2,
        gossip_interval: Duration::from_millis(100),
        recently_dead: Duration::from_secs(15),
        sync_interval: Duration::from_secs(15),
        ..Timing::LAN
    };

    /// Validates the timing.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] for the first invalid value.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let durations = [
            ("the protocol period", self.period),
            ("the probe timeout", self.probe_timeout),
            ("the gossip interval", self.gossip_interval),
            ("the sync interval", self.sync_interval),
            ("the heal interval", self.heal_interval),
        ];
        if let Some((name, _)) = durations.into_iter().find(|(_, duration)| duration.is_zero()) {
            return Err(ConfigError::Zero(name));
        }
        if self.period < PERIOD_MIN {
            return Err(ConfigError::TooShort(self.period));
        }
        let counts = [
            ("suspicion_alpha", self.suspicion_alpha),
            ("suspicion_beta", self.suspicion_beta),
            ("retransmit", self.retransmit),
            ("helpers", saturating_u32(self.helpers)),
            ("gossip_fanout", saturating_u32(self.gossip_fanout)),
        ];
        if let Some((name, count)) = counts.into_iter().find(|(_, count)| *count > COUNT_MAX) {
            return Err(ConfigError::TooMany { name, count });
        }
        if self.probe_timeout >= self.period {
            return Err(ConfigError::ProbeTimeout { timeout: self.probe_timeout, period: self.period });
        }
        Ok(())
    }

    /// Returns the shortest suspicion timeout in a cluster of `member_count` members.
    pub(super) fn min_suspicion_timeout(&self, member_count: usize) -> Duration {
        self.suspicion_min.unwrap_or_else(|| {
            // α · max(1, log10 n), in fixed point.
            let size_factor = logarithm::log10(to_u64(member_count)).max(FIXED_POINT_ONE);
            let fixed_point_factor = u64::from(self.suspicion_alpha) * size_factor;
            scale_duration(self.period, fixed_point_factor)
        })
    }

    /// Returns the longest suspicion timeout in a cluster of `member_count` members. It applies until another member
    /// confirms the suspicion.
    pub(super) fn max_suspicion_timeout(&self, member_count: usize) -> Duration {
        // A β of 0 counts as 1, so that the longest timeout is never below the shortest.
        self.min_suspicion_timeout(member_count).saturating_mul(self.suspicion_beta.max(1))
    }

    /// Returns the number of independent confirmations that reduce a suspicion to the shortest timeout.
    ///
    /// Returns 0, so that the shortest timeout applies at once, if the cluster has too few members to provide them.
    pub(super) fn required_confirmations(&self, member_count: usize) -> usize {
        // As in HashiCorp's memberlist, the number is α - 2.
        let confirmations_wanted = to_usize(self.suspicion_alpha.saturating_sub(2)).min(CONFIRMATIONS_MAX);
        // Neither this member nor the suspect can confirm.
        let confirmer_count = member_count.saturating_sub(2);
        if confirmer_count < confirmations_wanted { 0 } else { confirmations_wanted }
    }

    /// Returns how many times an update is sent in a cluster of `member_count` members.
    pub(super) fn transmissions_max(&self, member_count: usize) -> u8 {
        // λ · ceil(log10(n + 1)). The second factor is the number of decimal digits of n.
        let transmissions = self.retransmit.saturating_mul(logarithm::decimal_digits(to_u64(member_count)));
        u8::try_from(transmissions.clamp(1, TRANSMISSIONS_MAX)).expect("it is at most 60")
    }

    /// Returns the interval between anti-entropy rounds in a cluster of `member_count` members.
    ///
    /// It grows by one `sync_interval` each time that the cluster doubles beyond [`UNSCALED_SYNC_MEMBERS_MAX`].
    pub(super) fn scaled_sync_interval(&self, member_count: usize) -> Duration {
        let size_ratio = member_count.div_ceil(UNSCALED_SYNC_MEMBERS_MAX);
        // ceil(log2(size_ratio))
        let doublings = size_ratio.next_power_of_two().ilog2();
        self.sync_interval.saturating_mul(1 + doublings)
    }
}

/// Safeguards against false positives, in which a healthy member is declared dead.
///
/// Keep all of them enabled in production. They can be disabled individually to measure their effects.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Caution {
    /// Local health awareness: probe less often when this member's health score is poor (Lifeguard §4.1), and ping all
    /// members to find out whether a mass failure is the cause.
    pub awareness: bool,
    /// Begin with a long suspicion timeout, and shorten it with each confirmation (Lifeguard §4.2).
    pub confirmation: bool,
    /// Buddy system: include a suspicion in every datagram to the suspect itself (Lifeguard §4.3).
    pub buddy: bool,
    /// After a pause of this process, discard the probe in progress and extend all suspicions.
    pub stall: bool,
    /// During an indirect probe, also ping the target over a reliable stream, in case only datagrams are lost.
    pub stream_ping: bool,
    /// Give a member the chance to refute a report of its death before the report is accepted. This also enables grace periods,
    /// and the final notice to a suspect shortly before its timeout.
    pub doubt: bool,
}

impl Caution {
    /// Turns all safeguards on.
    pub const ALL: Caution = Caution {
        awareness: true,
        confirmation: true,
        buddy: true,
        stall: true,
        stream_ping: true,
        doubt: true,
    };
    /// Turns all safeguards off: SWIM with suspicion, as in its paper.
    pub const NONE: Caution = Caution {
        awareness: false,
        confirmation: false,
        buddy: false,
        stall: false,
        stream_ping: false,
        doubt: false,
    };
}

/// Policy that resolves a conflict between two processes with the same ID.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum IdConflictPolicy {
    /// Keep the process that started later. The other one is fenced: it stops gossiping.
    KeepNewest,
    /// Keep the process that started earlier. The other one is fenced: it stops gossiping.
    KeepOldest,
    /// Only report [`Event::IdConflict`](super::Event::IdConflict). Both processes continue, and keep overriding each
    /// other's records until the application stops one of them.
    Report,
}

/// Multiplies `duration` by a fixed-point factor.
pub(super) fn scale_duration(duration: Duration, fixed_point_factor: u64) -> Duration {
    let nanos = u128::from(saturating_u64(duration.as_nanos()));
    Duration::from_nanos(saturating_u64(nanos * u128::from(fixed_point_factor) / u128::from(FIXED_POINT_ONE)))
}

#[cfg(test)]
mod tests {
    use core::assert_matches;

    use super::*;

    #[test]
    fn probe_timeout_equal_to_period_is_rejected() {
        let timing = Timing { probe_timeout: Timing::LAN.period, ..Timing::LAN };
        assert_matches!(timing.validate(), Err(ConfigError::ProbeTimeout { .. }));
        let timing = Timing { gossip_interval: Duration::ZERO, ..Timing::LAN };
        assert_eq!(timing.validate(), Err(ConfigError::Zero("the gossip interval")));
    }

    #[test]
    fn limits_grow_logarithmically_with_cluster_size() {
        let seconds = [10, 100, 1000, 10_000]
            .map(|member_count| Timing::LAN.min_suspicion_timeout(member_count).as_secs());
        assert_eq!(seconds, [4, 8, 12, 16]);
        assert_eq!(
            [9, 10, 100, 10_000].map(|member_count| Timing::LAN.transmissions_max(member_count)),
            [4, 8, 12, 20]
        );
        let syncs = [32, 33, 100, 1000, 10_000]
            .map(|member_count| Timing::LAN.scaled_sync_interval(member_count).as_secs() / 30);
        assert_eq!(syncs, [1, 2, 3, 6, 10]);
        assert_eq!(
            [3, 4, 100].map(|member_count| Timing::LAN.required_confirmations(member_count)),
            [0, 2, 2]
        );
    }
}
