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
pub(super) const HOST_COUNT: u64 = 10;
/// Lowest feature level at which production records in its log that a test system is only a copy.
const COPIES_RECORDED_LEVEL: u16 = 7;
/// Interval at which the members of production are checked, in milliseconds.
const CHECK_INTERVAL_MILLIS: u64 = 200;
/// Time in which a sound cluster serves again after a step of its operator, in milliseconds.
const WAIT_TIMEOUT_MILLIS: u64 = 12_000;

pub(super) struct Site {
    pub(super) fleet: Fleet,
    pub(super) marks: MarkCounts,
    pub(super) takeover_model: TakeoverModel,
    /// The lineage of production, once it has one.
    pub(super) production_lineage: Option<Lineage>,
    /// The host of each member of production.
    pub(super) member_hosts: SortedMap<NodeId, u64>,
    /// Members that the operator has stopped, or is about to remove.
    pub(super) members_expected_down: BTreeSet<NodeId>,
    /// Hosts that production has used.
    pub(super) hosts_used_by_production: BTreeSet<u64>,
    /// The installation from which each new node is derived.
    template: Installation,
}

impl Site {
    pub(super) fn new(mut fleet: Fleet) -> Site {
        fleet.dns = (1..=HOST_COUNT).map(|host| (address(host), host)).collect();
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
            takeover_model: TakeoverModel::default(),
            production_lineage: None,
            member_hosts: SortedMap::new(),
            members_expected_down: BTreeSet::new(),
            hosts_used_by_production: BTreeSet::new(),
            template: Installation { config, binary, disk: MemoryStorage::default(), expected_lineage: None },
        }
    }

    /// Returns a new node, as `join` sets it up: it has the addresses of the members, and their lineage.
    pub(super) fn new_installation(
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
        self.member_hosts.insert(installation.config.id, host);
        self.members_expected_down.remove(&installation.config.id);
        self.hosts_used_by_production.insert(host);
        self.fleet.install(host, installation);
    }

    pub(super) fn stop_member(&mut self, member: NodeId) {
        self.members_expected_down.insert(member);
        self.fleet.stop(self.member_hosts[&member]);
        if self.template.config.limits.feature_level_max < COPIES_RECORDED_LEVEL {
            self.takeover_model.reset_coexistence_except(member);
        }
    }

    pub(super) fn has_member_on(&self, host: u64) -> bool {
        self.member_hosts.values().any(|member_host| *member_host == host)
    }

    /// Returns a copy of the configuration, the binary and the disk of a member.
    pub(super) fn installation_of(&self, member: NodeId) -> Installation {
        self.fleet.installations[&self.member_hosts[&member]].clone()
    }

    /// Returns the hosts of the members that should run.
    pub(super) fn active_member_hosts(&self) -> Vec<u64> {
        self.member_hosts
            .iter()
            .filter(|(member, _)| !self.members_expected_down.contains(member))
            .map(|(_, host)| *host)
            .collect()
    }

    /// Returns whether the directory of each running member has the present addresses of all members.
    pub(super) fn are_directories_current(&self) -> bool {
        self.active_member_hosts().into_iter().all(|host| {
            let directory = self.fleet.node(host).cluster_state().directory();
            // An initial member that is not listed yet began on the host with its number.
            let listed_address = |member: NodeId| {
                directory.find(member).map_or(address(member.value()), |record| record.address.clone())
            };
            self.member_hosts
                .iter()
                .all(|(member, member_host)| listed_address(*member) == address(*member_host))
        })
    }

    pub(super) fn leader_host(&self) -> Option<u64> {
        let hosts = self.active_member_hosts();
        self.fleet.processes.leaders().into_iter().find(|host| hosts.contains(host))
    }

    /// Lets time pass, and checks that production loses no member.
    pub(super) fn run_for_millis(&mut self, millis: u64) {
        for _ in 0..millis.div_ceil(CHECK_INTERVAL_MILLIS) {
            self.fleet.run_for_millis(CHECK_INTERVAL_MILLIS);
            if let Some(production_lineage) = self.production_lineage {
                self.takeover_model.observe(&self.fleet, production_lineage, &self.member_hosts);
            }
            if !self.takeover_model.has_takeover {
                self.check_members();
            }
        }
    }

    /// Waits for something that a sound cluster achieves. Stops waiting after a takeover.
    pub(super) fn wait_for(&mut self, goal: &str, mut condition: impl FnMut(&mut Site) -> bool) {
        for _ in 0..WAIT_TIMEOUT_MILLIS / CHECK_INTERVAL_MILLIS {
            if self.takeover_model.has_takeover || condition(self) {
                return;
            }
            self.run_for_millis(CHECK_INTERVAL_MILLIS);
        }
        panic!("no member's place was taken, but production has waited in vain until {goal}");
    }

    /// Checks that production is available: each running member is a ready voter, and applies a new command.
    pub(super) fn check_availability(&mut self) {
        self.wait_for("all of its nodes are ready", |site| {
            let is_ready = |host: &u64| site.fleet.node(*host).health().ready.is_ok();
            site.leader_host().is_some() && site.active_member_hosts().iter().all(is_ready)
        });
        let mut request_id = None;
        let mut command_index = None;
        self.wait_for("it commits a command", |site| {
            if let Some(id) = request_id {
                let Some(reply) = site.fleet.replies.get(&id) else { return false };
                if let Reply::Done { at, .. } = reply {
                    command_index = Some(at.index);
                    return true;
                }
            }
            // The first attempt, or a retry after a rejection.
            request_id = site.leader_host().map(|leader_host| site.fleet.propose(leader_host));
            false
        });
        self.wait_for("all of its nodes apply a command", |site| {
            // There is no commit index only if a takeover has ended the previous wait.
            let has_applied = |host| {
                command_index.is_none_or(|command_index| site.fleet.processes.applied(host) >= command_index)
            };
            site.active_member_hosts().into_iter().all(has_applied)
        });
    }

    fn check_members(&self) {
        for host in self.active_member_hosts() {
            assert!(self.fleet.is_running(host), "no member's place was taken, but host {host} has halted");
            let node = self.fleet.node(host);
            if let Some(lineage) = node.lineage()
                && let Some(production_lineage) = self.production_lineage
            {
                assert!(
                    lineage == production_lineage,
                    "the member on host {host} has entered another cluster"
                );
            }
        }
        let Some(leader_host) = self.leader_host() else { return };
        for (node, record) in self.fleet.node(leader_host).cluster_state().directory().iter() {
            let is_on_production_host =
                self.hosts_used_by_production.iter().any(|host| address(*host) == record.address);
            assert!(
                self.member_hosts.contains_key(&node) && is_on_production_host,
                "production has admitted node {node} of a test system"
            );
        }
    }
}
