//! `health`: shows the health of the whole cluster, and which nodes can be stopped now.

use std::time::Duration;

use rivven_cluster::id::{NodeId, PeerName};
use rivven_cluster::node::{Part, PendingJoin, Problem};
use rivven_cluster::quic::{ClusterHealth, CrowdedPartition, MemberHealth};
use serde::Serialize;

use crate::access::{Access, id};
use crate::output::{Failure, print_json};

/// Show the health of all members, and which of them can be stopped now.
///
/// Exits with 0 if the cluster has a leader, all members are ready and report no problem, and no replica is missing or out of sync.
/// With --can-stop, the exit code answers that question instead.
#[derive(clap::Args)]
#[command(mut_arg("timeout", |arg| arg.help("Time to wait for a leader, such as `10s` [default: 5s]")))]
pub struct Options {
    #[command(flatten)]
    access: Access,
    /// Succeed only if stopping this node costs neither the quorum nor the `min_in_sync` of a partition.
    #[arg(long, value_name = "NODE")]
    can_stop: Option<u64>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

/// A problem in JSON.
#[derive(Serialize)]
pub struct ProblemJson {
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    peer: Option<NodeId>,
    message: String,
}

impl From<&Problem> for ProblemJson {
    fn from(problem: &Problem) -> ProblemJson {
        ProblemJson { kind: problem.kind(), peer: problem.peer(), message: problem.to_string() }
    }
}

/// Maximum number of partitions that the text names.
const NAMED_MAX: usize = 10;

/// The output with `--json`.
#[derive(Serialize)]
struct Report<'a> {
    healthy: bool,
    leader: Option<NodeId>,
    members: Vec<Member<'a>>,
    suspended: &'a [NodeId],
    pending_joins: &'a [PendingJoin],
    leaderless_partitions: usize,
    under_replicated_partitions: usize,
    crowded_partitions: &'a [CrowdedPartition],
}

#[derive(Serialize)]
struct Member<'a> {
    node: NodeId,
    part: Part,
    address: Option<&'a PeerName>,
    ready: bool,
    not_ready: Option<&'a str>,
    can_stop: bool,
    stop_obstacle: Option<String>,
    problems: Vec<ProblemJson>,
}

impl<'a> From<&'a MemberHealth> for Member<'a> {
    fn from(member: &'a MemberHealth) -> Member<'a> {
        let alarms = member.alarms.iter().map(|alarm| ProblemJson {
            kind: "alarm",
            peer: None,
            message: alarm.clone(),
        });
        Member {
            node: member.node,
            part: member.part,
            address: member.address.as_ref(),
            ready: member.not_ready.is_none(),
            not_ready: member.not_ready.as_deref(),
            can_stop: member.stop_obstacle.is_none(),
            stop_obstacle: member.stop_obstacle.as_ref().map(ToString::to_string),
            problems: member.problems.iter().map(ProblemJson::from).chain(alarms).collect(),
        }
    }
}

pub async fn health(options: &Options) -> Result<(), Failure> {
    let asked = options.can_stop.map(id).transpose()?;
    let client = options.access.client_with(Duration::from_secs(5))?;
    let health = client.cluster_health().await?;
    client.close();
    let ClusterHealth { leader, members, pending_joins, leaderless, under_replicated, .. } = &health;
    let report = Report {
        healthy: health.is_healthy(),
        leader: *leader,
        members: members.iter().map(Member::from).collect(),
        suspended: &health.suspended,
        pending_joins,
        leaderless_partitions: *leaderless,
        under_replicated_partitions: *under_replicated,
        crowded_partitions: &health.crowded,
    };
    if options.json {
        print_json(&report)?;
    } else {
        print(&report);
    }
    let Some(node) = asked else {
        return if report.healthy { Ok(()) } else { Err(Failure("the cluster is not healthy".to_owned())) };
    };
    let member = members.iter().find(|member| member.node == node);
    let member = member.ok_or_else(|| Failure(format!("node {node} is no member: see the IDs above")))?;
    member
        .stop_obstacle
        .as_ref()
        .map_or(Ok(()), |obstacle| Err(Failure(format!("do not stop node {node} now: {obstacle}"))))
}

fn print(report: &Report<'_>) {
    let yes = |holds| if holds { "yes" } else { "no" };
    println!("{:>6}  {:<9} {:<24} {:<6} can stop", "node", "role", "address", "ready");
    for Member { node, part, address, ready, stop_obstacle, .. } in &report.members {
        let role = crate::members::role(*part, report.leader == Some(*node));
        let address = address.map_or("unknown", PeerName::as_str);
        let can_stop = stop_obstacle.as_ref().map_or("yes".to_owned(), |obstacle| format!("no: {obstacle}"));
        println!("{node:>6}  {role:<9} {address:<24} {:<6} {can_stop}", yes(*ready));
    }
    for Member { node, not_ready, problems, .. } in &report.members {
        if let Some(reason) = &not_ready {
            println!("node {node} is not ready: {reason}");
        }
        for problem in problems.iter() {
            println!("node {node} reports: {}", problem.message);
        }
    }
    for node in report.suspended {
        println!("node {node} is missing: it is suspended because of a damaged disk");
    }
    for join in report.pending_joins {
        println!("pending: {join}");
    }
    let racks = if report.crowded_partitions.is_empty() { "" } else { ", or in too few racks" };
    match (report.leader, report.leaderless_partitions, report.under_replicated_partitions) {
        (None, ..) => println!("the cluster has no leader"),
        (Some(_), 0, 0) => {}
        (Some(_), leaderless, under_replicated) => {
            println!(
                "partitions: {leaderless} without a leader, {under_replicated} with replicas out of sync or missing{racks}; see `topic describe` and `plan show`"
            );
        }
    }
    for CrowdedPartition { topic, partition, rack, replicas, .. } in
        report.crowded_partitions.iter().take(NAMED_MAX)
    {
        println!("{topic}/{partition} could span more racks: it has {replicas} replicas in rack {rack:?}");
    }
    if let Some(more @ 1..) = report.crowded_partitions.len().checked_sub(NAMED_MAX) {
        println!("and {more} more partitions could span more racks");
    }
    println!("healthy: {}", yes(report.healthy));
}
