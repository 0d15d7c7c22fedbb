//! Calls about single keys, and about the queues of keys behind locks, elections and service registrations.
//!
//! Each result is checked against the states of the model in a *window* of the log, and one of them must explain it. The closure
//! of such a check says whether a state does, or returns `None` if the model lacks the keys of that state.
//!
//! The [coordination workload](crate::cluster::workload::coordination) has the transactions, watches and contended locks.

use bytes::Bytes;
use rivven_cluster::client::{ClientError, ClientSession, Queue};
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{Answer, Command, Entry, Range, TRANSACTIONS};
use rivven_cluster::raft::Position;
use rivven_cluster::{Client, Lease, LockGuard};
use tokio::time::timeout;

use super::caller::{CallResult, RandomCaller, may_have_written};
use crate::cluster::app::formats::KEY_PREFIX;
use crate::cluster::app::names::RECIPE_NAME;
use crate::cluster::checkers::{State, When};
use crate::cluster::workload::actor::{Actor, Phase, random_session_lifetime};

/// Makes one random call.
pub(super) async fn call(caller: &mut RandomCaller) -> CallResult {
    let RandomCaller { actor, client, .. } = &*caller;
    // There are only two keys, so that callers contend.
    let key = Bytes::from(format!("{KEY_PREFIX}note {}", actor.below(2)));
    match actor.below(12) {
        0..4 => write(caller, key).await,
        4 => delete(actor, client, key).await,
        5 | 6 => read(actor, client, key).await,
        7 => raise_feature_level(actor, client).await,
        8 => take_lock(actor, client).await,
        _ => match actor.below(3) {
            0 => read_election_leader(actor, client).await,
            1 => read_service_instances(actor, client).await,
            _ => read_lock_queue(actor, client).await,
        },
    }
}

async fn delete(actor: &Actor, client: &Client, key: Bytes) -> CallResult {
    let window = actor.linearization_window();
    let existed = actor.call(Client::delete(client, key.clone())).await.ok()?;
    // The window must have a state from before the deletion, in which the key is present if it existed.
    let deleted_key = key.clone();
    actor.check_against_model(window, existed, move |existed, state| {
        let is_absent = state.has_value(&deleted_key, None)?;
        Some(is_absent != *existed)
    });
    // It must also have a state from after the deletion, in which the key is absent.
    actor.check_against_model(window, existed, move |_, state| state.has_value(&key, None));
    Some(())
}

async fn read(actor: &Actor, client: &Client, key: Bytes) -> CallResult {
    let window = actor.linearization_window();
    let response = if actor.one_in(2) {
        actor.call(Client::query(client, key.clone())).await.ok()?
    } else {
        actor.call(client.watch_query(key.clone())).await.ok()?
    };
    actor.check_against_model(window, response, move |response, state| {
        let Ok(Answer::Value(value)) = Answer::decode(&response.answer) else { return Some(false) };
        let applied_index = state.entry.at.index;
        if applied_index != response.applied {
            return Some(false);
        }
        state.has_value(&key, value.as_ref())
    });
    Some(())
}

async fn raise_feature_level(actor: &Actor, client: &Client) -> CallResult {
    actor.call(client.raise_feature_level()).await.ok()?;
    // Any earlier state may explain a success: the client remembers the level, even after a restore has lowered it.
    actor.check_against_model(When::ANY_SO_FAR, (), |(), state| {
        Some(state.metadata.feature_level() >= TRANSACTIONS)
    });
    Some(())
}

/// Writes a unique value: with `put`, as a raw command with or without a session, or with a compare-and-set.
async fn write(caller: &mut RandomCaller, key: Bytes) -> CallResult {
    let actor = &caller.actor.clone();
    let client = &caller.client.clone();
    let value = Bytes::from(caller.next_unique_number().to_string());
    let command = Command::Put { key: key.clone(), value: value.clone() }.encode();
    let window = actor.linearization_window();
    let write_result = match actor.below(5) {
        0 => actor.call(client.put(key.clone(), value.clone())).await,
        1 => actor.call(Client::propose(client, command)).await.map(|committed| committed.at),
        2 => {
            let session = caller.session().await?;
            actor.call(ClientSession::propose(&session, command)).await.map(|committed| committed.at)
        }
        _ => {
            let session = caller.session().await?;
            compare_and_set(actor, ClientSession::client(&session), window, &key, &value).await?
        }
    };
    if let Err(error) = &write_result {
        caller.forget_session_if_expired(error);
    }
    let written_when = match &write_result {
        Ok(position) => When::At(position.index),
        Err(error) if may_have_written(error) => return None,
        Err(_) => When::Never,
    };
    // The value is unique, so no state may have it if the write has failed for certain.
    actor
        .check_against_model(written_when, write_result, move |_, state| state.has_value(&key, Some(&value)));
    Some(())
}

/// Reads a key, and writes it with a compare-and-set. Returns the result of the write, or `None` if the read fails.
async fn compare_and_set(
    actor: &Actor,
    client: &Client,
    window: When,
    key: &Bytes,
    value: &Bytes,
) -> Option<Result<Position, ClientError>> {
    let mut expected_value = actor.call(Client::get(client, key.clone())).await.ok()?;
    if expected_value.is_some() && actor.one_in(3) {
        // Provokes a conflict.
        expected_value = None;
    }
    let result = actor.call(client.compare_and_set(key.clone(), expected_value.clone(), value.clone())).await;
    let key = key.clone();
    if let Err(ClientError::Conflict(actual_value)) = result.clone() {
        actor.check_result(actual_value != expected_value, &actual_value);
        actor.check_against_model(window, actual_value, move |actual_value, state| {
            state.has_value(&key, actual_value.as_ref())
        });
    } else if let Ok(position) = &result {
        let before_write = When::At(LogIndex::new(position.index.value() - 1));
        actor.check_against_model(before_write, expected_value, move |expected_value, state| {
            state.has_value(&key, expected_value.as_ref())
        });
    }
    Some(result)
}

/// Takes a lock that only the generator uses. Then releases it, or ends its lease.
async fn take_lock(actor: &Actor, client: &Client) -> CallResult {
    const LOCK_NAME: &str = "spare";
    let window = actor.linearization_window();
    let lock_request = actor.call(Client::lock(client, LOCK_NAME, random_session_lifetime(actor)));
    let lock_result = actor.until_phase(Phase::WorkOver, lock_request).await?;
    let guard = lock_result.ok()?;
    let fencing_token = guard.token();
    let lease = LockGuard::lease(&guard).clone();
    // The holder's key is the first of the queue, and the index of its creation is the fencing token.
    actor.check_against_model(window, fencing_token, |fencing_token, state| {
        let queue = queue_entries(state, Queue::Lock, LOCK_NAME)?;
        Some(queue.first().is_some_and(|holder| holder.created.value() == *fencing_token))
    });
    if actor.one_in(2) {
        let release_window = actor.linearization_window();
        actor.call(guard.release()).await.ok()?;
        actor.check_against_model(release_window, fencing_token, |fencing_token, state| {
            let queue = queue_entries(state, Queue::Lock, LOCK_NAME)?;
            Some(queue.iter().all(|entry| entry.created.value() != *fencing_token))
        });
    } else {
        actor.call(Lease::end(lease.clone())).await.ok()?;
        // Both the lease and the guard must signal the loss.
        let both_lost = async { tokio::join!(biased; Lease::lost(&lease), LockGuard::lost(&guard)) };
        let loss_signal = timeout(actor.call_timeout(), both_lost).await;
        actor.check_result(loss_signal.is_ok() && lease.remaining().is_none(), loss_signal);
    }
    Some(())
}

async fn read_election_leader(actor: &Actor, client: &Client) -> CallResult {
    let window = actor.linearization_window();
    let leader = actor.call(client.leader(RECIPE_NAME)).await.ok()?;
    actor.check_against_model(window, leader, |leader, state| {
        let candidates = queue_entries(state, Queue::Election, RECIPE_NAME)?;
        // A leader is reported as its value and its fencing token.
        let expected_leader = candidates.first().map(|first| (first.value.clone(), first.created.value()));
        Some(expected_leader == *leader)
    });
    Some(())
}

async fn read_service_instances(actor: &Actor, client: &Client) -> CallResult {
    let window = actor.linearization_window();
    let instances = actor.call(client.instances(RECIPE_NAME)).await.ok()?;
    actor.check_against_model(window, instances, |instances, state| {
        let registrations = queue_entries(state, Queue::Service, RECIPE_NAME)?;
        Some(registrations.iter().map(|entry| &entry.value).eq(instances))
    });
    Some(())
}

/// Reads the places in the queue of a lock: its holders, and then its waiters.
async fn read_lock_queue(actor: &Actor, client: &Client) -> CallResult {
    let window = actor.linearization_window();
    let places = actor.call(client.lock_places(RECIPE_NAME)).await.ok()?;
    actor.check_against_model(window, places, |places, state| {
        // The shared places at the head of the queue hold the lock, or else the first place does.
        let shared_count = places.iter().take_while(|place| place.is_shared).count();
        let holder_count = if shared_count == 0 { 1 } else { shared_count };
        let are_holders_first = places.iter().enumerate().all(|(rank, place)| {
            let should_hold_lock = rank < holder_count;
            place.holds == should_hold_lock
        });
        let queue = queue_entries(state, Queue::Lock, RECIPE_NAME)?;
        let expected_tokens = queue.iter().map(|entry| entry.created.value());
        Some(expected_tokens.eq(places.iter().map(|place| place.token)) && are_holders_first)
    });
    Some(())
}

/// Returns the entries of a queue in their order, or `None` if the model lacks the keys. A key without a session is not queued.
fn queue_entries(state: &State, queue: Queue, name: &str) -> Option<Vec<Entry>> {
    let entries = state.key_values(&Range::prefix(queue.prefix(name)))?.into_iter().map(|(_, entry)| entry);
    let mut entries: Vec<Entry> = entries.filter(|entry| entry.session.is_some()).collect();
    entries.sort_by_key(|entry| entry.created);
    Some(entries)
}
