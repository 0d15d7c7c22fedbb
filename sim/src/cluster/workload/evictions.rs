//! An operator who evicts the holder of a lock, and checks what the manual promises for that: the holder's next command
//! fails with the cause, its guard reports the loss, and the lock is kept until its lease ends or the operator releases it.
//!
//! The lease is so long that its expiry cannot cause any of this. The liveness checker treats each round as one call.

use core::time::Duration;

use rivven_cluster::access::{ACCESS_CHANGES, Access, DenialKind, Grant, Principal, Resource, Revocation};
use rivven_cluster::node::Caller;
use rivven_cluster::quic::{AccessError, Client, ClientError};
use rivven_cluster::session::{Release, SessionSelector};
use tokio::time::{sleep, timeout};

use super::actor::{Actor, Phase};
use super::tenants::certificate_identity;
use crate::cluster::checkers::Needs;
use crate::cluster::observe::coverage::Mark;

/// Longest time in which a lock guard may not notice its loss: the delay before its watch query, plus one long poll.
const GUARD_WATCH_DELAY_MAX: Duration = Duration::from_secs(6);

#[derive(Clone, Copy, Debug)]
enum EvictionMethod {
    /// Revokes the name in the holder's certificate.
    Revoke,
    /// Withdraws the holder's grant for the lock.
    Withdraw,
    /// Ends the holder's session, and leaves its access alone.
    EndSession,
}

/// The reason why a round has failed.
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

fn ensure_that(condition: bool, expectation: &'static str) -> Result<(), Failure> {
    if condition { Ok(()) } else { Err(Failure::BrokenExpectation(expectation)) }
}

/// Runs one round after the other, from the end of the faults until the workload stops.
pub(super) async fn run_eviction_rounds(actor: Actor) {
    let operator = actor.open_client(Caller::Operator);
    let rounds = async {
        actor.wait_until_ms(actor.shape().faults_until).await;
        // The loop ends only when `until_phase` cancels it.
        for round_number in 0..u64::MAX {
            sleep(actor.random_millis(100, 1000)).await;
            let methods = [EvictionMethod::Revoke, EvictionMethod::Withdraw, EvictionMethod::EndSession];
            let method = actor.pick(methods).expect("the list is not empty");
            // Below this feature level, an operator can neither withdraw a single grant nor end a session.
            if !actor.has_feature_level(ACCESS_CHANGES) {
                continue;
            }
            let certificate_number = 0;
            let identity = certificate_identity(&format!("holder-{round_number}.client"), certificate_number);
            let started_at_ns = actor.progress().now_ns;
            let client = actor.open_client_as(identity);
            let loss_timeout = GUARD_WATCH_DELAY_MAX + actor.call_timeout();
            let round = Round {
                operator: &operator,
                holder_client: client,
                principal: identity.principal,
                loss_timeout,
            };
            let failure = match round.run(method).await {
                Ok(()) => {
                    actor.record_coverage(Mark::HolderEvicted);
                    None
                }
                Err(failure) => Some(format!("in an eviction by {method:?}, {failure}")),
            };
            actor.report_call(started_at_ns, Needs::Quorum, failure);
        }
    };
    actor.until_phase(Phase::WorkOver, rounds).await;
}

/// One eviction: a client takes a lock, loses it, and takes it again.
struct Round<'a> {
    operator: &'a Client,
    /// The client of the lock holder.
    holder_client: Client,
    /// Name of the holder, and of its lock.
    principal: Principal,
    /// Time within which the holder must learn that it has lost the lock.
    loss_timeout: Duration,
}

impl Round<'_> {
    async fn run(&self, method: EvictionMethod) -> Result<(), Failure> {
        let Round { operator, holder_client: ref client, principal, loss_timeout } = *self;
        let lock_name = principal.to_string();
        let selector = SessionSelector::Of(principal);
        let grants = vec![Grant::exact(Access::Write, Resource::Lock, &lock_name)];
        // The holder gets permission for its lock, and takes it.
        operator.restrict(principal, grants.clone()).await?;
        ensure_that(client.own_grants().await?.as_ref() == Some(&grants), "a client reads its grants")?;
        // The lease outlasts the wait for the loss, so its expiry cannot be the cause.
        let lease = client.lease(loss_timeout * 2).await?;
        let guard = lease.lock(&lock_name).await?;
        ensure_that(self.is_lock_held().await?, "the operator sees the lock")?;

        // The operator evicts the holder. Its next command must fail, with a denial if it has lost its access.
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
        // A node that has not learned of the eviction yet may report an unknown outcome. The retry must then be denied.
        let has_lost_access = expected_denial.is_some();
        if has_lost_access && matches!(late_write, Err(ClientError::Unknown(_))) {
            late_write = guard.set_value("later").await;
        }
        let has_failed_as_expected =
            late_write.as_ref().is_err_and(|error| error.denial() == expected_denial);
        if !has_failed_as_expected {
            return Err(Failure::NextCommand(late_write));
        }
        ensure_that(timeout(loss_timeout, guard.lost()).await.is_ok(), "the holder learns of its loss")?;

        // The evicted holder cannot release the lock by dropping its guard, even if it is given time for that.
        let lost_lease = guard.lease().clone();
        drop(guard);
        sleep(Duration::from_millis(500)).await;
        ensure_that(self.is_lock_held().await?, "the lock is kept for the rest of its lease")?;

        // The operator restores the access, or releases the lock by force. The client can then take the lock again.
        match method {
            EvictionMethod::Revoke => operator.reinstate(Revocation::Name(principal)).await?,
            EvictionMethod::Withdraw => operator.grant(principal, grants).await?,
            EvictionMethod::EndSession => {
                operator.end_sessions(selector, Release::UnsafeImmediate).await?;
            }
        }
        let lock_timeout = loss_timeout / 2;
        let relock_result =
            client.lease(loss_timeout).await?.with_timeout(lock_timeout).lock(&lock_name).await;
        let is_still_held = matches!(relock_result, Err(ClientError::NotFree));
        ensure_that(!is_still_held, "the lock is released when that is possible")?;
        ensure_that(lost_lease.remaining().is_none(), "a lost lock stays lost")?;
        Ok(relock_result?.release().await?)
    }

    /// Returns whether the operator sees a session of the holder that holds a lock. A *place* is an entry in a lock's wait queue.
    async fn is_lock_held(&self) -> Result<bool, ClientError> {
        let sessions = self.operator.sessions(SessionSelector::Of(self.principal)).await?;
        Ok(sessions.iter().flat_map(|session| &session.places).any(|place| !place.is_waiting))
    }
}

impl Drop for Round<'_> {
    fn drop(&mut self) {
        self.holder_client.close();
    }
}
