//! A noisy neighbor: one more host, whose clients exceed the connection limits of a node, or have the wrong certificates.
//!
//! It is no fault, so all rules about the other clients still hold.

use core::time::Duration;
use std::net::{IpAddr, Ipv4Addr};

use bytes::Bytes;
use rivven_cluster::node::{Caller, Request};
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
const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// The limits of the nodes. A quarter of each is enough for the other clients.
pub(super) const LIMITS: ConnectionLimits = ConnectionLimits {
    connections_max: 400,
    client_connections_max: 200,
    handshakes_max: 8,
    requests_per_stream_max: 256,
    requests_max: 400,
    callers_bytes_max: 4 * 1024 * 1024,
    frame_timeout: Duration::from_secs(30),
};

pub(super) struct Neighbor {
    pub(super) actor: Actor,
    pub(super) network: NetworkState,
    pub(super) renewals: Renewals,
}

impl Neighbor {
    pub(super) async fn run(self) {
        let actor = &self.actor;
        while !actor.is_work_over() {
            let valid_credentials = self.renewals.credentials(Caller::Client);
            let query = |length| Request::Query { query: Bytes::from(vec![b'?'; length]) };
            // During the faults, a node may lose some connections, and then has capacity for others.
            let is_healed = actor.phase() == Phase::Healed;
            let host_connections_max = LIMITS.client_connections_max / 2;
            match actor.below(4) {
                // More connections than one host may have.
                0 => {
                    let reply_count = self
                        .send_burst(&valid_credentials, host_connections_max + 5, &[Request::Status])
                        .await;
                    if is_healed && reply_count > host_connections_max {
                        let description = format!(
                            "one host has {reply_count} connections to a node, of at most {host_connections_max}"
                        );
                        actor.report(WorkloadEvent::Violated(Rule::Resources, description));
                    }
                }
                // Too many requests, from one client.
                1 => _ = self.send_burst(&valid_credentials, 1, &vec![query(1); LIMITS.requests_max]).await,
                // Too many bytes, from four clients.
                2 => {
                    _ = self
                        .send_burst(&valid_credentials, 4, &[query(LIMITS.callers_bytes_max / 6), query(1)])
                        .await
                }
                // Thirty clients with the wrong certificates.
                _ => {
                    let reply_count = self
                        .send_burst(&self.invalid_credentials(&valid_credentials), 30, &[Request::Status])
                        .await;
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
        let issued = if self.actor.one_in(3) {
            identity.cluster = "other".parse().expect("a valid name");
            let first_authority = 0;
            authority(first_authority).issue(identity)
        } else {
            Authority::for_simulation("other", Seed::new(2)).and_then(|other| other.issue(identity))
        };
        let issued = issued.expect("a valid identity");
        if self.actor.one_in(3) { issued } else { issued.trusting(valid_credentials) }
    }

    /// Lets `client_count` new clients each send all these requests to one node at once. Returns the number of replies.
    async fn send_burst(
        &self,
        credentials: &Credentials,
        client_count: usize,
        requests: &[Request],
    ) -> usize {
        let node_address = Names::default().own(1 + self.actor.below(self.actor.shape().nodes)).name();
        let config = ClientConfig {
            addresses: vec![node_address.clone()],
            timeout: self.actor.random_millis(20, 1000),
        };
        let mut calls = JoinSet::new();
        for _ in 0..client_count {
            let seed = Seed::new(self.actor.draw(Stream::draw));
            let quic_environment = self.network.environment_at(ADDRESS, ANY_PORT, seed, PauseGate::default());
            let client =
                Client::open(&quic_environment.expect("a port is free"), credentials, config.clone());
            let client = client.expect("the credentials are well-formed");
            for request in requests.iter().cloned() {
                let client = client.clone();
                let node_address = node_address.clone();
                // The result keeps the connection open until all calls have ended.
                calls.spawn(async move { client.request(&node_address, request).await.map(|_| client) });
            }
        }
        calls.join_all().await.iter().filter(|result| result.is_ok()).count()
    }
}
