//! The nodes, their jobs and their network, and the rules for their replies and events.
//!
//! In a *transfer*, a node fetches a copy of another node's database, and then installs it. The rows of a database include a
//! *hash chain* of all changes, so one number shows whether two databases are equal.

use core::fmt::Arguments;
use core::mem::{replace, swap, take};
use core::time::Duration;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use rivven_cluster::id::{LogIndex, NodeId};
use rivven_cluster::node::{
    Caller, Event, Message, NodeInput, NodeJob, NodeMachine, NodeOutput, Peer, Problem, Reply, Request,
    SnapshotMessage, StoreTask,
};
use rivven_cluster::primitives::lock;
use rivven_cluster::raft::Position;
use rivven_cluster::rng::Stream;
use rivven_cluster::session::Proposal;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::Stored;
use rivven_cluster::wire::codec;

use super::database::UNREADABLE_ERROR;
use super::disk::Disk;
use super::host::Host;
use super::marks::Mark;
use super::rows::{EMPTY_CHAIN, random_command};
use crate::components::MarkCounts;
use crate::components::driver::{Driver, Processes, Work, node_id_of_peer, three_node_ids};
use crate::kit::runtime::choice::{below, pick};
use crate::kit::runtime::panics::catch_panic;

/// Seconds after the last fault within which all nodes must serve a new write.
const CONVERGENCE_TIMEOUT_SECONDS: u64 = 200;
const NETWORK_DELAY_MILLIS: u64 = 10;
const STORE_TASK_MILLIS: u64 = 2;
/// Duration of a job that stalls.
const STALL_MILLIS: u64 = 35_000;
/// The forged sender of a message.
const NON_MEMBER_ID: u64 = 9;
/// Number of commands that are proposed at the same time.
const COMMANDS_PER_BURST: u64 = 8;
const BURST_INTERVAL_MILLIS: u64 = 100;

/// The random commands that [`Cluster::propose_commands`] proposes.
#[derive(Clone, Copy)]
pub(super) struct CommandLoad {
    pub(super) count: u64,
    /// Approximate maximum size of each command.
    pub(super) bytes_max: u64,
}

/// The cluster while a job with a slow read has borrowed it.
struct LentCluster {
    cluster: Cluster,
    /// The violation that the steps during the read have found.
    violation: Option<String>,
}

pub(super) struct Cluster {
    pub(super) rng: Stream,
    pub(super) marks: MarkCounts,
    pub(super) hosts: SortedMap<NodeId, Host>,
    pub(super) processes: Processes<NodeId, Stored>,
    /// Percentage of the transfer messages that are lost, forged, truncated, duplicated or replaced.
    pub(super) transfer_fault_percent: u64,
    /// One random step of the simulation, which runs in the middle of a slow read. `None` disables all faults of jobs: slow
    /// reads, stalls and failures.
    pub(super) step_during_read: Option<fn(&mut Cluster)>,
    /// The node that is in the middle of a slow read.
    pub(super) slow_reader: Option<NodeId>,
    /// An earlier disk of some node, with which a fault can replace a database.
    pub(super) stale_disk: Disk,
    /// The payloads of earlier transfer messages, by the kind of message. Faults replay them.
    payloads_by_kind: SortedMap<u64, Vec<Bytes>>,
    /// The highest index at which the process of each node has answered a query.
    served_indexes: SortedMap<NodeId, LogIndex>,
    verbose: bool,
}

impl Cluster {
    pub(super) fn new(rng: Stream, verbose: bool) -> Cluster {
        Cluster {
            rng,
            marks: MarkCounts::default(),
            hosts: SortedMap::new(),
            processes: Processes::new(),
            transfer_fault_percent: 0,
            step_during_read: None,
            slow_reader: None,
            stale_disk: Disk::default(),
            payloads_by_kind: SortedMap::new(),
            served_indexes: SortedMap::new(),
            verbose,
        }
    }

    /// Starts the nodes, and gives each a state and a snapshot of it.
    pub(super) fn bootstrap(&mut self) {
        self.hosts = Host::random_hosts(&mut self.rng).map(|host| (host.id, host)).into();
        self.heal();
        self.propose_commands(CommandLoad { count: 40, bytes_max: 1000 });
        self.run_at_most_millis(3000);
        self.heal();
    }

    /// Ends all faults, and waits until all nodes serve a new write.
    pub(super) fn heal(&mut self) {
        self.print_event(format_args!("all faults end"));
        self.transfer_fault_percent = 0;
        self.step_during_read = None;
        // Any change after this index is a new write.
        let mut last_old_index = LogIndex::default();
        for host in self.hosts.values_mut() {
            host.is_isolated = false;
            let mut disk = host.disk.state();
            disk.capacity_bytes = None;
            disk.changes_until_crash = None;
            disk.changes_until_crash_in_install = None;
            disk.is_unreadable = false;
            last_old_index = last_old_index.max(disk.committed.rows.summary().index);
        }
        // All hosts share one history.
        let chain_history = Arc::clone(&self.hosts[&three_node_ids()[0]].chain_history);
        for _ in 0..CONVERGENCE_TIMEOUT_SECONDS {
            for id in three_node_ids() {
                self.start(id);
                self.send_query(id);
            }
            let new_indexes = last_old_index.next()..;
            let first_new_index = lock(&chain_history).range(new_indexes).next().map(|(index, _)| *index);
            if let Some(new_index) = first_new_index {
                if self.served_indexes.values().all(|served_index| *served_index >= new_index) {
                    return;
                }
            } else {
                self.propose_commands(CommandLoad { count: 1, bytes_max: 10 });
            }
            self.run_for(Duration::from_secs(1));
        }
        let node_states = self.processes.running.values().map(|process| {
            (
                process.node_machine.lacks_state(),
                process.node_machine.standing(),
                process.node_machine.indexes(),
            )
        });
        panic!("the nodes do not converge: {:?}", Vec::from_iter(node_states));
    }

    pub(super) fn print_event(&self, text: Arguments<'_>) {
        if self.verbose {
            let now_millis = self.processes.now.as_nanos() / 1_000_000;
            println!("{now_millis:>7} ms: {text}");
        }
    }

    /// Starts a node, unless it is running.
    pub(super) fn start(&mut self, id: NodeId) {
        if self.processes.running.contains_key(&id) {
            return;
        }
        let host = self.hosts.get_mut(&id).expect("one of the three");
        let node = match host.start_node(&mut self.rng, self.processes.now) {
            Ok(node) => node,
            Err(error) => {
                assert!(host.disk.state().has_failed_change, "node {id} does not start: {error}");
                // The disk may have been full, so the next attempt gets unlimited space.
                host.disk.state().capacity_bytes = None;
                self.crash(id);
                return;
            }
        };
        self.processes.start(id, NodeMachine::new(node));
        self.served_indexes.insert(id, LogIndex::default());
        self.processes.connect_to_peers(id);
    }

    pub(super) fn crash(&mut self, id: NodeId) {
        self.print_event(format_args!("node {id} crashes"));
        let loses_power = self.rng.chance(1, 2);
        let host = self.host_mut(id);
        host.disk = host.disk.after_crash(loses_power);
        self.processes.running.remove(&id);
        self.served_indexes.remove(&id);
    }

    pub(super) fn host_mut(&mut self, id: NodeId) -> &mut Host {
        self.hosts.get_mut(&id).expect("one of the three")
    }

    /// Proposes random commands to each leader, in bursts.
    pub(super) fn propose_commands(&mut self, commands: CommandLoad) {
        for id in self.processes.leaders() {
            for command_number in 0..commands.count {
                let command = random_command(&mut self.rng, commands.bytes_max);
                let burst_number = command_number / COMMANDS_PER_BURST;
                let delay_millis = burst_number * BURST_INTERVAL_MILLIS;
                self.send_request(id, delay_millis, Request::Propose(Proposal::Command(command)));
            }
        }
    }

    /// Asks a node for the hash chain of its rows, with a stale read.
    pub(super) fn send_query(&mut self, id: NodeId) {
        let delay_millis = 0;
        self.send_request(id, delay_millis, Request::QueryStale { query: "chain".into() });
    }

    fn send_request(&mut self, id: NodeId, delay_millis: u64, request: Request) {
        let input = self.processes.register_request(id, Caller::Operator, request);
        self.schedule(id, delay_millis, Work::Input(input));
    }

    fn schedule(&mut self, id: NodeId, delay_millis: u64, work: Work) {
        self.processes.schedule(id, Duration::from_millis(delay_millis), work);
    }

    /// Lets time pass. It may stop early while a node installs a copy, so that the next fault hits the installation.
    pub(super) fn run_at_most_millis(&mut self, millis: u64) {
        self.run_until(Duration::from_millis(millis), |cluster| {
            for host in cluster.hosts.values() {
                let is_installing = take(&mut host.disk.state().has_read_spool);
                if is_installing {
                    let stops_early = cluster.rng.chance(2, 3);
                    return stops_early;
                }
            }
            false
        });
    }

    /// Runs a job, and calls `step` a few times in the middle of the job's first read, as if other threads ran meanwhile.
    fn run_job_with_slow_read(&mut self, id: NodeId, job: NodeJob, step: fn(&mut Cluster)) -> NodeInput {
        let disk = self.hosts[&id].disk.clone();
        let step_count = self.rng.between(1, 10);
        // Slow reads do not nest.
        self.step_during_read = None;
        self.slow_reader = Some(id);
        // The callback must own the cluster, so a placeholder takes the place of `self` until the job has ended.
        let placeholder = Cluster::new(self.rng.clone(), self.verbose);
        let lent_cluster =
            Arc::new(Mutex::new(LentCluster { cluster: replace(self, placeholder), violation: None }));
        let lent_cluster_in_job = Arc::clone(&lent_cluster);
        disk.state().on_read = Some(Box::new(move || {
            let LentCluster { cluster, violation } = &mut *lock(&lent_cluster_in_job);
            cluster.print_event(format_args!("a read of node {id} takes {step_count} steps"));
            // A violation must not unwind through the job, because the node would treat it as a panic of its database.
            let steps_result = catch_panic(|| {
                for _ in 0..step_count {
                    step(cluster);
                }
            });
            *violation = steps_result.err();
        }));
        let job_result = job.run();
        disk.state().on_read = None;
        let LentCluster { cluster, violation } = &mut *lock(&lent_cluster);
        swap(self, cluster);
        self.step_during_read = Some(step);
        self.slow_reader = None;
        if let Some(violation) = violation {
            panic!("{violation}");
        }
        job_result
    }

    /// Delivers a message. A fault may change the payload or the sender of a transfer message.
    fn send(&mut self, mut from: NodeId, peer: &Peer, mut message: Message) {
        let Some(to) = node_id_of_peer(peer) else {
            assert!(!matches!(message, Message::Transfer(_)), "a stranger gets the state");
            return;
        };
        let is_cut_off = self.hosts[&from].is_isolated || self.hosts[&to].is_isolated;
        if is_cut_off || !self.processes.running.contains_key(&to) {
            self.schedule(from, NETWORK_DELAY_MILLIS, Work::Input(NodeInput::unreachable(to)));
            return;
        }
        // A transfer message is encoded as a part of a Raft snapshot. Its snapshot metadata, `parcel`, has no log position, and
        // has the kind of the message in place of a length.
        if let Message::Transfer(SnapshotMessage::Part { parcel, bytes, .. }) = &mut message
            && parcel.at == Position::default()
        {
            let message_kind = parcel.length;
            let earlier_payloads = self.payloads_by_kind.entry(message_kind).or_default();
            earlier_payloads.push(bytes.clone());
            // A replay repeats either a very recent payload, or one that may be from an earlier transfer.
            let replayable_count = *pick(&mut self.rng, &[4, 200]);
            let replay_start = earlier_payloads.len().saturating_sub(replayable_count);
            if self.rng.chance(self.transfer_fault_percent, 100) {
                match self.rng.below(8) {
                    // The message is lost.
                    0 => return,
                    // The sender is forged.
                    1 => from = NodeId::new(NON_MEMBER_ID).expect("it is not zero"),
                    // The payload is truncated.
                    2 => bytes.truncate(below(&mut self.rng, bytes.len() + 1)),
                    // The message arrives twice.
                    3 => {
                        let delay_millis = self.rng.between(10, 30);
                        let duplicate = NodeInput::message(from, message.clone().into());
                        self.schedule(to, delay_millis, Work::Input(duplicate));
                    }
                    // An earlier payload is replayed.
                    _ => *bytes = pick(&mut self.rng, &earlier_payloads[replay_start..]).clone(),
                }
            }
        }
        self.schedule(to, NETWORK_DELAY_MILLIS, Work::Input(NodeInput::message(from, message.into())));
    }

    /// Checks that the answer to a command or a query is the hash chain at the index of the reply.
    fn check_reply(&mut self, id: NodeId, reply: &Reply) {
        let (Reply::Done { at: Position { index, .. }, answer } | Reply::Answer { applied: index, answer }) =
            reply
        else {
            return;
        };
        let last_recorded_chain =
            lock(&self.hosts[&id].chain_history).range(..=index).next_back().map(|(_, chain)| *chain);
        let expected_chain = last_recorded_chain.unwrap_or(EMPTY_CHAIN);
        assert_eq!(
            *answer,
            codec::encode(&Some(expected_chain)),
            "node {id} has wrong rows at index {index}"
        );
        let answers_query = matches!(reply, Reply::Answer { .. });
        if answers_query && let Some(served_index) = self.served_indexes.get_mut(&id) {
            *served_index = (*served_index).max(*index);
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "no rule is about the others")]
    fn check_event(&mut self, id: NodeId, event: &Event) {
        self.print_event(format_args!("node {id}: {event:?}"));
        match event {
            Event::Halted { reason } => {
                assert!(self.hosts[&id].disk.state().has_failed_change, "node {id} halts: {reason}");
                self.crash(id);
            }
            Event::DatabaseUnreadable { reason, .. } => {
                let has_failed = self.hosts[&id].disk.state().has_failed_change;
                assert!(
                    has_failed || reason == UNREADABLE_ERROR,
                    "node {id} cannot read its database: {reason}"
                );
            }
            Event::Diverged(difference) => panic!("node {id} reports: {difference}"),
            Event::StateFetched { .. } => self.marks.add(Mark::Fetched, 1),
            Event::ReaderDropped { .. } => self.marks.add(Mark::ReaderDropped, 1),
            Event::Problem(Problem::NoRoomForState { .. }) => self.marks.add(Mark::OutOfSpace, 1),
            _ => {}
        }
    }
}

impl Driver for Cluster {
    type Host = NodeId;
    type Machine = Stored;

    fn processes(&mut self) -> &mut Processes<NodeId, Stored> {
        &mut self.processes
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "a driver may ignore the other outputs")]
    fn handle_output(&mut self, id: NodeId, output: NodeOutput) {
        match output {
            NodeOutput::Store(task) => self.schedule(id, STORE_TASK_MILLIS, Work::StoreTask(task)),
            NodeOutput::Job(job) => {
                let are_job_faults_enabled = self.step_during_read.is_some();
                let is_stalled = are_job_faults_enabled && self.rng.chance(1, 4000);
                let delay_millis = if is_stalled { STALL_MILLIS } else { self.rng.between(1, 11) };
                self.schedule(id, delay_millis, Work::Job(job));
            }
            NodeOutput::Send { to, message } => self.send(id, &to, message.into()),
            NodeOutput::Reply { reply, .. } => self.check_reply(id, &reply.into()),
            NodeOutput::Event(event) => self.check_event(id, &event),
            _ => {}
        }
    }

    fn run_task(&mut self, id: NodeId, task: StoreTask) -> NodeInput {
        task.run(&mut self.host_mut(id).raft_log)
    }

    fn run_job(&mut self, id: NodeId, job: NodeJob) -> NodeInput {
        // While a node waits for a transfer, its jobs may read under the lock of its database. The steps during a slow read would
        // need that lock too, and deadlock this thread.
        let may_hold_database_lock = self.processes.node(id).lacks_state();
        let Some(step) = self.step_during_read else {
            // The faults of jobs are disabled.
            return job.run();
        };
        // A background job that reads an immutable copy of the state sometimes fails. `observe` is `None` for a snapshot job.
        if let Some(background_job) = job.observe()
            && background_job.uses_copy()
            && self.rng.chance(1, 200)
        {
            return background_job.failed().into();
        }
        let is_slow = self.rng.chance(1, 30);
        if is_slow && !may_hold_database_lock {
            self.run_job_with_slow_read(id, job, step)
        } else {
            job.run()
        }
    }
}
