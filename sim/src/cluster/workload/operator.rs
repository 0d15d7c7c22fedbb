//! An operator who changes the membership, transfers the leadership or moves replicas.

use core::time::Duration;

use rivven_cluster::id::NodeId;
use rivven_cluster::node::{Caller, Members, Part};
use rivven_cluster::partition::metadata::{Command, FEATURE_LEVEL, Outcome};
use rivven_cluster::quic::{Client, ClientError};
use rivven_cluster::raft::Step;
use tokio::time::sleep;

use super::actor::{Actor, Phase, WorkloadEvent};
use super::admin::move_replicas;
use crate::cluster::observe::coverage::Mark;
use crate::cluster::world::identities::node_id;
use crate::cluster::world::names::Names;
use crate::kit::faults::{Fault, Window};

/// Interval between the requests.
const RETRY_INTERVAL: Duration = Duration::from_millis(150);

/// Requests the change that a planned fault stands for, until it is done or the fault's window ends.
///
/// The removal of several voters is requested until the cluster has settled: a plan may yet move the last copy of a partition.
pub(super) async fn request_operation(actor: Actor, window: Window) {
    actor.wait_until(window.begins).await;
    if let Fault::JointRemoval { nodes } = &window.fault {
        actor.report(WorkloadEvent::RemovalRequested(nodes.clone()));
        let no_deadline = u64::MAX;
        actor.until_phase(Phase::Settled, retry_until(&actor, &window, no_deadline)).await;
    } else {
        retry_until(&actor, &window, window.ends).await;
    }
}

async fn retry_until(actor: &Actor, window: &Window, deadline_ms: u64) {
    let client = actor.open_client(Caller::Operator);
    while actor.millis_elapsed() < deadline_ms {
        if window.fault == Fault::Reassignments {
            reassign(actor, &client, window).await;
        } else if request_change(&client, &window.fault).await == Ok(true) {
            return actor.report_effect(window);
        } else {
            sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Tries to add the last joining node as a member, until shortly after its first start.
pub(super) async fn add_joiner(actor: Actor) {
    let client = actor.open_client(Caller::Operator);
    let shape = actor.shape();
    let host = shape.nodes;
    let first_start_ms = shape.first_start_at(shape.nodes);
    let address = Names::default().own(host).name();
    sleep(actor.random_millis(first_start_ms / 2, first_start_ms + 200)).await;
    while actor.millis_elapsed() < first_start_ms + 1000 {
        if client.add_member(node_id(host), address.clone(), shape.votes(host)).await.is_ok() {
            return actor.hit(Mark::AddedByHand);
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// Raises the feature level as soon as the cluster allows it, or just when a node is rolled back.
pub(super) async fn raise_feature_level(actor: Actor) {
    let client = actor.open_client(Caller::Operator);
    actor.wait_until(actor.shape().upgrade_at.max(actor.shape().downgrade_at)).await;
    while actor.phase() == Phase::Faults {
        let Ok((_, metadata)) = client.metadata().await else { return };
        let command = Command::SetFeatureLevel { from: metadata.feature_level(), to: FEATURE_LEVEL };
        if client.propose_metadata(command).await.is_ok_and(|receipt| receipt.answer.is_ok()) {
            return;
        }
        actor.sleep_random_millis(20, 200).await;
    }
}

/// Requests the next reassignment, or the end of one.
async fn reassign(actor: &Actor, client: &Client, window: &Window) {
    if let Ok((_, metadata)) = client.metadata().await
        && let Some(command) = actor.draw(|rng| move_replicas(&metadata, rng))
        && let Ok(receipt) = client.propose_metadata(command).await
        && receipt.answer == Ok(Outcome::Changed)
    {
        actor.report_effect(window);
    }
    sleep(actor.random_millis(20, 400)).await;
}

/// Requests the change that a planned fault stands for, once. Returns `true` if the change is done.
#[expect(
    clippy::wildcard_enum_match_arm,
    reason = "most faults are no operations, and the rest is not possible now"
)]
async fn request_change(client: &Client, fault: &Fault) -> Result<bool, ClientError> {
    let members = client.members().await?;
    let role_of =
        |node: NodeId| members.members.iter().find(|member| member.node == node).map(|member| member.part);
    if let Fault::JointRemoval { nodes } = fault {
        let remaining_nodes =
            nodes.iter().copied().filter_map(NodeId::new).filter(|node| role_of(*node).is_some());
        let steps: Vec<Step> = remaining_nodes.map(Step::Remove).collect();
        return if steps.is_empty() { Ok(true) } else { client.change_members(steps).await.map(|_| true) };
    }
    let Some(node) = fault.target().and_then(NodeId::new) else { return Ok(false) };
    let steps = match fault {
        Fault::HandOver { .. } => {
            if role_of(node) != Some(Part::Voter) || members.leader == Some(node) {
                return Ok(false);
            }
            return client.transfer_leadership(Some(node)).await.map(|_| true);
        }
        Fault::Removal { .. } if role_of(node).is_some() => removal_steps(&members, node),
        Fault::Demotion { .. } if role_of(node) == Some(Part::Voter) => demotion_steps(&members, node),
        _ => return Ok(false),
    };
    if steps.is_empty() {
        return Ok(false);
    }
    client.change_members(steps).await.map(|_| true)
}

fn nodes_in_role(members: &Members, role: Part) -> impl Iterator<Item = NodeId> {
    members.members.iter().filter(move |member| member.part == role).map(|member| member.node)
}

/// Returns the steps that remove a node, and promote a learner in its place if there is one.
fn removal_steps(members: &Members, node: NodeId) -> Vec<Step> {
    let learner = nodes_in_role(members, Part::Learner).find(|learner| *learner != node);
    [Step::Remove(node)].into_iter().chain(learner.map(Step::Promote)).collect()
}

/// Returns the steps that demote a voter, and a second one if there are five. There are none below three voters.
fn demotion_steps(members: &Members, node: NodeId) -> Vec<Step> {
    let voter_count = nodes_in_role(members, Part::Voter).count();
    if voter_count < 3 {
        return Vec::new();
    }
    let second_voter =
        if voter_count >= 5 { nodes_in_role(members, Part::Voter).find(|voter| *voter > node) } else { None };
    [Step::Demote(node)].into_iter().chain(second_voter.map(Step::Demote)).collect()
}
