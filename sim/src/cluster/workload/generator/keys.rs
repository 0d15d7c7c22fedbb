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
use crate::cluster::app::formats::PREFIX;
use crate::cluster::app::names::RECIPE;
use crate::cluster::checkers::{State, When};
use crate::cluster::workload::actor::{Actor, Phase, random_lifetime};

pub(super) async fn call(caller: &mut Caller) -> CallResult {
    let Caller { actor, client, .. } = &*caller;
    let key = Bytes::from(format!("{PREFIX}note {}", actor.below(2)));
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
            let answered = if actor.one_in(2) {
                actor.call(Client::query(client, key.clone())).await.ok()?
            } else {
                actor.call(client.watch_query(key.clone())).await.ok()?
            };
            actor.claim(window, answered, move |answered, state| {
                let Ok(Answer::Value(value)) = Answer::decode(&answered.answer) else { return Some(false) };
                Some(state.entry.at.index == answered.applied && state.has_value(&key, value.as_ref())?)
            });
        }
        7 => {
            // The client remembers the level, which a restore can lower.
            actor.call(client.raise_feature_level()).await.ok()?;
            actor.claim(When::EARLIER, (), |(), state| Some(state.metadata.feature_level() >= TRANSACTIONS));
        }
        8 => lock(actor, client).await?,
        _ => read_queue(actor, client).await?,
    }
    Some(())
}

async fn write(caller: &mut Caller, key: Bytes) -> CallResult {
    let actor = &caller.actor.clone();
    let client = &caller.client.clone();
    let value = Bytes::from(caller.unique().to_string());
    let command = Command::Put { key: key.clone(), value: value.clone() }.encode();
    let window = actor.linearization_window();
    let written = match actor.below(5) {
        0 => actor.call(client.put(key.clone(), value.clone())).await,
        1 => actor.call(Client::propose(client, command)).await.map(|done| done.at),
        2 => actor.call(ClientSession::propose(&*caller.session().await?, command)).await.map(|done| done.at),
        _ => {
            let session = caller.session().await?;
            let client = ClientSession::client(&session);
            let mut expected = actor.call(Client::get(client, key.clone())).await.ok()?;
            // Sometimes it provokes a conflict.
            if expected.is_some() && actor.one_in(3) {
                expected = None;
            }
            let written =
                actor.call(client.compare_and_set(key.clone(), expected.clone(), value.clone())).await;
            if let Err(ClientError::Conflict(found)) = written.clone() {
                let key = key.clone();
                actor.require(found != expected, &found);
                actor.claim(window, found, move |found, state| state.has_value(&key, found.as_ref()));
            } else if let Ok(at) = &written {
                let key = key.clone();
                let before = When::At(LogIndex::new(at.index.value() - 1));
                actor
                    .claim(before, expected, move |expected, state| state.has_value(&key, expected.as_ref()));
            }
            written
        }
    };
    let when = match &written {
        Ok(at) => When::At(at.index),
        Err(error) if caller.may_have_written(error) => return None,
        Err(_) => When::Never,
    };
    // The value is unique, so no state may have it if the write has failed for certain.
    actor.claim(when, written, move |_, state| state.has_value(&key, Some(&value)));
    Some(())
}

/// Takes a lock of the generator, and gives it up together with its lease, or alone.
async fn lock(actor: &Actor, client: &Client) -> CallResult {
    const NAME: &str = "spare";
    let window = actor.linearization_window();
    let locked = actor.call(Client::lock(client, NAME, random_lifetime(actor)));
    let guard = actor.before(Phase::Over, locked).await?.ok()?;
    let token = guard.token();
    let lease = LockGuard::lease(&guard).clone();
    actor.claim(window, token, |token, state| {
        Some(queue(state, Queue::Lock, NAME)?.first().is_some_and(|first| first.created.value() == *token))
    });
    let window = actor.linearization_window();
    if actor.one_in(2) {
        actor.call(guard.release()).await.ok()?;
        actor.claim(window, token, |token, state| {
            Some(queue(state, Queue::Lock, NAME)?.iter().all(|entry| entry.created.value() != *token))
        });
    } else {
        actor.call(Lease::end(lease.clone())).await.ok()?;
        let lost = timeout(actor.timeout(), async {
            tokio::join!(biased; Lease::lost(&lease), LockGuard::lost(&guard))
        })
        .await;
        actor.require(lost.is_ok() && lease.remaining().is_none(), lost);
    }
    Some(())
}

async fn read_queue(actor: &Actor, client: &Client) -> CallResult {
    let window = actor.linearization_window();
    match actor.below(3) {
        0 => {
            let leader = actor.call(client.leader(RECIPE)).await.ok()?;
            actor.claim(window, leader, |leader, state| {
                let candidates = queue(state, Queue::Election, RECIPE)?;
                let expected_leader =
                    candidates.first().map(|first| (first.value.clone(), first.created.value()));
                Some(expected_leader == *leader)
            });
        }
        1 => {
            let instances = actor.call(client.instances(RECIPE)).await.ok()?;
            actor.claim(window, instances, |instances, state| {
                Some(queue(state, Queue::Service, RECIPE)?.iter().map(|entry| &entry.value).eq(instances))
            });
        }
        _ => {
            let places = actor.call(client.lock_places(RECIPE)).await.ok()?;
            actor.claim(window, places, |places, state| {
                // The shared places at the head of the queue hold the lock, or else the first place does.
                let holder_count = places.iter().take_while(|place| place.is_shared).count().max(1);
                let are_holders_first =
                    places.iter().enumerate().all(|(rank, place)| place.holds == (rank < holder_count));
                let expected_tokens =
                    queue(state, Queue::Lock, RECIPE)?.into_iter().map(|entry| entry.created.value());
                Some(expected_tokens.eq(places.iter().map(|place| place.token)) && are_holders_first)
            });
        }
    }
    Some(())
}

/// Returns the entries of a queue in their order. A key without a session has no place in it.
fn queue(state: &State, queue: Queue, name: &str) -> Option<Vec<Entry>> {
    let entries = state.entries(&Range::prefix(queue.prefix(name)))?.into_iter().map(|(_, entry)| entry);
    let mut entries: Vec<Entry> = entries.filter(|entry| entry.session.is_some()).collect();
    entries.sort_by_key(|entry| entry.created);
    Some(entries)
}
