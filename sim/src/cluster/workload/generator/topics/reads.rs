//! Reads the metadata, from the cluster or from the partition manager's cached copy.
//!
//! Each result is [checked against the model](Actor::check_against_model), which has a [`State`] for each log index. A [`When`] selects the
//! states, and a closure says whether a state explains the result, or `None` if it cannot tell. One state must explain it.

use std::sync::Arc;

use rivven_cluster::client::{ConsumeFailure, MetadataEvent, PartitionError, RouteBy, StartAt};
use rivven_cluster::id::{LogIndex, NodeId, PartitionId};
use rivven_cluster::partition::controller::{Explanation, Move, MoveProgress};
use rivven_cluster::partition::metadata::{Metadata, NodeState};
use rivven_cluster::partition::planner::PlanNode;
use rivven_cluster::primitives::to_usize;
use rivven_cluster::{Client, Consumer, PartitionManager};
use tokio::time::timeout;

use crate::cluster::checkers::{State, When};
use crate::cluster::workload::actor::Actor;
use crate::cluster::workload::generator::caller::{CallResult, RandomCaller};
use crate::cluster::world::identities::node_id;

/// Makes one random read. Like the functions below, it returns `None` if a call fails or times out.
pub(in crate::cluster::workload::generator) async fn read(caller: &mut RandomCaller) -> CallResult {
    let manager = &caller.manager().await?;
    let RandomCaller { actor, client, .. } = &*caller;
    // The manager's copy may show any state since the last one that it is known to have reached.
    let cache_window = When::Since(caller.manager_index_min);
    // Each of eight cases is equally likely. `list_moves` gets half of the first, and `follow_metadata` the other half.
    match actor.below(8) {
        0 if actor.one_in(2) => list_moves(actor, manager).await,
        0 | 1 => follow_metadata(actor, client).await,
        2 => check_routes(actor, manager, cache_window),
        3 => check_cached_metadata(actor, manager, cache_window),
        4 => wait_for_nodes(actor, manager, cache_window).await,
        5 => receive_event(actor, manager).await,
        6 => {
            let node = random_node(actor);
            let explanation = actor.call(PartitionManager::explain(manager, node)).await.ok()?;
            check_explanation(actor, node, explanation);
            Some(())
        }
        _ => {
            let node = random_node(actor);
            let explanation = actor.call(Client::explain(client, node)).await.ok()?;
            check_explanation(actor, node, explanation);
            Some(())
        }
    }
}

/// Waits briefly for a random number of active nodes, which may be one more than the cluster has.
async fn wait_for_nodes(actor: &Actor, manager: &PartitionManager, cache_window: When) -> CallResult {
    let node_count = to_usize(actor.below(actor.shape().nodes + 2));
    timeout(actor.random_millis(1, 300), manager.wait_for_nodes(node_count)).await.ok()?;
    actor.check_against_model(cache_window, node_count, |node_count, state| {
        Some(active_node_names(state).len() >= *node_count)
    });
    Some(())
}

/// Waits briefly for a change of the metadata. The command at its index (`state.metadata_command`) must have made that change.
async fn receive_event(actor: &Actor, manager: &PartitionManager) -> CallResult {
    let mut subscription = PartitionManager::subscribe(manager);
    let event = timeout(actor.random_millis(1, 500), subscription.recv()).await.ok()?;
    let Ok(MetadataEvent::Changed(index, delta)) = event else { return None };
    actor.check_against_model(When::At(index), delta, |delta, state| {
        Some(state.metadata_command.as_ref().is_some_and(|command| command.deltas.contains(delta)))
    });
    Some(())
}

/// Draws the ID of one of the run's nodes, or the next higher one.
fn random_node(actor: &Actor) -> NodeId {
    node_id(1 + actor.below(actor.shape().nodes + 1))
}

/// Checks that the metadata record and the replica count in a report about a node come from one state.
fn check_explanation(actor: &Actor, node: NodeId, explanation: Explanation) {
    let when = match &explanation.record {
        // `changed` is the log index of the record's last change.
        Some(record) => When::Since(record.changed),
        None => When::ANY_SO_FAR,
    };
    actor.check_against_model(when, explanation, move |explanation, state| {
        let replica_count = state.metadata.partitions_of(node).count();
        Some(
            explanation.record.as_ref() == state.metadata.node(node) && explanation.replicas == replica_count,
        )
    });
}

/// Lists the replica moves, and checks that in some state they match the running reassignments.
async fn list_moves(actor: &Actor, manager: &PartitionManager) -> CallResult {
    let move_list = actor.call(manager.moves()).await.ok()?;
    actor.check_against_model(When::ANY_SO_FAR, move_list, |move_list, state| {
        let is_running = |listed_move: &Move| {
            let record = state.metadata.partition(listed_move.partition);
            let reassignment = record.and_then(|record| record.reassignment.as_deref());
            reassignment.is_some_and(|reassignment| {
                reassignment.original == listed_move.from && reassignment.target == listed_move.to
            })
        };
        let running_count =
            state.metadata.all_partitions().filter(|(_, record)| record.reassignment.is_some()).count();
        let mut copying_moves = move_list
            .moves
            .iter()
            .filter(|listed_move| matches!(listed_move.progress, MoveProgress::Copying { .. }));
        let listed_running_count =
            move_list.moves.iter().filter(|listed_move| is_running(listed_move)).count();
        let is_truncated = move_list.omitted > 0;
        Some(copying_moves.all(is_running) && (listed_running_count == running_count || is_truncated))
    });
    Some(())
}

/// Fetches the offsets of a partition that the manager's copy may lack.
///
/// The call may report the partition as unknown only if it did not exist at some time during the call.
pub(super) async fn check_partition_lookup(
    actor: &Actor,
    manager: &Arc<PartitionManager>,
    topic_name: String,
    partition_number: u32,
) -> CallResult {
    let mut consumer = Consumer::new(Arc::clone(manager), &topic_name, partition_number, StartAt::Earliest);
    let window = actor.linearization_window();
    let offsets = timeout(actor.random_millis(50, 300), consumer.offsets()).await.ok()?;
    let Err(failure) = offsets else { return None };
    if let ConsumeFailure::Partition(
        PartitionError::TopicUnknown(_)
        | PartitionError::PartitionUnknown { .. }
        | PartitionError::TopicReplaced(_),
    ) = failure
    {
        actor.check_against_model(window, failure, move |_, state| {
            let topic = state.topics.find_by_name(&topic_name);
            let exists = topic.is_some_and(|(_, topic)| to_usize(partition_number) < topic.partition_count);
            Some(!exists)
        });
    }
    Some(())
}

/// Fetches the metadata, and later the commands that bring it up to date.
async fn follow_metadata(actor: &Actor, client: &Client) -> CallResult {
    let commit_index_before = actor.progress().commit_index;
    let (fetched_index, mut metadata) = actor.call(client.metadata()).await.ok()?;
    actor.check_result(commit_index_before <= fetched_index, fetched_index);
    check_metadata(actor, When::At(fetched_index), fetched_index, metadata.clone());
    actor.sleep_random_millis(0, 500).await;
    let watch = timeout(actor.random_millis(50, 500), actor.call(client.watch_metadata(fetched_index)));
    // The watch may time out, fail, or find that the node no longer has the commands.
    let Ok(Ok(Some(update))) = watch.await else { return None };
    for (command_index, command) in &update.commands {
        let is_new = fetched_index < *command_index;
        let is_accepted = is_new && matches!(metadata.replay(*command_index, command), (Ok(_), _deltas));
        actor.check_result(is_accepted, &update);
    }
    // The node that has answered the watch may lag behind the fetched metadata.
    let updated_index = update.applied.max(fetched_index);
    check_metadata(actor, When::At(updated_index), update.applied, metadata);
    Some(())
}

/// Checks that the model has this metadata. `reported_index` only serves to describe a violation.
#[track_caller]
fn check_metadata(actor: &Actor, when: When, reported_index: LogIndex, metadata: Metadata) {
    actor.check_against_model(when, reported_index, move |_, state| Some(*state.metadata == metadata));
}

/// Routes a key and a partition number of one of the first three topics, which need not exist.
fn check_routes(actor: &Actor, manager: &PartitionManager, cache_window: When) -> CallResult {
    let topic_name = format!("topic-{}", actor.below(3));
    let key = actor.below(100).to_le_bytes();
    let partition_of_key = manager.partition_for(&topic_name, RouteBy::Key(&key)).ok();
    let partition_count = PartitionManager::partitions(manager, &topic_name).ok();
    let is_consistent = match (partition_of_key, partition_count) {
        (Some(number), Some(count)) => number < count,
        (None, None) => true,
        (Some(_), None) | (None, Some(_)) => false,
    };
    actor.check_result(is_consistent, (partition_of_key, partition_count));
    let partition_number = actor.pick(0..8)?;
    let route = manager.route(&topic_name, RouteBy::Partition(partition_number));
    actor.check_against_model(cache_window, route, move |route, state| {
        let Some((topic, _)) = state.topics.find_by_name(&topic_name) else {
            return Some(matches!(route, Err(PartitionError::TopicUnknown(_))));
        };
        let partition = PartitionId { topic, number: partition_number };
        Some(match (route, state.metadata.partition(partition)) {
            (Ok(route), Some(record)) => {
                route.partition == partition
                    && Some(route.leader) == record.leader
                    && route.epoch == record.leader_epoch
            }
            (Err(PartitionError::Leaderless(_)), Some(record)) => record.leader.is_none(),
            (Err(PartitionError::PartitionUnknown { .. }), None) => true,
            (_, _) => false,
        })
    });
    Some(())
}

/// Checks that the manager's copy of the metadata, its hash ring and its plans all show one state.
fn check_cached_metadata(actor: &Actor, manager: &PartitionManager, cache_window: When) -> CallResult {
    let metadata = manager.with_metadata(Metadata::clone);
    let ring = manager.ring().ok()?;
    // The ring hashes any name and number, so the partition need not exist.
    let any_topic = "key";
    let any_partition = actor.pick(0..9)?;
    let ring_owner = ring.get_partition_owner(any_topic, any_partition).ok().map(ToOwned::to_owned);
    let running_plan = manager.progress().map(|(plan, _)| plan);
    let unknown_node = node_id(9999);
    let extra_nodes = if actor.one_in(2) { vec![PlanNode::new(unknown_node)] } else { Vec::new() };
    // If planning fails, there are no changes to check.
    let changes = PartitionManager::plan(manager, extra_nodes).map(|plan| plan.changes).unwrap_or_default();
    actor.check_against_model(cache_window, ring_owner, move |ring_owner, state| {
        let active_names = active_node_names(state);
        let is_owner_active = match ring_owner {
            Some(ring_owner) => active_names.contains(ring_owner),
            None => active_names.is_empty(),
        };
        let are_changes_valid = changes
            .iter()
            .all(|change| change.from != change.to && state.metadata.partition(change.partition).is_some());
        let is_same_state = *state.metadata == metadata && running_plan.as_ref() == state.metadata.plan();
        Some(is_same_state && is_owner_active && are_changes_valid)
    });
    Some(())
}

fn active_node_names(state: &State) -> Vec<String> {
    let active = state.metadata.nodes().filter(|(_, record)| record.state == NodeState::Active);
    active.map(|(node, _)| node.to_string()).collect()
}
