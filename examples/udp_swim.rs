//! The sans-IO `Swim` over one UDP socket, on one thread. It prints membership events.
//!
//! Start each member in its own terminal. Then kill one, and the others report it dead after about six seconds.
//!
//! ```text
//! cargo run --example udp_swim -- 1 127.0.0.1:7101
//! cargo run --example udp_swim -- 2 127.0.0.1:7102 127.0.0.1:7101
//! cargo run --example udp_swim -- 3 127.0.0.1:7103 127.0.0.1:7101
//! ```
//!
//! Besides datagrams, `Swim` needs requests with answers, to join and to compare member tables. This example sends each of
//! them as one UDP packet, which is enough for a small cluster. A production driver uses streams, and authenticates its peers.
#![expect(clippy::disallowed_types, reason = "a driver performs the IO")]

use std::collections::BTreeMap;
use std::error::Error;
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::time::{Duration, SystemTime};

use rivven_cluster::id::NodeId;
use rivven_cluster::proto::swim::{Answer, CallId, Config, Event, Input, Output, Question, Start, Swim};
use rivven_cluster::proto::time::{Instant, WALL_ORIGIN_UNIX, WallSeconds};
use rivven_cluster::proto::{machine::Machine, rng::Seed, wire::codec};

/// Maximum number of packets that are handled before the timers.
const PACKETS_PER_TURN: usize = 1024;

fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [id, address, seeds @ ..] = arguments.as_slice() else {
        return Err("usage: udp_swim ID IP:PORT [SEED_IP:PORT]...".into());
    };
    let id = NodeId::new(id.parse()?).ok_or("member IDs start at 1")?;
    let socket = UdpSocket::bind(address)?;
    socket.set_nonblocking(true)?;

    // The boot number and the random seed must differ between starts. `RandomState` is seeded by the operating system.
    let random = RandomState::new().hash_one(id);
    let mut config = Config::new(id, "example".parse()?, socket.local_addr()?, u32::try_from(random >> 32)?);
    config.seeds = seeds.iter().map(|seed| seed.parse()).collect::<Result<_, _>>()?;
    let origin = std::time::Instant::now();
    let now = || Instant::ORIGIN + origin.elapsed();
    let mut wall = wall_clock()?;
    let mut swim = Swim::start(config, Start { wall, remembered: None, seed: Seed::new(random) }, now())?;

    let mut network = Network { id, socket, buffer: vec![0; 65_536], callers: BTreeMap::new(), calls: 0 };
    loop {
        while let Some(output) = swim.poll() {
            match output {
                Output::Datagram { to, bytes } => network.send(to.address, Packet::Datagram(bytes)),
                // If the request or its answer is lost, `Swim` times the call out.
                Output::Ask { call, to, question } => network.send(to.address, Packet::Ask(call, question)),
                Output::Answer { call, answer } => network.answer(call, answer),
                // The seeds are IP addresses. A DNS lookup blocks, so it would need another thread.
                Output::Resolve(name) => {
                    let addresses = name.as_str().parse().into_iter().collect();
                    swim.handle(now(), Input::Resolved { name, addresses });
                }
                Output::Event(Event::Fenced) => return Err("another process uses this ID".into()),
                Output::Event(event) => println!("{event:?}"),
            }
        }
        network.wait(swim.deadline().map(|deadline| deadline.saturating_since(now())))?;
        let seconds = wall_clock()?;
        if std::mem::replace(&mut wall, seconds) != seconds {
            swim.handle(now(), Input::WallClock(wall));
        }
        for input in std::iter::from_fn(|| network.receive()).take(PACKETS_PER_TURN) {
            swim.handle(now(), input);
        }
        swim.handle_timeout(now());
    }
}

fn wall_clock() -> Result<WallSeconds, Box<dyn Error>> {
    let unix = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
    Ok(WallSeconds(unix.saturating_sub(WALL_ORIGIN_UNIX).try_into()?))
}

/// The content of a UDP packet, after the ID of its sender.
#[derive(serde::Deserialize, serde::Serialize)]
enum Packet {
    Datagram(Vec<u8>),
    Ask(CallId, Question),
    Answer(CallId, Answer),
}

struct Network {
    id: NodeId,
    socket: UdpSocket,
    buffer: Vec<u8>,
    /// Incoming requests that await their answers, each with the caller's address and the caller's own call ID.
    callers: BTreeMap<CallId, (SocketAddr, CallId)>,
    /// Number of incoming requests so far. The IDs of different callers collide, so each request gets a local one.
    calls: u64,
}

impl Network {
    /// Blocks until a packet has arrived or the timeout has expired.
    fn wait(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        self.socket.set_nonblocking(false)?;
        // The socket rejects a timeout of zero.
        self.socket.set_read_timeout(timeout.map(|timeout| timeout.max(Duration::from_micros(1))))?;
        _ = self.socket.peek_from(&mut self.buffer);
        self.socket.set_nonblocking(true)
    }

    /// Takes the next packet, or returns `None` if there is none or it is malformed.
    fn receive(&mut self) -> Option<Input> {
        let (length, via) = self.socket.recv_from(&mut self.buffer).ok()?;
        let (from, packet) = codec::decode(&self.buffer[..length]).ok()?;
        Some(match packet {
            Packet::Datagram(bytes) => Input::Datagram { from, via, bytes },
            Packet::Answer(call, answer) => Input::Answered { call, from, answer },
            Packet::Ask(remote, question) => {
                self.calls += 1;
                self.callers.insert(CallId(self.calls), (via, remote));
                Input::Asked { call: CallId(self.calls), from, question }
            }
        })
    }

    fn answer(&mut self, call: CallId, answer: Answer) {
        if let Some((address, remote)) = self.callers.remove(&call) {
            self.send(address, Packet::Answer(remote, answer));
        }
    }

    /// Sends a packet, or drops it if the socket cannot take it at once.
    fn send(&self, to: SocketAddr, packet: Packet) {
        _ = self.socket.send_to(&codec::encode(&(self.id, packet)), to);
    }
}
