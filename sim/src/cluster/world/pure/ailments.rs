//! Injects [gray failures](Ailment), and checks at the end of each that the nodes have reported it or recovered from it.

use rivven_cluster::id::NodeId;
use rivven_cluster::node::{Lane, Message, Node};
use rivven_cluster::raft::{self, Body};

use super::network::link_down;
use super::{World, place};
use crate::cluster::app::{Application, Recorded};
use crate::cluster::checkers::{Exemption, Rule};
use crate::cluster::storage::block_device::Cut;
use crate::cluster::world::names::Address;
use crate::kit::faults::{Ailment, Fault, FaultKind, Window};
use crate::kit::rule::broken;
use crate::kit::runtime::MILLISECOND;

/// Time for which a name is stale, in milliseconds.
const STALE: u64 = 2500;
/// Time within which a node must report a problem, in maximum election timeouts.
const DIAGNOSED_WITHIN: u64 = 14;

impl<A: Application> World<A> {
    /// Returns the window of this gray failure and its host, while it lasts.
    fn ailing(&self, wanted: Ailment) -> Option<(&Window, u64)> {
        let window = &self.scenario.faults[self.ailment?];
        let Fault::Ailment { node, what } = window.fault else { return None };
        (what == wanted).then_some((window, node))
    }

    fn ails(&self, host: u64, what: Ailment) -> bool {
        self.ailing(what).is_some_and(|(_, node)| node == host)
    }

    /// Returns when a write of a host completes that would otherwise complete at `done`.
    pub(super) fn delay_write(&mut self, host: u64, done: u64) -> u64 {
        if self.ailing(Ailment::SlowDisks).is_some() {
            return done + self.scenario.shape.election_max * MILLISECOND;
        }
        match self.ailing(Ailment::HungDisk) {
            Some((window, node)) if node == host => done.max((window.ends + 1) * MILLISECOND),
            _ => done,
        }
    }

    pub(super) fn blocks_gossip(&self, from: u64, to: u64) -> bool {
        self.ails(from, Ailment::ClosedGossipPort) || self.ails(to, Ailment::ClosedGossipPort)
    }

    /// Returns the host that a dial of `from` reaches at the name of `host`.
    pub(super) fn host_at(&self, from: u64, host: u64) -> Option<u64> {
        if let Some((window, node)) = self.ailing(Ailment::StaleName)
            && node == host
            && self.now < (window.begins + STALE) * MILLISECOND
        {
            let neighbor = self.neighbor(host);
            return (neighbor != from).then_some(neighbor);
        }
        (!self.ails(host, Ailment::Nat)).then_some(host)
    }

    /// Returns the host that receives a message over a connection to the name of `host`, at which node `id` has answered.
    pub(super) fn receiver(&self, host: u64, id: u64, message: &Message) -> Option<u64> {
        let has_entries = matches!(message, Message::Raft(raft::Message { body: Body::Append { .. }, .. }));
        // On this lane, a leader receives only the requests and acknowledgements of its followers.
        let has_snapshot = message.lane() == Lane::Snapshot && !self.leads(host);
        if self.ails(host, Ailment::Starved) && (has_entries || has_snapshot) {
            return None;
        }
        let is_misled = self.ails(host, Ailment::StaleName) && id == self.identity(self.neighbor(host));
        Some(if is_misled { self.neighbor(host) } else { host })
    }

    fn neighbor(&self, host: u64) -> u64 {
        host % self.scenario.shape.nodes + 1
    }

    fn nodes(&self) -> impl Iterator<Item = (u64, &Node<Recorded<A::Machine>>)> {
        (1..=self.scenario.shape.nodes).filter_map(|host| Some((host, self.hosts[place(host)].node()?)))
    }

    /// Begins a gray failure, if all nodes have recovered from the earlier faults.
    pub(super) fn begin_ailment(&mut self, fault: usize, host: u64, what: Ailment) {
        let ready = self.nodes().filter(|(_, node)| node.health().ready.is_ok()).count();
        if u64::try_from(ready) != Ok(self.scenario.shape.nodes) {
            return;
        }
        self.ailment = Some(fault);
        self.effects.count(self.scenario.faults[fault].id, FaultKind::Ailment);
        let leader = self.nodes().find(|(_, node)| node.has_committed_in_its_term()).map(|(host, _)| host);
        match what {
            Ailment::SlowDisks => {
                if let Some(leader) = leader {
                    self.restart_host(leader);
                }
            }
            Ailment::StaleName => {
                self.restart_host(host);
                self.break_links_to(host);
            }
            Ailment::Nat => self.break_links_to(host),
            Ailment::HungDisk | Ailment::ClosedGossipPort | Ailment::Starved => {}
        }
    }

    fn restart_host(&mut self, host: u64) {
        self.end_process(host, Cut::Killed);
        self.start_within(host, 50, 300);
    }

    fn break_links_to(&mut self, host: u64) {
        for other in (1..=self.scenario.shape.nodes).filter(|other| *other != host) {
            let Some(process) = &mut self.host(other).process else { continue };
            let lost: Vec<Address> =
                process.links.extract_if(.., |to, _| to.node == host).map(|(to, _)| to).collect();
            for address in lost {
                self.deliver(other, link_down(address));
                self.plan_dial(other, address);
            }
        }
    }

    pub(super) fn end_ailment(&mut self, host: u64, what: Ailment) {
        if self.ailment.is_some() {
            if what == Ailment::SlowDisks && self.is_handing_over() {
                self.checkers.exempt(Exemption::SlowHandOver);
            }
            let verdict = self.judge_ailment(host, what).or_else(|reason| broken(Rule::Diagnosis, reason));
            self.checkers.judge(Rule::Diagnosis, verdict);
        }
        self.ailment = None;
    }

    /// Checks for an operator's handover on slow disks. It takes three writes, each as long as an election timeout.
    fn is_handing_over(&self) -> bool {
        self.now < self.transferred_at + 4 * self.scenario.shape.election_max * MILLISECOND
    }

    fn judge_ailment(&self, host: u64, what: Ailment) -> Result<(), String> {
        let id = NodeId::new(self.roster.id(host));
        let problems: Vec<_> = self
            .nodes()
            .flat_map(|(at, node)| node.health().problems.into_iter().map(move |it| (at, it)))
            .collect();
        let own = |kind| problems.iter().any(|(at, it)| *at == host && it.kind() == kind);
        let about = |kind| problems.iter().any(|(_, it)| it.kind() == kind && it.peer() == id);
        let sick = self.nodes().find(|(at, _)| *at == host).map(|(_, node)| node);
        let leader = self.nodes().map(|(_, node)| node).find(|node| node.has_committed_in_its_term());
        let patience = self.scenario.shape.election_max * DIAGNOSED_WITHIN;
        let holds = match what {
            Ailment::HungDisk => {
                own("disk_hung")
                    || sick.is_none_or(|node| node.health().write_time.as_millis() < patience.into())
            }
            Ailment::SlowDisks => {
                (leader.is_some() || self.is_handing_over())
                    && problems.iter().any(|(_, it)| it.kind() == "disk_slow")
            }
            Ailment::Nat => own("unanswered") && about("unreachable"),
            Ailment::ClosedGossipPort => own("gossip_blocked") || about("gossip_blocked"),
            Ailment::Starved => about("follower_behind") || !self.has_lagged(sick, leader),
            Ailment::StaleName => {
                (1..=self.scenario.shape.nodes).all(|other| other == host || self.reaches(other, host))
            }
        };
        let is_false = |kind| {
            (kind == "unanswered" && !matches!(what, Ailment::Nat | Ailment::HungDisk))
                || (kind == "gossip_blocked" && what != Ailment::ClosedGossipPort)
                || (kind == "disk_hung" && what != Ailment::HungDisk)
        };
        if holds && !problems.iter().any(|(_, it)| is_false(it.kind())) {
            return Ok(());
        }
        let leads = if leader.is_some() { "a" } else { "no" };
        Err(format!("host {host} {what}; the cluster has {leads} leader, and the hosts report {problems:?}"))
    }

    /// Checks whether a follower lacks an entry that the present leader has written, and that leader has led for long.
    fn has_lagged<S: rivven_cluster::StateMachine>(
        &self,
        follower: Option<&Node<S>>,
        leader: Option<&Node<S>>,
    ) -> bool {
        let Some(follower_log) = follower.and_then(Node::indexes) else { return false };
        let Some(leader_log) = leader.and_then(Node::indexes) else { return false };
        let deadline = self.elected_at + self.scenario.shape.election_max * DIAGNOSED_WITHIN * MILLISECOND;
        deadline <= self.now && follower_log.last < leader_log.commit
    }

    fn reaches(&self, from: u64, host: u64) -> bool {
        let id = self.identity(host);
        self.hosts[place(from)]
            .process
            .as_ref()
            .is_none_or(|process| process.links.values().any(|peer| *peer == id))
    }
}
