//! Injects gray failures, and checks at the end of each that the nodes have reported it or recovered from it.
//!
//! An [`Ailment`] is a kind of gray failure. `host` is the number of a host, counted from 1. The scenario's parameters (its
//! `shape`) and the `window` of a fault have their times in milliseconds, and the world in nanoseconds.

use rivven_cluster::node::{Lane, Message, Node, Output};
use rivven_cluster::primitives::to_u64;
use rivven_cluster::raft::{self, Body};

use super::network::link_down_input;
use super::process::Process;
use super::{World, index_of};
use crate::cluster::app::{Application, Recorded};
use crate::cluster::checkers::{Exemption, Rule};
use crate::cluster::world::identities::node_id;
use crate::cluster::world::names::Address;
use crate::kit::faults::{Ailment, Fault, FaultKind, Window};
use crate::kit::rule::{Verdict, violated};
use crate::kit::runtime::MILLISECOND;

/// Time for which a name resolves to the wrong host.
const STALE_NAME_MILLIS: u64 = 2500;
/// Time within which a node must report a problem, in maximum election timeouts.
const DIAGNOSIS_TIMEOUTS: u64 = 14;

/// Time after an operator's request within which a leader tells its successor to campaign, in maximum election timeouts. It
/// abandons the transfer after two, and the third is the margin.
const TRANSFER_TIMEOUTS: u64 = 3;

/// A gray failure that is in effect.
struct ActiveFailure<'a> {
    window: &'a Window,
    host: u64,
}

impl<A: Application> World<A> {
    /// Returns the gray failure that is in effect, if it is of the kind `wanted_failure`.
    fn active_gray_failure(&self, wanted_failure: Ailment) -> Option<ActiveFailure<'_>> {
        let fault_index = self.gray_failure_index?;
        let window = &self.scenario.faults[fault_index];
        let Fault::Ailment { node: host, what: failure } = window.fault else { return None };
        (failure == wanted_failure).then_some(ActiveFailure { window, host })
    }

    fn has_gray_failure(&self, host: u64, failure: Ailment) -> bool {
        self.active_gray_failure(failure).is_some_and(|active| active.host == host)
    }

    /// Returns when a write of a host completes that would complete at `healthy_at_ns` without a gray failure.
    pub(super) fn write_completion_time(&self, host: u64, healthy_at_ns: u64) -> u64 {
        if self.active_gray_failure(Ailment::SlowDisks).is_some() {
            return healthy_at_ns + self.election_timeout_max_ns();
        }
        if let Some(hung_disk) = self.active_gray_failure(Ailment::HungDisk)
            && hung_disk.host == host
        {
            // The write hangs until a millisecond after the fault.
            return healthy_at_ns.max((hung_disk.window.ends + 1) * MILLISECOND);
        }
        healthy_at_ns
    }

    fn election_timeout_max_ns(&self) -> u64 {
        self.scenario.shape.election_max * MILLISECOND
    }

    pub(super) fn blocks_gossip(&self, from: u64, to: u64) -> bool {
        self.has_gray_failure(from, Ailment::ClosedGossipPort)
            || self.has_gray_failure(to, Ailment::ClosedGossipPort)
    }

    /// Returns the host that `from` reaches when it dials the name of `host`, if any.
    pub(super) fn dialed_host(&self, from: u64, host: u64) -> Option<u64> {
        if let Some(stale_name) = self.active_gray_failure(Ailment::StaleName)
            && stale_name.host == host
            && self.now < (stale_name.window.begins + STALE_NAME_MILLIS) * MILLISECOND
        {
            let wrong_host = self.stale_name_target(host);
            // A node does not connect to itself.
            return (wrong_host != from).then_some(wrong_host);
        }
        // A host behind a NAT cannot be dialed.
        if self.has_gray_failure(host, Ailment::Nat) { None } else { Some(host) }
    }

    /// Returns the host that receives a message, or `None` if a gray failure drops it.
    ///
    /// The sender has dialed the name of `host`, and the node with `receiver_id` has answered. With a stale name, that node
    /// is on another host.
    pub(super) fn receiving_host(&self, host: u64, receiver_id: u64, message: &Message) -> Option<u64> {
        let has_entries = matches!(message, Message::Raft(raft::Message { body: Body::Append { .. }, .. }));
        // On the snapshot lane, a leader receives no snapshots, only the requests and acknowledgments of its followers.
        let has_snapshot = message.lane() == Lane::Snapshot && !self.is_active_leader(host);
        // A starved node receives heartbeats, but cannot catch up.
        if self.has_gray_failure(host, Ailment::Starved) && (has_entries || has_snapshot) {
            return None;
        }
        let has_reached_wrong_host = self.has_gray_failure(host, Ailment::StaleName)
            && receiver_id == self.configured_id(self.stale_name_target(host));
        Some(if has_reached_wrong_host { self.stale_name_target(host) } else { host })
    }

    /// Returns the host to which the stale name of `host` leads: the next one, or the first after the last.
    fn stale_name_target(&self, host: u64) -> u64 {
        host % self.scenario.shape.nodes + 1
    }

    /// Iterates over the nodes that run, each with the number of its host.
    fn running_nodes(&self) -> impl Iterator<Item = (u64, &Node<Recorded<A::Machine>>)> {
        (1..=self.scenario.shape.nodes)
            .filter_map(|host| self.hosts[index_of(host)].node().map(|node| (host, node)))
    }

    /// Returns the host of a leader that has committed an entry in its term.
    fn established_leader_host(&self) -> Option<u64> {
        self.running_nodes().find(|(_, node)| node.has_committed_in_its_term()).map(|(host, _)| host)
    }

    /// Begins a gray failure, if all nodes have recovered from the earlier faults.
    pub(super) fn begin_gray_failure(&mut self, fault_index: usize, host: u64, failure: Ailment) {
        let ready_count = self.running_nodes().filter(|(_, node)| node.health().ready.is_ok()).count();
        if to_u64(ready_count) != self.scenario.shape.nodes {
            return;
        }
        self.gray_failure_index = Some(fault_index);
        self.fault_effects.record(self.scenario.faults[fault_index].id, FaultKind::Ailment);
        match failure {
            Ailment::SlowDisks => {
                self.leader_deposed_at = None;
                if let Some(leader_host) = self.established_leader_host() {
                    self.restart_process(leader_host);
                }
            }
            Ailment::StaleName => {
                self.restart_process(host);
                self.break_connections_to(host);
            }
            Ailment::Nat => self.break_connections_to(host),
            Ailment::HungDisk | Ailment::ClosedGossipPort | Ailment::Starved => {}
        }
    }

    fn break_connections_to(&mut self, host: u64) {
        for other_host in (1..=self.scenario.shape.nodes).filter(|other_host| *other_host != host) {
            let Some(process) = &mut self.host(other_host).process else { continue };
            let lost_connections = process.connections.extract_if(.., |address, _| address.host == host);
            let lost_addresses: Vec<Address> = lost_connections.map(|(address, _)| address).collect();
            for address in lost_addresses {
                self.deliver_input(other_host, link_down_input(address));
                self.schedule_dial(other_host, address);
            }
        }
    }

    /// Ends a gray failure and checks its diagnosis, unless it never began.
    pub(super) fn end_gray_failure(&mut self, host: u64, failure: Ailment) {
        if self.gray_failure_index.is_some() {
            let is_leaderless = self.established_leader_host().is_none();
            if failure == Ailment::SlowDisks && is_leaderless && self.is_leader_recently_deposed() {
                self.checkers.record_exemption(Exemption::SlowHandOver);
            }
            let verdict = self.check_diagnosis(host, failure);
            self.checkers.record_check(Rule::Diagnosis, verdict);
        }
        self.gray_failure_index = None;
    }

    /// Checks whether an operator has deposed the last leader less than [`DIAGNOSIS_TIMEOUTS`] election timeouts ago.
    fn is_leader_recently_deposed(&self) -> bool {
        let election_time = DIAGNOSIS_TIMEOUTS * self.election_timeout_max_ns();
        self.leader_deposed_at.is_some_and(|deposed_at| self.now < deposed_at + election_time)
    }

    /// Records that an operator deposes the leader, if `output` tells a successor to campaign after an operator's request.
    pub(super) fn detect_requested_transfer(&mut self, output: &Output) {
        if let Output::Send { message: Message::Raft(message), .. } = output
            && message.body == Body::TimeoutNow
            && self.now < self.last_transfer_request_at + TRANSFER_TIMEOUTS * self.election_timeout_max_ns()
        {
            self.leader_deposed_at = Some(self.now);
        }
    }

    /// Records that the leader which an operator has deposed is replaced, if `host` was elected since and has committed.
    pub(super) fn detect_replaced_leader(&mut self, host: u64) {
        let has_elected = self.leader_deposed_at.is_some_and(|deposed_at| deposed_at < self.last_election_at);
        if has_elected && self.is_established_leader(host) {
            self.leader_deposed_at = None;
        }
    }

    /// Checks whether the node on `host` is a leader that has committed an entry in its term.
    pub(super) fn is_established_leader(&self, host: u64) -> bool {
        self.hosts[index_of(host)].process.as_ref().is_some_and(Process::has_committed_in_its_term)
    }

    /// Checks that the nodes report this failure of `host` or have recovered from it, and that they raise no false alarm.
    fn check_diagnosis(&self, host: u64, failure: Ailment) -> Verdict {
        let affected_id = node_id(self.roster.node_id_on(host));
        // The problems in the health reports of all nodes, each with the host that reports it.
        let problems: Vec<_> = self
            .running_nodes()
            .flat_map(|(reporter, node)| {
                node.health().problems.into_iter().map(move |problem| (reporter, problem))
            })
            .collect();
        let is_reported_by_host =
            |kind| problems.iter().any(|(reporter, problem)| *reporter == host && problem.kind() == kind);
        let is_reported_about_host = |kind| {
            problems.iter().any(|(_, problem)| problem.kind() == kind && problem.peer() == Some(affected_id))
        };
        let affected_node = self.hosts[index_of(host)].node();
        let leader =
            self.established_leader_host().and_then(|leader_host| self.hosts[index_of(leader_host)].node());
        let diagnosis_millis = self.scenario.shape.election_max * DIAGNOSIS_TIMEOUTS;
        let is_diagnosed = match failure {
            Ailment::HungDisk => {
                // Only a write that has hung for long enough must be reported. `write_time` is at least its age.
                let must_report = affected_node
                    .is_some_and(|node| node.health().write_time.as_millis() >= diagnosis_millis.into());
                is_reported_by_host("disk_hung") || !must_report
            }
            Ailment::SlowDisks => {
                (leader.is_some() || self.is_leader_recently_deposed())
                    && problems.iter().any(|(_, problem)| problem.kind() == "disk_slow")
            }
            Ailment::Nat => is_reported_by_host("unanswered") && is_reported_about_host("unreachable"),
            Ailment::ClosedGossipPort => {
                is_reported_by_host("gossip_blocked") || is_reported_about_host("gossip_blocked")
            }
            Ailment::Starved => {
                is_reported_about_host("follower_behind") || !self.must_report_lag(affected_node, leader)
            }
            Ailment::StaleName => (1..=self.scenario.shape.nodes)
                .all(|other_host| other_host == host || self.is_connected_or_down(other_host, host)),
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
        let a_or_no = if leader.is_some() { "a" } else { "no" };
        let description = format!(
            "host {host} {failure}; the cluster has {a_or_no} leader, and the hosts report {problems:?}"
        );
        violated(Rule::Diagnosis, description)
    }

    /// Checks whether a follower lacks an entry that the leader has committed, and the last election was at least
    /// [`DIAGNOSIS_TIMEOUTS`] election timeouts ago.
    fn must_report_lag<S: rivven_cluster::StateMachine>(
        &self,
        follower: Option<&Node<S>>,
        leader: Option<&Node<S>>,
    ) -> bool {
        let Some(follower_indexes) = follower.and_then(Node::indexes) else { return false };
        let Some(leader_indexes) = leader.and_then(Node::indexes) else { return false };
        let diagnosis_deadline = self.last_election_at + DIAGNOSIS_TIMEOUTS * self.election_timeout_max_ns();
        diagnosis_deadline <= self.now && follower_indexes.last < leader_indexes.commit
    }

    /// Checks that `from` is connected to the node on `host`, or does not run.
    fn is_connected_or_down(&self, from: u64, host: u64) -> bool {
        let expected_id = self.configured_id(host);
        let Some(process) = &self.hosts[index_of(from)].process else { return true };
        process.connections.values().any(|peer_id| *peer_id == expected_id)
    }
}
