//! Performs random actions of an operator on the production cluster, and on the test systems beside it.
//!
//! A *test system* is a cluster that the operator recovers or restores from a backup of production, as a drill. That begins
//! a later *generation* of the cluster. If a test system takes the address or the ID of a stopped member (a *takeover*), it
//! *supersedes* the nodes of production, and they halt. A *lineage* is a cluster ID with a generation.

use rivven_cluster::id::NodeId;
use rivven_cluster::node::{Caller, Lineage, Reply, Request, Storage as _};
use rivven_cluster::raft::Step;

use super::marks::Mark;
use super::site::{HOST_COUNT, Site};
use super::takeover::TakeoverModel;
use crate::cluster::world::identities::node_id;
use crate::components::clusters::host::{HostNumber, Installation, RecoveryCommand, host_address};

const ACTION_COUNT: usize = 12;
/// Time within which the nodes that a recovery has left behind contact the recovered cluster.
const CONTACT_TIMEOUT_MILLIS: u64 = 1000;
/// Time within which a superseded node halts after it has contacted its successor.
const HALT_TIMEOUT_MILLIS: u64 = 7000;
/// Downtime of a member after which its recovered copy could pass for its successor.
const LONG_DOWNTIME_MILLIS: u64 = 4000;

#[derive(Clone, Copy, Debug)]
enum Action {
    BackUp,
    /// A new member joins, and an old one is removed.
    Replace,
    /// A member restarts on another host.
    Move,
    Restart,
    RestartAll,
    /// A member is cut off from the others, but not from the test systems.
    Isolate,
    /// A test system starts from a backup of production.
    StartTestSystem,
    /// A new node joins a test system.
    JoinTestSystem,
    /// A test system uses the host of a member that is down.
    BorrowHost,
    /// Production loses all members but one.
    Disaster,
}

/// Each action with its weight.
const ACTION_WEIGHTS: [(Action, usize); 10] = [
    (Action::BackUp, 1),
    (Action::Replace, 4),
    (Action::Move, 1),
    (Action::Restart, 4),
    (Action::RestartAll, 2),
    (Action::Isolate, 2),
    (Action::StartTestSystem, 4),
    (Action::JoinTestSystem, 3),
    (Action::BorrowHost, 1),
    (Action::Disaster, 1),
];

/// A member of the generation that a disaster has ended.
#[derive(Clone)]
struct LostNode {
    host: HostNumber,
    installation: Installation,
}

struct Operator<'a> {
    site: &'a mut Site,
    /// Backups of the members of production, from various times.
    backups: Vec<Installation>,
    /// The highest node ID that production has used.
    highest_node_id: u64,
}

/// Sets up production, and performs random actions.
pub(super) fn operate(site: &mut Site) {
    let actions: Vec<Action> =
        ACTION_WEIGHTS.into_iter().flat_map(|(action, weight)| vec![action; weight]).collect();
    let mut operator = Operator { site, backups: Vec::new(), highest_node_id: 0 };
    operator.bootstrap();
    for _ in 0..ACTION_COUNT {
        let action = operator.site.fleet.pick(&actions);
        operator.perform(action);
        let delay_millis = operator.site.fleet.pick(&[0, 1000, 4000, 4000, 8000]);
        operator.site.run_for_millis(delay_millis);
        operator.site.check_availability();
        if operator.site.takeover_model.has_seen_takeover {
            operator.resume_production();
        }
    }
}

impl Operator<'_> {
    fn perform(&mut self, action: Action) {
        let member = self.random_member();
        self.site.fleet.print_event(self.site.member_hosts[&member], format_args!("{action:?}"));
        match action {
            Action::BackUp => self.back_up(),
            Action::Replace => self.replace_member(member),
            Action::Move => {
                let host = self.vacate_random_host();
                self.site.stop_member(member);
                self.start_member_on(member, host);
            }
            Action::Restart => self.restart(&[member]),
            Action::RestartAll => self.restart(&self.member_ids()),
            Action::Isolate => self.isolate(member),
            Action::StartTestSystem => {
                let host = self.vacate_random_host();
                self.start_test_system(host);
            }
            Action::JoinTestSystem => self.join_test_system(),
            Action::BorrowHost => self.borrow_host(member),
            Action::Disaster => self.recover_from_disaster(member),
        }
    }

    fn member_ids(&self) -> Vec<NodeId> {
        self.site.member_hosts.keys().copied().collect()
    }

    fn random_member(&mut self) -> NodeId {
        let members = self.member_ids();
        self.site.fleet.pick(&members)
    }

    /// Returns a host without a member, and stops any test system on it. Prefers *retired* hosts: idle ones that had a member.
    fn vacate_random_host(&mut self) -> HostNumber {
        let site = &mut *self.site;
        let mut candidates: Vec<HostNumber> =
            (1..=HOST_COUNT).filter(|host| !site.has_member_on(*host)).collect();
        let is_retired =
            |host: &HostNumber| site.hosts_used_by_production.contains(host) && !site.fleet.is_running(*host);
        let retired_hosts: Vec<HostNumber> = candidates.iter().copied().filter(is_retired).collect();
        if !retired_hosts.is_empty() && site.fleet.rng.chance(2, 3) {
            candidates = retired_hosts;
        }
        let host = site.fleet.pick(&candidates);
        site.fleet.stop_process(host);
        host
    }

    /// Bootstraps production with all of its members, or with one that the others join.
    fn bootstrap(&mut self) {
        let member_count = self.site.fleet.pick(&[3, 3, 3, 5]);
        let initial_voter_count = self.site.fleet.pick(&[1, member_count]);
        // An initial voter has the number of its host as its ID.
        self.highest_node_id = initial_voter_count;
        let initial_hosts: Vec<HostNumber> = (1..=initial_voter_count).collect();
        for host in initial_hosts.iter().copied() {
            let expected_lineage = None;
            self.site.start_member(
                host,
                self.site.new_installation(node_id(host), host, &initial_hosts, expected_lineage),
            );
        }
        self.site.wait_for("it has a lineage", |site| {
            site.production_lineage = site.fleet.node(initial_hosts[0]).lineage();
            site.production_lineage.is_some()
        });
        for host in initial_voter_count + 1..=member_count {
            self.add_member(host);
        }
        self.site.check_availability();
        self.back_up();
    }

    fn back_up(&mut self) {
        let member = self.random_member();
        self.backups.push(self.site.installation_of(member));
    }

    fn add_member(&mut self, host: HostNumber) {
        self.highest_node_id += 1;
        let site = &mut *self.site;
        let peer_hosts: Vec<HostNumber> = site.member_hosts.values().copied().collect();
        site.start_member(
            host,
            site.new_installation(node_id(self.highest_node_id), host, &peer_hosts, site.production_lineage),
        );
        site.check_availability();
    }

    /// Starts a stopped member on a host.
    fn start_member_on(&mut self, member: NodeId, host: HostNumber) {
        let mut installation = self.site.installation_of(member);
        installation.config.address = host_address(host);
        self.site.start_member(host, installation);
    }

    fn restart(&mut self, members: &[NodeId]) {
        for member in members {
            self.site.stop_member(*member);
        }
        let downtime_millis = self.site.fleet.pick(&[0, 1000, 6000]);
        self.site.run_for_millis(downtime_millis);
        for member in members {
            if downtime_millis > LONG_DOWNTIME_MILLIS
                && self.site.takeover_model.has_recognized_copy_of(&self.site.fleet, *member)
            {
                self.site.marks.add(Mark::CopyOutlivedMember, 1);
            }
            self.start_member_on(*member, self.site.member_hosts[member]);
            let delay_millis = self.site.fleet.pick(&[0, 0, 1000, 5000]);
            self.site.run_for_millis(delay_millis);
        }
    }

    fn isolate(&mut self, member: NodeId) {
        let site = &mut *self.site;
        // All other members form one side of the partition, so the test systems are on the side of this member.
        site.fleet.isolated_hosts =
            site.member_hosts.iter().filter(|(id, _)| **id != member).map(|(_, host)| *host).collect();
        let duration_millis = site.fleet.pick(&[2000, 3600, 6000]);
        site.run_for_millis(duration_millis);
        site.fleet.isolated_hosts.clear();
    }

    /// Adds a member and removes one. A third member may miss the removal, and return when a test system has the retired host.
    fn replace_member(&mut self, member: NodeId) {
        let host = self.vacate_random_host();
        self.add_member(host);
        if self.site.takeover_model.has_seen_takeover {
            self.resume_production();
        }
        let other_member = self.random_member();
        let misses_removal = other_member != member
            && self.site.fleet.rng.chance(1, 3)
            && !self.site.takeover_model.has_copy_of(&self.site.fleet, other_member);
        if misses_removal {
            self.site.stop_member(other_member);
        }
        let retired_host = self.site.member_hosts[&member];
        self.remove_member(member);
        if misses_removal {
            self.start_test_system(retired_host);
            self.start_member_on(other_member, self.site.member_hosts[&other_member]);
        }
    }

    fn remove_member(&mut self, member: NodeId) {
        let site = &mut *self.site;
        let member_host = site.member_hosts[&member];
        // The member halts when it learns of its removal, and may lead until then.
        site.members_expected_down.insert(member);
        site.wait_for("it removes a member", |site| {
            let remaining_hosts = site.active_member_hosts();
            let is_in_production = |host: &HostNumber| *host == member_host || remaining_hosts.contains(host);
            if let Some(leader_host) = site.fleet.leader_hosts().into_iter().find(is_in_production) {
                let request = Request::ChangeMembers(vec![Step::Remove(member)]);
                site.fleet.send_request(leader_host, Caller::Operator, request);
            }
            let has_applied_removal =
                |host| site.fleet.node(host).cluster_state().directory().find(member).is_none();
            remaining_hosts.into_iter().all(has_applied_removal)
        });
        site.stop_member(member);
        site.member_hosts.remove(&member);
    }

    /// Starts a test system from a backup.
    fn start_test_system(&mut self, host: HostNumber) {
        let fleet = &mut self.site.fleet;
        let mut installation = fleet.pick(&self.backups);
        let recovery_command = fleet.pick(&[RecoveryCommand::Recover, RecoveryCommand::Restore]);
        let gets_new_cluster_id = fleet.rng.chance(1, 3);
        installation.config.address = host_address(host);
        fleet.begin_generation(&mut installation, recovery_command, gets_new_cluster_id);
        fleet.install_and_start(host, installation);
        let lineage = fleet.node(host).lineage().expect("a backup of production has a lineage");
        let keeps_member_id = recovery_command == RecoveryCommand::Recover;
        self.site.takeover_model.add_test_system(lineage, keeps_member_id);
        self.site.marks.add_if(Mark::Independent, gets_new_cluster_id);
        self.site.marks.add_if(Mark::RetiredHost, self.site.hosts_used_by_production.contains(&host));
    }

    /// Adds a node to a test system, or starts a test system if none has a leader.
    ///
    /// The new node may get the ID of a member of production.
    fn join_test_system(&mut self) {
        let host = self.vacate_random_host();
        let site = &mut *self.site;
        let mut leader_hosts = site.fleet.leader_hosts();
        leader_hosts.retain(|leader_host| site.fleet.node(*leader_host).lineage() != site.production_lineage);
        if leader_hosts.is_empty() {
            return self.start_test_system(host);
        }
        let leader_host = site.fleet.pick(&leader_hosts);
        let leader = site.fleet.node(leader_host);
        // An ID is unused if it belongs to no current, suspended or removed member.
        let is_unused =
            |id: &NodeId| leader.membership().is_some_and(|membership| !membership.has_known(*id));
        let id = (1..=u64::MAX).map(node_id).find(is_unused).expect("few IDs are used");
        let joiner = site.new_installation(id, host, &[leader_host], leader.lineage());
        site.fleet.install_and_start(host, joiner);
        site.marks.add(Mark::DrillJoined, 1);
        site.marks.add_if(Mark::RetiredHost, site.hosts_used_by_production.contains(&host));
    }

    /// Runs a test system on a member's host for a while, and then starts the member there again.
    fn borrow_host(&mut self, member: NodeId) {
        let host = self.site.member_hosts[&member];
        self.site.stop_member(member);
        let installation = self.site.fleet.installations[&host].clone();
        self.start_test_system(host);
        self.site.run_for_millis(HALT_TIMEOUT_MILLIS);
        self.site.start_member(host, installation);
    }

    /// Stops the test systems, and resumes the members that one of them has halted.
    fn resume_production(&mut self) {
        let site = &mut *self.site;
        for host in site.fleet.running_hosts() {
            if !site.has_member_on(host) {
                site.fleet.stop_process(host);
            }
        }
        // Members that have already seen the takeover still halt, and make the others halt.
        site.run_for_millis(HALT_TIMEOUT_MILLIS);
        let mut has_undone_halt = false;
        for (member, host) in site.member_hosts.clone() {
            site.stop_member(member);
            let installation = site.fleet.installations.get_mut(&host).expect("a member has a host");
            if undo_halt(installation) {
                has_undone_halt = true;
            }
        }
        for member in self.member_ids() {
            self.start_member_on(member, self.site.member_hosts[&member]);
        }
        self.site.marks.add_if(Mark::Displaced, has_undone_halt);
        self.site.takeover_model = TakeoverModel::default();
        self.site.check_availability();
        self.site.marks.add_if(Mark::ResumedProduction, has_undone_halt);
    }

    /// Loses all members, and begins a new generation from the disk or a backup of `survivor`.
    ///
    /// The lost nodes then return and must halt, and production grows to its former size.
    fn recover_from_disaster(&mut self, survivor: NodeId) {
        let member_count = self.site.member_hosts.len();
        // Right after a move, the other members do not know the new address, so the lost nodes might never meet their successor.
        let can_lost_nodes_connect = self.site.are_directories_current();
        for member in self.member_ids() {
            self.site.stop_member(member);
        }
        let recovery_command = self.site.fleet.pick(&[
            RecoveryCommand::Recover,
            RecoveryCommand::Recover,
            RecoveryCommand::Restore,
        ]);
        let mut installation = self.site.installation_of(survivor);
        let moves_to_new_host =
            recovery_command == RecoveryCommand::Recover && self.site.fleet.rng.chance(1, 2);
        // The new generation replaces one node, and takes its host unless it moves. A backup can be restored over any member.
        let replaced_member =
            if recovery_command == RecoveryCommand::Restore { self.random_member() } else { survivor };
        let host = if moves_to_new_host {
            self.vacate_random_host()
        } else {
            self.site.member_hosts[&replaced_member]
        };
        installation.config.address = host_address(host);
        // If both the survivor and a lost node moved, they could not find each other.
        let may_lost_nodes_move = !moves_to_new_host && replaced_member == survivor;
        let mut lost_nodes = Vec::new();
        for member in self.member_ids().into_iter().filter(|member| *member != replaced_member) {
            let mut lost_installation = self.site.installation_of(member);
            if may_lost_nodes_move && self.site.fleet.rng.chance(1, 3) {
                let new_host = self.vacate_random_host();
                lost_installation.config.address = host_address(new_host);
                // This also keeps later calls of `vacate_random_host` from choosing the same host.
                self.site.member_hosts.insert(member, new_host);
            }
            lost_nodes
                .push(LostNode { host: self.site.member_hosts[&member], installation: lost_installation });
        }
        let site = &mut *self.site;
        // The test systems are generations of the lost cluster too, so they must not meet the new one.
        for host in site.fleet.running_hosts() {
            site.fleet.stop_process(host);
        }
        // Generations are ordered by the wall clock, so the wait makes the new one the latest.
        site.run_for_millis(1000);
        let gets_new_cluster_id = false;
        site.fleet.begin_generation(&mut installation, recovery_command, gets_new_cluster_id);
        let lost_lineage = site.production_lineage.take().expect("production has a lineage");
        site.member_hosts.clear();
        site.takeover_model = TakeoverModel::default();
        site.start_member(host, installation);
        site.production_lineage = site.fleet.node(host).lineage();
        if can_lost_nodes_connect {
            self.restart_lost_nodes(lost_lineage, lost_nodes);
        }
        while self.site.member_hosts.len() < member_count {
            let host = self.vacate_random_host();
            self.add_member(host);
        }
        self.backups.clear();
        self.back_up();
    }

    /// Starts the lost nodes, and checks that they halt.
    ///
    /// In a second round, the operator may undo their halts. They must then halt again.
    fn restart_lost_nodes(&mut self, lost_lineage: Lineage, mut lost_nodes: Vec<LostNode>) {
        let site = &mut *self.site;
        let round_count = site.fleet.pick(&[1, 2]);
        for round in 0..round_count {
            let is_second_round = round > 0;
            for LostNode { host, mut installation } in lost_nodes.clone() {
                // In the first round, the node has not halted yet, so there is nothing to undo.
                let had_halted = undo_halt(&mut installation);
                assert_eq!(had_halted, is_second_round, "the disk of host {host} records why it has halted");
                site.fleet.install_and_start(host, installation);
            }
            site.run_for_millis(CONTACT_TIMEOUT_MILLIS);
            let mut request_ids = Vec::new();
            // Each lost node that still runs gets one command per second.
            for _ in 0..HALT_TIMEOUT_MILLIS / 1000 {
                for host in site.fleet.hosts_with_lineage(lost_lineage) {
                    request_ids.push(site.fleet.propose_command(host));
                }
                site.run_for_millis(1000);
            }
            let is_acknowledged = |id| matches!(site.fleet.replies.get(id), Some(Reply::Done { .. }));
            assert!(
                !request_ids.iter().any(is_acknowledged),
                "lost nodes have acknowledged a command beside their successor"
            );
            assert!(
                site.fleet.hosts_with_lineage(lost_lineage).is_empty(),
                "lost nodes still run beside their successor"
            );
            let mark = if is_second_round { Mark::ResumedBesideProduction } else { Mark::LostNodesHalted };
            site.marks.add(mark, 1);
            // The next round starts from the disks as this one has left them.
            for LostNode { host, installation } in &mut lost_nodes {
                *installation = site.fleet.installations[host].clone();
            }
        }
    }
}

/// Undoes the halt of a superseded node, as the `resume` command does. Returns whether there was a halt to undo.
fn undo_halt(installation: &mut Installation) -> bool {
    let durable_state = installation.disk.recover().expect("memory does not fail");
    let Some(resume_batch) = durable_state.resume() else { return false };
    installation.disk.write(&resume_batch).is_ok()
}
