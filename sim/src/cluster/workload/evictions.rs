//! An operator who evicts the holder of a lock, and checks each signal that the manual promises for that.
//!
//! The lease is long, so that no expiry stands in for a signal. Each round counts as one call, which must not fail in a `Trial`.

use core::time::Duration;

use rivven_cluster::access::{ACCESS_CHANGES, Access, DenialKind, Grant, Principal, Resource, Revocation};
use rivven_cluster::node::Caller;
use rivven_cluster::quic::{AccessError, Client, ClientError};
use rivven_cluster::session::{Release, SessionSelector};
use tokio::time::{sleep, timeout};

use super::actor::{Actor, Phase};
use super::tenants::certificate_holder;
use crate::cluster::checkers::Needs;
use crate::cluster::observe::coverage::Mark;

/// Longest time that a guard waits before it sends its watch query, plus the time for which a node holds that query.
const GUARD_WATCH_DELAY_MAX: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, Debug)]
enum EvictionMethod {
    Revoke,
    Withdraw,
    EndSession,
}

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Operator(#[from] AccessError),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error("the next command does not fail with the cause, but with {0:?}")]
    NextCommand(Result<(), ClientError>),
    #[error("it is not true that {0}")]
    BrokenExpectation(&'static str),
}

fn ensure_that(is_true: bool, description: &'static str) -> Result<(), Failure> {
    if is_true { Ok(()) } else { Err(Failure::BrokenExpectation(description)) }
}

pub(super) async fn evict(actor: Actor) {
    let operator = actor.open_client(Caller::Operator);
    let rounds = async {
        actor.wait_until(actor.shape().faults_until).await;
        for round_number in 0..u64::MAX {
            sleep(actor.random_millis(100, 1000)).await;
            let methods = [EvictionMethod::Revoke, EvictionMethod::Withdraw, EvictionMethod::EndSession];
            let Some(method) = actor.pick(methods) else { continue };
            if !actor.has_feature_level(ACCESS_CHANGES) {
                continue;
            }
            let identity = certificate_holder(&format!("holder-{round_number}.client"), 0);
            let began_ns = actor.progress().now_ns;
            let client = actor.open_client_as(identity);
            let loss_timeout = GUARD_WATCH_DELAY_MAX + actor.call_timeout();
            let round = Round { operator: &operator, client, principal: identity.principal, loss_timeout };
            let failure = match round.run(method).await {
                Ok(()) => {
                    actor.hit(Mark::HolderEvicted);
                    None
                }
                Err(failure) => Some(format!("in an eviction by {method:?}, {failure}")),
            };
            actor.report_call(began_ns, Needs::Quorum, failure);
        }
    };
    actor.until_phase(Phase::WorkOver, rounds).await;
}

/// One eviction: a client takes a lock, loses it, and takes it again.
struct Round<'a> {
    operator: &'a Client,
    client: Client,
    /// Name of the holder, and of its lock.
    principal: Principal,
    /// Time within which a signal must arrive.
    loss_timeout: Duration,
}

impl Round<'_> {
    async fn run(&self, method: EvictionMethod) -> Result<(), Failure> {
        let Round { operator, ref client, principal, loss_timeout } = *self;
        let lock_name = principal.to_string();
        let selector = SessionSelector::Of(principal);
        let grants = vec![Grant::exact(Access::Write, Resource::Lock, &lock_name)];
        operator.restrict(principal, grants.clone()).await?;
        ensure_that(client.own_grants().await?.as_ref() == Some(&grants), "a client reads its grants")?;
        let lease = client.lease(loss_timeout * 2).await?;
        let guard = lease.lock(&lock_name).await?;
        ensure_that(self.is_lock_held().await?, "the operator sees the lock")?;
        let expected_denial = match method {
            EvictionMethod::Revoke => {
                operator.revoke(Revocation::Name(principal)).await?;
                Some(DenialKind::Revoked)
            }
            EvictionMethod::Withdraw => {
                operator.withdraw(principal, grants.clone()).await?;
                Some(DenialKind::Permission)
            }
            EvictionMethod::EndSession => {
                operator.end_sessions(selector, Release::AtExpiry).await?;
                None
            }
        };
        let mut late_write = guard.set_value("late").await;
        // A node that has missed the change can forward the command and lose track of it. The retry is then refused.
        let has_lost_access = matches!(method, EvictionMethod::Revoke | EvictionMethod::Withdraw);
        if has_lost_access && matches!(late_write, Err(ClientError::Unknown(_))) {
            late_write = guard.set_value("later").await;
        }
        match late_write {
            Err(error) if error.denial() == expected_denial => {}
            other => return Err(Failure::NextCommand(other)),
        }
        ensure_that(timeout(loss_timeout, guard.lost()).await.is_ok(), "the holder learns of its loss")?;
        let lost_lease = guard.lease().clone();
        drop(guard);
        sleep(Duration::from_millis(500)).await;
        ensure_that(self.is_lock_held().await?, "the lock is kept for the rest of its lease")?;
        match method {
            EvictionMethod::Revoke => operator.reinstate(Revocation::Name(principal)).await?,
            EvictionMethod::Withdraw => operator.grant(principal, grants).await?,
            EvictionMethod::EndSession => {
                operator.end_sessions(selector, Release::UnsafeImmediate).await?;
            }
        }
        let next_guard =
            client.lease(loss_timeout).await?.with_timeout(loss_timeout / 2).lock(&lock_name).await;
        ensure_that(
            next_guard.as_ref().err() != Some(&ClientError::NotFree),
            "the lock is released when that is possible",
        )?;
        ensure_that(lost_lease.remaining().is_none(), "a lost lock stays lost")?;
        Ok(next_guard?.release().await?)
    }

    async fn is_lock_held(&self) -> Result<bool, ClientError> {
        let sessions = self.operator.sessions(SessionSelector::Of(self.principal)).await?;
        Ok(sessions.iter().flat_map(|session| &session.places).any(|place| !place.is_waiting))
    }
}

impl Drop for Round<'_> {
    fn drop(&mut self) {
        self.client.close();
    }
}
