//! A sans-IO node over TCP, on the segment log. It uses threads and the standard library, and no async runtime.
//! It needs only the feature `storage`.
//!
//! Start three processes, each in its own terminal:
//!
//! ```text
//! cargo run --example tcp_node -- 1 node1 127.0.0.1:7001 127.0.0.1:7002 127.0.0.1:7003
//! cargo run --example tcp_node -- 2 node2 127.0.0.1:7002 127.0.0.1:7001 127.0.0.1:7003
//! cargo run --example tcp_node -- 3 node3 127.0.0.1:7003 127.0.0.1:7001 127.0.0.1:7002
//! ```
//!
//! Type `put KEY VALUE` on the leader, or `get KEY` on any node. Acknowledged writes survive SIGKILL of all processes.
//! `create TOPIC` on the leader creates a topic, for `produce TOPIC VALUE` and `consume TOPIC` on any node.
//! `sleep MILLISECONDS` keeps the state machines of all nodes busy, which causes no election. `quit` shuts a node
//! down gracefully. Clients connect to the same port as peers, and can also use watches and locks.
//!
//! The example authenticates no peer and no client. A production driver must, because the node trusts the IDs that it is given.
#![expect(clippy::disallowed_types, clippy::disallowed_methods, reason = "a driver performs the IO")]

use std::collections::BTreeMap;
use std::error::Error;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender, TryRecvError};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};
use std::{env, thread};

use rivven_cluster::id::{NodeId, Offset, PartitionId, PeerName, RequestId};
use rivven_cluster::kv::{Answer, Command, WithMap};
use rivven_cluster::proto::machine::Machine;
use rivven_cluster::proto::node::{Caller, Config, LinkState, Partitioning, Peer, Reply, Request};
use rivven_cluster::proto::node::{NodeInput, NodeJob, NodeMachine, NodeOutput, StoreTask};
use rivven_cluster::proto::node::{OpaqueMessage, OpaqueReply, OpaqueRequest};
use rivven_cluster::proto::partition::metadata::{Metadata, Recovery, TopicSpec};
use rivven_cluster::proto::partition::records::{self, Record};
use rivven_cluster::proto::partition::replica::io::Acks;
use rivven_cluster::proto::partition::replicas::io::{self as partition, Consume, PartitionRequest, Produce};
use rivven_cluster::proto::partition::retention::Retention;
use rivven_cluster::proto::time::{Instant, WallSeconds};
use rivven_cluster::proto::wire::{FRAME_BYTES_MAX, codec};
use rivven_cluster::proto::{rng::Seed, session::Proposal};
use rivven_cluster::state_machine::Context;
use rivven_cluster::storage::{self, Owner};
use rivven_cluster::{Replicated, Typed};
use serde::{Deserialize, Serialize};

/// Capacity of the node's input queue, and of the send queue of each connection.
const QUEUE: usize = 1024;
/// Interval between keepalives on an idle connection, and between attempts to connect.
const INTERVAL: Duration = Duration::from_millis(200);
/// Time after which a blocked read or write closes its connection.
const TIMEOUT: Duration = Duration::from_secs(5);
/// Time after which a job of the state machine ends its batch, so that the first callers get their replies.
const SLICE: Duration = Duration::from_millis(10);

/// What the other threads pass to the node's thread.
enum Arrival {
    Input(NodeInput),
    /// A request, and the channel for its reply.
    Request(OpaqueRequest, Sender<OpaqueReply>),
}

type Inbox = SyncSender<Arrival>;
type Fallible<T> = Result<T, Box<dyn Error>>;

/// A state machine whose commands take as many milliseconds as they say. It runs beside the key-value store.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Sleeper;

impl Replicated for Sleeper {
    type Command = u64;
    type Answer = ();
    type Query = ();
    type Reply = ();

    fn apply(&mut self, _context: &Context, millis: u64) {
        thread::sleep(Duration::from_millis(millis));
    }

    fn query(&self, _query: ()) {}
}

fn main() -> ExitCode {
    run().inspect_err(|error| eprintln!("error: {error}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

#[expect(clippy::wildcard_enum_match_arm, reason = "a driver may ignore the outputs of later releases")]
fn run() -> Fallible<()> {
    let (config, path) = read_arguments()?;
    let id = config.id;
    let (inbox, arrivals) = mpsc::sync_channel(QUEUE);
    listen(TcpListener::bind(config.address.as_str())?, id, inbox.clone());
    let (mut storage, durable) = storage::open(&path, &Owner { cluster: "example".parse()?, node: id })?;
    let (store, store_thread) = start_worker(inbox.clone(), move |task: StoreTask| task.run(&mut storage));
    let (executor, _) = start_worker(inbox.clone(), |job: NodeJob| {
        let began = std::time::Instant::now();
        job.run_while(|| began.elapsed() < SLICE)
    });
    read_commands(inbox.clone());

    let origin = std::time::Instant::now();
    let now = || Instant::ORIGIN + origin.elapsed();
    // The seed must differ between nodes and between starts. `RandomState` is seeded by the operating system.
    let seed = Seed::new(RandomState::new().hash_one(id));
    let mut node =
        NodeMachine::start(config, seed, durable, WithMap::new(Typed::<Sleeper>::default()), now())?;
    let mut links = BTreeMap::new();
    let mut callers: BTreeMap<RequestId, Sender<OpaqueReply>> = BTreeMap::new();
    let mut last_request = RequestId::default();
    let result = 'running: loop {
        while let Some(output) = node.poll() {
            match output {
                NodeOutput::Send { to, message } => send(&links, &to, message),
                NodeOutput::Dial(name) => _ = links.insert(name.clone(), dial(name, id, inbox.clone())),
                NodeOutput::HangUp(name) => _ = links.remove(&name),
                NodeOutput::Reply { id, reply } => _ = callers.remove(&id).map(|caller| caller.send(reply)),
                NodeOutput::Store(task) => store.send(task)?,
                NodeOutput::Job(job) if job.uses_state_machine() => executor.send(job)?,
                NodeOutput::Job(job) => {
                    let inbox = inbox.clone();
                    thread::spawn(move || _ = inbox.send(Arrival::Input(job.run())));
                }
                NodeOutput::ReadWallClock => node.handle(now(), NodeInput::wall_clock(wall_clock())),
                // Printing can block. A production driver leaves that to another thread.
                NodeOutput::Event(event) => println!("{event:?}"),
                NodeOutput::Stop(result) => break 'running result,
                // Gossip is off, and there are no certificates for a policy to revoke.
                _ => {}
            }
        }
        // Inputs come before timers, so that a process that was paused first sees the heartbeats that are queued.
        let wait = node.deadline().map_or(Duration::MAX, |deadline| deadline.saturating_since(now()));
        for arrival in arrivals.recv_timeout(wait).into_iter().chain(arrivals.try_iter().take(QUEUE)) {
            match arrival {
                Arrival::Input(input) => node.handle(now(), input),
                Arrival::Request(request, caller) => {
                    last_request = last_request.next();
                    callers.insert(last_request, caller);
                    node.handle(now(), NodeInput::request(last_request, Caller::Client, request));
                }
            }
        }
        node.handle_timeout(now());
    };
    store.send(node.finish())?;
    drop((store, arrivals, callers));
    _ = store_thread.join();
    Ok(result?)
}

/// Returns the configuration of the node, and its data directory.
fn read_arguments() -> Fallible<(Config, PathBuf)> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [id, path, address, peers @ ..] = arguments.as_slice() else {
        return Err("usage: tcp_node ID DIRECTORY ADDRESS [PEER]...".into());
    };
    let id = NodeId::new(id.parse()?).ok_or("node IDs start at 1")?;
    let peers = peers.iter().map(|peer| peer.parse()).collect::<Result<_, _>>()?;
    let mut config = Config::new(id, address.parse()?, peers);
    config.partitioning = Some(Partitioning::default());
    Ok((config, path.into()))
}

/// Starts a thread that runs one task after the other, and passes each result to the node.
fn start_worker<T: Send + 'static>(
    inbox: Inbox,
    mut run: impl FnMut(T) -> NodeInput + Send + 'static,
) -> (Sender<T>, JoinHandle<()>) {
    let (worker, tasks) = mpsc::channel();
    let thread = thread::spawn(move || {
        for task in tasks {
            _ = inbox.send(Arrival::Input(run(task)));
        }
    });
    (worker, thread)
}

fn wall_clock() -> WallSeconds {
    WallSeconds::from_unix(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs())
}

/// Passes a request to the node, and waits for the reply.
fn ask(inbox: &Inbox, request: OpaqueRequest) -> io::Result<OpaqueReply> {
    let (caller, reply) = mpsc::channel();
    _ = inbox.send(Arrival::Request(request, caller));
    reply.recv().map_err(io::Error::other)
}

/// Carries out each line of the standard input, and prints the result.
fn read_commands(inbox: Inbox) {
    thread::spawn(move || {
        for line in io::stdin().lines().map_while(Result::ok) {
            println!("{}", carry_out(&inbox, &line).unwrap_or_else(|error| format!("error: {error}")));
        }
    });
}

fn carry_out(inbox: &Inbox, line: &str) -> Fallible<String> {
    let propose = |command| Request::Propose(Proposal::Command(command));
    let request = match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
        ["get", key] => Request::Query { query: key.to_owned().into() },
        ["put", key, value] => {
            propose(Command::Put { key: key.to_owned().into(), value: value.to_owned().into() }.encode())
        }
        ["sleep", millis] => propose(Typed::<Sleeper>::command(&millis.parse()?)),
        ["create", topic] => {
            let recovery = Recovery::default();
            let retention = Retention::default();
            let spec = TopicSpec { name: topic.to_owned(), replicas: 3, min_in_sync: 2, recovery, retention };
            Request::create_topic(&metadata(inbox)?, spec, 1)?
        }
        ["produce", topic, value] => {
            let records = records::encode(&[Record { key: None, value: value.to_owned().into() }]);
            // With a stamp from `proto::client::Stamps`, the batch could be retried without a duplicate.
            let produce = Produce { acks: Acks::All, timeout: TIMEOUT / 2, count: 1, stamp: None, records };
            return Ok(format!("{:?}", ask_partition(inbox, topic, PartitionRequest::Produce(produce))?));
        }
        ["consume", topic] => return consume(inbox, topic),
        ["quit"] => {
            _ = inbox.send(Arrival::Input(NodeInput::leave()));
            return Ok("leaving".to_owned());
        }
        _ => return Err("expected `put`, `get`, `create`, `produce`, `consume`, `sleep` or `quit`".into()),
    };
    describe(ask(inbox, request.into())?.into())
}

/// Reads the values of all committed records. An answer may have only the first of them.
fn consume(inbox: &Inbox, topic: &str) -> Fallible<String> {
    let mut values = Vec::new();
    let mut from = Offset::new(0);
    loop {
        let consume = Consume { from, bytes: 1 << 20, wait: Duration::ZERO, from_anybody: false };
        let answer = ask_partition(inbox, topic, PartitionRequest::Consume(consume))?;
        let partition::Answer::Consumed { batches, .. } = answer else {
            return Err("an unexpected answer".into());
        };
        let Some(last) = batches.last() else { return Ok(format!("records: {values:?}")) };
        from = last.end();
        for batch in batches {
            values
                .extend(records::decode(&batch.records, batch.count)?.into_iter().map(|record| record.value));
        }
    }
}

fn metadata(inbox: &Inbox) -> Fallible<Metadata> {
    let reply = Reply::from(ask(inbox, Request::Metadata.into())?);
    Ok(reply.metadata().ok_or("the node knows no leader")?.1)
}

/// Sends a request to the leader of a topic's first partition, as a client.
fn ask_partition(inbox: &Inbox, topic: &str, ask: PartitionRequest) -> Fallible<partition::Answer> {
    let metadata = metadata(inbox)?;
    let partition = PartitionId { topic: metadata.topic_named(topic).ok_or("no such topic")?.0, number: 0 };
    let state = metadata.partition(partition).ok_or("no such partition")?;
    let leader = state.leader.and_then(|node| metadata.node(node)).ok_or("the partition has no leader")?;
    let mut stream = TcpStream::connect(leader.address.as_str())?;
    greet(&stream, None)?;
    let request = Request::Ask { partition, epoch: Some(state.leader_epoch), ask };
    stream.write_all(&frame(&OpaqueRequest::from(request)))?;
    let reply = Reply::from(OpaqueReply::decode(&read_frame(&stream)?)?);
    Ok(reply.partition_answer().ok_or_else(|| format!("the leader has replied {reply:?}"))??)
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the other replies belong to other requests")]
fn describe(reply: Reply) -> Fallible<String> {
    Ok(match reply {
        Reply::Done { at, .. } => format!("committed at index {}", at.index),
        Reply::Ordered { answer, .. } => format!("committed: {:?}", (*answer)?),
        Reply::Answer { answer, .. } => match Answer::decode(&answer) {
            Ok(Answer::Value(Some(value))) => format!("value: {}", String::from_utf8_lossy(&value)),
            _ => "no value".to_owned(),
        },
        Reply::Rejected(rejection) => return Err(rejection.to_string().into()),
        _ => return Err("the outcome is unknown".into()),
    })
}

// The network. A node sends messages on the connections that it has dialed, and receives on those that it has accepted.
// Both ends first send their node ID, which is `None` for a client.

/// An outgoing connection. Dropping it ends its thread.
struct Link {
    queue: SyncSender<OpaqueMessage>,
    /// ID of the node that answers at this address, or 0 while the connection is down.
    peer: Arc<AtomicU64>,
}

/// Queues a message without blocking. The message is dropped if the peer is down or slow; the protocols retry.
fn send(links: &BTreeMap<PeerName, Link>, to: &Peer, message: OpaqueMessage) {
    let link = match to {
        Peer::Address(name) => links.get(name),
        Peer::Node(id) => links.values().find(|link| link.peer.load(Relaxed) == id.value()),
    };
    if let Some(link) = link {
        _ = link.queue.try_send(message);
    }
}

/// Keeps a connection to `name`, and reports to the node whenever it comes up or goes down.
fn dial(name: PeerName, own: NodeId, inbox: Inbox) -> Link {
    let (queue, messages) = mpsc::sync_channel(QUEUE);
    let link = Link { queue, peer: Arc::default() };
    let peer = Arc::clone(&link.peer);
    thread::spawn(move || {
        let report = |id, state| {
            peer.store(id, Relaxed);
            _ = inbox.send(Arrival::Input(NodeInput::link(name.clone(), state)));
        };
        let connect = || {
            let stream = TcpStream::connect(name.as_str())?;
            let node = greet(&stream, Some(own))?.ok_or(ErrorKind::InvalidData)?;
            report(node.value(), LinkState::Up { node });
            transmit(&stream, &messages)
        };
        while let Err(error) = connect() {
            messages.try_iter().for_each(drop);
            if messages.try_recv() == Err(TryRecvError::Disconnected) {
                return;
            }
            report(0, LinkState::Down { reason: error.to_string() });
            thread::sleep(INTERVAL);
        }
    });
    link
}

/// Writes messages until the link is dropped. `None` is a keepalive, which resets the receiver's read timeout.
fn transmit(mut stream: &TcpStream, messages: &Receiver<OpaqueMessage>) -> io::Result<()> {
    loop {
        match messages.recv_timeout(INTERVAL) {
            Err(RecvTimeoutError::Disconnected) => return Ok(()),
            message => stream.write_all(&frame(&message.ok()))?,
        }
    }
}

fn listen(listener: TcpListener, own: NodeId, inbox: Inbox) {
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            let inbox = inbox.clone();
            thread::spawn(move || receive(&stream, own, &inbox));
        }
    });
}

fn receive(stream: &TcpStream, own: NodeId, inbox: &Inbox) -> io::Result<()> {
    let Some(from) = greet(stream, Some(own))? else { return serve_client(stream, inbox) };
    let mut reader = BufReader::new(stream);
    loop {
        let body = read_frame(&mut reader)?;
        if let Some(message) = codec::decode(&body).map_err(io::Error::other)? {
            _ = inbox.send(Arrival::Input(NodeInput::message(from, message)));
        }
    }
}

/// Replies to one request after the other. A client opens another connection for each concurrent request.
fn serve_client(mut stream: &TcpStream, inbox: &Inbox) -> io::Result<()> {
    loop {
        let request = OpaqueRequest::decode(&read_frame(stream)?).map_err(io::Error::other)?;
        stream.write_all(&frame(&ask(inbox, request)?))?;
    }
}

/// Exchanges node IDs, because messages do not name their sender. With TLS, take the ID from the certificate instead.
fn greet(mut stream: &TcpStream, own: Option<NodeId>) -> io::Result<Option<NodeId>> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(&frame(&own))?;
    codec::decode(&read_frame(stream)?).map_err(io::Error::other)
}

// Frames: the length of the body, its checksum, and the body.

fn frame(value: &impl Serialize) -> Vec<u8> {
    let body = codec::encode(value);
    [&body.len().to_le_bytes()[..], &checksum(&body), &body].concat()
}

fn read_frame(mut reader: impl Read) -> io::Result<Vec<u8>> {
    let mut header = [[0; 8]; 2];
    reader.read_exact(header.as_flattened_mut())?;
    let length = usize::from_le_bytes(header[0]);
    if length > FRAME_BYTES_MAX {
        return Err(ErrorKind::InvalidData.into());
    }
    let mut body = vec![0; length];
    reader.read_exact(&mut body)?;
    if checksum(&body) == header[1] { Ok(body) } else { Err(ErrorKind::InvalidData.into()) }
}

/// Computes the 64-bit FNV-1a hash.
fn checksum(bytes: &[u8]) -> [u8; 8] {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step).to_le_bytes()
}
