//! The health of a whole cluster, and whether it can spare a node.

use core::time::Duration;
use std::collections::BTreeSet;

use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::base::id::{NodeId, PeerName};
use crate::base::sorted_map::SortedMap;
use crate::node::{
    Health, LinkState, MachineStatus, MemberStatus, Members, Part, PendingJoin, Problem, Rejection, Status,
    Vitals,
};
use crate::partition::metadata::Metadata;
use crate::partition::spread::{CrowdedRack, Racks};
use crate::quic::{Client, ClientError};

/// Time after which a member counts as not answering.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);
/// A cluster is unhealthy if the wall clocks of two members differ by at least this many seconds.
const CLOCK_SKEW_SECONDS_MAX: u64 = 300;

/// The health of a cluster, as returned by [`Client::cluster_health`].
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct ClusterHealth {
    /// The leader, or `None` if none has answered this client and confirmed a read with a quorum.
    pub leader: Option<NodeId>,
    /// The members, in ascending order of ID.
    pub members: Vec<MemberHealth>,
    /// The joins and replacements that are not complete.
    pub pending_joins: Vec<PendingJoin>,
    /// The number of partitions without a leader.
    pub leaderless: usize,
    /// The number of partitions with a replica outside the ISR, with fewer replicas than their topic specifies, or in too few racks.
    pub under_replicated: usize,
    /// The partitions that span fewer racks than they could.
    pub crowded: Vec<CrowdedPartition>,
    /// The members that are suspended because of a damaged disk, and have not been readmitted.
    pub suspended: Vec<NodeId>,
    /// The number of nodes that can fail now, whichever they are, without costing the quorum or the `min_in_sync` of a partition.
    pub tolerated_failures: usize,
    /// The topics and their placement, or `None` without a leader.
    #[serde(skip)]
    pub metadata: Option<Metadata>,
}

/// A partition with more replicas in one rack than the active nodes make necessary.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct CrowdedPartition {
    /// Name of its topic.
    pub topic: String,
    /// Number of the partition.
    pub partition: u32,
    /// The rack with the most of its replicas.
    pub rack: String,
    /// Number of its replicas in that rack.
    pub replicas: usize,
}

/// The health of one member.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct MemberHealth {
    /// ID of the member.
    pub node: NodeId,
    /// Its role, such as voter or learner.
    pub part: Part,
    /// Its address, if known.
    pub address: Option<PeerName>,
    /// Why it is not [ready](crate::node::Health::ready), which includes that it does not answer.
    pub not_ready: Option<String>,
    /// The problems that it reports.
    pub problems: Vec<Problem>,
    /// The other conditions in its status that need an operator.
    pub alarms: Vec<String>,
    /// Why it must not be stopped now, or `None` if the cluster can spare it.
    pub stop_obstacle: Option<StopObstacle>,
    /// The number of committed entries that it has not applied. If it does not answer, the number after its match index.
    pub lag: Option<u64>,
    /// Its answer to [`Client::status`], or `None` if it does not answer.
    #[serde(skip)]
    pub status: Option<Status>,
    /// Its answer to [`Client::state_machine_status`].
    #[serde(skip)]
    pub machine: Option<MachineStatus>,
    /// Its answer to [`Client::health`]. The wall clock in the vitals is advanced to the end of [`Client::cluster_health`].
    #[serde(skip)]
    pub health: Option<Health>,
}

/// The reason why a cluster cannot spare a node.
#[derive(Clone, Debug, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum StopObstacle {
    /// The cluster has no leader, so nothing is known for certain.
    #[error("the cluster has no leader")]
    NoLeader,
    /// A joint membership change is in progress, or the voters may have changed during the call.
    #[error("a membership change is in progress")]
    MembershipChanges,
    /// Without the node, no ready voter would be connected to a quorum of ready voters.
    #[error("only {ready} of the other voters are ready and reach each other, and a quorum needs {needed}")]
    Quorum {
        /// Number of ready voters that the best connected one reaches, including itself.
        ready: usize,
        /// Size of a quorum.
        needed: usize,
    },
    /// Some partitions would have fewer in-sync replicas on ready nodes than their `min_in_sync`.
    #[error(
        "partition {partition} of topic {topic:?}{} would have too few in-sync replicas",
        if *.count > 1 { format!(" and {} more", .count - 1) } else { String::new() }
    )]
    Partitions {
        /// Number of such partitions.
        count: usize,
        /// Topic of the first one.
        topic: String,
        /// Number of the first one.
        partition: u32,
    },
}

/// What a member reports about the cluster, besides its own health.
#[derive(Default)]
struct MemberView {
    pending_joins: Vec<PendingJoin>,
    /// The nodes to which it has a connection.
    connected_nodes: BTreeSet<NodeId>,
    /// The voters in its configuration; `None` unless it has applied every entry that it knows to be committed.
    voters: Option<Vec<NodeId>>,
    /// Time at which its answer to [`Client::health`] arrived; `None` without one.
    health_received_at: Option<Instant>,
}

/// The result of [`examine_partitions`].
#[derive(Default)]
struct PartitionFindings {
    /// Number of under-replicated partitions.
    under_replicated_count: usize,
    /// The partitions that span too few racks.
    crowded: Vec<CrowdedPartition>,
}

/// The members that are ready, each with the nodes to which it has a connection.
type ReadyMembers = SortedMap<NodeId, BTreeSet<NodeId>>;

impl ClusterHealth {
    /// Returns whether there is a leader, all members are present, ready and report nothing, and no partition is under-replicated.
    ///
    /// The clocks of the members must also [agree](Self::has_clock_skew). Pending joins do not count: see
    /// [`tolerated_failures`](Self::tolerated_failures).
    #[must_use]
    pub fn is_healthy(&self) -> bool {
        let is_member_healthy = |member: &MemberHealth| {
            member.not_ready.is_none() && member.problems.is_empty() && member.alarms.is_empty()
        };
        let are_members_healthy =
            self.members.iter().all(is_member_healthy) && self.suspended.is_empty() && !self.has_clock_skew();
        let are_partitions_healthy = self.leaderless == 0 && self.under_replicated == 0;
        self.leader.is_some() && are_members_healthy && are_partitions_healthy
    }

    /// Returns whether the wall clocks of two members differ by five minutes or more, so that they disagree about certificates.
    #[must_use]
    pub fn has_clock_skew(&self) -> bool {
        let wall_clocks = || self.members.iter().filter_map(|member| member.vitals()?.wall_clock);
        let Some(earliest_seconds) = wall_clocks().min() else { return false };
        wall_clocks().any(|clock_seconds| clock_seconds - earliest_seconds >= CLOCK_SKEW_SECONDS_MAX)
    }
}

impl MemberHealth {
    /// Returns the software version, the load and the host of the member, if it has reported them.
    #[must_use]
    pub fn vitals(&self) -> Option<&Vitals> {
        self.health.as_ref()?.vitals.as_ref()
    }

    fn advance_wall_clock(&mut self, elapsed: Duration) {
        if let Some(health) = &mut self.health
            && let Some(vitals) = &mut health.vitals
            && let Some(clock_seconds) = &mut vitals.wall_clock
        {
            *clock_seconds = clock_seconds.saturating_add(elapsed.as_secs());
        }
    }
}

/// # Health
impl Client {
    /// Asks every member for its health, and works out which of them can be stopped without an outage.
    ///
    /// The verdict holds for one node at a time. Without a leader, this returns after the client's timeout.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Unavailable`] if no node answers before the timeout, and [`ClientError::Rejected`] if this
    /// client has no access.
    pub async fn cluster_health(&self) -> Result<ClusterHealth, ClientError> {
        let member_list = self.members().await?;
        let reports = self.examine_members(&member_list).await;
        let is_list_from_leader = is_from_leader(&member_list);
        // The metadata is read last, so that its ISRs are at least as recent as the members' answers.
        let metadata = if is_list_from_leader { self.metadata_unless_down().await? } else { None };
        // Only a successful read confirms that the listed leader still leads.
        let leader = if metadata.is_some() { member_list.leader } else { None };
        let mut members = Vec::new();
        let mut pending_joins = Vec::new();
        let mut ready_members = ReadyMembers::new();
        let mut has_leader_confirmed_voters = false;
        let mut health_receipt_times = Vec::new();
        for (member, view) in reports {
            health_receipt_times.push(view.health_received_at);
            if Some(member.node) == member_list.leader {
                pending_joins = view.pending_joins;
                has_leader_confirmed_voters = view.voters == Some(voters_of(&member_list));
            }
            if member.not_ready.is_none() {
                ready_members.insert(member.node, view.connected_nodes);
            }
            members.push(member);
        }
        for member in &mut members {
            member.stop_obstacle =
                find_stop_obstacle(member.node, &ready_members, &member_list, metadata.as_ref());
        }
        // A leader lists a committed membership change only after applying it, so `member_list` may be stale. The read of the
        // metadata has waited for all committed entries, so a second list would show the change.
        let may_stop_some_member = members.iter().any(|member| member.stop_obstacle.is_none());
        let needs_second_list = may_stop_some_member && !has_leader_confirmed_voters;
        if needs_second_list && !confirms_voters(&self.members().await?, &member_list) {
            for member in &mut members {
                member.stop_obstacle = Some(StopObstacle::MembershipChanges);
            }
        }
        // The members have read their clocks at different times. Advancing each reading to now makes them comparable.
        for (member, health_received_at) in members.iter_mut().zip(health_receipt_times) {
            if let Some(health_received_at) = health_received_at {
                member.advance_wall_clock(health_received_at.elapsed());
            }
        }
        fill_in_lags(&mut members, &member_list);
        let may_stop_each_member = members.iter().all(|member| member.stop_obstacle.is_none());
        let tolerated_failures = match &metadata {
            // If any one member may be stopped, the cluster tolerates at least one failure.
            Some(metadata) if may_stop_each_member => {
                tolerated_failure_count(&ready_members, &member_list, metadata).max(1)
            }
            Some(_) | None => 0,
        };
        let PartitionFindings { under_replicated_count: under_replicated, crowded } =
            metadata.as_ref().map(examine_partitions).unwrap_or_default();
        let leaderless = metadata.as_ref().map_or(0, Metadata::leaderless_count);
        Ok(ClusterHealth {
            leader,
            members,
            pending_joins,
            leaderless,
            under_replicated,
            crowded,
            suspended: member_list.suspended,
            tolerated_failures,
            metadata,
        })
    }

    /// Examines all members concurrently, and returns the results in ascending order of ID.
    async fn examine_members(&self, member_list: &Members) -> Vec<(MemberHealth, MemberView)> {
        let mut requests = JoinSet::new();
        for member in member_list.members.iter().cloned() {
            let client = self.clone();
            requests.spawn(async move { client.examine_member(member).await });
        }
        let mut reports = requests.join_all().await;
        reports.sort_by_key(|(member, _)| member.node);
        reports
    }

    /// Reads the metadata. Returns `None` during an outage, and an error if access is denied.
    async fn metadata_unless_down(&self) -> Result<Option<Metadata>, ClientError> {
        match self.metadata().await {
            Err(error @ ClientError::Rejected(Rejection::Denied(_) | Rejection::Forbidden)) => Err(error),
            Err(_) => Ok(None),
            Ok((_applied_index, metadata)) => Ok(Some(metadata)),
        }
    }

    async fn examine_member(&self, member: MemberStatus) -> (MemberHealth, MemberView) {
        let MemberStatus { node, part, address, .. } = member;
        let mut report = MemberHealth {
            node,
            part,
            address,
            not_ready: None,
            problems: Vec::new(),
            alarms: Vec::new(),
            stop_obstacle: None,
            lag: None,
            status: None,
            machine: None,
            health: None,
        };
        let failure_reason = match timeout(MEMBER_TIMEOUT, self.fill_in_report(&mut report)).await {
            Ok(Ok(view)) => return (report, view),
            Ok(Err(ClientError::Unavailable(reason) | ClientError::Unknown(reason))) => reason,
            Ok(Err(error)) => error.to_string(),
            Err(_elapsed) => "no answer in time".to_owned(),
        };
        report.not_ready = Some(format!("it does not answer ({failure_reason})"));
        (report, MemberView::default())
    }

    /// Asks a member for its status and health, and fills in `report`. Returns what the member knows about the cluster.
    async fn fill_in_report(&self, report: &mut MemberHealth) -> Result<MemberView, ClientError> {
        let Some(address) = report.address.clone() else {
            return Err(ClientError::Unavailable("its address is unknown".to_owned()));
        };
        let status = self.status(&address).await?;
        if status.node != report.node {
            return Err(ClientError::Unavailable(format!("node {} has its address", status.node)));
        }
        let connected_peers = status.peers.iter().filter(|peer| matches!(peer.state, LinkState::Up { .. }));
        let connected_nodes = connected_peers.filter_map(|peer| peer.node).collect();
        let voters = match &status.raft {
            Some(raft) if raft.indexes.applied >= raft.indexes.commit => Some(raft.voters.clone()),
            Some(_) | None => None,
        };
        if let Some(peer_conflict) = &status.refusal {
            report.alarms.push(peer_conflict.to_string());
        }
        if let Ok(Some(machine_status)) = self.state_machine_status(&address).await {
            if let Some(divergence) = &machine_status.difference {
                report.alarms.push(divergence.to_string());
            }
            report.machine = Some(machine_status);
        }
        let mut view = MemberView { connected_nodes, voters, ..MemberView::default() };
        report.health = self.health(&address).await?;
        if let Some(health) = &report.health {
            report.alarms.extend(health.alarms());
            report.not_ready = health.ready.as_ref().err().map(ToString::to_string);
            report.problems.clone_from(&health.problems);
            view.pending_joins.clone_from(&health.pending_joins);
            view.health_received_at = Some(Instant::now());
        } else {
            #[expect(deprecated, reason = "a node of an earlier release reports nothing better")]
            let readiness = status.check_ready();
            report.not_ready = readiness.err().map(|reason| reason.to_string());
        }
        report.status = Some(status);
        Ok(view)
    }
}

/// Returns whether the leader has sent this list. Only its list has match indexes; a follower's list may be stale.
fn is_from_leader(member_list: &Members) -> bool {
    member_list.members.iter().any(|member| member.matched.is_some())
}

/// Returns whether the later list is from the leader, and shows no membership change since the earlier one.
fn confirms_voters(later_list: &Members, earlier_list: &Members) -> bool {
    is_from_leader(later_list) && !later_list.is_joint && voters_of(later_list) == voters_of(earlier_list)
}

fn quorum_size(voters: &[NodeId]) -> usize {
    voters.len() / 2 + 1
}

fn voters_of(member_list: &Members) -> Vec<NodeId> {
    member_list.members.iter().filter(|member| member.part == Part::Voter).map(|member| member.node).collect()
}

/// Sets the lag of each member: from its applied index, or else its match index, to the highest reported commit index.
fn fill_in_lags(members: &mut [MemberHealth], member_list: &Members) {
    let indexes_of = |member: &MemberHealth| Some(member.status.as_ref()?.raft.as_ref()?.indexes);
    let commit_indexes = members.iter().filter_map(indexes_of).map(|indexes| indexes.commit);
    let Some(commit_index) = commit_indexes.max() else { return };
    for member in members {
        let listed_member =
            member_list.members.iter().find(|listed_member| listed_member.node == member.node);
        let match_index = listed_member.and_then(|listed_member| listed_member.matched);
        let reached_index = match (indexes_of(member), match_index) {
            (Some(indexes), _) => Some(indexes.applied),
            // A match index of 0 only means that the member has not answered the new leader yet.
            (None, Some(match_index)) if match_index.value() > 0 => Some(match_index),
            (None, _) => None,
        };
        member.lag = reached_index.map(|index| commit_index.value().saturating_sub(index.value()));
    }
}

/// Returns how many nodes may fail while the voters keep a quorum, and each partition its minimum ISR size.
///
/// Any ready node could become the leader, so the voters and each ISR are counted from their worst connected node.
fn tolerated_failure_count(
    ready_members: &ReadyMembers,
    member_list: &Members,
    metadata: &Metadata,
) -> usize {
    let count_tolerated = |nodes: &[NodeId], needed: usize| {
        let reachable_min = reachable_counts(nodes, ready_members).min().unwrap_or(0);
        reachable_min.saturating_sub(needed)
    };
    let voters = voters_of(member_list);
    let mut tolerated_min = count_tolerated(&voters, quorum_size(&voters));
    for (_, topic) in metadata.topics() {
        for partition_state in &topic.partitions {
            let min_in_sync = partition_state.min_in_sync(topic.spec.min_in_sync);
            tolerated_min = tolerated_min.min(count_tolerated(&partition_state.in_sync, min_in_sync));
        }
    }
    tolerated_min
}

fn examine_partitions(metadata: &Metadata) -> PartitionFindings {
    let racks = Racks::of(metadata);
    let mut under_replicated_count = 0;
    let mut crowded = Vec::new();
    for (_, topic) in metadata.topics() {
        for (partition_number, partition_state) in (0..).zip(&topic.partitions) {
            if racks.lacks_redundancy(partition_state, topic.spec.replicas) {
                under_replicated_count += 1;
            }
            if let Some(CrowdedRack { rack, replicas }) =
                racks.find_crowded_rack(partition_state.original_replicas())
            {
                let topic = topic.spec.name.clone();
                crowded.push(CrowdedPartition {
                    topic,
                    partition: partition_number,
                    rack: rack.to_owned(),
                    replicas,
                });
            }
        }
    }
    PartitionFindings { under_replicated_count, crowded }
}

/// Returns, for each ready node in `nodes`, how many ready nodes in `nodes` have a two-way connection with it, including itself.
fn reachable_counts<'a>(
    nodes: &'a [NodeId],
    ready_members: &'a ReadyMembers,
) -> impl Iterator<Item = usize> + 'a {
    let reaches = |from: &NodeId, to: &NodeId| match ready_members.get(from) {
        Some(connected_nodes) => from == to || connected_nodes.contains(to),
        None => false,
    };
    let reachable_count =
        move |node| nodes.iter().filter(|peer| reaches(node, peer) && reaches(peer, node)).count();
    nodes.iter().filter(|node| ready_members.contains_key(node)).map(reachable_count)
}

/// Returns why a node must not be stopped now, or `None` if the cluster can spare it.
fn find_stop_obstacle(
    node: NodeId,
    ready_members: &ReadyMembers,
    member_list: &Members,
    metadata: Option<&Metadata>,
) -> Option<StopObstacle> {
    let Some(metadata) = metadata else { return Some(StopObstacle::NoLeader) };
    if member_list.is_joint {
        return Some(StopObstacle::MembershipChanges);
    }
    let without_node = |nodes: &[NodeId]| -> Vec<NodeId> {
        nodes.iter().copied().filter(|other_node| *other_node != node).collect()
    };
    let voters = voters_of(member_list);
    // Raft elects a voter that reaches a quorum, so the best connected voter counts.
    let reachable_voter_count = reachable_counts(&without_node(&voters), ready_members).max().unwrap_or(0);
    let needed = quorum_size(&voters);
    // The quorum is checked even if `node` is a learner. The successful read of the metadata does not prove a quorum, because
    // the leader may have answered under its lease.
    if reachable_voter_count < needed {
        return Some(StopObstacle::Quorum { ready: reachable_voter_count, needed });
    }
    let mut endangered_count = 0;
    let mut first_endangered = None;
    for partition_id in metadata.partitions_of(node) {
        let Some(partition_state) = metadata.partition(partition_id) else { continue };
        let Some(topic) = metadata.topic(partition_id.topic) else { continue };
        let remaining_isr = without_node(&partition_state.in_sync);
        // The controller may elect any replica in the ISR, so the worst connected one counts.
        let reachable_replica_count = reachable_counts(&remaining_isr, ready_members).min().unwrap_or(0);
        if reachable_replica_count < partition_state.min_in_sync(topic.spec.min_in_sync) {
            endangered_count += 1;
            if first_endangered.is_none() {
                first_endangered = Some((&topic.spec.name, partition_id.number));
            }
        }
    }
    first_endangered.map(|(topic, partition_number)| StopObstacle::Partitions {
        count: endangered_count,
        topic: topic.clone(),
        partition: partition_number,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_count_only_if_they_are_ready_and_connected_in_both_directions() {
        let [a, b, c, d] = [1, 2, 3, 4].map(|id| NodeId::new(id).unwrap());
        let ready = ReadyMembers::from([(a, [b, c, d].into()), (b, [a, c].into()), (c, [a].into())]);
        assert!(reachable_counts(&[a, b, c, d], &ready).eq([3, 2, 2]));
        assert!(reachable_counts(&[b, c], &ready).eq([1, 1]));
    }

    #[test]
    fn suspended_member_or_degraded_partition_is_unhealthy() {
        let node = NodeId::new(1).unwrap();
        let (members, pending_joins, leaderless, under_replicated, suspended) = Default::default();
        let well = ClusterHealth {
            leader: Some(node),
            members,
            pending_joins,
            leaderless,
            under_replicated,
            crowded: Vec::new(),
            suspended,
            tolerated_failures: 0,
            metadata: None,
        };
        assert!(well.is_healthy());
        assert!(!ClusterHealth { suspended: vec![node], ..well.clone() }.is_healthy());
        assert!(!ClusterHealth { under_replicated: 1, ..well }.is_healthy());
    }

    #[test]
    fn learner_can_be_stopped_only_if_the_voters_have_a_quorum() {
        let [a, b, c] = [1, 2, 3].map(|id| NodeId::new(id).unwrap());
        let member = |node, part| MemberStatus { node, part, address: None, matched: None, silent: None };
        let members = vec![member(a, Part::Voter), member(b, Part::Voter), member(c, Part::Learner)];
        let (suspended, removed) = Default::default();
        let member_list = Members { leader: Some(a), is_joint: false, members, suspended, removed };
        let obstacle =
            |ready: &ReadyMembers| find_stop_obstacle(c, ready, &member_list, Some(&Metadata::default()));
        let mut ready = ReadyMembers::from([(a, [b].into()), (b, [a].into())]);
        assert_eq!(obstacle(&ready), None);
        ready.remove(&b);
        assert_eq!(obstacle(&ready), Some(StopObstacle::Quorum { ready: 1, needed: 2 }));
    }

    #[test]
    fn no_node_may_stop_during_joint_consensus() {
        let (leader, members, suspended, removed) = Default::default();
        let joint = Members { leader, is_joint: true, members, suspended, removed };
        let obstacle = find_stop_obstacle(
            NodeId::new(1).unwrap(),
            &ReadyMembers::new(),
            &joint,
            Some(&Metadata::default()),
        );
        assert_eq!(obstacle, Some(StopObstacle::MembershipChanges));
    }
}
