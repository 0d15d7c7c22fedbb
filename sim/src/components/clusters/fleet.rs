//! Drives the processes of all hosts, and connects them. A link loses no message while it is up.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;
use std::{fmt, mem};

use rivven_cluster::id::{NodeId, PeerName, RequestId};
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{
    Caller, Event, LinkState, Message, NodeInput, NodeMachine, NodeOutput, Output, Peer, Reply, Request,
    Storage as _, WriteBatch,
};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::session::Proposal;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::swim;
use rivven_cluster::time::{Instant, WallSeconds};

use super::history::History;
use super::host::{HOSTS, Host, Link, Process, address};
use super::journal::Journal;
use crate::kit::runtime::choice::pick;

/// Time that a message, a connection or a write takes.
const TICK: Duration = Duration::from_millis(40);

pub(super) struct Fleet {
    pub(super) draws: Stream,
    pub(super) now: Instant,
    pub(super) hosts: SortedMap<u64, Host>,
    pub(super) processes: SortedMap<u64, Process>,
    pub(super) dns: SortedMap<PeerName, u64>,
    /// The hosts on one side of a network partition.
    pub(super) isolated: BTreeSet<u64>,
    pub(super) history: History,
    pub(super) replies: SortedMap<RequestId, Reply>,
    /// Whether nodes that run on no host have sent messages.
    pub(super) has_strangers: bool,
    /// Messages in flight, each with the host that receives it.
    wire: Vec<(u64, NodeInput)>,
    last_request: RequestId,
    last_command: u8,
    favorite: u64,
    narrates: bool,
}

impl Fleet {
    pub(super) fn new(mut draws: Stream, narrates: bool) -> Fleet {
        Fleet {
            favorite: draws.between(1, 3),
            draws,
            now: Instant::ORIGIN,
            hosts: SortedMap::new(),
            processes: SortedMap::new(),
            dns: correct_records(),
            isolated: BTreeSet::new(),
            history: History::default(),
            replies: SortedMap::new(),
            has_strangers: false,
            wire: Vec::new(),
            last_request: RequestId::default(),
            last_command: 0,
            narrates,
        }
    }

    pub(super) fn narrate(&self, host: u64, text: fmt::Arguments<'_>) {
        if self.narrates {
            println!("{} host {host}: {text}", self.now);
        }
    }

    pub(super) fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        pick(&mut self.draws, items).clone()
    }

    /// Draws a host. It is often the same one, so that several steps concern it.
    pub(super) fn draw_host(&mut self) -> u64 {
        if self.draws.chance(2, 5) { self.favorite } else { self.draws.between(1, HOSTS + 1) }
    }

    /// Draws the ID of an installed node, or sometimes any low one.
    pub(super) fn draw_node(&mut self) -> NodeId {
        let mut nodes: Vec<NodeId> = self.hosts.values().map(|host| host.config.id).collect();
        nodes.extend(self.hosts.get(&self.favorite).map(|host| host.config.id));
        nodes.extend(NodeId::new(self.draws.between(1, 12)));
        self.pick(&nodes)
    }

    pub(super) fn node(&self, host: u64) -> &NodeMachine<Journal> {
        &self.processes[&host].node
    }

    pub(super) fn running(&self) -> Vec<u64> {
        self.processes.keys().copied().collect()
    }

    pub(super) fn leaders(&self) -> Vec<u64> {
        self.running().into_iter().filter(|host| self.node(*host).has_committed_in_its_term()).collect()
    }

    pub(super) fn correct_dns(&mut self) {
        self.dns = correct_records();
    }

    pub(super) fn wall(&self) -> WallSeconds {
        WallSeconds(1_800_000_000).plus(self.now.saturating_since(Instant::ORIGIN))
    }

    /// Replaces what is installed on a host, and starts it.
    pub(super) fn install(&mut self, host: u64, mut installed: Host) {
        self.stop(host);
        let durable = installed.disk.recover().expect("memory does not fail");
        let (config, binary) = (installed.config.clone(), installed.binary.clone());
        let level = config.limits.feature_level_max;
        self.narrate(
            host,
            format_args!(
                "node {} starts {:?} at level {level}, {:?}, {:?}",
                config.id, durable.standing, config.peers, binary.rules
            ),
        );
        self.hosts.insert(host, installed);
        match NodeMachine::start(config, Seed::new(self.draws.draw()), durable, binary, self.now) {
            Ok(node) => {
                self.history.check_state(&node);
                let process =
                    Process { node, links: SortedMap::new(), tasks: Vec::new(), pending: BTreeSet::new() };
                self.processes.insert(host, process);
                self.drain(host);
            }
            Err(error) => {
                self.narrate(host, format_args!("{error}"));
                assert!(error.needs_correction(), "a node has written an inconsistent state: {error}");
            }
        }
    }

    pub(super) fn stop(&mut self, host: u64) {
        if let Some(process) = self.processes.remove(&host) {
            self.history.check_state(&process.node);
        }
        self.wire.retain(|(to, _)| *to != host);
        let links = self.processes.values_mut().flat_map(|process| process.links.values_mut());
        for link in links.filter(|link| **link == Link::Up(host)) {
            *link = Link::Dialing;
        }
    }

    pub(super) fn ask(&mut self, host: u64, from: Caller, request: Request) -> RequestId {
        let id = self.last_request.next();
        self.last_request = id;
        self.narrate(host, format_args!("{id:?} of {from:?}: {request:?}"));
        if let Some(process) = self.processes.get_mut(&host) {
            process.pending.insert(id);
        }
        self.give(host, NodeInput::request(id, from, request.into()));
        id
    }

    pub(super) fn propose(&mut self, host: u64) -> RequestId {
        self.last_command += 1;
        self.ask(host, Caller::Client, Request::Propose(Proposal::Command(vec![self.last_command].into())))
    }

    pub(super) fn give(&mut self, host: u64, input: NodeInput) {
        if let Some(process) = self.processes.get_mut(&host) {
            process.node.handle(self.now, input);
            self.drain(host);
        }
    }

    pub(super) fn pass_millis(&mut self, millis: u64) {
        let end = self.now + Duration::from_millis(millis);
        while self.now < end {
            self.now = self.now + TICK;
            for (host, input) in mem::take(&mut self.wire) {
                if let Some(process) = self.processes.get_mut(&host) {
                    process.node.handle(self.now, input);
                }
            }
            for host in self.running() {
                self.tick(host);
            }
        }
        for process in self.processes.values() {
            self.history.check_state(&process.node);
        }
    }

    fn tick(&mut self, host: u64) {
        let changes: Vec<_> = self.processes[&host]
            .links
            .iter()
            .filter_map(|(name, link)| self.link_change(host, name, *link))
            .collect();
        let process = self.processes.get_mut(&host).expect("the process runs");
        for (name, link) in changes {
            let state = match link {
                Link::Up(peer) => LinkState::Up { node: self.hosts[&peer].config.id },
                Link::Dialing | Link::Down => LinkState::Down { reason: "no answer".to_owned() },
            };
            if state == (LinkState::Up { node: process.node.id() }) {
                self.history.proved.insert(process.node.id());
            }
            process.links.insert(name.clone(), link);
            process.node.handle(self.now, NodeInput::link(name, state));
        }
        for task in mem::take(&mut process.tasks) {
            let installed = self.hosts.get_mut(&host).expect("a process has a host");
            process.node.handle(self.now, task.run(&mut installed.disk));
        }
        process.node.handle_timeout(self.now);
        self.drain(host);
    }

    /// Returns the next state of a link if it changes. A connection outlasts the DNS record that it was made with.
    fn link_change(&self, host: u64, name: &PeerName, link: Link) -> Option<(PeerName, Link)> {
        let peer = if let Link::Up(peer) = link { Some(peer) } else { self.dns.get(name).copied() };
        let is_reached = |peer: &u64| {
            self.processes.contains_key(peer) && self.isolated.contains(peer) == self.isolated.contains(&host)
        };
        let next = peer.filter(is_reached).map_or(Link::Down, Link::Up);
        (next != link).then(|| (name.clone(), next))
    }

    fn drain(&mut self, host: u64) {
        while let Some(process) = self.processes.get_mut(&host) {
            let observe = |output: &Output| {
                if let Output::Write(WriteBatch { standing: Some(standing), .. }) = output {
                    self.history.check_standing(&self.hosts[&host], standing);
                }
            };
            match process.node.poll_observed(observe) {
                None => return,
                Some(NodeOutput::Send { to, message }) => self.send(host, &to, message.into()),
                Some(NodeOutput::Dial(name)) => _ = process.links.insert(name, Link::Dialing),
                Some(NodeOutput::HangUp(name)) => _ = process.links.remove(&name),
                Some(NodeOutput::Store(task)) => process.tasks.push(task),
                Some(NodeOutput::Job(job)) => self.wire.push((host, job.run())),
                Some(NodeOutput::ReadWallClock) => self.wire.push((host, NodeInput::wall_clock(self.wall()))),
                Some(NodeOutput::Gossip(swim::Output::Resolve(name))) => self.resolve(host, name),
                Some(NodeOutput::Lineage(lineage)) => self.history.lineages.push(lineage),
                Some(NodeOutput::Reply { id, reply }) => {
                    assert!(process.pending.remove(&id), "a request has only one reply");
                    self.narrate(host, format_args!("{id:?}: {reply:?}"));
                    self.replies.insert(id, reply.into());
                }
                Some(NodeOutput::Event(event)) if !matches!(event, Event::Metadata { .. }) => {
                    self.narrate(host, format_args!("{event:?}"));
                    self.history.check_event(&event);
                }
                Some(NodeOutput::Stop(result)) => {
                    if let Err(halt) = result {
                        self.history.check_halt(&process.node, &halt);
                    }
                    self.stop(host);
                }
                Some(_) => {}
            }
        }
    }

    fn send(&mut self, host: u64, to: &Peer, message: Message) {
        let sender = self.node(host);
        let peers = self.processes[&host].links.iter().filter_map(|(name, link)| {
            let Link::Up(peer) = *link else { return None };
            let is_meant = match to {
                Peer::Address(address) => address == name,
                Peer::Node(node) => *node == self.node(peer).id(),
            };
            is_meant.then_some(peer)
        });
        let is_foreign = |peer: &u64| {
            sender.lineage().zip(self.node(*peer).lineage()).is_some_and(|(ours, theirs)| ours != theirs)
        };
        let Some(peer) = peers.min_by_key(is_foreign) else { return };
        // Only the transport can tell two nodes with one ID apart.
        let may_cross =
            matches!(message, Message::Formation(_) | Message::Forwarded { .. } | Message::Notice { .. });
        if may_cross || !is_foreign(&peer) || !self.is_duplicate(sender.id()) {
            self.wire.push((peer, NodeInput::message(sender.id(), message.into())));
        }
    }

    /// Returns whether several hosts have this ID.
    pub(super) fn is_duplicate(&self, node: NodeId) -> bool {
        self.hosts.values().filter(|host| host.config.id == node).count() > 1
    }

    /// Answers a lookup of a node's gossip address. Only the lookup of a name can return a loopback address.
    fn resolve(&mut self, host: u64, name: PeerName) {
        let all = ["10.0.0.1:1", "[fd00::1]:1", "0.0.0.0:1", "127.0.1.1:1"];
        let parsed = all.iter().map(|text| text.parse::<SocketAddr>().expect("a valid address"));
        let possible = parsed.filter(|found| name.as_str().starts_with("host") || !found.ip().is_loopback());
        let addresses = possible.filter(|_| self.draws.chance(1, 3)).collect();
        self.wire.push((host, NodeInput::gossip(swim::Input::Resolved { name, addresses })));
    }
}

fn correct_records() -> SortedMap<PeerName, u64> {
    (1..=HOSTS).map(|host| (address(host), host)).collect()
}
