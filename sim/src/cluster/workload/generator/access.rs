//! Reads the access policy and the sessions, and changes the access of a client that never connects.
//!
//! The [tenants](crate::cluster::workload::tenants) test what the policy permits.

use core::ops::Bound;

use rivven_cluster::access::{Access, Grant, Principal, Resource, Revocation};
use rivven_cluster::id::LogIndex;
use rivven_cluster::knobs::Knob;
use rivven_cluster::quic::SessionStatus;
use rivven_cluster::session::SessionSelector;

use super::caller::{CallResult, Caller};
use crate::cluster::checkers::When;
use crate::cluster::workload::actor::Actor;

pub(super) async fn call(caller: &mut Caller) -> CallResult {
    let absent_client: Principal = "absent.client".parse().expect("a valid name");
    let Caller { actor, client, .. } = &*caller;
    let window = actor.linearization_window();
    match actor.below(8) {
        0 => {
            let policy = caller.check_privileged(actor.call(client.policy()).await)?;
            actor.claim(window, policy, |policy, state| Some(*policy == *state.policy));
        }
        1 => {
            let grants = actor.call(client.own_grants()).await.ok()?;
            // The callers of the generator are not restricted.
            actor.require(grants.is_none(), grants);
        }
        2 => {
            let is_seen = actor.call(client.has_seen(Revocation::Name(absent_client))).await.ok()?;
            actor.require(!is_seen, is_seen);
        }
        3 | 4 if actor.shape().uses_transactions() => {
            let commit_index_before = actor.progress().commit_index;
            let sessions =
                caller.check_privileged(actor.call(client.sessions(SessionSelector::All)).await)?;
            if let Some(id) = actor.pick(&sessions).map(|session| session.id) {
                let window = actor.linearization_window();
                let selected_sessions = actor.call(client.sessions(SessionSelector::Id(id))).await.ok()?;
                actor.claim(window, selected_sessions, move |selected_sessions, state| {
                    let expected = state.sessions.as_ref()?.contains_key(&id).then_some(id);
                    Some(selected_sessions.iter().map(|session| session.id).eq(expected))
                });
            }
            claim_sessions(actor, commit_index_before, &sessions);
        }
        _ => change_policy(caller, absent_client).await?,
    }
    Some(())
}

/// Claims each page of a list by itself, because the list "takes several reads, and is no snapshot".
fn claim_sessions(actor: &Actor, commit_index_before: LogIndex, sessions: &[SessionStatus]) {
    let page_size = match actor.shape().knobs.get(&Knob::ScanKeys) {
        Some(keys_per_page) => keys_per_page.get().into(),
        None => usize::MAX,
    };
    let mut previous_page_last_id = LogIndex::default();
    for page in sessions.chunks(page_size) {
        let last_id = page[page.len() - 1].id;
        let upper_bound = if page.len() < page_size { Bound::Unbounded } else { Bound::Included(last_id) };
        actor.claim(When::Since(commit_index_before), page.to_vec(), move |page, state| {
            let open_sessions =
                state.sessions.as_ref()?.range((Bound::Excluded(previous_page_last_id), upper_bound));
            Some(page.iter().map(|session| (&session.id, &session.lifetime)).eq(open_sessions))
        });
        previous_page_last_id = last_id;
    }
    // The list lacks no session at its end, except those that were opened during the call.
    actor.claim(
        When::Since(commit_index_before),
        ("no session after", previous_page_last_id),
        move |_, state| {
            Some(
                state
                    .sessions
                    .as_ref()?
                    .keys()
                    .all(|id| *id <= previous_page_last_id || *id > commit_index_before),
            )
        },
    );
}

async fn change_policy(caller: &Caller, principal: Principal) -> CallResult {
    let Caller { actor, client, .. } = caller;
    let grant = Grant::new(Access::Read, Resource::Key, actor.pick(["a/", "b/"])?);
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
    actor.claim(window, change_kind, move |change_kind, state| {
        let grants = state.policy.grants_of(&principal);
        let is_revoked = state.policy.revocations().any(|revoked| *revoked == revocation);
        Some(match change_kind {
            PolicyChange::Restrict => grants == Some(core::slice::from_ref(&grant)),
            PolicyChange::Grant => grants.is_some_and(|grants| grants.contains(&grant)),
            PolicyChange::Withdraw => grants.is_some_and(|grants| !grants.contains(&grant)),
            PolicyChange::Unrestrict => grants.is_none(),
            PolicyChange::Revoke => is_revoked,
            PolicyChange::Reinstate => !is_revoked,
        })
    });
    Some(())
}

#[derive(Clone, Copy, Debug)]
enum PolicyChange {
    Restrict,
    Grant,
    Withdraw,
    Unrestrict,
    Revoke,
    Reinstate,
}
