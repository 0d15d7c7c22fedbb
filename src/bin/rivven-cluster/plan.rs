//! `plan`: shows, starts and cancels plans that move replicas between nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use rivven_cluster::id::{NodeId, PartitionId};
use rivven_cluster::partition::controller::{Move, MoveList};
use rivven_cluster::partition::metadata::{ActivePlan, Metadata, NodeState};
use rivven_cluster::partition::planner::steps::Schedule;
use rivven_cluster::partition::planner::{Certificate, Change, Plan, PlanNode, Proof};
use rivven_cluster::quic::{Client, ClientError, PartitionManager};
use serde::Serialize;
use tokio::time::timeout;

use crate::connection::{ConnectionOptions, format_ids, to_node_id};
use crate::output::{Failure, print_json};
use crate::plural::counted;
use crate::topic::NODE_STARTUP_TIMEOUT;
use crate::waiting::with_wait_notice;

/// Preview, start and cancel a rebalance of partition replicas.
#[derive(clap::Args)]
pub struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Show the moves in progress, automatic ones included, and what a new plan would move.
    Show {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Plan as if this node also existed: ID or ID@RACK. Can be repeated.
        #[arg(long = "with", value_name = "NODE")]
        more: Vec<String>,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Compute a plan and execute it. Needs an operator certificate.
    ///
    /// First waits for nodes that have just joined, for 10 s or --timeout. Returns when the moves have begun.
    Start {
        #[command(flatten)]
        connection: ConnectionOptions,
    },
    /// Cancel the current plan, and revert the moves in progress. Needs an operator certificate.
    Cancel {
        #[command(flatten)]
        connection: ConnectionOptions,
    },
}

/// Maximum number of changes to print.
const LISTED_CHANGES_MAX: usize = 20;

/// Output of `show --json`.
#[derive(Serialize)]
struct PlanJson {
    active: Option<PlanProgress>,
    /// `None` if the cluster runs an earlier release.
    moves: Option<MoveList>,
    certificate: Certificate,
    changes: Vec<Change>,
}

/// The plan that is being executed.
#[derive(Serialize)]
struct PlanProgress {
    plan: ActivePlan,
    done: usize,
    under_way: usize,
    waiting: usize,
    /// Partitions that are skipped, because they have changed since the plan was made.
    stale: Vec<PartitionId>,
    is_paused: bool,
}

pub async fn plan(options: &Options) -> Result<(), Failure> {
    match &options.action {
        Action::Show { connection, more: extra_nodes, json } => {
            let extra_nodes =
                extra_nodes.iter().map(|text| parse_extra_node(text)).collect::<Result<_, _>>()?;
            let (client, manager) = connection.for_administration().open_partition_manager().await?;
            let progress = manager.progress().map(|(plan, schedule)| to_progress(plan, schedule));
            let new_plan = manager.plan(extra_nodes)?;
            let moves = match manager.moves().await {
                Err(ClientError::NotUpgraded(_)) => None,
                moves_result => Some(moves_result?),
            };
            if *json {
                let Plan { changes, certificate } = new_plan;
                print_json(&PlanJson { active: progress, moves, certificate, changes })?;
            } else {
                manager.with_metadata(|metadata| {
                    print_progress(progress.as_ref());
                    print_moves(&moves.unwrap_or_default(), metadata);
                    print_new_plan(&new_plan, metadata);
                });
            }
            client.close();
        }
        Action::Start { connection } => {
            let (client, manager) = connection.for_administration().open_partition_manager().await?;
            wait_for_new_nodes(&client, &manager, connection.timeout).await?;
            match manager.start_plan().await? {
                Some(plan) => println!("plan {plan} is being executed"),
                None => println!("nothing to move: a new plan would change no partition"),
            }
            client.close();
        }
        Action::Cancel { connection } => {
            let (client, manager) = connection.for_administration().open_partition_manager().await?;
            println!(
                "plan {} is being canceled; moves in progress are reverted",
                manager.cancel_plan().await?
            );
            client.close();
        }
    }
    Ok(())
}

/// Parses a node that does not exist yet.
fn parse_extra_node(text: &str) -> Result<PlanNode, Failure> {
    let (node_id, rack) = match text.split_once('@') {
        Some((node_id, rack)) => (node_id, Some(rack)),
        None => (text, None),
    };
    let node_id =
        node_id.parse().map_err(|_| Failure(format!("{text:?} is not a node: write ID, or ID@RACK")))?;
    Ok(PlanNode { rack: rack.map(str::to_owned), ..PlanNode::new(to_node_id(node_id)?) })
}

/// Gives the nodes that have just joined the time to become active, so that the plan includes them.
async fn wait_for_new_nodes(
    client: &Client,
    manager: &PartitionManager,
    time_limit: Option<Duration>,
) -> Result<(), Failure> {
    // The joins are read first, so that a join that completes between the two requests is in the list of members.
    let pending_joins = client.pending_joins().await?;
    let members = client.members().await?.members;
    let mut nodes: BTreeSet<NodeId> = pending_joins.iter().map(|join| join.node).collect();
    nodes.extend(members.iter().map(|member| member.node));
    // A node without replicas counts as new. An inactive node that has replicas is not waited for.
    let awaited_node_count = manager.with_metadata(|metadata| {
        let is_active = |node| metadata.node(node).is_some_and(|record| record.state == NodeState::Active);
        let has_no_replicas = |node| metadata.partitions_of(node).next().is_none();
        nodes.into_iter().filter(|node| is_active(*node) || has_no_replicas(*node)).count()
    });
    let activation =
        with_wait_notice("new nodes to become active", manager.wait_for_nodes(awaited_node_count));
    if timeout(time_limit.unwrap_or(NODE_STARTUP_TIMEOUT), activation).await.is_err() {
        eprintln!("note: the plan leaves out the nodes that are not active; see `node list`");
    }
    Ok(())
}

fn to_progress(plan: ActivePlan, schedule: Schedule) -> PlanProgress {
    let Schedule { start: startable, under_way, waiting, done, stale, is_paused } = schedule;
    PlanProgress { plan, done, under_way, waiting: waiting + startable.len(), stale, is_paused }
}

fn print_progress(progress: Option<&PlanProgress>) {
    if let Some(PlanProgress { plan, done, under_way, waiting, stale, is_paused }) = progress {
        let state = match (plan.is_complete, plan.is_cancelled) {
            (_, true) => "is being canceled",
            (true, false) => "is being executed",
            (false, false) => "is not fully submitted yet",
        };
        let id = plan.id;
        let changes = counted(plan.changes.len(), "change");
        println!("plan {id} {state}: {done} of {changes} done, {under_way} in progress, {waiting} waiting");
        if *is_paused {
            println!("some changes wait until a partition that has lost replicas can spare one again");
        }
        if !stale.is_empty() {
            println!(
                "changes that were skipped, because their partitions have changed since the plan was made: {}",
                stale.len()
            );
        }
    }
}

fn print_moves(move_list: &MoveList, metadata: &Metadata) {
    let move_count = move_list.moves.len() + move_list.omitted;
    if move_count > 0 {
        println!("partitions that are moving, or waiting to move: {move_count}");
    }
    for Move { partition, from, to, reason, progress, .. } in move_list.moves.iter().take(LISTED_CHANGES_MAX)
    {
        println!(
            "  {}: {} -> {} ({reason}): {progress}",
            partition_name(*partition, metadata),
            format_ids(from),
            format_ids(to)
        );
    }
    if move_count > LISTED_CHANGES_MAX {
        println!("  and {} more", move_count - LISTED_CHANGES_MAX);
    }
}

fn partition_name(partition: PartitionId, metadata: &Metadata) -> String {
    let topic = metadata.topic(partition.topic).map_or("?", |topic| &topic.spec.name);
    format!("{topic}/{}", partition.number)
}

fn print_new_plan(new_plan: &Plan, metadata: &Metadata) {
    let Plan { changes, certificate } = new_plan;
    // This certificate is the planner's evidence of the plan's quality, and has nothing to do with TLS.
    let Certificate { moves, moves_bound, .. } = certificate;
    let proof = match certificate.proof {
        Proof::Minimal => "no plan copies fewer".to_owned(),
        Proof::Bounded => format!("every plan copies at least {moves_bound}"),
    };
    println!(
        "a new plan would change {} and copy {}; {proof}",
        counted(changes.len(), "partition"),
        counted(moves, "replica")
    );
    let format_millionths =
        |millionths: u64| format!("{}.{:04}", millionths / 1_000_000, millionths % 1_000_000 / 100);
    println!(
        "fullest node: {} times its share of replicas before, {} after; {} and {} times its share of leaders",
        format_millionths(certificate.replicas_before),
        format_millionths(certificate.replicas_after),
        format_millionths(certificate.leaders_before),
        format_millionths(certificate.leaders_after)
    );
    for unsatisfied in certificate.unsatisfied.iter().take(LISTED_CHANGES_MAX) {
        println!("not satisfied: {unsatisfied}");
    }
    for change in changes.iter().take(LISTED_CHANGES_MAX) {
        println!(
            "  {}: {} -> {}",
            partition_name(change.partition, metadata),
            format_ids(&change.from),
            format_ids(&change.to)
        );
    }
    if changes.len() > LISTED_CHANGES_MAX {
        println!("  and {} more", changes.len() - LISTED_CHANGES_MAX);
    }
}
