//! The output of `health --json`.

use rivven_cluster::id::{NodeId, PeerName};
use rivven_cluster::node::{Part, PendingJoin, Problem, Vitals};
use rivven_cluster::quic::{ClusterHealth, CrowdedPartition, MemberHealth};
use serde::Serialize;

use super::problems::Finding;
use super::survey::{MemberState, PartitionCounts, Survey};

#[derive(Serialize)]
pub struct Report<'a> {
    healthy: bool,
    /// Omitted if no member answers, because a script would take counts of zero for a healthy cluster.
    #[serde(flatten)]
    cluster: Option<Cluster<'a>>,
    problems: &'a [Finding],
}

#[derive(Serialize)]
struct Cluster<'a> {
    leader: Option<NodeId>,
    tolerated_failures: usize,
    members: Vec<Member<'a>>,
    /// Members that are suspended because of a damaged disk.
    suspended: &'a [NodeId],
    pending_joins: &'a [PendingJoin],
    leaderless_partitions: usize,
    under_replicated_partitions: usize,
    /// Partitions whose replicas could span more racks.
    crowded_partitions: &'a [CrowdedPartition],
}

#[derive(Serialize)]
struct Member<'a> {
    node: NodeId,
    /// The member's role in Raft.
    part: Part,
    address: Option<&'a PeerName>,
    state: MemberState,
    ready: bool,
    /// Reason why the member is not ready.
    not_ready: Option<&'a str>,
    can_stop: bool,
    /// Reason why the member must not be stopped now.
    stop_obstacle: Option<String>,
    problems: Vec<ProblemJson>,
    /// Number of committed log entries that the member has not applied.
    lag: Option<u64>,
    partitions: Option<PartitionCounts>,
    /// The member's release, load, disk usage and certificate expiry.
    vitals: Option<&'a Vitals>,
}

/// A problem that one node reports.
#[derive(Serialize)]
pub struct ProblemJson {
    kind: &'static str,
    /// The other node that the problem is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    peer: Option<NodeId>,
    message: String,
}

impl<'a> Report<'a> {
    pub fn new(survey: &'a Survey, findings: &'a [Finding]) -> Report<'a> {
        let health = survey.health.as_ref().ok();
        Report {
            healthy: health.is_some_and(ClusterHealth::is_healthy),
            cluster: health.map(Cluster::new),
            problems: findings,
        }
    }
}

impl<'a> Cluster<'a> {
    fn new(health: &'a ClusterHealth) -> Cluster<'a> {
        Cluster {
            leader: health.leader,
            tolerated_failures: health.tolerated_failures,
            members: health.members.iter().map(|member| Member::new(health, member)).collect(),
            suspended: &health.suspended,
            pending_joins: &health.pending_joins,
            leaderless_partitions: health.leaderless,
            under_replicated_partitions: health.under_replicated,
            crowded_partitions: &health.crowded,
        }
    }
}

impl<'a> Member<'a> {
    fn new(health: &ClusterHealth, member: &'a MemberHealth) -> Member<'a> {
        let mut problems: Vec<ProblemJson> = member.problems.iter().map(ProblemJson::from).collect();
        for alarm in &member.alarms {
            problems.push(ProblemJson { kind: "alarm", peer: None, message: alarm.clone() });
        }
        Member {
            node: member.node,
            part: member.part,
            address: member.address.as_ref(),
            state: MemberState::of(health, member),
            ready: member.not_ready.is_none(),
            not_ready: member.not_ready.as_deref(),
            can_stop: member.stop_obstacle.is_none(),
            stop_obstacle: member.stop_obstacle.as_ref().map(ToString::to_string),
            problems,
            lag: member.lag,
            partitions: PartitionCounts::of(health, member.node),
            vitals: member.vitals(),
        }
    }
}

impl From<&Problem> for ProblemJson {
    fn from(problem: &Problem) -> ProblemJson {
        ProblemJson { kind: problem.kind(), peer: problem.peer(), message: problem.to_string() }
    }
}
