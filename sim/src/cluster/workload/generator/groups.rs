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
use crate::cluster::app::formats::GROUP;
use crate::cluster::app::names::FIRST_TOPIC;
use crate::cluster::checkers::{ClientResponse, State, When};
use crate::cluster::workload::actor::{Actor, random_lifetime};
use crate::cluster::workload::group::topic;
use crate::cluster::workload::records::report_records;

/// Name of the group that the generator changes. Its slash must be escaped in the keys.
const OWN_GROUP: &str = "spare/group";

pub(super) async fn call(caller: &mut Caller) -> CallResult {
    let manager = caller.manager().await?;
    let Caller { actor, client, .. } = &*caller;
    let name = actor.pick([GROUP, OWN_GROUP])?;
    let group = GroupPositions::new(Arc::clone(&manager), name, FIRST_TOPIC);
    let window = actor.linearization_window();
    // The group of the other programs is only read.
    let choice_count = if name == OWN_GROUP { 8 } else { 3 };
    match actor.below(choice_count) {
        0 => {
            let committed = actor.call(group.committed()).await.ok()?;
            actor.claim(window, committed, move |committed, state| {
                Some(positions(state, name)? == *committed)
            });
        }
        1 => {
            let members = actor.call(GroupPositions::members(&group)).await.ok()?;
            actor.claim(window, members, move |members, state| {
                let keys = GroupKeys::new(name, FIRST_TOPIC);
                let entries = state.entries(&keys.members())?;
                let expected_members = entries.iter().flat_map(|(_, entry)| keys.decode_member(&entry.value));
                Some(expected_members.eq(members.iter().cloned()))
            });
        }
        2 => {
            let groups = actor.call(GroupPositions::list(client)).await.ok()?;
            actor.claim(window, groups, move |groups, state| {
                let listed_count =
                    groups.iter().filter(|(group, topic)| group == name && topic == FIRST_TOPIC).count();
                let expected_count = if positions(state, name)?.is_empty() { 0 } else { 1 };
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
    let had_any = actor.call(GroupPositions::delete(group)).await.ok()?;
    actor.claim(window, had_any, |had_any, state| Some(positions(state, OWN_GROUP)?.is_empty() != *had_any));
    // A member may add other partitions between the call's read and its deletions.
    actor.claim(window, had_any, |_, state| Some(!positions(state, OWN_GROUP)?.contains_key(&0)));
    Some(())
}

async fn rewind(actor: &Actor, group: &GroupPositions) -> CallResult {
    let number = actor.pick(0..2)?;
    let offset = Offset::new(actor.below(20));
    let start = actor.pick([StartAt::Earliest, StartAt::Latest, StartAt::Offset(offset)])?;
    let position = actor.call_with(topic(), GroupPositions::find(group, number, start)).await.ok()?;
    let is_there = start != StartAt::Offset(offset) || position.offset() == offset;
    actor.require(position.partition().number == number && is_there, (start, &position));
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
            .call_with(topic(), GroupConsumer::join_with(manager, OWN_GROUP, FIRST_TOPIC, options))
            .await
            .ok()?
    } else {
        actor.call_with(topic(), GroupConsumer::join(manager, OWN_GROUP, FIRST_TOPIC, settings)).await.ok()?
    };
    let mut subscription = GroupConsumer::subscribe(&member);
    let next_batch =
        timeout(actor.millis(50, 1000), actor.call_with(topic(), GroupConsumer::next(&mut member)));
    let Ok(Ok(batch)) = next_batch.await else { return None };
    let partition = batch.position.partition();
    report_records(actor, partition, &batch.records);

    let events = Vec::from_iter(core::iter::from_fn(|| subscription.try_recv().ok()));
    actor.require(events.contains(&GroupEvent::Gained(partition.number)), &events);
    let owned = GroupConsumer::partitions(&member);
    actor.require(!member.owns(&batch) || owned.contains(&partition.number), &owned);
    actor.require(
        member.lag().keys().all(|number| events.contains(&GroupEvent::Gained(*number))),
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
        let stored = positions(state, OWN_GROUP)?.remove(&position.partition().number).flatten();
        Some(stored.is_some_and(|found| {
            (found.partition(), found.offset()) == (position.partition(), position.offset())
        }))
    });
}

/// Returns the stored positions of a group in a state of the model, by partition number.
fn positions(state: &State, group: &str) -> Option<BTreeMap<u32, Option<RecordPosition>>> {
    let keys = GroupKeys::new(group, FIRST_TOPIC);
    let entries = state.entries(&keys.positions())?;
    entries
        .iter()
        .map(|(key, entry)| {
            let (_, _, number) = GroupKeys::parse(key)?;
            Some((number, keys.decode_position(&entry.value).ok()?))
        })
        .collect()
}
