//! The library's client, with its locks and watches, on the protocol of `examples/tcp_node.rs`.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use rivven_cluster::Client;
use rivven_cluster::client::Failure;
use rivven_cluster::id::{NodeId, PeerName};
use rivven_cluster::node::{Caller, OpaqueReply, OpaqueRequest, Reply, Request};
use rivven_cluster::quic::{Authority, BoxFuture, ClientConfig, Identity, SimulatedTransport};
use rivven_cluster::rng::Seed;
use rivven_cluster::wire::codec;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

/// Returns a client, and the number of requests that it has sent.
pub fn connect(addresses: Vec<PeerName>, seed: u64) -> (Client, Arc<AtomicUsize>) {
    let identity = Identity { cluster: "example".parse().unwrap(), caller: Caller::Client };
    // The example has no TLS, so it never sees these.
    let credentials = Authority::generate("example").unwrap().issue(identity).unwrap();
    let requests = Arc::<AtomicUsize>::default();
    let transport = Box::new(Tcp { requests: Arc::clone(&requests) });
    let config = ClientConfig { addresses, timeout: Duration::from_secs(30) };
    (Client::simulated(transport, credentials, config, Seed::new(seed)), requests)
}

/// Opens one connection for each request.
struct Tcp {
    requests: Arc<AtomicUsize>,
}

impl SimulatedTransport for Tcp {
    fn ask(
        &self,
        to: &PeerName,
        request: Request,
        _connected_by: Instant,
    ) -> BoxFuture<Result<Reply, Failure>> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let address = to.clone();
        let reply = spawn_blocking(move || exchange(&address, &request.into()));
        Box::pin(async move {
            let reply = reply.await.map_err(io::Error::other).flatten();
            reply.map(Reply::from).map_err(|error| Failure::Lost(error.to_string()))
        })
    }

    fn close(&self) {}
}

fn exchange(address: &PeerName, request: &OpaqueRequest) -> io::Result<OpaqueReply> {
    let mut stream = TcpStream::connect(address.as_str())?;
    stream.write_all(&[frame(&codec::encode(&None::<NodeId>)), frame(&request.encode())].concat())?;
    let _greeting = read_frame(&mut stream)?;
    OpaqueReply::decode(&read_frame(&mut stream)?).map_err(io::Error::other)
}

fn frame(body: &[u8]) -> Vec<u8> {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
    let checksum = body.iter().fold(0xcbf2_9ce4_8422_2325, step);
    [&body.len().to_le_bytes()[..], &checksum.to_le_bytes(), body].concat()
}

fn read_frame(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut header = [[0; 8]; 2];
    stream.read_exact(header.as_flattened_mut())?;
    let mut body = vec![0; usize::from_le_bytes(header[0])];
    stream.read_exact(&mut body)?;
    Ok(body)
}
