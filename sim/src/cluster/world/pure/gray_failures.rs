//! Injects [gray failures](Ailment), and checks at the end of each that the nodes have reported it or recovered from it.

use rivven_cluster::id::NodeId;
use rivven_cluster::node::{Lane, Message, Node};
use rivven_cluster::raft::{self, Body};

use super::lifecycle::RESTART_DELAY_MILLIS;
use super::network::link_down;
use super::{World, index_of};
use crate::cluster::app::{Application, Recorded};
use crate::cluster::checkers::{Exemption, Rule};
use crate::cluster::storage::block_device::Cut;
use crate::cluster::world::names::Address;
use crate::kit::faults::{Ailment, Fault, FaultKind, Window};
use crate::kit::rule::broken;
use crate::kit::runtime::MILLISECOND;

/// Time for which a name is stale, in milliseconds.
const STALE_NAME_MILLIS: u64 = 2500;
/// Time within which a node must report a problem, in maximum election timeouts.
const DIAGNOSIS_TIMEOUTS: u64 = 14;

impl<A: Application> World<A> {
    /// Returns the window of this gray failure and its host, while it lasts.
    fn active_gray_failure(&self, wanted_failure: Ailment) -> Option<(&Window, u64)> {
        let window = &self.scenario.faults[self.gray_failure_index?];
        let Fault::Ailment { node: host, what: failure } = window.fault else { return None };
        (failure == wanted_failure).then_some((window, host))
    }

    fn has_gray_failure(&self, host: u64, failure: Ailment) -> bool {
        self.active_gray_failure(failure).is_some_and(|(_, node)| node == host)
    }

    /// Returns when a write of a host completes that would otherwise complete at `completes_at`.
    pub(super) fn delay_write(&mut self, host: u64, completes_at: u64) -> u64 {
        if self.active_gray_failure(Ailment::SlowDisks).is_some() {
            return completes_at + self.scenario.shape.election_max * MILLISECOND;
        }
        match self.active_gray_failure(Ailment::HungDisk) {
            // The write hangs until a millisecond after the fault.
            Some((window, node)) if node == host => completes_at.max((window.ends + 1) * MILLISECOND),
            _ => completes_at,
        }
    }

    pub(super) fn blocks_gossip(&self, from: u64, to: u64) -> bool {
        self.has_gray_failure(from, Ailment::ClosedGossipPort)
            || self.has_gray_failure(to, Ailment::ClosedGossipPort)
    }

    /// Returns the host that `from` reaches when it dials the name of `host`, if any.
    pub(super) fn dialed_host(&self, from: u64, host: u64) -> Option<u64> {
        if let Some((window, node)) = self.active_gray_failure(Ailment::StaleName)
            && node == host
            && self.now < (window.begins + STALE_NAME_MILLIS) * MILLISECOND
        {
            let wrong_host = self.stale_name_target(host);
            return (wrong_host != from).then_some(wrong_host);
        }
        if self.has_gray_failure(host, Ailment::Nat) { None } else { Some(host) }
    }

    /// Returns the host that receives a message, or `None` if a gray failure drops it.
    ///
    /// The sender has dialed the name of `host`, and node `id` has answered. With a stale name, that node is on another
    /// host.
    pub(super) fn receiving_host(&self, host: u64, id: u64, message: &Message) -> Option<u64> {
        let has_entries = matches!(message, Message::Raft(raft::Message { body: Body::Append { .. }, .. }));
        // On this lane, a leader receives only the requests and acknowledgements of its followers.
        let has_snapshot = message.lane() == Lane::Snapshot && !self.is_leader(host);
        if self.has_gray_failure(host, Ailment::Starved) && (has_entries || has_snapshot) {
            return None;
        }
        let follows_stale_name = self.has_gray_failure(host, Ailment::StaleName)
            && id == self.configured_id(self.stale_name_target(host));
        Some(if follows_stale_name { self.stale_name_target(host) } else { host })
    }

    /// Returns the host to which the stale name of `host` leads.
    fn stale_name_target(&self, host: u64) -> u64 {
        host % self.scenario.shape.nodes + 1
    }

    fn running_nodes(&self) -> impl Iterator<Item = (u64, &Node<Recorded<A::Machine>>)> {
        (1..=self.scenario.shape.nodes).filter_map(|host| Some((host, self.hosts[index_of(host)].node()?)))
    }

    /// Begins a gray failure, if all nodes have recovered from the earlier faults.
    pub(super) fn begin_gray_failure(&mut self, fault_index: usize, host: u64, failure: Ailment) {
        let ready_count = self.running_nodes().filter(|(_, node)| node.health().ready.is_ok()).count();
        if u64::try_from(ready_count) != Ok(self.scenario.shape.nodes) {
            return;
        }
        self.gray_failure_index = Some(fault_index);
        self.effects.count(self.scenario.faults[fault_index].id, FaultKind::Ailment);
        let leader =
            self.running_nodes().find(|(_, node)| node.has_committed_in_its_term()).map(|(leader, _)| leader);
        match failure {
            Ailment::SlowDisks => {
                if let Some(leader) = leader {
                    self.restart_host(leader);
                }
            }
            Ailment::StaleName => {
                self.restart_host(host);
                self.break_connections_to(host);
            }
            Ailment::Nat => self.break_connections_to(host),
            Ailment::HungDisk | Ailment::ClosedGossipPort | Ailment::Starved => {}
        }
    }

    fn restart_host(&mut self, host: u64) {
        self.end_process(host, Cut::Killed);
        self.schedule_start(host, RESTART_DELAY_MILLIS);
    }

    fn break_connections_to(&mut self, host: u64) {
        for other in (1..=self.scenario.shape.nodes).filter(|other| *other != host) {
            let Some(process) = &mut self.host(other).process else { continue };
            let lost_addresses: Vec<Address> =
                process.connections.extract_if(.., |to, _| to.node == host).map(|(to, _)| to).collect();
            for address in lost_addresses {
                self.deliver(other, link_down(address));
                self.schedule_dial(other, address);
            }
        }
    }

    pub(super) fn end_gray_failure(&mut self, host: u64, failure: Ailment) {
        if self.gray_failure_index.is_some() {
            if failure == Ailment::SlowDisks && self.may_be_transferring_leadership() {
                self.checkers.exempt(Exemption::SlowHandOver);
            }
            let verdict =
                self.check_diagnosis(host, failure).or_else(|reason| broken(Rule::Diagnosis, reason));
            self.checkers.record_check(Rule::Diagnosis, verdict);
        }
        self.gray_failure_index = None;
    }

    /// Checks whether a leadership transfer may still be in progress on slow disks. It takes three writes, each as long
    /// as an election timeout. A fourth timeout is the margin.
    fn may_be_transferring_leadership(&self) -> bool {
        self.now < self.last_transfer_request_at + 4 * self.scenario.shape.election_max * MILLISECOND
    }

    /// Checks that the nodes report this failure of `host` or have recovered from it, and that they raise no false alarm.
    fn check_diagnosis(&self, host: u64, failure: Ailment) -> Result<(), String> {
        let id = NodeId::new(self.roster.id(host));
        let problems: Vec<_> = self
            .running_nodes()
            .flat_map(|(reporter, node)| {
                node.health().problems.into_iter().map(move |problem| (reporter, problem))
            })
            .collect();
        let is_reported_by_host =
            |kind| problems.iter().any(|(reporter, problem)| *reporter == host && problem.kind() == kind);
        let is_reported_about_host =
            |kind| problems.iter().any(|(_, problem)| problem.kind() == kind && problem.peer() == id);
        let affected_node =
            self.running_nodes().find(|(reporter, _)| *reporter == host).map(|(_, node)| node);
        let leader = self.running_nodes().map(|(_, node)| node).find(|node| node.has_committed_in_its_term());
        let hung_after_millis = self.scenario.shape.election_max * DIAGNOSIS_TIMEOUTS;
        let is_diagnosed = match failure {
            Ailment::HungDisk => {
                let is_too_early =
                    |node: &Node<_>| node.health().write_time.as_millis() < hung_after_millis.into();
                is_reported_by_host("disk_hung") || affected_node.is_none_or(is_too_early)
            }
            Ailment::SlowDisks => {
                (leader.is_some() || self.may_be_transferring_leadership())
                    && problems.iter().any(|(_, problem)| problem.kind() == "disk_slow")
            }
            Ailment::Nat => is_reported_by_host("unanswered") && is_reported_about_host("unreachable"),
            Ailment::ClosedGossipPort => {
                is_reported_by_host("gossip_blocked") || is_reported_about_host("gossip_blocked")
            }
            Ailment::Starved => {
                is_reported_about_host("follower_behind") || !self.has_lagged(affected_node, leader)
            }
            Ailment::StaleName => {
                (1..=self.scenario.shape.nodes).all(|other| other == host || self.is_connected(other, host))
            }
        };
        let is_false_alarm = |kind| match kind {
            "unanswered" => !matches!(failure, Ailment::Nat | Ailment::HungDisk),
            "gossip_blocked" => failure != Ailment::ClosedGossipPort,
            "disk_hung" => failure != Ailment::HungDisk,
            _ => false,
        };
        if is_diagnosed && !problems.iter().any(|(_, problem)| is_false_alarm(problem.kind())) {
            return Ok(());
        }
        let article = if leader.is_some() { "a" } else { "no" };
        Err(format!(
            "host {host} {failure}; the cluster has {article} leader, and the hosts report {problems:?}"
        ))
    }

    /// Checks whether a follower lacks an entry that the present leader has written, and the last election was
    /// at least [`DIAGNOSIS_TIMEOUTS`] ago.
    fn has_lagged<S: rivven_cluster::StateMachine>(
        &self,
        follower: Option<&Node<S>>,
        leader: Option<&Node<S>>,
    ) -> bool {
        let Some(follower_indexes) = follower.and_then(Node::indexes) else { return false };
        let Some(leader_indexes) = leader.and_then(Node::indexes) else { return false };
        let diagnosis_deadline =
            self.last_election_at + self.scenario.shape.election_max * DIAGNOSIS_TIMEOUTS * MILLISECOND;
        diagnosis_deadline <= self.now && follower_indexes.last < leader_indexes.commit
    }

    /// Checks that `from` is connected to the node on `host`, or does not run.
    fn is_connected(&self, from: u64, host: u64) -> bool {
        let id = self.configured_id(host);
        self.hosts[index_of(from)]
            .process
            .as_ref()
            .is_none_or(|process| process.connections.values().any(|peer| *peer == id))
    }
}
