//! The parts of a node, and the single list through which they all receive events and timeouts.
//!
//! A [`Part`] is a component with its own state and timers.

use serde::{Deserialize, Serialize};

use super::Part;
use crate::application::state_machine::Rules;
use crate::base::time::Instant;
use crate::node::Config;
use crate::node::backup::exports::Exports;
use crate::node::context::Context;
use crate::node::divergence::audits::Audits;
use crate::node::divergence::comparison::Comparison;
use crate::node::divergence::verdict::Verdict;
use crate::node::executor::Executor;
use crate::node::health::diagnosis::Diagnosis;
use crate::node::health::readiness::Readiness;
use crate::node::membership::changes::MemberTracker;
use crate::node::membership::gossip::GossipState;
use crate::node::membership::join::JoinState;
use crate::node::membership::leadership::Leadership;
use crate::node::membership::leaving::Leaving;
use crate::node::membership::lineage::Lineages;
use crate::node::membership::other_cluster::OtherClusters;
use crate::node::membership::sightings::Sightings;
use crate::node::partitions::controller::ControllerHost;
use crate::node::partitions::heartbeat::HeartbeatTimer;
use crate::node::partitions::repair::Repair;
use crate::node::partitions::replicas::ReplicaHost;
use crate::node::partitions::space::DiskSpace;
use crate::node::requests::forward::Forwards;
use crate::node::requests::metadata_cache::MetadataCache;
use crate::node::requests::metadata_watch::MetadataWatchers;
use crate::node::requests::proposals::Proposals;
use crate::node::requests::reads::Reads;
use crate::node::requests::waiting_queries::WaitingQueries;
use crate::node::snapshots::Snapshots;
use crate::node::snapshots::state_transfer::StateTransfer;
use crate::node::snapshots::transfer::Transfers;
use crate::node::time::keeper::TimeKeeper;
use crate::node::time::lease_timer::LeaseTimer;
use crate::node::upgrades::features::Registrations;
use crate::node::upgrades::versions::BinaryVersions;
use crate::partition::log::Logs;
use crate::raft::Entry;

/// State of all parts.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct NodeParts {
    /// The cluster time, which leaders write into the log.
    pub(in crate::node) time_keeper: TimeKeeper,
    pub(in crate::node) proposals: Proposals,
    /// Reads that wait for a read index, or for it to be applied.
    pub(in crate::node) reads: Reads,
    /// Queries that wait for a change of the state machine.
    pub(in crate::node) waiting_queries: WaitingQueries,
    /// Proposals that are forwarded to the leader.
    pub(in crate::node) forwards: Forwards,
    /// Snapshot transfers, in both directions.
    pub(in crate::node) transfers: Transfers,
    pub(in crate::node) join: JoinState,
    /// Detection of a second cluster with the same name (split brain).
    pub(in crate::node) other_clusters: OtherClusters,
    /// The lineages of peers: the ID and the generation of their clusters.
    pub(in crate::node) lineages: Lineages,
    /// Evidence that a recovery or a restore has superseded this node's cluster.
    pub(in crate::node) sightings: Sightings,
    /// The leader's work on membership changes, such as promoting learners.
    pub(in crate::node) member_tracker: MemberTracker,
    /// SWIM membership.
    pub(in crate::node) gossip: GossipState,
    /// Heartbeats to the controller.
    pub(in crate::node) heartbeat: HeartbeatTimer,
    /// The partition controller, while this node leads.
    pub(in crate::node) controller_host: ControllerHost,
    /// Clients that keep a copy of the metadata up to date.
    pub(in crate::node) metadata_watchers: MetadataWatchers,
    /// Expiry of sessions, and the state machine's timers, in an idle cluster.
    pub(in crate::node) lease_timer: LeaseTimer,
    /// The registrations in which nodes state their feature levels, so that the leader can raise the level of the cluster.
    pub(in crate::node) registrations: Registrations,
    /// The state machine versions that the binary of each node supports.
    pub(in crate::node) binary_versions: BinaryVersions,
    /// Comparison of the state machine's hashes with the leader's.
    pub(in crate::node) comparison: Comparison,
    /// Hashing of a large state in the background.
    pub(in crate::node) audits: Audits,
    /// The vote on which node has diverged.
    pub(in crate::node) verdict: Verdict,
    /// Running the state machine on another thread.
    pub(in crate::node) executor: Executor,
    pub(in crate::node) snapshots: Snapshots,
    /// Transfer of a state that is kept in a database.
    pub(in crate::node) state_transfer: StateTransfer,
    /// Exports of the state for backups.
    pub(in crate::node) exports: Exports,
    /// The partition replicas on this node.
    pub(in crate::node) replica_host: ReplicaHost,
    /// Scrub and repair of records.
    pub(in crate::node) repair: Repair,
    /// Free disk space for records.
    pub(in crate::node) space: DiskSpace,
    pub(in crate::node) metadata_cache: MetadataCache,
    /// Whether the cluster can rely on this node while an operator stops another node.
    pub(in crate::node) readiness: Readiness,
    /// Persistent problems that the health report shows.
    pub(in crate::node) diagnosis: Diagnosis,
    /// Leadership transfer to a voter that is faster, better connected, or has a higher priority.
    pub(in crate::node) leadership: Leadership,
    /// Graceful shutdown.
    pub(in crate::node) leaving: Leaving,
}

/// Evaluates `$body` for each part in the listed order, and returns an array of the results.
///
/// The first rule supplies the list of fields. The second destructures the struct, so it does not compile if the list lacks a field.
macro_rules! for_each_part {
    ($part:ident in $parts:expr => $body:expr) => {
        for_each_part!($part in $parts => $body;
            time_keeper proposals reads waiting_queries forwards transfers join other_clusters lineages sightings
            member_tracker gossip heartbeat controller_host metadata_watchers lease_timer registrations
            binary_versions comparison audits verdict executor snapshots state_transfer exports
            replica_host repair space metadata_cache readiness diagnosis leadership leaving)
    };
    ($part:ident in $parts:expr => $body:expr; $($field:ident)*) => {{
        let Self { $($field),* } = $parts;
        [$({ let $part = $field; $body }),*]
    }};
}

impl NodeParts {
    /// Starts the parts with what an earlier process has left on the disk.
    ///
    /// `logs` describes the partition logs, without their records, and the free space. `entries` is the Raft log. `rules` has the
    /// name and the supported versions of the state machine.
    pub(in crate::node) fn start(
        config: &Config,
        logs: &Logs<()>,
        entries: &[Entry],
        rules: Rules,
        now: Instant,
    ) -> NodeParts {
        let space_for_records = logs.room();
        NodeParts {
            time_keeper: TimeKeeper::start(now),
            lease_timer: LeaseTimer::new(&rules),
            verdict: Verdict::new(&rules),
            binary_versions: BinaryVersions::new(rules),
            snapshots: Snapshots::start(space_for_records, entries)
                .with_free_log_bytes(logs.space_for_entries),
            replica_host: ReplicaHost::start(config, logs),
            repair: Repair::start(logs, now),
            ..NodeParts::default()
        }
    }

    /// Calls `visit` with each part, always in the same order.
    pub(in crate::node) fn for_each_part(&mut self, mut visit: impl FnMut(&mut dyn Part)) {
        for_each_part!(part in self => visit(part));
    }

    /// Returns the next time at which any part has work.
    pub(in crate::node) fn deadline(&self, cx: &Context) -> Option<Instant> {
        for_each_part!(part in self => part.deadline(cx)).into_iter().flatten().min()
    }
}
