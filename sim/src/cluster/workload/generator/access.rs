//! Reads the access policy and the sessions, and changes the access of a client that never connects.
//!
//! The [tenants](crate::cluster::workload::tenants) test what the policy permits.
//!
//! In a [check against the model](Actor::check_against_model), the closure says whether a state explains the result; `None` if it cannot tell.

use core::ops::Bound;

use rivven_cluster::access::{Access, Grant, Principal, Resource, Revocation};
use rivven_cluster::id::LogIndex;
use rivven_cluster::knobs::Knob;
use rivven_cluster::quic::SessionStatus;
use rivven_cluster::session::SessionSelector;

use super::caller::{CallResult, RandomCaller};
use crate::cluster::checkers::When;
use crate::cluster::workload::actor::Actor;

/// Makes one random call about access or sessions, and checks its result.
pub(super) async fn call(caller: &mut RandomCaller) -> CallResult {
    let absent_client: Principal = "absent.client".parse().expect("a valid name");
    let RandomCaller { actor, client, .. } = &*caller;
    let window = actor.linearization_window();
    match actor.below(8) {
        0 => {
            let policy = caller.check_privileged(actor.call(client.policy()).await)?;
            actor.check_against_model(window, policy, |policy, state| Some(*policy == *state.policy));
        }
        1 => {
            let grants = actor.call(client.own_grants()).await.ok()?;
            // The policy does not restrict this client, so it has no list of grants.
            actor.check_result(grants.is_none(), grants);
        }
        2 => {
            // `has_seen` takes a `Revocation` only to identify a client. It revokes nothing.
            let subject = Revocation::Name(absent_client);
            let has_connected = actor.call(client.has_seen(subject)).await.ok()?;
            actor.check_result(!has_connected, has_connected);
        }
        // The model knows the sessions only in runs with transactions.
        3 | 4 if actor.shape().uses_transactions() => read_sessions(caller).await?,
        _ => change_policy(caller, absent_client).await?,
    }
    Some(())
}

/// Lists all sessions, and then looks one of them up by its ID.
async fn read_sessions(caller: &RandomCaller) -> CallResult {
    let RandomCaller { actor, client, .. } = caller;
    let commit_index_before = actor.progress().commit_index;
    let sessions = caller.check_privileged(actor.call(client.sessions(SessionSelector::All)).await)?;
    if let Some(id) = actor.pick(&sessions).map(|session| session.id) {
        let window = actor.linearization_window();
        let found_sessions = actor.call(client.sessions(SessionSelector::Id(id))).await.ok()?;
        actor.check_against_model(window, found_sessions, move |found_sessions, state| {
            let is_open = state.session_lifetimes.as_ref()?.contains_key(&id);
            Some(match &found_sessions[..] {
                [] => !is_open,
                [session] => is_open && session.id == id,
                _ => false,
            })
        });
    }
    check_session_list(actor, commit_index_before, &sessions);
    Some(())
}

/// Checks a list of all sessions. The client reads it in pages, so each page may show another state.
///
/// The ID of a session is the log index at which it was opened, and the list is in that order.
fn check_session_list(actor: &Actor, commit_index_before: LogIndex, sessions: &[SessionStatus]) {
    let page_size = match actor.shape().knobs.get(&Knob::ScanKeys) {
        Some(lowered_limit) => usize::from(lowered_limit.get()),
        // With the default limit, all sessions of a run fit into one page.
        None => usize::MAX,
    };
    // No session has the ID 0.
    let mut previous_page_last_id = LogIndex::default();
    for page in sessions.chunks(page_size) {
        let last_id = page.last().expect("a chunk is not empty").id;
        let is_final_page = page.len() < page_size;
        let upper_bound = if is_final_page { Bound::Unbounded } else { Bound::Included(last_id) };
        actor.check_against_model(When::Since(commit_index_before), page.to_vec(), move |page, state| {
            let open_sessions = state
                .session_lifetimes
                .as_ref()?
                .range((Bound::Excluded(previous_page_last_id), upper_bound));
            let listed_sessions = page.iter().map(|session| (&session.id, &session.lifetime));
            Some(listed_sessions.eq(open_sessions))
        });
        previous_page_last_id = last_id;
    }
    // An open session after the last listed one must have been opened during the call.
    let last_listed_id = previous_page_last_id;
    let shown_in_violation = ("no session after", last_listed_id);
    actor.check_against_model(When::Since(commit_index_before), shown_in_violation, move |_, state| {
        let mut open_ids = state.session_lifetimes.as_ref()?.keys();
        Some(open_ids.all(|id| *id <= last_listed_id || *id > commit_index_before))
    });
}

/// Makes a random change to the access of `principal`, and checks that the policy shows it.
async fn change_policy(caller: &RandomCaller, principal: Principal) -> CallResult {
    let RandomCaller { actor, client, .. } = caller;
    let key_prefix = actor.pick(["a/", "b/"])?;
    let grant = Grant::new(Access::Read, Resource::Key, key_prefix);
    let grants = vec![grant.clone()];
    let revocation = Revocation::Name(principal);
    let window = actor.linearization_window();
    let change_kind = actor.pick([
        PolicyChange::Restrict,
        PolicyChange::Grant,
        PolicyChange::Withdraw,
        PolicyChange::Unrestrict,
        PolicyChange::Revoke,
        PolicyChange::Reinstate,
    ])?;
    let change = async {
        match change_kind {
            PolicyChange::Restrict => client.restrict(principal, grants).await,
            PolicyChange::Grant => client.grant(principal, grants).await,
            PolicyChange::Withdraw => client.withdraw(principal, grants).await,
            PolicyChange::Unrestrict => client.unrestrict(principal).await,
            PolicyChange::Revoke => client.revoke(revocation).await,
            PolicyChange::Reinstate => client.reinstate(revocation).await,
        }
    };
    caller.check_privileged(actor.call(change).await)?;
    actor.check_against_model(window, change_kind, move |change_kind, state| {
        // `None` if the principal is not restricted.
        let current_grants = state.policy.grants_of(&principal);
        let is_revoked = state.policy.revocations().any(|revoked| *revoked == revocation);
        Some(match change_kind {
            PolicyChange::Restrict => current_grants == Some(core::slice::from_ref(&grant)),
            PolicyChange::Grant => current_grants.is_some_and(|grants| grants.contains(&grant)),
            PolicyChange::Withdraw => current_grants.is_some_and(|grants| !grants.contains(&grant)),
            PolicyChange::Unrestrict => current_grants.is_none(),
            PolicyChange::Revoke => is_revoked,
            PolicyChange::Reinstate => !is_revoked,
        })
    });
    Some(())
}

/// A change of the access policy, named after the client's method that makes it.
#[derive(Clone, Copy, Debug)]
enum PolicyChange {
    /// Limits the principal to exactly these grants.
    Restrict,
    /// Adds grants.
    Grant,
    /// Removes grants.
    Withdraw,
    /// Undoes `Restrict`.
    Unrestrict,
    /// Denies the principal all access.
    Revoke,
    /// Undoes `Revoke`.
    Reinstate,
}
