//! The configuration of a node, and its validation.

use core::net::SocketAddr;
use core::time::Duration;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::start_error::{INTERVAL_MIN, LimitError, RACK_BYTES_MAX, StartError};
use crate::base::id::{BootId, ClusterName, NodeId, PeerName};
use crate::base::primitives::to_u64;
use crate::formation::{LISTENING_TIME, NAME_CACHE_TIME};
use crate::partition::controller::{self, SettingsError};
use crate::partition::metadata::FEATURE_LEVEL;
use crate::partition::replicas;
use crate::raft::{Flow, Timing};
use crate::swim;

/// The configuration of a [`Node`](crate::node::Node).
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Config {
    /// ID of the node. It must match the ID with which the transport authenticates the node.
    pub id: NodeId,
    /// Address at which other nodes reach it.
    pub address: PeerName,
    /// Addresses of the other nodes.
    ///
    /// A node that bootstraps a cluster lists all other initial voters. A node that joins an existing cluster lists some of its members.
    pub peers: BTreeSet<PeerName>,
    /// Election timeout and heartbeat interval of Raft.
    pub timing: Timing,
    /// Limits on the node's work, memory and time.
    pub limits: Limits,
    /// Flow control for log replication, which applies while the node is the leader.
    pub flow: Flow,
    /// Whether a joining node becomes a voter as soon as it has caught up.
    ///
    /// Otherwise it is a standby: a learner that an operator can promote, and that the leader promotes when a voter
    /// has been unresponsive for [`Limits::replace_after`]. The setting applies only when the node joins. Afterward,
    /// operators promote and demote the node, and changing the setting has no effect.
    pub votes: bool,
    /// The SWIM settings, or `None` to disable gossip.
    pub gossip: Option<Gossip>,
    /// The partitioning settings, or `None` to disable partitioning. Enable it on all nodes of a cluster or on none.
    pub partitioning: Option<Partitioning>,
}

/// The controller's timeouts are multiples of its heartbeat interval, by at most this factor. Validation ensures that none overflows.
const HEARTBEAT_FACTOR_MAX: u32 = 1000;

/// Maximum payload of one message in bytes. It is half the frame limit, which leaves room for the message's own fields
/// and for one more item.
const MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Upper bound of the setting `batch_bytes_max`, so that every record batch fits into a message.
const BATCH_BYTES_MAX: usize = MESSAGE_BYTES_MAX / 2;

impl Config {
    /// Creates the configuration of a voter with default timeouts and limits, without gossip or partitioning.
    #[must_use]
    pub fn new(id: NodeId, address: PeerName, peers: BTreeSet<PeerName>) -> Config {
        Config {
            id,
            address,
            peers,
            timing: Timing::default(),
            limits: Limits::default(),
            flow: Flow::default(),
            votes: true,
            gossip: None,
            partitioning: None,
        }
    }

    /// Validates the configuration.
    ///
    /// # Errors
    ///
    /// Returns the error for the first invalid setting.
    pub fn validate(&self) -> Result<(), StartError> {
        let config = self.clone().into_validated()?;
        if let Some(gossip) = &config.gossip {
            // The boot number and the member's metadata are known only at startup. Placeholders suffice to validate the settings.
            let first_boot = BootId::default().next();
            let member_metadata = Vec::new();
            gossip.swim_config(config.id, first_boot, member_metadata).validate()?;
        }
        Ok(())
    }

    /// Checks that a node can work with this configuration, and lowers limits that exceed the size of a message.
    ///
    /// # Errors
    ///
    /// [`StartError`] for the first invalid setting.
    pub(crate) fn into_validated(mut self) -> Result<Config, StartError> {
        self.timing.validate()?;
        self.flow.validate()?;
        self.limits.validate()?;
        self.limits = self.limits.clamp_to_message_size();
        if let Some(partitioning) = &mut self.partitioning {
            partitioning.validate()?;
            partitioning.replicas = clamp_replica_settings(partitioning.replicas);
        }
        Ok(self)
    }
}

/// Checks that no limit is zero. Each is given with the name of its setting.
fn check_above_zero(settings: &[(&'static str, usize)]) -> Result<(), LimitError> {
    for &(name, value) in settings {
        if value == 0 {
            return Err(LimitError::Zero(name));
        }
    }
    Ok(())
}

/// Checks that no interval is shorter than [`INTERVAL_MIN`]. Each is given with the name of its setting.
fn check_intervals(settings: &[(&'static str, Duration)]) -> Result<(), LimitError> {
    for &(name, duration) in settings {
        if duration < INTERVAL_MIN {
            return Err(LimitError::TooShort { name, found: duration });
        }
    }
    Ok(())
}

/// Lowers the limits that exceed the size of a message.
fn clamp_replica_settings(settings: replicas::Settings) -> replicas::Settings {
    // A batch must also fit into the write buffer, or its producer would wait forever.
    let write_buffer_bytes = settings.unwritten_bytes_max;
    let batch_bytes_max = settings.batch_bytes_max.min(write_buffer_bytes).min(BATCH_BYTES_MAX);
    replicas::Settings {
        message_bytes: settings.message_bytes.min(MESSAGE_BYTES_MAX),
        answer_bytes: settings.answer_bytes.min(MESSAGE_BYTES_MAX),
        batch_bytes_max,
        ..settings
    }
}

/// Settings for the partition replicas of a node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Partitioning {
    /// The node's share of the replicas, relative to other nodes. Must be at least 1.
    ///
    /// The setting applies only when the node first registers. Afterward, operators change the weight.
    pub weight: u32,
    /// Failure domain of the node.
    pub rack: Option<String>,
    /// Timeouts and limits of the controller, which runs while this node is the leader.
    pub settings: controller::Settings,
    /// Limits and timeouts of the replicas on this node.
    pub replicas: replicas::Settings,
    /// The feature level that the node reports, at most [`FEATURE_LEVEL`].
    ///
    /// A lower level makes the node behave like an earlier release, which is useful for testing upgrades.
    pub features: u16,
}

impl Partitioning {
    /// Checks that a node can work with these settings.
    fn validate(&self) -> Result<(), StartError> {
        if self.weight == 0 {
            return Err(SettingsError::Weightless.into());
        }
        if let Some(rack) = &self.rack
            && rack.len() > RACK_BYTES_MAX
        {
            return Err(LimitError::LongRack(rack.len()).into());
        }
        let controller::Settings { beat_interval, fence_delay, .. } = self.settings;
        let timeouts_could_overflow = beat_interval.checked_mul(HEARTBEAT_FACTOR_MAX).is_none();
        if timeouts_could_overflow {
            // `TooHasty` means that the heartbeat interval is too long for the fence delay.
            return Err(SettingsError::TooHasty { fence_delay, beat_interval }.into());
        }
        self.settings.validate()?;
        let replicas::Settings { replica: per_replica, wait_max, unwritten_bytes_max, waiting_max, .. } =
            self.replicas;
        check_intervals(&[
            ("beat_interval", beat_interval),
            ("wait_max", wait_max),
            ("lag_max", per_replica.lag_max),
            ("proposal_timeout", per_replica.proposal_timeout),
        ])?;
        check_above_zero(&[("unwritten_bytes_max", unwritten_bytes_max), ("waiting_max", waiting_max)])?;
        Ok(())
    }
}

impl Default for Partitioning {
    fn default() -> Partitioning {
        Partitioning {
            weight: 1,
            rack: None,
            settings: controller::Settings::default(),
            replicas: replicas::Settings::default(),
            features: FEATURE_LEVEL,
        }
    }
}

/// The [SWIM](swim) settings of a node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Gossip {
    /// Name of the cluster. SWIM drops datagrams from members of other clusters.
    pub cluster: ClusterName,
    /// The gossip address that the node advertises to other members.
    pub address: SocketAddr,
    /// Addresses of the members that SWIM contacts to join the group and to heal a network partition.
    pub seeds: BTreeSet<PeerName>,
    /// Failure domain of the node. Use 0 on all nodes if the cluster has no zones.
    pub zone: u16,
    /// Timing of probes, suspicion and gossip.
    pub timing: swim::Timing,
    /// Maximum size of a datagram in bytes. Must be at least 512.
    pub datagram_max: usize,
}

/// Limits on the work, memory and time of one node.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Limits {
    /// Maximum size of a command in bytes. Larger commands are rejected with
    /// [`Rejection::TooLarge`](crate::node::Rejection::TooLarge).
    ///
    /// Values above 8 MiB count as 8 MiB, because a larger command could not be sent to any follower.
    pub command_bytes_max: usize,
    /// Maximum number of commands in flight. Further commands are rejected as busy. Must be at least 1.
    pub proposals_max: usize,
    /// Maximum number of pending reads. Further reads are rejected as busy. Must be at least 1.
    pub reads_max: usize,
    /// Maximum total size of pending queries in bytes. Further reads are rejected as busy. Must be at least 1.
    ///
    /// Queries that wait for a change of the state (long polls) have a separate budget of the same size. Beyond that budget, a query
    /// is answered without waiting. A waiting query that a change has woken runs again even if other reads are at their limits.
    /// Woken queries may use up to half of this limit and half of `reads_max`.
    pub reads_bytes_max: usize,
    /// Number of bytes of read replies after which the node yields to other work.
    ///
    /// The node produces at least one reply before it yields, however large that reply is.
    pub answer_bytes_per_turn: usize,
    /// Number of applied entries after which the node takes a snapshot and compacts the log.
    pub snapshot_entries: u64,
    /// Number of bytes after which the node takes a snapshot and compacts the log.
    ///
    /// The bytes of applied commands count, and so do those of written and deleted records. The threshold is at least twice the size of the
    /// last snapshot, which bounds the write amplification of a large state.
    pub snapshot_bytes: u64,
    /// Maximum number of compacted entries kept in memory, so that a briefly absent follower needs no snapshot.
    ///
    /// A leader also keeps the entries that a live follower still needs, regardless of this limit.
    pub retained_entries: u64,
    /// Maximum size in bytes of the compacted entries kept in memory.
    ///
    /// For entries that a live follower still needs, the limit is at least the size of the last snapshot.
    pub retained_bytes: u64,
    /// Size of one chunk of a snapshot transfer in bytes. Values above 8 MiB count as 8 MiB.
    pub snapshot_part_bytes: u64,
    /// Maximum size in bytes of a snapshot that the node accepts from a leader.
    ///
    /// A node that needs a larger snapshot cannot catch up.
    pub snapshot_state_bytes_max: u64,
    /// Maximum size in bytes of the entries in one [`Reply::Entries`](crate::node::Reply::Entries).
    ///
    /// Values above 8 MiB count as 8 MiB.
    pub entries_bytes_max: usize,
    /// How long a voter may be unresponsive before the leader replaces it with a standby, if there is one.
    ///
    /// Zero disables automatic replacement.
    pub replace_after: Duration,
    /// How long a node without a cluster waits for members of an existing cluster before it bootstraps a new one.
    ///
    /// It must exceed the time that peers need to reconnect to a new process. The default is [`LISTENING_TIME`].
    pub founding_delay: Duration,
    /// How long DNS caches on other hosts may hold a stale address for this node. Zero if its address never changes.
    ///
    /// If this is not zero, a node without peers bootstraps a cluster only after it has reached itself at its own
    /// address. If its first attempt to do so failed, it also waits for this duration. [`formation`] explains why. The
    /// driver must report the connection to the node's own address like any other.
    ///
    /// [`formation`]: crate::formation
    pub address_cache_time: Duration,
    /// Whether the node serves linearizable reads under a leader lease, without contacting a quorum.
    ///
    /// Leases rely on bounded clock drift, as `docs/guarantees.md#assumptions` describes. If that assumption is
    /// violated, a read may miss an acknowledged write.
    pub lease_reads: bool,
    /// The highest feature level that the node supports, at most [`FEATURE_LEVEL`].
    ///
    /// A lower level makes the node behave like an earlier release, which is useful for testing upgrades.
    pub feature_level_max: u16,
}

impl Limits {
    /// The recommended [`address_cache_time`](Limits::address_cache_time) for a node whose address is a DNS name.
    pub const NAME_CACHE_TIME: Duration = NAME_CACHE_TIME;

    /// Returns the `address_cache_time` for a node with this address.
    #[cfg(feature = "quic-base")]
    pub(crate) fn address_cache_time_for(address: &PeerName) -> Duration {
        let is_dns_name = address.has_name();
        if is_dns_name { NAME_CACHE_TIME } else { Duration::ZERO }
    }

    fn validate(&self) -> Result<(), LimitError> {
        check_above_zero(&[
            ("proposals_max", self.proposals_max),
            ("reads_max", self.reads_max),
            ("reads_bytes_max", self.reads_bytes_max),
        ])
    }

    fn clamp_to_message_size(self) -> Limits {
        let message_bytes_max = to_u64(MESSAGE_BYTES_MAX);
        Limits {
            command_bytes_max: self.command_bytes_max.min(MESSAGE_BYTES_MAX),
            entries_bytes_max: self.entries_bytes_max.min(MESSAGE_BYTES_MAX),
            snapshot_part_bytes: self.snapshot_part_bytes.min(message_bytes_max),
            ..self
        }
    }
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            feature_level_max: FEATURE_LEVEL,
            command_bytes_max: 1024 * 1024,
            proposals_max: 8192,
            reads_max: 8192,
            reads_bytes_max: 64 * 1024 * 1024,
            answer_bytes_per_turn: 1024 * 1024,
            snapshot_entries: 1_000_000,
            snapshot_bytes: 64 * 1024 * 1024,
            retained_entries: 10_000,
            retained_bytes: 32 * 1024 * 1024,
            snapshot_part_bytes: 256 * 1024,
            snapshot_state_bytes_max: 4 * 1024 * 1024 * 1024,
            entries_bytes_max: 4 * 1024 * 1024,
            replace_after: Duration::from_secs(15 * 60),
            founding_delay: LISTENING_TIME,
            address_cache_time: Duration::ZERO,
            lease_reads: false,
        }
    }
}

#[cfg(test)]
mod tests;
