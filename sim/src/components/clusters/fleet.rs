//! The processes of all hosts, and their links. A link loses no message while it is up.

use std::collections::BTreeSet;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use rivven_cluster::driver::backup::{self, Backup};
use rivven_cluster::id::{NodeId, PeerName, RequestId};
use rivven_cluster::node::{
    Caller, Event, Input, Lineage, LinkState, MemoryStorage, Message, NodeInput, NodeMachine, NodeOutput,
    OpaqueMessage, Output, Owner, Peer, Reply, Request, StartOptions, Storage as _, StoreTask, WriteBatch,
};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::session::Proposal;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::swim;

use super::history::History;
use super::host::{HOST_COUNT, HostNumber, Installation, Link, RecoveryCommand, host_address};
use super::journal::Journal;
use crate::cluster::world::identities::node_id;
use crate::components::driver::{Driver, Processes, Work};
use crate::kit::runtime::choice::pick;

/// Time that a message, a connection or a write takes.
const LATENCY: Duration = Duration::from_millis(40);
/// Lowest feature level at which a message carries the lineage (cluster ID and generation) of its sender.
const LINEAGE_IN_MESSAGES_LEVEL: u16 = 7;

pub(super) struct Fleet {
    pub(super) rng: Stream,
    /// The configuration, binary and disk of each host, whether or not its process runs.
    pub(super) installations: SortedMap<HostNumber, Installation>,
    /// The running nodes. [`Journal`] is their state machine.
    pub(super) processes: Processes<HostNumber, Journal>,
    /// The links of each running process, by the name that it has dialed. A stopped host has no entry.
    pub(super) links: SortedMap<HostNumber, SortedMap<PeerName, Link>>,
    /// The host to which each name resolves.
    pub(super) dns: SortedMap<PeerName, HostNumber>,
    /// The hosts on one side of a network partition.
    pub(super) isolated_hosts: BTreeSet<HostNumber>,
    /// The checker of the safety rules.
    pub(super) history: History,
    pub(super) replies: SortedMap<RequestId, Reply>,
    /// Whether messages of *strangers*, nodes that run on no host, were injected.
    pub(super) has_injected_strangers: bool,
    /// Whether the transport tells a recipient the lineage of each sender, as QUIC does in its streams.
    ///
    /// Below [`LINEAGE_IN_MESSAGES_LEVEL`], it does so regardless of this flag.
    sends_lineage_in_streams: bool,
    /// The lineage that each process sends in its streams.
    stream_lineages: SortedMap<HostNumber, Lineage>,
    /// The last proposed command. Commands are consecutive one-byte numbers, so none is proposed twice.
    last_command: u8,
    /// The host that is sampled more often than the others.
    favored_host: HostNumber,
    verbose: bool,
}

impl Fleet {
    pub(super) fn new(mut rng: Stream, verbose: bool) -> Fleet {
        Fleet {
            favored_host: rng.between(1, 3),
            sends_lineage_in_streams: rng.chance(1, 2),
            stream_lineages: SortedMap::new(),
            rng,
            installations: SortedMap::new(),
            processes: Processes::new(),
            links: SortedMap::new(),
            dns: correct_dns_records(),
            isolated_hosts: BTreeSet::new(),
            history: History::default(),
            replies: SortedMap::new(),
            has_injected_strangers: false,
            last_command: 0,
            verbose,
        }
    }

    pub(super) fn print_event(&self, host: HostNumber, text: fmt::Arguments<'_>) {
        if self.verbose {
            println!("{} host {host}: {text}", self.processes.now);
        }
    }

    pub(super) fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        pick(&mut self.rng, items).clone()
    }

    /// Draws a host. It is often the favored one, so that several actions hit the same host.
    pub(super) fn random_host(&mut self) -> HostNumber {
        if self.rng.chance(2, 5) { self.favored_host } else { self.rng.between(1, HOST_COUNT + 1) }
    }

    /// Draws the ID of an installed node, or sometimes an arbitrary low ID, which may be unused.
    pub(super) fn random_node_id(&mut self) -> NodeId {
        let mut candidates: Vec<NodeId> =
            self.installations.values().map(|installation| installation.config.id).collect();
        // The node on the favored host counts twice.
        if let Some(installation) = self.installations.get(&self.favored_host) {
            candidates.push(installation.config.id);
        }
        candidates.push(node_id(self.rng.between(1, 12)));
        self.pick(&candidates)
    }

    pub(super) fn node(&self, host: HostNumber) -> &NodeMachine<Journal> {
        self.processes.node(host)
    }

    pub(super) fn is_running(&self, host: HostNumber) -> bool {
        self.links.contains_key(&host)
    }

    pub(super) fn running_hosts(&self) -> Vec<HostNumber> {
        self.links.keys().copied().collect()
    }

    /// Returns the hosts whose nodes lead, and have committed an entry in their terms.
    pub(super) fn leader_hosts(&self) -> Vec<HostNumber> {
        self.processes.leaders()
    }

    /// Returns whether the node on `host` has an established link to `peer_host`.
    pub(super) fn is_linked(&self, host: HostNumber, peer_host: HostNumber) -> bool {
        self.links[&host].values().any(|link| *link == Link::Up(peer_host))
    }

    /// Returns the hosts whose running nodes have this lineage, or are configured to join it.
    pub(super) fn hosts_with_lineage(&self, lineage: Lineage) -> Vec<HostNumber> {
        let lineage_of =
            |host: HostNumber| self.node(host).lineage().or(self.installations[&host].expected_lineage);
        self.running_hosts().into_iter().filter(|host| lineage_of(*host) == Some(lineage)).collect()
    }

    /// Makes a member the only node of a new generation of its cluster. Does nothing if the node has no cluster.
    ///
    /// With `is_independent`, the new generation gets a cluster ID of its own.
    pub(super) fn begin_generation(
        &mut self,
        installation: &mut Installation,
        recovery_command: RecoveryCommand,
        is_independent: bool,
    ) {
        let id = installation.config.id;
        let wall_clock = self.processes.wall_clock();
        let durable = installation.disk.recover().expect("memory does not fail");
        let formation_state = &durable.standing;
        if formation_state.cluster().is_none() {
            return;
        }
        let cluster_id_seed = is_independent.then(|| Seed::new(self.rng.draw()));
        match recovery_command {
            RecoveryCommand::Recover => {
                // Both calls plan a forced recovery in which this node is the only survivor.
                let forced_recovery = match cluster_id_seed {
                    Some(seed) => durable.survive_independently(id, wall_clock, seed),
                    None => durable.survive_at(id, wall_clock),
                };
                let batch = forced_recovery.expect("a member can be recovered").batch;
                installation.disk.write(&batch).expect("memory does not fail");
            }
            RecoveryCommand::Restore => {
                let owner = Owner { cluster: "sim".parse().expect("a valid name"), node: id };
                let mut backup_file = Vec::new();
                backup::back_up(&mut installation.disk, &owner, &mut backup_file)
                    .expect("a member can be backed up");
                installation.disk = MemoryStorage::default();
                let mut backup =
                    Backup::open(&backup_file[..], &owner).expect("the backup is intact").at(wall_clock);
                if let Some(seed) = cluster_id_seed {
                    backup = backup.independent(seed);
                }
                backup.restore(&mut installation.disk).expect("an intact backup can be restored");
            }
        }
    }

    pub(super) fn reset_dns(&mut self) {
        self.dns = correct_dns_records();
    }

    /// Replaces what is installed on a host, and starts it.
    pub(super) fn install_and_start(&mut self, host: HostNumber, mut installation: Installation) {
        self.stop_process(host);
        let durable = installation.disk.recover().expect("memory does not fail");
        let config = installation.config.clone();
        let binary = installation.binary.clone();
        let level = config.limits.feature_level_max;
        self.print_event(
            host,
            format_args!(
                "node {} starts {:?} at level {level}, {:?}, {:?}",
                config.id, durable.standing, config.peers, binary.rules
            ),
        );
        let mut options = StartOptions::default();
        options.lineage = installation.expected_lineage;
        self.installations.insert(host, installation);
        let seed = Seed::new(self.rng.draw());
        match NodeMachine::start_with(&options, config, seed, durable, binary, self.processes.now) {
            Ok(node) => {
                self.history.check_state(&node);
                self.processes.start(host, node);
                self.links.insert(host, SortedMap::new());
                self.drain_outputs(host);
            }
            Err(error) => {
                self.print_event(host, format_args!("{error}"));
                // A wrong setting or binary may prevent a start, but the node's own state must not.
                assert!(error.needs_correction(), "a node has written an inconsistent state: {error}");
            }
        }
    }

    pub(super) fn stop_process(&mut self, host: HostNumber) {
        if let Some(process) = self.processes.running.remove(&host) {
            self.history.check_state(&process.node_machine);
        }
        self.links.remove(&host);
        self.stream_lineages.remove(&host);
        for link in self.links.values_mut().flat_map(SortedMap::values_mut) {
            if *link == Link::Up(host) {
                *link = Link::Dialing;
            }
        }
    }

    pub(super) fn send_request(&mut self, host: HostNumber, caller: Caller, request: Request) -> RequestId {
        self.print_event(host, format_args!("{caller:?} asks: {request:?}"));
        let input = self.processes.register_request(host, caller, request);
        self.handle_and_drain(host, input);
        self.processes.last_request_id
    }

    pub(super) fn propose_command(&mut self, host: HostNumber) -> RequestId {
        self.last_command += 1;
        self.send_request(
            host,
            Caller::Client,
            Request::Propose(Proposal::Command(vec![self.last_command].into())),
        )
    }

    pub(super) fn run_for_millis(&mut self, millis: u64) {
        let deadline = self.processes.now + Duration::from_millis(millis);
        while self.processes.now < deadline {
            for host in self.running_hosts() {
                self.update_links(host);
            }
            self.run_for(LATENCY);
        }
        for process in self.processes.running.values() {
            self.history.check_state(&process.node_machine);
        }
    }

    /// Applies the current DNS records, processes and network partition to a host's links, and reports changes to its node.
    fn update_links(&mut self, host: HostNumber) {
        let mut changes = Vec::new();
        for (name, link) in &self.links[&host] {
            let next_link = self.next_link_state(host, name, *link);
            if next_link != *link {
                changes.push((name.clone(), next_link));
            }
        }
        for (name, link) in changes {
            let link_state = match link {
                Link::Up(peer_host) => LinkState::Up { node: self.installations[&peer_host].config.id },
                Link::Dialing | Link::Down => LinkState::Down { reason: "no answer".to_owned() },
            };
            let own_id = self.node(host).id();
            if link_state == (LinkState::Up { node: own_id }) {
                self.history.self_connected_nodes.insert(own_id);
            }
            self.links.entry(host).or_default().insert(name.clone(), link);
            self.processes.handle_input(host, NodeInput::link(name, link_state));
        }
        self.drain_outputs(host);
    }

    /// Returns the next state of a link. A connection outlasts the DNS record that it was made with.
    fn next_link_state(&self, host: HostNumber, name: &PeerName, link: Link) -> Link {
        let destination = match link {
            Link::Up(peer_host) => Some(peer_host),
            Link::Dialing | Link::Down => self.dns.get(name).copied(),
        };
        let Some(peer_host) = destination else { return Link::Down };
        let is_on_same_side = self.isolated_hosts.contains(&peer_host) == self.isolated_hosts.contains(&host);
        if self.is_running(peer_host) && is_on_same_side { Link::Up(peer_host) } else { Link::Down }
    }

    /// Returns the host behind the first established link that matches `to`, even if that host is in another cluster.
    fn destination_host(&self, host: HostNumber, to: &Peer) -> Option<HostNumber> {
        for (name, link) in &self.links[&host] {
            let Link::Up(peer_host) = *link else { continue };
            let is_recipient = match to {
                Peer::Address(address) => address == name,
                Peer::Node(id) => *id == self.node(peer_host).id(),
            };
            if is_recipient {
                return Some(peer_host);
            }
        }
        None
    }

    fn send_message(&mut self, host: HostNumber, to: &Peer, message: &OpaqueMessage) {
        let Some(peer_host) = self.destination_host(host, to) else { return };
        let sender = self.node(host);
        let includes_lineage =
            self.sends_lineage_in_streams || sender.metadata().feature_level() < LINEAGE_IN_MESSAGES_LEVEL;
        // The message passes through its encoding, as on a real network.
        let received_message = OpaqueMessage::decode(&message.encode()).expect("it is intact");
        let message_input = NodeInput::message(sender.id(), received_message);
        let sender_lineage = if includes_lineage { self.stream_lineages.get(&host).copied() } else { None };
        let lineage_input = self.sender_lineage_input(peer_host, sender_lineage);
        self.processes.schedule(peer_host, LATENCY, Work::Input(lineage_input));
        self.processes.schedule(peer_host, LATENCY, Work::Input(message_input));
    }

    /// Returns the input that tells the node on `host` the lineage of the sender of its next message.
    fn sender_lineage_input(&self, host: HostNumber, sender_lineage: Option<Lineage>) -> NodeInput {
        let recipient = self.node(host).id();
        Input::peer_lineage(recipient, sender_lineage).into()
    }

    /// Passes a message without a lineage to a node at once.
    pub(super) fn inject_message(&mut self, host: HostNumber, from: NodeId, message: Message) {
        let sender_lineage = None;
        self.processes.handle_input(host, self.sender_lineage_input(host, sender_lineage));
        self.handle_and_drain(host, NodeInput::message(from, message.into()));
    }

    /// Returns whether several hosts have this ID.
    pub(super) fn is_id_duplicated(&self, id: NodeId) -> bool {
        self.installations.values().filter(|installation| installation.config.id == id).count() > 1
    }

    /// Answers a DNS lookup of a node's gossip address. Only a host name, not an IP address, can resolve to a loopback address.
    fn answer_gossip_lookup(&mut self, host: HostNumber, name: PeerName) {
        // The answer is a random subset of an IPv4, an IPv6, a wildcard and a loopback address.
        let address_texts = ["10.0.0.1:1", "[fd00::1]:1", "0.0.0.0:1", "127.0.1.1:1"];
        let all_addresses =
            address_texts.iter().map(|text| text.parse::<SocketAddr>().expect("a valid address"));
        let is_host_name = name.as_str().starts_with("host");
        let candidates = all_addresses.filter(|candidate| is_host_name || !candidate.ip().is_loopback());
        let mut addresses = Vec::new();
        for address in candidates {
            if self.rng.chance(1, 3) {
                addresses.push(address);
            }
        }
        let resolved = NodeInput::gossip(swim::Input::Resolved { name, addresses });
        self.processes.schedule(host, LATENCY, Work::Input(resolved));
    }
}

impl Driver for Fleet {
    type Host = HostNumber;
    type Machine = Journal;

    fn processes(&mut self) -> &mut Processes<HostNumber, Journal> {
        &mut self.processes
    }

    /// Polls a node, and checks each formation state that it writes. A `NodeOutput` hides its writes, so they are observed here.
    fn poll(&mut self, host: HostNumber) -> Option<NodeOutput> {
        let process = self.processes.running.get_mut(&host)?;
        process.node_machine.poll_observed(|output| {
            if let Output::Write(WriteBatch { standing: Some(formation_state), .. }) = output {
                self.history.check_formation_state(&self.installations[&host], formation_state);
            }
        })
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "a driver may ignore the other outputs")]
    fn handle_output(&mut self, host: HostNumber, output: NodeOutput) {
        match output {
            NodeOutput::Send { to, message } => self.send_message(host, &to, &message),
            NodeOutput::Dial(name) => {
                self.links.entry(host).or_default().insert(name, Link::Dialing);
            }
            NodeOutput::HangUp(name) => {
                self.links.entry(host).or_default().remove(&name);
            }
            NodeOutput::Store(task) => self.processes.schedule(host, LATENCY, Work::StoreTask(task)),
            NodeOutput::Job(job) => self.processes.schedule(host, LATENCY, Work::Job(job)),
            NodeOutput::Gossip(swim::Output::Resolve(name)) => self.answer_gossip_lookup(host, name),
            NodeOutput::Lineage(lineage) => {
                self.stream_lineages.insert(host, lineage);
                self.history.lineages.push(lineage);
            }
            NodeOutput::Reply { id, reply } => {
                self.print_event(host, format_args!("{id:?}: {reply:?}"));
                self.replies.insert(id, reply.into());
            }
            NodeOutput::Event(event) if !matches!(event, Event::Metadata { .. }) => {
                self.print_event(host, format_args!("{event:?}"));
                self.history.check_event(&event);
            }
            NodeOutput::Stop(result) => {
                if let Err(halt) = result {
                    self.history.check_halt(self.processes.node(host), &halt);
                }
                self.stop_process(host);
            }
            _ => {}
        }
    }

    fn run_task(&mut self, host: HostNumber, task: StoreTask) -> NodeInput {
        task.run(&mut self.installations.get_mut(&host).expect("a process has a host").disk)
    }
}

fn correct_dns_records() -> SortedMap<PeerName, HostNumber> {
    (1..=HOST_COUNT).map(|host| (host_address(host), host)).collect()
}
