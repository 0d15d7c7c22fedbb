//! Creates, lists and revokes join tokens. The [procedures](crate::cluster::workload::procedures) use them for new hosts.

use core::time::Duration;

use rivven_cluster::quic::{JoinRefusal, TokenError, TokenStatus};

use super::caller::{CallResult, Caller};
use crate::cluster::checkers::{State, When};

/// Number of tokens that one caller creates. A cluster with 64 valid ones would refuse those of the procedures.
const TOKENS_MAX: usize = 10;

/// Time by which the clock of a leader can be ahead of the time in its log. No run is longer.
const AHEAD_SECONDS_MAX: u64 = 600;

/// An ID that no token has, in all likelihood.
const UNKNOWN_TOKEN_ID: &str = "00000000";

pub(super) async fn call(caller: &mut Caller) -> CallResult {
    let Caller { actor, client, .. } = &*caller;
    let window = actor.linearization_window();
    match actor.below(8) {
        0..3 if caller.tokens.len() < TOKENS_MAX => {
            let uses = actor.pick([0, 1, 2, u32::MAX])?;
            let lifetime = actor.pick([
                Duration::ZERO,
                actor.millis(1, 4000),
                Duration::from_secs(3600),
                Duration::MAX,
            ])?;
            let token = caller.privileged(actor.call(client.create_token(uses, lifetime)).await)?;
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
            let expected = match actor.call(client.revoke_token(&id)).await {
                Err(TokenError::Refused(JoinRefusal::Unknown(_))) => None,
                revoked => {
                    caller.privileged(revoked)?;
                    Some(true)
                }
            };
            actor.claim(window, expected, move |expected, state| {
                Some(state.tokens.as_ref()?.token(&id).map(|token| token.is_revoked) == *expected)
            });
        }
        5 => {
            let stale = caller.privileged(actor.call(client.stale_tokens()).await)?;
            actor.require(stale.is_empty() || actor.shape().renews_certificates, stale);
        }
        6 => {
            for join in actor.call(client.pending_joins()).await.ok()? {
                actor.claim(When::EARLIER, join, |join, state| {
                    let mut tokens = state.tokens.as_ref()?.tokens.values();
                    Some(tokens.any(|token| token.admitted.contains(&join.node.value())))
                });
            }
        }
        _ => {
            let listed = caller.privileged(actor.call(client.tokens()).await)?;
            actor.claim(window, listed, |listed, state| are_tokens(listed, state));
        }
    }
    Some(())
}

fn are_tokens(listed: &[TokenStatus], state: &State) -> Option<bool> {
    let model = state.tokens.as_ref()?;
    let agrees = |status: &TokenStatus| {
        let Some(token) = model.token(&status.id) else { return false };
        let seconds_left_max = token.expires.saturating_sub(state.time).as_secs();
        let seconds_left_min = seconds_left_max.saturating_sub(AHEAD_SECONDS_MAX);
        (seconds_left_min..=seconds_left_max).contains(&status.seconds_left)
            && status.uses_left == token.uses_left
            && status.admitted.iter().map(|node| node.value()).eq(token.admitted.iter().copied())
    };
    Some(listed.len() == model.tokens.len() && listed.iter().all(agrees))
}
