//! Programs that stay for a whole run: one polls the health of the cluster, and others keep a lease or a session.

use core::time::Duration;

use rivven_cluster::node::Caller;
use tokio::time::sleep;

use super::actor::{Actor, Phase, WorkloadEvent, random_lifetime};
use crate::cluster::checkers::{LONG_SESSION_LIFETIME, Needs};
use crate::kit::runtime::MILLISECOND;

/// Polls the health, as `rivven-cluster health` does, until the cluster has settled.
pub(super) async fn poll_health(actor: Actor) {
    let client = actor.open_client(Caller::Operator);
    let polling = async {
        loop {
            actor.sleep_random_millis(500, 2500).await;
            if actor.is_work_over() {
                sleep(actor.random_millis(100, 200)).await;
            }
            let began_ns = actor.progress().now_ns;
            if let Ok(health) = actor.call(client.cluster_health()).await {
                actor.report(WorkloadEvent::Health { began_ns, health: Box::new(health) });
            }
        }
    };
    actor.until_phase(Phase::Settled, polling).await;
}

/// Keeps a lease for as long as it can, and reports each second whether it still has it.
pub(super) async fn keep_lease(actor: Actor) {
    let client = actor.open_client(Caller::Client);
    let lifetime = random_lifetime(&actor);
    while !actor.is_work_over() {
        let opened_at_ns = actor.progress().now_ns;
        let lease = actor.call(client.lease(lifetime)).await;
        actor.sleep_random_millis(100, 200).await;
        let Ok(lease) = lease else { continue };
        let mut is_valid = true;
        while is_valid && !actor.is_work_over() {
            actor.until_phase(Phase::WorkOver, sleep(Duration::from_secs(1))).await;
            is_valid = lease.remaining().is_some();
            // The renewals that were missed lie within one lifetime of the lease before the previous check.
            let lookback_ns = actor.shape().timeout() * MILLISECOND * 5 / 4;
            let began_ns = opened_at_ns.max(actor.progress().now_ns.saturating_sub(lookback_ns));
            let failure = (!is_valid).then(|| format!("a lease of {lifetime:?} is lost"));
            actor.report_call(began_ns, Needs::Quorum, failure);
        }
    }
}

/// Opens a session that outlasts the run, so that a deadline is pending while the cluster is idle.
pub(super) async fn open_long_session(actor: Actor) {
    let client = actor.open_client(Caller::Client);
    while !actor.is_work_over() {
        if actor.call(client.open_session(LONG_SESSION_LIFETIME)).await.is_ok() {
            return;
        }
        actor.sleep_random_millis(100, 500).await;
    }
}
