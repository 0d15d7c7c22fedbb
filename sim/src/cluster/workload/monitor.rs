//! Programs that stay for a whole run: one polls the health of the cluster, and others keep a lease or a session.

use core::time::Duration;

use rivven_cluster::node::Caller;
use tokio::time::sleep;

use super::actor::{Actor, Phase, WorkloadEvent, random_session_lifetime};
use crate::cluster::checkers::{LONG_SESSION_LIFETIME, Needs};
use crate::kit::runtime::MILLISECOND;

/// Polls the health, as `rivven-cluster health` does, until the cluster has settled.
pub(super) async fn poll_health(actor: Actor) {
    let client = actor.open_client(Caller::Operator);
    let polling = async {
        loop {
            actor.sleep_random_millis(500, 2500).await;
            // That sleep returns at once when the work is over, and the loop must not spin.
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

/// Keeps a lease for as long as it can, and opens another if it is lost.
///
/// Each second it reports a call to the liveness checks, which has failed if the lease is lost.
pub(super) async fn keep_lease(actor: Actor) {
    let client = actor.open_client(Caller::Client);
    let lifetime = random_session_lifetime(&actor);
    while !actor.is_work_over() {
        let opened_at_ns = actor.progress().now_ns;
        let open_result = actor.call(client.lease(lifetime)).await;
        actor.sleep_random_millis(100, 200).await;
        let Ok(lease) = open_result else { continue };
        let mut is_valid = true;
        while is_valid && !actor.is_work_over() {
            actor.until_phase(Phase::WorkOver, sleep(Duration::from_secs(1))).await;
            is_valid = lease.remaining().is_some();
            // The reported call must span all missed renewals. They lie within one lifetime, which here equals the call
            // timeout, before the previous check. A quarter more covers the second since that check.
            let lifetime_ns = actor.shape().call_timeout_ms() * MILLISECOND;
            let first_miss_min_ns = actor.progress().now_ns.saturating_sub(lifetime_ns * 5 / 4);
            let began_ns = opened_at_ns.max(first_miss_min_ns);
            let failure = if is_valid { None } else { Some(format!("a lease of {lifetime:?} is lost")) };
            actor.report_call(began_ns, Needs::Quorum, failure);
        }
    }
}

/// Opens a session that outlasts the run, so that its expiry timer is pending while the cluster is idle.
pub(super) async fn open_long_session(actor: Actor) {
    let client = actor.open_client(Caller::Client);
    while !actor.is_work_over() {
        if actor.call(client.open_session(LONG_SESSION_LIFETIME)).await.is_ok() {
            return;
        }
        actor.sleep_random_millis(100, 500).await;
    }
}
