//! The members of a group, and how to change them without creating two disjoint quorums.
//!
//! # The problem
//!
//! A quorum of the old voters need not intersect a quorum of the new ones. If some nodes count votes by the old
//! configuration while others use the new one, two leaders can be elected in one term, and committed entries are lost.
//!
//! # The idea (Raft §6; Raft thesis §4)
//!
//! The membership is part of the log. A [`Change`] of **one** voter is always safe, because a majority of n nodes and a
//! majority of n ± 1 intersect. A change of several members uses *joint consensus*, in which every decision needs a
//! majority of both the old and the new voters. Once the joint configuration is committed, the leader leaves it.
//!
//! ```text
//!   {1 2 3} ──promote 4──────────────────────────────────► {1 2 3 4}
//!   {1 2 3} ──promote 4, remove 1──► {2 3 4} and {1 2 3} ──leave──► {2 3 4}
//! ```
//!
//! A *learner* receives the log but does not vote, so a joining node that lags far behind does not reduce availability
//! (thesis §4.2.1).
//!
//! # When a change takes effect
//!
//! As in raft-rs, and unlike in Raft §6, a change takes effect when it is *applied*, not when it is appended. This is
//! safe for two reasons. First, a leader appends no change until it has applied the previous one, so a node that stores
//! a change also learns that the previous one is committed. Second, no node campaigns while it has a committed change
//! that it has not applied.
//!
//! # Removed and suspended members
//!
//! The ID of a *removed* member is never reused, because other nodes may still rely on its acknowledgments. A member
//! whose disk was damaged is *suspended* instead. It can rejoin as a learner, but only in a later term, so that the
//! messages that it sent before the damage carry an earlier term and are ignored.
//!
//! `node/membership/changes/mod.rs` decides *which* changes to make.

use std::collections::{BTreeMap, BTreeSet};

use raft::eraftpb::{ConfChangeSingle, ConfChangeTransition, ConfChangeType, ConfChangeV2, ConfState};
use serde::{Deserialize, Serialize};

use crate::base::id::{NodeId, Term};

/// Maximum number of members of a group, learners included.
pub const MEMBERS_MAX: usize = 64;
/// Maximum number of steps in one change.
pub const STEPS_MAX: usize = 16;
/// Length of an encoded step, in bytes: its tag and the ID of the node.
const STEP_BYTES: usize = size_of::<u8>() + size_of::<u64>();

/// The encoding of [`Change::Leave`].
const ENCODED_LEAVE: [u8; 1] = [0];
// The first byte of each encoded [`Step`].
const TAG_ADD_LEARNER: u8 = 1;
const TAG_PROMOTE: u8 = 2;
const TAG_DEMOTE: u8 = 3;
const TAG_REMOVE: u8 = 4;
const TAG_SUSPEND: u8 = 5;

/// The members of a Raft group at one position in its log. The Raft paper calls this a configuration.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[doc(alias("Configuration", "ConfState"))]
pub struct Membership(Box<MemberSets>);

/// Fields of a [`Membership`]. They are boxed to keep the inputs and outputs that contain a membership small.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
struct MemberSets {
    /// Members that vote. During joint consensus, the new voters.
    voters: BTreeSet<NodeId>,
    /// Old voters during joint consensus. Every decision needs their majority, too.
    outgoing: BTreeSet<NodeId>,
    /// Members that receive the log but do not vote.
    learners: BTreeSet<NodeId>,
    /// Outgoing voters that become learners when joint consensus ends.
    learners_next: BTreeSet<NodeId>,
    /// Former members whose IDs are never used again.
    removed: BTreeSet<NodeId>,
    /// Suspended members, each with the term of its suspension. They can come back as learners in a later term.
    suspended: BTreeMap<NodeId, Term>,
}

/// The part of a membership [`Change`] that concerns one node.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum Step {
    /// Adds a node as a learner, which receives the log but does not vote.
    AddLearner(NodeId),
    /// Promotes a learner to voter.
    Promote(NodeId),
    /// Demotes a voter to learner.
    Demote(NodeId),
    /// Removes a member permanently. Its ID cannot be reused.
    Remove(NodeId),
    /// Removes a member with a damaged disk. It can rejoin as a learner in a later term.
    Suspend(NodeId),
}

/// A membership change, as stored in a log entry.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[doc(alias = "ConfChange")]
pub enum Change {
    /// Applies these steps atomically. More than one step enters joint consensus.
    Steps(Vec<Step>),
    /// Leaves joint consensus.
    Leave,
}

/// The reason why a membership change was rejected. The membership is unchanged.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum ChangeError {
    /// Another change is in progress, or the leader has not committed an entry in its term yet. Retry later.
    #[error("another membership change is in progress: retry when it is complete")]
    #[doc(alias = "InProgress")]
    UnderWay,
    /// [`Change::Leave`] was requested outside joint consensus.
    #[error("cannot leave joint consensus: no joint membership change is in progress")]
    NotJoint,
    /// The change has no steps, has more than 16, or names a node twice.
    #[error("a change must name 1 to {STEPS_MAX} nodes, each only once")]
    Steps,
    /// The ID belongs to a removed member. Give the new node an unused ID.
    #[error("node {0} was removed, and its id is never used again: give the node a new id")]
    Removed(NodeId),
    /// The node is already a member.
    #[error("node {0} is already a member")]
    Member(NodeId),
    /// Only a member can be suspended. Only a member or a suspended member can be removed.
    #[error("node {0} is not a member")]
    NotAMember(NodeId),
    /// Only a learner can be promoted.
    #[error("node {0} is not a learner")]
    NotALearner(NodeId),
    /// Only a voter can be demoted.
    #[error("node {0} is not a voter")]
    NotAVoter(NodeId),
    /// The node was suspended in the current term. Add it again in a later term.
    #[error("node {0} was suspended in this term: add it again in a later term")]
    TooSoon(NodeId),
    /// The change would leave the group without voters.
    #[error("the cluster must keep at least one voter")]
    NoVoters,
    /// The change would exceed [`MEMBERS_MAX`]. Remove a member first.
    #[error("a cluster has at most {MEMBERS_MAX} members: remove one first")]
    TooMany,
}

impl Step {
    /// Returns the node that the step concerns.
    #[must_use]
    pub fn node(self) -> NodeId {
        let (Step::AddLearner(node)
        | Step::Promote(node)
        | Step::Demote(node)
        | Step::Remove(node)
        | Step::Suspend(node)) = self;
        node
    }

    fn to_raft(self) -> ConfChangeSingle {
        let change_type = match self {
            // raft-rs demotes a voter that is added as a learner, and promotes a learner that is added as a node.
            Step::AddLearner(_) | Step::Demote(_) => ConfChangeType::AddLearnerNode,
            Step::Promote(_) => ConfChangeType::AddNode,
            Step::Remove(_) | Step::Suspend(_) => ConfChangeType::RemoveNode,
        };
        let mut raft_step = ConfChangeSingle { node_id: self.node().value(), ..ConfChangeSingle::default() };
        raft_step.set_change_type(change_type);
        raft_step
    }

    fn tag(self) -> u8 {
        match self {
            Step::AddLearner(_) => TAG_ADD_LEARNER,
            Step::Promote(_) => TAG_PROMOTE,
            Step::Demote(_) => TAG_DEMOTE,
            Step::Remove(_) => TAG_REMOVE,
            Step::Suspend(_) => TAG_SUSPEND,
        }
    }

    fn decode(bytes: &[u8; STEP_BYTES]) -> Option<Step> {
        let [tag, id_bytes @ ..] = *bytes;
        let node = NodeId::new(u64::from_le_bytes(id_bytes))?;
        match tag {
            TAG_ADD_LEARNER => Some(Step::AddLearner(node)),
            TAG_PROMOTE => Some(Step::Promote(node)),
            TAG_DEMOTE => Some(Step::Demote(node)),
            TAG_REMOVE => Some(Step::Remove(node)),
            TAG_SUSPEND => Some(Step::Suspend(node)),
            _ => None,
        }
    }
}

impl Membership {
    /// Creates a membership with these voters and no learners.
    #[must_use]
    pub fn of_voters(voters: impl IntoIterator<Item = NodeId>) -> Membership {
        Membership(Box::new(MemberSets { voters: voters.into_iter().collect(), ..MemberSets::default() }))
    }

    /// Returns the membership after a forced recovery, which rebuilds a group that has lost its quorum from one node.
    ///
    /// `survivor` is the only voter, and all other members are removed.
    #[must_use]
    pub fn of_survivor(&self, survivor: NodeId) -> Membership {
        let mut removed = self.removed().clone();
        removed.extend(self.members());
        removed.extend(self.suspended().keys());
        // The survivor stays, even if its own removal was in progress.
        removed.remove(&survivor);
        let voters = BTreeSet::from([survivor]);
        Membership(Box::new(MemberSets { voters, removed, ..MemberSets::default() }))
    }

    /// Adds the removed members of `other` to this membership's removed members.
    #[must_use]
    pub fn with_removed(mut self, other: &Membership) -> Membership {
        self.0.removed.extend(other.removed());
        self
    }

    /// Returns the voters. During joint consensus, these are the voters of the new configuration.
    #[must_use]
    pub fn voters(&self) -> &BTreeSet<NodeId> {
        &self.0.voters
    }

    /// Returns the voters of the old configuration during joint consensus. Otherwise the set is empty.
    #[must_use]
    pub fn outgoing(&self) -> &BTreeSet<NodeId> {
        &self.0.outgoing
    }

    /// Returns the members that receive the log but do not vote.
    #[must_use]
    pub fn learners(&self) -> &BTreeSet<NodeId> {
        &self.0.learners
    }

    /// Returns the former members whose IDs are never used again.
    #[must_use]
    pub fn removed(&self) -> &BTreeSet<NodeId> {
        &self.0.removed
    }

    /// Returns the suspended members, which can rejoin as learners, each with the term of its suspension.
    #[must_use]
    pub fn suspended(&self) -> &BTreeMap<NodeId, Term> {
        &self.0.suspended
    }

    /// Returns whether a node is a member, or a suspended one that may return.
    pub(crate) fn is_member_or_suspended(&self, node: NodeId) -> bool {
        self.contains(node) || self.suspended().contains_key(&node)
    }

    /// Returns all members, in ascending order.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        // This is on a hot path, so it merges the sorted sets without allocating.
        let mut cursors =
            [self.voters(), self.outgoing(), self.learners()].map(|set| set.iter().copied().peekable());
        core::iter::from_fn(move || {
            let lowest_id = cursors.iter_mut().filter_map(|cursor| cursor.peek().copied()).min()?;
            // A node can be in several sets, and is returned only once.
            for cursor in &mut cursors {
                cursor.next_if_eq(&lowest_id);
            }
            Some(lowest_id)
        })
    }

    /// Returns whether `node` is a voter or a learner.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.0.contains(node)
    }

    /// Returns whether `node` is or was a member.
    ///
    /// A removed or suspended node can keep running until it learns of its removal.
    #[must_use]
    pub fn has_known(&self, node: NodeId) -> bool {
        self.is_member_or_suspended(node) || self.removed().contains(&node)
    }

    /// Returns whether `node` is a voter in the old or the new configuration.
    #[must_use]
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voters().contains(&node) || self.outgoing().contains(&node)
    }

    /// Returns whether the group is in joint consensus.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        !self.outgoing().is_empty()
    }

    /// Returns whether `nodes` contain a majority of the voters, and of the outgoing voters if there are any.
    #[must_use]
    pub fn is_quorum(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let has_majority = |voters: &BTreeSet<NodeId>| voters.intersection(nodes).count() * 2 > voters.len();
        has_majority(self.voters()) && (!self.is_joint() || has_majority(self.outgoing()))
    }

    /// Returns whether the sets of voters, learners and former members are consistent with each other.
    #[must_use]
    pub fn is_sound(&self) -> bool {
        let MemberSets { voters, outgoing, learners, learners_next, removed, suspended } = &*self.0;
        let has_valid_size = !voters.is_empty() && self.members().count() <= MEMBERS_MAX;
        let learners_do_not_vote = learners.is_disjoint(voters) && learners.is_disjoint(outgoing);
        let next_learners_are_outgoing =
            learners_next.is_subset(outgoing) && learners_next.is_disjoint(voters);
        // `outgoing` is exempt, because a voter that is being removed or suspended stays in it until joint consensus ends.
        let is_former_member = |node: &NodeId| removed.contains(node) || suspended.contains_key(node);
        let keeps_former_member = voters.iter().chain(learners).chain(learners_next).any(is_former_member);
        has_valid_size && learners_do_not_vote && next_learners_are_outgoing && !keeps_former_member
    }

    /// Returns the membership that results from applying `change` from a log entry of `term`.
    ///
    /// # Errors
    ///
    /// Fails if the change is invalid. Validation is deterministic, so every node ignores such a change.
    pub fn after(&self, change: &Change, term: Term) -> Result<Membership, ChangeError> {
        let mut sets = self.0.clone();
        let steps = match change {
            Change::Leave if self.is_joint() => {
                sets.outgoing.clear();
                sets.learners.append(&mut sets.learners_next);
                return Ok(Membership(sets));
            }
            Change::Leave => return Err(ChangeError::NotJoint),
            Change::Steps(_) if self.is_joint() => return Err(ChangeError::UnderWay),
            Change::Steps(steps) => steps,
        };
        let nodes: BTreeSet<NodeId> = steps.iter().map(|step| step.node()).collect();
        let names_node_twice = nodes.len() != steps.len();
        if steps.is_empty() || steps.len() > STEPS_MAX || names_node_twice {
            return Err(ChangeError::Steps);
        }
        if steps.len() > 1 {
            // Enter joint consensus.
            sets.outgoing.clone_from(self.voters());
        }
        for step in steps {
            sets.apply_step(*step, term)?;
        }
        let membership = Membership(sets);
        if membership.voters().is_empty() {
            return Err(ChangeError::NoVoters);
        }
        if membership.members().count() > MEMBERS_MAX {
            return Err(ChangeError::TooMany);
        }
        assert!(membership.is_sound(), "a valid change keeps the membership consistent: {membership:?}");
        Ok(membership)
    }

    /// Converts the membership into the configuration of raft-rs, with sorted lists.
    pub(super) fn to_raft(&self) -> ConfState {
        let to_ids = |set: &BTreeSet<NodeId>| set.iter().map(|node| node.value()).collect();
        ConfState {
            voters: to_ids(&self.0.voters),
            voters_outgoing: to_ids(&self.0.outgoing),
            learners: to_ids(&self.0.learners),
            learners_next: to_ids(&self.0.learners_next),
            ..ConfState::default()
        }
    }
}

impl MemberSets {
    fn contains(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.outgoing.contains(&node) || self.learners.contains(&node)
    }

    /// Applies one step of a change whose log entry has `term`.
    fn apply_step(&mut self, step: Step, term: Term) -> Result<(), ChangeError> {
        match step {
            Step::AddLearner(node) => {
                if self.removed.contains(&node) {
                    return Err(ChangeError::Removed(node));
                }
                if self.contains(node) {
                    return Err(ChangeError::Member(node));
                }
                if self.suspended.get(&node).is_some_and(|suspension_term| term <= *suspension_term) {
                    return Err(ChangeError::TooSoon(node));
                }
                self.suspended.remove(&node);
                self.learners.insert(node);
            }
            Step::Promote(node) => {
                if !self.learners.remove(&node) {
                    return Err(ChangeError::NotALearner(node));
                }
                self.voters.insert(node);
            }
            Step::Demote(node) => {
                if !self.voters.remove(&node) {
                    return Err(ChangeError::NotAVoter(node));
                }
                if self.outgoing.contains(&node) {
                    self.learners_next.insert(node);
                } else {
                    self.learners.insert(node);
                }
            }
            Step::Remove(node) => {
                let was_suspended = self.suspended.remove(&node).is_some();
                let was_member = self.remove_member(node);
                if !was_member && !was_suspended {
                    return Err(ChangeError::NotAMember(node));
                }
                self.removed.insert(node);
            }
            Step::Suspend(node) => {
                if !self.remove_member(node) {
                    return Err(ChangeError::NotAMember(node));
                }
                self.suspended.insert(node, term);
            }
        }
        Ok(())
    }

    /// Removes a voter or a learner. Returns whether the node was one.
    fn remove_member(&mut self, node: NodeId) -> bool {
        let was_voter = self.voters.remove(&node);
        let was_learner = self.learners.remove(&node);
        was_voter || was_learner
    }
}

impl Change {
    /// Creates a change that consists of one step.
    #[must_use]
    pub fn one(step: Step) -> Change {
        Change::Steps(vec![step])
    }

    /// Returns the nodes that the change removes or suspends.
    pub fn leavers(&self) -> impl Iterator<Item = NodeId> {
        self.steps().iter().filter_map(|step| match step {
            Step::Remove(node) | Step::Suspend(node) => Some(*node),
            Step::AddLearner(_) | Step::Promote(_) | Step::Demote(_) => None,
        })
    }

    /// Returns the learners that the change promotes.
    pub fn promoted(&self) -> impl Iterator<Item = NodeId> {
        self.steps().iter().filter_map(|step| match step {
            Step::Promote(node) => Some(*node),
            Step::AddLearner(_) | Step::Demote(_) | Step::Remove(_) | Step::Suspend(_) => None,
        })
    }

    /// Returns the voters that the change demotes.
    pub fn demoted(&self) -> impl Iterator<Item = NodeId> {
        self.steps().iter().filter_map(|step| match step {
            Step::Demote(node) => Some(*node),
            Step::AddLearner(_) | Step::Promote(_) | Step::Remove(_) | Step::Suspend(_) => None,
        })
    }

    fn steps(&self) -> &[Step] {
        match self {
            Change::Steps(steps) => steps,
            Change::Leave => &[],
        }
    }

    /// Converts the change for raft-rs, where an empty change leaves joint consensus.
    pub(super) fn to_raft(&self) -> ConfChangeV2 {
        let mut conf_change = ConfChangeV2::default();
        let Change::Steps(steps) = self else { return conf_change };
        if steps.len() > 1 {
            // Enter joint consensus, and keep raft-rs from leaving it automatically.
            conf_change.set_transition(ConfChangeTransition::Explicit);
        }
        conf_change.set_changes(steps.iter().map(|step| step.to_raft()).collect());
        conf_change
    }

    /// Encodes the change for the log in memory. raft-rs stores bytes, and its own format cannot express every
    /// step.
    pub(super) fn encode(&self) -> Vec<u8> {
        let Change::Steps(steps) = self else { return ENCODED_LEAVE.to_vec() };
        let mut bytes = Vec::with_capacity(steps.len() * STEP_BYTES);
        for step in steps {
            bytes.push(step.tag());
            bytes.extend(step.node().value().to_le_bytes());
        }
        bytes
    }

    /// Decodes the result of [`Change::encode`]. Returns `None` for any other bytes.
    pub(super) fn decode(bytes: &[u8]) -> Option<Change> {
        if bytes == ENCODED_LEAVE {
            return Some(Change::Leave);
        }
        let (encoded_steps, trailing_bytes) = bytes.as_chunks::<STEP_BYTES>();
        if !trailing_bytes.is_empty() {
            return None;
        }
        let steps = encoded_steps.iter().map(Step::decode).collect::<Option<Vec<Step>>>()?;
        Some(Change::Steps(steps))
    }
}

#[cfg(test)]
mod tests;
