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

/// The result of querying all members once.
pub struct Survey {
    pub cluster: ClusterName,
    pub health: Result<ClusterHealth, Outage>,
    /// The wall clock of this host at the end of the survey, in Unix seconds.
    pub now_seconds: u64,
    /// The expiry of the certificate with which this command connects, in Unix seconds.
    pub certificate_expires_at: Option<u64>,
}

/// What is known if no node has answered with the list of members.
pub struct Outage {
    /// Why the request for the cluster's health has failed.
    pub error: String,
    /// One for each known address, in the order of the addresses.
    pub replies: Vec<StatusReply>,
}

pub struct StatusReply {
    pub address: PeerName,
    /// The status of the node at that address, or the reason why it has not answered.
    pub status: Result<Status, String>,
}

/// A client that takes surveys.
pub struct Surveyor {
    client: Client,
    cluster: ClusterName,
    /// The addresses of the members, or those of the configuration file until a member has answered.
    addresses: Vec<PeerName>,
    certificate_expires_at: Option<u64>,
}

/// The condition of a member, in one word.
#[derive(Clone, Copy, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberState {
    Ready,
    /// Its replicas are being moved to other nodes.
    Draining,
    /// It is marked as draining, and has no replicas left.
    Drained,
    /// The controller has fenced it, so it leads no partitions.
    Fenced,
    Unready,
    Down,
}

/// The partition counts of a member.
#[derive(Clone, Copy, Serialize)]
pub struct PartitionCounts {
    /// Number of partitions of which the member has a replica.
    pub replicas: usize,
    /// Number of partitions that the member leads.
    pub leads: usize,
}

impl Surveyor {
    /// Opens a client that waits up to `leader_timeout` for a leader.
    pub fn open(connection: &ConnectionOptions, leader_timeout: Duration) -> Result<Surveyor, Failure> {
        let cluster_config = connection.read_cluster_config()?;
        let client = connection.connect_with_default_timeout(leader_timeout)?;
        Ok(Surveyor {
            // This overrides `--timeout`, which with `--wait` is the limit of the whole command.
            client: client.with_timeout(leader_timeout),
            cluster: cluster_config.credentials.identity().cluster.clone(),
            certificate_expires_at: cluster_config.credentials.expires(),
            addresses: cluster_config.addresses,
        })
    }

    /// Asks all members. Fails only if the cluster denies access.
    pub async fn survey(&mut self) -> Result<Survey, Failure> {
        let mut health = self.query_health().await?;
        if should_query_again(&health) {
            health = self.query_health().await?;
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

    /// Asks the cluster once. An outage is a valid result of a survey, whereas a [`Failure`] ends the command.
    async fn query_health(&self) -> Result<Result<ClusterHealth, Outage>, Failure> {
        match self.client.cluster_health().await {
            Ok(health) => Ok(Ok(health)),
            Err(error @ (ClientError::Unavailable(_) | ClientError::Unknown(_))) => {
                let outage = Outage { error: error.to_string(), replies: self.query_each_address().await };
                Ok(Err(outage))
            }
            Err(error) => Err(error.into()),
        }
    }

    async fn query_each_address(&self) -> Vec<StatusReply> {
        let mut requests = JoinSet::new();
        for address in self.addresses.clone() {
            let client = self.client.clone();
            requests.spawn(async move {
                let status = match client.status(&address).await {
                    Ok(status) => Ok(status),
                    Err(ClientError::Unavailable(reason) | ClientError::Unknown(reason)) => Err(reason),
                    Err(error) => Err(error.to_string()),
                };
                StatusReply { address, status }
            });
        }
        let mut replies = requests.join_all().await;
        replies.sort_by(|left, right| left.address.cmp(&right.address));
        replies
    }

    pub fn close(&self) {
        self.client.close();
    }
}

/// Returns whether the query has found no leader although a member claims to lead, or no member although one runs Raft.
///
/// The client has then spent its timeout on a node that has failed or is cut off, and another node could answer.
fn should_query_again(health: &Result<ClusterHealth, Outage>) -> bool {
    let claims_to_lead = |member: &MemberHealth| {
        let is_ready = member.not_ready.is_none();
        let raft_status = member.status.as_ref().and_then(|status| status.raft.as_ref());
        is_ready && raft_status.is_some_and(|raft| raft.leader == Some(member.node))
    };
    let runs_raft = |reply: &StatusReply| reply.status.as_ref().is_ok_and(|status| status.raft.is_some());
    match health {
        Ok(health) => health.leader.is_none() && health.members.iter().any(claims_to_lead),
        Err(outage) => outage.replies.iter().any(runs_raft),
    }
}

/// Returns the usage of the file system, rounded up as `df` does, or `None` if it is unknown.
pub fn disk_used_percent(vitals: &Vitals) -> Option<u128> {
    let used_bytes = u128::from(vitals.disk_used_bytes?);
    let total_bytes = used_bytes + u128::from(vitals.disk_free_bytes?);
    if total_bytes == 0 {
        return None;
    }
    Some((used_bytes * 100).div_ceil(total_bytes))
}

impl MemberState {
    pub fn of(health: &ClusterHealth, member: &MemberHealth) -> MemberState {
        if member.status.is_none() {
            return MemberState::Down;
        }
        if member.not_ready.is_some() {
            return MemberState::Unready;
        }
        let node_record = health.metadata.as_ref().and_then(|metadata| metadata.node(member.node));
        let has_replicas =
            || PartitionCounts::of(health, member.node).is_some_and(|placement| placement.replicas > 0);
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

impl PartitionCounts {
    /// Returns `None` if no leader has supplied the metadata, and for a node that is not registered with the partition controller.
    pub fn of(health: &ClusterHealth, node: NodeId) -> Option<PartitionCounts> {
        let metadata = health.metadata.as_ref()?;
        let is_registered = metadata.node(node).is_some();
        if !is_registered {
            return None;
        }
        let partitions = || metadata.partitions_of(node).filter_map(|id| metadata.partition(id));
        let led_count = partitions().filter(|partition| partition.leader == Some(node)).count();
        Some(PartitionCounts { replicas: partitions().count(), leads: led_count })
    }
}
