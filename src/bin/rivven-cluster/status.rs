//! `status`: shows the state of a node, as text or JSON.

use std::time::Duration;

use rivven_cluster::driver::StartReport;
use rivven_cluster::formation::{FormationState, VoterSet};
use rivven_cluster::id::{LogIndex, NodeId};
use rivven_cluster::node::{
    GossipMember, Health, Integrity, LinkState, MachineStatus, NotReady, Status, Unfitness,
};
use rivven_cluster::state_machine::DatabaseUsage;
use serde::Serialize;
use tokio::time::{sleep, timeout};

use crate::health::ProblemJson;
use crate::output::{Failure, print_json};
use crate::plural::counted;
use crate::target::{Target, TargetOptions};
use crate::waiting::with_wait_notice;

/// Default of `--timeout`.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3);
/// Pause between two attempts.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Show the status of a running node.
///
/// Queries the node of the configuration file, or the one that --node names, and retries until the timeout. Needs no quorum.
#[derive(clap::Args)]
#[command(mut_arg("timeout", |arg| arg.help("Time to wait for a response, such as `10s` [default: 3s]")))]
pub struct Options {
    #[command(flatten)]
    target: TargetOptions,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Fail unless the node is ready: caught up, in its intended role, and in sync for its partitions.
    #[arg(long)]
    ready: bool,
}

pub async fn status(options: &Options) -> Result<(), Failure> {
    let wait_limit = options.target.connection.timeout.unwrap_or(DEFAULT_TIMEOUT);
    let Target { client, address, data_dir } = options.target.open(wait_limit).await?;
    let mut last_error = "it does not answer".to_owned();
    let poll_status = timeout(wait_limit, async {
        loop {
            match client.status(&address).await {
                Ok(status) => break status,
                Err(error) => last_error = error.to_string(),
            }
            sleep(RETRY_DELAY).await;
        }
    });
    let status = with_wait_notice(&format!("{address} to answer"), poll_status).await;
    // A node that is still starting reports its progress in its data directory, which explains more than the error.
    let last_error = data_dir.and_then(|data_dir| StartReport::read(&data_dir)).unwrap_or(last_error);
    let status = status
        .map_err(|_| Failure(format!("tried {address} for {} s: {last_error}", wait_limit.as_secs_f64())))?;
    let machine_status = match timeout(wait_limit, client.state_machine_status(&address)).await {
        Ok(Ok(machine_status)) if status.raft.is_some() => machine_status,
        _ => None,
    };
    let health_result = match timeout(wait_limit, client.health(&address)).await {
        Ok(response) => response.map_err(|error| error.to_string()),
        Err(_) => Err("no answer in time".to_owned()),
    };
    client.close();
    let readiness_result = readiness(&status, &health_result);
    // `None` if the request has failed, or if the node runs an earlier version.
    let health = health_result.ok().flatten();
    let unreadable_state = health.as_ref().and_then(|health| health.unreadable_state);
    let state_bytes_fetched = health.as_ref().and_then(|health| health.state_bytes_fetched);
    let problems = health.as_ref().map(|health| &health.problems[..]).unwrap_or_default();
    let state_near_limit = match &health {
        Some(health) if health.is_state_near_limit => Some(health.state_bytes),
        Some(_) | None => None,
    };
    if options.json {
        let machine_status = machine_status.as_ref();
        let not_ready = readiness_result.as_ref().err().map(ToString::to_string);
        print_json(&StatusJson {
            status: &status,
            machine: machine_status,
            ready: readiness_result.is_ok(),
            not_ready,
            unreadable_state,
            state_near_limit,
            state_bytes_fetched,
            database: health.as_ref().and_then(|health| health.database),
            unfitness: health.as_ref().and_then(|health| health.unfitness),
            priority: health.as_ref().map(|health| health.priority).filter(|priority| *priority > 0),
            lineage: health.as_ref().and_then(|health| Some(health.lineage?.to_string())),
            problems: problems.iter().map(ProblemJson::from).collect(),
        })?;
    } else {
        print_status(&status);
        if let Some(machine_status) = &machine_status {
            print_state_machine(machine_status);
        }
        print_health(&readiness_result, health.as_ref());
    }
    if options.ready {
        readiness_result?;
    }
    Ok(())
}

/// Returns whether the node is ready. A node whose health is unknown is not.
fn readiness(status: &Status, health: &Result<Option<Health>, String>) -> Result<(), NotReady> {
    match health {
        Ok(Some(health)) => health.ready.clone(),
        #[expect(deprecated, reason = "a node of an earlier version reports nothing better")]
        Ok(None) => status.check_ready(),
        Err(error) => Err(NotReady::Other(format!("the node has not reported its health: {error}"))),
    }
}

fn print_health(readiness_result: &Result<(), NotReady>, health: Option<&Health>) {
    if let Some(health) = health {
        if let Some(lineage) = health.lineage {
            println!("lineage    {lineage}");
        }
        if !health.write_time.is_zero() {
            println!("disk       the last write took {} ms", health.write_time.as_millis());
        }
        if let Some(usage) = health.database {
            print_database(usage);
        }
        if health.priority > 0 {
            println!("priority   {}", health.priority);
        }
        if let Some(unfitness) = health.unfitness {
            println!("           ATTENTION: this node is unfit to lead, because {unfitness}");
        }
        let Integrity { scrub_rate, passes, remaining_bytes, repaired_batches, .. } = health.integrity;
        if scrub_rate > 0 {
            println!(
                "scrub      {}, {remaining_bytes} bytes left in this one, {} repaired",
                counted(passes, "pass"),
                counted(repaired_batches, "batch")
            );
        }
        for alarm in health.alarms().into_iter().chain(health.problems.iter().map(ToString::to_string)) {
            println!("           ATTENTION: {alarm}");
        }
    }
    match readiness_result {
        Ok(()) => println!("ready      yes"),
        Err(reason) => println!("ready      no: {reason}"),
    }
}

fn print_database(usage: DatabaseUsage) {
    let free_space =
        usage.free_bytes.map(|free_bytes| format!(", {free_bytes} bytes free")).unwrap_or_default();
    println!("database   {} bytes of journal{free_space}", usage.journal_bytes);
    if let Some(reader) = usage.oldest_reader {
        println!("           {reader} retains {} bytes of commands", usage.retained_bytes);
    }
    if usage.dropped_readers > 0 {
        println!("           dropped {} that retained too much", counted(usage.dropped_readers, "reader"));
    }
}

/// The output with `--json`.
#[derive(Serialize)]
struct StatusJson<'a> {
    #[serde(flatten)]
    status: &'a Status,
    /// Missing if the node runs an earlier version, or belongs to no cluster yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    machine: Option<&'a MachineStatus>,
    ready: bool,
    /// Reason why the node is not ready.
    #[serde(skip_serializing_if = "Option::is_none")]
    not_ready: Option<String>,
    // Index at which the node cannot decode its own state.
    #[serde(skip_serializing_if = "Option::is_none")]
    unreadable_state: Option<LogIndex>,
    /// Size of the state in bytes, if it is near the limit for snapshots.
    #[serde(skip_serializing_if = "Option::is_none")]
    state_near_limit: Option<u64>,
    /// Progress of the transfer of a state on disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    state_bytes_fetched: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    database: Option<DatabaseUsage>,
    /// Reason why the node is unfit to lead.
    #[serde(skip_serializing_if = "Option::is_none")]
    unfitness: Option<Unfitness>,
    #[serde(skip_serializing_if = "Option::is_none")]
    priority: Option<u8>,
    #[serde(skip_serializing_if = "Option::is_none")]
    lineage: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    problems: Vec<ProblemJson>,
}

fn print_state_machine(machine_status: &MachineStatus) {
    let versions = machine_status.rules.versions();
    let supported_versions = if versions.start() == versions.end() {
        format!("version {}", versions.end())
    } else {
        format!("versions {} to {}", versions.start(), versions.end())
    };
    if let Some(name) = machine_status.rules.name() {
        let first_version = 1;
        let active_version = machine_status.in_force.as_ref().map_or(first_version, |active| active.version);
        println!(
            "version    {active_version} of state machine {name:?} is active; this binary supports {supported_versions}"
        );
    }
    if !machine_status.waits_for.is_empty() {
        let nodes: Vec<String> = machine_status.waits_for.iter().map(ToString::to_string).collect();
        println!("           the next version waits for node {}", nodes.join(", "));
    }
    println!("snapshot   {}", machine_status.snapshot);
    for conflict in &machine_status.address_conflicts {
        println!("           ATTENTION: {conflict}");
    }
    if let Some(divergence) = &machine_status.difference {
        println!("           ATTENTION: {divergence}");
    }
}

/// Formats the initial members of a cluster as `1, 2, 3`.
fn format_initial_members(voters: &VoterSet) -> String {
    let ids: Vec<String> = voters.voters().iter().map(ToString::to_string).collect();
    ids.join(", ")
}

/// Says whether a node belongs to a cluster, or what it waits for.
pub fn describe_formation(formation: &FormationState) -> String {
    match formation {
        FormationState::Fresh => "not formed: waiting for all peers".to_owned(),
        FormationState::Pledged(voters) => {
            format!(
                "not formed: waiting for the initial members ({}) to agree",
                format_initial_members(voters)
            )
        }
        FormationState::Formed(voters) => {
            format!("formed (initial members: {})", format_initial_members(voters))
        }
        FormationState::Joined { cluster, .. } => {
            format!("formed (initial members: {}); this node joined later", format_initial_members(cluster))
        }
        FormationState::Joining { cluster, repairs: false, .. } => {
            format!("joining: waiting to be admitted (initial members: {})", format_initial_members(cluster))
        }
        FormationState::Joining { cluster, repairs: true, .. } => {
            format!("disk damaged: waiting to rejoin (initial members: {})", format_initial_members(cluster))
        }
        FormationState::Damaged => "disk damaged: waiting for a member of its cluster".to_owned(),
        FormationState::Removed => "removed: the id of this node must not be used again".to_owned(),
    }
}

fn print_status(status: &Status) {
    println!("node {} at {}, boot ID {}", status.node, status.address, status.boot);
    println!("cluster    {}", describe_formation(&status.formation));
    if let Some(refusal) = &status.refusal {
        let label = if status.raft.is_some() { "ATTENTION" } else { "CANNOT GO ON" };
        println!("           {label}: {refusal}");
    }
    if let Some(raft) = &status.raft {
        let leader = raft.leader.map_or("unknown".to_owned(), |leader| format!("node {leader}"));
        let indexes = raft.indexes;
        println!("role       {}", raft.role);
        println!("term       {}", raft.term);
        println!("leader     {leader}");
        let format_ids = |nodes: &[NodeId]| {
            let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
            nodes.join(", ")
        };
        println!("voters     {}", format_ids(&raft.voters));
        if !raft.learners.is_empty() {
            println!("learners   {}", format_ids(&raft.learners));
        }
        println!("commit     {}", indexes.commit);
        println!("applied    {}", indexes.applied);
        println!("log end    {} ({} on disk)", indexes.last, indexes.persisted);
    }
    for peer in &status.peers {
        let peer_identity = peer.node.map_or("not yet identified".to_owned(), |node| format!("node {node}"));
        match &peer.state {
            LinkState::Up { .. } => println!("peer       {} ({peer_identity}): connected", peer.name),
            LinkState::Down { reason } => {
                println!("peer       {} ({peer_identity}): down: {reason}", peer.name)
            }
        }
    }
    if let Some(gossip) = &status.gossip {
        println!("gossip     {}; health score {} of 7 (0 is healthy)", gossip.lifecycle, gossip.health);
        for member in &gossip.members {
            let GossipMember { node, address, state, epoch, since } = member;
            println!("member     node {node} at {address}: {state} for {} s, epoch {epoch}", since.as_secs());
        }
        if gossip.members.len() < gossip.total {
            println!("           and {} more", gossip.total - gossip.members.len());
        }
    }
    if let Some(halt) = &status.halted {
        println!("HALTED     {halt}");
    }
}
