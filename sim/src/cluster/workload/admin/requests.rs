//! The administrator's program: sends the drawn commands, as they are or through the partition manager, and inspects nodes.

use core::time::Duration;
use std::sync::Arc;

use rivven_cluster::client::{NewTopic, PartitionError, TopicChanges};
use rivven_cluster::id::{LogIndex, TopicId};
use rivven_cluster::node::Caller;
use rivven_cluster::partition::metadata::{Command, FEATURE_LEVEL, Metadata, NodeState};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::{Client, PartitionManager};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::commands::{REPLICAS_MAX, create, create_large, draw_command};
use crate::cluster::checkers::Needs;
use crate::cluster::scenario::conditions::Traffic;
use crate::cluster::scenario::shape::NEVER;
use crate::cluster::workload::names::FIRST_TOPIC;
use crate::cluster::workload::records::open_manager;
use crate::cluster::workload::stage::{Actor, Phase};

/// Sends commands until all nodes are healed, without waiting for their results.
///
/// With `has_procedure`, all topics get three replicas, and the administrator leaves their placement to the operator.
pub(in crate::cluster::workload) async fn administer(actor: Actor, has_procedure: bool) {
    let client = actor.open(Caller::Operator);
    let Some(manager) = open_manager(&actor, &client, Phase::Healed).await else { return };
    let (shape, mut pending) = (actor.shape(), JoinSet::new());
    if (1..NEVER).contains(&shape.upgrade_at) && actor.one_in(2) {
        pending.spawn(raise_level(actor.clone(), client.clone()));
    }
    // Thousands of partitions take longer to settle.
    let until = if shape.is_crowded() { shape.faults_until / 2 } else { u64::MAX };
    while actor.phase() < Phase::Healed && actor.millis_elapsed() < until {
        let (command, has_topics) =
            manager.with_metadata(|metadata| (draw(&actor, metadata), metadata.partitions() > 0));
        match command.filter(|command| !has_procedure || spares_procedures(&actor, command)) {
            Some(command) if actor.one_in(2) => {
                let (actor, client) = (actor.clone(), client.clone());
                pending.spawn(async move { actor.demand(client.propose_metadata(command)).await });
            }
            Some(command) => {
                let (actor, client, manager) = (actor.clone(), client.clone(), Arc::clone(&manager));
                pending.spawn(async move { actor.demand(manage(&client, &manager, command)).await });
            }
            None if has_topics => {
                _ = pending.spawn(inspect(actor.clone(), client.clone(), Arc::clone(&manager)))
            }
            None => {}
        }
        if has_topics {
            actor.pause(150, 900).await
        } else {
            actor.pause(50, 200).await
        }
        actor.rest(Traffic::Log).await;
        // A slow cluster would never recover from an administrator who does not wait for it.
        while actor.phase() > Phase::Faults
            && pending.join_next().await.transpose().expect("no request panics").is_some()
        {}
    }
    pending.join_all().await;
}

/// Raises the feature level as soon as the cluster allows it, or just when a node is rolled back.
async fn raise_level(actor: Actor, client: Client) {
    actor.wait_until(actor.shape().upgrade_at.max(actor.shape().downgrade_at)).await;
    while actor.phase() == Phase::Faults {
        let Ok((_, metadata)) = client.metadata().await else { return };
        let command = Command::SetFeatureLevel { from: metadata.feature_level(), to: FEATURE_LEVEL };
        if client.propose_metadata(command).await.is_ok_and(|ordered| ordered.answer.is_ok()) {
            return;
        }
        actor.pause(20, 200).await;
    }
}

fn draw(actor: &Actor, metadata: &Metadata) -> Option<Command> {
    let shape = actor.shape();
    let active = metadata.nodes().filter(|(_, record)| record.state == NodeState::Active).count();
    let are_up = active >= REPLICAS_MAX.min(to_usize(shape.founders()));
    let large = || create_large(metadata, shape.partitions).filter(|_| shape.is_crowded());
    actor.draw(|choices| match metadata.topic_named(FIRST_TOPIC) {
        None if are_up => create(metadata, FIRST_TOPIC.to_owned(), choices),
        None if choices.chance(4, 5) => None,
        None | Some(_) => {
            shape.is_crowded().then(large).flatten().or_else(|| draw_command(metadata, choices))
        }
    })
}

/// Checks that a command leaves the operator a cluster on which the procedures can succeed.
#[expect(clippy::wildcard_enum_match_arm, reason = "the others change the placement")]
fn spares_procedures(actor: &Actor, command: &Command) -> bool {
    match command {
        Command::CreateTopic { spec, .. } => usize::from(spec.replicas) == REPLICAS_MAX,
        Command::StartReassignment { target, .. } => {
            target.len() == REPLICAS_MAX && !actor.has_operator_begun()
        }
        // A new node takes over no replicas while too few others are left for them.
        Command::SetDraining { .. } if actor.shape().nodes <= 3 => false,
        Command::DeleteTopic { .. } | Command::AddPartitions { .. } | Command::ConfigureTopic { .. } => true,
        _ => !actor.has_operator_begun(),
    }
}

/// Lets the partition manager do what a command does, if it has a method for that.
#[expect(clippy::wildcard_enum_match_arm, reason = "it has no method for the others")]
async fn manage(client: &Client, manager: &PartitionManager, command: Command) -> Result<(), PartitionError> {
    let name = |topic: TopicId| {
        manager.with_metadata(|metadata| Some(metadata.topic(topic)?.spec.name.clone())).unwrap_or_default()
    };
    match command {
        Command::CreateTopic { spec, assignments } => {
            let topic = NewTopic {
                replicas: Some(spec.replicas),
                recovery: spec.recovery,
                retention: spec.retention,
                ..NewTopic::new(spec.name, u32::try_from(assignments.len()).unwrap_or(1))
            };
            manager.create_topic(topic).await.map(drop)
        }
        Command::DeleteTopic { topic } => manager.delete_topic(&name(topic)).await,
        Command::AddPartitions { topic, .. } => manager.add_partitions(&name(topic), 1).await,
        Command::ConfigureTopic { topic, min_in_sync, recovery, retention, .. } => {
            manager.configure_topic(&name(topic), TopicChanges { min_in_sync, recovery, retention }).await
        }
        Command::SetDraining { node, is_draining, .. } => manager.set_draining(node, is_draining).await,
        Command::SubmitPlan { .. } => manager.start_plan().await.map(drop),
        Command::CancelPlan { .. } => manager.cancel_plan().await.map(drop),
        Command::SetFeatureLevel { to, .. } => Ok(client.raise_feature_level_to(to).await?),
        other => Ok(client.propose_metadata(other).await.map(drop)?),
    }
}

/// Sends one of the requests with which an operator inspects a node.
async fn inspect(actor: Actor, client: Client, manager: Arc<PartitionManager>) {
    let found = manager.with_metadata(|metadata| {
        actor.pick(metadata.nodes()).map(|(node, record)| (node, record.address.clone()))
    });
    let Some((node, address)) = found else { return };
    let from = LogIndex::new(actor.below(actor.moment().last.value() + 2));
    let needs = Needs::Node(node);
    match actor.below(6) {
        0 => actor.demand_with(needs, client.status(&address)).await,
        1 => actor.demand_with(needs, client.state_machine_status(&address)).await,
        2 => actor.demand_with(needs, client.entries(&address, from, 5)).await,
        3 => {
            // A node without room, or without a readable state, never completes it.
            timeout(Duration::from_secs(2), actor.demand_with(needs, client.snapshot(&address))).await.ok();
        }
        4 => actor.demand(manager.explain(node)).await,
        _ => {
            let owner = manager
                .ring()
                .ok()
                .and_then(|ring| ring.get_partition_owner(FIRST_TOPIC, 0).map(ToOwned::to_owned).ok());
            tracing::trace!(?owner, progress = ?manager.progress());
        }
    }
}
