//! The sans-IO `Node` over TCP, with one file as its disk. It uses threads and the standard library, and no async runtime.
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
//!
//! The example does not authenticate its peers. A production driver must, because the node trusts the IDs that it is given.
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
use std::time::Duration;
use std::{env, thread};

use rivven_cluster::KeyValue;
use rivven_cluster::id::{NodeId, PeerName, RequestId};
use rivven_cluster::kv::{Answer, Command};
use rivven_cluster::proto::machine::Machine;
use rivven_cluster::proto::node::{Caller, Config, Durable, Input, LinkState, Message, Node, Output, Peer};
use rivven_cluster::proto::node::{Reply, Request, WriteBatch};
use rivven_cluster::proto::wire::{FRAME_BYTES_MAX, codec};
use rivven_cluster::proto::{rng::Seed, session::Proposal, time::Instant};

/// Capacity of the node's input queue, and of the send queue of each connection.
const QUEUE: usize = 1024;
/// Interval between keepalives on an idle connection, and between attempts to connect.
const INTERVAL: Duration = Duration::from_millis(200);
/// Time after which a blocked read or write closes its connection.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The queue through which all other threads pass inputs to the node.
type Inbox = SyncSender<Input>;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [id, path, address, peers @ ..] = arguments.as_slice() else {
        return Err("usage: tcp_node ID FILE ADDRESS [PEER]...".into());
    };
    let id = NodeId::new(id.parse()?).ok_or("node IDs start at 1")?;
    let peers = peers.iter().map(|peer| peer.parse()).collect::<Result<_, _>>()?;
    let config = Config::new(id, address.parse()?, peers);

    let (inbox, inputs) = mpsc::sync_channel(QUEUE);
    listen(TcpListener::bind(address)?, id, inbox.clone());
    // A second process would replace the file, and this one would keep writing to the unlinked copy.
    let lock = File::create(format!("{path}.lock"))?;
    lock.try_lock().map_err(|error| format!("{path} is in use: {error}"))?;
    let (durable, disk) = open_disk(std::path::absolute(path)?, inbox.clone())?;
    // The node emits `Dial` only for addresses that are not in its configuration.
    let mut links: BTreeMap<PeerName, Link> =
        config.peers.iter().map(|name| (name.clone(), dial(name.clone(), id, inbox.clone()))).collect();
    read_commands(inbox.clone());

    let origin = std::time::Instant::now();
    let now = || Instant::ORIGIN + origin.elapsed();
    // The seed must differ between nodes and between starts. `RandomState` is seeded by the operating system.
    let seed = Seed::new(RandomState::new().hash_one(id));
    let mut node = Node::start(config, seed, durable, KeyValue::default(), now())?;
    loop {
        while let Some(output) = node.poll() {
            match output {
                Output::Write(batch) => disk.send(batch)?,
                // A later batch contains the snapshot, and this store writes whole batches.
                Output::SaveSnapshot(_) => node.handle(now(), Input::SnapshotSaved),
                Output::Send { to, message } => send(&links, &to, message),
                Output::Dial(name) => _ = links.insert(name.clone(), dial(name, id, inbox.clone())),
                Output::HangUp(name) => _ = links.remove(&name),
                // Printing can block. A production driver leaves that to another thread.
                Output::Reply { reply, .. } => println!("{}", describe(reply)),
                Output::Event(event) => println!("{event:?}"),
                // This only announces a job, which `poll_job` returns below.
                Output::BuildSnapshot => {}
                Output::Gossip(_) | Output::Read { .. } => unreachable!("gossip and partitions are off"),
            }
        }
        while let Some(job) = node.poll_job() {
            let inbox = inbox.clone();
            thread::spawn(move || _ = inbox.send(job.run()));
        }
        if let Some(halt) = node.halted() {
            return Err(halt.clone().into());
        }
        // Inputs come before timers, so that a process that was paused first sees the heartbeats that are queued.
        let wait = node.deadline().map_or(Duration::MAX, |deadline| deadline.saturating_since(now()));
        for input in inputs.recv_timeout(wait).into_iter().chain(inputs.try_iter().take(QUEUE)) {
            node.handle(now(), input);
        }
        node.handle_timeout(now());
    }
}

/// Turns each line of the standard input into a request.
fn read_commands(inbox: Inbox) {
    thread::spawn(move || {
        for (id, line) in (1..).map(RequestId::new).zip(io::stdin().lines().map_while(Result::ok)) {
            let request = match line.splitn(3, ' ').collect::<Vec<_>>()[..] {
                ["put", key, value] => {
                    let put = Command::Put { key: key.to_owned().into(), value: value.to_owned().into() };
                    Request::Propose(Proposal::Command(put.encode()))
                }
                ["get", key] => Request::Query { query: key.to_owned().into() },
                _ => {
                    eprintln!("expected `put KEY VALUE` or `get KEY`");
                    continue;
                }
            };
            _ = inbox.send(Input::Request { id, from: Caller::Client, request });
        }
    });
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

// The network. A node sends on the connections that it has dialed, and receives on those that it has accepted.

/// An outgoing connection. Dropping it ends its thread.
struct Link {
    queue: SyncSender<Message>,
    /// ID of the node that answers at this address, or 0 while the connection is down.
    peer: Arc<AtomicU64>,
}

/// Queues a message without blocking. The message is dropped if the peer is down or slow; the protocols retry.
fn send(links: &BTreeMap<PeerName, Link>, to: &Peer, message: Message) {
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
            _ = inbox.send(Input::Link { name: name.clone(), state });
        };
        let connect = || {
            let stream = TcpStream::connect(name.as_str())?;
            let node = greet(&stream, own)?;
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
fn transmit(mut stream: &TcpStream, messages: &Receiver<Message>) -> io::Result<()> {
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
    let from = greet(stream, own)?;
    let mut reader = BufReader::new(stream);
    loop {
        let body = read_frame(&mut reader, FRAME_BYTES_MAX)?;
        if let Some(message) = codec::decode(&body).map_err(io::Error::other)? {
            _ = inbox.send(Input::Message { from, message });
        }
    }
}

/// Exchanges node IDs, because messages do not name their sender. With TLS, take the ID from the certificate instead.
fn greet(mut stream: &TcpStream, own: NodeId) -> io::Result<NodeId> {
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    stream.write_all(&frame(&own))?;
    codec::decode(&read_frame(stream, FRAME_BYTES_MAX)?).map_err(io::Error::other)
}

// The disk. The file is a sequence of write batches.

/// Recovers the node's state, and starts the thread that writes its batches.
fn open_disk(path: PathBuf, inbox: Inbox) -> io::Result<(Durable, Sender<WriteBatch>)> {
    let recovered = recover(&path)?;
    // Rewriting drops a torn tail, and syncs data that the previous process left only in the page cache.
    let mut file = rewrite(&path, &recovered)?;
    let mut state = recovered.clone();
    let (disk, batches) = mpsc::channel::<WriteBatch>();
    thread::spawn(move || {
        for batch in batches {
            state.apply(&batch);
            let synced = if batch.snapshot.is_some() || batch.compact.is_some() {
                rewrite(&path, &state).map(|compacted| file = compacted)
            } else {
                file.write_all(&frame(&batch)).and_then(|()| file.sync_data())
            };
            _ = inbox.send(match synced {
                Ok(()) => Input::Written(batch.id),
                Err(error) => Input::WriteFailed { id: batch.id, reason: error.to_string() },
            });
        }
    });
    Ok((recovered, disk))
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

fn frame(value: &impl serde::Serialize) -> Vec<u8> {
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
