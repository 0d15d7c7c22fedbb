//! `demo`: three node processes, a killed leader, and a check that nothing acknowledged was lost.
//!
//! The nodes run as they do in production: as separate processes, with QUIC and mutual TLS, and with real syncs. The
//! demo records the outcome of each command, and finally compares these outcomes with the logs of all three nodes. It
//! then does the same for the records of a topic.

mod audit;
mod progress;
mod records;
mod timeouts;
mod workload;

use std::path::{Path, PathBuf};
use std::time::Duration;

use indicatif::ProgressBar;
use rivven_cluster::id::{LogIndex, PeerName, Term};
use rivven_cluster::kv;
use rivven_cluster::node::{Caller, Reply, Request};
use rivven_cluster::quic::{Client, system_entropy};
use rivven_cluster::raft::Role;
use rivven_cluster::session::Proposal;
use tokio::time::Instant;

use self::progress::{new_progress_bar, print_above_bar};
use self::timeouts::{CLIENT_TIMEOUT, with_step_timeout};
use self::workload::{Outcomes, Workload};
use crate::cluster::{Cluster, SoftStateChange, random_node};
use crate::output::{DEBUG_BUILD_NOTE, Failure};

// These fragments of YAML are appended to each node's configuration file. Election timeouts keep their defaults, so that the
// failover time is the one that users get.

/// Snapshot thresholds that are never reached, because the audit reads the whole log.
const NO_SNAPSHOTS_CONFIG: &str = "    snapshot_entries: 1000000000\n    snapshot_bytes: 1000000000000\n";
/// Shortens the timeouts of the partition controller: after 2.5 s without a heartbeat, a node loses its partition leaderships.
const PARTITIONING_CONFIG: &str =
    "  partitioning:\n    fence_delay_ms: 2000\n    silence_max_ms: 2500\n    unfence_hold_ms: 500\n";

/// Start three nodes, kill the leader, and verify that no write is lost.
///
/// Runs three processes on this host under load, and checks every acknowledged write and record against all nodes.
/// Takes less than a minute, and deletes its files afterwards.
#[derive(clap::Args)]
pub struct Options {
    /// Number of commands to send in each round.
    #[arg(long, default_value_t = 10_000)]
    commands: u64,
    /// Number of rounds. The first kills the leader, and each later one a random node.
    #[arg(long, default_value_t = 1)]
    rounds: u64,
    /// Number of concurrent clients.
    #[arg(long, default_value_t = 64)]
    clients: u64,
    /// Number of records to produce in each record round.
    #[arg(long, default_value_t = 50_000)]
    records: u64,
    /// Number of record rounds. The first kills a partition leader; later ones kill or pause a random node.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1000))]
    record_rounds: u64,
    /// Save each node's flight recording in this directory, even if the demo fails.
    #[arg(long, value_name = "DIR")]
    flights: Option<PathBuf>,
}

pub async fn demo(options: &Options) -> Result<(), Failure> {
    if options.commands < 2 || options.clients == 0 || options.rounds == 0 {
        return Err(Failure("the demo needs at least 2 commands, 1 client and 1 round".to_owned()));
    }
    if cfg!(debug_assertions) {
        println!("{DEBUG_BUILD_NOTE}");
    }
    let extra_config = NO_SNAPSHOTS_CONFIG.to_owned() + PARTITIONING_CONFIG;
    let mut cluster = Cluster::start(&std::env::temp_dir(), &extra_config).await?;
    // The processes are stopped even after a failure.
    let mut result = run(&mut cluster, options).await;
    if let Some(directory) = &options.flights {
        let copy_result = copy_flight_recordings(&cluster, directory).await;
        // A failure of the demo takes precedence.
        result = result.and(copy_result);
    }
    cluster.kill_all().await;
    result?;
    println!("demo: ok, no acknowledged write lost, and no record lost or written twice");
    Ok(())
}

/// Makes each node save its flight recording, which holds its latest inputs, and copies the files.
async fn copy_flight_recordings(cluster: &Cluster, directory: &Path) -> Result<(), Failure> {
    let operator = cluster.open_client(Caller::Operator, CLIENT_TIMEOUT)?;
    std::fs::create_dir_all(directory)?;
    for (node, address) in cluster.addresses_by_node() {
        // The node writes the file into its own directory, which is on this host.
        let recording = operator.write_flight(&address).await?;
        let copy_path = directory.join(format!("node-{node}.flight"));
        std::fs::copy(&recording.path, &copy_path)?;
        println!("  recorded {} steps of node {node} in {}", recording.steps, copy_path.display());
    }
    Ok(())
}

/// Times that the cluster took to detect the failure, to elect a leader, and to commit again.
struct Failover {
    detection: Duration,
    election: Duration,
    first_commit: Duration,
}

async fn run(cluster: &mut Cluster, options: &Options) -> Result<(), Failure> {
    let started_at = Instant::now();
    println!("three nodes on {}; data in {}", cluster.addresses().join(", "), cluster.directory().display());
    let first_leader = wait_for_election(None, async || cluster.next_soft_state_change().await).await?.winner;
    println!(
        "node {} leads term {} after {}",
        first_leader.node,
        first_leader.term,
        format_millis(started_at.elapsed())
    );

    let total_commands = options.commands * options.rounds;
    let progress_bar = new_progress_bar(total_commands);
    let client = cluster.open_client(Caller::Client, CLIENT_TIMEOUT)?;
    let operator = cluster.open_client(Caller::Operator, CLIENT_TIMEOUT)?;
    let workload = Workload::start(total_commands, options.clients, client, progress_bar.clone());
    // Each round kills a node halfway through its commands. Round 0 kills the leader.
    with_step_timeout("half of the commands", workload.wait_for_outcomes(options.commands / 2)).await?;
    let leader = latest_leader(cluster, first_leader);
    let failover = kill_leader(cluster, &leader, &progress_bar).await?;
    let catch_up_time = restart_and_catch_up(cluster, &operator, leader.node).await?;
    let mut rng = system_entropy()?.stream("demo victims", 0);
    for round in 1..options.rounds {
        let round_midpoint = round * options.commands + options.commands / 2;
        with_step_timeout("half of the commands of a round", workload.wait_for_outcomes(round_midpoint))
            .await?;
        let victim = random_node(&mut rng);
        cluster.kill(victim).await?;
        print_above_bar(&progress_bar, &format!("killed node {victim} with SIGKILL"));
        restart_and_catch_up(cluster, &operator, victim).await?;
    }
    let outcomes = with_step_timeout("the rest of the commands", workload.finish()).await??;
    progress_bar.finish_and_clear();
    let applied_index = with_step_timeout(
        "all nodes to agree",
        audit::wait_until_applied(&operator, cluster, outcomes.last_acknowledged_index()),
    )
    .await??;
    let summary = audit::audit(&operator, cluster, &outcomes, applied_index).await?;
    print_command_report(&failover, catch_up_time, &outcomes, &summary);
    if options.records > 0 {
        let progress_bar = new_progress_bar(options.records * options.record_rounds);
        let plan = records::Plan { records_per_round: options.records, round_count: options.record_rounds };
        let summary = records::run(cluster, &plan, &mut rng, &progress_bar).await?;
        progress_bar.finish_and_clear();
        print_record_report(&summary);
    }
    Ok(())
}

/// Restarts a killed node. Returns the time until it had caught up with the others.
async fn restart_and_catch_up(
    cluster: &mut Cluster,
    operator: &Client,
    node: u64,
) -> Result<Duration, Failure> {
    let restarted_at = Instant::now();
    cluster.start_node(node).await?;
    // The node must reach the highest index that any node has applied, whatever that is.
    let no_min_index = LogIndex::new(0);
    with_step_timeout(
        "a killed node to catch up",
        audit::wait_until_applied(operator, cluster, no_min_index),
    )
    .await??;
    Ok(restarted_at.elapsed())
}

/// Kills the leader, and times the failover.
async fn kill_leader(
    cluster: &mut Cluster,
    leader: &ElectedLeader,
    progress_bar: &ProgressBar,
) -> Result<Failover, Failure> {
    let probe_client = cluster.open_client(Caller::Client, CLIENT_TIMEOUT)?;
    let mut survivors = Vec::new();
    for (node, address) in cluster.addresses_by_node() {
        if node != leader.node {
            survivors.push(address);
        }
    }
    cluster.kill(leader.node).await?;
    let killed_at = Instant::now();
    print_above_bar(progress_bar, &format!("killed node {}, the leader, with SIGKILL", leader.node));
    let probe = tokio::spawn(wait_for_first_commit(probe_client, survivors, leader.term));
    let election = wait_for_election(Some(leader), async || cluster.next_soft_state_change().await).await?;
    let detected_at = election.campaigned_at.unwrap_or(killed_at);
    let new_leader = election.winner;
    let committed_at = with_step_timeout("a commit after the election", probe).await??;
    print_above_bar(progress_bar, &format!("node {} leads term {}", new_leader.node, new_leader.term));
    Ok(Failover {
        detection: detected_at - killed_at,
        election: new_leader.observed_at - detected_at,
        first_commit: committed_at - new_leader.observed_at,
    })
}

struct ElectedLeader {
    node: u64,
    term: Term,
    observed_at: Instant,
}

/// Consumes the changes so far, and returns the last leader. On a busy host, it may no longer be `known_leader`.
fn latest_leader(cluster: &mut Cluster, known_leader: ElectedLeader) -> ElectedLeader {
    let mut leader = known_leader;
    while let Some(SoftStateChange { node, soft_state, observed_at }) = cluster.try_next_soft_state_change() {
        if soft_state.role == Role::Leader && soft_state.term > leader.term {
            leader = ElectedLeader { node, term: soft_state.term, observed_at };
        }
    }
    leader
}

struct Election {
    /// When the first campaign was observed, or `None` if it had begun before the wait.
    campaigned_at: Option<Instant>,
    winner: ElectedLeader,
}

/// Reads changes until a node is elected: the successor of `killed_leader`, or else the first leader.
async fn wait_for_election(
    killed_leader: Option<&ElectedLeader>,
    mut next_change: impl AsyncFnMut() -> Result<SoftStateChange, Failure>,
) -> Result<Election, Failure> {
    with_step_timeout("a leader", async {
        let mut campaigned_at = None;
        loop {
            let SoftStateChange { node, soft_state, observed_at } = next_change().await?;
            if matches!(soft_state.role, Role::PreCandidate | Role::Candidate) {
                campaigned_at.get_or_insert(observed_at);
            }
            // The killed node may have been elected again just before it died.
            let is_successor =
                killed_leader.is_none_or(|killed| node != killed.node && soft_state.term > killed.term);
            if soft_state.role == Role::Leader && is_successor {
                let winner = ElectedLeader { node, term: soft_state.term, observed_at };
                return Ok(Election { campaigned_at, winner });
            }
        }
    })
    .await?
}

/// Asks the survivors in turn until one commits a command in a term after `previous_term`. Returns the time of that reply.
///
/// It ignores hints about the leader: until a new one is elected, the survivors name the killed one.
async fn wait_for_first_commit(client: Client, survivors: Vec<PeerName>, previous_term: Term) -> Instant {
    let command = kv::Command::Put { key: "demo/probe".into(), value: "".into() }.encode();
    loop {
        for survivor in &survivors {
            let reply = client.request(survivor, Request::Propose(Proposal::Command(command.clone()))).await;
            if let Ok(Reply::Done { at: log_position, .. }) = reply
                && log_position.term > previous_term
            {
                return Instant::now();
            }
        }
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
}

fn format_millis(duration: Duration) -> String {
    format!("{} ms", duration.as_millis())
}

fn print_command_report(
    failover: &Failover,
    catch_up_time: Duration,
    outcomes: &Outcomes,
    summary: &audit::AuditSummary,
) {
    let failover_time = failover.detection + failover.election + failover.first_commit;
    println!();
    println!("  leader killed -> detected          {:>8}", format_millis(failover.detection));
    println!("  detected -> new leader             {:>8}", format_millis(failover.election));
    println!("  new leader -> first commit         {:>8}", format_millis(failover.first_commit));
    println!("  leader killed -> first commit      {:>8}", format_millis(failover_time));
    println!("  killed node restarted -> caught up {:>8}", format_millis(catch_up_time));
    println!();
    println!("  commands acknowledged              {:>8}", outcomes.acknowledged.len());
    println!("  commands failed (never appended)   {:>8}", outcomes.failed.len());
    println!("  commands of unknown outcome        {:>8}", outcomes.unknown.len());
    println!("    of these found in the log        {:>8}", summary.unknown_but_applied_count);
    println!("  log entries, equal on all nodes    {:>8}", summary.entry_count);
    println!();
}

fn print_record_report(summary: &records::AuditSummary) {
    println!();
    println!("  records acknowledged               {:>8}", summary.acknowledged_count);
    // The audit has found every acknowledged record, or it would have failed.
    println!("    on each replica once, in order   {:>8}", summary.acknowledged_count);
    println!("  records of unknown outcome         {:>8}", summary.unknown_count);
    println!("    of these found                   {:>8}", summary.unknown_written_count);
    println!("  the slowest record took            {:>8}", format_millis(summary.max_latency));
    println!();
}

#[cfg(test)]
mod tests {
    use rivven_cluster::raft::SoftState;

    use super::*;

    #[tokio::test]
    async fn election_that_began_before_the_kill_yields_the_successor() {
        let observed_at = Instant::now();
        let elected = |node, term| {
            let soft_state = SoftState { role: Role::Leader, term: Term::new(term), leader: None };
            SoftStateChange { node, soft_state, observed_at }
        };
        let killed_leader = ElectedLeader { node: 1, term: Term::new(1), observed_at };
        let mut changes = [elected(1, 2), elected(3, 3)].into_iter();
        let election =
            wait_for_election(Some(&killed_leader), async || Ok(changes.next().unwrap())).await.unwrap();
        assert_eq!(election.winner.node, 3);
        assert_eq!(election.campaigned_at, None);
    }
}
