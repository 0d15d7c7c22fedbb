//! Draws requests that change the members or the metadata, and checks that a node rejects those that it must.

use rivven_cluster::access::{Change, Revocation};
use rivven_cluster::id::NodeId;
use rivven_cluster::node::{Caller, Reply, Request};
use rivven_cluster::partition::metadata::{Command, NodeState, Recovery, TopicSpec};
use rivven_cluster::partition::retention::Retention;
use rivven_cluster::raft::Step;
use rivven_cluster::session::Proposal;

use super::fleet::Fleet;
use super::host::address;
use crate::components::envelope::{self, CHANGE_POLICY};

pub(super) fn send_random(fleet: &mut Fleet, host: u64) {
    let caller = if fleet.rng.chance(1, 8) { Caller::Node(fleet.random_node_id()) } else { Caller::Operator };
    let request = random_request(fleet, host);
    let must_be_rejected = must_be_rejected(fleet, host, caller, &request);
    let request_id = fleet.send_request(host, caller, request.clone());
    if must_be_rejected {
        let reply = fleet.replies.get(&request_id);
        assert!(
            matches!(reply, Some(Reply::Rejected(_))),
            "{request:?} of {caller:?} was not rejected: {reply:?}"
        );
    }
}

pub(super) fn is_revoked(fleet: &Fleet, host: u64, node: NodeId) -> bool {
    fleet.node(host).cluster_state().policy().check_revocations(&Caller::Node(node).into()).is_err()
}

fn random_request(fleet: &mut Fleet, host: u64) -> Request {
    let node = fleet.random_node_id();
    let highest_id = fleet
        .installations
        .values()
        .map(|installation| installation.config.id.value())
        .max()
        .unwrap_or_default();
    let unused_id = NodeId::new(highest_id + 1).expect("not zero");
    let command = match fleet.rng.below(12) {
        0..=3 => {
            return Request::ChangeMembers(
                (0..fleet.rng.between(1, 3)).map(|_| random_membership_step(fleet)).collect(),
            );
        }
        4 | 5 => {
            let node = fleet.pick(&[node, unused_id]);
            let address = address(fleet.random_host());
            return Request::AddMember { node, address, votes: fleet.rng.chance(1, 2) };
        }
        6 => return Request::HandOver { to: Some(node) },
        7 => {
            return envelope::request(
                CHANGE_POLICY,
                &Change::Revoke(Revocation::Name(Caller::Node(unused_id).into())),
            );
        }
        8 => {
            let from = fleet.node(host).metadata().feature_level();
            Command::SetFeatureLevel { from, to: from + 1 }
        }
        _ => random_topic_creation(fleet, host),
    };
    Request::Propose(Proposal::Metadata(Box::new(command)))
}

/// Draws a command that creates a topic with one partition on most of the active nodes.
fn random_topic_creation(fleet: &mut Fleet, host: u64) -> Command {
    let mut nodes: Vec<NodeId> = fleet
        .node(host)
        .metadata()
        .nodes()
        .filter(|(_, record)| record.state == NodeState::Active)
        .map(|(node, _)| node)
        .collect();
    nodes.retain(|_| fleet.rng.chance(3, 4));
    let replicas = nodes.len().try_into().expect("a fleet has few nodes");
    let name = format!("topic{}", fleet.rng.below(3));
    let spec = TopicSpec {
        name,
        replicas,
        min_in_sync: 1,
        recovery: Recovery::Manual,
        retention: Retention::default(),
    };
    Command::CreateTopic { spec, assignments: vec![nodes] }
}

fn random_membership_step(fleet: &mut Fleet) -> Step {
    let make_step = fleet.pick(&[
        Step::Remove,
        Step::Remove,
        Step::Remove,
        Step::Promote,
        Step::Promote,
        Step::Demote,
        Step::Suspend,
    ]);
    make_step(fleet.random_node_id())
}

fn must_be_rejected(fleet: &Fleet, host: u64, caller: Caller, request: &Request) -> bool {
    let Some(membership) = fleet.node(host).membership() else { return true };
    if let Request::ChangeMembers(steps) = request {
        let is_invalid_step = |step: &Step| match *step {
            Step::Remove(node) => caller != Caller::Operator && caller != Caller::Node(node),
            Step::Promote(node) | Step::Demote(node) => {
                caller != Caller::Operator || !membership.contains(node)
            }
            Step::AddLearner(_) | Step::Suspend(_) => true,
        };
        steps.iter().any(is_invalid_step)
    } else if let Request::AddMember { node, .. } = request {
        let is_used = membership.contains(*node) || membership.removed().contains(node);
        caller != Caller::Operator || is_used || is_revoked(fleet, host, *node)
    } else if let Request::HandOver { to: Some(node) } = request {
        caller != Caller::Operator || !membership.is_voter(*node)
    } else {
        false
    }
}
