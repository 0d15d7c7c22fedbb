//! A noisy neighbor: one more host, whose clients exceed the connection limits of a node, or have the wrong certificates.
//!
//! The neighbor does not count as a fault, so all rules about the other clients still hold.

use core::time::Duration;
use std::net::{IpAddr, Ipv4Addr};

use bytes::Bytes;
use rivven_cluster::node::{Caller, Request};
use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::quic::{Authority, Client, ClientConfig, ConnectionLimits, Credentials, Identity};
use rivven_cluster::rng::{Seed, Stream};
use tokio::task::JoinSet;

use super::renewal::Renewals;
use crate::cluster::checkers::Rule;
use crate::cluster::workload::actor::{Actor, Phase, WorkloadEvent};
use crate::cluster::world::hosts::net::{ANY_PORT, NetworkState};
use crate::cluster::world::hosts::pause::PauseGate;
use crate::cluster::world::identities::{authority, cluster_name};
use crate::cluster::world::names::Names;

/// The address of the neighbor on the simulated network.
const NEIGHBOR_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// The limits of the nodes in a run with a neighbor. A quarter of each is enough for the other clients.
pub(super) const LIMITS: ConnectionLimits = ConnectionLimits {
    connections_max: 400,
    client_connections_max: 200,
    handshakes_max: 8,
    requests_per_stream_max: 256,
    requests_max: 400,
    callers_bytes_max: 4 * 1024 * 1024,
    frame_timeout: Duration::from_secs(30),
};

/// Number of client connections that a node accepts from one host.
const HOST_CONNECTIONS_MAX: usize = LIMITS.client_connections_max / 2;

/// What the neighbor does in one round.
#[derive(Clone, Copy)]
enum Misbehavior {
    TooManyConnections,
    TooManyRequests,
    TooManyBytes,
    InvalidCertificates,
}

const MISBEHAVIORS: [Misbehavior; 4] = [
    Misbehavior::TooManyConnections,
    Misbehavior::TooManyRequests,
    Misbehavior::TooManyBytes,
    Misbehavior::InvalidCertificates,
];

pub(super) struct Neighbor {
    pub(super) actor: Actor,
    pub(super) network: NetworkState,
    /// Issues the valid certificates, with the current CA of the cluster.
    pub(super) certificate_issuer: Renewals,
}

impl Neighbor {
    pub(super) async fn run(self) {
        let actor = &self.actor;
        while !actor.is_work_over() {
            let valid_credentials = self.certificate_issuer.current_credentials(Caller::Client);
            let query_of_length = |length| Request::Query { query: Bytes::from(vec![b'?'; length]) };
            // During the faults, a node may lose some connections, and then has capacity for others.
            let have_faults_ended = actor.phase() == Phase::Healed;
            let random_index = to_usize(actor.below(to_u64(MISBEHAVIORS.len())));
            match MISBEHAVIORS[random_index] {
                Misbehavior::TooManyConnections => {
                    let client_count = HOST_CONNECTIONS_MAX + 5;
                    let reply_count =
                        self.send_burst(&valid_credentials, client_count, &[Request::Status]).await;
                    if have_faults_ended && reply_count > HOST_CONNECTIONS_MAX {
                        let description = format!(
                            "one host has {reply_count} connections to a node, of at most {HOST_CONNECTIONS_MAX}"
                        );
                        actor.report(WorkloadEvent::Violated(Rule::Resources, description));
                    }
                }
                Misbehavior::TooManyRequests => {
                    let client_count = 1;
                    let requests = vec![query_of_length(1); LIMITS.requests_max];
                    self.send_burst(&valid_credentials, client_count, &requests).await;
                }
                Misbehavior::TooManyBytes => {
                    // Together, the large queries take four sixths of the memory that a node has for requests.
                    let client_count = 4;
                    let requests = [query_of_length(LIMITS.callers_bytes_max / 6), query_of_length(1)];
                    self.send_burst(&valid_credentials, client_count, &requests).await;
                }
                Misbehavior::InvalidCertificates => {
                    let client_count = 30;
                    let credentials = self.invalid_credentials(&valid_credentials);
                    let reply_count = self.send_burst(&credentials, client_count, &[Request::Status]).await;
                    if reply_count > 0 {
                        let description = "a node has answered a client of another CA or cluster".to_owned();
                        actor.report(WorkloadEvent::Violated(Rule::Access, description));
                    }
                }
            }
            actor.sleep_random_millis(200, 1500).await;
        }
    }

    /// Returns credentials for another cluster or from another CA. Most also trust the CA of `valid_credentials`, so
    /// that it is the node that rejects the handshake.
    fn invalid_credentials(&self, valid_credentials: &Credentials) -> Credentials {
        let mut identity = Identity { caller: Caller::Client, cluster: cluster_name() };
        let is_for_other_cluster = self.actor.one_in(3);
        let issued = if is_for_other_cluster {
            identity.cluster = "other".parse().expect("a valid name");
            let first_authority_index = 0;
            authority(first_authority_index).issue(identity)
        } else {
            // The authorities of the cluster have the seeds 0 and 1.
            Authority::for_simulation("other", Seed::new(2))
                .and_then(|other_authority| other_authority.issue(identity))
        };
        let credentials = issued.expect("a valid identity");
        let trusts_only_its_issuer = self.actor.one_in(3);
        if trusts_only_its_issuer { credentials } else { credentials.trusting(valid_credentials) }
    }

    /// Lets `client_count` new clients each send all these requests to one node at once. Returns the number of replies.
    async fn send_burst(
        &self,
        credentials: &Credentials,
        client_count: usize,
        requests: &[Request],
    ) -> usize {
        let target_node = 1 + self.actor.below(self.actor.shape().nodes);
        let node_address = Names::default().address_advertised_by(target_node).to_peer_name();
        let config = ClientConfig {
            addresses: vec![node_address.clone()],
            timeout: self.actor.random_millis(20, 1000),
        };
        let mut calls = JoinSet::new();
        for _ in 0..client_count {
            let seed = Seed::new(self.actor.with_rng(Stream::draw));
            let quic_environment =
                self.network.bind_environment_at(NEIGHBOR_IP, ANY_PORT, seed, PauseGate::default());
            let client =
                Client::open(&quic_environment.expect("a port is free"), credentials, config.clone());
            let client = client.expect("the credentials are well-formed");
            for request in requests.iter().cloned() {
                let client = client.clone();
                let node_address = node_address.clone();
                // The task returns its client, which keeps the connection open until all calls have ended.
                calls.spawn(async move { client.request(&node_address, request).await.map(|_reply| client) });
            }
        }
        calls.join_all().await.iter().filter(|result| result.is_ok()).count()
    }
}
