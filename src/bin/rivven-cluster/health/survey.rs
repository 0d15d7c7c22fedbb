//! Asks the cluster for its health, and each known address for its status if no member answers.

use std::time::Duration;

use rivven_cluster::id::{ClusterName, NodeId, PeerName};
use rivven_cluster::node::{Status, Vitals};
use rivven_cluster::partition::metadata::NodeState;
use rivven_cluster::quic::{Client, ClientError, ClusterHealth, MemberHealth};
use serde::Serialize;
use tokio::task::JoinSet;

use crate::clock::unix_now;
use crate::connection::ConnectionOptions;
use crate::output::Failure;

/// The answers of one round.
pub struct Survey {
    pub cluster: ClusterName,
    pub health: Result<ClusterHealth, Outage>,
    /// The wall clock of this host at the end of the round, in Unix seconds.
    pub now_seconds: u64,
    /// The expiry of the command's certificate, in Unix seconds.
    pub certificate_expires_at: Option<u64>,
}

/// No node has listed the members.
pub struct Outage {
    pub error: String,
    /// Each known address, with its status or the reason why it has not answered.
    pub addresses: Vec<(PeerName, Result<Status, String>)>,
}

pub struct Surveyor {
    client: Client,
    cluster: ClusterName,
    /// The addresses of the members, or those of the file until a member has answered.
    addresses: Vec<PeerName>,
    certificate_expires_at: Option<u64>,
}

/// The condition of a member, in one word.
#[derive(Clone, Copy, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    Ready,
    Draining,
    Drained,
    Fenced,
    Unready,
    Down,
}

/// The partitions of a member.
#[derive(Clone, Copy, Serialize)]
pub struct Placement {
    pub replicas: usize,
    /// Number of partitions that the member leads.
    pub leads: usize,
}

impl Surveyor {
    /// Opens a client that waits this long for a leader.
    pub fn open(connection: &ConnectionOptions, timeout: Duration) -> Result<Surveyor, Failure> {
        let cluster_config = connection.read_cluster_config()?;
        Ok(Surveyor {
            client: connection.client_with_default_timeout(timeout)?.with_timeout(timeout),
            cluster: cluster_config.credentials.identity().cluster.clone(),
            certificate_expires_at: cluster_config.credentials.expires(),
            addresses: cluster_config.addresses,
        })
    }

    /// Asks all members. Fails only if the cluster denies access.
    pub async fn survey(&mut self) -> Result<Survey, Failure> {
        let mut health = self.query().await?;
        if should_query_again(&health) {
            health = self.query().await?;
        }
        if let Ok(health) = &health {
            self.addresses = health.members.iter().filter_map(|member| member.address.clone()).collect();
        }
        Ok(Survey {
            cluster: self.cluster.clone(),
            health,
            now_seconds: unix_now(),
            certificate_expires_at: self.certificate_expires_at,
        })
    }

    /// Asks the cluster once. The outer error is a refusal, and the inner one an outage.
    async fn query(&self) -> Result<Result<ClusterHealth, Outage>, Failure> {
        let error = match self.client.cluster_health().await {
            Ok(health) => return Ok(Ok(health)),
            Err(error @ (ClientError::Unavailable(_) | ClientError::Unknown(_))) => error.to_string(),
            Err(error) => return Err(error.into()),
        };
        let mut requests = JoinSet::new();
        for address in self.addresses.clone() {
            let client = self.client.clone();
            requests.spawn(async move {
                let status = match client.status(&address).await {
                    Err(ClientError::Unavailable(reason) | ClientError::Unknown(reason)) => Err(reason),
                    result => result.map_err(|error| error.to_string()),
                };
                (address, status)
            });
        }
        let mut addresses = requests.join_all().await;
        addresses.sort_by(|(first_address, _), (second_address, _)| first_address.cmp(second_address));
        Ok(Err(Outage { error, addresses }))
    }

    pub fn close(&self) {
        self.client.close();
    }
}

/// Returns whether the client has spent its time on a node that has failed or is cut off, although another one could answer.
fn should_query_again(health: &Result<ClusterHealth, Outage>) -> bool {
    let claims_to_lead = |member: &MemberHealth| {
        let raft = member.status.as_ref().and_then(|status| status.raft.as_ref());
        member.not_ready.is_none() && raft.is_some_and(|raft| raft.leader == Some(member.node))
    };
    match health {
        Ok(health) => health.leader.is_none() && health.members.iter().any(claims_to_lead),
        Err(outage) => outage
            .addresses
            .iter()
            .any(|(_, status)| status.as_ref().is_ok_and(|status| status.raft.is_some())),
    }
}

/// Returns the used part of the file system, as `df` does.
pub fn disk_used_percent(vitals: &Vitals) -> Option<u128> {
    let used_bytes = u128::from(vitals.disk_used_bytes?);
    let total_bytes = used_bytes + u128::from(vitals.disk_free_bytes?);
    (total_bytes > 0).then(|| (used_bytes * 100).div_ceil(total_bytes))
}

impl MemberState {
    pub fn of(health: &ClusterHealth, member: &MemberHealth) -> MemberState {
        let node_record = health.metadata.as_ref().and_then(|metadata| metadata.node(member.node));
        let has_replicas =
            || Placement::of(health, member.node).is_some_and(|placement| placement.replicas > 0);
        if member.status.is_none() {
            return MemberState::Down;
        }
        if member.not_ready.is_some() {
            return MemberState::Unready;
        }
        match node_record {
            Some(node_record) if node_record.is_draining && has_replicas() => MemberState::Draining,
            Some(node_record) if node_record.is_draining => MemberState::Drained,
            Some(node_record) if node_record.state == NodeState::Fenced => MemberState::Fenced,
            Some(_) | None => MemberState::Ready,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            MemberState::Ready => "ready",
            MemberState::Draining => "draining",
            MemberState::Drained => "drained",
            MemberState::Fenced => "fenced",
            MemberState::Unready => "unready",
            MemberState::Down => "down",
        }
    }
}

impl Placement {
    /// Returns `None` without a leader, and for a node that hosts no partitions.
    pub fn of(health: &ClusterHealth, node: NodeId) -> Option<Placement> {
        let metadata = health.metadata.as_ref()?;
        metadata.node(node)?;
        let partitions = || metadata.partitions_of(node).filter_map(|id| metadata.partition(id));
        let leads = partitions().filter(|partition| partition.leader == Some(node)).count();
        Some(Placement { replicas: partitions().count(), leads })
    }
}
