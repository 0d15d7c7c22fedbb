//! Calls about the Raft membership, and calls that address one node.
//!
//! Results are checked in two ways. [`Actor::check_result`] asserts a condition at once. [`Actor::check_against_model`] asserts that some
//! state of the reference model, within a window of the log, explains the result. Its closure tests one state, and returns
//! `None` if it cannot tell.

use core::time::Duration;
use std::collections::BTreeSet;

use bytes::Bytes;
use rivven_cluster::Client;
use rivven_cluster::client::ClientError;
use rivven_cluster::id::{LogIndex, NodeId, PeerName};
use rivven_cluster::node::{MemberStatus, Members, Part};
use rivven_cluster::primitives::to_usize;
use tokio::time::timeout;

use super::caller::{CallResult, RandomCaller};
use crate::cluster::checkers::{Exemption, Needs, State, When};
use crate::cluster::workload::actor::{Actor, WorkloadEvent};

/// Lists the members. Then transfers the leadership, or calls one of them.
pub(super) async fn call(caller: &RandomCaller) -> CallResult {
    let RandomCaller { actor, client, .. } = caller;
    let listing = if actor.one_in(3) {
        actor.call(Client::members(client)).await.ok()?
    } else {
        actor.call(client.members_of_any_node()).await.ok()?
    };
    // In a *trial*, each call must succeed. It avoids members whose role (`part`) is learner, which may not have started yet.
    let are_failures_allowed = actor.shape().trial.is_none();
    let candidates =
        listing.members.iter().filter(|member| are_failures_allowed || member.part != Part::Learner);
    let MemberStatus { node, address, .. } = actor.pick(candidates)?.clone();
    // The listing may be stale. A leader's listing has match indexes, which identify the branch of the log that it is from.
    let model_window = match listing.members.iter().filter_map(|member| member.matched).max() {
        Some(match_index) => When::InBranchOf(match_index),
        None => When::ANY_SO_FAR,
    };
    actor.check_against_model(model_window, listing, |listing, model_state| {
        Some(agrees_with_model(listing, model_state))
    });
    if actor.injects_fault_one_in(12) {
        return transfer_leadership(caller, node).await;
    }
    let address = address?;
    call_node(caller, node, &address).await
}

fn agrees_with_model(listing: &Members, model_state: &State) -> bool {
    let has_expected_role = |member: &MemberStatus| {
        let is_listed_as_voter = member.part != Part::Learner;
        is_listed_as_voter == model_state.members.is_voter(member.node)
    };
    let listed_nodes: BTreeSet<NodeId> = listing.members.iter().map(|member| member.node).collect();
    listed_nodes == model_state.members.members().collect()
        && listing.is_joint == model_state.members.is_joint()
        && listing.members.iter().all(has_expected_role)
        && listing.removed.iter().eq(model_state.members.removed())
}

/// Transfers the leadership to `node`, or to a voter that the leader chooses.
async fn transfer_leadership(caller: &RandomCaller, node: NodeId) -> CallResult {
    let RandomCaller { actor, client, .. } = caller;
    let target = actor.one_in(2).then_some(node);
    let new_leader = actor.call(client.transfer_leadership(target)).await.ok()?;
    let is_expected = match target {
        Some(_) => new_leader == target,
        // Without a target, the call always asks for a transfer, which only an operator may do.
        None => new_leader.is_some() && caller.is_operator,
    };
    actor.check_result(is_expected, new_leader);
    Some(())
}

/// Makes a random call to one node. A call has to succeed only if what it `needs`, here that node, is healthy.
async fn call_node(caller: &RandomCaller, node: NodeId, address: &PeerName) -> CallResult {
    let RandomCaller { actor, client, .. } = caller;
    let needs = Needs::Node(node);
    // Each call is equally likely, except that `read_entries` has twice the weight.
    match actor.below(7) {
        0 => {
            // A node with a higher ID may have replaced the member.
            let status = actor.call_needing(needs, client.status(address)).await.ok()?;
            actor.check_result(status.node >= node, status);
        }
        1 => {
            let Ok(Some(status)) = actor.call_needing(needs, client.state_machine_status(address)).await
            else {
                return None;
            };
            // The model must have a state at the applied index, and the snapshot index must not be beyond that index.
            actor.check_against_model(When::At(status.applied), status, |status, _| {
                Some(status.snapshot <= status.applied)
            });
        }
        2 | 3 => read_entries(caller, needs, address).await?,
        4 => take_snapshot(caller, needs, address).await?,
        5 => {
            // A simulated node cannot write its flight recording to a file.
            let flight_result = actor.call_needing(needs, client.write_flight(address)).await;
            actor.check_result(flight_result.is_err(), flight_result);
        }
        _ => {
            // A local query must fail, because this client has no node in its process.
            let any_index = LogIndex::default();
            let any_query = Bytes::new();
            let local_result = Client::query_local(client, any_index, any_query).await;
            actor.check_result(matches!(local_result, Err(ClientError::Unavailable(_))), local_result);
        }
    }
    Some(())
}

/// Reads a few entries of a node's Raft log.
async fn read_entries(caller: &RandomCaller, needs: Needs, address: &PeerName) -> CallResult {
    let RandomCaller { actor, client, .. } = caller;
    let first_index = random_log_index(actor);
    let entries_max = actor.pick([0, 1, 5])?;
    let result = actor.call_needing(needs, client.entries(address, first_index, entries_max)).await;
    let entries = caller.check_privileged(result)?;
    let are_consecutive =
        entries.array_windows().all(|[previous, next]| previous.at.index.next() == next.at.index);
    actor.check_result(entries.len() <= to_usize(entries_max) && are_consecutive, &entries);
    for entry in entries {
        actor.check_against_model(When::At(entry.at.index), entry, move |entry, model_state| {
            Some(first_index <= entry.at.index && model_state.entry == *entry)
        });
    }
    Some(())
}

/// Draws an index near the end of the log, or anywhere in it.
fn random_log_index(actor: &Actor) -> LogIndex {
    let next_index = actor.progress().highest_log_index.next().value();
    let near_end = 50;
    let whole_log = next_index + 1;
    let distance_bound = actor.pick([near_end, whole_log]).expect("there are two");
    let distance_from_end = actor.below(distance_bound);
    LogIndex::new(next_index.saturating_sub(distance_from_end))
}

async fn take_snapshot(caller: &RandomCaller, needs: Needs, address: &PeerName) -> CallResult {
    let RandomCaller { actor, client, .. } = caller;
    // A node without free space, or without a readable state, never completes the snapshot.
    let request = timeout(Duration::from_secs(2), actor.call_needing(needs, client.snapshot(address)));
    let Ok(result) = request.await else {
        actor.report(WorkloadEvent::Exempt(Exemption::SlowSnapshot));
        return None;
    };
    let snapshot_index = caller.check_privileged(result)?;
    // The snapshot includes only committed entries.
    actor.check_against_model(When::Since(snapshot_index), snapshot_index, |snapshot_index, model_state| {
        Some(*snapshot_index <= model_state.entry.at.index)
    });
    Some(())
}
