//! Hostile load for `bench --under-attack`: unauthenticated peers and misbehaving clients.
//!
//! The attackers run in the client process and share the nodes' cores, so the measured slowdown includes their own
//! work. Each node gets [`ATTACKERS_PER_NODE`] of them, and each sends at most one burst per [`BURST_INTERVAL`].

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quinn::crypto::rustls::QuicClientConfig;
use quinn::{ClientConfig, Connection, Endpoint};
use rivven_cluster::node::Request;
use rivven_cluster::quic::CredentialFiles;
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
/// Minimum interval between two bursts of an attacker.
const BURST_INTERVAL: Duration = Duration::from_millis(20);
/// Number of datagrams per burst, which makes 2,000 per second for each node.
const DATAGRAMS_PER_BURST: usize = 10;
/// Number of requests or streams per burst.
const REQUESTS_PER_BURST: u64 = 100;
/// Maximum time to wait for a node to accept or close a connection.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// Has the first byte and the minimum size of a QUIC Initial packet, but is invalid.
const INVALID_DATAGRAM: [u8; 1200] = [0xc3; 1200];
/// Arbitrary bytes that are not a frame.
const INVALID_FRAME: [u8; 1000] = [0xa5; 1000];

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
    /// A task ends only if it cannot open its sockets.
    tasks: JoinSet<Result<(), Failure>>,
    /// Number of connection attempts, bursts of datagrams, and writes to streams.
    action_count: Arc<AtomicU64>,
}

impl Attackers {
    /// Starts the attack on all nodes.
    pub fn start(cluster: &Cluster, attack: Attack) -> Result<Attackers, Failure> {
        let config = client_config(&cluster.issue_client_files("attacker")?, attack)?;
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

/// Returns the QUIC configuration of an attacker. It presents the certificate in all attacks but [`Attack::Strangers`].
fn client_config(files: &CredentialFiles, attack: Attack) -> Result<ClientConfig, Failure> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(&files.authority)?)?;
    #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let tls_builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots);
    let mut tls = if attack == Attack::Strangers {
        tls_builder.with_no_client_auth()
    } else {
        tls_builder.with_client_auth_cert(
            vec![CertificateDer::from_pem_file(&files.certificate)?],
            PrivateKeyDer::from_pem_file(&files.key)?,
        )?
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
    /// Attacks until the task is aborted. Fails if it cannot open its sockets.
    async fn run(self, attack: Attack) -> Result<(), Failure> {
        let mut endpoint = Endpoint::client("127.0.0.1:0".parse()?)?;
        endpoint.set_default_client_config(self.config.clone());
        let socket = UdpSocket::bind("127.0.0.1:0")?;
        let mut ticker = interval(BURST_INTERVAL);
        loop {
            ticker.tick().await;
            self.action_count.fetch_add(1, Ordering::Relaxed);
            // An error means that the node has refused or closed the connection. The next iteration reconnects.
            let _ = match attack {
                Attack::Datagrams => {
                    self.send_invalid_datagrams(&socket);
                    continue;
                }
                Attack::Strangers => self.connect_until_rejected(&endpoint).await,
                Attack::Nonsense => self.send_invalid_frame(&endpoint).await,
                Attack::Streams => self.abandon_streams(&endpoint).await,
                Attack::Trickle => self.send_byte_by_byte(&endpoint).await,
                Attack::Unread => self.send_without_reading(&endpoint).await,
            };
        }
    }

    async fn connect(&self, endpoint: &Endpoint) -> Result<Connection, Failure> {
        let connecting = endpoint.connect(self.address, &format!("{CLUSTER_NAME}.rivven"))?;
        Ok(timeout(CONNECTION_TIMEOUT, connecting).await??)
    }

    fn send_invalid_datagrams(&self, socket: &UdpSocket) {
        for _ in 0..DATAGRAMS_PER_BURST {
            // It does not matter if a datagram is lost.
            let _ = socket.send_to(&INVALID_DATAGRAM, self.address);
        }
    }

    async fn connect_until_rejected(&self, endpoint: &Endpoint) -> Result<(), Failure> {
        let connection = self.connect(endpoint).await?;
        connection.closed().await;
        Ok(())
    }

    async fn send_invalid_frame(&self, endpoint: &Endpoint) -> Result<(), Failure> {
        let connection = self.connect(endpoint).await?;
        let (mut send_stream, _receive_stream) = connection.open_bi().await?;
        send_stream.write_all(&INVALID_FRAME).await?;
        let _ = timeout(CONNECTION_TIMEOUT, connection.closed()).await;
        let error_code = 0_u32;
        connection.close(error_code.into(), b"");
        Ok(())
    }

    /// Opens streams, and drops each after one arbitrary byte.
    async fn abandon_streams(&self, endpoint: &Endpoint) -> Result<(), Failure> {
        let connection = self.connect(endpoint).await?;
        let mut ticker = interval(BURST_INTERVAL);
        loop {
            ticker.tick().await;
            for _ in 0..REQUESTS_PER_BURST {
                let (mut send_stream, _) = connection.open_bi().await?;
                send_stream.write_all(&[1]).await?;
                self.action_count.fetch_add(1, Ordering::Relaxed);
            }
        }
    }

    async fn send_byte_by_byte(&self, endpoint: &Endpoint) -> Result<(), Failure> {
        let connection = self.connect(endpoint).await?;
        let (mut send_stream, _receive_stream) = connection.open_bi().await?;
        let frame = Frame::Request { id: 1, request: Request::Status }.encode()?;
        for byte in frame.iter().cycle() {
            send_stream.write_all(&[*byte]).await?;
            self.action_count.fetch_add(1, Ordering::Relaxed);
            sleep(BURST_INTERVAL).await;
        }
        Ok(())
    }

    async fn send_without_reading(&self, endpoint: &Endpoint) -> Result<(), Failure> {
        let connection = self.connect(endpoint).await?;
        let (mut send_stream, _receive_stream) = connection.open_bi().await?;
        let mut ticker = interval(BURST_INTERVAL);
        for id in 0.. {
            if id % REQUESTS_PER_BURST == 0 {
                ticker.tick().await;
            }
            let frame = Frame::Request { id, request: Request::Status }.encode()?;
            send_stream.write_all(&frame).await?;
            self.action_count.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }
}
