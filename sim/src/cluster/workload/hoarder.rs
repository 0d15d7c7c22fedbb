//! Greedy clients of the databases. They send bursts, or fill the disks and then follow the manual: they delete their data.

use core::time::Duration;

use rivven_cluster::Client;
use rivven_cluster::client::ClientError;
use rivven_cluster::kv::own_command;
use rivven_cluster::node::{Caller, Rejection};
use tokio::time::{Instant, sleep_until};

use super::actor::{Actor, Phase};
use super::default_app::{ADD_LARGE_ROW, ADD_LARGE_ROW_UNDECLARED, DELETE_LARGE_ROWS};
use crate::cluster::checkers::Rule;
use crate::cluster::observe::coverage::Mark;

/// Number of hoarders in a run.
pub(super) const HOARDER_COUNT: u64 = 6;
/// Number of writes per hoarder that would overfill an empty disk.
const FILL_WRITES_MAX: u32 = 60;
/// Number of deletions, about a second apart, after which a healed cluster must have free space.
const DELETION_ATTEMPTS_MAX: u32 = 8;
/// Duration of a burst of commands.
const BURST_DURATION: Duration = Duration::from_millis(2500);

/// Writes for as long as the faults last. Afterwards, fills the disks, and checks that a deletion frees space.
pub(super) async fn fill_disks(actor: Actor, hides_growth: bool) {
    let command = if hides_growth { ADD_LARGE_ROW_UNDECLARED } else { ADD_LARGE_ROW };
    let client = actor.open_client(Caller::Client);
    while actor.phase() == Phase::Faults {
        if write_hits_full_disk(&actor, &client, command).await {
            actor.hit(Mark::DatabaseFull);
            actor.sleep_random_millis(300, 1500).await;
            if actor.one_in(HOARDER_COUNT) {
                delete_data(&actor, &client).await;
            }
        }
        actor.sleep_random_millis(1, 10).await;
    }
    for _ in 0..FILL_WRITES_MAX {
        if actor.is_work_over() || write_hits_full_disk(&actor, &client, command).await {
            break;
        }
    }
    let mut was_deletion_answered = false;
    for _ in 0..DELETION_ATTEMPTS_MAX {
        if delete_data(&actor, &client).await {
            was_deletion_answered = true;
        }
        let resumes_at = Instant::now() + Duration::from_secs(1);
        actor.sleep_random_millis(1000, 1200).await;
        // The sleep above returns early once the work is over, but the deletion still needs its second.
        if actor.is_work_over() {
            sleep_until(resumes_at).await;
        }
        if !write_hits_full_disk(&actor, &client, command).await {
            return;
        }
    }
    // No deletion commits while the quorum is fetching a state. The liveness rule checks such an outage.
    if !was_deletion_answered {
        return;
    }
    let description = "the disks of the databases stay full although their data is deleted";
    actor.report_violation(Rule::Resources, description.to_owned());
}

/// Keeps commands in flight for a while, from a time in milliseconds on.
pub(super) async fn send_burst(actor: Actor, at_ms: u64) {
    actor.sleep_random_millis(at_ms, at_ms + 1).await;
    let client = actor.open_client(Caller::Client);
    let ends_at = Instant::now() + BURST_DURATION;
    while Instant::now() < ends_at {
        // The call checks its error, and the command has no answer.
        let _ = actor.call(client.propose(own_command(DELETE_LARGE_ROWS))).await;
        actor.sleep_random_millis(1, 40).await;
    }
}

/// Sends a command that adds a row. Returns whether it was refused for lack of space.
async fn write_hits_full_disk(actor: &Actor, client: &Client, command: &[u8]) -> bool {
    let write = async {
        match client.propose(own_command(command)).await {
            Err(ClientError::Rejected(Rejection::DiskFull)) => Ok(true),
            other => other.map(|_| false),
        }
    };
    actor.call(write).await == Ok(true)
}

/// Deletes the data, with retries until the work is over. Returns whether an attempt committed or was refused for lack of space.
async fn delete_data(actor: &Actor, client: &Client) -> bool {
    let mut is_refused = false;
    loop {
        let deletion = async {
            let result = client.propose(own_command(DELETE_LARGE_ROWS)).await;
            if matches!(result, Err(ClientError::Rejected(Rejection::DiskFull))) {
                is_refused = true;
            }
            result
        };
        if actor.call(deletion).await.is_ok() {
            return true;
        }
        if actor.is_work_over() {
            return is_refused;
        }
        actor.sleep_random_millis(100, 300).await;
    }
}
