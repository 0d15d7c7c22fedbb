//! The watcher: follows a range of keys, sometimes far behind, and sometimes with a new watch from its last position.

use rivven_cluster::Client;
use rivven_cluster::client::{ClientError, Queue, RECIPE_PREFIX};
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{Changes, Range, Refusal};
use tokio::time::timeout;

use super::keys::Keyspace;
use crate::cluster::app::names::RECIPE_NAME;
use crate::cluster::checkers::{Observation, Watched};
use crate::cluster::observe::coverage::Mark;
use crate::cluster::scenario::conditions::Traffic;
use crate::cluster::workload::actor::{Actor, Phase};

/// Prefix of keys that nobody writes.
const UNUSED_PREFIX: &str = "unused/";

/// Watches until the history lacks its position. `watch_id` is unique in the run.
pub(super) async fn watch(actor: &Actor, client: &Client, watch_id: u64) {
    let keyspace = Keyspace::draw(actor, client);
    if actor.one_in(3) {
        return replay_history(actor, &keyspace, watch_id).await;
    }
    let range = random_range(actor, &keyspace);
    let open_result = if range == Range::prefix(Queue::Election.prefix(RECIPE_NAME)) {
        actor.call(client.watch_election(RECIPE_NAME)).await
    } else if range == Range::prefix(Queue::Service.prefix(RECIPE_NAME)) {
        actor.call(client.watch_instances(RECIPE_NAME)).await
    } else {
        actor.call(keyspace.client.watch(range.clone(), None)).await
    };
    let Ok(mut watch) = open_result else { return };
    if range == Range::prefix(UNUSED_PREFIX) {
        // Meanwhile the changes of other keys displace its position from the history.
        actor.sleep_random_millis(500, 3000).await;
    }
    while actor.is_active(Traffic::Log) {
        let position = watch.after();
        // A watch that stops waiting misses nothing.
        let next_changes = timeout(actor.random_millis(50, 7000), actor.call(watch.next()));
        // `None` if the wait has timed out, or the work is over.
        let result = actor.until_phase(Phase::WorkOver, next_changes).await.and_then(Result::ok);
        match result {
            Some(Ok(changes)) => {
                let range = keyspace.range_in_store(range.clone());
                let changes = keyspace.changes_in_store(changes);
                actor.observe(Observation::Watched(Watched { watch_id, range, after: position, changes }));
            }
            Some(Err(ClientError::Refused(_))) => {
                let range = keyspace.range_in_store(range);
                actor.observe(Observation::Compacted {
                    range,
                    after: position,
                    until: actor.progress().last_index,
                });
                return actor.hit(Mark::WatchCompacted);
            }
            Some(Err(_)) => actor.sleep_random_millis(50, 500).await,
            // The watch has advanced without a change in its range.
            None if watch.after() > position => {
                let range = keyspace.range_in_store(range.clone());
                let changes = Changes { until: watch.after(), changes: Vec::new() };
                actor.observe(Observation::Watched(Watched { watch_id, range, after: position, changes }));
            }
            None => {}
        }
        if actor.one_in(40) {
            return;
        }
        let delay_ms_max = if actor.one_in(10) { 4000 } else { 200 };
        actor.sleep_random_millis(1, delay_ms_max).await;
        if actor.one_in(10)
            && let Ok(resumed_watch) =
                actor.call(keyspace.client.watch(range.clone(), Some(watch.after()))).await
        {
            watch = resumed_watch;
            actor.hit(Mark::WatchContinued);
        }
    }
}

fn random_range(actor: &Actor, keyspace: &Keyspace) -> Range {
    match actor.below(9) {
        0 => Range::key(keyspace.random_account(actor)),
        1 => keyspace.full_range(),
        2 | 3 if !keyspace.has_client_prefix() => Range::prefix(RECIPE_PREFIX),
        4 if !keyspace.has_client_prefix() => Range::prefix(Queue::Election.prefix(RECIPE_NAME)),
        5 if !keyspace.has_client_prefix() => Range::prefix(Queue::Service.prefix(RECIPE_NAME)),
        6 | 7 => Range::prefix(UNUSED_PREFIX),
        _ => keyspace.accounts_range(),
    }
}

/// Watches from the start of the log, and then from the oldest position that the store says it has.
async fn replay_history(actor: &Actor, keyspace: &Keyspace, watch_id: u64) {
    let range = keyspace.full_range();
    let mut position = LogIndex::default();
    for _ in 0..4 {
        let Ok(mut watch) = actor.call(keyspace.client.watch(range.clone(), Some(position))).await else {
            return;
        };
        match timeout(actor.random_millis(200, 500), actor.call(watch.next())).await {
            Ok(Err(ClientError::Refused(Refusal::Compacted(compacted)))) => position = compacted.kept,
            // The history begins with the first transaction, which may be later.
            Ok(Ok(changes)) if position > LogIndex::default() => {
                let range = keyspace.range_in_store(range);
                let changes = keyspace.changes_in_store(changes);
                return actor.observe(Observation::Watched(Watched {
                    watch_id,
                    range,
                    after: position,
                    changes,
                }));
            }
            Ok(_) | Err(_) => return,
        }
    }
}
