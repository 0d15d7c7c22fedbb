//! The hosts of the production cluster and of the test systems that are made from its backups, and the checks of production.

use std::collections::BTreeSet;
use std::time::Duration;

use rivven_cluster::id::{LogIndex, NodeId};
use rivven_cluster::node::{Config, Lineage, MemoryStorage, Partitioning, Reply};
use rivven_cluster::partition::metadata::FEATURE_LEVEL;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::Rules;

use super::takeover::TakeoverModel;
use crate::cluster::world::identities::node_id;
use crate::components::MarkCounts;
use crate::components::clusters::fleet::Fleet;
use crate::components::clusters::host::{HostNumber, Installation, host_address};
use crate::components::clusters::journal::Journal;

/// Hosts are numbered from 1 to this.
pub(super) const HOST_COUNT: u64 = 10;
/// Lowest feature level at which production records in its log that a test system is only a copy.
const COPIES_RECORDED_LEVEL: u16 = 7;
/// Interval at which the members of production are checked.
const CHECK_INTERVAL_MILLIS: u64 = 200;
/// Time within which a healthy cluster serves again after an action of its operator.
const WAIT_TIMEOUT_MILLIS: u64 = 12_000;

/// All hosts, and what the operator knows about production.
pub(super) struct Site {
    pub(super) fleet: Fleet,
    pub(super) marks: MarkCounts,
    /// Detects when a test system takes a member's place. Production may halt after such a *takeover*.
    pub(super) takeover_model: TakeoverModel,
    /// The lineage (cluster ID and generation) of production, once it has one.
    pub(super) production_lineage: Option<Lineage>,
    /// The host of each member of production.
    pub(super) member_hosts: SortedMap<NodeId, HostNumber>,
    /// Members that the operator has stopped, or is about to remove.
    pub(super) members_expected_down: BTreeSet<NodeId>,
    /// The present and former hosts of the members.
    pub(super) hosts_used_by_production: BTreeSet<HostNumber>,
    /// The configuration, the binary and the disk from which each new node is derived.
    template: Installation,
}

impl Site {
    pub(super) fn new(mut fleet: Fleet) -> Site {
        fleet.dns = (1..=HOST_COUNT).map(|host| (host_address(host), host)).collect();
        // Each node replaces the ID, the address and the peers of this template.
        let mut config = Config::new(node_id(1), host_address(1), BTreeSet::new());
        config.timing.heartbeat_interval = Duration::from_millis(160);
        config.limits.founding_delay = Duration::from_millis(400);
        config.limits.snapshot_entries = fleet.pick(&[4, 30, 1000]);
        config.limits.retained_entries = 2;
        // In one of four runs, production stays at a level at which it does not record copies.
        config.limits.feature_level_max =
            fleet.pick(&[COPIES_RECORDED_LEVEL - 1, FEATURE_LEVEL, FEATURE_LEVEL, FEATURE_LEVEL]);
        config.partitioning = fleet.rng.chance(1, 4).then(Partitioning::default);
        // The initial state machine stands for the installed binary.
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

    /// Returns the installation of a new node, as the `join` command sets it up.
    pub(super) fn new_installation(
        &self,
        id: NodeId,
        host: HostNumber,
        peer_hosts: &[HostNumber],
        expected_lineage: Option<Lineage>,
    ) -> Installation {
        let peers = peer_hosts.iter().copied().filter(|peer| *peer != host).map(host_address).collect();
        let config = Config { id, address: host_address(host), peers, ..self.template.config.clone() };
        Installation { config, expected_lineage, ..self.template.clone() }
    }

    pub(super) fn start_member(&mut self, host: HostNumber, installation: Installation) {
        self.member_hosts.insert(installation.config.id, host);
        self.members_expected_down.remove(&installation.config.id);
        self.hosts_used_by_production.insert(host);
        self.fleet.install_and_start(host, installation);
    }

    pub(super) fn stop_member(&mut self, member: NodeId) {
        self.members_expected_down.insert(member);
        self.fleet.stop_process(self.member_hosts[&member]);
        // Production recognizes a test system as a copy once it has run beside a member for some time. At lower levels,
        // production keeps this knowledge only in memory, so the stop of a member can lose it.
        if self.template.config.limits.feature_level_max < COPIES_RECORDED_LEVEL {
            self.takeover_model.reset_coexistence_except(member);
        }
    }

    pub(super) fn has_member_on(&self, host: HostNumber) -> bool {
        self.member_hosts.values().any(|member_host| *member_host == host)
    }

    /// Returns a copy of the configuration, the binary and the disk of a member.
    pub(super) fn installation_of(&self, member: NodeId) -> Installation {
        self.fleet.installations[&self.member_hosts[&member]].clone()
    }

    /// Returns the hosts of the members that should run.
    pub(super) fn active_member_hosts(&self) -> Vec<HostNumber> {
        self.member_hosts
            .iter()
            .filter(|(member, _)| !self.members_expected_down.contains(member))
            .map(|(_, host)| *host)
            .collect()
    }

    /// Returns whether the member directory of each running member has the current addresses of all members.
    pub(super) fn are_directories_current(&self) -> bool {
        self.active_member_hosts().into_iter().all(|host| {
            let directory = self.fleet.node(host).cluster_state().directory();
            let listed_address = |member: NodeId| match directory.find(member) {
                Some(record) => record.address.clone(),
                // An initial voter that is not listed yet began on the host whose number is its ID.
                None => host_address(member.value()),
            };
            self.member_hosts
                .iter()
                .all(|(member, member_host)| listed_address(*member) == host_address(*member_host))
        })
    }

    /// Returns the host of the leader of production. The test systems have leaders of their own.
    pub(super) fn leader_host(&self) -> Option<HostNumber> {
        let active_hosts = self.active_member_hosts();
        self.fleet.leader_hosts().into_iter().find(|host| active_hosts.contains(host))
    }

    /// Lets time pass, and checks that production loses no member.
    pub(super) fn run_for_millis(&mut self, millis: u64) {
        for _ in 0..millis.div_ceil(CHECK_INTERVAL_MILLIS) {
            self.fleet.run_for_millis(CHECK_INTERVAL_MILLIS);
            if let Some(production_lineage) = self.production_lineage {
                self.takeover_model.observe(&self.fleet, production_lineage, &self.member_hosts);
            }
            if !self.takeover_model.has_seen_takeover {
                self.check_members();
            }
        }
    }

    /// Lets time pass until the condition holds or there is a takeover. Panics with `goal` after a timeout.
    pub(super) fn wait_for(&mut self, goal: &str, mut condition: impl FnMut(&mut Site) -> bool) {
        for _ in 0..WAIT_TIMEOUT_MILLIS / CHECK_INTERVAL_MILLIS {
            if self.takeover_model.has_seen_takeover || condition(self) {
                return;
            }
            self.run_for_millis(CHECK_INTERVAL_MILLIS);
        }
        panic!("no member's place was taken, but production has waited in vain until {goal}");
    }

    /// Checks that production is available: each running member is a ready voter, and applies a new command.
    pub(super) fn check_availability(&mut self) {
        self.wait_for("all of its nodes are ready", |site| {
            let is_ready = |host: &HostNumber| site.fleet.node(*host).health().ready.is_ok();
            site.leader_host().is_some() && site.active_member_hosts().iter().all(is_ready)
        });
        let command_index = self.commit_command();
        self.wait_for("all of its nodes apply a command", |site| {
            // After a takeover, there is no command to wait for.
            let Some(command_index) = command_index else { return true };
            site.active_member_hosts()
                .into_iter()
                .all(|host| site.fleet.processes.applied_index(host) >= command_index)
        });
    }

    /// Proposes commands until one is committed. Returns its log index, or `None` if a takeover has ended the wait.
    fn commit_command(&mut self) -> Option<LogIndex> {
        let mut request_id = None;
        let mut command_index = None;
        self.wait_for("it commits a command", |site| {
            if let Some(pending_id) = request_id {
                let Some(reply) = site.fleet.replies.get(&pending_id) else { return false };
                if let Reply::Done { at: position, .. } = reply {
                    command_index = Some(position.index);
                    return true;
                }
            }
            // This is the first attempt, or a retry after a rejection.
            request_id = site.leader_host().map(|leader_host| site.fleet.propose_command(leader_host));
            false
        });
        command_index
    }

    /// Checks that each member still runs in production, and that production has admitted no node of a test system.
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
                self.hosts_used_by_production.iter().any(|host| host_address(*host) == record.address);
            assert!(
                self.member_hosts.contains_key(&node) && is_on_production_host,
                "production has admitted node {node} of a test system"
            );
        }
    }
}
