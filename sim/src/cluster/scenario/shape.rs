//! The shape of a run: the size, timing and load of the cluster.
//!
//! The shape is generated from the seed and saved with the fault plan. Its values are often deliberately extreme
//! (swarm testing), such as a single node, a limit of two commands in progress, or a write that takes longer than an
//! election. This makes conditions that are rare in production common in a sweep over many seeds.
//!
//! A run takes place in the *pure world*, which drives sans-IO nodes, or in the *turmoil world*, which runs them over
//! QUIC. *Clients* send the commands of the application. A *program* is any other simulated client or operator.
//! The module `times` describes the phases of a run.

use core::net::SocketAddr;
use core::num::NonZeroU16;
use core::time::Duration;
use std::collections::BTreeMap;

use rivven_cluster::knobs::Knob;
use rivven_cluster::node::{Gossip, Limits, Partitioning};
use rivven_cluster::partition::metadata::{FEATURE_LEVEL, FEATURE_LEVEL_FIRST};
use rivven_cluster::partition::planner::steps;
use rivven_cluster::partition::{controller, replicas};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::raft::{Flow, Timing};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::swim;
use serde::{Deserialize, Serialize};

use super::conditions::{OnDisk, Program, RecordLimits, Trial, WorkloadPause};
use super::kind::{Kind, Scale, VARIANT_COUNT};
pub use crate::kit::faults::NODES_MAX_LARGE;
use crate::kit::faults::{Host, NetworkFaults};
use crate::kit::runtime::choice::pick;

/// The kind of store. The in-memory model exists only in the pure world.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Store {
    /// An in-memory model of the storage contract, which keeps whole batches.
    #[default]
    Batches,
    /// redb, on a simulated block device.
    Redb,
    /// The segment log, in a simulated directory.
    Segments,
}

/// The shape of a run. Times are in milliseconds unless their name says otherwise. The default has no nodes.
///
/// The field names, and the use of 0 for "none", are the format of released scenario files.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Shape {
    /// Number of nodes. Node IDs start at 1.
    pub nodes: u64,
    /// Number of joining nodes. They have the highest IDs, start later, and know only one address.
    #[serde(default)]
    pub newcomers: u64,
    /// Time without contact after which a standby learner replaces a voter; 0 disables replacement.
    #[serde(default)]
    pub replace_after: u64,
    /// Interval between two probes of a node; 0 if the nodes do not gossip.
    #[serde(default)]
    pub gossip_period: u64,
    /// Whether the nodes have no gossip seeds, and discover each other only through their connections.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub without_gossip_seeds: bool,
    /// Whether one of two DNS servers is down, so that each lookup takes seconds.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub slow_names: bool,
    /// Whether DNS also returns a stale, unreachable address for each node. During the faults, it returns only that
    /// address for a node that has lost its disk.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub stale_names: bool,
    /// Whether the certificate authority (CA) is rotated during the faults.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub renews_certificates: bool,
    /// Whether another host exceeds the connection limits of the nodes, in the turmoil world.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_noisy_neighbor: bool,
    /// Lifetime of all certificates in the turmoil world, which are renewed halfway; 0 if they do not expire.
    #[serde(default)]
    pub certificate_seconds: u16,
    /// Interval of the heartbeats that nodes send for their partitions; 0 if there are no partitions.
    #[serde(default)]
    pub beat_interval: u64,
    /// Downtime after which a node's replicas move to other nodes; 0 disables this.
    #[serde(default)]
    pub relieve_after: u64,
    /// Start of the rolling upgrade; 0 if all nodes start with the current version, and [`NEVER_MS`] if an operator
    /// upgrades them.
    #[serde(default)]
    pub upgrade_at: u64,
    /// Time at which one node is temporarily rolled back to the earlier version; 0 if there is no rollback.
    #[serde(default)]
    pub downgrade_at: u64,
    /// Number of nodes that join the `survivor` instead of the original cluster. They are the `newcomers` with the highest IDs.
    #[serde(default)]
    pub successors: u64,
    /// ID of the only node that remains after a forced recovery or a restore from a backup; 0 if there is none.
    #[serde(default)]
    pub survivor: u64,
    /// Time at which the survivor restarts, so that the cluster continues.
    #[serde(default)]
    pub goes_on_at: u64,
    /// Number of partitions of one large topic; 0 if there is none.
    #[serde(default)]
    pub partitions: u64,
    /// Number of commands that fill the log of a large run, besides those of the clients.
    #[serde(default)]
    pub backlog: u64,
    /// Number of clients that take locks, execute transactions and watch keys; 0 if there are none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub coordinators: u64,
    /// Whether leaders use read leases. If so, no clock jumps, and none drifts by more than [`LEASE_DRIFT_PPM_MAX`].
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub lease_reads: bool,
    /// The state machine of the built-in application. It is unrelated to the *programs* that act as clients.
    #[serde(default, skip_serializing_if = "is_default")]
    pub program: Program,
    /// Whether the state machine runs off the node's task, so that the node continues while a call is in progress.
    #[serde(default, skip_serializing_if = "is_default")]
    pub offloads: bool,
    /// Whether clients set timers in the built-in application.
    #[serde(default, skip_serializing_if = "is_default")]
    pub sets_alarms: bool,
    /// Whether the fault `divergence` changes the state of a node's state machine, instead of the results of its commands.
    #[serde(default, skip_serializing_if = "is_default")]
    pub diverges_silently: bool,
    /// Whether the ledger of the built-in application keeps its state on disk, and how.
    #[serde(default, skip_serializing_if = "is_default")]
    pub on_disk: Option<OnDisk>,
    /// Feature level of the nodes before their upgrade; 0 for the first level.
    #[serde(default, skip_serializing_if = "is_default")]
    pub old_level: u16,
    /// Number of members of a consumer group; 0 if there is none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub group_members: u64,
    /// Longest time for which a node is descheduled after a step, in microseconds. Its inputs then arrive as a batch.
    #[serde(default, skip_serializing_if = "is_default")]
    pub stall_micros: u64,
    /// Bandwidth of each link between two nodes, in kbit/s; 0 if it is unlimited.
    #[serde(default, skip_serializing_if = "is_default")]
    pub link_kbits: u64,
    /// Maximum padding of a record, in bytes.
    #[serde(default, skip_serializing_if = "is_default")]
    pub record_bytes_max: u64,
    /// Whether one producer times out after a few milliseconds, before its delayed batches arrive. Ignored in a `trial`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_hasty_producer: bool,
    /// Whether an idle store does its maintenance (compaction).
    #[serde(default, skip_serializing_if = "is_default")]
    pub tidies: bool,
    /// Whether the flight recorders are on. Their recordings are replayed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub records_flights: bool,
    /// Whether the pure world may pass inputs in any way that a custom driver could, instead of as the QUIC transport does.
    #[serde(default, rename = "uses_node_machine", skip_serializing_if = "is_default")]
    pub has_custom_driver: bool,
    /// Whether a program makes mistakes: it sends requests that are invalid or not permitted.
    #[serde(default, skip_serializing_if = "is_default")]
    pub blunders: bool,
    /// Number of programs that draw their calls from the whole API.
    #[serde(default, skip_serializing_if = "is_default")]
    pub explorers: u64,
    /// Whether an operator keeps changing the permissions of some clients.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restricts: bool,
    /// Whether the programs to which `restricts` applies lose and regain their access.
    #[serde(default)]
    pub suspends_access: bool,
    /// Whether an operator adds the last joining node, at about the time when it asks to join.
    #[serde(default, skip_serializing_if = "is_default")]
    pub adds_by_hand: bool,
    /// Whether an operator backs up the running cluster, in the pure world and unless a fault can lose acknowledged data.
    #[serde(default, skip_serializing_if = "is_default")]
    pub backs_up: bool,
    /// Whether nodes gossip at `0.0.0.0` and must find their own addresses, in the pure world.
    #[serde(default, skip_serializing_if = "is_default")]
    pub gossips_at_wildcard: bool,
    /// Makes the run a *trial*, which has this liveness requirement for every call of every program. With `None`, the cluster
    /// only has to serve the application's clients after the faults.
    #[serde(default, skip_serializing_if = "is_default")]
    pub trial: Option<Trial>,
    /// Whether the settings that have no field here are the defaults of production, instead of shorter times.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_defaults: bool,
    /// Whether the state machine leaves its optional methods to their defaults.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_default_methods: bool,
    /// Number of racks; 0 if the nodes have none.
    #[serde(default = "defaults::racks")]
    pub racks: u64,
    /// Additional delay of each message to or from node 3, which is at a distant site; 0 if there is none. One producer
    /// then writes steadily to one partition.
    #[serde(default, skip_serializing_if = "is_default")]
    pub distance: u64,
    /// Whether `pace` keeps slowing the clients down after all faults have ended. Ignored in a graceful `trial`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub keeps_pace: bool,
    /// Factor by which clients lengthen their pauses while lasting faults are checked; 0 is the same as 1.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pace: u64,
    /// Whether an operator polls the health of the cluster.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_monitored: bool,
    /// Whether the nodes have different priorities for the leadership.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_priorities: bool,
    /// Whether a client opens a session that outlasts the run.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_long_session: bool,
    /// Whether a program shuts its client down under load. In the turmoil world, it uses the client of its own node.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_embedder: bool,
    /// Whether a node bootstraps a cluster only with a founding record on its disk, as `init` writes it. The single initial
    /// member has one. Only in the pure world.
    #[serde(default, skip_serializing_if = "is_default")]
    pub has_founding_record: bool,
    /// Bytes of compacted entries that stay in memory; 0 for the default.
    #[serde(default, skip_serializing_if = "is_default")]
    pub retained_bytes: u64,
    /// A period in which a part of the workload pauses.
    #[serde(default, skip_serializing_if = "is_default")]
    pub rest: Option<WorkloadPause>,
    /// The internal limits of the library that this run lowers, and their values.
    #[serde(default, skip_serializing_if = "is_default")]
    pub knobs: BTreeMap<Knob, NonZeroU16>,
    /// Limits of the replicas, if they are lowered.
    #[serde(default, skip_serializing_if = "is_default")]
    pub record_limits: Option<RecordLimits>,
    /// Number of written bytes after which a log is compacted; 0 for the default.
    #[serde(default, skip_serializing_if = "is_default")]
    pub snapshot_bytes: u64,
    /// Number of clients.
    pub clients: u64,
    /// Shortest election timeout.
    pub election_min: u64,
    /// Longest election timeout.
    pub election_max: u64,
    /// Heartbeat interval of Raft.
    pub heartbeat: u64,
    /// Maximum number of commands in progress in one node.
    pub proposals_max: u64,
    /// Maximum size of the entries in one append, in bytes.
    pub append_bytes_max: u64,
    /// Maximum number of appends in flight to one follower.
    pub appends_in_flight_max: u64,
    /// Number of applied entries after which a log is compacted.
    #[serde(default = "defaults::snapshot_entries")]
    pub snapshot_entries: u64,
    /// Number of compacted entries that stay in memory.
    #[serde(default = "defaults::retained_entries")]
    pub retained_entries: u64,
    /// Size of one part of a snapshot, in bytes.
    #[serde(default = "defaults::snapshot_part_bytes")]
    pub snapshot_part_bytes: u64,
    /// A client's think time before its next command, as a half-open range.
    pub think: (u64, u64),
    /// A client's timeout for one command.
    pub patience: u64,
    /// Number of keys that all clients share.
    pub shared_keys: u64,
    /// Maximum length of a value, in bytes.
    pub value_bytes_max: u64,
    /// Message latency in microseconds, as a half-open range.
    pub message_micros: (u64, u64),
    /// Write latency in microseconds, as a half-open range.
    pub write_micros: (u64, u64),
    /// One in this many writes is slow.
    pub slow_write_in: u64,
    /// Maximum latency of a slow write.
    pub slow_write: u64,
    /// The store that the nodes use.
    pub store: Store,
    /// Time by which all faults have ended, except the *lasting faults* of a minority of nodes.
    pub faults_until: u64,
    /// Time by which the lasting faults have ended, too. Until then, only a quorum is healthy.
    pub quorum_until: u64,
    /// Time after which clients start no more commands.
    pub work_until: u64,
    /// End of the run. All nodes must have caught up by then.
    pub ends: u64,
    /// Whether the phases after the faults end once the cluster has served its clients for a while. If so, `quorum_until`,
    /// `work_until` and `ends` are upper bounds.
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub ends_early: bool,
}

/// Duration of a DNS lookup while one of two servers is down, in milliseconds. It exceeds a node's connect timeout.
pub const SLOW_LOOKUP_MS: u64 = 2500;

/// A time that no run reaches, in milliseconds: one hour. It is the longest time in a scenario.
pub const NEVER_MS: u64 = 3_600_000;

/// The value of a time or an interval in a [`Shape`] that switches its feature off.
pub(crate) const DISABLED: u64 = 0;

/// The value of a size in a [`Shape`] that selects the library's default.
pub(crate) const LIBRARY_DEFAULT: u64 = 0;

/// The node that may be at a distant site.
const DISTANT_NODE: u64 = 3;

/// Port for gossip, in both worlds.
pub const GOSSIP_PORT: u16 = 7946;

/// A limit on the size of an append that is too high to slow a run down.
const AMPLE_APPEND_BYTES: u64 = 512 * 1024;
/// A limit on the appends in flight that is too high to slow a run down.
const AMPLE_APPENDS_IN_FLIGHT: u64 = 128;

/// Time by which the faults of a short run have ended, in milliseconds.
const SHORT_RUN_FAULTS_END_MS: u64 = 20_000;
/// Start of the rolling upgrade, in milliseconds. Short runs halve it.
const UPGRADE_AT_MS: u64 = 5000;
/// Time between the upgrades of two nodes, in milliseconds. Short runs halve it.
const UPGRADE_INTERVAL_MS: u64 = 1300;
/// Time for which a node returns to the earlier version, in milliseconds.
const ROLLBACK_DURATION_MS: u64 = 3000;
/// Time at which a run of full length rolls a node back, in milliseconds.
const ROLLBACK_AT_MS: u64 = 25_000;
/// The node that returns to the earlier version.
const ROLLED_BACK_NODE: u64 = 1;

/// Delay in milliseconds before the first successor starts, and between the starts of two successors.
const SUCCESSOR_DELAY_MS: u64 = 1500;

/// Largest drift of a clock while leaders have leases, in parts per million. Two clocks then differ in speed by less than
/// the 10 percent that a lease allows.
pub const LEASE_DRIFT_PPM_MAX: i64 = 40_000;

/// Maximum number of nodes in a generated shape, except in large runs.
pub const NODES_MAX: u64 = 8;

/// The choices of `(initial members, joining nodes)` for a small run.
#[rustfmt::skip]
const SMALL_CLUSTER_SIZES: [(u64, u64); 20] = [
    (3, 0), (3, 0), (3, 0), (3, 0), (3, 0), (3, 0), (3, 0), (3, 0), (3, 0), (3, 0),
    (3, 1), (3, 1), (3, 1), (2, 1), (1, 2), (4, 0), (5, 0), (5, 0), (2, 0), (1, 0),
];

impl Shape {
    /// Generates a random shape. A value that is repeated in a list of choices is more likely.
    pub fn draw(rng: &mut Stream, scale: Scale, fixed_node_count: Option<u64>) -> Shape {
        let election_min = rng.between(100, 300);
        // Each size is `(initial members, joining nodes)`.
        let cluster_sizes: &[(u64, u64)] = match scale {
            Scale::Small => &SMALL_CLUSTER_SIZES,
            Scale::Ordinary => &[(3, 0), (3, 0), (3, 0), (3, 0), (3, 0), (3, 1), (5, 0)],
            Scale::Full => &[(3, 2), (4, 1), (5, 0), (5, 0), (5, 1), (5, 2), (6, 0), (7, 0), (7, 1)],
        };
        let (initial_member_count, joiner_count) = *pick(rng, cluster_sizes);
        let nodes = fixed_node_count.unwrap_or(initial_member_count + joiner_count);
        let think_min_ms = *pick(rng, &[0, 2, 10, 50]);
        let write_min_micros = *pick(rng, &[50, 500, 1000]);
        let faults_until = rng.between(38_000, 44_000);
        let mut shape = Shape {
            nodes,
            newcomers: joiner_count.min(nodes - 1),
            racks: *pick(rng, &[0, 2, 3, 3]),
            replace_after: *pick(rng, &[DISABLED, DISABLED, 4000]),
            clients: rng.between(2, 6),
            election_min,
            election_max: election_min + rng.between(50, 300),
            heartbeat: rng.between(20, 51),
            proposals_max: *pick(rng, &[2, 8, 1000]),
            append_bytes_max: *pick(rng, &[1, 200, AMPLE_APPEND_BYTES]),
            appends_in_flight_max: *pick(rng, &[1, 4, AMPLE_APPENDS_IN_FLIGHT]),
            snapshot_entries: *pick(rng, &[3, 30, 300, 100_000]),
            retained_entries: *pick(rng, &[0, 2, 100]),
            snapshot_part_bytes: *pick(rng, &[100, 1000, 256 * 1024]),
            think: (think_min_ms, think_min_ms + *pick(rng, &[20, 100, 300])),
            patience: rng.between(1200, 3000),
            shared_keys: rng.between(1, 6),
            value_bytes_max: *pick(rng, &[16, 64, 1000]),
            message_micros: (*pick(rng, &[50, 300, 1000]), *pick(rng, &[1500, 4000, 8000])),
            write_micros: (write_min_micros, write_min_micros + *pick(rng, &[100, 4000, 20_000])),
            slow_write_in: rng.between(2, 60),
            slow_write: *pick(rng, &[10, 100, 400]),
            // 10% redb, 20% the in-memory model, and 70% the segment log, which production uses.
            store: match rng.below(10) {
                0 => Store::Redb,
                1 | 2 => Store::Batches,
                _ => Store::Segments,
            },
            faults_until,
            ..Shape::baseline()
        };
        if scale != Scale::Full {
            shape.reduce_load(rng);
        }
        if shape.append_bytes_max == 1 && shape.appends_in_flight_max == 1 {
            // A follower gets one entry per round trip. It keeps up only if the clients pause, and few writes are slow.
            shape.think = (400, 800);
            shape.slow_write_in = shape.slow_write_in.max(10);
        }
        shape.plan_phases(rng);
        shape.gossip_period = *pick(rng, &[DISABLED, DISABLED, 200, 1000, 1000]);
        shape.beat_interval = *pick(rng, &[DISABLED, 100, 300]);
        shape.relieve_after = *pick(rng, &[DISABLED, 3000]);
        shape.upgrade_at = *pick(rng, &[DISABLED, DISABLED, UPGRADE_AT_MS]);
        shape.choose_workloads(rng, scale);
        if shape.has_partitions() && shape.has_upgrade() {
            shape.downgrade_at = *pick(rng, &[DISABLED, ROLLBACK_AT_MS]);
        }
        shape
    }

    /// Generates the shape of a run for a fuzzer: few nodes, few seconds, and no phases after the faults.
    pub(super) fn draw_for_fuzzer(rng: &mut Stream) -> Shape {
        let duration_ms = *pick(rng, &[1000, 1000, 1500, 1500, 2000, 3000]);
        let node_count = *pick(rng, &[3, 3, 3, 3, 2, 1, 4]);
        Shape {
            nodes: node_count,
            newcomers: if node_count == 4 { 1 } else { 0 },
            store: *pick(rng, &[Store::Batches, Store::Batches, Store::Segments]),
            gossip_period: *pick(rng, &[DISABLED, DISABLED, 200]),
            beat_interval: *pick(rng, &[DISABLED, DISABLED, 100]),
            coordinators: *pick(rng, &[0, 0, 0, 4]),
            program: *pick(rng, &[Program::Map, Program::Ledger, Program::LedgerUpgrade]),
            snapshot_entries: *pick(rng, &[100_000, 3, 10]),
            retained_entries: *pick(rng, &[0, 2]),
            snapshot_part_bytes: *pick(rng, &[1000, 100]),
            append_bytes_max: *pick(rng, &[AMPLE_APPEND_BYTES, 1]),
            appends_in_flight_max: *pick(rng, &[AMPLE_APPENDS_IN_FLIGHT, 1]),
            stall_micros: *pick(rng, &[DISABLED, 30_000]),
            offloads: *pick(rng, &[false, true]),
            clients: rng.between(2, 4),
            think: (20, 200),
            election_min: 100,
            election_max: 200,
            faults_until: duration_ms,
            quorum_until: duration_ms,
            work_until: duration_ms,
            ends: duration_ms,
            ..Shape::baseline()
        }
    }

    /// Returns the values for all fields that are not drawn. The caller must set the ends of the phases.
    fn baseline() -> Shape {
        let duration_seconds = 0;
        Shape::light(duration_seconds)
    }

    /// Sets the ends of the phases after the faults: the cluster recovers, must then serve for a while, and catches up.
    fn plan_phases(&mut self, rng: &mut Stream) {
        let serving_ms = rng.between(2000, 5000);
        let catch_up_ms = 15_000;
        self.quorum_until = self.faults_until;
        self.work_until = self.quorum_until + self.recovery_bound_ms() + serving_ms;
        self.ends = self.work_until + catch_up_ms;
    }

    /// Adapts the shape to a kind of run. `variant` is a number below [`VARIANT_COUNT`] that the seed determines.
    pub fn adapt_to(&mut self, kind: Kind, variant: u64, scale: Scale) {
        if kind == Kind::Redb {
            self.store = Store::Redb;
        } else if self.store == Store::Redb {
            self.store = Store::Segments;
        }
        self.ends_early = kind != Kind::Long;
        if kind == Kind::Operation && scale != Scale::Full {
            // The fault phase is halved, and the rollback must stay within it.
            self.end_faults_at(self.faults_until / 2);
            self.downgrade_at /= 2;
        } else if kind.has_short_fault_phase() {
            self.end_faults_at(self.faults_until / 5);
            // The nodes are upgraded during the faults.
            self.upgrade_at /= 2;
            if self.has_rollback() {
                // The rollback closely follows the last upgrade, when the cluster is about to raise its feature level.
                let rollback_delay_ms = variant;
                self.downgrade_at = self.upgraded_at(self.nodes) + rollback_delay_ms;
            }
        }
    }

    /// Makes DNS lookups slow, and extends the phases by the additional time that the cluster needs to recover.
    pub fn slow_down_dns(&mut self) {
        let previous_bound_ms = self.recovery_bound_ms();
        self.slow_names = true;
        self.extend_healed_phase(self.recovery_bound_ms() - previous_bound_ms);
    }

    /// Makes the shape large in one respect: dozens of members, thousands of partitions, or hundreds of thousands of
    /// entries. `variant` decides which, as [`Kind::with_variant_for_seed`] returns it.
    pub fn enlarge(&mut self, variant: u64, rng: &mut Stream) {
        // Each of the three cases gets a third of the variants.
        match variant * 3 / VARIANT_COUNT {
            // Many members.
            0 => {
                self.configure_large_cluster(rng.between(20, 31));
            }
            // Many partitions.
            1 => {
                self.configure_large_cluster(*pick(rng, &[3, 5]));
                self.beat_interval = 300;
                self.partitions = rng.between(1500, 3000);
                // A rebalance moves 100 to 200 partitions per second, so each partition gets 10 ms.
                self.ends += self.partitions * 10;
            }
            // Many entries. No run reaches this snapshot threshold, so they are never compacted.
            _ => {
                self.configure_large_cluster(*pick(rng, &[3, 5]));
                self.snapshot_entries = u64::from(u32::MAX);
                self.backlog = rng.between(100_000, 300_000);
                // In smaller parts, a backup of their megabytes would take thousands of round trips.
                self.snapshot_part_bytes = self.snapshot_part_bytes.max(1000);
            }
        }
    }

    /// Lets this many initial members form the cluster, without the limits that would starve a large run.
    pub(super) fn configure_large_cluster(&mut self, initial_member_count: u64) {
        self.nodes = initial_member_count;
        self.newcomers = 0;
        self.cancel_upgrade();
        self.replace_after = DISABLED;
        self.store = Store::Batches;
        self.proposals_max = 1000;
        self.append_bytes_max = AMPLE_APPEND_BYTES;
        self.appends_in_flight_max = AMPLE_APPENDS_IN_FLIGHT;
        self.coordinators = 0;
        self.group_members = 0;
        if initial_member_count > NODES_MAX {
            // Within a short range of timeouts, dozens of voters split their votes again and again.
            self.use_default_timing();
        }
    }

    /// Switches all features on, and lifts the limits that would starve them.
    pub fn enable_everything(&mut self, rng: &mut Stream) {
        self.nodes = self.nodes.clamp(4, 6);
        self.newcomers = self.newcomers.min(1);
        self.append_bytes_max = AMPLE_APPEND_BYTES;
        self.appends_in_flight_max = AMPLE_APPENDS_IN_FLIGHT;
        self.snapshot_part_bytes = self.snapshot_part_bytes.max(1000);
        self.snapshot_entries = *pick(rng, &[30, 300]);
        // These lower bounds also replace `DISABLED`, which switches gossip and partitions on.
        self.gossip_period = self.gossip_period.max(200);
        self.beat_interval = self.beat_interval.max(100);
        self.coordinators = 6;
        self.group_members = 2;
    }

    /// Returns `true` if the nodes have partitions.
    pub(crate) fn has_partitions(&self) -> bool {
        self.beat_interval != DISABLED
    }

    /// Returns `true` if the built-in application has the ledger next to its key-value store, at least after an upgrade.
    pub(crate) fn has_ledger(&self) -> bool {
        self.program != Program::Map
    }

    /// Returns `true` if the nodes gossip.
    pub(crate) fn has_gossip(&self) -> bool {
        self.gossip_period != DISABLED
    }

    /// Returns `true` if the nodes start with an earlier version.
    pub(crate) fn has_upgrade(&self) -> bool {
        self.upgrade_at != DISABLED
    }

    /// Returns `true` if the nodes are upgraded at fixed times, and not by an operator's procedure.
    pub(crate) fn has_scheduled_upgrade(&self) -> bool {
        self.has_upgrade() && self.upgrade_at < NEVER_MS
    }

    /// Returns `true` if one node returns to the earlier version for a while.
    pub(crate) fn has_rollback(&self) -> bool {
        self.downgrade_at != DISABLED
    }

    /// Lets all nodes run the current version throughout.
    pub(crate) fn cancel_upgrade(&mut self) {
        self.upgrade_at = DISABLED;
        self.downgrade_at = DISABLED;
    }

    /// Lets all parts of the workload run throughout.
    pub(crate) fn cancel_workload_pause(&mut self) {
        self.rest = None;
    }

    /// Returns `true` if any clients use transactions, leases or watches.
    pub fn uses_transactions(&self) -> bool {
        self.coordinators > 0 || self.group_members > 0
    }

    /// Returns `true` if this is the shape of a short run, whose faults take only a few seconds.
    fn is_short(&self) -> bool {
        self.ends_early && self.faults_until < SHORT_RUN_FAULTS_END_MS
    }

    /// Returns `true` if this is the shape of a large run.
    pub fn is_large(&self) -> bool {
        // One node above the maximum is not large yet, because a scale-up adds one.
        self.nodes > NODES_MAX + 1 || self.has_many_partitions() || self.backlog > 0
    }

    /// Returns `true` if the shape has thousands of partitions.
    pub fn has_many_partitions(&self) -> bool {
        self.partitions > 0
    }

    /// Returns a shape with a light load: five nodes, heartbeats every 50 ms, and two writes per second.
    pub fn light(duration_seconds: u64) -> Shape {
        let duration_ms = duration_seconds * 1000;
        Shape {
            nodes: 5,
            program: Program::Map,
            has_custom_driver: true,
            clients: 1,
            election_min: 150,
            election_max: 300,
            heartbeat: 50,
            proposals_max: 1000,
            append_bytes_max: AMPLE_APPEND_BYTES,
            appends_in_flight_max: AMPLE_APPENDS_IN_FLIGHT,
            snapshot_entries: defaults::snapshot_entries(),
            retained_entries: defaults::retained_entries(),
            snapshot_part_bytes: defaults::snapshot_part_bytes(),
            think: (490, 500),
            patience: 2000,
            shared_keys: 3,
            value_bytes_max: 64,
            message_micros: (1000, 4000),
            write_micros: (1000, 4000),
            // No write is slow.
            slow_write_in: u64::MAX,
            slow_write: 10,
            store: Store::Batches,
            racks: defaults::racks(),
            faults_until: duration_ms,
            quorum_until: duration_ms,
            work_until: duration_ms,
            ends: duration_ms + 20_000,
            ..Shape::default()
        }
    }

    /// Returns the Raft timing of the nodes.
    pub fn timing(&self) -> Timing {
        let millis = Duration::from_millis;
        Timing {
            election_timeout: millis(self.election_min)..millis(self.election_max),
            heartbeat_interval: millis(self.heartbeat),
        }
    }

    /// Returns the limits of the nodes.
    pub fn limits(&self) -> Limits {
        let defaults = Limits::default();
        if self.has_defaults {
            return Limits { snapshot_entries: self.snapshot_entries, ..defaults };
        }
        Limits {
            snapshot_bytes: size_or_default(self.snapshot_bytes, defaults.snapshot_bytes),
            retained_bytes: size_or_default(self.retained_bytes, defaults.retained_bytes),
            proposals_max: to_usize(self.proposals_max),
            snapshot_entries: self.snapshot_entries,
            retained_entries: self.retained_entries,
            snapshot_part_bytes: self.snapshot_part_bytes,
            replace_after: Duration::from_millis(self.replace_after),
            lease_reads: self.lease_reads,
            // The delay before a bootstrap must exceed the 500 ms within which peers reconnect to a new process.
            founding_delay: Duration::from_millis(600),
            // The limit is small, so that the node yields between its answers.
            answer_bytes_per_turn: 200,
            ..defaults
        }
    }

    /// Returns the number of initial members.
    pub fn initial_member_count(&self) -> u64 {
        self.nodes - self.newcomers
    }

    /// Returns `true` if `node` joins the survivor of a recovery or restore.
    pub fn is_successor(&self, node: u64) -> bool {
        node > self.nodes - self.successors && node <= self.nodes
    }

    /// Returns the time of a node's first start, in milliseconds.
    pub fn first_start_at(&self, node: u64) -> u64 {
        if self.is_successor(node) {
            let last_non_successor = self.nodes - self.successors;
            let successor_number = node - last_non_successor;
            let survivor_restart_ms = self.goes_on_at;
            return survivor_restart_ms + SUCCESSOR_DELAY_MS * successor_number;
        }
        if node <= self.initial_member_count() {
            return 0;
        }
        let earliest_join_ms = 2000;
        let spread_ms = if self.is_short() { 4000 } else { 9000 };
        // The arbitrary factor scatters the starts of the joining nodes.
        earliest_join_ms + (node * 3701) % spread_ms
    }

    /// Returns the peers in the configuration of a node.
    pub fn peers(&self, node: u64) -> Vec<u64> {
        let initial_member_count = self.initial_member_count();
        if self.is_successor(node) {
            return vec![self.survivor];
        }
        if node > initial_member_count {
            // A joining node knows one of the initial members.
            return vec![node % initial_member_count + 1];
        }
        (1..=initial_member_count).filter(|peer| *peer != node).collect()
    }

    /// Returns `true` if `node` is configured as a voter rather than as a standby learner.
    pub fn is_configured_as_voter(&self, node: u64) -> bool {
        // If voters can be replaced, each joining node with an odd ID is a standby.
        let has_standbys = self.replace_after != DISABLED;
        node <= self.initial_member_count() || !has_standbys || node.is_multiple_of(2)
    }

    /// Returns the gossip configuration of a node, if it gossips. Other nodes reach it at `address`.
    pub fn gossip(&self, node: u64, address: SocketAddr) -> Option<Gossip> {
        if !self.has_gossip() {
            return None;
        }
        let seed_address = |peer: u64| format!("node{peer}:{GOSSIP_PORT}").parse().expect("a sound name");
        let seed_nodes = if self.without_gossip_seeds { Vec::new() } else { self.peers(node) };
        let period = Duration::from_millis(self.gossip_period);
        let lan = swim::Timing::LAN;
        let scaled_timing =
            swim::Timing { period, probe_timeout: period / 2, gossip_interval: period / 5, ..lan };
        let timing = if self.has_defaults { lan } else { scaled_timing };
        let zone_count = 3;
        Some(Gossip {
            cluster: "simulated".parse().expect("a sound name"),
            address,
            seeds: seed_nodes.into_iter().map(seed_address).collect(),
            zone: u16::try_from(node % zone_count).unwrap_or_default(),
            timing,
            datagram_max: 1100,
        })
    }

    /// Returns the restarts for an upgrade or a rollback, each as `(time in milliseconds, node)`.
    pub fn version_changes(&self) -> Vec<(u64, u64)> {
        let mut restarts = Vec::new();
        if self.has_scheduled_upgrade() {
            restarts.extend((1..=self.nodes).map(|node| (self.upgraded_at(node), node)));
        }
        if self.has_rollback() {
            restarts.push((self.downgrade_at, ROLLED_BACK_NODE));
            restarts.push((self.downgrade_at + ROLLBACK_DURATION_MS, ROLLED_BACK_NODE));
        }
        restarts
    }

    /// Returns the time at which a node is upgraded, in milliseconds.
    fn upgraded_at(&self, node: u64) -> u64 {
        // `adapt_to` halves the start of the upgrade in short runs.
        let is_schedule_halved = self.upgrade_at < UPGRADE_AT_MS;
        let interval_ms = if is_schedule_halved { UPGRADE_INTERVAL_MS / 2 } else { UPGRADE_INTERVAL_MS };
        self.upgrade_at + interval_ms * node
    }

    /// Returns the feature level of a node that starts at time `at_ms`, in milliseconds.
    pub fn feature_level_at(&self, node: u64, at_ms: u64) -> u16 {
        let is_during_rollback =
            (self.downgrade_at..self.downgrade_at + ROLLBACK_DURATION_MS).contains(&at_ms);
        let awaits_upgrade = self.has_upgrade() && at_ms < self.upgraded_at(node);
        let is_rolled_back = self.has_rollback() && node == ROLLED_BACK_NODE && is_during_rollback;
        // An `old_level` of 0 stands for the first level.
        let old_level = self.old_level.max(FEATURE_LEVEL_FIRST);
        if awaits_upgrade || is_rolled_back { old_level } else { FEATURE_LEVEL }
    }

    /// Returns the partition settings of a node with this feature level, if nodes have partitions.
    pub fn partitioning(&self, node: u64, feature_level: u16) -> Option<Partitioning> {
        if !self.has_partitions() {
            return None;
        }
        let rack = (self.racks > 0).then(|| format!("rack{}", node % self.racks));
        let mut partitioning = Partitioning { rack, features: feature_level, ..Partitioning::default() };
        if !self.has_defaults {
            partitioning.settings = self.controller_settings();
            partitioning.replicas = self.replica_settings();
        }
        partitioning.replicas = self.apply_record_limits(partitioning.replicas);
        Some(partitioning)
    }

    /// Returns the settings of the partition controller, whose timeouts are multiples of the heartbeat interval.
    fn controller_settings(&self) -> controller::Settings {
        let beat_interval = Duration::from_millis(self.beat_interval);
        controller::Settings {
            beat_interval,
            fence_delay: beat_interval * 3,
            // The heartbeat timeout that applies even if SWIM considers the node alive.
            silence_max: beat_interval * 8,
            unfence_hold: beat_interval * 2,
            unfence_hold_max: beat_interval * 10,
            // The half-life of a node's count of recent fencings.
            calm: beat_interval * 30,
            replace_after: Duration::from_millis(self.relieve_after),
            // The timeout of a stalled reassignment.
            plan_patience: beat_interval * 15,
            limits: if self.has_many_partitions() {
                steps::Limits { per_node: 500, total: 2000 }
            } else {
                steps::Limits { per_node: 1, total: 3 }
            },
        }
    }

    fn replica_settings(&self) -> replicas::Settings {
        let mut settings = replicas::Settings {
            retries_within: self.producer_retry_window(),
            ..replicas::Settings::default()
        };
        if self.trial.is_some() {
            // As with the defaults, a producer waits three times as long as a leader does for a follower.
            settings.replica.lag_max = Duration::from_millis(self.call_timeout_ms() / 3);
        }
        settings
    }

    /// Returns the network between the hosts, without faults.
    pub(crate) fn new_network_faults(&self, seed: Seed) -> NetworkFaults {
        let (min_micros, max_micros) = self.message_micros;
        let distant_delay_micros = self.distance * 1000;
        NetworkFaults::new(seed, self.nodes, min_micros..max_micros)
            .with_distant_host(Host(DISTANT_NODE), distant_delay_micros)
    }

    /// Returns the priority of a node for the leadership.
    pub fn priority(&self, node: u64) -> u8 {
        const PRIORITY_BY_ID_MODULO_3: [u8; 3] = [2, 0, 1];
        if self.has_priorities { PRIORITY_BY_ID_MODULO_3[to_usize(node % 3)] } else { 0 }
    }

    /// Returns the limits on what a leader has in flight.
    pub fn flow(&self) -> Flow {
        let appends_in_flight_max = to_usize(self.appends_in_flight_max);
        Flow { append_bytes_max: self.append_bytes_max, appends_in_flight_max, ..Flow::default() }
    }
}

/// Defaults for old scenario files.
mod defaults {
    pub(super) fn racks() -> u64 {
        3
    }

    pub(super) fn snapshot_entries() -> u64 {
        100_000
    }

    pub(super) fn retained_entries() -> u64 {
        10_000
    }

    pub(super) fn snapshot_part_bytes() -> u64 {
        256 * 1024
    }
}

fn size_or_default(bytes: u64, default_bytes: u64) -> u64 {
    if bytes == LIBRARY_DEFAULT { default_bytes } else { bytes }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}
