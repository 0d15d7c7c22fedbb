//! Creates, lists and revokes join tokens. The [procedures](crate::cluster::workload::procedures) use them for new hosts.
//!
//! The closure of a claim says whether a state of the model explains a result; `None` if it cannot tell.

use core::time::Duration;

use rivven_cluster::quic::{JoinRefusal, TokenError, TokenStatus};

use super::caller::{CallResult, RandomCaller};
use crate::cluster::checkers::{State, When};

/// Number of tokens that one caller creates. A cluster keeps at most 64 valid tokens, and the procedures need some.
const TOKENS_PER_CALLER_MAX: usize = 10;

/// Upper bound on how far a leader's clock is ahead of the cluster time in its log: the length of the longest run.
const CLOCK_LEAD_SECONDS_MAX: u64 = 600;

/// An ID that no token has, in all likelihood.
const UNKNOWN_TOKEN_ID: &str = "00000000";

pub(super) async fn call(caller: &mut RandomCaller) -> CallResult {
    let may_create = caller.join_tokens.len() < TOKENS_PER_CALLER_MAX;
    match caller.actor.below(8) {
        0..3 if may_create => create(caller).await,
        0..5 => revoke(caller).await,
        5 => list_stale(caller).await,
        6 => list_pending_joins(caller).await,
        _ => list(caller).await,
    }
}

async fn create(caller: &mut RandomCaller) -> CallResult {
    let RandomCaller { actor, client, .. } = &*caller;
    let window = actor.linearization_window();
    let uses = actor.pick([0, 1, 2, u32::MAX])?;
    let lifetimes = [Duration::ZERO, actor.random_millis(1, 4000), Duration::from_secs(3600), Duration::MAX];
    let lifetime = actor.pick(lifetimes)?;
    let token = caller.check_privileged(actor.call(client.create_token(uses, lifetime)).await)?;
    actor.check_against_model(window, token.id(), move |id, state| {
        let expires = state.cluster_time.saturating_add(lifetime);
        let stored_token = state.join_tokens.as_ref()?.token_by_public_id(id);
        Some(stored_token.is_some_and(|stored| stored.uses_left == uses && stored.expires == expires))
    });
    caller.join_tokens.push(token);
    Some(())
}

/// Revokes one of the caller's tokens, or an unknown token if it has none.
async fn revoke(caller: &RandomCaller) -> CallResult {
    let RandomCaller { actor, client, .. } = caller;
    let window = actor.linearization_window();
    let id = match actor.pick(&caller.join_tokens) {
        Some(token) => token.id(),
        None => UNKNOWN_TOKEN_ID.to_owned(),
    };
    // The token's flag `is_revoked` after the call; `None` if the cluster does not know the token.
    let expected_flag = match actor.call(client.revoke_token(&id)).await {
        Err(TokenError::Refused(JoinRefusal::Unknown(_))) => None,
        result => {
            caller.check_privileged(result)?;
            Some(true)
        }
    };
    actor.check_against_model(window, expected_flag, move |expected_flag, state| {
        let stored_token = state.join_tokens.as_ref()?.token_by_public_id(&id);
        Some(stored_token.map(|stored| stored.is_revoked) == *expected_flag)
    });
    Some(())
}

/// Lists the tokens of an earlier CA, which exist only if the run rotates the CA.
async fn list_stale(caller: &RandomCaller) -> CallResult {
    let RandomCaller { actor, client, .. } = caller;
    let stale_tokens = caller.check_privileged(actor.call(client.stale_tokens()).await)?;
    actor.check_result(stale_tokens.is_empty() || actor.shape().renews_certificates, stale_tokens);
    Some(())
}

/// Lists the pending joins. A token must have admitted the node of each.
async fn list_pending_joins(caller: &RandomCaller) -> CallResult {
    let RandomCaller { actor, client, .. } = caller;
    let pending_joins = actor.call(client.pending_joins()).await.ok()?;
    for join in pending_joins {
        actor.check_against_model(When::ANY_SO_FAR, join, |join, state| {
            let model = state.join_tokens.as_ref()?;
            Some(model.tokens.values().any(|token| token.admitted.contains(&join.node.value())))
        });
    }
    Some(())
}

async fn list(caller: &RandomCaller) -> CallResult {
    let RandomCaller { actor, client, .. } = caller;
    let window = actor.linearization_window();
    let listed_tokens = caller.check_privileged(actor.call(client.tokens()).await)?;
    actor.check_against_model(window, listed_tokens, |listed_tokens, state| {
        agrees_with_model(listed_tokens, state)
    });
    Some(())
}

fn agrees_with_model(listed_tokens: &[TokenStatus], state: &State) -> Option<bool> {
    let model = state.join_tokens.as_ref()?;
    let agrees = |status: &TokenStatus| {
        let Some(token) = model.token_by_public_id(&status.id) else { return false };
        let seconds_left_max = token.expires.saturating_sub(state.cluster_time).as_secs();
        let seconds_left_min = seconds_left_max.saturating_sub(CLOCK_LEAD_SECONDS_MAX);
        (seconds_left_min..=seconds_left_max).contains(&status.seconds_left)
            && status.uses_left == token.uses_left
            && status.admitted.iter().map(|node| node.value()).eq(token.admitted.iter().copied())
    };
    Some(listed_tokens.len() == model.tokens.len() && listed_tokens.iter().all(agrees))
}
