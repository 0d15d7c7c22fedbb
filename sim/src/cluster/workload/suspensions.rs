//! An operator who restricts the other programs, takes their access away in every way, and gives it back.
//!
//! The time without access is a *suspension*. The usual rules check the programs' locks, records, watches and groups
//! meanwhile. In a `Trial`, where calls must succeed, a call may be denied only during a suspension, and even then it must
//! not fail like an outage.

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

/// Restricts the programs as soon as the cluster supports access control. If the run has suspensions, keeps suspending
/// and restoring their access until the cluster has settled.
pub(super) async fn restrict_programs(actor: Actor) {
    let operator = actor.open_client(Caller::Operator);
    // The first grants turn the unrestricted programs into restricted ones.
    actor.until_phase(Phase::WorkOver, restore_access(&actor, &operator)).await;
    let last_suspension_phase = if actor.shape().trial.is_some() { Phase::Healed } else { Phase::Faults };
    let mut is_suspended = false;
    let suspensions = async {
        if !actor.shape().suspends_access {
            return;
        }
        loop {
            sleep(actor.random_millis(300, 1000)).await;
            actor.wait_while_idle(Traffic::Log).await;
            is_suspended = actor.phase() <= last_suspension_phase && actor.one_in(6);
            if is_suspended {
                actor.report(WorkloadEvent::SuspensionBegins);
                if actor.call(suspend_access(&actor, &operator)).await.is_ok() {
                    actor.record_coverage(Mark::AccessSuspended);
                }
                sleep(actor.random_millis(1, 2500)).await;
            }
            // This runs in every round: restoring a backup, or a delayed request, can bring an earlier suspension back.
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
    let withdrawn_resource = actor
        .pick([Resource::Key, Resource::Lock, Resource::Topic, Resource::Group])
        .expect("there are four");
    match actor.below(6) {
        0 | 1 => return operator.revoke(Revocation::Name(principal)).await,
        2 => {
            operator.end_sessions(SessionSelector::Of(principal), Release::AtExpiry).await?;
            return Ok(());
        }
        3 => grants.clear(),
        4 => grants.retain(|grant| grant.resource != withdrawn_resource),
        _ => {
            for grant in &mut grants {
                grant.access = Access::Read;
            }
        }
    }
    operator.restrict(principal, grants).await
}

/// Gives the programs the grants that they need, and sometimes one that they do not. Retries until it succeeds.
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
            let mut grants = needed_grants.clone();
            grants.push(Grant::new(Access::Read, Resource::Custom, "spare"));
            operator.restrict(principal, grants).await?;
        }
        Ok::<(), AccessError>(())
    };
    while let Err(error) = attempt().await {
        // After the restore of a backup, the feature level may be too low for access control. No suspension is left then.
        if actor.phase() == Phase::Settled && matches!(error, AccessError::Refused(PolicyError::FeatureLevel))
        {
            return;
        }
        sleep(actor.random_millis(50, 300)).await;
    }
}

/// Reports the period in which the programs' certificates are not renewed to the checkers, as a suspension.
pub(super) async fn report_certificate_lapse(actor: Actor) {
    let Some(lapse_seconds) = actor.shape().certificate_lapse() else { return };
    let start_ms = lapse_seconds.start * 1000;
    let end_ms = lapse_seconds.end * 1000;
    actor.until_phase(Phase::Settled, actor.wait_until_ms(start_ms)).await;
    actor.report(WorkloadEvent::SuspensionBegins);
    actor.until_phase(Phase::Settled, actor.wait_until_ms(end_ms)).await;
    actor.report(WorkloadEvent::SuspensionEnds);
}
