//! QUIC on turmoil's network: a seed always gives the same packets, and faults of the plan and of turmoil affect them.

use core::pin::pin;
use core::time::Duration;
use std::sync::{Arc, Mutex};

use quinn::{Connection, ConnectionError, Endpoint, VarInt};
use rivven_sim::faults::{Fault, FaultKind};
use rivven_sim::quic::{Network, provider};
use rivven_sim::runtime::lock::lock;
use tokio::time::{sleep, timeout};
use turmoil::Sim;

#[path = "../../examples/quic_echo.rs"]
#[expect(dead_code, reason = "its `main` belongs to the program")]
mod quic_echo;

const PORT: u16 = 443;

async fn connect(endpoint: &Endpoint, server: &str) -> turmoil::Result<Connection> {
    Ok(endpoint.connect((turmoil::lookup(server), PORT).into(), server)?.await?)
}

async fn ask(connection: &Connection) -> turmoil::Result {
    let (mut request, mut reply) = connection.open_bi().await?;
    request.write_all(&[7; 2000]).await?;
    request.finish()?;
    assert_eq!(reply.read_to_end(2000).await?, [7; 2000]);
    Ok(())
}

/// Creates a simulation in which the host `server` runs the echo service of the example.
fn simulation_with_server(network: &Network) -> Sim<'static> {
    let mut simulation = network.simulation().simulation_duration(Duration::from_secs(60)).build();
    let network = network.clone();
    simulation.host("server", move || {
        let network = network.clone();
        async move {
            quic_echo::serve(network.endpoint("server", PORT).await?).await;
            Ok(())
        }
    });
    simulation
}

#[test]
fn echo_example_is_deterministic_and_depends_on_the_seed() {
    let outcomes = [1, 2].map(|seed| {
        let outcome = quic_echo::run(seed).expect("all echoes come back");
        assert!(outcome.lost > 0);
        assert_eq!(quic_echo::run(seed).expect("all echoes come back"), outcome);
        outcome
    });
    assert_ne!(outcomes[0].trace, outcomes[1].trace);
}

/// Hosts that send echo requests to each other.
const PEERS: [&str; 4] = ["one", "two", "three", "four"];
/// Time after which the network has no more faults.
const FAULTS_UNTIL: Duration = Duration::from_secs(14);

/// Sends echo requests to the peers in turn while the network has faults. Afterwards each peer must answer.
async fn ask_peers(network: Network, own: &'static str) -> turmoil::Result {
    let endpoint = network.endpoint(own, PORT).await?;
    tokio::spawn(quic_echo::serve(endpoint.clone()));
    let exchange = async |peer| ask(&connect(&endpoint, peer).await?).await;
    let peers = PEERS.into_iter().filter(|peer| *peer != own);
    for peer in peers.clone().cycle() {
        if turmoil::elapsed() > FAULTS_UNTIL {
            break;
        }
        // The exchange may fail while the network has faults.
        let _ = timeout(Duration::from_millis(200), exchange(peer)).await;
        sleep(Duration::from_millis(100)).await;
    }
    for peer in peers {
        exchange(peer).await?;
    }
    // Other peers may still send requests.
    sleep(Duration::from_secs(2)).await;
    Ok(())
}

fn run_peers(network: Network) -> Network {
    let mut simulation = network.simulation().simulation_duration(Duration::from_secs(60)).build();
    for peer in PEERS {
        simulation.client(peer, ask_peers(network.clone(), peer));
    }
    simulation.run().expect("all peers answer when the faults are over");
    network
}

#[test]
fn random_faults_are_deterministic() {
    let run = |seed| {
        let network = Network::new(seed, PEERS).with_random_faults(14_000);
        run_peers(network).trace_hash()
    };
    let first = run(1);
    assert_eq!(run(1), first);
    assert_ne!(run(2), first);
}

#[test]
fn every_network_fault_kind_affects_quic() {
    let faults = [
        Fault::Loss { permille: 200 },
        Fault::Duplication { permille: 200 },
        Fault::Reordering { permille: 200, most: 50 },
        Fault::Delay { most: 20 },
        Fault::Clog { from: 1, to: 2 },
        Fault::Corruption { permille: 200 },
        Fault::Truncation { permille: 200 },
        Fault::MtuBlackHole { bytes: 1200, node: 1 },
        Fault::Partition { island: vec![1, 2] },
        Fault::OneWay { from: 1, to: 2 },
        Fault::Bridge { bridge: 1, left: vec![2] },
        Fault::Ring,
        Fault::Isolation { node: 1 },
        Fault::Flapping { first: 1, second: 2, period: 100 },
    ];
    let mut network = Network::new(1, PEERS);
    for (second, fault) in (0..).zip(&faults) {
        network = network.with_fault(second * 1000..(second + 1) * 1000, fault.clone());
    }
    let effects = run_peers(network).effects();
    let is_possible = |kind: &&FaultKind| {
        kind.is_network_fault()
            && kind.is_supported_in(rivven_sim::scenario::WorldKind::Turmoil)
            && **kind != FaultKind::Unreachable
    };
    let kinds = FaultKind::ALL.iter().filter(is_possible);
    assert_eq!(kinds.clone().count(), faults.len());
    for kind in kinds {
        assert!(effects.of(*kind) > 0, "{kind} had no effect");
    }
}

#[test]
fn turmoil_partition_blocks_quic_until_it_is_repaired() {
    let network = Network::new(1, ["server", "client"]);
    let mut simulation = simulation_with_server(&network);
    simulation.client("client", async move {
        let connection = connect(&network.endpoint("client", 0).await?, "server").await?;
        ask(&connection).await?;
        turmoil::partition("client", "server");
        let mut answer = pin!(ask(&connection));
        assert!(timeout(Duration::from_secs(3), &mut answer).await.is_err(), "it crossed a partition");
        turmoil::repair("client", "server");
        answer.await
    });
    simulation.run().expect("the answer comes after the repair");
}

#[test]
fn a_restarted_server_resets_old_connections_and_accepts_new_ones() {
    let network = Network::new(1, ["server", "client"]);
    let mut simulation = simulation_with_server(&network);
    simulation.client("client", async move {
        let endpoint = network.endpoint("client", 0).await?;
        let connection = connect(&endpoint, "server").await?;
        ask(&connection).await?;
        sleep(Duration::from_secs(2)).await;
        assert!(ask(&connection).await.is_err());
        assert_eq!(connection.close_reason(), Some(ConnectionError::Reset));
        ask(&connect(&endpoint, "server").await?).await
    });
    while simulation.elapsed() < Duration::from_secs(1) {
        simulation.step().expect("no host fails");
    }
    simulation.crash("server");
    simulation.bounce("server");
    simulation.run().expect("the new process answers");
}

/// Returns the trace of a run whose client has its own TLS configuration.
fn trace_of_own_configuration(seed: u64) -> String {
    let text = Text::default();
    let network = Network::new(seed, ["server", "client"]).with_trace(Box::new(text.clone()));
    let mut simulation = simulation_with_server(&network);
    let client = network.clone();
    simulation.client("client", async move {
        let endpoint = client.endpoint("client", 0).await?;
        let certificate = connect(&endpoint, "server").await?.peer_identity().expect("a certificate");
        let certificate = certificate.downcast::<Vec<rustls::pki_types::CertificateDer<'static>>>();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(certificate.expect("a chain")[0].clone())?;
        let tls = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let config = client.client_config(tls)?;
        let address = (turmoil::lookup("server"), PORT).into();
        let connection = endpoint.connect_with(config, address, "server")?.await?;
        ask(&connection).await?;
        connection.close(VarInt::from_u32(0), b"done");
        endpoint.wait_idle().await;
        Ok(())
    });
    simulation.run().expect("both connections work");
    let text = lock(&text.0).clone();
    String::from_utf8(text).expect("text")
}

#[test]
fn custom_tls_configurations_are_deterministic() {
    let trace = trace_of_own_configuration(5);
    assert!(trace.lines().count() > 20, "{trace}");
    assert_eq!(trace_of_own_configuration(5), trace);
}

#[test]
#[should_panic(expected = "power-loss is not a datagram fault")]
fn fault_that_does_not_apply_to_datagrams_is_rejected() {
    let _ = Network::new(1, ["server"]).with_fault(0..1, Fault::PowerLoss { node: 1 });
}

/// A trace as text, in memory.
#[derive(Clone, Default)]
struct Text(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for Text {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        lock(&self.0).write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
