//! Hostile load for `bench --under-attack`: unauthenticated peers and misbehaving clients.
//!
//! The attackers run in the client process and share the nodes' cores, so the measured slowdown includes their own
//! work. Each node gets [`ATTACKERS_PER_NODE`] of them, and each acts at most once per [`ACTION_INTERVAL`].

use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Connection, Endpoint};
use rivven_cluster::node::Request;
use rivven_cluster::wire::Frame;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, timeout};

use crate::cluster::{CLUSTER_NAME, Cluster};
use crate::output::Failure;

/// Number of attackers for each node.
const ATTACKERS_PER_NODE: usize = 4;
/// Minimum interval between two actions of an attacker.
const ACTION_INTERVAL: Duration = Duration::from_millis(20);
/// Number of datagrams per action: 6,000 per second on all nodes together.
const DATAGRAMS_PER_ACTION: usize = 10;
/// Number of requests per action.
const REQUESTS_PER_ACTION: u64 = 100;

/// Attack on the nodes during a measurement.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub enum Attack {
    /// Peers without a certificate reconnect in a loop.
    Strangers,
    /// Clients send invalid data, are disconnected, and reconnect.
    Nonsense,
    /// Clients open streams and abandon them.
    Streams,
    /// Clients send a request byte by byte.
    Trickle,
    /// Clients send requests and never read the responses, which can take most of the throughput.
    Unread,
    /// Peers send invalid datagrams.
    Datagrams,
}

/// The running attackers.
pub struct Attackers {
    /// A task ends with `None` if it cannot open its sockets.
    tasks: JoinSet<Option<()>>,
    action_count: Arc<AtomicU64>,
}

impl Attackers {
    /// Starts the attack on all nodes.
    pub fn start(cluster: &Cluster, attack: Attack) -> Result<Attackers, Failure> {
        let (certificate, key) = cluster.issue_client_files("attacker")?;
        let certificate_and_key =
            (attack != Attack::Strangers).then_some((certificate.as_path(), key.as_path()));
        let config = config(&cluster.directory().join("ca.pem"), certificate_and_key)?;
        let mut tasks = JoinSet::new();
        let action_count = Arc::new(AtomicU64::new(0));
        for address in cluster.addresses() {
            for _ in 0..ATTACKERS_PER_NODE {
                let attacker = Attacker {
                    address: address.parse()?,
                    config: config.clone(),
                    action_count: Arc::clone(&action_count),
                };
                tasks.spawn(attacker.run(attack));
            }
        }
        Ok(Attackers { tasks, action_count })
    }

    /// Stops the attackers. Returns the number of their actions.
    pub async fn stop(mut self) -> u64 {
        self.tasks.shutdown().await;
        self.action_count.load(Ordering::Relaxed)
    }
}

/// Returns the configuration for connections with or without a certificate.
fn config(ca_path: &Path, certificate_and_key: Option<(&Path, &Path)>) -> Result<ClientConfig, Failure> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca_path)?)?;
    #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots);
    let mut tls = match certificate_and_key {
        None => tls.with_no_client_auth(),
        Some((certificate, key)) => tls.with_client_auth_cert(
            vec![CertificateDer::from_pem_file(certificate)?],
            PrivateKeyDer::from_pem_file(key)?,
        )?,
    };
    tls.alpn_protocols = vec![b"rivven-cluster/1".to_vec()];
    Ok(ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?)))
}

struct Attacker {
    address: SocketAddr,
    config: ClientConfig,
    action_count: Arc<AtomicU64>,
}

impl Attacker {
    /// Attacks until it is stopped, or the system refuses a socket.
    async fn run(self, attack: Attack) -> Option<()> {
        let mut endpoint = Endpoint::client("127.0.0.1:0".parse().ok()?).ok()?;
        endpoint.set_default_client_config(self.config.clone());
        let socket = UdpSocket::bind("127.0.0.1:0").ok()?;
        let mut ticker = interval(ACTION_INTERVAL);
        loop {
            ticker.tick().await;
            self.action_count.fetch_add(1, Ordering::Relaxed);
            if attack == Attack::Datagrams {
                // A full buffer drops them.
                for _ in 0..DATAGRAMS_PER_ACTION {
                    let _ = socket.send_to(&[0xc3; 1200], self.address);
                }
                continue;
            }
            let Some(connection) = self.dial(&endpoint).await else { continue };
            // When the node closes the connection, the attacker connects again.
            let _ = match attack {
                Attack::Strangers | Attack::Datagrams => {
                    connection.closed().await;
                    continue;
                }
                Attack::Nonsense => send_invalid_data(&connection).await,
                Attack::Streams => self.abandon_streams(&connection).await,
                Attack::Trickle => self.trickle(&connection).await,
                Attack::Unread => self.send_without_reading(&connection).await,
            };
        }
    }

    async fn dial(&self, endpoint: &Endpoint) -> Option<Connection> {
        let connecting = endpoint.connect(self.address, &format!("{CLUSTER_NAME}.rivven")).ok()?;
        timeout(Duration::from_secs(5), connecting).await.ok()?.ok()
    }

    /// Opens streams and drops them after one byte. Like the other attacks, it returns `None` when the connection fails.
    async fn abandon_streams(&self, connection: &Connection) -> Option<()> {
        let mut ticker = interval(ACTION_INTERVAL);
        loop {
            ticker.tick().await;
            for _ in 0..REQUESTS_PER_ACTION {
                let (mut send_stream, _) = connection.open_bi().await.ok()?;
                send_stream.write_all(&[1]).await.ok()?;
                self.action_count.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    async fn trickle(&self, connection: &Connection) -> Option<()> {
        let (mut send_stream, _receive_stream) = connection.open_bi().await.ok()?;
        let frame = Frame::Request { id: 1, request: Request::Status }.encode().ok()?;
        for byte in frame.iter().cycle() {
            send_stream.write_all(&[*byte]).await.ok()?;
            self.action_count.fetch_add(1, Ordering::Relaxed);
            sleep(ACTION_INTERVAL).await;
        }
        None
    }

    async fn send_without_reading(&self, connection: &Connection) -> Option<()> {
        let (mut send_stream, _receive_stream) = connection.open_bi().await.ok()?;
        let mut ticker = interval(ACTION_INTERVAL);
        for id in 0.. {
            if id % REQUESTS_PER_ACTION == 0 {
                ticker.tick().await;
            }
            let frame = Frame::Request { id, request: Request::Status }.encode().ok()?;
            send_stream.write_all(&frame).await.ok()?;
            self.action_count.fetch_add(1, Ordering::Relaxed);
        }
        None
    }
}

async fn send_invalid_data(connection: &Connection) -> Option<()> {
    let (mut send_stream, _receive_stream) = connection.open_bi().await.ok()?;
    send_stream.write_all(&[0xa5; 1000]).await.ok()?;
    let _ = timeout(Duration::from_secs(5), connection.closed()).await;
    connection.close(0_u32.into(), b"");
    Some(())
}
