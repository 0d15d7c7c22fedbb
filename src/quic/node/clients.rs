//! The clients of a [`RaftNode`](crate::RaftNode), which reach it without the network and shut down with it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;

use tokio::task::{JoinHandle, JoinSet, spawn_blocking};

use super::settings::OpenSocket;
use crate::base::primitives::lock;
use crate::driver::Handle;
use crate::node::Caller;
use crate::quic::client::shutdown::WeakClient;
use crate::quic::connection::socket::EPHEMERAL_PORT;
use crate::quic::{
    Client, ClientConfig, Credentials, EndpointError, Identity, RaftNodeError, development_authority,
};

/// The source of the certificate for [`RaftNode::operator_client`](crate::RaftNode::operator_client).
pub(crate) enum OperatorCertificateSource {
    /// The node has no operator certificate.
    None,
    /// The development CA of this process issues the certificate.
    Development,
    /// A test supplies the certificate.
    Supplied(Box<Credentials>),
    /// The files that contain the certificate, and the interval at which they are polled for a renewal.
    #[cfg(feature = "config-base")]
    Files(crate::quic::CredentialFiles, core::time::Duration),
}

pub(super) struct Clients {
    /// The client with the node's certificate.
    pub(super) own_client: Client,
    other_clients: Mutex<OtherClients>,
    /// The configuration of all clients. Its first address is the node's own.
    config: ClientConfig,
    /// The IP address to which the sockets of the other clients are bound.
    bind_ip: IpAddr,
    /// Opens a socket, and returns it in the *environment* of a QUIC endpoint.
    open_socket: OpenSocket,
    operator_source: OperatorCertificateSource,
}

/// The clients that the application has opened with other certificates than the node's.
#[derive(Default)]
struct OtherClients {
    clients: Vec<WeakClient>,
    /// Whether the node is shutting down, and therefore refuses to open further clients.
    is_shutting_down: bool,
}

impl Clients {
    pub(super) fn new(
        own_client: Client,
        config: ClientConfig,
        bind_ip: IpAddr,
        open_socket: OpenSocket,
        operator_source: OperatorCertificateSource,
    ) -> Clients {
        Clients { own_client, other_clients: Mutex::default(), config, bind_ip, open_socket, operator_source }
    }

    /// Opens another client with these credentials. Its requests to this node go through `node_handle` instead of the network.
    pub(super) fn open(
        &self,
        credentials: &Credentials,
        node_handle: &Handle,
    ) -> Result<Client, RaftNodeError> {
        let mut other_clients = lock(&self.other_clients);
        if other_clients.is_shutting_down {
            return Err(RaftNodeError::Stopped);
        }
        let bind_address = SocketAddr::new(self.bind_ip, EPHEMERAL_PORT);
        let environment = (self.open_socket)(bind_address).map_err(EndpointError::from)?;
        let client = Client::open(&environment, credentials, self.config.clone())?;
        let node_address = self.config.addresses[0].clone();
        client.attach(node_address, node_handle.clone());
        // Forget the clients that the application has dropped.
        other_clients.clients.retain(|weak_client| weak_client.upgrade().is_some());
        other_clients.clients.push(client.downgrade());
        Ok(client)
    }

    /// Returns the node's own client, and the others that are still in use.
    pub(super) fn all_clients(&self) -> Vec<Client> {
        let other_clients = lock(&self.other_clients);
        let mut clients: Vec<Client> = other_clients.clients.iter().filter_map(WeakClient::upgrade).collect();
        clients.push(self.own_client.clone());
        clients
    }

    /// Opens another client with the operator certificate.
    pub(super) async fn open_operator(&self, node_handle: &Handle) -> Result<Client, RaftNodeError> {
        let credentials = self.operator_credentials().await?;
        let client = self.open(&credentials, node_handle)?;
        #[cfg(feature = "config-base")]
        if let OperatorCertificateSource::Files(files, poll_interval) = &self.operator_source {
            // Reload the certificate whenever its files change, for as long as the client exists.
            let reloader = client.certificate_reloader().clone();
            client.spawn_background_task(reloader.follow(files.clone(), credentials, *poll_interval));
        }
        Ok(client)
    }

    async fn operator_credentials(&self) -> Result<Credentials, RaftNodeError> {
        let load_task: JoinHandle<Result<Credentials, RaftNodeError>> = match &self.operator_source {
            OperatorCertificateSource::None => return Err(RaftNodeError::NoOperator),
            OperatorCertificateSource::Supplied(credentials) => return Ok(Credentials::clone(credentials)),
            OperatorCertificateSource::Development => {
                let cluster = self.own_client.credentials().identity().cluster.clone();
                let identity = Identity { caller: Caller::Operator, cluster };
                spawn_blocking(move || development_authority().issue(identity).map_err(RaftNodeError::from))
            }
            #[cfg(feature = "config-base")]
            OperatorCertificateSource::Files(files, _poll_interval) => {
                let files = files.clone();
                spawn_blocking(move || {
                    if !files.certificate.exists() {
                        return Err(RaftNodeError::NoOperator);
                    }
                    files.read().map_err(RaftNodeError::from)
                })
            }
        };
        load_task.await.map_err(|_| RaftNodeError::Cancelled)?
    }

    /// Returns a future that shuts down all clients and then the node, and waits until the clients' sockets are free.
    pub(super) fn shut_down(&self, node_handle: Handle) -> impl Future<Output = ()> + use<> {
        let close_guard = self.begin_shutdown();
        async move {
            let mut drain_tasks = JoinSet::new();
            for client in close_guard.clients() {
                drain_tasks.spawn(async move { client.drain_and_close().await });
            }
            // A client that has no endpoint to release, such as a simulated one, yields `None`.
            let closed_endpoints = drain_tasks.join_all().await;
            node_handle.shutdown().await;
            for endpoint in closed_endpoints.into_iter().flatten() {
                endpoint.release().await;
            }
        }
    }

    /// Closes all clients without waiting for their requests.
    pub(super) fn close(&self) {
        let close_guard = self.begin_shutdown();
        drop(close_guard);
    }

    /// Refuses further clients, and returns a guard that holds the existing ones.
    fn begin_shutdown(&self) -> CloseGuard {
        lock(&self.other_clients).is_shutting_down = true;
        CloseGuard { clients: self.all_clients() }
    }
}

/// Closes its clients when it is dropped, so that they close even if the runtime ends during a graceful shutdown.
struct CloseGuard {
    clients: Vec<Client>,
}

impl CloseGuard {
    fn clients(&self) -> impl Iterator<Item = Client> {
        self.clients.iter().cloned()
    }
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        for client in &self.clients {
            client.close();
        }
    }
}
