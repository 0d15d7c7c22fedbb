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

/// Maximum number of items to print in each list: of moves, of changes, and of unsatisfied constraints.
const LISTED_ITEMS_MAX: usize = 20;

/// Output of `show --json`.
#[derive(Serialize)]
struct PlanJson {
    active: Option<PlanProgress>,
    /// The moves in progress or waiting. `None` if the cluster runs a release that cannot list them.
    moves: Option<MoveList>,
    /// The cost and the resulting balance of a new plan. It has nothing to do with TLS.
    certificate: Certificate,
    /// The replica sets that a new plan would change.
    changes: Vec<Change>,
}

/// The plan that is being executed.
#[derive(Serialize)]
struct PlanProgress {
    plan: ActivePlan,
    /// Number of changes that are complete.
    done: usize,
    /// Number of changes that are in progress.
    under_way: usize,
    /// Number of changes that have not begun.
    waiting: usize,
    /// Partitions that are skipped, because they have changed since the plan was made.
    stale: Vec<PartitionId>,
    /// Whether some changes are held back in favor of partitions that have lost replicas.
    is_paused: bool,
}

pub async fn plan(options: &Options) -> Result<(), Failure> {
    match &options.action {
        Action::Show { connection, more: extra_node_arguments, json } => {
            show(connection, extra_node_arguments, *json).await?;
        }
        Action::Start { connection } => {
            let (client, manager) = connection.for_administration().open_partition_manager().await?;
            wait_for_new_nodes(&client, &manager, connection.timeout).await?;
            match manager.start_plan().await? {
                Some(plan_id) => println!("plan {plan_id} is being executed"),
                None => println!("nothing to move: a new plan would change no partition"),
            }
            client.close();
        }
        Action::Cancel { connection } => {
            let (client, manager) = connection.for_administration().open_partition_manager().await?;
            let plan_id = manager.cancel_plan().await?;
            println!("plan {plan_id} is being canceled; moves in progress are reverted");
            client.close();
        }
    }
    Ok(())
}

async fn show(
    connection: &ConnectionOptions,
    extra_node_arguments: &[String],
    json: bool,
) -> Result<(), Failure> {
    let extra_nodes =
        extra_node_arguments.iter().map(|text| parse_extra_node(text)).collect::<Result<_, _>>()?;
    let (client, manager) = connection.for_administration().open_partition_manager().await?;
    let progress = manager.progress().map(|(plan, schedule)| to_progress(plan, schedule));
    // This only computes a plan, and does not start it.
    let new_plan = manager.plan(extra_nodes)?;
    let moves = match manager.moves().await {
        Ok(moves) => Some(moves),
        Err(ClientError::NotUpgraded(_)) => None,
        Err(error) => return Err(error.into()),
    };
    if json {
        let Plan { changes, certificate } = new_plan;
        print_json(&PlanJson { active: progress, moves, certificate, changes })?;
    } else {
        manager.with_metadata(|metadata| {
            if let Some(progress) = &progress {
                print_progress(progress);
            }
            if let Some(moves) = &moves {
                print_moves(moves, metadata);
            }
            print_new_plan(&new_plan, metadata);
        });
    }
    client.close();
    Ok(())
}

/// Parses an argument of `--with`: a node that does not exist yet.
fn parse_extra_node(text: &str) -> Result<PlanNode, Failure> {
    let (id_text, rack) = match text.split_once('@') {
        Some((id_text, rack)) => (id_text, Some(rack)),
        None => (text, None),
    };
    let id = id_text.parse().map_err(|_| Failure(format!("{text:?} is not a node: write ID, or ID@RACK")))?;
    Ok(PlanNode { rack: rack.map(str::to_owned), ..PlanNode::new(to_node_id(id)?) })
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
    // The wait is for a number of active nodes: those that are active now, and the new ones, which have no replicas yet.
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
    let Schedule { start: ready_to_start, under_way, waiting, done, stale, is_paused } = schedule;
    PlanProgress { plan, done, under_way, waiting: waiting + ready_to_start.len(), stale, is_paused }
}

fn print_progress(progress: &PlanProgress) {
    let PlanProgress { plan, done, under_way, waiting, stale, is_paused } = progress;
    // A large plan is submitted in several parts.
    let is_fully_submitted = plan.is_complete;
    let state = if plan.is_cancelled {
        "is being canceled"
    } else if is_fully_submitted {
        "is being executed"
    } else {
        "is not fully submitted yet"
    };
    let id = plan.id;
    let all_changes = counted(plan.changes.len(), "change");
    println!("plan {id} {state}: {done} of {all_changes} done, {under_way} in progress, {waiting} waiting");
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

fn print_moves(move_list: &MoveList, metadata: &Metadata) {
    // The controller lists only the first moves, and counts the omitted ones.
    let move_count = move_list.moves.len() + move_list.omitted;
    if move_count > 0 {
        println!("partitions that are moving, or waiting to move: {move_count}");
    }
    for Move { partition, from, to, reason, progress, .. } in move_list.moves.iter().take(LISTED_ITEMS_MAX) {
        println!(
            "  {}: {} -> {} ({reason}): {progress}",
            partition_name(*partition, metadata),
            format_ids(from),
            format_ids(to)
        );
    }
    if move_count > LISTED_ITEMS_MAX {
        println!("  and {} more", move_count - LISTED_ITEMS_MAX);
    }
}

fn partition_name(partition: PartitionId, metadata: &Metadata) -> String {
    // The topic may be missing from the local copy of the metadata.
    let topic = metadata.topic(partition.topic).map_or("?", |topic| &topic.spec.name);
    format!("{topic}/{}", partition.number)
}

fn print_new_plan(new_plan: &Plan, metadata: &Metadata) {
    let Plan { changes, certificate: quality } = new_plan;
    let Certificate { moves: copy_count, moves_bound: copy_count_min, .. } = quality;
    let optimality = match quality.proof {
        Proof::Minimal => "no plan copies fewer".to_owned(),
        Proof::Bounded => format!("every plan copies at least {copy_count_min}"),
    };
    println!(
        "a new plan would change {} and copy {}; {optimality}",
        counted(changes.len(), "partition"),
        counted(copy_count, "replica")
    );
    // Each of these values is the load of the most loaded node, in millionths of its fair share.
    println!(
        "fullest node: {} times its share of replicas before, {} after; {} and {} times its share of leaders",
        format_millionths(quality.replicas_before),
        format_millionths(quality.replicas_after),
        format_millionths(quality.leaders_before),
        format_millionths(quality.leaders_after)
    );
    for constraint in quality.unsatisfied.iter().take(LISTED_ITEMS_MAX) {
        println!("not satisfied: {constraint}");
    }
    for change in changes.iter().take(LISTED_ITEMS_MAX) {
        println!(
            "  {}: {} -> {}",
            partition_name(change.partition, metadata),
            format_ids(&change.from),
            format_ids(&change.to)
        );
    }
    if changes.len() > LISTED_ITEMS_MAX {
        println!("  and {} more", changes.len() - LISTED_ITEMS_MAX);
    }
}

/// Formats a number of millionths with four decimal places: 1,250,000 is `1.2500`.
fn format_millionths(millionths: u64) -> String {
    let ten_thousandths = millionths / 100;
    format!("{}.{:04}", ten_thousandths / 10_000, ten_thousandths % 10_000)
}
