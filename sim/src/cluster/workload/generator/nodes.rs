//! Calls about the members, and those that go to one node.

use core::time::Duration;
use std::collections::BTreeSet;

use bytes::Bytes;
use rivven_cluster::Client;
use rivven_cluster::client::ClientError;
use rivven_cluster::id::{LogIndex, NodeId, PeerName};
use rivven_cluster::node::{MemberStatus, Members, Part};
use rivven_cluster::primitives::to_usize;
use tokio::time::timeout;

use super::caller::{CallResult, Caller};
use crate::cluster::checkers::{Exemption, Needs, State, When};
use crate::cluster::workload::actor::WorkloadEvent;

pub(super) async fn call(caller: &Caller) -> CallResult {
    let Caller { actor, client, .. } = caller;
    let members = if actor.one_in(3) {
        actor.call(Client::members(client)).await.ok()?
    } else {
        actor.call(client.members_of_any_node()).await.ok()?
    };
    // A learner may not have started yet, and in a `Trial` each call must succeed.
    let is_eligible = |member: &&MemberStatus| member.part != Part::Learner || actor.shape().trial.is_none();
    let MemberStatus { node, address, .. } = actor.pick(members.members.iter().filter(is_eligible))?.clone();
    let when = match members.members.iter().filter_map(|member| member.matched).max() {
        Some(match_index) => When::InBranchOf(match_index),
        None => When::ANY_SO_FAR,
    };
    actor.claim(when, members, |members, state| Some(agrees_with_model(members, state)));
    if actor.injects_fault_one_in(12) {
        let target = actor.one_in(2).then_some(node);
        let leader = actor.call(client.transfer_leadership(target)).await.ok()?;
        let may_be_any_node = target.is_none() && caller.is_operator;
        actor.require(leader.is_some() && (leader == target || may_be_any_node), leader);
        return Some(());
    }
    call_node(caller, node, &address?).await
}

fn agrees_with_model(members: &Members, state: &State) -> bool {
    let has_expected_role =
        |member: &MemberStatus| (member.part == Part::Learner) != state.members.is_voter(member.node);
    let nodes: BTreeSet<NodeId> = members.members.iter().map(|member| member.node).collect();
    nodes == state.members.members().collect()
        && members.is_joint == state.members.is_joint()
        && members.members.iter().all(has_expected_role)
        && members.removed.iter().eq(state.members.removed())
}

async fn call_node(caller: &Caller, node: NodeId, address: &PeerName) -> CallResult {
    let Caller { actor, client, .. } = caller;
    let needs = Needs::Node(node);
    match actor.below(7) {
        0 => {
            // A node with a higher ID may have replaced the member.
            let status = actor.call_with(needs, client.status(address)).await.ok()?;
            actor.require(status.node >= node, status);
        }
        1 => {
            let response = actor.call_with(needs, client.state_machine_status(address)).await.ok()?;
            let status = response?;
            actor
                .claim(When::At(status.applied), status, |status, _| Some(status.snapshot <= status.applied));
        }
        2 | 3 => {
            let log_end = actor.progress().last_index.next().value();
            // Reads near the end of the log, or anywhere in it.
            let distance_max = actor.pick([50, log_end + 1])?;
            let from = LogIndex::new(log_end.saturating_sub(actor.below(distance_max)));
            let limit = actor.pick([0, 1, 5])?;
            let entries = caller
                .check_privileged(actor.call_with(needs, client.entries(address, from, limit)).await)?;
            let are_consecutive =
                entries.is_sorted_by(|previous, next| previous.at.index.next() == next.at.index);
            actor.require(entries.len() <= to_usize(limit) && are_consecutive, &entries);
            for entry in entries {
                actor.claim(When::At(entry.at.index), entry, move |entry, state| {
                    Some(from <= entry.at.index && state.entry == *entry)
                });
            }
        }
        4 => {
            // A node without free space, or without a readable state, never completes it.
            let request = timeout(Duration::from_secs(2), actor.call_with(needs, client.snapshot(address)));
            let Ok(result) = request.await else {
                actor.report(WorkloadEvent::Exempt(Exemption::SlowSnapshot));
                return None;
            };
            let index = caller.check_privileged(result)?;
            actor.claim(When::Since(index), index, |index, state| Some(*index <= state.entry.at.index));
        }
        5 => {
            // No simulated node writes files of flight recordings.
            let flight_result = actor.call_with(needs, client.write_flight(address)).await;
            actor.require(flight_result.is_err(), flight_result);
        }
        _ => {
            // This client has no node in its process.
            let local_result = Client::query_local(client, LogIndex::default(), Bytes::new()).await;
            actor.require(matches!(local_result, Err(ClientError::Unavailable(_))), local_result);
        }
    }
    Some(())
}
