//! Programs that stay for a whole run: one polls the health of the cluster, and others keep a lease or a session.

use core::time::Duration;

use rivven_cluster::node::Caller;
use tokio::time::sleep;

use super::actor::{Actor, Phase, WorkloadEvent, random_lifetime};
use crate::cluster::checkers::{LONG_SESSION, Needs};
use crate::kit::runtime::MILLISECOND;

/// Polls the health, as `rivven-cluster health` does, until the cluster has settled.
pub(super) async fn poll_health(actor: Actor) {
    let client = actor.open(Caller::Operator);
    let polls = async {
        loop {
            actor.pause(500, 2500).await;
            if actor.is_over() {
                sleep(actor.millis(100, 200)).await;
            }
            let began = actor.moment().now;
            if let Ok(health) = actor.call(client.cluster_health()).await {
                actor.report(WorkloadEvent::Health { began, health: Box::new(health) });
            }
        }
    };
    actor.before(Phase::Settled, polls).await;
}

/// Keeps a lease for as long as it can, and reports each second whether it still has it.
pub(super) async fn keep_lease(actor: Actor) {
    let client = actor.open(Caller::Client);
    let lifetime = random_lifetime(&actor);
    while !actor.is_over() {
        let opened = actor.moment().now;
        let lease = actor.call(client.lease(lifetime)).await;
        actor.pause(100, 200).await;
        let Ok(lease) = lease else { continue };
        let mut is_kept = true;
        while is_kept && !actor.is_over() {
            actor.before(Phase::Over, sleep(Duration::from_secs(1))).await;
            is_kept = lease.remaining().is_some();
            // The renewals that were missed lie within one lifetime of the lease before the previous check.
            let lookback_ns = actor.shape().timeout() * MILLISECOND * 5 / 4;
            let began = opened.max(actor.moment().now.saturating_sub(lookback_ns));
            let failure = (!is_kept).then(|| format!("a lease of {lifetime:?} is lost"));
            actor.report_call(began, Needs::Quorum, failure);
        }
    }
}

/// Opens a session that outlasts the run, so that a deadline is pending while the cluster is idle.
pub(super) async fn open_long_session(actor: Actor) {
    let client = actor.open(Caller::Client);
    while !actor.is_over() {
        if actor.call(client.open_session(LONG_SESSION)).await.is_ok() {
            return;
        }
        actor.pause(100, 500).await;
    }
}
