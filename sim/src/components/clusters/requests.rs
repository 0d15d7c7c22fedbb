//! Draws requests that change the members or the metadata, and checks that a node rejects the invalid ones.

use rivven_cluster::access::{Change, Revocation};
use rivven_cluster::id::NodeId;
use rivven_cluster::node::{Caller, Reply, Request};
use rivven_cluster::partition::metadata::{Command, NodeState, Recovery, TopicSpec};
use rivven_cluster::partition::retention::Retention;
use rivven_cluster::raft::Step;
use rivven_cluster::session::Proposal;

use super::fleet::Fleet;
use super::host::{HostNumber, host_address};
use crate::components::envelope::{self, CHANGE_POLICY};

/// Sends a random request to the node on `host`, mostly as an operator. Panics if the node accepts an invalid one.
pub(super) fn send_random(fleet: &mut Fleet, host: HostNumber) {
    let caller = if fleet.rng.chance(1, 8) { Caller::Node(fleet.random_node_id()) } else { Caller::Operator };
    let request = random_request(fleet, host);
    let expects_rejection = must_be_rejected(fleet, host, caller, &request);
    let request_id = fleet.send_request(host, caller, request.clone());
    if expects_rejection {
        let reply = fleet.replies.get(&request_id);
        assert!(
            matches!(reply, Some(Reply::Rejected(_))),
            "{request:?} of {caller:?} was not rejected: {reply:?}"
        );
    }
}

/// Returns whether the access policy on `host` has revoked the certificate name of `node`.
pub(super) fn is_revoked(fleet: &Fleet, host: HostNumber, node: NodeId) -> bool {
    let policy = fleet.node(host).cluster_state().policy();
    policy.check_revocations(&Caller::Node(node).into()).is_err()
}

fn random_request(fleet: &mut Fleet, host: HostNumber) -> Request {
    let random_id = fleet.random_node_id();
    let installed_ids = fleet.installations.values().map(|installation| installation.config.id.value());
    let highest_id = installed_ids.max().unwrap_or_default();
    let unused_id = NodeId::new(highest_id + 1).expect("not zero");
    let propose = |command| Request::Propose(Proposal::Metadata(Box::new(command)));
    // The number of values in an arm is the weight of its request.
    match fleet.rng.below(12) {
        0..=3 => {
            let step_count = fleet.rng.between(1, 3);
            Request::ChangeMembers((0..step_count).map(|_| random_membership_step(fleet)).collect())
        }
        4 | 5 => Request::AddMember {
            node: fleet.pick(&[random_id, unused_id]),
            address: host_address(fleet.random_host()),
            votes: fleet.rng.chance(1, 2),
        },
        // A leadership transfer.
        6 => Request::HandOver { to: Some(random_id) },
        7 => {
            // This revokes the ID that the next new node is likely to get.
            let revocation = Revocation::Name(Caller::Node(unused_id).into());
            // `Request` has no variant for a change of the access policy, so the change travels in an envelope.
            envelope::request(CHANGE_POLICY, &Change::Revoke(revocation))
        }
        8 => {
            let level = fleet.node(host).metadata().feature_level();
            propose(Command::SetFeatureLevel { from: level, to: level + 1 })
        }
        _ => propose(random_topic_creation(fleet, host)),
    }
}

/// Draws a command that creates a topic with one partition on most of the active nodes.
fn random_topic_creation(fleet: &mut Fleet, host: HostNumber) -> Command {
    let mut replica_nodes: Vec<NodeId> = fleet
        .node(host)
        .metadata()
        .nodes()
        .filter(|(_, record)| record.state == NodeState::Active)
        .map(|(node, _)| node)
        .collect();
    replica_nodes.retain(|_| fleet.rng.chance(3, 4));
    let replication_factor = replica_nodes.len().try_into().expect("a fleet has few nodes");
    let name = format!("topic{}", fleet.rng.below(3));
    let spec = TopicSpec {
        name,
        replicas: replication_factor,
        min_in_sync: 1,
        recovery: Recovery::Manual,
        retention: Retention::default(),
    };
    Command::CreateTopic { spec, assignments: vec![replica_nodes] }
}

fn random_membership_step(fleet: &mut Fleet) -> Step {
    // Repeated variants are drawn more often.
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

/// Returns whether the request is certainly invalid. A node may reject other requests too.
fn must_be_rejected(fleet: &Fleet, host: HostNumber, caller: Caller, request: &Request) -> bool {
    // A node without a cluster rejects every request.
    let Some(membership) = fleet.node(host).membership() else { return true };
    let is_operator = caller == Caller::Operator;
    if let Request::ChangeMembers(steps) = request {
        let is_invalid_step = |step: &Step| match *step {
            // A node may remove only itself.
            Step::Remove(node) => !is_operator && caller != Caller::Node(node),
            Step::Promote(node) | Step::Demote(node) => !is_operator || !membership.contains(node),
            // No caller may request these steps directly.
            Step::AddLearner(_) | Step::Suspend(_) => true,
        };
        steps.iter().any(is_invalid_step)
    } else if let Request::AddMember { node, .. } = request {
        let is_id_used = membership.contains(*node) || membership.removed().contains(node);
        !is_operator || is_id_used || is_revoked(fleet, host, *node)
    } else if let Request::HandOver { to: Some(node) } = request {
        !is_operator || !membership.is_voter(*node)
    } else {
        false
    }
}
