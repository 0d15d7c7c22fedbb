//! A greedy client that fills the disks of the databases, and then follows the manual: it deletes its data.

use rivven_cluster::Client;
use rivven_cluster::client::ClientError;
use rivven_cluster::kv::own_command;
use rivven_cluster::node::{Caller, Rejection};

use super::default_app::{DISCARD, HOARD};
use super::stage::{Actor, Phase, WorkloadEvent};
use crate::cluster::checkers::Rule;
use crate::cluster::observe::coverage::Mark;

/// Number of such clients in a run.
pub(super) const COUNT: u64 = 6;
/// Number of deletions, about a second apart, after which a healed cluster must have room.
const DELETIONS_MAX: u32 = 8;

/// Writes for as long as the faults last. Afterwards, checks that a deletion makes room again.
pub(super) async fn fill_disks(actor: Actor) {
    let client = actor.open(Caller::Client);
    while actor.phase() == Phase::Faults {
        if is_full(&actor, &client).await {
            actor.reach(Mark::DatabaseFull);
            actor.pause(300, 1500).await;
            if actor.one_in(COUNT) {
                discard(&actor, &client).await;
            }
        }
        actor.pause(1, 10).await;
    }
    for _ in 0..DELETIONS_MAX {
        discard(&actor, &client).await;
        actor.pause(1000, 1200).await;
        if !is_full(&actor, &client).await {
            return;
        }
    }
    let what = "the disks of the databases stay full although their data is deleted";
    actor.report(WorkloadEvent::Violated(Rule::Resources, what.to_owned()));
}

async fn is_full(actor: &Actor, client: &Client) -> bool {
    let write = async {
        match client.propose(own_command(HOARD)).await {
            Err(ClientError::Rejected(Rejection::DiskFull)) => Ok(true),
            other => other.map(|_| false),
        }
    };
    actor.call(write).await == Ok(true)
}

async fn discard(actor: &Actor, client: &Client) {
    while actor.call(client.propose(own_command(DISCARD))).await.is_err() && !actor.is_over() {
        actor.pause(100, 300).await;
    }
}
