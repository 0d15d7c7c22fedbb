//! `topic elect`: an unclean leader election, for partitions that have permanently lost every replica with all committed records.

use rivven_cluster::id::{NodeId, PartitionEpoch, PartitionId};
use rivven_cluster::partition::metadata::{
    Command, Election, Metadata, NodeState, Outcome, Partition, Refusal,
};
use rivven_cluster::quic::Client;

use crate::confirm::confirm_by_name;
use crate::connection::{ConnectionOptions, format_ids, to_node_id};
use crate::output::Failure;
use crate::plural::{counted, counted_with_verb};

/// Options that select the partitions and their new leader.
#[derive(clap::Args)]
pub struct Options {
    #[command(flatten)]
    connection: ConnectionOptions,
    /// Name of the topic.
    name: String,
    /// Elect only for this partition [default: all leaderless partitions]. Can be repeated.
    #[arg(long = "partition", value_name = "NUMBER")]
    partitions: Vec<u32>,
    /// New leader, which must be an active replica [default: a formerly eligible replica, or else the first].
    #[arg(long)]
    node: Option<u64>,
    /// Accept the loss of acknowledged records that the new leader lacks, even if a node that has them returns.
    #[arg(long, required = true)]
    r#unsafe: bool,
    /// Do not ask for confirmation.
    #[arg(long)]
    yes: bool,
}

/// An election to request from the cluster.
struct PlannedElection {
    partition: PartitionId,
    /// The partition's epoch at the time of planning. The cluster refuses the election if it has changed since.
    epoch: PartitionEpoch,
    leader: NodeId,
}

#[derive(Default)]
struct Plan {
    elections: Vec<PlannedElection>,
    /// Number of selected partitions that stay without a leader, because no replica can lead.
    without_candidate_count: usize,
}

pub async fn elect(options: &Options) -> Result<(), Failure> {
    let (client, manager) = options.connection.for_administration().open_partition_manager().await?;
    let plan = manager.with_metadata(|metadata| plan_elections(metadata, options))?;
    if !plan.elections.is_empty() && !options.yes && !confirm_by_name("topic", &options.name)? {
        return Err(Failure("nothing was changed".to_owned()));
    }
    let result = propose_elections(&client, &plan.elections).await;
    client.close();
    result?;
    if plan.without_candidate_count > 0 {
        return Err(Failure(format!(
            "{} still without a leader; see `health`",
            counted_with_verb(plan.without_candidate_count, "partition")
        )));
    }
    if plan.elections.is_empty() {
        println!("no leader to elect");
    }
    Ok(())
}

/// Chooses the new leaders, and prints them with what may be lost.
fn plan_elections(metadata: &Metadata, options: &Options) -> Result<Plan, Failure> {
    let topic_name = &options.name;
    let (topic_id, topic) = metadata
        .topic_named(topic_name)
        .ok_or_else(|| Failure(format!("topic {topic_name:?} does not exist")))?;
    let requested_leader = options.node.map(to_node_id).transpose()?;
    let exists = |number: u32| usize::try_from(number).is_ok_and(|index| index < topic.partitions.len());
    if let Some(number) = options.partitions.iter().find(|number| !exists(**number)) {
        return Err(Failure(format!("topic {topic_name:?} has no partition {number}; see `topic describe`")));
    }
    let mut plan = Plan::default();
    for (number, partition) in (0..).zip(&topic.partitions) {
        let is_listed = options.partitions.contains(&number);
        let is_selected = is_listed || options.partitions.is_empty();
        if !is_selected {
            continue;
        }
        if let Some(leader) = partition.leader {
            if is_listed {
                println!("partition {number}: node {leader} leads it, so no election is needed");
            }
            continue;
        }
        let Some(leader) = choose_leader(metadata, partition, requested_leader) else {
            let replicas = format_ids(&partition.replicas);
            match requested_leader {
                Some(node) if partition.replicas.contains(&node) => {
                    println!("partition {number}: node {node} has a replica, but is not active; start it");
                }
                Some(node) => {
                    println!(
                        "partition {number}: node {node} has no replica; choose a node that has one ({replicas})"
                    );
                }
                None => println!(
                    "partition {number}: no replica is active; start a node that has one ({replicas})"
                ),
            }
            plan.without_candidate_count += 1;
            continue;
        };
        let other_replicas: Vec<NodeId> =
            partition.replicas.iter().copied().filter(|node| *node != leader).collect();
        println!("partition {number}: node {leader} will lead");
        // An eligible replica is outside the ISR, but has every committed record (the ELR of KIP-966).
        if !partition.eligible.is_empty() {
            println!(
                "  LOST: records that the new leader lacks: start a node that has them instead, if you can ({})",
                format_ids(&partition.eligible)
            );
        } else if other_replicas.is_empty() {
            println!("  LOST: records that other nodes had and the new leader lacks");
        } else {
            println!(
                "  LOST: records that {} may have and the new leader lacks",
                format_ids(&other_replicas)
            );
        }
        plan.elections.push(PlannedElection {
            partition: PartitionId { topic: topic_id, number },
            epoch: partition.epoch,
            leader,
        });
    }
    Ok(plan)
}

/// Returns the requested node if it is an active replica. Without a request, returns the active replica that probably has the
/// most records.
fn choose_leader(
    metadata: &Metadata,
    partition: &Partition,
    requested_leader: Option<NodeId>,
) -> Option<NodeId> {
    let is_active = |node: &NodeId| {
        metadata.node(*node).is_some_and(|node_record| node_record.state == NodeState::Active)
    };
    let mut active_replicas = partition.replicas.iter().copied().filter(is_active);
    if let Some(requested_leader) = requested_leader {
        return active_replicas.find(|node| *node == requested_leader);
    }
    // `false` sorts first. So a replica that was once in sync or eligible wins, and then one that no reassignment is adding.
    active_replicas.min_by_key(|node| {
        // `doubted` is the last known ELR of KIP-966.
        let was_eligible = partition.doubted.contains(node);
        let is_being_added = partition.adding().any(|added_node| added_node == *node);
        (!was_eligible, is_being_added)
    })
}

async fn propose_elections(client: &Client, elections: &[PlannedElection]) -> Result<(), Failure> {
    let mut failed_count = 0;
    for PlannedElection { partition, epoch, leader } in elections {
        let election = Election::Unclean(*leader);
        let command = Command::ElectLeader { partition: *partition, epoch: *epoch, election };
        match client.propose_metadata(command).await?.answer {
            Ok(Outcome::Changed | Outcome::Same) => {
                println!("partition {}: node {leader} leads", partition.number);
            }
            // This refusal means that the partition has a leader, which was elected after the plan was made.
            Err(Refusal::IsEligible(current_leader)) => {
                println!(
                    "partition {}: node {current_leader} leads, and no record was lost",
                    partition.number
                );
            }
            Ok(_) => {
                return Err(Failure("unexpected answer from the cluster: see `topic describe`".to_owned()));
            }
            Err(refusal) => {
                failed_count += 1;
                println!("partition {}: {refusal}", partition.number);
            }
        }
    }
    if failed_count > 0 {
        return Err(Failure(format!(
            "the election failed for {failed_count} of {}",
            counted(elections.len(), "partition")
        )));
    }
    Ok(())
}
