//! The watcher: follows a range of keys, sometimes far behind, and sometimes with a new watch from its last position.
//!
//! The *position* of a watch, [`Watch::after`](rivven_cluster::Watch::after), is the log index after which it continues.

use rivven_cluster::Client;
use rivven_cluster::client::{ClientError, Queue, RECIPE_PREFIX};
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{Changes, Range, Refusal};
use tokio::time::timeout;

use super::keys::Keyspace;
use crate::cluster::app::names::RECIPE_NAME;
use crate::cluster::checkers::{Observation, WatchResponse};
use crate::cluster::observe::coverage::Mark;
use crate::cluster::scenario::conditions::Traffic;
use crate::cluster::workload::actor::{Actor, Phase};

/// Prefix of keys that no client writes.
const UNUSED_PREFIX: &str = "unused/";
/// Number of attempts to watch from the oldest position, which compaction may overtake each time.
const REPLAY_ATTEMPTS_MAX: usize = 4;

/// Watches for a random time, or until its position is compacted out of the history. `watch_id` is unique in the run.
pub(super) async fn run_watcher(actor: &Actor, client: &Client, watch_id: u64) {
    let keyspace = Keyspace::draw(actor, client);
    if actor.one_in(3) {
        replay_history(actor, &keyspace, watch_id).await;
        return;
    }
    let range = random_range(actor, &keyspace);
    // Elections and services have their own methods for watching their ranges.
    let open_result = if range == Range::prefix(Queue::Election.prefix(RECIPE_NAME)) {
        actor.call(client.watch_election(RECIPE_NAME)).await
    } else if range == Range::prefix(Queue::Service.prefix(RECIPE_NAME)) {
        actor.call(client.watch_instances(RECIPE_NAME)).await
    } else {
        let from_now = None;
        actor.call(keyspace.client.watch(range.clone(), from_now)).await
    };
    let Ok(mut watch) = open_result else { return };
    if range == Range::prefix(UNUSED_PREFIX) {
        // Meanwhile, changes of other keys may push its position out of the history.
        actor.sleep_random_millis(500, 3000).await;
    }
    while actor.may_send(Traffic::Log) {
        let position = watch.after();
        // `next` is cancel-safe, so a timeout loses no changes.
        let next_changes = timeout(actor.random_millis(50, 7000), actor.call(watch.next()));
        let watch_result = match actor.until_phase(Phase::WorkOver, next_changes).await {
            Some(Ok(watch_result)) => Some(watch_result),
            // The wait has timed out, or the workload has ended.
            Some(Err(_)) | None => None,
        };
        match watch_result {
            Some(Ok(changes)) => {
                actor.observe(watch_observation(&keyspace, watch_id, &range, position, changes))
            }
            // The store refuses a position that its history no longer has.
            Some(Err(ClientError::Refused(_))) => {
                let store_range = keyspace.range_in_store(range);
                let last_index = actor.progress().highest_log_index;
                actor.observe(Observation::Compacted {
                    range: store_range,
                    after: position,
                    until: last_index,
                });
                actor.record_coverage(Mark::WatchCompacted);
                return;
            }
            Some(Err(_)) => actor.sleep_random_millis(50, 500).await,
            // The watch has advanced without a change in its range.
            None if watch.after() > position => {
                let no_changes = Changes { until: watch.after(), changes: Vec::new() };
                actor.observe(watch_observation(&keyspace, watch_id, &range, position, no_changes));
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
            actor.record_coverage(Mark::WatchContinued);
        }
    }
}

/// Describes for the checkers that a watch of `range` has returned these changes after `position`.
fn watch_observation(
    keyspace: &Keyspace,
    watch_id: u64,
    range: &Range,
    position: LogIndex,
    changes: Changes,
) -> Observation {
    // The checkers know the keys as the store has them, including the prefix of the client.
    let range = keyspace.range_in_store(range.clone());
    let changes = keyspace.changes_in_store(changes);
    Observation::Watched(WatchResponse { watch_id, range, after: position, changes })
}

/// Draws the range to watch. The keys of the *recipes* (locks, elections and services) are visible only to a client without a prefix.
fn random_range(actor: &Actor, keyspace: &Keyspace) -> Range {
    let sees_recipe_keys = !keyspace.has_client_prefix();
    // The number of values in an arm is its weight. A client with a prefix watches the accounts instead of the recipes.
    match actor.below(9) {
        0 => Range::key(keyspace.random_account(actor)),
        1 => keyspace.full_range(),
        2 | 3 if sees_recipe_keys => Range::prefix(RECIPE_PREFIX),
        4 if sees_recipe_keys => Range::prefix(Queue::Election.prefix(RECIPE_NAME)),
        5 if sees_recipe_keys => Range::prefix(Queue::Service.prefix(RECIPE_NAME)),
        6 | 7 => Range::prefix(UNUSED_PREFIX),
        _ => keyspace.accounts_range(),
    }
}

/// Watches from the start of the log, and then from the oldest position that the store says it has.
async fn replay_history(actor: &Actor, keyspace: &Keyspace, watch_id: u64) {
    let range = keyspace.full_range();
    let log_start = LogIndex::default();
    let mut position = log_start;
    for _ in 0..REPLAY_ATTEMPTS_MAX {
        let Ok(mut watch) = actor.call(keyspace.client.watch(range.clone(), Some(position))).await else {
            return;
        };
        let Ok(watch_result) = timeout(actor.random_millis(200, 500), actor.call(watch.next())).await else {
            return;
        };
        match watch_result {
            // The history is complete after the index `kept`.
            Err(ClientError::Refused(Refusal::Compacted(compacted))) => position = compacted.kept,
            // Changes since the start of the log cannot be checked, because the history begins with the first transaction.
            Ok(changes) if position > log_start => {
                actor.observe(watch_observation(keyspace, watch_id, &range, position, changes));
                return;
            }
            Ok(_) | Err(_) => return,
        }
    }
}
