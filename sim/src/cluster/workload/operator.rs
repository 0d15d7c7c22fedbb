//! An operator who changes the membership, transfers the leadership or moves replicas.
//!
//! The fault plan schedules most of these operations, so each is a [`Fault`] with a time [`Window`].

use core::time::Duration;

use rivven_cluster::id::NodeId;
use rivven_cluster::node::{Caller, Members, Part};
use rivven_cluster::partition::metadata::{Command, FEATURE_LEVEL, Outcome};
use rivven_cluster::quic::{Client, ClientError};
use rivven_cluster::raft::Step;
use tokio::time::sleep;

use super::actor::{Actor, Phase, WorkloadEvent};
use super::admin::draw_reassignment;
use super::procedures::initial_address_of;
use crate::cluster::observe::coverage::Mark;
use crate::cluster::world::identities::node_id;
use crate::kit::faults::{Fault, Window};

/// Interval between the requests.
const RETRY_INTERVAL: Duration = Duration::from_millis(150);
/// Time after the first start of a joining node for which the operator still tries to add it.
const ADD_JOINER_TIMEOUT_MS: u64 = 1000;

/// Requests the change that a planned fault stands for, until it is done or the fault's window ends.
///
/// The removal of several voters is retried until the cluster has settled. It is refused while they have the last copy
/// of a partition, which a rebalance may yet move.
pub(super) async fn request_operation(actor: Actor, window: Window) {
    actor.wait_until_ms(window.begins).await;
    if let Fault::JointRemoval { nodes } = &window.fault {
        actor.report(WorkloadEvent::RemovalRequested(nodes.clone()));
        let no_deadline = None;
        actor.until_phase(Phase::Settled, retry_operation(&actor, &window, no_deadline)).await;
    } else {
        retry_operation(&actor, &window, Some(window.ends)).await;
    }
}

/// Repeats the request until it succeeds, or until the deadline if there is one. Reassignments continue after a success.
async fn retry_operation(actor: &Actor, window: &Window, deadline_ms: Option<u64>) {
    let client = actor.open_client(Caller::Operator);
    while deadline_ms.is_none_or(|deadline_ms| actor.now_ms() < deadline_ms) {
        if window.fault == Fault::Reassignments {
            reassign(actor, &client, window).await;
            continue;
        }
        let is_done = matches!(request_change(&client, &window.fault).await, Ok(true));
        if is_done {
            actor.report_effect(window);
            return;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Tries to add the last joining node as a member, until shortly after its first start.
pub(super) async fn add_joiner(actor: Actor) {
    let client = actor.open_client(Caller::Operator);
    let shape = actor.shape();
    // Hosts are numbered from 1, and the joining nodes have the highest numbers.
    let host = shape.nodes;
    let first_start_ms = shape.first_start_at(host);
    let address = initial_address_of(host);
    // The first request may come before or just after that start.
    sleep(actor.random_millis(first_start_ms / 2, first_start_ms + 200)).await;
    while actor.now_ms() < first_start_ms + ADD_JOINER_TIMEOUT_MS {
        if client.add_member(node_id(host), address.clone(), shape.is_configured_as_voter(host)).await.is_ok()
        {
            actor.record_coverage(Mark::AddedByHand);
            return;
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Raises the feature level as soon as the cluster allows it, or just when a node is rolled back.
pub(super) async fn raise_feature_level(actor: Actor) {
    let client = actor.open_client(Caller::Operator);
    // Wait for the start of the upgrade, and for the rollback. `downgrade_at` is 0 in a run without a rollback.
    actor.wait_until_ms(actor.shape().upgrade_at.max(actor.shape().downgrade_at)).await;
    while actor.phase() == Phase::Faults {
        let Ok((_, metadata)) = client.metadata().await else { return };
        let command = Command::SetFeatureLevel { from: metadata.feature_level(), to: FEATURE_LEVEL };
        if client.propose_metadata(command).await.is_ok_and(|receipt| receipt.answer.is_ok()) {
            return;
        }
        actor.sleep_random_millis(20, 200).await;
    }
}

/// Starts or cancels a random reassignment, and then pauses.
async fn reassign(actor: &Actor, client: &Client, window: &Window) {
    if let Ok((_, metadata)) = client.metadata().await
        && let Some(command) = actor.with_rng(|rng| draw_reassignment(&metadata, rng))
        && let Ok(receipt) = client.propose_metadata(command).await
        && receipt.answer == Ok(Outcome::Changed)
    {
        actor.report_effect(window);
    }
    sleep(actor.random_millis(20, 400)).await;
}

/// Requests the change that a planned fault stands for, once.
///
/// Returns `true` if the change is done, and `false` if the current membership does not allow it.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "most faults are no operations, and the rest is not possible now"
)]
async fn request_change(client: &Client, fault: &Fault) -> Result<bool, ClientError> {
    let members = client.members().await?;
    let role_of =
        |node: NodeId| members.members.iter().find(|member| member.node == node).map(|member| member.part);
    let is_member = |node: NodeId| role_of(node).is_some();
    if let Fault::JointRemoval { nodes } = fault {
        let node_ids = nodes.iter().copied().filter_map(NodeId::new);
        let steps: Vec<Step> = node_ids.filter(|node| is_member(*node)).map(Step::Remove).collect();
        if !steps.is_empty() {
            client.change_members(steps).await?;
        }
        return Ok(true);
    }
    let Some(node) = fault.target().and_then(NodeId::new) else { return Ok(false) };
    let steps = match fault {
        Fault::HandOver { .. } => {
            if role_of(node) != Some(Part::Voter) || members.leader == Some(node) {
                return Ok(false);
            }
            client.transfer_leadership(Some(node)).await?;
            return Ok(true);
        }
        Fault::Removal { .. } if is_member(node) => removal_steps(&members, node),
        Fault::Demotion { .. } if role_of(node) == Some(Part::Voter) => demotion_steps(&members, node),
        _ => return Ok(false),
    };
    if steps.is_empty() {
        return Ok(false);
    }
    client.change_members(steps).await?;
    Ok(true)
}

fn nodes_in_role(members: &Members, role: Part) -> impl Iterator<Item = NodeId> {
    members.members.iter().filter(move |member| member.part == role).map(|member| member.node)
}

/// Returns the steps of a membership change that removes a node, and promotes a learner in its place if there is one.
fn removal_steps(members: &Members, node: NodeId) -> Vec<Step> {
    let mut steps = vec![Step::Remove(node)];
    if let Some(learner) = nodes_in_role(members, Part::Learner).find(|learner| *learner != node) {
        steps.push(Step::Promote(learner));
    }
    steps
}

/// Returns the steps that demote a voter. With five or more voters, they also demote one with a higher ID. With fewer
/// than three, there are no steps.
fn demotion_steps(members: &Members, node: NodeId) -> Vec<Step> {
    let voter_count = nodes_in_role(members, Part::Voter).count();
    if voter_count < 3 {
        return Vec::new();
    }
    let mut steps = vec![Step::Demote(node)];
    if voter_count >= 5
        && let Some(second_voter) = nodes_in_role(members, Part::Voter).find(|voter| *voter > node)
    {
        steps.push(Step::Demote(second_voter));
    }
    steps
}
