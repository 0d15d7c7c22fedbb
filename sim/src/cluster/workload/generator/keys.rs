//! Calls about single keys, and about the queues of the recipes.
//!
//! The [coordination workload](crate::cluster::workload::coordination) has the transactions, watches and contended locks.

use bytes::Bytes;
use rivven_cluster::client::{ClientError, ClientSession, Queue};
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{Answer, Command, Entry, Range, TRANSACTIONS};
use rivven_cluster::{Client, Lease, LockGuard};
use tokio::time::timeout;

use super::caller::{CallResult, Caller};
use crate::cluster::app::formats::KEY_PREFIX;
use crate::cluster::app::names::RECIPE_NAME;
use crate::cluster::checkers::{State, When};
use crate::cluster::workload::actor::{Actor, Phase, random_lifetime};

pub(super) async fn call(caller: &mut Caller) -> CallResult {
    let Caller { actor, client, .. } = &*caller;
    let key = Bytes::from(format!("{KEY_PREFIX}note {}", actor.below(2)));
    let window = actor.linearization_window();
    match actor.below(12) {
        0..4 => write(caller, key).await?,
        4 => {
            let existed = actor.call(Client::delete(client, key.clone())).await.ok()?;
            // One state of the window is the one before the deletion, and one is after it.
            let deleted_key = key.clone();
            actor.claim(window, existed, move |existed, state| {
                let is_absent = state.has_value(&deleted_key, None)?;
                Some(is_absent != *existed)
            });
            actor.claim(window, existed, move |_, state| state.has_value(&key, None));
        }
        5 | 6 => {
            let response = if actor.one_in(2) {
                actor.call(Client::query(client, key.clone())).await.ok()?
            } else {
                actor.call(client.watch_query(key.clone())).await.ok()?
            };
            actor.claim(window, response, move |response, state| {
                let Ok(Answer::Value(value)) = Answer::decode(&response.answer) else { return Some(false) };
                Some(state.entry.at.index == response.applied && state.has_value(&key, value.as_ref())?)
            });
        }
        7 => {
            // Any earlier state may explain a success: the client remembers the level, even after a restore has lowered it.
            actor.call(client.raise_feature_level()).await.ok()?;
            actor.claim(When::ANY_SO_FAR, (), |(), state| {
                Some(state.metadata.feature_level() >= TRANSACTIONS)
            });
        }
        8 => take_lock(actor, client).await?,
        _ => read_queue(actor, client).await?,
    }
    Some(())
}

/// Writes a unique value: with `put`, as a raw command with or without a session, or with a compare-and-set.
async fn write(caller: &mut Caller, key: Bytes) -> CallResult {
    let actor = &caller.actor.clone();
    let client = &caller.client.clone();
    let value = Bytes::from(caller.next_unique_number().to_string());
    let command = Command::Put { key: key.clone(), value: value.clone() }.encode();
    let window = actor.linearization_window();
    let write_result = match actor.below(5) {
        0 => actor.call(client.put(key.clone(), value.clone())).await,
        1 => actor.call(Client::propose(client, command)).await.map(|applied| applied.at),
        2 => actor
            .call(ClientSession::propose(&*caller.session().await?, command))
            .await
            .map(|applied| applied.at),
        _ => {
            let session = caller.session().await?;
            let client = ClientSession::client(&session);
            let mut expected = actor.call(Client::get(client, key.clone())).await.ok()?;
            // Sometimes it provokes a conflict.
            if expected.is_some() && actor.one_in(3) {
                expected = None;
            }
            let write_result =
                actor.call(client.compare_and_set(key.clone(), expected.clone(), value.clone())).await;
            if let Err(ClientError::Conflict(actual_value)) = write_result.clone() {
                let key = key.clone();
                actor.require(actual_value != expected, &actual_value);
                actor.claim(window, actual_value, move |actual_value, state| {
                    state.has_value(&key, actual_value.as_ref())
                });
            } else if let Ok(position) = &write_result {
                let key = key.clone();
                let previous_state = When::At(LogIndex::new(position.index.value() - 1));
                actor.claim(previous_state, expected, move |expected, state| {
                    state.has_value(&key, expected.as_ref())
                });
            }
            write_result
        }
    };
    let when = match &write_result {
        Ok(position) => When::At(position.index),
        Err(error) if caller.may_have_written(error) => return None,
        Err(_) => When::Never,
    };
    // The value is unique, so no state may have it if the write has failed for certain.
    actor.claim(when, write_result, move |_, state| state.has_value(&key, Some(&value)));
    Some(())
}

/// Takes a lock that only the generator uses. Then releases it, or ends its lease.
async fn take_lock(actor: &Actor, client: &Client) -> CallResult {
    const LOCK_NAME: &str = "spare";
    let window = actor.linearization_window();
    let lock_request = actor.call(Client::lock(client, LOCK_NAME, random_lifetime(actor)));
    let guard = actor.until_phase(Phase::WorkOver, lock_request).await?.ok()?;
    let fencing_token = guard.token();
    let lease = LockGuard::lease(&guard).clone();
    actor.claim(window, fencing_token, |fencing_token, state| {
        Some(
            queue_entries(state, Queue::Lock, LOCK_NAME)?
                .first()
                .is_some_and(|first| first.created.value() == *fencing_token),
        )
    });
    let window = actor.linearization_window();
    if actor.one_in(2) {
        actor.call(guard.release()).await.ok()?;
        actor.claim(window, fencing_token, |fencing_token, state| {
            Some(
                queue_entries(state, Queue::Lock, LOCK_NAME)?
                    .iter()
                    .all(|entry| entry.created.value() != *fencing_token),
            )
        });
    } else {
        actor.call(Lease::end(lease.clone())).await.ok()?;
        let loss_signal = timeout(actor.timeout(), async {
            tokio::join!(biased; Lease::lost(&lease), LockGuard::lost(&guard))
        })
        .await;
        actor.require(loss_signal.is_ok() && lease.remaining().is_none(), loss_signal);
    }
    Some(())
}

async fn read_queue(actor: &Actor, client: &Client) -> CallResult {
    let window = actor.linearization_window();
    match actor.below(3) {
        0 => {
            let leader = actor.call(client.leader(RECIPE_NAME)).await.ok()?;
            actor.claim(window, leader, |leader, state| {
                let candidates = queue_entries(state, Queue::Election, RECIPE_NAME)?;
                let expected_leader =
                    candidates.first().map(|first| (first.value.clone(), first.created.value()));
                Some(expected_leader == *leader)
            });
        }
        1 => {
            let instances = actor.call(client.instances(RECIPE_NAME)).await.ok()?;
            actor.claim(window, instances, |instances, state| {
                Some(
                    queue_entries(state, Queue::Service, RECIPE_NAME)?
                        .iter()
                        .map(|entry| &entry.value)
                        .eq(instances),
                )
            });
        }
        _ => {
            let places = actor.call(client.lock_places(RECIPE_NAME)).await.ok()?;
            actor.claim(window, places, |places, state| {
                // The shared places at the head of the queue hold the lock, or else the first place does.
                let holder_count = places.iter().take_while(|place| place.is_shared).count().max(1);
                let are_holders_first =
                    places.iter().enumerate().all(|(rank, place)| place.holds == (rank < holder_count));
                let expected_tokens = queue_entries(state, Queue::Lock, RECIPE_NAME)?
                    .into_iter()
                    .map(|entry| entry.created.value());
                Some(expected_tokens.eq(places.iter().map(|place| place.token)) && are_holders_first)
            });
        }
    }
    Some(())
}

/// Returns the entries of a queue in their order. A key without a session has no place in it.
fn queue_entries(state: &State, queue: Queue, name: &str) -> Option<Vec<Entry>> {
    let entries = state.entries(&Range::prefix(queue.prefix(name)))?.into_iter().map(|(_, entry)| entry);
    let mut entries: Vec<Entry> = entries.filter(|entry| entry.session.is_some()).collect();
    entries.sort_by_key(|entry| entry.created);
    Some(entries)
}
