//! The host of all clients in the turmoil world.
//!
//! *Workers* send the calls of the application. *Programs* are the other tasks of the workload, such as producers and
//! operators. Each has an [`Actor`], through which it opens clients and reports to the checkers. The `shape` holds the
//! parameters of the scenario, and the `site` what all hosts share.

use core::time::Duration;
use std::error::Error;
use std::io;
use std::sync::Arc;

use rivven_cluster::id::PeerName;
use rivven_cluster::node::Caller;
use rivven_cluster::primitives::lock;
use rivven_cluster::quic::{BoxFuture, Client, ClientConfig, Environment, JoinConfig, JoinError, Welcome};
use rivven_cluster::rng::Seed;
use tokio::task::JoinSet;

use super::neighbor::Neighbor;
use super::renewal::Renewals;
use super::shared::{EnrolledCredentials, Shared};
use super::worker::Worker;
use crate::cluster::scenario::Scenario;
use crate::cluster::workload::actor::{Actor, WorkloadEnvironment};
use crate::cluster::workload::programs::Programs;
use crate::cluster::world::hosts::net::{ANY_PORT, NetworkState};
use crate::cluster::world::hosts::pause::PauseGate;
use crate::cluster::world::hosts::site::Site;
use crate::cluster::world::identities::{CertificateHolder, cluster_name};
use crate::cluster::world::names::Names;
use crate::kit::faults::{Fault, Host};
use crate::kit::quic::tls::key_pair;

/// Opens clients on the host of the clients.
struct ClientHost {
    network: NetworkState,
    /// Issues the certificates of the clients.
    renewals: Renewals,
    /// Addresses at which clients look for nodes.
    addresses: Vec<PeerName>,
    /// Credentials that nodes have received for a join token. A host reads them here when it starts its node.
    enrolled_credentials: EnrolledCredentials,
}

impl ClientHost {
    /// Returns a QUIC environment with a new socket on the host of the clients, which is never paused.
    fn bind_environment(&self, seed: Seed) -> io::Result<Environment> {
        self.network.bind_environment(Host::CLIENTS, ANY_PORT, seed, PauseGate::default())
    }
}

impl WorkloadEnvironment for ClientHost {
    fn client_with_certificate(
        &self,
        only_address: Option<PeerName>,
        holder: CertificateHolder,
        timeout: Duration,
        seed: Seed,
    ) -> Client {
        let quic_environment = self.bind_environment(seed).expect("a port is free");
        let addresses = match only_address {
            Some(address) => vec![address],
            None => self.addresses.clone(),
        };
        let config = ClientConfig { addresses, timeout };
        let client = Client::open(&quic_environment, &self.renewals.current_credentials(holder), config)
            .expect("the credentials are valid");
        if self.renewals.is_enabled() {
            tokio::spawn(self.renewals.keep_renewing(holder, client.certificate_reloader().clone(), seed));
        }
        client
    }

    fn join(&self, config: JoinConfig, seed: Seed) -> BoxFuture<Result<Welcome, JoinError>> {
        let quic_environment = self.bind_environment(seed);
        let enrolled_credentials = Arc::clone(&self.enrolled_credentials);
        Box::pin(async move {
            // The same key in two forms, for rcgen and for rustls.
            let (signing_key, private_key) = key_pair(seed)?;
            let welcome = config.enroll(&quic_environment?, &signing_key.serialize_pem()).await?;
            let credentials = welcome.credentials(cluster_name(), private_key.into());
            lock(&enrolled_credentials).insert(welcome.node, credentials);
            Ok(welcome)
        })
    }
}

/// Returns the actor of the application in the process of a node. It uses only the client of that node, and so needs no
/// addresses.
pub(super) fn embedded_actor(shared: &Shared, node: u64, seed: Seed) -> Actor {
    let mut actor = shared.workload.actor(&new_client_host(shared, Vec::new()), seed);
    actor.embedding_node = Some(node);
    actor
}

fn new_client_host(shared: &Shared, addresses: Vec<PeerName>) -> Arc<dyn WorkloadEnvironment> {
    let network = shared.site.network.clone();
    let renewals = shared.renewals;
    let enrolled_credentials = shared.enrolled_credentials.clone();
    Arc::new(ClientHost { network, renewals, addresses, enrolled_credentials })
}

/// Runs all clients until their work is done.
pub(super) async fn run_clients(shared: Shared, scenario: Scenario) -> Result<(), Box<dyn Error>> {
    let Shared { site: Site { seed, shape, trace, .. }, app, workload, history, .. } = shared.clone();
    let has_relocation = scenario.faults.iter().any(|window| window.fault == Fault::Relocation);
    let moved_names = Names { are_nodes_relocated: true, ..Names::default() };
    let addresses_of =
        |names: Names| (1..=shape.nodes).map(move |node| names.address_advertised_by(node).to_peer_name());
    let mut addresses: Vec<_> = addresses_of(Names::default()).collect();
    // If all nodes will move to new host names, the clients know both the old and the new ones.
    if has_relocation {
        addresses.extend(addresses_of(moved_names));
    }
    let workload_environment = new_client_host(&shared, addresses);
    let mut tasks = JoinSet::new();
    tasks.spawn(Programs::select(&scenario, &app, &workload, &workload_environment).run());
    for client_number in 1..=shape.clients {
        let worker_seed = seed.child("client", client_number);
        let short_timeout_ms = shape.patience;
        let short_timeout = Duration::from_millis(short_timeout_ms);
        let long_timeout = Duration::from_millis(shape.timeout_after_faults_ms());
        let long_timeout_seed = worker_seed.child("patient", 0);
        let worker = Worker {
            number: client_number,
            app: app.clone(),
            short_timeout_client: workload_environment.client(Caller::Client, short_timeout, worker_seed),
            long_timeout_client: workload_environment.client(Caller::Client, long_timeout, long_timeout_seed),
            history: Arc::clone(&history),
            trace: Arc::clone(&trace),
            actor: workload.actor(&workload_environment, worker_seed),
        };
        tasks.spawn(worker.run(worker_seed));
    }
    if shape.has_noisy_neighbor {
        let actor = workload.actor(&workload_environment, seed);
        let neighbor =
            Neighbor { actor, network: shared.site.network.clone(), certificate_issuer: shared.renewals };
        tasks.spawn(neighbor.run());
    }
    while let Some(result) = tasks.join_next().await {
        result?;
    }
    Ok(())
}
