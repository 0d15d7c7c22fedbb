//! Hoarders: clients that overload a state machine on disk.
//!
//! They send bursts of commands, or fill the disks and then recover as the manual says: by deleting their data.
//!
//! *The work* is the part of a run in which clients start new calls. It lasts longer than the faults.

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
/// Maximum number of writes with which each hoarder fills the disks. Together, they are more than an empty disk holds.
const FILL_WRITES_MAX: u32 = 60;
/// Number of deletions, about a second apart, after which a healed cluster must have free space.
const DELETION_ATTEMPTS_MAX: u32 = 8;
/// Duration of a burst of commands.
const BURST_DURATION: Duration = Duration::from_millis(2500);

/// Writes for as long as the faults last. Afterwards, fills the disks, and checks that a deletion frees space.
///
/// With `is_growth_undeclared`, the state machine does not declare that these writes need space.
pub(super) async fn fill_disks(actor: Actor, is_growth_undeclared: bool) {
    let command = if is_growth_undeclared { ADD_LARGE_ROW_UNDECLARED } else { ADD_LARGE_ROW };
    let client = actor.open_client(Caller::Client);
    while actor.phase() == Phase::Faults {
        if write_hits_full_disk(&actor, &client, command).await {
            actor.record_coverage(Mark::DatabaseFull);
            actor.sleep_random_millis(300, 1500).await;
            // All hoarders see the full disk, and on average one of them deletes the data.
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
    check_deletion_frees_space(&actor, &client, command).await;
}

/// Deletes the data until `command` finds free space. Reports a violation if it never does.
async fn check_deletion_frees_space(actor: &Actor, client: &Client, command: &[u8]) {
    let mut was_deletion_answered = false;
    for _ in 0..DELETION_ATTEMPTS_MAX {
        if delete_data(actor, client).await {
            was_deletion_answered = true;
        }
        // The nodes get at least a second to free the space. The first sleep returns early once the work is over, and the second
        // one then waits for the rest.
        let resumes_at = Instant::now() + Duration::from_secs(1);
        actor.sleep_random_millis(1000, 1200).await;
        if actor.is_work_over() {
            sleep_until(resumes_at).await;
        }
        if !write_hits_full_disk(actor, client, command).await {
            return;
        }
    }
    // No deletion commits while a quorum of nodes is fetching a snapshot. The liveness checks cover such an outage.
    if !was_deletion_answered {
        return;
    }
    let description = "the disks of the databases stay full although their data is deleted";
    actor.report_violation(Rule::Resources, description.to_owned());
}

/// Waits for `delay_ms`, and then keeps commands in flight for [`BURST_DURATION`].
pub(super) async fn send_burst(actor: Actor, delay_ms: u64) {
    // The end of the range is exclusive, so `delay_ms` is its only value.
    actor.sleep_random_millis(delay_ms, delay_ms + 1).await;
    let client = actor.open_client(Caller::Client);
    let ends_at = Instant::now() + BURST_DURATION;
    while Instant::now() < ends_at {
        // `own_command` addresses the application's state machine, instead of the key-value store beside it.
        actor.call_ignoring_result(client.propose(own_command(DELETE_LARGE_ROWS))).await;
        actor.sleep_random_millis(1, 40).await;
    }
}

/// Sends a command that adds a row. Returns whether it was refused for lack of space.
async fn write_hits_full_disk(actor: &Actor, client: &Client, command: &[u8]) -> bool {
    let mut is_disk_full = false;
    let write = async {
        match client.propose(own_command(command)).await {
            Ok(_) => Ok(()),
            // A full disk is expected, so it must not be reported as an outage.
            Err(ClientError::Rejected(Rejection::DiskFull)) => {
                is_disk_full = true;
                Ok(())
            }
            Err(error) => Err(error),
        }
    };
    actor.call_ignoring_result(write).await;
    is_disk_full
}

/// Deletes the data, with retries until the work is over.
///
/// Returns whether the cluster has answered: an attempt was committed, or refused for lack of space.
async fn delete_data(actor: &Actor, client: &Client) -> bool {
    let mut was_refused_for_space = false;
    loop {
        let deletion = async {
            let result = client.propose(own_command(DELETE_LARGE_ROWS)).await;
            if matches!(result, Err(ClientError::Rejected(Rejection::DiskFull))) {
                was_refused_for_space = true;
            }
            result
        };
        if actor.call(deletion).await.is_ok() {
            return true;
        }
        if actor.is_work_over() {
            return was_refused_for_space;
        }
        actor.sleep_random_millis(100, 300).await;
    }
}
