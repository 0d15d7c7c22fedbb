//! Draws memberships and changes, and checks them against a model that has one status for each node.

use std::collections::BTreeSet;

use rivven_cluster::id::{NodeId, Term};
use rivven_cluster::primitives::to_u64;
use rivven_cluster::raft::{BIRTH, Change, MEMBERS_MAX, Membership, Step};
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;
use serde_json::json;

use crate::cluster::world::identities::node_id;
use crate::kit::runtime::choice::pick;

#[derive(Clone, Copy, Eq, PartialEq)]
enum Status {
    Voter,
    Learner,
    /// Suspended in this term. The node may return as a learner in a later term.
    Suspended(Term),
    Removed,
}

type Model = SortedMap<NodeId, Status>;

/// A membership that was decoded without validation.
pub(super) struct DecodedMembership {
    pub(super) membership: Membership,
    /// Whether a member must accept the membership.
    pub(super) is_consistent: bool,
}

/// Maximum number of steps in one change.
const STEPS_PER_CHANGE_MAX: u64 = 16;
/// Maximum number of voters and learners with which a group starts.
const INITIAL_MEMBERS_MAX: u64 = 5;
/// Number of changes that [`check_changes`] draws.
const CHANGE_COUNT: u64 = 40;
/// Number of changes after which [`check_changes`] begins a new term.
const CHANGES_PER_TERM: u64 = 8;

/// Draws voters and learners with consecutive IDs. Several learners make the membership joint, as any change with several
/// steps does.
pub(super) fn random_initial_membership(rng: &mut Stream) -> Membership {
    let voter_count = rng.between(1, INITIAL_MEMBERS_MAX + 1);
    let membership = Membership::of_voters((1..=voter_count).map(node_id));
    let member_count = rng.between(voter_count, INITIAL_MEMBERS_MAX + 1);
    let steps: Vec<Step> = (voter_count + 1..=member_count).map(node_id).map(Step::AddLearner).collect();
    if steps.is_empty() {
        return membership;
    }
    let first_term = BIRTH.term;
    membership.after(&Change::Steps(steps), first_term).expect("new IDs")
}

/// Draws a valid or invalid change of the nodes up to the ID `highest_id`.
pub(super) fn random_change(rng: &mut Stream, highest_id: u64) -> Change {
    // A kind that is listed twice is drawn twice as often.
    let step_kinds = [
        Step::AddLearner,
        Step::AddLearner,
        Step::Promote,
        Step::Promote,
        Step::Demote,
        Step::Remove,
        Step::Suspend,
    ];
    match rng.below(16) {
        // The end of a joint membership.
        0 | 1 => Change::Leave,
        // As many steps as a change may have, or one more.
        2 => {
            let step_count = STEPS_PER_CHANGE_MAX + rng.below(2);
            Change::Steps((1..=step_count).map(node_id).map(Step::Demote).collect())
        }
        _ => {
            let step_count = *pick(rng, &[0, 1, 1, 1, 2, 2, 2, 3]);
            let mut steps = Vec::new();
            for _ in 0..step_count {
                let make_step = pick(rng, &step_kinds);
                let node = node_id(rng.between(1, highest_id + 1));
                steps.push(make_step(node));
            }
            Change::Steps(steps)
        }
    }
}

/// Draws a membership that may be inconsistent, like one that is decoded from a disk or a peer.
pub(super) fn random_decoded_membership(rng: &mut Stream) -> DecodedMembership {
    // With node 1, `MEMBERS_MAX - 1` other voters just fit. `MEMBERS_MAX + 1` are too many even without it.
    let other_voter_count = *pick(rng, &[0, 1, 1, 2, MEMBERS_MAX - 1, MEMBERS_MAX + 1]);
    // These flags select the lists that contain node 1. The other voters have the IDs from 2 on.
    let is_voter = rng.chance(1, 3);
    let is_outgoing = rng.chance(1, 3);
    let is_learner = rng.chance(1, 3);
    let is_demoted = rng.chance(1, 3);
    let is_removed = rng.chance(1, 3);
    let is_suspended = rng.chance(1, 3);
    let node_1_if = |contains_node_1: bool| if contains_node_1 { vec![1] } else { Vec::new() };
    let suspension_terms_by_node = if is_suspended { json!({ "1": 1 }) } else { json!({}) };
    let encoded = json!({
        "voters": Vec::from_iter((2..2 + other_voter_count).chain(node_1_if(is_voter))),
        "outgoing": node_1_if(is_outgoing),
        "learners": node_1_if(is_learner),
        "learners_next": node_1_if(is_demoted),
        "removed": node_1_if(is_removed),
        "suspended": suspension_terms_by_node,
    });
    // A node has at most one of these statuses, except that it may be both removed and suspended.
    let status_count = [is_voter, is_learner, is_demoted, is_removed || is_suspended]
        .into_iter()
        .filter(|is_set| *is_set)
        .count();
    // An outgoing voter cannot be a learner yet, and only an outgoing voter can be demoted.
    let is_consistent_with_outgoing = if is_outgoing { !is_learner } else { !is_demoted };
    let has_valid_size = (is_voter || other_voter_count > 0) && other_voter_count < MEMBERS_MAX;
    let is_consistent = status_count <= 1 && is_consistent_with_outgoing && has_valid_size;
    let membership = serde_json::from_value(encoded).expect("the fields of a membership");
    DecodedMembership { membership, is_consistent }
}

/// Applies drawn changes to a small or a full membership, and compares the results and the quorums with the model.
pub(super) fn check_changes(rng: &mut Stream) {
    let initial_voter_count = *pick(rng, &[1, 2, 3, 4, to_u64(MEMBERS_MAX)]);
    let mut model: Model = (1..=initial_voter_count).map(|id| (node_id(id), Status::Voter)).collect();
    let mut membership = Membership::of_voters(model.keys().copied());
    // The previous voters, while the membership is joint.
    let mut outgoing_voters = None;
    for change_number in 0..CHANGE_COUNT {
        // Half of these IDs belong to no initial member.
        let highest_id = 2 * initial_voter_count;
        let change = random_change(rng, highest_id);
        let term = Term::new(1 + change_number / CHANGES_PER_TERM);
        // A joint membership accepts only `Leave`, and any other only `Steps`. `None` stands for an invalid change.
        let expected_model = match &change {
            Change::Leave if outgoing_voters.is_some() => Some(model.clone()),
            Change::Steps(steps) if outgoing_voters.is_none() => apply_steps(&model, steps, term),
            Change::Leave | Change::Steps(_) => None,
        };
        let result = membership.after(&change, term);
        assert_eq!(result.is_ok(), expected_model.is_some(), "{change:?} of {membership:?} gives {result:?}");
        let Ok(next_membership) = result else { continue };
        let Some(expected_model) = expected_model else { continue };
        let is_joint = matches!(&change, Change::Steps(steps) if steps.len() > 1);
        outgoing_voters = is_joint.then(|| nodes_with(&model, Status::Voter));
        membership = next_membership;
        model = expected_model;
        let voters = nodes_with(&model, Status::Voter);
        assert_eq!(*membership.voters(), voters, "voters after {change:?}");
        assert_eq!(*membership.removed(), nodes_with(&model, Status::Removed), "removed after {change:?}");
        check_random_quorum(rng, &membership, &model, outgoing_voters.as_ref());
    }
}

/// Checks that a random set of nodes is a quorum exactly if it has a majority of the voters, and of any outgoing voters.
fn check_random_quorum(
    rng: &mut Stream,
    membership: &Membership,
    model: &Model,
    outgoing_voters: Option<&BTreeSet<NodeId>>,
) {
    let mut sampled_nodes = BTreeSet::new();
    for node in model.keys() {
        if rng.chance(1, 2) {
            sampled_nodes.insert(*node);
        }
    }
    let is_majority_of =
        |voters: &BTreeSet<NodeId>| 2 * voters.intersection(&sampled_nodes).count() > voters.len();
    let is_quorum =
        is_majority_of(&nodes_with(model, Status::Voter)) && outgoing_voters.is_none_or(is_majority_of);
    assert_eq!(
        membership.is_quorum(&sampled_nodes),
        is_quorum,
        "{sampled_nodes:?} as a quorum of {membership:?}"
    );
}

/// Returns the model after the steps, unless they are invalid.
fn apply_steps(model: &Model, steps: &[Step], term: Term) -> Option<Model> {
    let mut next_model = model.clone();
    for step in steps {
        let status = match (step, model.get(&step.node())) {
            (Step::AddLearner(_), None) | (Step::Demote(_), Some(Status::Voter)) => Status::Learner,
            (Step::AddLearner(_), Some(Status::Suspended(suspension_term))) if *suspension_term < term => {
                Status::Learner
            }
            (Step::Promote(_), Some(Status::Learner)) => Status::Voter,
            (Step::Remove(_), Some(status)) if *status != Status::Removed => Status::Removed,
            (Step::Suspend(_), Some(Status::Voter | Status::Learner)) => Status::Suspended(term),
            _ => return None,
        };
        next_model.insert(step.node(), status);
    }
    let affected_nodes: BTreeSet<NodeId> = steps.iter().map(|step| step.node()).collect();
    let voters = nodes_with(&next_model, Status::Voter);
    let mut members = nodes_with(&next_model, Status::Learner);
    members.extend(&voters);
    // The outgoing voters remain members until the joint membership ends.
    members.extend(nodes_with(model, Status::Voter));
    let has_one_step_per_node = affected_nodes.len() == steps.len();
    let has_valid_step_count = (1..=STEPS_PER_CHANGE_MAX).contains(&to_u64(steps.len()));
    let is_valid =
        has_one_step_per_node && has_valid_step_count && !voters.is_empty() && members.len() <= MEMBERS_MAX;
    is_valid.then_some(next_model)
}

fn nodes_with(model: &Model, status: Status) -> BTreeSet<NodeId> {
    model.iter().filter(|(_, node_status)| **node_status == status).map(|(id, _)| *id).collect()
}
