//! Creates, lists and revokes join tokens. The [procedures](crate::cluster::workload::procedures) use them for new hosts.

use core::time::Duration;

use rivven_cluster::quic::{JoinRefusal, TokenError, TokenStatus};

use super::caller::{CallResult, Caller};
use crate::cluster::checkers::{State, When};

/// Number of tokens that one caller creates. A cluster with 64 valid ones would refuse those of the procedures.
const TOKENS_PER_CALLER_MAX: usize = 10;

/// Time by which the clock of a leader can be ahead of the time in its log. No run is longer.
const CLOCK_LEAD_SECONDS_MAX: u64 = 600;

/// An ID that no token has, in all likelihood.
const UNKNOWN_TOKEN_ID: &str = "00000000";

pub(super) async fn call(caller: &mut Caller) -> CallResult {
    let Caller { actor, client, .. } = &*caller;
    let window = actor.linearization_window();
    match actor.below(8) {
        0..3 if caller.tokens.len() < TOKENS_PER_CALLER_MAX => {
            let uses = actor.pick([0, 1, 2, u32::MAX])?;
            let lifetime = actor.pick([
                Duration::ZERO,
                actor.random_millis(1, 4000),
                Duration::from_secs(3600),
                Duration::MAX,
            ])?;
            let token = caller.check_privileged(actor.call(client.create_token(uses, lifetime)).await)?;
            actor.claim(window, token.id(), move |id, state| {
                let expires = state.time.saturating_add(lifetime);
                let token = state.tokens.as_ref()?.token(id);
                Some(token.is_some_and(|token| token.uses_left == uses && token.expires == expires))
            });
            caller.tokens.push(token);
        }
        0..5 => {
            let id = actor.pick(&caller.tokens).map_or(UNKNOWN_TOKEN_ID.to_owned(), |token| token.id());
            // Whether the token is revoked now, or `None` if the cluster does not know it.
            let expected_is_revoked = match actor.call(client.revoke_token(&id)).await {
                Err(TokenError::Refused(JoinRefusal::Unknown(_))) => None,
                result => {
                    caller.check_privileged(result)?;
                    Some(true)
                }
            };
            actor.claim(window, expected_is_revoked, move |expected_is_revoked, state| {
                Some(state.tokens.as_ref()?.token(&id).map(|token| token.is_revoked) == *expected_is_revoked)
            });
        }
        5 => {
            let stale_tokens = caller.check_privileged(actor.call(client.stale_tokens()).await)?;
            actor.require(stale_tokens.is_empty() || actor.shape().renews_certificates, stale_tokens);
        }
        6 => {
            for join in actor.call(client.pending_joins()).await.ok()? {
                actor.claim(When::ANY_SO_FAR, join, |join, state| {
                    let mut tokens = state.tokens.as_ref()?.tokens.values();
                    Some(tokens.any(|token| token.admitted.contains(&join.node.value())))
                });
            }
        }
        _ => {
            let listed_tokens = caller.check_privileged(actor.call(client.tokens()).await)?;
            actor
                .claim(window, listed_tokens, |listed_tokens, state| agrees_with_model(listed_tokens, state));
        }
    }
    Some(())
}

fn agrees_with_model(listed_tokens: &[TokenStatus], state: &State) -> Option<bool> {
    let model = state.tokens.as_ref()?;
    let agrees = |status: &TokenStatus| {
        let Some(token) = model.token(&status.id) else { return false };
        let seconds_left_max = token.expires.saturating_sub(state.time).as_secs();
        let seconds_left_min = seconds_left_max.saturating_sub(CLOCK_LEAD_SECONDS_MAX);
        (seconds_left_min..=seconds_left_max).contains(&status.seconds_left)
            && status.uses_left == token.uses_left
            && status.admitted.iter().map(|node| node.value()).eq(token.admitted.iter().copied())
    };
    Some(listed_tokens.len() == model.tokens.len() && listed_tokens.iter().all(agrees))
}
