//! The leader's side of [enrollment](crate::cluster_state::enrollment): it validates requests, assigns IDs and retires old members.
//!
//! A *joiner* is a node that asks to join with a token. Its *admission* is the replicated record of that join, and its
//! *predecessors* are the members that it replaces.
//!
//! A cluster cannot know that the disk of an unresponsive member is not in use elsewhere. A host that has lost its disk
//! therefore gets a new ID, and a mistake costs the predecessor its membership but not its data. Once the joiner has caught up
//! and the predecessor has been silent for [`retirement_delay`], one joint change promotes the joiner and *retires* (removes) the
//! predecessor. Promoting the joiner earlier would enlarge the quorum while a voter is down. The controller then moves the
//! replicas, and the admission stays open until the joiner has them.
//!
//! A predecessor with the only complete copy of a partition loses its vote and its other replicas, but stays a member. A
//! predecessor that responds again for [`retirement_delay`] is not replaced, and the joiner becomes an additional member. The
//! admission stays open until the predecessor is removed or has returned in this way, or until the joiner is removed.

use core::time::Duration;
use std::collections::BTreeSet;

use crate::base::features::{ADMISSION_UPDATES, JOIN_TOKENS};
use crate::base::id::NodeId;
use crate::base::knobs::Knob;
use crate::base::primitives::to_u64;
use crate::cluster_state::enrollment::{
    Admission, Change, EnrollmentRequest, EnrollmentResponse, JoinRefusal, JoinStage, JoiningNode,
    PendingJoin, ReplacedMember,
};
use crate::cluster_state::lineage::highest_node_id_of_lost_log;
use crate::cluster_state::session::ControlEntry;
use crate::node::context::Context;
use crate::node::protocol::request::NodeReply;
use crate::node::upgrades::features::is_raising_initial_feature_level;
use crate::node::{Rejection, Reply};
use crate::raft::{MEMBERS_MAX, Membership};

/// The [`retirement_delay`] in milliseconds, unless the simulator lowers it.
const RETIREMENT_DELAY_MILLIS: usize = 30_000;
/// Maximum interval between two *ticks*: entries that log the cluster time while a join token is valid. A restart of all nodes
/// prolongs the validity of a token by this at most.
const TICK_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum length of a certificate, in bytes.
const CERTIFICATE_BYTES_MAX: usize = 16 * 1024;

/// Returns the time for which a predecessor must be silent before the leader retires it.
pub(super) fn retirement_delay() -> Duration {
    Duration::from_millis(to_u64(Knob::ReplacementMillis.or(RETIREMENT_DELAY_MILLIS)))
}

/// Answers a member or an operator. `active_members` are the members from which this leader has had a message recently.
pub(in crate::node) fn answer_enrollment(
    cx: &mut Context,
    active_members: &BTreeSet<NodeId>,
    request: EnrollmentRequest,
) -> Reply {
    let result = match request {
        EnrollmentRequest::Change(Change::Certify(_, certificate))
            if certificate.len() > CERTIFICATE_BYTES_MAX =>
        {
            return cx.rejection_reply(Rejection::Forbidden);
        }
        EnrollmentRequest::Uncertified => Ok(EnrollmentResponse::Uncertified(uncertified_admissions(cx))),
        EnrollmentRequest::Preview(joiner) if cx.leader().is_some() => preview_admission(cx, &joiner),
        EnrollmentRequest::Preview(_) => return cx.rejection_reply(cx.not_leader_rejection()),
        // All other requests need a leader whose applied state is up to date, in a cluster that supports join tokens.
        _ if !cx.is_leader() => return cx.rejection_reply(cx.not_leader_rejection()),
        _ if !cx.has_applied_member_changes() || is_raising_initial_feature_level(cx) => {
            Ok(EnrollmentResponse::Pending)
        }
        _ if cx.metadata().feature_level() < JOIN_TOKENS => Err(JoinRefusal::FeatureLevel),
        EnrollmentRequest::Tokens => {
            let now = cx.cluster_time().elapsed();
            Ok(EnrollmentResponse::Tokens(cx.cluster_state.enrollment().token_statuses(now)))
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
    let response = result.unwrap_or_else(EnrollmentResponse::Refused);
    cx.encode_node_reply(&NodeReply::Enrollment(&response))
}

/// Returns the admissions whose joiners wait for a certificate, apart from those that the access policy revokes.
fn uncertified_admissions(cx: &Context) -> Vec<(NodeId, Admission)> {
    let mut uncertified = Vec::new();
    for (&joiner_id, admission) in cx.cluster_state.enrollment().admissions.iter() {
        if admission.certificate.is_none() && !cx.is_revoked_non_member(joiner_id) {
            uncertified.push((joiner_id, admission.clone()));
        }
    }
    uncertified
}

/// Checks that a joiner has a valid token, or else an earlier admission whose ID has never been that of a member.
fn check_joiner(cx: &Context, joiner: &JoiningNode) -> Result<(), JoinRefusal> {
    match previously_assigned_id(cx, joiner) {
        None if cx.metadata().feature_level() < JOIN_TOKENS => Err(JoinRefusal::FeatureLevel),
        None => cx.cluster_state.enrollment().check_token(cx.cluster_time().elapsed(), &joiner.token),
        Some(joiner_id) if cx.was_ever_member(joiner_id) => Err(JoinRefusal::KeyUsed(joiner_id)),
        Some(_) => Ok(()),
    }
}

/// Returns the ID of a joiner that has been admitted before.
fn previously_assigned_id(cx: &Context, joiner: &JoiningNode) -> Option<NodeId> {
    cx.cluster_state.enrollment().admission_of(joiner).map(|(joiner_id, _)| *joiner_id)
}

/// Returns the node that a joiner asks to replace. A joiner that asks again may name its own ID, which does not count.
fn requested_predecessor(cx: &Context, joiner: &JoiningNode) -> Option<NodeId> {
    let requested_id = joiner.replaces;
    if requested_id == previously_assigned_id(cx, joiner) { None } else { requested_id }
}

/// Returns the members, including suspended ones, that a joiner replaces.
fn replaced_members(cx: &Context, joiner: &JoiningNode) -> BTreeSet<NodeId> {
    let Some(membership) = cx.membership() else { return BTreeSet::new() };
    let mut members: BTreeSet<NodeId> =
        membership.members().chain(membership.suspended().keys().copied()).collect();
    let mut matching_members = members_matching_request(cx, &members, joiner);
    let Some(joiner_id) = previously_assigned_id(cx, joiner) else { return matching_members };

    // The joiner asks again. Its predecessors must have lower IDs than its own.
    matching_members.retain(|member| *member < joiner_id);
    let can_amend_admission = cx.metadata().feature_level() >= ADMISSION_UPDATES;
    if can_amend_admission && !matching_members.is_empty() {
        return matching_members;
    }
    // The joiner keeps what its admission records.
    let recorded_nodes = node_and_predecessors(cx, joiner_id);
    members.retain(|member| recorded_nodes.contains(member));
    members
}

/// Returns those of `members` that a joiner's request identifies, by their ID or by their address.
fn members_matching_request(
    cx: &Context,
    members: &BTreeSet<NodeId>,
    joiner: &JoiningNode,
) -> BTreeSet<NodeId> {
    let requested_nodes = match requested_predecessor(cx, joiner) {
        Some(predecessor) => node_and_predecessors(cx, predecessor),
        None => BTreeSet::new(),
    };
    // A member can lose its address when a joiner takes it over. If that joiner is lost too, only its admission still links
    // the member to the address.
    let enrollment = cx.cluster_state.enrollment();
    let admissions_at_address =
        enrollment.admissions.iter().filter(|(_, admission)| admission.joiner.address == joiner.address);
    let former_address_holders: BTreeSet<NodeId> =
        admissions_at_address.flat_map(|(node, _)| enrollment.predecessors(*node)).collect();
    let is_match = |member: &NodeId| match cx.address_of(*member) {
        Some(address) => requested_nodes.contains(member) || address == joiner.address,
        None if requested_nodes.is_empty() => former_address_holders.contains(member),
        None => requested_nodes.contains(member),
    };
    members.iter().copied().filter(is_match).collect()
}

fn node_and_predecessors(cx: &Context, node: NodeId) -> BTreeSet<NodeId> {
    cx.cluster_state.enrollment().predecessors(node).chain([node]).collect()
}

/// Checks a request to join without admitting the joiner, and names the member that it would replace.
fn preview_admission(cx: &Context, joiner: &JoiningNode) -> Result<EnrollmentResponse, JoinRefusal> {
    check_joiner(cx, joiner)?;
    let enrollment = cx.cluster_state.enrollment();
    let replaced_ids = replaced_members(cx, joiner);
    let requested_id = requested_predecessor(cx, joiner);
    if let Some(predecessor) = requested_id {
        let highest_assigned_id = enrollment.last;
        let may_have_been_admitted = highest_assigned_id.is_some_and(|highest_id| predecessor <= highest_id);
        if !cx.was_ever_member(predecessor) && !may_have_been_admitted {
            return Err(JoinRefusal::NoSuchNode(predecessor));
        }
    }
    // Below this feature level, a joiner that asks again cannot change its address or its predecessor.
    if let Some((joiner_id, admission)) = enrollment.admission_of(joiner)
        && cx.metadata().feature_level() < ADMISSION_UPDATES
    {
        let is_new_predecessor = |member| cx.is_member(member) && !replaced_ids.contains(&member);
        if admission.joiner.address != joiner.address || requested_id.is_some_and(is_new_predecessor) {
            return Err(JoinRefusal::NotCorrectable(*joiner_id));
        }
    }
    // The highest ID is that of the direct predecessor.
    let Some(&predecessor) = replaced_ids.last() else { return Ok(EnrollmentResponse::Preview(None)) };
    // The directory alone does not show who votes: a standby that has replaced a voter is still listed as a standby.
    let is_unlisted_or_listed_as_voter = cx.listing_of(predecessor).is_none_or(|listing| listing.votes);
    Ok(EnrollmentResponse::Preview(Some(ReplacedMember {
        node: predecessor,
        votes: cx.is_voter(predecessor) || is_unlisted_or_listed_as_voter,
        rack: cx.metadata().node(predecessor).and_then(|record| record.rack.clone()),
    })))
}

/// Opens an admission for a joiner. If the joiner has one already, confirms or amends that admission.
fn admit_joiner(
    cx: &mut Context,
    active_members: &BTreeSet<NodeId>,
    mut joiner: JoiningNode,
) -> Result<EnrollmentResponse, JoinRefusal> {
    let membership = cx.membership().expect("only a leader admits a node");
    check_joiner(cx, &joiner)?;
    let earlier_admission = cx.cluster_state.enrollment().admission_of(&joiner);
    let replaced_ids = replaced_members(cx, &joiner);
    // The admission records only the direct predecessor, which has the highest ID.
    let direct_predecessor = replaced_ids.last().copied();
    let earlier_predecessor = earlier_admission.and_then(|(_, admission)| admission.joiner.replaces);
    joiner.replaces = direct_predecessor.or(earlier_predecessor);
    if let Some((&joiner_id, admission)) = earlier_admission {
        // The admission keeps the token that has opened it.
        joiner.token = admission.joiner.token;
        let can_amend_admission = cx.metadata().feature_level() >= ADMISSION_UPDATES;
        if admission.joiner == joiner || !can_amend_admission {
            let member_addresses = membership.members().filter_map(|member| cx.address_of(member)).collect();
            return Ok(EnrollmentResponse::Admitted(
                joiner_id,
                admission.certificate.clone(),
                member_addresses,
            ));
        }
    }
    if let Some(active_predecessor) = active_members.intersection(&replaced_ids).next() {
        return Err(JoinRefusal::StillAnswers(*active_predecessor));
    }
    if let Some((&joiner_id, _)) = earlier_admission {
        return append_enrollment_change(cx, Change::Amend(joiner_id, joiner));
    }
    if membership.members().count() >= MEMBERS_MAX {
        return Err(JoinRefusal::Full);
    }
    let joiner_id = next_unused_id(cx, membership).ok_or(JoinRefusal::Full)?;
    append_enrollment_change(cx, Change::Admit(joiner_id, joiner))
}

/// Returns the lowest ID that is not revoked, and is above all IDs that the cluster may have used. `None` if the IDs are exhausted.
fn next_unused_id(cx: &Context, membership: &Membership) -> Option<NodeId> {
    let departed_ids = membership.removed().iter().chain(membership.suspended().keys()).copied();
    let listed_ids = cx.cluster_state.directory().iter().map(|(node, _)| node);
    let highest_assigned_id = cx.cluster_state.enrollment().last;
    let known_ids = membership.members().chain(departed_ids).chain(listed_ids).chain(highest_assigned_id);
    // A forced recovery or a restore may have lost the entries that assigned further IDs.
    let highest_id_in_lost_log = highest_node_id_of_lost_log(cx.applied);
    let mut candidate = known_ids.chain(highest_id_in_lost_log).max()?;
    loop {
        candidate = NodeId::new(candidate.value().checked_add(1)?)?;
        if !cx.is_revoked_non_member(candidate) {
            return Some(candidate);
        }
    }
}

/// Returns the open admissions that are neither complete nor cancelled.
pub(in crate::node) fn pending_joins(cx: &Context) -> Vec<PendingJoin> {
    let Some(membership) = cx.membership() else { return Vec::new() };
    let enrollment = cx.cluster_state.enrollment();
    let mut joins = Vec::new();
    for (&joiner_id, admission) in enrollment.admissions.iter() {
        if membership.removed().contains(&joiner_id) {
            continue;
        }
        let predecessors: Vec<NodeId> = enrollment.predecessors(joiner_id).collect();
        let has_joined = membership.has_known(joiner_id);
        if has_joined && predecessors.is_empty() {
            continue;
        }
        let stage = if !has_joined {
            if admission.certificate.is_none() { JoinStage::Certificate } else { JoinStage::Start }
        } else if predecessors.iter().any(|predecessor| membership.is_member_or_suspended(*predecessor)) {
            JoinStage::Retirement
        } else {
            JoinStage::Replicas
        };
        let address = admission.joiner.address.clone();
        joins.push(PendingJoin { node: joiner_id, address, replaces: predecessors, stage });
    }
    joins
}

/// Appends a change to the log, unless the applied state has its effect already.
fn append_enrollment_change(cx: &mut Context, change: Change) -> Result<EnrollmentResponse, JoinRefusal> {
    let now = cx.cluster_time().elapsed();
    if !cx.cluster_state.enrollment().would_have_effect(now, &change)? {
        return Ok(EnrollmentResponse::Done);
    }
    cx.propose_control_entry(ControlEntry::Enroll(Box::new(change)));
    // The next change waits until this one is applied.
    cx.last_member_change_index = cx.last_index();
    Ok(EnrollmentResponse::Pending)
}

/// Closes an admission that is complete, prolongs one whose predecessor is still missing, or logs the cluster time.
///
/// `continuously_active_members` are the members that have been active throughout the last [`retirement_delay`].
pub(super) fn review_enrollment(cx: &mut Context, continuously_active_members: &BTreeSet<NodeId>) {
    if !has_open_enrollment(cx) || !cx.has_applied_member_changes() {
        return;
    }
    let membership = cx.membership().expect("only a leader plans a review");
    let change = if let Some(joiner_id) = completed_joiner(cx, membership, continuously_active_members) {
        Change::Close(joiner_id)
    } else if let Some(prolongation) = plan_prolongation(cx, membership, continuously_active_members) {
        prolongation
    } else if is_tick_due(cx) {
        Change::Tick
    } else {
        return;
    };
    // None of these three changes is ever refused.
    let _ = append_enrollment_change(cx, change);
}

/// Returns a joiner that has become a member, and each of whose predecessors has either returned, or is removed and has handed
/// over its replicas.
fn completed_joiner(
    cx: &Context,
    membership: &Membership,
    continuously_active_members: &BTreeSet<NodeId>,
) -> Option<NodeId> {
    let enrollment = cx.cluster_state.enrollment();
    enrollment.admissions.keys().copied().find(|&joiner_id| {
        let has_returned_or_handed_over = |predecessor: NodeId| {
            if membership.is_member_or_suspended(predecessor) {
                continuously_active_members.contains(&predecessor)
            } else {
                !has_replicas_to_move(cx, predecessor, joiner_id)
            }
        };
        let has_joined = membership.has_known(joiner_id);
        has_joined && enrollment.predecessors(joiner_id).all(has_returned_or_handed_over)
    })
}

/// Returns the change that prolongs an admission that expires soon, although a predecessor has neither left nor returned.
fn plan_prolongation(
    cx: &Context,
    membership: &Membership,
    continuously_active_members: &BTreeSet<NodeId>,
) -> Option<Change> {
    if cx.metadata().feature_level() < ADMISSION_UPDATES {
        return None;
    }
    let now = cx.cluster_time().elapsed();
    let enrollment = cx.cluster_state.enrollment();
    let is_unresponsive_member = |predecessor: NodeId| {
        membership.is_member_or_suspended(predecessor) && !continuously_active_members.contains(&predecessor)
    };
    // The admission of a removed joiner is still needed if it links a later joiner to earlier predecessors.
    let remaining_joiners = enrollment.admissions.keys().filter(|node| !membership.removed().contains(node));
    let needed_ids: BTreeSet<NodeId> =
        remaining_joiners.flat_map(|node| enrollment.predecessors(*node).chain([*node])).collect();
    for (&joiner_id, admission) in enrollment.admissions.iter() {
        let awaits_retirement = enrollment.predecessors(joiner_id).any(is_unresponsive_member);
        if needed_ids.contains(&joiner_id) && awaits_retirement && admission.expires_soon(now) {
            // An amendment restarts the lifetime, even if it changes nothing else.
            return Some(Change::Amend(joiner_id, admission.joiner.clone()));
        }
    }
    None
}

/// Returns whether to log the cluster time: its last entry is [`TICK_INTERVAL`] old, or a token has expired since that entry.
fn is_tick_due(cx: &Context) -> bool {
    let now = cx.cluster_time().elapsed();
    let logged_time = cx.cluster_state.time().elapsed();
    let mut token_expiries = cx.cluster_state.enrollment().valid_token_expiries(logged_time);
    let has_token_expired = token_expiries.any(|expires_at| expires_at <= now);
    has_token_expired || logged_time.saturating_add(TICK_INTERVAL) <= now
}

/// Returns whether a node hosts a partition that has no in-sync replica on any other node.
pub(super) fn has_last_in_sync_replica(cx: &Context, node: NodeId) -> bool {
    let mut hosted_partitions =
        cx.metadata().partitions_of(node).filter_map(|id| cx.metadata().partition(id));
    hosted_partitions.any(|partition| partition.in_sync.iter().all(|replica| *replica == node))
}

/// Returns whether a predecessor hosts a partition that has a leader to copy from, and of which the joiner has no in-sync replica.
pub(in crate::node) fn has_replicas_to_move(cx: &Context, predecessor: NodeId, joiner_id: NodeId) -> bool {
    let mut hosted_partitions =
        cx.metadata().partitions_of(predecessor).filter_map(|id| cx.metadata().partition(id));
    hosted_partitions.any(|partition| partition.leader.is_some() && !partition.in_sync.contains(&joiner_id))
}

/// Returns the learners that a member replaces. The controller can move their replicas before they are removed.
pub(in crate::node) fn superseded_learners(cx: &Context) -> BTreeSet<NodeId> {
    let Some(membership) = cx.membership() else { return BTreeSet::new() };
    let enrollment = cx.cluster_state.enrollment();
    let joined_nodes = enrollment.admissions.keys().filter(|node| membership.contains(**node));
    let predecessors = joined_nodes.flat_map(|node| enrollment.predecessors(*node));
    predecessors.filter(|predecessor| membership.learners().contains(predecessor)).collect()
}

/// Returns whether the log has a valid token or an open admission.
pub(super) fn has_open_enrollment(cx: &Context) -> bool {
    let enrollment = cx.cluster_state.enrollment();
    !enrollment.admissions.is_empty()
        || enrollment.valid_token_expiries(cx.cluster_state.time().elapsed()).next().is_some()
}

#[cfg(test)]
mod tests;
