//! Calls about consumer groups: reads any group, and joins, rewinds and deletes one of the generator's own.

use std::collections::BTreeMap;
use std::sync::Arc;

use rivven_cluster::client::{
    GroupEvent, GroupKeys, GroupOptions, GroupPositions, GroupSettings, RecordPosition, StartAt,
};
use rivven_cluster::id::Offset;
use rivven_cluster::{GroupConsumer, PartitionManager};
use tokio::time::timeout;

use super::caller::{CallResult, Caller};
use crate::cluster::app::formats::GROUP_NAME;
use crate::cluster::app::names::FIRST_TOPIC;
use crate::cluster::checkers::{ClientResponse, State, When};
use crate::cluster::workload::actor::{Actor, random_lifetime};
use crate::cluster::workload::group::group_needs;
use crate::cluster::workload::records::report_records;

/// Name of the group that the generator changes. Its slash must be escaped in the keys.
const GENERATOR_GROUP: &str = "spare/group";

pub(super) async fn call(caller: &mut Caller) -> CallResult {
    let manager = caller.manager().await?;
    let Caller { actor, client, .. } = &*caller;
    let group_name = actor.pick([GROUP_NAME, GENERATOR_GROUP])?;
    let group = GroupPositions::new(Arc::clone(&manager), group_name, FIRST_TOPIC);
    let window = actor.linearization_window();
    // The group of the other programs gets only the first three choices, which read.
    let choice_count = if group_name == GENERATOR_GROUP { 8 } else { 3 };
    match actor.below(choice_count) {
        0 => {
            let committed = actor.call(group.committed()).await.ok()?;
            actor.claim(window, committed, move |committed, state| {
                Some(stored_positions(state, group_name)? == *committed)
            });
        }
        1 => {
            let members = actor.call(GroupPositions::members(&group)).await.ok()?;
            actor.claim(window, members, move |members, state| {
                let keys = GroupKeys::new(group_name, FIRST_TOPIC);
                let entries = state.entries(&keys.members())?;
                let expected_members = entries.iter().flat_map(|(_, entry)| keys.decode_member(&entry.value));
                Some(expected_members.eq(members.iter().cloned()))
            });
        }
        2 => {
            let groups = actor.call(GroupPositions::list(client)).await.ok()?;
            actor.claim(window, groups, move |groups, state| {
                let listed_count = groups
                    .iter()
                    .filter(|(group, topic)| group == group_name && topic == FIRST_TOPIC)
                    .count();
                let expected_count = if stored_positions(state, group_name)?.is_empty() { 0 } else { 1 };
                Some(listed_count == expected_count)
            });
        }
        3 => delete(actor, &group).await?,
        4 | 5 => rewind(actor, &group).await?,
        _ => join_and_commit(actor, manager).await?,
    }
    Some(())
}

async fn delete(actor: &Actor, group: &GroupPositions) -> CallResult {
    let window = actor.linearization_window();
    let had_positions = actor.call(GroupPositions::delete(group)).await.ok()?;
    actor.claim(window, had_positions, |had_positions, state| {
        Some(stored_positions(state, GENERATOR_GROUP)?.is_empty() != *had_positions)
    });
    // Only partition 0 is checked: a member may add other partitions between the call's read and its deletions.
    actor.claim(window, had_positions, |_, state| {
        Some(!stored_positions(state, GENERATOR_GROUP)?.contains_key(&0))
    });
    Some(())
}

async fn rewind(actor: &Actor, group: &GroupPositions) -> CallResult {
    let partition_number = actor.pick(0..2)?;
    let offset = Offset::new(actor.below(20));
    let start = actor.pick([StartAt::Earliest, StartAt::Latest, StartAt::Offset(offset)])?;
    let position =
        actor.call_with(group_needs(), GroupPositions::find(group, partition_number, start)).await.ok()?;
    let has_requested_offset = start != StartAt::Offset(offset) || position.offset() == offset;
    actor
        .require(position.partition().number == partition_number && has_requested_offset, (start, &position));
    if start == StartAt::Earliest {
        let partition = position.partition();
        actor.report_response(ClientResponse::Trimmed { partition, start: position.offset() });
    }
    let window = actor.linearization_window();
    actor.call(GroupPositions::store(group, core::slice::from_ref(&position))).await.ok()?;
    claim_stored(actor, window, position);
    Some(())
}

/// Joins the group, and commits one batch. A member that gets none in time is dropped without being closed.
async fn join_and_commit(actor: &Actor, manager: Arc<PartitionManager>) -> CallResult {
    let window = actor.linearization_window();
    let settings = GroupSettings {
        lifetime: random_lifetime(actor),
        begins_at_end: actor.one_in(4),
        stops_at_difference: actor.one_in(2),
        ..GroupSettings::default()
    };
    let mut options = GroupOptions::from(settings.clone());
    options.stops_at_deletion = true;
    let mut member = if actor.one_in(3) {
        actor
            .call_with(
                group_needs(),
                GroupConsumer::join_with(manager, GENERATOR_GROUP, FIRST_TOPIC, options),
            )
            .await
            .ok()?
    } else {
        actor
            .call_with(group_needs(), GroupConsumer::join(manager, GENERATOR_GROUP, FIRST_TOPIC, settings))
            .await
            .ok()?
    };
    let mut subscription = GroupConsumer::subscribe(&member);
    let next_batch = timeout(
        actor.random_millis(50, 1000),
        actor.call_with(group_needs(), GroupConsumer::next(&mut member)),
    );
    let Ok(Ok(batch)) = next_batch.await else { return None };
    let partition = batch.position.partition();
    report_records(actor, partition, &batch.records);

    let events = Vec::from_iter(core::iter::from_fn(|| subscription.try_recv().ok()));
    actor.require(events.contains(&GroupEvent::Gained(partition.number)), &events);
    let owned_partitions = GroupConsumer::partitions(&member);
    actor.require(!member.owns(&batch) || owned_partitions.contains(&partition.number), &owned_partitions);
    actor.require(
        member.lag().keys().all(|partition_number| events.contains(&GroupEvent::Gained(*partition_number))),
        member.lag(),
    );
    if actor.one_in(2) {
        member.finish();
    }
    actor.call(member.commit()).await.ok()?;
    claim_stored(actor, window, batch.position);
    actor.call(GroupConsumer::close(member)).await.ok()
}

#[track_caller]
fn claim_stored(actor: &Actor, when: When, position: RecordPosition) {
    actor.claim(when, position, |position, state| {
        let stored = stored_positions(state, GENERATOR_GROUP)?.remove(&position.partition().number).flatten();
        Some(stored.is_some_and(|stored_position| {
            (stored_position.partition(), stored_position.offset())
                == (position.partition(), position.offset())
        }))
    });
}

/// Returns the stored positions of a group in a state of the model, by partition number. Returns `None` if the model does
/// not know them.
fn stored_positions(state: &State, group: &str) -> Option<BTreeMap<u32, Option<RecordPosition>>> {
    let keys = GroupKeys::new(group, FIRST_TOPIC);
    let entries = state.entries(&keys.positions())?;
    entries
        .iter()
        .map(|(key, entry)| {
            let (_, _, partition_number) = GroupKeys::parse(key)?;
            Some((partition_number, keys.decode_position(&entry.value).ok()?))
        })
        .collect()
}
