//! A sans-IO node over TCP, with one file as its disk. It uses threads and the standard library, and no async runtime.
//!
//! Start three processes, each in its own terminal:
//!
//! ```text
//! cargo run --example tcp_node -- 1 node1.log 127.0.0.1:7001 127.0.0.1:7002 127.0.0.1:7003
//! cargo run --example tcp_node -- 2 node2.log 127.0.0.1:7002 127.0.0.1:7001 127.0.0.1:7003
//! cargo run --example tcp_node -- 3 node3.log 127.0.0.1:7003 127.0.0.1:7001 127.0.0.1:7002
//! ```
//!
//! Type `put KEY VALUE` on the leader, or `get KEY` on any node. Acknowledged writes survive SIGKILL of all processes.
//! `sleep MILLISECONDS` keeps the state machines of all nodes busy, which causes no election. `quit` shuts a node
//! down gracefully. Clients connect to the same port as peers, and can also use watches and locks.
//!
//! The example authenticates no peer and no client. A production driver must, because the node trusts the IDs that it is given.
#![expect(clippy::disallowed_types, clippy::disallowed_methods, reason = "a driver performs the IO")]

use std::collections::BTreeMap;
use std::error::Error;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufReader, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender, SyncSender, TryRecvError};
use std::thread::JoinHandle;
use std::time::{Duration, SystemTime};
use std::{env, thread};

use rivven_cluster::id::{NodeId, PeerName, RequestId};
use rivven_cluster::kv::{Answer, Command, WithMap};
use rivven_cluster::proto::machine::Machine;
use rivven_cluster::proto::node::{Caller, Config, LinkState, Peer, Reply, Request};
use rivven_cluster::proto::node::{Durable, Storage, StorageError, StoreTask, WriteBatch};
use rivven_cluster::proto::node::{NodeInput, NodeJob, NodeMachine, NodeOutput};
use rivven_cluster::proto::node::{OpaqueMessage, OpaqueReply, OpaqueRequest};
use rivven_cluster::proto::partition::{log, replica::io::Batch};
use rivven_cluster::proto::time::{Instant, WallSeconds};
use rivven_cluster::proto::wire::{FRAME_BYTES_MAX, codec};
use rivven_cluster::proto::{raft::Snapshot, rng::Seed, session::Proposal};
use rivven_cluster::state_machine::Context;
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

#[expect(clippy::wildcard_enum_match_arm, reason = "a driver may ignore the outputs of later releases")]
fn main() -> Result<(), Box<dyn Error>> {
    let (config, path) = read_arguments()?;
    let id = config.id;
    let (inbox, arrivals) = mpsc::sync_channel(QUEUE);
    listen(TcpListener::bind(config.address.as_str())?, id, inbox.clone());
    let mut storage = FileStorage::open(path)?;
    let durable = storage.recover()?;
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

/// Returns the configuration of the node, and the path of its file.
fn read_arguments() -> Result<(Config, PathBuf), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [id, path, address, peers @ ..] = arguments.as_slice() else {
        return Err("usage: tcp_node ID FILE ADDRESS [PEER]...".into());
    };
    let id = NodeId::new(id.parse()?).ok_or("node IDs start at 1")?;
    let peers = peers.iter().map(|peer| peer.parse()).collect::<Result<_, _>>()?;
    Ok((Config::new(id, address.parse()?, peers), std::path::absolute(path)?))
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

/// Turns each line of the standard input into a request, and prints the reply.
fn read_commands(inbox: Inbox) {
    thread::spawn(move || {
        for line in io::stdin().lines().map_while(Result::ok) {
            if line == "quit" {
                _ = inbox.send(Arrival::Input(NodeInput::leave()));
                continue;
            }
            match parse(&line).map(|request| ask(&inbox, request.into())) {
                Some(Ok(reply)) => println!("{}", describe(reply.into())),
                Some(Err(_)) => return,
                None => eprintln!("expected `put KEY VALUE`, `get KEY`, `sleep MILLISECONDS` or `quit`"),
            }
        }
    });
}

fn parse(line: &str) -> Option<Request> {
    let command = match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
        ["get", key] => return Some(Request::Query { query: key.to_owned().into() }),
        ["put", key, value] => {
            Command::Put { key: key.to_owned().into(), value: value.to_owned().into() }.encode()
        }
        ["sleep", millis] => Typed::<Sleeper>::command(&millis.parse().ok()?),
        _ => return None,
    };
    Some(Request::Propose(Proposal::Command(command)))
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the other replies belong to other requests")]
fn describe(reply: Reply) -> String {
    match reply {
        Reply::Done { at, .. } => format!("committed at index {}", at.index),
        Reply::Answer { answer, .. } => match Answer::decode(&answer) {
            Ok(Answer::Value(Some(value))) => format!("value: {}", String::from_utf8_lossy(&value)),
            _ => "no value".to_owned(),
        },
        Reply::Rejected(rejection) => format!("error: {rejection}"),
        _ => "error: the outcome is unknown".to_owned(),
    }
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
            let node = greet(&stream, own)?.ok_or(ErrorKind::InvalidData)?;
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
    let Some(from) = greet(stream, own)? else { return serve_client(stream, inbox) };
    let mut reader = BufReader::new(stream);
    loop {
        let body = read_frame(&mut reader, FRAME_BYTES_MAX)?;
        if let Some(message) = codec::decode(&body).map_err(io::Error::other)? {
            _ = inbox.send(Arrival::Input(NodeInput::message(from, message)));
        }
    }
}

/// Replies to one request after the other. A client opens another connection for each concurrent request.
fn serve_client(mut stream: &TcpStream, inbox: &Inbox) -> io::Result<()> {
    loop {
        let request =
            OpaqueRequest::decode(&read_frame(stream, FRAME_BYTES_MAX)?).map_err(io::Error::other)?;
        stream.write_all(&frame(&ask(inbox, request)?))?;
    }
}

/// Exchanges node IDs, because messages do not name their sender. With TLS, take the ID from the certificate instead.
fn greet(mut stream: &TcpStream, own: NodeId) -> io::Result<Option<NodeId>> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(&frame(&Some(own)))?;
    codec::decode(&read_frame(stream, FRAME_BYTES_MAX)?).map_err(io::Error::other)
}

// The disk. The file is a sequence of write batches.

struct FileStorage {
    path: PathBuf,
    file: File,
    /// The result of all batches in the file.
    state: Durable,
    _lock: File,
}

impl FileStorage {
    fn open(path: PathBuf) -> io::Result<FileStorage> {
        // A second process would replace the file, and this one would keep writing to the unlinked copy.
        let lock = File::create(path.with_added_extension("lock"))?;
        lock.try_lock()
            .map_err(|error| io::Error::other(format!("{} is in use: {error}", path.display())))?;
        let state = recover(&path)?;
        // Rewriting drops a torn tail, and syncs data that the previous process left only in the page cache.
        let file = rewrite(&path, &state)?;
        Ok(FileStorage { path, file, state, _lock: lock })
    }

    fn failure(&self, reason: impl ToString) -> StorageError {
        StorageError::Failed { place: self.path.display().to_string(), reason: reason.to_string() }
    }
}

impl Storage for FileStorage {
    fn recover(&mut self) -> Result<Durable, StorageError> {
        Ok(self.state.clone())
    }

    fn write(&mut self, batch: &WriteBatch) -> Result<(), StorageError> {
        self.state.apply(batch);
        let synced = if batch.snapshot.is_some() || batch.compact.is_some() {
            rewrite(&self.path, &self.state).map(|compacted| self.file = compacted)
        } else {
            self.file.write_all(&frame(batch)).and_then(|()| self.file.sync_data())
        };
        synced.map_err(|error| self.failure(error))
    }

    fn read(&mut self, _read: &log::Read) -> Result<Vec<Batch>, StorageError> {
        Err(self.failure("it keeps no records, because partitions are off"))
    }

    /// Does nothing, because a later batch contains the snapshot, and this store writes whole batches.
    fn save(&mut self, _snapshot: &Snapshot) -> Result<(), StorageError> {
        Ok(())
    }
}

fn recover(path: &Path) -> io::Result<Durable> {
    let bytes = if path.try_exists()? { fs::read(path)? } else { Vec::new() };
    let frame_at = |offset: usize| read_frame(&bytes[offset..], bytes.len() - offset);
    let (mut durable, mut offset) = (Durable::default(), 0);
    while let Ok(body) = frame_at(offset) {
        // A batch can exceed the size limit of `codec::decode`.
        durable.apply(&codec::decode_state(&body).map_err(io::Error::other)?);
        offset += HEADER_BYTES + body.len();
    }
    // A crash can tear only the last batch that was appended. Anything else means that synced data is lost. Damage to the
    // last batch looks like a torn write here; the built-in store tells them apart by appending an empty record when idle.
    if (offset == 0 && !bytes.is_empty()) || (offset..bytes.len()).any(|later| frame_at(later).is_ok()) {
        return Err(io::Error::other(format!("{} is damaged at byte {offset}", path.display())));
    }
    Ok(durable)
}

/// Atomically replaces the file with a single batch that holds the whole state.
fn rewrite(path: &Path, state: &Durable) -> io::Result<File> {
    let Durable { boot, standing, snapshot, entries, hard_state, .. } = state.clone();
    let (boot, standing, hard_state) = (Some(boot), Some(standing), Some(hard_state));
    let batch = WriteBatch { boot, standing, snapshot, entries, hard_state, ..WriteBatch::default() };
    let temporary = path.with_added_extension("new");
    let mut file = File::create(&temporary)?;
    file.write_all(&frame(&batch))?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    File::open(path.parent().expect("the path is absolute"))?.sync_all()?;
    Ok(file)
}

// Frames, on the network and on the disk: the length of the body, its checksum, and the body.

const HEADER_BYTES: usize = 16;

fn frame(value: &impl Serialize) -> Vec<u8> {
    let body = codec::encode(value);
    [&body.len().to_le_bytes()[..], &checksum(&body), &body].concat()
}

fn read_frame(mut reader: impl Read, length_max: usize) -> io::Result<Vec<u8>> {
    let mut header = [[0; 8]; 2];
    reader.read_exact(header.as_flattened_mut())?;
    let length = usize::from_le_bytes(header[0]);
    if length > length_max {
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
