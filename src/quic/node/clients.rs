//! The clients of a [`RaftNode`](crate::RaftNode), which reach it without the network and shut down with it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Mutex;

use tokio::task::{JoinSet, spawn_blocking};

use super::settings::OpenSocket;
use crate::base::primitives::lock;
use crate::driver::Handle;
use crate::node::Caller;
use crate::quic::client::shutdown::WeakClient;
use crate::quic::{
    Client, ClientConfig, Credentials, EndpointError, Identity, RaftNodeError, development_authority,
};

/// Where a node finds an operator certificate.
pub(crate) enum OperatorSource {
    /// The node has none.
    None,
    /// The CA of this process issues it.
    Development,
    /// A test supplies it.
    Supplied(Box<Credentials>),
    /// These files have it, and are read again at this interval.
    #[cfg(feature = "config-base")]
    Files(crate::quic::CredentialFiles, core::time::Duration),
}

pub(super) struct Clients {
    /// The client with the node's certificate.
    pub(super) own_client: Client,
    other_clients: Mutex<OtherClients>,
    /// The first address is that of the node.
    config: ClientConfig,
    /// The address to which the sockets of further clients are bound.
    bind_ip: IpAddr,
    open_socket: OpenSocket,
    operator_source: OperatorSource,
}

/// The clients with other certificates.
#[derive(Default)]
struct OtherClients {
    clients: Vec<WeakClient>,
    /// Whether the node shuts down, and therefore opens no more.
    is_shutting_down: bool,
}

impl Clients {
    pub(super) fn new(
        own_client: Client,
        config: ClientConfig,
        bind_ip: IpAddr,
        open_socket: OpenSocket,
        operator_source: OperatorSource,
    ) -> Clients {
        Clients { own_client, other_clients: Mutex::default(), config, bind_ip, open_socket, operator_source }
    }

    /// Opens a further client with these credentials, and attaches it to the node.
    pub(super) fn open(
        &self,
        credentials: &Credentials,
        node_handle: &Handle,
    ) -> Result<Client, RaftNodeError> {
        let mut other_clients = lock(&self.other_clients);
        if other_clients.is_shutting_down {
            return Err(RaftNodeError::Stopped);
        }
        let ephemeral_port = 0;
        let environment =
            (self.open_socket)(SocketAddr::new(self.bind_ip, ephemeral_port)).map_err(EndpointError::from)?;
        let client = Client::open(&environment, credentials, self.config.clone())?;
        let node_address = self.config.addresses[0].clone();
        client.attach(node_address, node_handle.clone());
        other_clients.clients.retain(|weak_client| weak_client.upgrade().is_some());
        other_clients.clients.push(client.downgrade());
        Ok(client)
    }

    /// Returns the node's own client, and the others that are still in use.
    pub(super) fn all(&self) -> Vec<Client> {
        let other_clients = lock(&self.other_clients);
        other_clients
            .clients
            .iter()
            .filter_map(WeakClient::upgrade)
            .chain([self.own_client.clone()])
            .collect()
    }

    pub(super) async fn open_operator(&self, node_handle: &Handle) -> Result<Client, RaftNodeError> {
        let credentials = self.operator_credentials().await?;
        let client = self.open(&credentials, node_handle)?;
        #[cfg(feature = "config-base")]
        if let OperatorSource::Files(files, interval) = &self.operator_source {
            let reloader = client.certificate_reloader().clone();
            client.keep_running(reloader.follow(files.clone(), credentials, *interval));
        }
        Ok(client)
    }

    async fn operator_credentials(&self) -> Result<Credentials, RaftNodeError> {
        let load_credentials: Box<dyn FnOnce() -> Result<Credentials, RaftNodeError> + Send> =
            match &self.operator_source {
                OperatorSource::None => return Err(RaftNodeError::NoOperator),
                OperatorSource::Supplied(credentials) => return Ok(Credentials::clone(credentials)),
                OperatorSource::Development => {
                    let cluster = self.own_client.credentials().identity().cluster.clone();
                    Box::new(|| {
                        Ok(development_authority().issue(Identity { caller: Caller::Operator, cluster })?)
                    })
                }
                #[cfg(feature = "config-base")]
                OperatorSource::Files(files, _) => {
                    let files = files.clone();
                    Box::new(move || {
                        if files.certificate.exists() {
                            Ok(files.read()?)
                        } else {
                            Err(RaftNodeError::NoOperator)
                        }
                    })
                }
            };
        spawn_blocking(load_credentials).await.map_err(|_| RaftNodeError::Cancelled)?
    }

    /// Returns a future that shuts down all clients and then the node, and waits until the clients' sockets are free.
    pub(super) fn shut_down(&self, node_handle: Handle) -> impl Future<Output = ()> + use<> {
        let clients = self.begin_shutdown();
        async move {
            let drains = clients.clients().map(|client| async move { client.drain_and_close().await });
            let endpoints = drains.collect::<JoinSet<_>>().join_all().await;
            node_handle.shutdown().await;
            for endpoint in endpoints.into_iter().flatten() {
                endpoint.release().await;
            }
        }
    }

    /// Closes all clients at once.
    pub(super) fn close(&self) {
        drop(self.begin_shutdown());
    }

    /// Refuses further clients, and returns the existing ones.
    fn begin_shutdown(&self) -> CloseGuard {
        lock(&self.other_clients).is_shutting_down = true;
        CloseGuard(self.all())
    }
}

/// Closes clients even if the runtime of their node ends before their shutdown does.
struct CloseGuard(Vec<Client>);

impl CloseGuard {
    fn clients(&self) -> impl Iterator<Item = Client> {
        self.0.iter().cloned()
    }
}

impl Drop for CloseGuard {
    fn drop(&mut self) {
        self.0.iter().for_each(Client::close);
    }
}
