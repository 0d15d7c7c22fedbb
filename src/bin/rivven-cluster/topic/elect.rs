//! `topic elect`: elects a leader for partitions whose complete replicas are permanently lost.

use rivven_cluster::id::{NodeId, PartitionEpoch, PartitionId};
use rivven_cluster::partition::metadata::{
    Command, Election, Metadata, NodeState, Outcome, Partition, Refusal,
};
use rivven_cluster::quic::{Client, Ordered};

use crate::confirm::confirm_by_name;
use crate::connection::{ConnectionOptions, format_ids, to_node_id};
use crate::output::Failure;
use crate::plural::counted;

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
    epoch: PartitionEpoch,
    leader: NodeId,
}

pub async fn elect(options: &Options) -> Result<(), Failure> {
    let (client, manager) = options.connection.for_administration().open_partition_manager().await?;
    let elections = manager.with_metadata(|metadata| plan_elections(metadata, options))?;
    if elections.is_empty() {
        client.close();
        println!("no leader to elect");
        return Ok(());
    }
    if !options.yes && !confirm_by_name("topic", &options.name)? {
        return Err(Failure("nothing was changed".to_owned()));
    }
    let result = propose_elections(&client, &elections).await;
    client.close();
    result
}

/// Chooses the new leaders, and prints them with what may be lost.
fn plan_elections(metadata: &Metadata, options: &Options) -> Result<Vec<PlannedElection>, Failure> {
    let topic_name = &options.name;
    let (topic_id, topic) = metadata
        .topic_named(topic_name)
        .ok_or_else(|| Failure(format!("topic {topic_name:?} does not exist")))?;
    let requested_leader = options.node.map(to_node_id).transpose()?;
    let mut elections = Vec::new();
    for (number, partition) in (0..).zip(&topic.partitions) {
        let is_named = options.partitions.contains(&number);
        if is_named && let Some(leader) = partition.leader {
            println!("partition {number}: node {leader} leads it, so no election is needed");
        }
        let is_selected = is_named || options.partitions.is_empty();
        if partition.leader.is_some() || !is_selected {
            continue;
        }
        let Some(leader) = choose_leader(metadata, partition, requested_leader) else {
            println!("partition {number}: none of the replicas {} can lead", format_ids(&partition.replicas));
            continue;
        };
        let other_replicas: Vec<NodeId> =
            partition.replicas.iter().copied().filter(|node| *node != leader).collect();
        println!("partition {number}: node {leader} will lead");
        match (&partition.eligible[..], &other_replicas[..]) {
            ([], []) => println!("  LOST: records that other nodes had and the new leader lacks"),
            ([], other_replicas) => {
                println!(
                    "  LOST: records that {} may have and the new leader lacks",
                    format_ids(other_replicas)
                )
            }
            (eligible, _) => println!(
                "  LOST: records that the new leader lacks: start a node that has them instead, if you can ({})",
                format_ids(eligible)
            ),
        }
        elections.push(PlannedElection {
            partition: PartitionId { topic: topic_id, number },
            epoch: partition.epoch,
            leader,
        });
    }
    Ok(elections)
}

/// Returns the node that can lead: the requested one, or the one that probably has the most records.
fn choose_leader(
    metadata: &Metadata,
    partition: &Partition,
    requested_leader: Option<NodeId>,
) -> Option<NodeId> {
    let is_active = |node: &NodeId| {
        metadata.node(*node).is_some_and(|node_record| node_record.state == NodeState::Active)
    };
    let adding_replicas: Vec<NodeId> = partition.adding().collect();
    // A formerly eligible (`doubted`) replica comes first, and one that is still being added comes last.
    let active_replicas = partition.replicas.iter().copied().filter(is_active);
    active_replicas
        .filter(|node| requested_leader.is_none_or(|requested_leader| requested_leader == *node))
        .min_by_key(|node| (!partition.doubted.contains(node), adding_replicas.contains(node)))
}

async fn propose_elections(client: &Client, elections: &[PlannedElection]) -> Result<(), Failure> {
    let mut failed_count = 0;
    for PlannedElection { partition, epoch, leader } in elections {
        let election = Election::Unclean(*leader);
        let command = Command::ElectLeader { partition: *partition, epoch: *epoch, election };
        let Ordered { answer, .. } = client.propose_metadata(command).await?;
        match answer {
            Ok(Outcome::Changed | Outcome::Same) => {
                println!("partition {}: node {leader} leads", partition.number);
            }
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
