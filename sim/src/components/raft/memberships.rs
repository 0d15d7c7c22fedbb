//! Draws memberships and changes, and checks them against a model that has one status for each node.

use std::collections::BTreeSet;

use rivven_cluster::id::{NodeId, Term};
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
    Suspended(Term),
    Removed,
}

/// Maximum number of steps in one change.
const STEPS_MAX: usize = 16;

type Model = SortedMap<NodeId, Status>;

/// Draws up to five voters and learners, with consecutive IDs. With several learners, the membership is joint.
pub(super) fn random_initial_membership(rng: &mut Stream) -> Membership {
    let voters = rng.between(1, 6);
    let membership = Membership::of_voters((1..=voters).map(node_id));
    let member_count = rng.between(voters, 6);
    let steps: Vec<Step> = (voters + 1..=member_count).map(node_id).map(Step::AddLearner).collect();
    if steps.is_empty() {
        return membership;
    }
    membership.after(&Change::Steps(steps), BIRTH.term).expect("new IDs")
}

/// Draws a valid or invalid change of the nodes up to the ID `last`.
pub(super) fn random_change(rng: &mut Stream, last: u64) -> Change {
    let kinds = [
        Step::AddLearner,
        Step::AddLearner,
        Step::Promote,
        Step::Promote,
        Step::Demote,
        Step::Remove,
        Step::Suspend,
    ];
    match rng.below(16) {
        0 | 1 => Change::Leave,
        // As many steps as a change may have, or one more.
        2 => Change::Steps((1..=rng.between(16, 18)).map(|id| Step::Demote(node_id(id))).collect()),
        _ => {
            let count = *pick(rng, &[0, 1, 1, 1, 2, 2, 2, 3]);
            let mut steps = Vec::new();
            for _ in 0..count {
                let make_step = pick(rng, &kinds);
                let node = node_id(rng.between(1, last + 1));
                steps.push(make_step(node));
            }
            Change::Steps(steps)
        }
    }
}

/// Draws a membership as a disk or a peer may present it, and returns whether it is consistent.
pub(super) fn random_decoded_membership(rng: &mut Stream) -> (Membership, bool) {
    let others = *pick(rng, &[0, 1, 1, 2, 63, 65]);
    // These flags select the lists that contain node 1.
    let voter = rng.chance(1, 3);
    let outgoing = rng.chance(1, 3);
    let learner = rng.chance(1, 3);
    let demoted = rng.chance(1, 3);
    let removed = rng.chance(1, 3);
    let suspended = rng.chance(1, 3);
    let list = |has_first: bool| if has_first { vec![1] } else { Vec::new() };
    let encoded = json!({
        "voters": Vec::from_iter((2..2 + others).chain(list(voter))),
        "outgoing": list(outgoing),
        "learners": list(learner),
        "learners_next": list(demoted),
        "removed": list(removed),
        "suspended": if suspended { json!({ "1": 1 }) } else { json!({}) },
    });
    let statuses = [voter, learner, demoted, removed || suspended].into_iter().filter(|has| *has).count();
    let fits_old_voters = if outgoing { !learner } else { !demoted };
    let has_valid_size = (voter || others > 0) && others < MEMBERS_MAX;
    let is_sound = statuses <= 1 && fits_old_voters && has_valid_size;
    (serde_json::from_value(encoded).expect("the fields of a membership"), is_sound)
}

/// Applies drawn changes to a small or a full membership, and compares the results and the quorums with the model.
pub(super) fn check_changes(rng: &mut Stream) {
    let size = *pick(rng, &[1, 2, 3, 4, 64]);
    let mut model: Model = (1..=size).map(|id| (node_id(id), Status::Voter)).collect();
    let mut membership = Membership::of_voters(model.keys().copied());
    // The previous voters, while the membership is joint.
    let mut outgoing = None;
    // Each of the terms 1 to 5 has eight changes.
    for round in 8..48 {
        let change = random_change(rng, 2 * size);
        let term = Term::new(round / 8);
        let expected = match &change {
            Change::Leave if outgoing.is_some() => Some(model.clone()),
            Change::Steps(steps) if outgoing.is_none() => after(&model, steps, term),
            Change::Leave | Change::Steps(_) => None,
        };
        let result = membership.after(&change, term);
        assert_eq!(result.is_ok(), expected.is_some(), "{change:?} of {membership:?} gives {result:?}");
        let Ok(next) = result else { continue };
        let Some(expected) = expected else { continue };
        let is_joint = matches!(&change, Change::Steps(steps) if steps.len() > 1);
        outgoing = is_joint.then(|| nodes_with(&model, Status::Voter));
        membership = next;
        model = expected;
        let voters = nodes_with(&model, Status::Voter);
        assert_eq!(*membership.voters(), voters, "voters after {change:?}");
        assert_eq!(*membership.removed(), nodes_with(&model, Status::Removed), "removed after {change:?}");
        let mut nodes = BTreeSet::new();
        for node in model.keys() {
            if rng.chance(1, 2) {
                nodes.insert(*node);
            }
        }
        let is_majority_of =
            |electorate: &BTreeSet<NodeId>| 2 * electorate.intersection(&nodes).count() > electorate.len();
        let is_quorum = is_majority_of(&voters) && outgoing.as_ref().is_none_or(is_majority_of);
        assert_eq!(membership.is_quorum(&nodes), is_quorum, "{nodes:?} as a quorum of {membership:?}");
    }
}

/// Returns the model after the steps, unless they are invalid.
fn after(model: &Model, steps: &[Step], term: Term) -> Option<Model> {
    let mut next = model.clone();
    for step in steps {
        let status = match (step, model.get(&step.node())) {
            (Step::AddLearner(_), None) | (Step::Demote(_), Some(Status::Voter)) => Status::Learner,
            (Step::AddLearner(_), Some(Status::Suspended(since))) if *since < term => Status::Learner,
            (Step::Promote(_), Some(Status::Learner)) => Status::Voter,
            (Step::Remove(_), Some(status)) if *status != Status::Removed => Status::Removed,
            (Step::Suspend(_), Some(Status::Voter | Status::Learner)) => Status::Suspended(term),
            _ => return None,
        };
        next.insert(step.node(), status);
    }
    let named: BTreeSet<NodeId> = steps.iter().map(|step| step.node()).collect();
    let voters = nodes_with(&next, Status::Voter);
    let mut members = nodes_with(&next, Status::Learner);
    members.extend(&voters);
    // The outgoing voters remain members until the joint membership ends.
    members.extend(nodes_with(model, Status::Voter));
    let has_shape = named.len() == steps.len() && (1..=STEPS_MAX).contains(&steps.len());
    let is_valid = has_shape && !voters.is_empty() && members.len() <= MEMBERS_MAX;
    is_valid.then_some(next)
}

fn nodes_with(model: &Model, status: Status) -> BTreeSet<NodeId> {
    model.iter().filter(|(_, held)| **held == status).map(|(id, _)| *id).collect()
}
