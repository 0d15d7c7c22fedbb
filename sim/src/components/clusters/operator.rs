//! Draws what the operator does to the hosts, and the faults that they suffer.
//!
//! The *binary* of a host is modelled by its state machine, a [`Journal`], whose [`Rules`] are its name and supported versions.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::time::Duration;

use rivven_cluster::formation::FormationState;
use rivven_cluster::id::{NodeId, PeerName};
use rivven_cluster::node::{
    Config, Gossip, MemoryStorage, NodeInput, Partitioning, Storage as _, WriteBatch,
};
use rivven_cluster::partition::metadata::FEATURE_LEVEL;
use rivven_cluster::state_machine::Rules;
use rivven_cluster::swim;

use super::fleet::Fleet;
use super::host::{HOST_COUNT, HostNumber, Installation, RecoveryCommand, host_address};
use super::journal::Journal;
use super::tokens::{Admission, TokenRequester};
use super::{requests, strangers};
use crate::cluster::world::identities::node_id;
use crate::components::driver::Driver as _;

const STEP_COUNT: usize = 32;
const FIRST_HOST: HostNumber = 1;
/// Number of times that a step repeats an action that only sends a request or messages.
const BURST_SIZE: usize = 4;
/// Number of consecutive steps without any leader after which a run ends early.
const LEADERLESS_STEPS_MAX: usize = 6;

#[derive(Clone, Copy, Debug)]
enum Action {
    /// Sends a request that changes the members or the metadata.
    AdminRequest,
    /// Sends a request about join tokens.
    TokenRequest,
    /// Sends messages of *strangers*: nodes that run on no host.
    InjectStrangers,
    /// Starts a new node that joins a cluster.
    Join,
    /// Starts another cluster with one voter.
    Bootstrap,
    /// Begins or heals a network partition.
    ToggleIsolation,
    /// Points a host's DNS record at a random host.
    MisdirectDns,
    /// Pauses all processes.
    Pause,
    /// Ends a process abruptly.
    Kill,
    /// Shuts a node down gracefully.
    Leave,
    Restart(RestartChange),
}

/// What happens to a host between two processes.
#[derive(Clone, Copy, Debug)]
enum RestartChange {
    Nothing,
    /// The configured peers change.
    Peers,
    /// A binary with another state machine or other versions is installed.
    Binary,
    /// The disk is emptied.
    Wipe,
    /// The disk is emptied, except for a marker that says that its former state was damaged.
    Damage,
    /// The operator recovers the node as the only member.
    Recover,
    /// The operator backs the node up, and restores it.
    Restore,
}

/// Each action with its weight. A run enables only a random subset, so that it repeats those actions often.
const ACTIONS: [(Action, usize); 16] = [
    (Action::AdminRequest, 8),
    (Action::TokenRequest, 8),
    (Action::InjectStrangers, 2),
    (Action::Join, 3),
    (Action::Bootstrap, 1),
    (Action::ToggleIsolation, 2),
    (Action::MisdirectDns, 2),
    (Action::Pause, 1),
    (Action::Kill, 2),
    (Action::Leave, 1),
    (Action::Restart(RestartChange::Peers), 2),
    (Action::Restart(RestartChange::Binary), 2),
    (Action::Restart(RestartChange::Wipe), 1),
    (Action::Restart(RestartChange::Damage), 2),
    (Action::Restart(RestartChange::Recover), 2),
    (Action::Restart(RestartChange::Restore), 1),
];

struct Operator<'a> {
    fleet: &'a mut Fleet,
    /// What the operator means to install on each host.
    installation_template: Installation,
    /// The chance, in percent, that the operator gets a setting wrong.
    mistake_percent: u64,
    used_ids: BTreeSet<NodeId>,
    token_requester: TokenRequester,
}

/// Sets up one or two clusters, and performs random actions.
pub(super) fn operate(fleet: &mut Fleet) {
    let mut actions = random_action_mix(fleet);
    let template = random_template(fleet);
    let mistake_percent = fleet.pick(&[0, 0, 0, 10, 25]);
    let mut operator = Operator {
        fleet,
        installation_template: template,
        mistake_percent,
        used_ids: BTreeSet::new(),
        token_requester: TokenRequester::default(),
    };
    let voter_count = operator.fleet.pick(&[1, 1, 2, 3, 3, 4]);
    // Sometimes the DNS record of the first host is wrong from the start, most often if that host bootstraps alone.
    if operator.fleet.rng.chance(1, 3 * voter_count) {
        let resolved_host = operator.fleet.random_host();
        operator.fleet.dns.insert(host_address(FIRST_HOST), resolved_host);
    }
    operator.bootstrap(FIRST_HOST..=voter_count);
    let joiner_count = operator.fleet.rng.below(3);
    for host in voter_count + 1..=voter_count + joiner_count {
        operator.install_new_node(host, operator.next_unused_id(), [host_address(FIRST_HOST)].into());
    }
    if operator.fleet.rng.chance(1, 4) {
        // A second cluster runs on the last two hosts. Changed peers can make the clusters meet.
        operator.bootstrap(HOST_COUNT - 1..=HOST_COUNT);
        actions.push(Action::Restart(RestartChange::Peers));
    }
    let warm_up_millis = operator.fleet.pick(&[0, 4000, 9000]);
    operator.fleet.run_for_millis(warm_up_millis);
    let mut leaderless_steps = 0;
    for _ in 0..STEP_COUNT {
        let delay_millis = operator.fleet.pick(&[0, 40, 200, 400, 1000, 3000]);
        operator.fleet.run_for_millis(delay_millis);
        if operator.fleet.rng.chance(1, 8) {
            operator.fleet.reset_dns();
        }
        leaderless_steps = if operator.fleet.leader_hosts().is_empty() { leaderless_steps + 1 } else { 0 };
        if leaderless_steps > LEADERLESS_STEPS_MAX {
            return;
        }
        let action = operator.fleet.pick(&actions);
        let is_burst =
            matches!(action, Action::AdminRequest | Action::TokenRequest | Action::InjectStrangers);
        let repetitions = if is_burst { BURST_SIZE } else { 1 };
        for _ in 0..repetitions {
            operator.perform(action);
        }
    }
}

impl Operator<'_> {
    fn perform(&mut self, action: Action) {
        let fleet = &mut *self.fleet;
        let installed_hosts: Vec<HostNumber> = fleet.installations.keys().copied().collect();
        // Faults and restarts hit `fault_host`. Requests and messages go to `contact_host`, which usually runs a leader.
        let mut fault_host = fleet.random_host();
        if !installed_hosts.contains(&fault_host) {
            fault_host = fleet.pick(&installed_hosts);
        }
        let mut contact_hosts = fleet.leader_hosts();
        if contact_hosts.is_empty() || fleet.rng.chance(1, 6) {
            contact_hosts = fleet.running_hosts();
        }
        if contact_hosts.is_empty() {
            return self.restart(fault_host, RestartChange::Nothing);
        }
        let contact_host = fleet.pick(&contact_hosts);
        let spare_host = (1..=HOST_COUNT).find(|host| !fleet.is_running(*host));
        if fleet.rng.chance(1, 3) {
            fleet.propose_command(contact_host);
        }
        // While it handled the proposal, the node may have finished a graceful shutdown.
        if !fleet.is_running(contact_host) {
            return;
        }
        fleet.print_event(fault_host, format_args!("{action:?}"));
        // Without a spare host, a request takes the place of a join or a bootstrap.
        match (action, spare_host) {
            (Action::AdminRequest, _) | (Action::Join | Action::Bootstrap, None) => {
                requests::send_random(fleet, contact_host)
            }
            (Action::TokenRequest, _) => self.send_token_request(contact_host),
            (Action::InjectStrangers, _) => strangers::inject_random_messages(fleet, contact_host),
            (Action::Join, Some(spare_host)) => {
                self.install_new_node(spare_host, self.next_unused_id(), [host_address(contact_host)].into())
            }
            (Action::Bootstrap, Some(spare_host)) => self.bootstrap(spare_host..=spare_host),
            (Action::ToggleIsolation, _) if fleet.isolated_hosts.is_empty() => {
                fleet.isolated_hosts = [fault_host, fleet.random_host()].into()
            }
            (Action::ToggleIsolation, _) => fleet.isolated_hosts.clear(),
            (Action::MisdirectDns, _) => {
                let resolved_host = fleet.random_host();
                fleet.dns.insert(host_address(fault_host), resolved_host);
                self.restart(fault_host, RestartChange::Nothing);
            }
            (Action::Pause, _) => {
                // The clock jumps, while no process takes a turn.
                let pause = Duration::from_secs(fleet.pick(&[11, 31]));
                fleet.processes.now = fleet.processes.now + pause;
            }
            (Action::Kill, _) => fleet.stop_process(fault_host),
            (Action::Leave, _) => fleet.handle_and_drain(contact_host, NodeInput::leave()),
            (Action::Restart(change), _) => self.restart(fault_host, change),
        }
    }

    fn draw_mistake(&mut self) -> bool {
        self.fleet.rng.chance(self.mistake_percent, 100)
    }

    fn next_unused_id(&self) -> NodeId {
        match self.used_ids.last() {
            Some(highest_id) => node_id(highest_id.value() + 1),
            None => node_id(1),
        }
    }

    /// Installs the initial voters of a cluster on a range of hosts.
    fn bootstrap(&mut self, hosts: RangeInclusive<HostNumber>) {
        for host in hosts.clone() {
            let peers = hosts.clone().filter(|peer| *peer != host).map(host_address).collect();
            self.install_new_node(host, self.next_unused_id(), peers);
        }
    }

    /// Sends a request about tokens, and may start the node that it admits.
    fn send_token_request(&mut self, contact_host: HostNumber) {
        if let Some(Admission { id, host }) = self.token_requester.send(self.fleet, contact_host)
            && !self.used_ids.contains(&id)
            && self.fleet.rng.chance(1, 3)
        {
            self.install_new_node(host, id, [host_address(contact_host)].into());
        }
    }

    /// Installs and starts a new node. Its peers, its binary and whether it has partitions may each be set wrongly.
    fn install_new_node(&mut self, host: HostNumber, id: NodeId, peers: BTreeSet<PeerName>) {
        self.used_ids.insert(id);
        let mut installation = self.installation_template.clone();
        installation.config = Config {
            id,
            address: host_address(host),
            peers,
            votes: self.fleet.rng.chance(2, 3),
            ..installation.config
        };
        if self.draw_mistake() {
            installation.config.peers.insert(host_address(self.fleet.random_host()));
        }
        if self.draw_mistake() {
            installation.binary.rules = random_rules(self.fleet);
        }
        if self.draw_mistake() {
            installation.config.partitioning =
                if installation.config.partitioning.is_some() { None } else { Some(Partitioning::default()) };
        }
        self.fleet.install_and_start(host, installation);
    }

    fn restart(&mut self, mut host: HostNumber, change: RestartChange) {
        // Only a wipe uses this mistake, but each restart draws it.
        let forgets_peers = self.draw_mistake();
        let fleet = &mut *self.fleet;
        let mut installation = fleet.installations[&host].clone();
        // Only a node with a lineage (cluster ID and generation) is recovered or restored. Without a lineage, nodes cannot tell
        // two clusters with the same initial voters apart, so an operator would have to keep them from meeting.
        let has_lineage = fleet
            .processes
            .running
            .get(&host)
            .is_some_and(|process| process.node_machine.lineage().is_some());
        match change {
            RestartChange::Peers => {
                let peer_count = fleet.rng.below(3);
                installation.config.peers =
                    (0..peer_count).map(|_| host_address(fleet.random_host())).collect();
            }
            RestartChange::Binary => {
                installation.binary.rules = random_rules(fleet);
                installation.config.limits.feature_level_max = FEATURE_LEVEL;
            }
            RestartChange::Wipe => {
                installation.disk = MemoryStorage::default();
                if forgets_peers {
                    installation.config.peers.clear();
                }
                if fleet.rng.chance(1, 2) {
                    fleet.isolated_hosts = [host, fleet.random_host()].into();
                }
            }
            RestartChange::Damage => {
                installation.disk = MemoryStorage::default();
                let batch = WriteBatch { standing: Some(FormationState::Damaged), ..WriteBatch::default() };
                installation.disk.write(&batch).expect("memory does not fail");
                if fleet.rng.chance(1, 3) {
                    installation.binary.rules = random_rules(fleet);
                }
            }
            RestartChange::Recover | RestartChange::Restore if has_lineage => {
                let recovery_command = if matches!(change, RestartChange::Recover) {
                    RecoveryCommand::Recover
                } else {
                    RecoveryCommand::Restore
                };
                let gets_new_cluster_id = false;
                fleet.begin_generation(&mut installation, recovery_command, gets_new_cluster_id);
                if fleet.rng.chance(1, 2) {
                    fleet.isolated_hosts = [host].into();
                }
                // The recovered node may move to another host.
                if fleet.rng.chance(1, 2) {
                    host = fleet.random_host();
                    installation.config.address = host_address(host);
                }
            }
            RestartChange::Nothing | RestartChange::Recover | RestartChange::Restore => {}
        }
        fleet.install_and_start(host, installation);
    }
}

/// Draws the list from which a run picks its actions: three basic ones, and each enabled action repeated by its weight.
fn random_action_mix(fleet: &mut Fleet) -> Vec<Action> {
    let mut actions = vec![Action::AdminRequest, Action::Join, Action::Restart(RestartChange::Nothing)];
    for (action, weight) in ACTIONS {
        let is_request = matches!(action, Action::AdminRequest | Action::TokenRequest);
        let is_enabled = if is_request { fleet.rng.chance(1, 2) } else { fleet.rng.chance(1, 3) };
        if is_enabled {
            actions.extend(vec![action; weight]);
        }
    }
    actions
}

/// Draws the installation from which each node is derived. A node replaces the ID, the address and the peers.
fn random_template(fleet: &mut Fleet) -> Installation {
    let mut config = Config::new(node_id(1), host_address(FIRST_HOST), BTreeSet::new());
    config.timing.heartbeat_interval = Duration::from_millis(160);
    // A node waits this long for an existing cluster before it bootstraps a new one.
    config.limits.founding_delay = Duration::from_millis(400);
    // Zero disables the check of a node's own address.
    config.limits.address_cache_time = Duration::from_secs(fleet.rng.below(2));
    // Zero disables the replacement of unresponsive voters.
    config.limits.replace_after = Duration::from_secs(fleet.pick(&[0, 2, 900]));
    config.limits.snapshot_entries = fleet.pick(&[4, 30, 1000]);
    config.limits.retained_entries = 2;
    // Join tokens begin at level 4, and proofs of their possession at level 5.
    config.limits.feature_level_max =
        fleet.pick(&[3, 4, 4, 4, 5, FEATURE_LEVEL, FEATURE_LEVEL, FEATURE_LEVEL, FEATURE_LEVEL]);
    config.partitioning = fleet.rng.chance(1, 2).then(Partitioning::default);
    config.gossip = fleet.rng.chance(1, 6).then(|| Gossip {
        cluster: "sim".parse().expect("a valid name"),
        address: fleet.pick(&["0.0.0.0:1", "[::]:1"]).parse().expect("a valid address"),
        seeds: BTreeSet::new(),
        zone: 0,
        timing: swim::Timing::LAN,
        datagram_max: 1000,
    });
    Installation {
        config,
        binary: Journal { rules: random_rules(fleet), commands: Vec::new() },
        disk: MemoryStorage::default(),
        expected_lineage: None,
    }
}

/// Draws the name and the supported versions of a binary's state machine.
fn random_rules(fleet: &mut Fleet) -> Rules {
    match fleet.pick(&[None, Some("other"), Some("journal"), Some("journal"), Some("journal")]) {
        None => Rules::default(),
        Some(name) => Rules::new(name, fleet.pick(&[1..=1, 1..=2, 1..=3, 2..=3])),
    }
}
