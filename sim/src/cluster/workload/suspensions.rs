//! An operator who restricts the other programs, takes their access away in every way, and gives it back.
//!
//! Their locks, producers, consumers, watches and groups are checked by the usual rules meanwhile. In a `Trial`, they may be
//! denied only during a suspension, which must not look like an outage.

use rivven_cluster::access::{Access, Grant, PolicyError, Resource, Revocation};
use rivven_cluster::node::Caller;
use rivven_cluster::quic::{AccessError, Client};
use rivven_cluster::session::{Release, SessionSelector};
use tokio::time::sleep;

use super::actor::{Actor, Phase, WorkloadEvent};
use super::tenants::program_identity;
use crate::cluster::app::names::grants_of_programs;
use crate::cluster::observe::coverage::Mark;
use crate::cluster::scenario::conditions::Traffic;

/// Restricts the programs as soon as the cluster can. If the run has suspensions, it stays until the cluster has settled.
pub(super) async fn restrict_programs(actor: Actor) {
    let operator = actor.open_client(Caller::Operator);
    actor.until_phase(Phase::WorkOver, restore_access(&actor, &operator)).await;
    let last_suspension_phase = if actor.shape().trial.is_some() { Phase::Healed } else { Phase::Faults };
    let mut is_suspended = false;
    let suspensions = async {
        while actor.shape().suspends_access {
            sleep(actor.random_millis(300, 1000)).await;
            actor.wait_while_idle(Traffic::Log).await;
            is_suspended = actor.phase() <= last_suspension_phase && actor.one_in(6);
            if is_suspended {
                actor.report(WorkloadEvent::SuspensionBegins);
                if actor.call(suspend_access(&actor, &operator)).await.is_ok() {
                    actor.hit(Mark::AccessSuspended);
                }
                sleep(actor.random_millis(1, 2500)).await;
            }
            // A restore, or a late copy of a request, can bring an earlier suspension back.
            restore_access(&actor, &operator).await;
            if is_suspended {
                is_suspended = false;
                actor.report(WorkloadEvent::SuspensionEnds);
            }
        }
    };
    actor.until_phase(Phase::Settled, suspensions).await;
    // The cluster can settle in the middle of a suspension.
    if is_suspended {
        restore_access(&actor, &operator).await;
    }
}

/// Takes access away from the programs: revokes their name, ends their sessions, or narrows their grants.
async fn suspend_access(actor: &Actor, operator: &Client) -> Result<(), AccessError> {
    let principal = program_identity().principal;
    let mut grants = grants_of_programs();
    let resource = actor.pick([Resource::Key, Resource::Lock, Resource::Topic, Resource::Group]);
    match actor.below(6) {
        0 | 1 => return operator.revoke(Revocation::Name(principal)).await,
        2 => return operator.end_sessions(SessionSelector::Of(principal), Release::AtExpiry).await.map(drop),
        3 => grants.clear(),
        4 => grants.retain(|grant| Some(grant.resource) != resource),
        _ => {
            for grant in &mut grants {
                grant.access = Access::Read;
            }
        }
    }
    operator.restrict(principal, grants).await
}

/// Gives the programs the grants that they need, and sometimes one that they do not.
async fn restore_access(actor: &Actor, operator: &Client) {
    let principal = program_identity().principal;
    let needed_grants = grants_of_programs();
    let attempt = || async {
        let policy = operator.policy().await?;
        if policy.revocations().any(|revocation| *revocation == Revocation::Name(principal)) {
            operator.reinstate(Revocation::Name(principal)).await?;
        }
        if policy.grants_of(&principal) != Some(&needed_grants) {
            operator.restrict(principal, needed_grants.clone()).await?;
        } else if actor.phase() <= Phase::Healed && actor.one_in(2) {
            let spare_grant = Grant::new(Access::Read, Resource::Custom, "spare");
            operator.restrict(principal, [&needed_grants[..], &[spare_grant]].concat()).await?;
        }
        Ok::<(), AccessError>(())
    };
    while let Err(error) = attempt().await {
        // A cluster that was restored to a level without access control has no suspension to end.
        if actor.phase() == Phase::Settled && matches!(error, AccessError::Refused(PolicyError::FeatureLevel))
        {
            return;
        }
        sleep(actor.random_millis(50, 300)).await;
    }
}

/// Tells the checkers of the time in which the certificates of the programs are not renewed.
pub(super) async fn report_certificate_lapse(actor: Actor) {
    let Some(lapse) = actor.shape().certificate_lapse() else { return };
    actor.until_phase(Phase::Settled, actor.wait_until(lapse.start * 1000)).await;
    actor.report(WorkloadEvent::SuspensionBegins);
    actor.until_phase(Phase::Settled, actor.wait_until(lapse.end * 1000)).await;
    actor.report(WorkloadEvent::SuspensionEnds);
}
