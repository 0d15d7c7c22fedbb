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
/// Pause between two requests for the status.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The leadership priority of a node for which none is set. It is not shown.
const DEFAULT_PRIORITY: u8 = 0;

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
    let status_result = with_wait_notice(&format!("{address} to answer"), poll_status).await;
    // A node that is still starting reports its progress in its data directory, which explains more than the error.
    let start_progress = data_dir.and_then(|data_dir| StartReport::read(&data_dir));
    let Ok(status) = status_result else {
        let reason = start_progress.unwrap_or(last_error);
        return Err(Failure(format!("tried {address} for {} s: {reason}", wait_limit.as_secs_f64())));
    };
    let is_in_cluster = status.raft.is_some();
    let machine_status = match timeout(wait_limit, client.state_machine_status(&address)).await {
        Ok(Ok(machine_status)) if is_in_cluster => machine_status,
        // The other parts of the status are useful without it.
        _ => None,
    };
    let health_result = match timeout(wait_limit, client.health(&address)).await {
        Ok(response) => response.map_err(|error| error.to_string()),
        Err(_) => Err("no answer in time".to_owned()),
    };
    client.close();
    let readiness_result = check_readiness(&status, &health_result);
    // `None` if the request has failed, or if the node runs an earlier version.
    let health = health_result.ok().flatten();
    if options.json {
        print_json(&StatusJson::new(&status, machine_status.as_ref(), health.as_ref(), &readiness_result))?;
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

/// Checks whether the node is ready. A node whose health request has failed is not ready.
fn check_readiness(status: &Status, health: &Result<Option<Health>, String>) -> Result<(), NotReady> {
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
        let has_written = !health.write_time.is_zero();
        if has_written {
            println!("disk       the last write took {} ms", health.write_time.as_millis());
        }
        if let Some(usage) = health.database {
            print_database(usage);
        }
        if health.priority != DEFAULT_PRIORITY {
            println!("priority   {}", health.priority);
        }
        if let Some(unfitness) = health.unfitness {
            println!("           ATTENTION: this node is unfit to lead, because {unfitness}");
        }
        let Integrity { scrub_rate, passes, remaining_bytes, repaired_batches, .. } = health.integrity;
        let is_scrub_enabled = scrub_rate > 0;
        if is_scrub_enabled {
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

/// Prints the size of a database's journal, and the reader that keeps the journal from being trimmed.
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
    /// Index at which the node cannot decode its own state.
    #[serde(skip_serializing_if = "Option::is_none")]
    unreadable_state: Option<LogIndex>,
    /// Size of the state in bytes, if it is near the limit for snapshots.
    #[serde(skip_serializing_if = "Option::is_none")]
    state_near_limit: Option<u64>,
    /// Bytes received so far, while the node fetches a disk-backed state from another node.
    #[serde(skip_serializing_if = "Option::is_none")]
    state_bytes_fetched: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    database: Option<DatabaseUsage>,
    /// Reason why the node is unfit to lead.
    #[serde(skip_serializing_if = "Option::is_none")]
    unfitness: Option<Unfitness>,
    /// The leadership priority, unless it is the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    priority: Option<u8>,
    /// The cluster's ID and its generation, which a forced recovery or a restore changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    lineage: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    problems: Vec<ProblemJson>,
}

impl<'a> StatusJson<'a> {
    fn new(
        status: &'a Status,
        machine_status: Option<&'a MachineStatus>,
        health: Option<&Health>,
        readiness_result: &Result<(), NotReady>,
    ) -> StatusJson<'a> {
        let state_near_limit = match health {
            Some(health) if health.is_state_near_limit => Some(health.state_bytes),
            Some(_) | None => None,
        };
        let problems = health.map(|health| &health.problems[..]).unwrap_or_default();
        StatusJson {
            status,
            machine: machine_status,
            ready: readiness_result.is_ok(),
            not_ready: readiness_result.as_ref().err().map(ToString::to_string),
            unreadable_state: health.and_then(|health| health.unreadable_state),
            state_near_limit,
            state_bytes_fetched: health.and_then(|health| health.state_bytes_fetched),
            database: health.and_then(|health| health.database),
            unfitness: health.and_then(|health| health.unfitness),
            priority: health.map(|health| health.priority).filter(|priority| *priority != DEFAULT_PRIORITY),
            lineage: health.and_then(|health| health.lineage).map(|lineage| lineage.to_string()),
            problems: problems.iter().map(ProblemJson::from).collect(),
        }
    }
}

fn print_state_machine(machine_status: &MachineStatus) {
    // `rules` has the name of the state machine, and the versions that the node's binary supports.
    let versions = machine_status.rules.versions();
    let supported_versions = if versions.start() == versions.end() {
        format!("version {}", versions.end())
    } else {
        format!("versions {} to {}", versions.start(), versions.end())
    };
    if let Some(name) = machine_status.rules.name() {
        // The first version is active until the log records another one.
        let first_version = 1;
        let active_version = machine_status.in_force.as_ref().map_or(first_version, |active| active.version);
        println!(
            "version    {active_version} of state machine {name:?} is active; this binary supports {supported_versions}"
        );
    }
    let nodes_without_next_version = &machine_status.waits_for;
    if !nodes_without_next_version.is_empty() {
        println!("           the next version waits for node {}", join_ids(nodes_without_next_version));
    }
    println!("snapshot   {}", machine_status.snapshot);
    for conflict in &machine_status.address_conflicts {
        println!("           ATTENTION: {conflict}");
    }
    if let Some(divergence) = &machine_status.difference {
        println!("           ATTENTION: {divergence}");
    }
}

/// Formats node IDs as `1, 2, 3`.
fn join_ids(nodes: &[NodeId]) -> String {
    let ids: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    ids.join(", ")
}

/// Says whether a node belongs to a cluster, or what it waits for.
pub fn describe_formation(formation: &FormationState) -> String {
    let join_voters = |voters: &VoterSet| join_ids(voters.voters());
    match formation {
        FormationState::Fresh => "not formed: waiting for all peers".to_owned(),
        // The node has promised to bootstrap with exactly these voters.
        FormationState::Pledged(initial_voters) => {
            format!("not formed: waiting for the initial members ({}) to agree", join_voters(initial_voters))
        }
        FormationState::Formed(initial_voters) => {
            format!("formed (initial members: {})", join_voters(initial_voters))
        }
        FormationState::Joined { cluster: initial_voters, .. } => {
            format!("formed (initial members: {}); this node joined later", join_voters(initial_voters))
        }
        FormationState::Joining { cluster: initial_voters, repairs: false, .. } => {
            format!("joining: waiting to be admitted (initial members: {})", join_voters(initial_voters))
        }
        FormationState::Joining { cluster: initial_voters, repairs: true, .. } => {
            format!("disk damaged: waiting to rejoin (initial members: {})", join_voters(initial_voters))
        }
        FormationState::Damaged => "disk damaged: waiting for a member of its cluster".to_owned(),
        FormationState::Removed => "removed: the id of this node must not be used again".to_owned(),
    }
}

fn print_status(status: &Status) {
    println!("node {} at {}, boot ID {}", status.node, status.address, status.boot);
    println!("cluster    {}", describe_formation(&status.formation));
    if let Some(peer_conflict) = &status.refusal {
        // A conflict with a peer blocks only a node that belongs to no cluster yet.
        let label = if status.raft.is_some() { "ATTENTION" } else { "CANNOT GO ON" };
        println!("           {label}: {peer_conflict}");
    }
    if let Some(raft) = &status.raft {
        let leader = raft.leader.map_or("unknown".to_owned(), |leader| format!("node {leader}"));
        let indexes = raft.indexes;
        println!("role       {}", raft.role);
        println!("term       {}", raft.term);
        println!("leader     {leader}");
        println!("voters     {}", join_ids(&raft.voters));
        if !raft.learners.is_empty() {
            println!("learners   {}", join_ids(&raft.learners));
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
        // The score is the local health multiplier of Lifeguard.
        println!("gossip     {}; health score {} of 7 (0 is healthy)", gossip.lifecycle, gossip.health);
        for member in &gossip.members {
            let GossipMember { node, address, state, epoch, since: time_in_state } = member;
            println!(
                "member     node {node} at {address}: {state} for {} s, epoch {epoch}",
                time_in_state.as_secs()
            );
        }
        if gossip.members.len() < gossip.total {
            println!("           and {} more", gossip.total - gossip.members.len());
        }
    }
    if let Some(halt) = &status.halted {
        println!("HALTED     {halt}");
    }
}
