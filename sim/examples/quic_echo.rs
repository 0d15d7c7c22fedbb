//! An echo service over QUIC, on a simulated network that loses and delays packets.
//!
//! ```text
//! cargo run --release --example quic_echo
//! ```

use core::time::Duration;

use quinn::{Connection, Endpoint};
use rivven_sim::kit::faults::{Fault, FaultKind};
use rivven_sim::quic::Network;

/// Number of messages that the client sends.
const MESSAGES: u32 = 50;
/// Maximum length of a message in bytes.
const MESSAGE_BYTES_MAX: usize = 64 * 1024;

/// Accepts connections until the simulation ends.
pub async fn serve(endpoint: Endpoint) {
    while let Some(incoming) = endpoint.accept().await {
        tokio::spawn(async move {
            if let Ok(connection) = incoming.await {
                // `echo` returns an error when the connection ends.
                let _ = echo(&connection).await;
            }
        });
    }
}

/// Echoes each message until the connection closes.
async fn echo(connection: &Connection) -> turmoil::Result {
    loop {
        let (mut reply, mut request) = connection.accept_bi().await?;
        let message = request.read_to_end(MESSAGE_BYTES_MAX).await?;
        reply.write_all(&message).await?;
        reply.finish()?;
    }
}

/// Sends messages of growing length, and checks that each comes back unchanged.
async fn ask(endpoint: Endpoint) -> turmoil::Result {
    let server = (turmoil::lookup("server"), 443).into();
    let connection = endpoint.connect(server, "server")?.await?;
    for number in 0..MESSAGES {
        let message = number.to_le_bytes().repeat(usize::try_from(number)? * 20);
        let (mut request, mut reply) = connection.open_bi().await?;
        request.write_all(&message).await?;
        request.finish()?;
        assert_eq!(reply.read_to_end(MESSAGE_BYTES_MAX).await?, message);
    }
    connection.close(0_u32.into(), b"done");
    Ok(())
}

/// Outcome of a run, which is the same for every run of a seed.
#[derive(Debug, Eq, PartialEq)]
pub struct Outcome {
    /// Hash of all packets, with their times.
    pub trace: u64,
    /// Number of packets that the network lost.
    pub lost: u64,
    /// Time that the client took.
    pub took: Duration,
}

/// Runs the service and its client on a simulated network with this seed.
pub fn run(seed: u64) -> turmoil::Result<Outcome> {
    let network = Network::new(seed, ["server", "client"])
        .with_fault(0..60_000, Fault::Loss { permille: 100 })
        .with_fault(0..60_000, Fault::Delay { most: 30 });
    let mut simulation = network.simulation().simulation_duration(Duration::from_secs(60)).build();

    let server = network.clone();
    simulation.host("server", move || {
        let network = server.clone();
        async move {
            serve(network.endpoint("server", 443).await?).await;
            Ok(())
        }
    });
    let client = network.clone();
    simulation.client("client", async move { ask(client.endpoint("client", 0).await?).await });
    simulation.run()?;

    let lost = network.effects().of(FaultKind::Loss);
    Ok(Outcome { trace: network.trace_hash(), lost, took: simulation.elapsed() })
}

fn main() -> turmoil::Result {
    for seed in 1..=3 {
        let outcome = run(seed)?;
        assert_eq!(run(seed)?, outcome, "seed {seed} is not reproducible");
        let Outcome { trace, lost, took } = outcome;
        println!("seed {seed}: {MESSAGES} echoes in {took:?}, {lost} packets lost, trace {trace:016x}");
    }
    Ok(())
}
