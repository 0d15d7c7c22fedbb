//! Drives the nodes, their jobs and their network, and checks their replies and events.

use core::fmt::Arguments;
use core::mem::replace;
use core::time::Duration;
use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use rivven_cluster::id::{LogIndex, NodeId, RequestId};
use rivven_cluster::machine::Machine as _;
use rivven_cluster::node::{
    Caller, Event, Input, Job, LinkState, Message, Node, Output, Peer, Problem, Reply, Request,
    SnapshotMessage,
};
use rivven_cluster::primitives::lock;
use rivven_cluster::raft::Position;
use rivven_cluster::rng::Stream;
use rivven_cluster::session::Proposal;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::Stored;
use rivven_cluster::time::Instant;
use rivven_cluster::wire::codec;

use super::disk::Disk;
use super::host::{Host, address, ids};
use super::marks::Mark;
use super::rows::command;
use super::table::UNREADABLE;
use crate::components::Counts;
use crate::kit::runtime::choice::{below, pick};
use crate::kit::runtime::event_queue::Queue;
use crate::kit::runtime::panics::caught;

/// Seconds after the last fault within which all nodes must serve a new write.
const HEALING_SECONDS: u64 = 200;

enum Due {
    Input(Input),
    Job(Job),
}

pub(super) struct Process {
    pub(super) node: Node<Stored>,
    number: u64,
    queue: Queue<Due>,
    deadline: Option<Instant>,
    /// The highest index at which it has answered a query.
    served: LogIndex,
}

pub(super) struct Cluster {
    pub(super) random: Stream,
    pub(super) marks: Counts,
    pub(super) hosts: SortedMap<NodeId, Host>,
    pub(super) processes: SortedMap<NodeId, Process>,
    /// Percentage of the messages of transfers that meet a fault.
    pub(super) fault_percent: u64,
    /// What happens during a slow read. `None` if all jobs are fast.
    pub(super) during_read: Option<fn(&mut Cluster)>,
    /// The node that is in the middle of a slow read.
    pub(super) reader: Option<NodeId>,
    /// An earlier disk of some node.
    pub(super) stale: Disk,
    /// Earlier messages of transfers, by their kind.
    sent: SortedMap<u64, Vec<Bytes>>,
    now: Instant,
    request: RequestId,
    /// The requests that have no reply yet.
    open: BTreeSet<RequestId>,
    narrates: bool,
}

impl Cluster {
    pub(super) fn new(random: Stream, narrates: bool) -> Cluster {
        Cluster {
            random,
            marks: Counts::default(),
            hosts: SortedMap::new(),
            processes: SortedMap::new(),
            fault_percent: 0,
            during_read: None,
            reader: None,
            stale: Disk::default(),
            sent: SortedMap::new(),
            now: Instant::ORIGIN,
            request: RequestId::default(),
            open: BTreeSet::new(),
            narrates,
        }
    }

    /// Starts the nodes, and gives each a state and a snapshot of it.
    pub(super) fn form(&mut self) {
        self.hosts = Host::draw_all(&mut self.random).map(|host| (host.id, host)).into();
        self.heal();
        self.write(40, 1000);
        self.pass(3000);
        self.heal();
    }

    /// Ends all faults, and waits until all nodes serve a new write.
    pub(super) fn heal(&mut self) {
        self.narrate(format_args!("all faults end"));
        self.fault_percent = 0;
        self.during_read = None;
        let mut last = LogIndex::default();
        for host in self.hosts.values_mut() {
            host.is_isolated = false;
            let mut disk = host.disk.state();
            disk.capacity = None;
            disk.changes_left = None;
            disk.changes_in_install = None;
            disk.is_unreadable = false;
            last = last.max(disk.committed.rows.summary().index);
        }
        let history = Arc::clone(&self.hosts[&ids()[0]].history);
        for _ in 0..HEALING_SECONDS {
            for id in ids() {
                self.start(id);
                self.query(id);
            }
            let written = lock(&history).range(last.next()..).next().map(|(index, _)| *index);
            match written {
                Some(index) if self.processes.values().all(|process| process.served >= index) => return,
                Some(_) => {}
                None => self.write(1, 10),
            }
            self.pass(1000);
        }
        let nodes =
            self.processes.values().map(|it| (it.node.lacks_state(), it.node.standing(), it.node.indexes()));
        panic!("the nodes do not converge: {:?}", Vec::from_iter(nodes));
    }

    pub(super) fn narrate(&self, what: Arguments<'_>) {
        if self.narrates {
            println!("{:>7} ms: {what}", self.now.as_nanos() / 1_000_000);
        }
    }

    /// Starts a node, unless it is running.
    pub(super) fn start(&mut self, id: NodeId) {
        let Some(host) = self.hosts.get_mut(&id).filter(|_| !self.processes.contains_key(&id)) else {
            return;
        };
        let node = match host.start(&mut self.random, self.now) {
            Ok(node) => node,
            Err(error) => {
                assert!(host.disk.state().has_failed, "node {id} does not start: {error}");
                host.disk.state().capacity = None;
                return self.crash(id);
            }
        };
        let number = self.random.draw();
        self.processes.insert(
            id,
            Process {
                node,
                number,
                deadline: Some(self.now),
                queue: Queue::default(),
                served: LogIndex::default(),
            },
        );
        for node in ids().into_iter().filter(|peer| *peer != id) {
            self.schedule(
                id,
                0,
                Due::Input(Input::Link { name: address(node), state: LinkState::Up { node } }),
            );
            self.schedule(node, 0, Due::Input(Input::Unreachable(id)));
        }
    }

    pub(super) fn crash(&mut self, id: NodeId) {
        self.narrate(format_args!("node {id} crashes"));
        let loses_power = self.random.chance(1, 2);
        let host = self.host(id);
        host.disk = host.disk.after_crash(loses_power);
        self.processes.remove(&id);
    }

    pub(super) fn host(&mut self, id: NodeId) -> &mut Host {
        self.hosts.get_mut(&id).expect("one of the three")
    }

    pub(super) fn write(&mut self, count: u64, bytes_max: u64) {
        let leaders = self.processes.iter().filter(|(_, process)| process.node.has_committed_in_its_term());
        for id in Vec::from_iter(leaders.map(|(id, _)| *id)) {
            for place in 0..count {
                let command = command(&mut self.random, bytes_max);
                self.ask(id, place / 8 * 100, Request::Propose(Proposal::Command(command)));
            }
        }
    }

    pub(super) fn query(&mut self, id: NodeId) {
        self.ask(id, 0, Request::QueryStale { query: "chain".into() });
    }

    fn ask(&mut self, id: NodeId, millis: u64, request: Request) {
        self.request = self.request.next();
        self.open.insert(self.request);
        self.schedule(
            id,
            millis,
            Due::Input(Input::Request { id: self.request, from: Caller::Operator, request }),
        );
    }

    fn schedule(&mut self, id: NodeId, millis: u64, due: Due) {
        if let Some(process) = self.processes.get_mut(&id) {
            process.queue.push((self.now + Duration::from_millis(millis)).as_nanos(), due);
        }
    }

    /// Lets time pass. It may stop early while a node installs a copy, so that the next step meets that.
    pub(super) fn pass(&mut self, millis: u64) {
        let end = self.now + Duration::from_millis(millis);
        let next = |(id, process): (&NodeId, &Process)| {
            let queued = process.queue.next_at().map(Instant::from_nanos);
            Some((queued.into_iter().chain(process.deadline).min()?, *id))
        };
        while let Some((at, id)) = self.processes.iter().filter_map(next).min().filter(|(at, _)| *at <= end) {
            self.now = self.now.max(at);
            self.turn(id);
            if core::mem::take(&mut self.hosts[&id].disk.state().has_read_spool) && self.random.chance(2, 3) {
                return;
            }
        }
        self.now = self.now.max(end);
    }

    fn turn(&mut self, id: NodeId) {
        let Process { node, queue, number, deadline, .. } =
            self.processes.get_mut(&id).expect("it is running");
        match queue.next_at().filter(|at| *at <= self.now.as_nanos()).and_then(|_| queue.pop()) {
            Some((_, Due::Input(input))) => node.handle(self.now, input),
            Some((_, Due::Job(job))) => {
                let (number, result) = (*number, self.run(id, job));
                if self.processes.get(&id).is_some_and(|process| process.number == number) {
                    self.schedule(id, 1, Due::Input(result));
                }
                return;
            }
            None => node.handle_timeout(self.now),
        }
        let outputs = Vec::from_iter(core::iter::from_fn(|| node.poll()));
        let jobs = Vec::from_iter(core::iter::from_fn(|| node.poll_job()));
        *deadline = node.deadline();
        for job in jobs {
            let stalls = self.during_read.is_some() && self.random.chance(1, 4000);
            let millis = if stalls { 35_000 } else { self.random.below(10) };
            self.schedule(id, millis, Due::Job(job));
        }
        for output in outputs {
            self.carry_out(id, output);
        }
    }

    fn run(&mut self, id: NodeId, job: Job) -> Input {
        // A receiver measures its old rows under the lock of its database, for which one thread cannot wait.
        let may_lock = self.processes[&id].node.lacks_state();
        match (&job, self.during_read) {
            (Job::Background(job), Some(_)) if job.uses_copy() && self.random.chance(1, 200) => job.failed(),
            (_, Some(step)) if self.random.chance(1, 30) && !may_lock => self.run_slowly(id, job, step),
            _ => job.run(),
        }
    }

    /// Lends the cluster to a job, so that it takes some steps while the job is in the middle of a read.
    fn run_slowly(&mut self, id: NodeId, job: Job, step: fn(&mut Cluster)) -> Input {
        let disk = self.hosts[&id].disk.clone();
        let steps = self.random.between(1, 10);
        self.during_read = None;
        self.reader = Some(id);
        let placeholder = Cluster::new(self.random.clone(), false);
        let loan = Arc::new(Mutex::new((replace(self, placeholder), Ok(()))));
        let lent = Arc::clone(&loan);
        disk.state().during_read = Some(Box::new(move || {
            let (cluster, verdict) = &mut *lock(&lent);
            cluster.narrate(format_args!("a read of node {id} takes {steps} steps"));
            // The node would take a violation for a panic of its database.
            *verdict = caught(|| {
                for _ in 0..steps {
                    step(cluster);
                }
            });
        }));
        let result = job.run();
        disk.state().during_read = None;
        let (cluster, verdict) = &mut *lock(&loan);
        core::mem::swap(self, cluster);
        self.during_read = Some(step);
        self.reader = None;
        if let Err(violation) = verdict {
            panic!("{violation}");
        }
        result
    }

    fn carry_out(&mut self, id: NodeId, output: Output) {
        match output {
            Output::Write(batch) => {
                self.host(id).write(&batch);
                self.schedule(id, 2, Due::Input(Input::Written(batch.id)));
            }
            Output::SaveSnapshot(_) => self.schedule(id, 5, Due::Input(Input::SnapshotSaved)),
            Output::Send { to: Peer::Node(to), message } => self.send(id, to, message),
            Output::Send { to: Peer::Address(name), message } => {
                let to = ids().into_iter().find(|peer| address(*peer) == name);
                self.send(id, to.expect("only members get messages"), message);
            }
            Output::Reply { id: request, reply } => {
                assert!(self.open.remove(&request), "a request has two replies");
                self.check_reply(id, &reply);
            }
            Output::Event(event) => self.check_event(id, &event),
            Output::BuildSnapshot
            | Output::Read { .. }
            | Output::Dial(_)
            | Output::HangUp(_)
            | Output::Gossip(_) => {}
        }
    }

    fn send(&mut self, mut from: NodeId, to: NodeId, mut message: Message) {
        let Some(receiver) = self.hosts.get(&to) else {
            return assert!(!matches!(message, Message::Transfer(_)), "a stranger gets the state");
        };
        if self.hosts[&from].is_isolated || receiver.is_isolated || !self.processes.contains_key(&to) {
            return self.schedule(from, 10, Due::Input(Input::Unreachable(to)));
        }
        if let Message::Transfer(SnapshotMessage::Part { parcel, bytes, .. }) = &mut message
            && parcel.at == Position::default()
        {
            let sent = self.sent.entry(parcel.length).or_default();
            sent.push(bytes.clone());
            let recent = sent.len().saturating_sub(*pick(&mut self.random, &[4, 200]));
            match self.random.chance(self.fault_percent, 100).then(|| self.random.below(8)) {
                None => {}
                Some(0) => return,
                Some(1) => from = NodeId::new(9).expect("it is not zero"),
                Some(2) => bytes.truncate(below(&mut self.random, bytes.len() + 1)),
                Some(3) => {
                    let millis = self.random.between(10, 30);
                    self.schedule(to, millis, Due::Input(Input::Message { from, message: message.clone() }));
                }
                Some(_) => *bytes = pick(&mut self.random, &sent[recent..]).clone(),
            }
        }
        self.schedule(to, 10, Due::Input(Input::Message { from, message }));
    }

    fn check_reply(&mut self, id: NodeId, reply: &Reply) {
        let (Reply::Done { at: Position { index, .. }, answer } | Reply::Answer { applied: index, answer }) =
            reply
        else {
            return;
        };
        let chain = lock(&self.hosts[&id].history).range(..=index).next_back().map_or(0, |(_, chain)| *chain);
        assert_eq!(*answer, codec::encode(&Some(chain)), "node {id} has wrong rows at index {index}");
        if let (Reply::Answer { .. }, Some(process)) = (reply, self.processes.get_mut(&id)) {
            process.served = process.served.max(*index);
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "no rule is about the others")]
    fn check_event(&mut self, id: NodeId, event: &Event) {
        self.narrate(format_args!("node {id}: {event:?}"));
        match event {
            Event::Halted { reason } => {
                assert!(self.hosts[&id].disk.state().has_failed, "node {id} halts: {reason}");
                self.crash(id);
            }
            Event::DatabaseUnreadable { reason, .. } => {
                let has_failed = self.hosts[&id].disk.state().has_failed;
                assert!(has_failed || reason == UNREADABLE, "node {id} cannot read its database: {reason}");
            }
            Event::Diverged(difference) => panic!("node {id} reports: {difference}"),
            Event::StateFetched { .. } => self.marks.add(Mark::Fetched, 1),
            Event::ReaderDropped { .. } => self.marks.add(Mark::ReaderDropped, 1),
            Event::Problem(Problem::NoRoomForState { .. }) => self.marks.add(Mark::NoRoom, 1),
            _ => {}
        }
    }
}
