//! The hosts of production and of its test systems, and the checks of production.

use std::collections::BTreeSet;
use std::time::Duration;

use rivven_cluster::id::NodeId;
use rivven_cluster::node::{Config, Lineage, MemoryStorage, Partitioning, Reply};
use rivven_cluster::partition::metadata::FEATURE_LEVEL;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::Rules;

use super::takeover::TakeoverModel;
use crate::cluster::world::identities::node_id;
use crate::components::MarkCounts;
use crate::components::clusters::fleet::Fleet;
use crate::components::clusters::host::{Installation, address};
use crate::components::clusters::journal::Journal;

/// Hosts are numbered from 1 to this.
pub(super) const HOSTS: u64 = 10;
/// Lowest feature level at which production records in its log that a test system is only a copy.
const COPIES_RECORDED_LEVEL: u16 = 7;
/// Interval at which the members of production are checked, in milliseconds.
const CHECK_INTERVAL_MILLIS: u64 = 200;
/// Time in which a sound cluster serves again after a step of its operator, in milliseconds.
const RECOVERY_TIMEOUT_MILLIS: u64 = 12_000;

pub(super) struct Site {
    pub(super) fleet: Fleet,
    pub(super) marks: MarkCounts,
    pub(super) takeover: TakeoverModel,
    /// The lineage of production, once it has one.
    pub(super) production_lineage: Option<Lineage>,
    /// The host of each member of production.
    pub(super) members: SortedMap<NodeId, u64>,
    /// Members that the operator has stopped, or is about to remove.
    pub(super) stopped_members: BTreeSet<NodeId>,
    /// Hosts that production has used.
    pub(super) used_hosts: BTreeSet<u64>,
    /// The installation from which each new node is derived.
    template: Installation,
}

impl Site {
    pub(super) fn new(mut fleet: Fleet) -> Site {
        fleet.dns = (1..=HOSTS).map(|host| (address(host), host)).collect();
        let mut config = Config::new(node_id(1), address(1), BTreeSet::new());
        config.timing.heartbeat_interval = Duration::from_millis(160);
        config.limits.founding_delay = Duration::from_millis(400);
        config.limits.snapshot_entries = fleet.pick(&[4, 30, 1000]);
        config.limits.retained_entries = 2;
        config.limits.feature_level_max =
            fleet.pick(&[COPIES_RECORDED_LEVEL - 1, FEATURE_LEVEL, FEATURE_LEVEL, FEATURE_LEVEL]);
        config.partitioning = fleet.rng.chance(1, 4).then(Partitioning::default);
        let binary = Journal { rules: Rules::default(), commands: Vec::new() };
        Site {
            fleet,
            marks: MarkCounts::default(),
            takeover: TakeoverModel::default(),
            production_lineage: None,
            members: SortedMap::new(),
            stopped_members: BTreeSet::new(),
            used_hosts: BTreeSet::new(),
            template: Installation { config, binary, disk: MemoryStorage::default(), expected_lineage: None },
        }
    }

    /// Returns a new node, as `join` sets it up: it has the addresses of the members, and their lineage.
    pub(super) fn new_node(
        &self,
        id: NodeId,
        host: u64,
        peers: &[u64],
        lineage: Option<Lineage>,
    ) -> Installation {
        let peers = peers.iter().copied().filter(|peer| *peer != host).map(address).collect();
        let config = Config { id, address: address(host), peers, ..self.template.config.clone() };
        Installation { config, expected_lineage: lineage, ..self.template.clone() }
    }

    pub(super) fn start_member(&mut self, host: u64, installation: Installation) {
        self.members.insert(installation.config.id, host);
        self.stopped_members.remove(&installation.config.id);
        self.used_hosts.insert(host);
        self.fleet.install(host, installation);
    }

    pub(super) fn stop_member(&mut self, member: NodeId) {
        self.stopped_members.insert(member);
        self.fleet.stop(self.members[&member]);
        if self.template.config.limits.feature_level_max < COPIES_RECORDED_LEVEL {
            self.takeover.forget_except(member);
        }
    }

    pub(super) fn has_member_on(&self, host: u64) -> bool {
        self.members.values().any(|member_host| *member_host == host)
    }

    /// Returns a copy of the configuration, the binary and the disk of a member.
    pub(super) fn installation_of(&self, member: NodeId) -> Installation {
        self.fleet.installations[&self.members[&member]].clone()
    }

    /// Returns the hosts of the members that should run.
    pub(super) fn serving_hosts(&self) -> Vec<u64> {
        self.members
            .iter()
            .filter(|(node, _)| !self.stopped_members.contains(node))
            .map(|(_, host)| *host)
            .collect()
    }

    /// Returns whether the directory of each running member has the present addresses of all members.
    pub(super) fn are_addresses_listed(&self) -> bool {
        self.serving_hosts().into_iter().all(|host| {
            let directory = self.fleet.node(host).cluster_state().directory();
            // An initial member that is not listed yet began on the host with its number.
            let listed_address = |node: NodeId| {
                directory.find(node).map_or(address(node.value()), |record| record.address.clone())
            };
            self.members.iter().all(|(node, member_host)| listed_address(*node) == address(*member_host))
        })
    }

    pub(super) fn leader(&self) -> Option<u64> {
        let hosts = self.serving_hosts();
        self.fleet.processes.leaders().into_iter().find(|host| hosts.contains(host))
    }

    /// Lets time pass, and checks that production loses no member.
    pub(super) fn run_for_millis(&mut self, millis: u64) {
        for _ in 0..millis.div_ceil(CHECK_INTERVAL_MILLIS) {
            self.fleet.run_for_millis(CHECK_INTERVAL_MILLIS);
            if let Some(production) = self.production_lineage {
                self.takeover.observe(&self.fleet, production, &self.members);
            }
            if !self.takeover.has_takeover {
                self.check_members();
            }
        }
    }

    /// Waits for something that a sound cluster achieves. Stops waiting after a takeover.
    pub(super) fn wait_for(&mut self, goal: &str, mut condition: impl FnMut(&mut Site) -> bool) {
        for _ in 0..RECOVERY_TIMEOUT_MILLIS / CHECK_INTERVAL_MILLIS {
            if self.takeover.has_takeover || condition(self) {
                return;
            }
            self.run_for_millis(CHECK_INTERVAL_MILLIS);
        }
        panic!("no member's place was taken, but production has waited in vain until {goal}");
    }

    /// Checks that production is available: each running member is a ready voter, and applies a new command.
    pub(super) fn check_service(&mut self) {
        self.wait_for("all of its nodes are ready", |site| {
            let is_ready = |host: &u64| site.fleet.node(*host).health().ready.is_ok();
            site.leader().is_some() && site.serving_hosts().iter().all(is_ready)
        });
        let mut request_id = None;
        let mut commit_index = None;
        self.wait_for("it commits a command", |site| {
            if let Some(id) = request_id {
                let Some(reply) = site.fleet.replies.get(&id) else { return false };
                if let Reply::Done { at, .. } = reply {
                    commit_index = Some(at.index);
                    return true;
                }
            }
            // The first attempt, or a retry after a rejection.
            request_id = site.leader().map(|leader| site.fleet.propose(leader));
            false
        });
        self.wait_for("all of its nodes apply a command", |site| {
            // There is no commit index only if a takeover has ended the previous wait.
            let has_applied = |host| {
                commit_index.is_none_or(|commit_index| site.fleet.processes.applied(host) >= commit_index)
            };
            site.serving_hosts().into_iter().all(has_applied)
        });
    }

    fn check_members(&self) {
        for host in self.serving_hosts() {
            assert!(self.fleet.is_running(host), "no member's place was taken, but host {host} has halted");
            let node = self.fleet.node(host);
            if let Some(lineage) = node.lineage()
                && let Some(production) = self.production_lineage
            {
                assert!(lineage == production, "the member on host {host} has entered another cluster");
            }
        }
        let Some(leader) = self.leader() else { return };
        for (node, record) in self.fleet.node(leader).cluster_state().directory().iter() {
            let is_on_production_host = self.used_hosts.iter().any(|host| address(*host) == record.address);
            assert!(
                self.members.contains_key(&node) && is_on_production_host,
                "production has admitted node {node} of a test system"
            );
        }
    }
}
