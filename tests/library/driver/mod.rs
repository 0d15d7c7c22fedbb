//! The driver alone: a disk in memory, no peers, and a state machine with a bug.

mod watch;

use std::assert_matches;
use std::collections::BTreeSet;

use bytes::Bytes;
use rivven_cluster::driver::{
    Clock, Completion, Disk, Driver, DriverError, Dropped, Handle, Inbound, Observer, StorageError,
    TokioClock, Transport, inbox,
};
use rivven_cluster::id::{
    LeaderEpoch, LogIndex, NodeEpoch, Offset, PartitionId, PeerName, ReadId, TopicId, WriteId,
};
use rivven_cluster::kv::{Command, KeyValue};
use rivven_cluster::node::{
    Caller, Config, Durable, Event, Halt, Input, Message, Node, Output, Peer, Reply, Request, WriteBatch,
};
use rivven_cluster::partition::log::Read;
use rivven_cluster::partition::replica::io::Fetch;
use rivven_cluster::partition::replicas;
use rivven_cluster::raft::{Entry, Role, Snapshot};
use rivven_cluster::rng::Seed;
use rivven_cluster::session::{Proposal, command_in};
use rivven_cluster::state_machine::{Frozen, RestoreError, StateMachine};
use rivven_cluster::swim;
use rivven_cluster::time::Instant;
use tokio::sync::mpsc;
use tokio::task::{JoinHandle, JoinSet};

/// A disk in memory whose writes complete at once. The write of the command `fail` fails, and after the command `hang`, the disk
/// does not close.
#[derive(Default)]
struct Memory {
    written: Option<WriteId>,
    fails: bool,
    hangs: bool,
}

impl Disk for Memory {
    fn submit(&mut self, batch: WriteBatch) {
        self.written = Some(batch.id);
        let command = |entry: &Entry| command_in(entry.command()?).map(|(_, command)| command.to_vec());
        let has = |wanted: &[u8]| batch.entries.iter().filter_map(command).any(|command| command == wanted);
        self.fails = has(b"fail");
        self.hangs |= has(b"hang");
    }

    fn read(&mut self, _id: ReadId, _read: Read) {
        unreachable!("there are no partitions")
    }

    fn save(&mut self, _snapshot: Snapshot) {
        unreachable!("nothing is large enough")
    }

    fn build(&mut self, _job: Frozen) {
        unreachable!("nothing is large enough")
    }

    async fn completed(&mut self) -> Completion {
        let Some(id) = self.written.take() else { return core::future::pending().await };
        if self.fails {
            let place = "memory".to_owned();
            let reason = "the sync failed".to_owned();
            return Completion::Written(id, Err(StorageError::Failed { place, reason }));
        }
        Completion::Written(id, Ok(()))
    }

    async fn close(&mut self) {
        if self.hangs {
            core::future::pending().await
        }
    }
}

/// A transport without any peer.
struct Nobody;

impl Transport for Nobody {
    fn send(&mut self, _to: &Peer, _message: Message) -> Result<(), Dropped> {
        Err(Dropped)
    }

    fn dial(&mut self, _name: PeerName) {}

    fn gossip(&mut self, _output: swim::Output) {}

    fn hang_up(&mut self, _name: &PeerName) {}
}

/// An observer that reports when the node becomes the leader.
struct Leads(mpsc::UnboundedSender<()>);

impl<S> Observer<S> for Leads {
    fn output(&mut self, _now: Instant, output: &Output) {
        if matches!(output, Output::Event(Event::Standing(standing)) if standing.role == Role::Leader) {
            let _ = self.0.send(());
        }
    }
}

/// An observer that reports how many messages the node has handled before each drain.
struct MessagesPerDrain {
    count: usize,
    counts: mpsc::UnboundedSender<usize>,
}

impl<S> Observer<S> for MessagesPerDrain {
    fn input(&mut self, _now: Instant, input: &Input) {
        if matches!(input, Input::Message { .. }) {
            self.count += 1;
        }
    }

    fn settled(&mut self, _now: Instant, _node: &Node<S>) {
        if self.count > 0 {
            let _ = self.counts.send(core::mem::take(&mut self.count));
        }
    }
}

/// A map with a bug: it panics on one command.
#[derive(Default)]
struct Buggy(KeyValue);

impl StateMachine for Buggy {
    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
        assert!(command != b"crash", "a bug in somebody's state machine");
        self.0.apply(index, command)
    }

    fn query(&self, query: &[u8]) -> Bytes {
        self.0.query(query)
    }

    fn snapshot(&self) -> Bytes {
        self.0.snapshot()
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        self.0.restore(snapshot)
    }
}

/// Starts a cluster of one, and waits until it leads.
async fn start() -> (Handle, JoinHandle<Result<(), DriverError>>) {
    let config = Config { peers: BTreeSet::new(), ..crate::support::config(1, 1) };
    let clock = TokioClock::start();
    let node = Node::start(config, Seed::new(1), Durable::default(), Buggy::default(), clock.now());
    let (handle, receiver) = inbox();
    let (leads, mut led) = mpsc::unbounded_channel();
    let disk = Memory::default();
    let driver = Driver::new(node.expect("an empty disk"), clock, Nobody, disk, Leads(leads), receiver);
    let task = tokio::spawn(driver.run());
    led.recv().await.expect("a cluster of one elects itself");
    (handle, task)
}

fn propose(command: Bytes) -> Request {
    Request::Propose(Proposal::Command(command))
}

#[tokio::test(start_paused = true)]
async fn command_is_answered_and_shutdown_is_graceful() {
    let (handle, task) = start().await;
    let command = Command::Put { key: "k".into(), value: "v".into() }.encode();
    let reply = handle.request(Caller::Client, propose(command)).await;
    assert_matches!(reply, Some(Reply::Done { .. }));
    handle.shutdown().await;
    assert_eq!(task.await.expect("no panic"), Ok(()));
    assert_eq!(handle.request(Caller::Client, Request::Status).await, None, "nobody answers any more");
}

#[tokio::test(start_paused = true)]
async fn a_panic_of_the_state_machine_halts_it_with_a_reason() {
    let (handle, task) = start().await;
    let reply = handle.request(Caller::Client, propose(Bytes::from_static(b"crash"))).await;
    assert_eq!(reply, Some(Reply::Unknown));
    let Err(DriverError::Halted(Halt::StateMachineFailed(failure))) = task.await.expect("contained") else {
        panic!("it went on")
    };
    assert!(failure.message.contains("somebody's state machine"), "{failure}");
}

#[tokio::test(start_paused = true)]
async fn a_failed_sync_halts_the_node_with_a_reason_and_answers_unknown() {
    let (handle, task) = start().await;
    let reply = handle.request(Caller::Client, propose(Bytes::from_static(b"fail"))).await;
    assert_eq!(reply, Some(Reply::Unknown));
    let Err(DriverError::Halted(Halt::WriteFailed { reason, .. })) = task.await.expect("no panic") else {
        panic!("it went on")
    };
    assert!(reason.contains("the sync failed"), "{reason}");
}

/// Thousands of callers in one process must not delay the heartbeats of other nodes.
#[tokio::test]
async fn peer_message_waits_behind_a_bounded_number_of_requests() {
    const CALLERS: usize = 5000;
    let (handle, mut inbox) = inbox();
    let mut callers = JoinSet::new();
    for _ in 0..CALLERS {
        let handle = handle.clone();
        callers.spawn(async move { handle.request(Caller::Client, Request::Status).await });
    }
    let message =
        tokio::spawn(async move { handle.input(Input::Unreachable(crate::support::node(2))).await });
    // By then, each task has begun, in the order in which they were started.
    for _ in 0..CALLERS {
        tokio::task::yield_now().await;
    }
    let mut before = 0;
    while let Some(Inbound::Request { .. }) = inbox.recv().await {
        before += 1;
    }
    message.await.expect("no panic");
    assert!((1024..=1536).contains(&before), "{before} requests of {CALLERS}");
}

#[tokio::test(start_paused = true)]
async fn peer_message_in_a_separate_queue_does_not_wait_behind_requests() {
    let (mut handle, inbox) = inbox();
    let mut inputs = handle.separate_inputs();
    while inbox.capacity() > 0 {
        handle.submit(Caller::Client, Request::Status, Box::new(drop)).await;
    }
    let message = handle.input(Input::Unreachable(crate::support::node(2)));
    tokio::time::timeout(std::time::Duration::from_secs(1), message).await.expect("there is room for it");
    assert!(matches!(inputs.try_recv(), Ok(Inbound::Input(Input::Unreachable(_)))));
}

/// Followers retry all their fetches while a leader is paused, so it finds many large messages when it resumes.
#[tokio::test(start_paused = true)]
async fn node_is_drained_between_messages_with_many_partitions() {
    let fetch = Fetch {
        session: NodeEpoch::new(1),
        leader_epoch: LeaderEpoch::new(1),
        at: Offset::new(0),
        last_epoch: None,
        knows: (Offset::new(0), Offset::new(0)),
    };
    let fetches = (0..2000).map(|number| (PartitionId { topic: TopicId::new(1), number }, fetch)).collect();
    let message = Message::Records(replicas::io::Message::Fetch(fetches));
    let (mut handle, receiver) = inbox();
    let inputs = handle.separate_inputs();
    for _ in 0..6 {
        handle.input(Input::Message { from: crate::support::node(2), message: message.clone() }).await;
    }

    let config = Config { peers: BTreeSet::new(), ..crate::support::config(1, 1) };
    let clock = TokioClock::start();
    let node = Node::start(config, Seed::new(1), Durable::default(), KeyValue::default(), clock.now());
    let (counts, mut reported_counts) = mpsc::unbounded_channel();
    let observer = MessagesPerDrain { count: 0, counts };
    let disk = Memory::default();
    let driver = Driver::new(node.expect("an empty disk"), clock, Nobody, disk, observer, receiver);
    let task = tokio::spawn(driver.with_inputs(inputs).run());
    for _ in 0..3 {
        assert_eq!(reported_counts.recv().await, Some(2));
    }
    task.abort();
}

#[tokio::test(start_paused = true)]
async fn shutdown_ends_although_the_disk_hangs() {
    let (handle, task) = start().await;
    handle.request(Caller::Client, Request::Propose(Proposal::Command("hang".into()))).await;
    handle.shutdown().await;
    assert_matches!(task.await, Ok(Err(DriverError::DiskHung(_))));
}
