//! Changes the metadata, with a command or through the partition manager.
//!
//! Each result is [checked against the model](Actor::check_against_model) by a closure, which says whether one state of the model explains the
//! result, or returns `None` if it cannot tell. Some state in the call's *window*, a range of log indexes, must explain it.
//! `state.metadata_command` is the metadata command that has led to the state, with its outcome.
#![expect(deprecated, reason = "released programs use `Recovery::Balanced`")]

use std::collections::BTreeSet;
use std::sync::Mutex;

use rivven_cluster::PartitionManager;
use rivven_cluster::client::{ClientError, NewTopic, PartitionError, TopicChanges};
use rivven_cluster::id::TopicId;
use rivven_cluster::partition::metadata::{Command, Metadata, NodeState, Recovery, Refusal, TopicSpec};
use rivven_cluster::primitives::{lock, to_usize};
use tokio::time::Instant;

use super::reads::check_partition_lookup;
use crate::cluster::app::names::FIRST_TOPIC;
use crate::cluster::checkers::model::{DRAIN_BLOCKS_REPLICAS_LEVEL, FACTOR_CHANGE_LEVEL};
use crate::cluster::checkers::{State, When};
use crate::cluster::workload::actor::{Actor, Phase};
use crate::cluster::workload::admin::{
    REPLICAS_MAX, draw_command, large_topic_command, random_topic_command,
};
use crate::cluster::workload::generator::caller::{CallResult, RandomCaller, may_have_written};

/// Makes a random change. Does nothing once all nodes are healed, so that the cluster can settle.
#[expect(clippy::wildcard_enum_match_arm, reason = "the manager has no method for the others")]
pub(in crate::cluster::workload::generator) async fn change(caller: &mut RandomCaller) -> CallResult {
    let actor = &caller.actor.clone();
    // Thousands of partitions take longer to settle.
    let is_second_half_of_faults = actor.now_ms() >= actor.shape().faults_until / 2;
    let needs_time_to_settle = actor.shape().has_many_partitions() && is_second_half_of_faults;
    if needs_time_to_settle || actor.phase() >= Phase::Healed {
        return None;
    }
    let manager = &caller.manager().await?;
    let command = manager.with_metadata(|metadata| random_command(actor, metadata))?;
    if actor.has_procedure() && !is_compatible_with_procedures(actor, &command) {
        return None;
    }
    let window = actor.linearization_window();
    match command {
        // Half of the commands bypass the manager.
        command if actor.one_in(2) => {
            let first_new_partition = first_new_partition(manager, &command);
            propose(caller, command).await?;
            if let Some(NewPartition { topic_name, number }) = first_new_partition {
                check_partition_lookup(actor, manager, topic_name, number).await?;
            }
        }
        Command::CreateTopic { spec, assignments } => {
            create_topic(caller, manager, spec, assignments.len()).await?
        }
        Command::ConfigureTopic { topic, .. } if !actor.has_procedure() && actor.one_in(2) => {
            change_replication_factor(actor, manager, topic).await?;
        }
        Command::ConfigureTopic { topic, min_in_sync, recovery, retention, .. } => {
            configure_topic(caller, manager, topic, TopicChanges { min_in_sync, recovery, retention })
                .await?;
        }
        Command::AddPartitions { topic, .. } => add_partitions(actor, manager, topic).await?,
        Command::DeleteTopic { topic } => delete_topic(actor, manager, topic).await?,
        Command::SetDraining { node, is_draining, .. } => {
            actor.call(manager.set_draining(node, is_draining)).await.ok()?;
            actor.check_against_model(window, node, move |node, state| {
                Some(state.metadata.node(*node).is_some_and(|record| record.is_draining == is_draining))
            });
        }
        Command::SubmitPlan { .. } => {
            let Ok(Some(plan_id)) = actor.call(manager.start_plan()).await else { return None };
            actor.check_against_model(window, plan_id, |plan_id, state| {
                // A plan is complete once all of its parts are submitted.
                Some(state.metadata.plan().is_some_and(|plan| plan.id == *plan_id && plan.is_complete))
            });
        }
        Command::CancelPlan { .. } => {
            let plan_id = actor.call(manager.cancel_plan()).await.ok()?;
            actor.check_against_model(window, plan_id, |plan_id, state| {
                Some(state.metadata.plan().is_some_and(|plan| plan.id == *plan_id && plan.is_cancelled))
            });
        }
        Command::SetFeatureLevel { from: current_level, to: target_level } => {
            let level = if actor.one_in(3) { current_level + 1 } else { target_level };
            actor.call(caller.client.raise_feature_level_to(level)).await.ok()?;
            actor.check_against_model(window, level, |level, state| {
                Some(state.metadata.feature_level() >= *level)
            });
        }
        command => propose(caller, command).await?,
    }
    Some(())
}

struct NewPartition {
    topic_name: String,
    number: u32,
}

/// Returns the first partition that a command adds.
#[expect(clippy::wildcard_enum_match_arm, reason = "the others add no partitions")]
fn first_new_partition(manager: &PartitionManager, command: &Command) -> Option<NewPartition> {
    match command {
        Command::CreateTopic { spec, .. } => Some(NewPartition { topic_name: spec.name.clone(), number: 0 }),
        Command::AddPartitions { topic, from: first_number, .. } => {
            Some(NewPartition { topic_name: topic_name(manager, *topic)?, number: *first_number })
        }
        _ => None,
    }
}

/// Proposes a command without the manager. Returns `None` unless the cluster accepts it.
async fn propose(caller: &RandomCaller, command: Command) -> CallResult {
    let RandomCaller { actor, client, .. } = caller;
    let commit_index_before = actor.progress().commit_index;
    let receipt = actor.call(client.propose_metadata(command.clone())).await.ok()?;
    let receipt_index = receipt.at.index;
    if let Err(refusal) = receipt.answer.clone() {
        actor.check_against_model(When::Since(receipt_index), refusal, move |refusal, state| {
            let is_refused_in_log = state
                .metadata_command
                .as_ref()
                .is_some_and(|entry| entry.command == command && entry.answer.as_ref() == Err(refusal));
            Some(is_refused_in_log || is_refused_without_entry(&command, refusal, state))
        });
        return None;
    }
    let is_new_entry = commit_index_before < receipt_index;
    actor.check_result(is_new_entry, &receipt);
    actor.check_against_model(When::At(receipt_index), receipt.answer, move |answer, state| {
        Some(
            state
                .metadata_command
                .as_ref()
                .is_some_and(|entry| entry.command == command && entry.answer == *answer),
        )
    });
    Some(())
}

/// Checks that a leader with this state may refuse a command before it appends it.
#[expect(clippy::wildcard_enum_match_arm, reason = "the leader appends the others")]
fn is_refused_without_entry(command: &Command, refusal: &Refusal, state: &State) -> bool {
    match command {
        Command::DeleteTopic { topic }
        | Command::AddPartitions { topic, .. }
        | Command::ConfigureTopic { topic, .. } => {
            *refusal == Refusal::TopicUnknown(*topic) && state.topics.get(*topic).is_none()
        }
        Command::StartReassignment { partition, epoch, .. }
        | Command::CancelReassignment { partition, epoch } => match state.metadata.partition(*partition) {
            None => *refusal == Refusal::PartitionUnknown(*partition),
            Some(record) if record.epoch != *epoch => {
                *refusal == Refusal::PartitionEpochStale { current: record.epoch }
            }
            // Replacing or cancelling a running reassignment must not drop the replicas that are in sync.
            Some(record) => *refusal == Refusal::NoneInSync && record.reassignment.is_some(),
        },
        _ => false,
    }
}

async fn create_topic(
    caller: &mut RandomCaller,
    manager: &PartitionManager,
    mut spec: TopicSpec,
    partition_count: usize,
) -> CallResult {
    let actor = &caller.actor.clone();
    // A unique retention identifies the topic that this call creates.
    let unique_retention_seconds = caller.next_unique_number();
    if spec.retention.seconds.is_none() && actor.one_in(2) {
        spec.retention.seconds = Some(unique_retention_seconds);
    }
    // The default replication factor is also the highest one that the workload uses.
    let has_default_replicas = usize::from(spec.replicas) == REPLICAS_MAX;
    let new_topic = NewTopic {
        replicas: if has_default_replicas { None } else { Some(spec.replicas) },
        min_in_sync: actor.one_in(2).then_some(spec.min_in_sync),
        recovery: spec.recovery,
        retention: spec.retention,
        ..NewTopic::new(&spec.name, u32::try_from(partition_count).ok()?)
    };
    let window = actor.linearization_window();
    let result = actor.call(manager.create_topic(new_topic)).await;
    if let Err(PartitionError::Client(error)) = result {
        handle_failed_write(caller, error, spec.name, unique_retention_seconds);
        return None;
    }
    actor.check_against_model(window, result, move |result, state| {
        let existing_topic = state.topics.find_by_name(&spec.name);
        let is_as_requested = existing_topic.is_some_and(|(_, topic)| {
            effective_spec(&topic.spec) == effective_spec(&spec) && topic.partition_count == partition_count
        });
        Some(match result {
            Ok(id) => is_as_requested && existing_topic.is_some_and(|(existing_id, _)| existing_id == *id),
            Err(PartitionError::TopicDiffers { .. } | PartitionError::Refused(Refusal::TopicExists(_))) => {
                existing_topic.is_some() && !is_as_requested
            }
            Err(error) => is_justified_placement_error(error, spec.replicas, state),
        })
    });
    Some(())
}

/// Returns the settings that are in effect: `Balanced` acts like `Manual`.
fn effective_spec(spec: &TopicSpec) -> TopicSpec {
    let recovery = if spec.recovery == Recovery::Balanced { Recovery::Manual } else { spec.recovery };
    TopicSpec { recovery, ..spec.clone() }
}

async fn configure_topic(
    caller: &mut RandomCaller,
    manager: &PartitionManager,
    id: TopicId,
    mut changes: TopicChanges,
) -> CallResult {
    let actor = &caller.actor.clone();
    let (name, seen_version) = manager
        .with_metadata(|metadata| metadata.topic(id).map(|topic| (topic.spec.name.clone(), topic.version)))?;
    // A unique retention identifies the effect of this call.
    let unique_retention_seconds = caller.next_unique_number();
    if let Some(retention) = &mut changes.retention
        && retention.seconds.is_none()
    {
        retention.seconds = Some(unique_retention_seconds);
    }
    let commit_index_before = actor.progress().commit_index;
    let started_at = Instant::now();
    let result = actor.call(manager.configure_topic(&name, changes)).await;
    if let Err(PartitionError::Client(error)) = result {
        handle_failed_write(caller, error, name, unique_retention_seconds);
        return None;
    }
    // The manager waits until its copy of the metadata shows its own write, but at most for its timeout.
    if result.is_ok() && started_at.elapsed() < actor.call_timeout() {
        caller.manager_index_min = commit_index_before;
    }
    actor.check_against_model(When::Since(commit_index_before), result, move |result, state| {
        let Some((current_id, topic)) = state.topics.find_by_name(&name) else {
            return Some(result.as_ref().is_err_and(is_topic_unknown));
        };
        Some(match result {
            Ok(()) => {
                changes.min_in_sync.is_none_or(|requested| requested == topic.spec.min_in_sync)
                    && changes.recovery.is_none_or(|requested| requested == topic.spec.recovery)
                    && changes.retention.is_none_or(|requested| requested == topic.spec.retention)
            }
            Err(PartitionError::Refused(Refusal::TopicVersionStale { current })) => {
                let has_topic_changed = current_id != id || *current != seen_version;
                topic.version == *current && has_topic_changed
            }
            Err(PartitionError::Refused(Refusal::MinInSync { .. })) => {
                changes.min_in_sync.is_some_and(|requested| requested > topic.spec.replicas)
            }
            Err(_) => false,
        })
    });
    Some(())
}

async fn change_replication_factor(actor: &Actor, manager: &PartitionManager, id: TopicId) -> CallResult {
    let name = topic_name(manager, id)?;
    let replicas_max = u16::try_from(REPLICAS_MAX).expect("it is small");
    let replicas = actor.pick(1..=replicas_max)?;
    let seen_version = manager.with_metadata(|metadata| metadata.topic(id).map(|topic| topic.version))?;
    let window = actor.linearization_window();
    let result = unless_client_error(actor, manager.set_replication_factor(&name, replicas)).await?;
    actor.check_against_model(window, result, move |result, state| {
        let Some((current_id, topic)) = state.topics.find_by_name(&name) else {
            return Some(result.as_ref().is_err_and(is_topic_unknown));
        };
        Some(match result {
            Ok(()) => topic.spec.replicas == replicas,
            Err(PartitionError::Refused(Refusal::TopicVersionStale { current })) => {
                let has_topic_changed = current_id != id || *current != seen_version;
                topic.version == *current && has_topic_changed
            }
            Err(PartitionError::Refused(Refusal::FactorBelowMinInSync { .. })) => {
                replicas < topic.spec.min_in_sync
            }
            Err(PartitionError::Refused(Refusal::FeatureLevelTooLow { .. })) => {
                state.metadata.feature_level() < FACTOR_CHANGE_LEVEL
            }
            // The manager has found too few nodes for the replicas.
            Err(PartitionError::Assign(_)) => {
                let usable_nodes = state.metadata.nodes().filter(|(_, record)| !record.is_draining);
                usable_nodes.count() < usize::from(replicas)
            }
            Err(_) => false,
        })
    });
    Some(())
}

async fn delete_topic(actor: &Actor, manager: &PartitionManager, id: TopicId) -> CallResult {
    let name = topic_name(manager, id)?;
    let window = actor.linearization_window();
    let result = unless_client_error(actor, manager.delete_topic(&name)).await?;
    actor.check_against_model(window, result, move |result, state| {
        let is_gone = matches!(result, Ok(()) | Err(PartitionError::TopicUnknown(_)));
        Some(is_gone && state.topics.find_by_name(&name).is_none())
    });
    Some(())
}

async fn add_partitions(actor: &Actor, manager: &PartitionManager, id: TopicId) -> CallResult {
    let name = topic_name(manager, id)?;
    let added_count = actor.pick([1, 1, 1, 2])?;
    let window = actor.linearization_window();
    let result = unless_client_error(actor, manager.add_partitions(&name, added_count)).await?;
    // A success means that the topic has grown by `added_count` from a size that it had during the call. So the closure,
    // which sees one state at a time, collects the sizes.
    let seen_partition_counts = Mutex::new(BTreeSet::new());
    actor.check_against_model(window, result, move |result, state| {
        let Some((_, topic)) = state.topics.find_by_name(&name) else {
            return Some(result.as_ref().is_err_and(is_topic_unknown));
        };
        let mut seen_partition_counts = lock(&seen_partition_counts);
        seen_partition_counts.insert(topic.partition_count);
        Some(match result {
            Ok(()) => seen_partition_counts.iter().any(|partition_count| {
                seen_partition_counts.contains(&(partition_count + to_usize(added_count)))
            }),
            Err(PartitionError::Refused(Refusal::PartitionCountStale { current })) => {
                let has_count_changed = seen_partition_counts.len() > 1;
                has_count_changed && seen_partition_counts.contains(&to_usize(*current))
            }
            Err(error) => is_justified_placement_error(error, topic.spec.replicas, state),
        })
    });
    Some(())
}

fn is_topic_unknown(error: &PartitionError) -> bool {
    matches!(error, PartitionError::TopicUnknown(_) | PartitionError::Refused(Refusal::TopicUnknown(_)))
}

/// Makes a call, and returns its result. Returns `None` if the client has got no answer about the metadata.
async fn unless_client_error(
    actor: &Actor,
    call: impl Future<Output = Result<(), PartitionError>>,
) -> Option<Result<(), PartitionError>> {
    match actor.call(call).await {
        Err(PartitionError::Client(_)) => None,
        result => Some(result),
    }
}

/// If a write has failed for certain, checks that the topic never gets the retention that identifies the write.
fn handle_failed_write(
    caller: &mut RandomCaller,
    error: ClientError,
    name: String,
    unique_retention_seconds: u32,
) {
    caller.forget_session_if_expired(&error);
    if may_have_written(&error) {
        return;
    }
    caller.actor.check_against_model(When::Never, error, move |_, state| {
        let Some((_, topic)) = state.topics.find_by_name(&name) else { return Some(false) };
        Some(topic.spec.retention.seconds == Some(unique_retention_seconds))
    });
}

/// Checks that an error is about the nodes for new replicas, and that a state justifies it.
fn is_justified_placement_error(error: &PartitionError, replicas: u16, state: &State) -> bool {
    let mut active_nodes = state.metadata.nodes().filter(|(_, record)| record.state == NodeState::Active);
    if let PartitionError::Refused(Refusal::NodeIsNotActive(node) | Refusal::NodeUnknown(node)) = error {
        let are_draining_nodes_refused = state.metadata.feature_level() >= DRAIN_BLOCKS_REPLICAS_LEVEL;
        return match active_nodes.find(|(active_node, _)| active_node == node) {
            Some((_, record)) => record.is_draining && are_draining_nodes_refused,
            // The node is indeed unknown or not active.
            None => true,
        };
    }
    matches!(error, PartitionError::Assign(_))
        && active_nodes.filter(|(_, record)| !record.is_draining).count() < usize::from(replicas)
}

fn topic_name(manager: &PartitionManager, topic: TopicId) -> Option<String> {
    manager.with_metadata(|metadata| Some(metadata.topic(topic)?.spec.name.clone()))
}

/// Draws a command. The first topic is created before anything else, as soon as enough nodes are active.
fn random_command(actor: &Actor, metadata: &Metadata) -> Option<Command> {
    let shape = actor.shape();
    let active_count = metadata.nodes().filter(|(_, record)| record.state == NodeState::Active).count();
    let has_enough_nodes = active_count >= REPLICAS_MAX.min(to_usize(shape.initial_member_count()));

    if metadata.topic_named(FIRST_TOPIC).is_none() {
        if has_enough_nodes {
            return actor.with_rng(|rng| random_topic_command(metadata, FIRST_TOPIC.to_owned(), rng));
        }
        // Mostly waits for more nodes.
        if actor.with_rng(|rng| rng.chance(4, 5)) {
            return None;
        }
    }
    if shape.has_many_partitions()
        && let Some(command) = large_topic_command(metadata, shape.partitions)
    {
        return Some(command);
    }
    actor.with_rng(|rng| draw_command(metadata, rng))
}

/// Checks that the operator's procedures, such as a rolling restart, can still succeed after a command.
#[expect(clippy::wildcard_enum_match_arm, reason = "the others change the placement")]
fn is_compatible_with_procedures(actor: &Actor, command: &Command) -> bool {
    match command {
        Command::CreateTopic { spec, .. } => usize::from(spec.replicas) == REPLICAS_MAX,
        Command::StartReassignment { target, .. } => {
            target.len() == REPLICAS_MAX && !actor.has_operator_begun()
        }
        // With one of three nodes draining, too few nodes are left for the replicas, and a new node would take over none.
        Command::SetDraining { .. } if actor.shape().nodes <= 3 => false,
        Command::DeleteTopic { .. } | Command::AddPartitions { .. } | Command::ConfigureTopic { .. } => true,
        _ => !actor.has_operator_begun(),
    }
}
