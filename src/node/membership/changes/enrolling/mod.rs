//! The leader's side of [enrollment](crate::cluster_state::enrollment): it validates requests, assigns IDs and retires old members.
//!
//! A cluster cannot know that the disk of an unresponsive member is not in use elsewhere. A host that has lost its disk
//! therefore gets a new ID, and a mistake costs the former member its membership but not its data. Once the joining
//! node has caught up and the former member has been silent for [`retirement_delay`], one joint change promotes the joining node
//! and removes the former member. Promoting it earlier would enlarge the quorum while a voter is down. The controller
//! then moves the replicas, and the admission stays open until the joining node has them.
//!
//! A former member with the only complete copy of a partition loses its vote and its other replicas, but stays a
//! member. A former member that responds again for [`retirement_delay`] is not replaced, and the joining node becomes an
//! additional member. A replacement stays open until one of these has happened, or until the joining node is removed.

use core::time::Duration;
use std::collections::BTreeSet;

use crate::base::features::{ADMISSION_UPDATES, JOIN_TOKENS};
use crate::base::id::NodeId;
use crate::base::knobs::Knob;
use crate::base::primitives::to_u64;
use crate::cluster_state::enrollment::{
    Change, EnrollmentRequest, EnrollmentResponse, JoinRefusal, JoinStage, JoiningNode, PendingJoin,
    ReplacedMember,
};
use crate::cluster_state::lineage::highest_id_of_lost_log;
use crate::cluster_state::session::ControlEntry;
use crate::node::context::Context;
use crate::node::protocol::request::NodeReply;
use crate::node::upgrades::features::is_raising_initial_feature_level;
use crate::node::{Rejection, Reply};
use crate::raft::{self, MEMBERS_MAX};

/// Time for which this leader must not have heard a member that is to be retired, in milliseconds.
const RETIREMENT_DELAY_MILLIS: usize = 30_000;
/// Maximum interval at which the leader logs the cluster time while a join token is valid. A restart of all nodes prolongs
/// the validity of a token by this at most.
const TICK_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum length of a certificate, in bytes.
const CERTIFICATE_BYTES_MAX: usize = 16 * 1024;

/// Returns the time for which this leader must not have heard a member that is to be retired.
pub(super) fn retirement_delay() -> Duration {
    Duration::from_millis(to_u64(Knob::ReplacementMillis.or(RETIREMENT_DELAY_MILLIS)))
}

/// Answers a member or an operator. `active_members` has the members that this leader has heard recently.
pub(in crate::node) fn answer_enrollment(
    cx: &mut Context,
    active_members: &BTreeSet<NodeId>,
    request: EnrollmentRequest,
) -> Reply {
    let response = match request {
        EnrollmentRequest::Change(Change::Certify(_, certificate))
            if certificate.len() > CERTIFICATE_BYTES_MAX =>
        {
            return cx.rejection_reply(Rejection::Forbidden);
        }
        EnrollmentRequest::Uncertified => {
            let admissions = cx.cluster_state.enrollment().admissions.iter();
            let uncertified = admissions.filter(|(node, admission)| {
                admission.certificate.is_none() && !cx.is_revoked_non_member(**node)
            });
            Ok(EnrollmentResponse::Uncertified(
                uncertified.map(|(node, admission)| (*node, admission.clone())).collect(),
            ))
        }
        EnrollmentRequest::Preview(joiner) if cx.leader().is_some() => preview(cx, &joiner),
        EnrollmentRequest::Preview(_) => return cx.rejection_reply(cx.not_leader_rejection()),
        _ if !cx.is_leader() => return cx.rejection_reply(cx.not_leader_rejection()),
        _ if !cx.has_applied_voting_decisions() || is_raising_initial_feature_level(cx) => {
            Ok(EnrollmentResponse::Pending)
        }
        _ if cx.metadata().feature_level() < JOIN_TOKENS => Err(JoinRefusal::FeatureLevel),
        EnrollmentRequest::Tokens => {
            let now = cx.cluster_time().elapsed();
            Ok(EnrollmentResponse::Tokens(cx.cluster_state.enrollment().status(now)))
        }
        EnrollmentRequest::Change(change) => append_enrollment_change(cx, change),
        EnrollmentRequest::Admit(_) if cx.has_access_control() => Ok(EnrollmentResponse::NeedsProof),
        EnrollmentRequest::AdmitProved(joiner, proof) if !joiner.is_proved_by(&proof) => {
            Err(JoinRefusal::Forged)
        }
        EnrollmentRequest::Admit(joiner) | EnrollmentRequest::AdmitProved(joiner, _) => {
            admit_joiner(cx, active_members, joiner)
        }
    };
    cx.encode_node_reply(&NodeReply::Enrollment(&response.unwrap_or_else(EnrollmentResponse::Refused)))
}

/// Checks that a joining node may apply. Returns its ID if it has been admitted before.
fn check_joiner(cx: &Context, joiner: &JoiningNode) -> Result<Option<NodeId>, JoinRefusal> {
    let enrollment = cx.cluster_state.enrollment();
    match enrollment.admission_of(joiner) {
        None if cx.metadata().feature_level() < JOIN_TOKENS => Err(JoinRefusal::FeatureLevel),
        None => enrollment.check_token(cx.cluster_time().elapsed(), &joiner.token).map(|()| None),
        Some((node, _)) if cx.was_ever_member(*node) => Err(JoinRefusal::KeyUsed(*node)),
        Some((node, _)) => Ok(Some(*node)),
    }
}

/// Returns the members that a joining node replaces. One that applies again keeps its predecessor unless it has another.
fn replaced_members(cx: &Context, joiner: &JoiningNode) -> BTreeSet<NodeId> {
    let enrollment = cx.cluster_state.enrollment();
    let with_predecessors = |node: NodeId| enrollment.predecessors(node).chain([node]);
    // The ID that the joiner was given if it has applied before.
    let assigned_id = enrollment.admission_of(joiner).map(|(node, _)| *node);
    let requested_members: BTreeSet<NodeId> = match joiner.replaces {
        Some(requested_predecessor) if Some(requested_predecessor) != assigned_id => {
            with_predecessors(requested_predecessor).collect()
        }
        Some(_) | None => BTreeSet::new(),
    };
    // An earlier joiner at the same address passes its predecessors on to this one.
    let admissions_at_address =
        enrollment.admissions.iter().filter(|(_, admission)| admission.joiner.address == joiner.address);
    let inherited_members: BTreeSet<NodeId> =
        admissions_at_address.flat_map(|(node, _)| enrollment.predecessors(*node)).collect();
    let is_replaced = |member: &NodeId| match cx.address_of(*member) {
        Some(address) => requested_members.contains(member) || address == joiner.address,
        // A member that is not listed loses its address when a joining node answers there, and that node may be lost, too.
        None if requested_members.is_empty() => inherited_members.contains(member),
        None => requested_members.contains(member),
    };
    let Some(membership) = cx.membership() else { return BTreeSet::new() };
    let members_and_suspended = || membership.members().chain(membership.suspended().keys().copied());
    // The predecessors of a node have lower IDs.
    let precedes_joiner = |member: NodeId| assigned_id.is_none_or(|joiner_id| member < joiner_id);
    let replaced_ids: BTreeSet<NodeId> =
        members_and_suspended().filter(|member| is_replaced(member) && precedes_joiner(*member)).collect();
    match assigned_id {
        Some(joiner_id) if replaced_ids.is_empty() || cx.metadata().feature_level() < ADMISSION_UPDATES => {
            members_and_suspended()
                .filter(|member| with_predecessors(joiner_id).any(|predecessor| predecessor == *member))
                .collect()
        }
        Some(_) | None => replaced_ids,
    }
}

fn preview(cx: &Context, joiner: &JoiningNode) -> Result<EnrollmentResponse, JoinRefusal> {
    let assigned_id = check_joiner(cx, joiner)?;
    let enrollment = cx.cluster_state.enrollment();
    let replaced_members = replaced_members(cx, joiner);
    // A node that applies again may name its own ID.
    let requested_predecessor = if joiner.replaces == assigned_id { None } else { joiner.replaces };
    if let Some(requested_predecessor) = requested_predecessor
        && !cx.was_ever_member(requested_predecessor)
        && enrollment.last.is_none_or(|last_assigned_id| requested_predecessor > last_assigned_id)
    {
        return Err(JoinRefusal::NoSuchNode(requested_predecessor));
    }
    if let Some((node, admission)) = enrollment.admission_of(joiner)
        && cx.metadata().feature_level() < ADMISSION_UPDATES
    {
        let is_new_predecessor = |member| cx.is_member(member) && !replaced_members.contains(&member);
        if admission.joiner.address != joiner.address || requested_predecessor.is_some_and(is_new_predecessor)
        {
            return Err(JoinRefusal::NotCorrectable(*node));
        }
    }
    // The listing alone does not show who votes: a standby that has replaced a voter is still listed as a standby.
    let replaced_member = replaced_members.last().map(|node| ReplacedMember {
        node: *node,
        votes: cx.is_voter(*node) || cx.listing_of(*node).is_none_or(|listing| listing.votes),
        rack: cx.metadata().node(*node).and_then(|record| record.rack.clone()),
    });
    Ok(EnrollmentResponse::Preview(replaced_member))
}

fn admit_joiner(
    cx: &mut Context,
    active_members: &BTreeSet<NodeId>,
    mut joiner: JoiningNode,
) -> Result<EnrollmentResponse, JoinRefusal> {
    let enrollment = cx.cluster_state.enrollment();
    let directory = cx.cluster_state.directory();
    let membership = cx.membership().expect("only a leader admits a node");
    let earlier_admission = match check_joiner(cx, &joiner)? {
        Some(node) => enrollment.admissions.get(&node).map(|admission| (node, admission)),
        None => None,
    };
    let replaced_members = replaced_members(cx, &joiner);
    let earlier_predecessor = earlier_admission.and_then(|(_, admission)| admission.joiner.replaces);
    joiner.replaces = replaced_members.last().copied().or(earlier_predecessor);
    if let Some((node, admission)) = earlier_admission {
        joiner.token = admission.joiner.token;
        if admission.joiner == joiner || cx.metadata().feature_level() < ADMISSION_UPDATES {
            let addresses = membership.members().filter_map(|member| cx.address_of(member));
            return Ok(EnrollmentResponse::Admitted(
                node,
                admission.certificate.clone(),
                addresses.collect(),
            ));
        }
    }
    if let Some(active_member) = active_members.intersection(&replaced_members).next() {
        return Err(JoinRefusal::StillAnswers(*active_member));
    }
    if let Some((node, _)) = earlier_admission {
        return append_enrollment_change(cx, Change::Amend(node, joiner));
    }
    let departed_ids = membership.removed().iter().chain(membership.suspended().keys()).copied();
    let known_ids = membership
        .members()
        .chain(departed_ids)
        .chain(directory.iter().map(|(node, _)| node))
        .chain(enrollment.last);
    let highest_id_in_lost_log = highest_id_of_lost_log(cx.applied);
    let highest_used_id = known_ids.chain(highest_id_in_lost_log).max();
    let next_id = |node: &NodeId| NodeId::new(node.value().checked_add(1)?);
    let mut unused_ids = core::iter::successors(highest_used_id, next_id).skip(1);
    if membership.members().count() >= MEMBERS_MAX {
        return Err(JoinRefusal::Full);
    }
    let node = unused_ids.find(|node| !cx.is_revoked_non_member(*node)).ok_or(JoinRefusal::Full)?;
    append_enrollment_change(cx, Change::Admit(node, joiner))
}

/// Returns the open admissions that are neither complete nor cancelled.
pub(in crate::node) fn pending_joins(cx: &Context) -> Vec<PendingJoin> {
    let Some(membership) = cx.membership() else { return Vec::new() };
    let enrollment = cx.cluster_state.enrollment();
    let mut joins = Vec::new();
    for (node, admission) in enrollment.admissions.iter() {
        if membership.removed().contains(node) {
            continue;
        }
        let replaces: Vec<NodeId> = enrollment.predecessors(*node).collect();
        let stage = if !membership.has_known(*node) {
            if admission.certificate.is_none() { JoinStage::Certificate } else { JoinStage::Start }
        } else if replaces.is_empty() {
            continue;
        } else if replaces.iter().any(|predecessor| membership.is_member_or_suspended(*predecessor)) {
            JoinStage::Retirement
        } else {
            JoinStage::Replicas
        };
        joins.push(PendingJoin { node: *node, address: admission.joiner.address.clone(), replaces, stage });
    }
    joins
}

/// Appends a change, unless the applied log has its effect already.
fn append_enrollment_change(cx: &mut Context, change: Change) -> Result<EnrollmentResponse, JoinRefusal> {
    let now = cx.cluster_time();
    if !cx.cluster_state.enrollment().would_have_effect(now.elapsed(), &change)? {
        return Ok(EnrollmentResponse::Done);
    }
    cx.handle_raft(raft::Input::Note(ControlEntry::Enroll(Box::new(change)).seal(now)));
    cx.last_decision_index = cx.last_index();
    Ok(EnrollmentResponse::Pending)
}

/// Closes an admission that is complete, prolongs one whose former member is still missing, or records the time.
///
/// `continuously_active_members` has the members that have answered throughout the last [`retirement_delay`].
pub(super) fn review_enrollment(cx: &mut Context, continuously_active_members: &BTreeSet<NodeId>) {
    if !has_open_enrollment(cx) || !cx.has_applied_voting_decisions() {
        return;
    }
    let now = cx.cluster_time().elapsed();
    let logged_time = cx.cluster_state.time().elapsed();
    let membership = cx.membership().expect("only a leader plans a review");
    let enrollment = cx.cluster_state.enrollment();
    let is_replacement_settled = |node: NodeId, predecessor: NodeId| {
        if membership.is_member_or_suspended(predecessor) {
            continuously_active_members.contains(&predecessor)
        } else {
            !has_replicas_to_move(cx, predecessor, node)
        }
    };
    let completed_node = enrollment.admissions.keys().find(|node| {
        membership.has_known(**node)
            && enrollment.predecessors(**node).all(|predecessor| is_replacement_settled(**node, predecessor))
    });
    // The time is logged at the first expiry, and at least once in each interval.
    let next_tick_at = enrollment
        .valid_token_expiries(logged_time)
        .fold(logged_time.saturating_add(TICK_INTERVAL), Duration::min);
    let is_unresponsive_member = |predecessor: NodeId| {
        membership.is_member_or_suspended(predecessor) && !continuously_active_members.contains(&predecessor)
    };
    // The admission of a removed node still links its successor to its predecessors.
    let joining_nodes = enrollment.admissions.keys().filter(|node| !membership.removed().contains(node));
    let linked_nodes: BTreeSet<NodeId> =
        joining_nodes.flat_map(|node| enrollment.predecessors(*node).chain([*node])).collect();
    let expiring_admission = enrollment.admissions.iter().find(|(node, admission)| {
        let is_awaited =
            linked_nodes.contains(node) && enrollment.predecessors(**node).any(is_unresponsive_member);
        is_awaited && admission.expires_soon(now) && cx.metadata().feature_level() >= ADMISSION_UPDATES
    });
    let change = if let Some(node) = completed_node {
        Change::Close(*node)
    } else if let Some((node, admission)) = expiring_admission {
        Change::Amend(*node, admission.joiner.clone())
    } else if next_tick_at <= now {
        Change::Tick
    } else {
        return;
    };
    // None of these three changes is ever refused.
    let _ = append_enrollment_change(cx, change);
}

/// Returns whether a node has a partition of which no other one is in sync.
pub(super) fn has_last_copy(cx: &Context, node: NodeId) -> bool {
    let mut hosted_partitions =
        cx.metadata().partitions_of(node).filter_map(|id| cx.metadata().partition(id));
    hosted_partitions.any(|partition| partition.in_sync.iter().all(|replica| *replica == node))
}

/// Returns whether a former member has a replica that its successor can still take over.
pub(in crate::node) fn has_replicas_to_move(cx: &Context, predecessor: NodeId, joiner_id: NodeId) -> bool {
    let mut hosted_partitions =
        cx.metadata().partitions_of(predecessor).filter_map(|id| cx.metadata().partition(id));
    hosted_partitions.any(|partition| partition.leader.is_some() && !partition.in_sync.contains(&joiner_id))
}

/// Returns the members without a vote whose successors are members. Their replicas need not wait for their removal.
pub(in crate::node) fn superseded_learners(cx: &Context) -> BTreeSet<NodeId> {
    let Some(membership) = cx.membership() else { return BTreeSet::new() };
    let enrollment = cx.cluster_state.enrollment();
    let joined_nodes = enrollment.admissions.keys().filter(|node| membership.contains(**node));
    let replaced_members = joined_nodes.flat_map(|node| enrollment.predecessors(*node));
    replaced_members.filter(|predecessor| membership.learners().contains(predecessor)).collect()
}

/// Returns whether the log has a valid token or an open admission.
pub(super) fn has_open_enrollment(cx: &Context) -> bool {
    let enrollment = cx.cluster_state.enrollment();
    !enrollment.admissions.is_empty()
        || enrollment.valid_token_expiries(cx.cluster_state.time().elapsed()).next().is_some()
}

#[cfg(test)]
mod tests;
