//! What is installed on each host: a node ID, a configuration, and versions of the library and of the application.
//!
//! Faults, addresses and traces refer to hosts. Messages and checkers refer to node IDs. The two are equal until an
//! operator joins a host with a token. Hosts are numbered from 1 to `shape.nodes`, followed by one spare host for a
//! clone or a new node.

use core::net::SocketAddr;
use core::ops::RangeInclusive;
use std::collections::BTreeSet;

use rivven_cluster::formation::Founding;
use rivven_cluster::id::{NodeId, PeerName};
use rivven_cluster::node::{Config, Limits};
use rivven_cluster::partition::metadata::FEATURE_LEVEL;
use rivven_cluster::sorted_map::SortedMap;

use super::identities::node_id;
use super::names::Names;
use crate::cluster::app::Application;
use crate::cluster::checkers::Checkers;
use crate::cluster::faults::lost_nodes;
use crate::cluster::scenario::Scenario;
use crate::cluster::scenario::shape::Shape;
use crate::cluster::workload::upgrades::Upgrades;
use crate::kit::faults::Effects;

/// The host of the only initial member, in a run with a *founding record*: the permission to bootstrap that `init` writes.
const INITIAL_MEMBER_HOST: u64 = 1;
/// Size of the range of [process keys](process_key) that each host has.
const PROCESS_KEYS_PER_HOST: u64 = 10_000;

/// Returns the key from which the seed of a process is derived. `process_number` tells the processes of one host apart.
pub(super) fn process_key(host: u64, process_number: u64) -> u64 {
    host * PROCESS_KEYS_PER_HOST + process_number
}

/// The software on all hosts. Times are in milliseconds.
pub(super) struct Roster {
    shape: Shape,
    /// The plan by which the hosts change their release of the application.
    app_upgrades: Upgrades,
    /// Releases are numbered from 1, so this is also their count.
    latest_app_release: u16,
    /// The node of each host that has joined with a token.
    joined_nodes: SortedMap<u64, JoinedNode>,
    /// Hosts on which an operator has installed the latest versions.
    upgraded_hosts: BTreeSet<u64>,
    /// Hosts whose nodes do not start until an operator starts them.
    disabled_hosts: BTreeSet<u64>,
    /// Nodes that never start again, unless their hosts are in `returned_hosts`.
    retired_ids: BTreeSet<u64>,
    /// Hosts whose lost nodes run again although they are retired, beside the cluster that was recovered or restored without them.
    returned_hosts: BTreeSet<u64>,
}

/// What a node has learned when it joined with a token.
struct JoinedNode {
    id: NodeId,
    peers: Vec<PeerName>,
}

/// A planned restart of a host with another version of the library or of the application.
pub(super) struct VersionChange {
    pub(super) at_millis: u64,
    pub(super) host: u64,
}

impl Roster {
    pub(super) fn new(scenario: &Scenario, app: &impl Application) -> Roster {
        let shape = scenario.shape.clone();
        let latest_app_release = app.releases();
        let app_upgrades = Upgrades::draw(scenario.root().child("upgrades", 0), &shape, latest_app_release);
        let spare_host = shape.nodes + 1;
        let disabled_hosts = [spare_host].into();
        Roster {
            shape,
            app_upgrades,
            latest_app_release,
            joined_nodes: SortedMap::new(),
            upgraded_hosts: BTreeSet::new(),
            disabled_hosts,
            retired_ids: BTreeSet::new(),
            returned_hosts: BTreeSet::new(),
        }
    }

    /// Returns the number of the spare host, which is the highest one.
    pub(super) fn spare_host(&self) -> u64 {
        self.shape.nodes + 1
    }

    /// Returns the numbers of all hosts, including the spare one.
    pub(super) fn hosts(&self) -> RangeInclusive<u64> {
        1..=self.spare_host()
    }

    /// Returns the ID of the node on a host.
    pub(super) fn node_id_on(&self, host: u64) -> u64 {
        self.joined_nodes.get(&host).map_or(host, |node| node.id.value())
    }

    /// Returns the earliest time at which the node of a host may start. The spare host may start as soon as it is enabled.
    pub(super) fn first_start_millis(&self, host: u64) -> u64 {
        if host == self.spare_host() { 0 } else { self.shape.first_start_at(host) }
    }

    /// Checks whether the node of a host may start: the host is not disabled, and the node is not retired.
    pub(super) fn may_start(&self, host: u64) -> bool {
        let is_retired =
            self.retired_ids.contains(&self.node_id_on(host)) && !self.has_lost_node_returned(host);
        !self.disabled_hosts.contains(&host) && !is_retired
    }

    /// Lets the lost node of a host start again, until it is retired a second time.
    pub(super) fn mark_lost_node_returned(&mut self, host: u64) {
        self.returned_hosts.insert(host);
    }

    pub(super) fn has_lost_node_returned(&self, host: u64) -> bool {
        self.returned_hosts.contains(&host)
    }

    pub(super) fn disable(&mut self, host: u64) {
        self.disabled_hosts.insert(host);
    }

    pub(super) fn enable(&mut self, host: u64) {
        self.disabled_hosts.remove(&host);
    }

    /// Records that the node of a host never starts again: it was removed or lost, or it refuses to start on its disk.
    pub(super) fn retire(&mut self, host: u64) {
        self.retired_ids.insert(self.node_id_on(host));
        self.returned_hosts.remove(&host);
    }

    /// Installs the latest versions on a host, regardless of the planned upgrades.
    pub(super) fn install_latest_versions(&mut self, host: u64) {
        self.upgraded_hosts.insert(host);
    }

    /// Installs a node that has joined with a token. On any host but the spare one, it replaces the previous node.
    pub(super) fn install_joined_node(
        &mut self,
        host: u64,
        id: NodeId,
        peers: Vec<PeerName>,
        checkers: &mut Checkers,
    ) {
        if host != self.spare_host() {
            checkers.on_replacement(id, self.node_id_on(host));
        }
        self.joined_nodes.insert(host, JoinedNode { id, peers });
        self.install_latest_versions(host);
    }

    /// Returns the planned upgrades and downgrades of the library and of the application.
    pub(super) fn version_changes(&self) -> Vec<VersionChange> {
        let changes = self.shape.version_changes().into_iter().chain(self.app_upgrades.restarts());
        changes.map(|(at_millis, host)| VersionChange { at_millis, host }).collect()
    }

    /// Returns the highest feature level of a process that starts at this time.
    pub(super) fn feature_level_max(&self, host: u64, at_millis: u64) -> u16 {
        if self.upgraded_hosts.contains(&host) {
            FEATURE_LEVEL
        } else {
            self.shape.feature_level_at(host, at_millis)
        }
    }

    /// Returns the release of the application in a process that starts at this time.
    pub(super) fn app_release(&self, host: u64, at_millis: u64) -> u16 {
        if self.upgraded_hosts.contains(&host) {
            self.latest_app_release
        } else {
            self.app_upgrades.release(host, at_millis)
        }
    }

    /// Checks whether a host has run a later release of the application before.
    pub(super) fn was_app_downgraded(&self, host: u64, at_millis: u64) -> bool {
        !self.upgraded_hosts.contains(&host) && self.app_upgrades.was_rolled_back(host, at_millis)
    }

    /// Returns the condition under which the node of a host may bootstrap a cluster.
    pub(super) fn bootstrap_policy(&self, host: u64) -> Founding {
        if !self.shape.has_founding_record {
            Founding::Unrestricted
        } else if host == INITIAL_MEMBER_HOST {
            Founding::ByRecord
        } else {
            Founding::Never
        }
    }

    /// Returns the configuration of a process that supports the feature levels up to `feature_level_max`.
    pub(super) fn config(
        &self,
        host: u64,
        feature_level_max: u16,
        names: Names,
        gossip_address: SocketAddr,
    ) -> Config {
        let shape = &self.shape;
        let id = self.node_id_on(host);
        let advertised_address = names.address_advertised_by(host).to_peer_name();
        let peers = match self.joined_nodes.get(&host) {
            Some(node) => node.peers.iter().filter(|peer| **peer != advertised_address).cloned().collect(),
            None => shape
                .peers(host)
                .into_iter()
                .map(|peer| names.name_in_config(host, peer).to_peer_name())
                .collect(),
        };
        Config {
            id: node_id(id),
            address: advertised_address,
            peers,
            timing: shape.timing(),
            limits: Limits { feature_level_max, ..shape.limits() },
            flow: shape.flow(),
            votes: shape.is_configured_as_voter(id),
            gossip: shape.gossip(host, gossip_address),
            partitioning: shape.partitioning(host, feature_level_max),
        }
    }

    /// Returns the IDs of the nodes that must catch up by the end of the run. The others never serve again under their IDs: they
    /// were removed or refused to start, or their disks were emptied or rolled back.
    pub(super) fn remaining_node_ids(
        &self,
        scenario: &Scenario,
        effects: &Effects,
        checkers: &Checkers,
    ) -> BTreeSet<u64> {
        let effective_faults = scenario.faults.iter().filter(|window| effects.had_effect(window.id));
        let lost_ids = lost_nodes(effective_faults)
            .into_iter()
            .chain(self.retired_ids.iter().copied())
            .chain(checkers.removed_nodes());
        // A joining node is lost, too, if it knows only lost peers.
        let lost_ids = checkers.with_stranded_joiners(&scenario.shape, lost_ids.collect());
        // The spare host counts only if a node has joined on it.
        let hosts = (1..=self.shape.nodes).chain(self.joined_nodes.keys().copied());
        hosts.map(|host| self.node_id_on(host)).filter(|id| !lost_ids.contains(id)).collect()
    }
}
