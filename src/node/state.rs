//! The parts of a node, and the single list through which they all receive events and timeouts.

use serde::{Deserialize, Serialize};

use super::Config;
use super::audits::Audits;
use super::cluster_time::TimeKeeper;
use super::comparison::Comparison;
use super::context::Context;
use super::diagnosis::Diagnosis;
use super::executor::Executor;
use super::export::Exports;
use super::features::Registrations;
use super::fetch::Fetch;
use super::gossip::GossipState;
use super::lease_timer::LeaseTimer;
use super::leaving::Leaving;
use super::membership::changes::MemberTracker;
use super::membership::join::JoinState;
use super::other_cluster::OtherClusters;
use super::part::Part;
use super::partitions::controller::Control;
use super::partitions::heartbeat::HeartbeatTimer;
use super::partitions::repair::Repair;
use super::partitions::replicas::ReplicaHost;
use super::readiness::Readiness;
use super::requests::forward::Forwards;
use super::requests::metadata_cache::MetadataCache;
use super::requests::metadata_watch::MetadataWatchers;
use super::requests::proposals::Proposals;
use super::requests::reads::Reads;
use super::rules::BinaryVersions;
use super::snapshots::Snapshots;
use super::snapshots::transfer::Transfers;
use crate::application::state_machine::Rules;
use crate::base::time::Instant;
use crate::partition::log::Logs;
use crate::raft::Entry;

/// State of all parts.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct State {
    pub(super) time_keeper: TimeKeeper,
    pub(super) proposals: Proposals,
    pub(super) reads: Reads,
    pub(super) forwards: Forwards,
    pub(super) transfers: Transfers,
    pub(super) join: JoinState,
    pub(super) other_clusters: OtherClusters,
    pub(super) tracker: MemberTracker,
    pub(super) gossiping: GossipState,
    pub(super) heartbeat: HeartbeatTimer,
    pub(super) control: Control,
    pub(super) watchers: MetadataWatchers,
    pub(super) lease_timer: LeaseTimer,
    pub(super) registrations: Registrations,
    pub(super) programs: BinaryVersions,
    pub(super) comparison: Comparison,
    pub(super) audits: Audits,
    pub(super) executor: Executor,
    pub(super) snapshots: Snapshots,
    pub(super) fetch: Fetch,
    pub(super) exports: Exports,
    pub(super) replica_host: ReplicaHost,
    pub(super) repair: Repair,
    pub(super) metadata_cache: MetadataCache,
    pub(super) readiness: Readiness,
    pub(super) diagnosis: Diagnosis,
    pub(super) leaving: Leaving,
}

/// Evaluates an expression for each part of a state, in this order. It does not compile if a field of [`State`] is missing.
macro_rules! for_each_part {
    ($part:ident in $state:expr => $body:expr) => {
        for_each_part!($part in $state => $body;
            time_keeper proposals reads forwards transfers join other_clusters tracker gossiping heartbeat
            control watchers lease_timer registrations programs comparison audits executor snapshots fetch exports
            replica_host repair metadata_cache readiness diagnosis leaving)
    };
    ($part:ident in $state:expr => $body:expr; $($field:ident)*) => {{
        let State { $($field),* } = $state;
        [$({ let $part = $field; $body }),*]
    }};
}

impl State {
    /// Starts the parts with what an earlier process has left on the disk.
    pub(super) fn start(
        config: &Config,
        logs: &Logs<()>,
        entries: &[Entry],
        rules: Rules,
        now: Instant,
    ) -> State {
        State {
            time_keeper: TimeKeeper::start(now),
            lease_timer: LeaseTimer::start(&rules),
            programs: BinaryVersions::start(rules),
            snapshots: Snapshots::start(logs.room(), entries),
            replica_host: ReplicaHost::start(config, logs),
            repair: Repair::start(config, logs, now),
            ..State::default()
        }
    }

    /// Passes an event to all parts.
    pub(super) fn each(&mut self, mut handle: impl FnMut(&mut dyn Part)) {
        for_each_part!(part in self => handle(part));
    }

    /// Returns the next time at which any part has work.
    pub(super) fn deadline(&self, cx: &Context) -> Option<Instant> {
        for_each_part!(part in self => part.deadline(cx)).into_iter().flatten().min()
    }
}
