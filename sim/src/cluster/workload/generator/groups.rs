//! Calls about consumer groups: reads any group, and joins, rewinds and deletes one of the generator's own.
//!
//! A result is [checked against the model](Actor::check_against_model) of the key-value store. The *window* of a call, a [`When`], is the range
//! of states that the call can have seen. A closure says whether one state explains the result, or `None` if it cannot tell.

use std::collections::BTreeMap;
use std::sync::Arc;

use rivven_cluster::client::{
    GroupEvent, GroupKeys, GroupOptions, GroupPositions, GroupSettings, RecordPosition, StartAt,
};
use rivven_cluster::id::Offset;
use rivven_cluster::{Client, GroupConsumer, PartitionManager};
use tokio::time::timeout;

use super::caller::{CallResult, RandomCaller};
use crate::cluster::app::formats::GROUP_NAME;
use crate::cluster::app::names::FIRST_TOPIC;
use crate::cluster::checkers::{ClientResponse, State, When};
use crate::cluster::workload::actor::{Actor, random_session_lifetime};
use crate::cluster::workload::group::group_needs;
use crate::cluster::workload::records::report_records;

/// Name of the group that the generator changes. Its slash must be escaped in the keys.
const GENERATOR_GROUP: &str = "spare/group";

/// Makes one random call about a group.
pub(super) async fn call(caller: &mut RandomCaller) -> CallResult {
    let manager = caller.manager().await?;
    let RandomCaller { actor, client, .. } = &*caller;
    let group_name = actor.pick([GROUP_NAME, GENERATOR_GROUP])?;
    let group = GroupPositions::new(Arc::clone(&manager), group_name, FIRST_TOPIC);
    // The group of the other programs gets only the first three choices, which read.
    let choice_count = if group_name == GENERATOR_GROUP { 8 } else { 3 };
    match actor.below(choice_count) {
        0 => read_positions(actor, &group, group_name).await,
        1 => list_members(actor, &group, group_name).await,
        2 => list_groups(actor, client, group_name).await,
        3 => delete(actor, &group).await,
        4 | 5 => rewind(actor, &group).await,
        _ => join_and_commit(actor, manager).await,
    }
}

async fn read_positions(actor: &Actor, group: &GroupPositions, group_name: &'static str) -> CallResult {
    let window = actor.linearization_window();
    let committed = actor.call(group.committed()).await.ok()?;
    actor.check_against_model(window, committed, move |committed, state| {
        Some(stored_positions(state, group_name)? == *committed)
    });
    Some(())
}

async fn list_members(actor: &Actor, group: &GroupPositions, group_name: &'static str) -> CallResult {
    let window = actor.linearization_window();
    let members = actor.call(GroupPositions::members(group)).await.ok()?;
    actor.check_against_model(window, members, move |members, state| {
        let keys = GroupKeys::new(group_name, FIRST_TOPIC);
        let entries = state.key_values(&keys.members())?;
        let expected_members = entries.iter().filter_map(|(_, entry)| keys.decode_member(&entry.value).ok());
        Some(expected_members.eq(members.iter().cloned()))
    });
    Some(())
}

/// Lists all groups. The one with this name must appear once if it has positions, and otherwise not at all.
async fn list_groups(actor: &Actor, client: &Client, group_name: &'static str) -> CallResult {
    let window = actor.linearization_window();
    let groups = actor.call(GroupPositions::list(client)).await.ok()?;
    actor.check_against_model(window, groups, move |groups, state| {
        let listed_count =
            groups.iter().filter(|(name, topic)| name == group_name && topic == FIRST_TOPIC).count();
        let expected_count = if stored_positions(state, group_name)?.is_empty() { 0 } else { 1 };
        Some(listed_count == expected_count)
    });
    Some(())
}

async fn delete(actor: &Actor, group: &GroupPositions) -> CallResult {
    let window = actor.linearization_window();
    let had_positions = actor.call(GroupPositions::delete(group)).await.ok()?;
    // One state of the window is the one before the deletion.
    actor.check_against_model(window, had_positions, |had_positions, state| {
        let has_positions = !stored_positions(state, GENERATOR_GROUP)?.is_empty();
        Some(has_positions == *had_positions)
    });
    // Another state is the one after it. Only partition 0 is checked: a member may add other partitions between the
    // call's read and its deletions.
    actor.check_against_model(window, had_positions, |_, state| {
        Some(!stored_positions(state, GENERATOR_GROUP)?.contains_key(&0))
    });
    Some(())
}

/// Stores a random position for one of the first two partitions.
async fn rewind(actor: &Actor, group: &GroupPositions) -> CallResult {
    let partition_number = actor.pick(0..2)?;
    let offset = Offset::new(actor.below(20));
    let start = actor.pick([StartAt::Earliest, StartAt::Latest, StartAt::Offset(offset)])?;
    let position =
        actor.call_needing(group_needs(), GroupPositions::find(group, partition_number, start)).await.ok()?;
    let is_offset_valid = match start {
        StartAt::Offset(requested_offset) => position.offset() == requested_offset,
        StartAt::Earliest | StartAt::Latest => true,
    };
    actor
        .check_result(position.partition().number == partition_number && is_offset_valid, (start, &position));
    if start == StartAt::Earliest {
        // The position is the log start offset, so all earlier records have been deleted.
        let partition = position.partition();
        actor.report_response(ClientResponse::Trimmed { partition, start: position.offset() });
    }
    let window = actor.linearization_window();
    actor.call(GroupPositions::store(group, core::slice::from_ref(&position))).await.ok()?;
    check_position_stored(actor, window, position);
    Some(())
}

/// Joins the group, and commits one batch. If no batch arrives in time, the member is dropped without being closed.
async fn join_and_commit(actor: &Actor, manager: Arc<PartitionManager>) -> CallResult {
    let window = actor.linearization_window();
    let settings = GroupSettings {
        lifetime: random_session_lifetime(actor),
        begins_at_end: actor.one_in(4),
        // Whether a read fails if the log has diverged from the position.
        stops_at_difference: actor.one_in(2),
        ..GroupSettings::default()
    };
    let mut member = if actor.one_in(3) {
        let mut options = GroupOptions::from(settings);
        // A read fails if unread records have been deleted.
        options.stops_at_deletion = true;
        let request = GroupConsumer::join_with(manager, GENERATOR_GROUP, FIRST_TOPIC, options);
        actor.call_needing(group_needs(), request).await.ok()?
    } else {
        let request = GroupConsumer::join(manager, GENERATOR_GROUP, FIRST_TOPIC, settings);
        actor.call_needing(group_needs(), request).await.ok()?
    };
    let mut subscription = GroupConsumer::subscribe(&member);
    let next_batch = timeout(
        actor.random_millis(50, 1000),
        actor.call_needing(group_needs(), GroupConsumer::next(&mut member)),
    );
    let Ok(batch_result) = next_batch.await else { return None };
    let batch = batch_result.ok()?;
    let partition = batch.position.partition();
    report_records(actor, partition, &batch.records);

    let mut events = Vec::new();
    while let Ok(event) = subscription.try_recv() {
        events.push(event);
    }
    let has_gained = |partition_number: u32| events.contains(&GroupEvent::Gained(partition_number));
    actor.check_result(has_gained(partition.number), &events);
    if member.owns(&batch) {
        let owned_partitions = GroupConsumer::partitions(&member);
        actor.check_result(owned_partitions.contains(&partition.number), &owned_partitions);
    }
    let lag_by_partition = member.lag();
    actor.check_result(lag_by_partition.keys().copied().all(has_gained), &lag_by_partition);
    if actor.one_in(2) {
        // Marks the batch as processed.
        member.finish();
    }
    actor.call(member.commit()).await.ok()?;
    check_position_stored(actor, window, batch.position);
    actor.call(GroupConsumer::close(member)).await.ok()
}

/// Checks that the generator's group has this position in one of the states of `window`.
#[track_caller]
fn check_position_stored(actor: &Actor, window: When, position: RecordPosition) {
    actor.check_against_model(window, position, |position, state| {
        let positions = stored_positions(state, GENERATOR_GROUP)?;
        let stored = positions.get(&position.partition().number).and_then(Option::as_ref);
        let Some(stored) = stored else { return Some(false) };
        Some(stored.partition() == position.partition() && stored.offset() == position.offset())
    });
}

/// Returns the stored positions of a group in a state of the model, by partition number. Returns `None` if the model does
/// not know them. A partition whose key has an empty value has no position.
fn stored_positions(state: &State, group_name: &str) -> Option<BTreeMap<u32, Option<RecordPosition>>> {
    let keys = GroupKeys::new(group_name, FIRST_TOPIC);
    let mut positions = BTreeMap::new();
    for (key, entry) in state.key_values(&keys.positions())? {
        let (_group, _topic, partition_number) = GroupKeys::parse(&key)?;
        positions.insert(partition_number, keys.decode_position(&entry.value).ok()?);
    }
    Some(positions)
}
