//! The leader's part in [enrollment](crate::enrollment): it judges requests, gives IDs, and retires members that were replaced.
//!
//! No cluster can know that a silent disk is not in use elsewhere. So a machine that has lost its disk gets a new ID, and a mistake
//! costs the former member its place, not its data. It is removed when the newcomer has caught up, and it has been silent for
//! [`SILENCE`]. The controller then moves its replicas. If it has the only complete copy of a partition, it only loses its vote.

use core::time::Duration;
use std::collections::BTreeSet;

use crate::about;
use crate::enrollment::{Answer, Change, JoinRefusal, Newcomer, Order};
use crate::id::NodeId;
use crate::node::context::Context;
use crate::node::{Caller, Rejection, Reply};
use crate::raft::{self, MEMBERS_MAX};
use crate::session::Note;

/// Feature level from which all members understand the entries.
const ENROLLMENT: u16 = 4;
/// Time for which this leader must not have heard a member that is to be retired.
pub(super) const SILENCE: Duration = Duration::from_secs(30);
/// Maximum age of the last time in the log while a token is valid. A restart of all nodes prolongs it by this at most.
const TICK: Duration = Duration::from_secs(60);
/// Maximum length of a certificate, in bytes.
const CERTIFICATE_BYTES_MAX: usize = 16 * 1024;

/// Answers a node or an operator. `active` has the members that this leader has heard recently.
pub(in crate::node) fn answer_enrollment(
    cx: &mut Context,
    active: &BTreeSet<NodeId>,
    from: Caller,
    order: Order,
) -> Reply {
    let may = match &order {
        Order::Change(Change::Create { .. } | Change::Revoke(_)) | Order::Tokens => from == Caller::Operator,
        Order::Change(Change::Admit(..) | Change::Close(_) | Change::Tick) => false,
        Order::Change(Change::Certify(_, certificate)) => certificate.len() <= CERTIFICATE_BYTES_MAX,
        Order::Admit(_) | Order::Uncertified => true,
    };
    let answer = match order {
        _ if !may => return cx.reject(Rejection::Forbidden),
        Order::Uncertified => {
            let open = cx
                .cluster_state
                .enrollment()
                .admissions
                .iter()
                .filter(|(_, open)| open.certificate.is_none());
            Ok(Answer::Uncertified(open.map(|(node, open)| (*node, open.clone())).collect()))
        }
        _ if !cx.leads() => return cx.reject(cx.not_leader()),
        _ if !cx.has_applied_decisions() => Ok(Answer::Pending),
        _ if cx.metadata().feature_level() < ENROLLMENT => Err(JoinRefusal::FeatureLevel),
        Order::Tokens => {
            let now = cx.cluster_time().elapsed();
            Ok(Answer::Tokens(cx.cluster_state.enrollment().status(now)))
        }
        Order::Change(change) => enroll(cx, change),
        Order::Admit(newcomer) => admit_newcomer(cx, active, newcomer),
    };
    Reply::Answer { applied: cx.applied, answer: about::mark(&answer.unwrap_or_else(Answer::Refused)) }
}

fn admit_newcomer(
    cx: &mut Context,
    active: &BTreeSet<NodeId>,
    mut newcomer: Newcomer,
) -> Result<Answer, JoinRefusal> {
    let now = cx.cluster_time().elapsed();
    let (enrollment, directory) = (cx.cluster_state.enrollment(), cx.cluster_state.directory());
    let Some(membership) = cx.membership() else { return Ok(Answer::Pending) };
    if let Some((node, open)) = enrollment.admission_of(&newcomer) {
        let addresses = membership.members().filter_map(|member| cx.address_of(member));
        return Ok(Answer::Admitted(*node, open.certificate.clone(), addresses.collect()));
    }
    enrollment.check_token(now, &newcomer.token)?;
    let is_former = |member: &NodeId| {
        newcomer.replaces == Some(*member) || cx.address_of(*member).as_ref() == Some(&newcomer.address)
    };
    if let Some(running) = active.iter().copied().find(is_former) {
        return Err(JoinRefusal::StillAnswers(running));
    }
    newcomer.replaces = membership.members().filter(is_former).max();
    let gone = membership.removed().iter().chain(membership.suspended().keys()).copied();
    let known =
        membership.members().chain(gone).chain(directory.iter().map(|(node, _)| node)).chain(enrollment.last);
    let next = known.max().and_then(|last| NodeId::new(last.value().checked_add(1)?));
    let node = next.filter(|_| membership.members().count() < MEMBERS_MAX).ok_or(JoinRefusal::Full)?;
    enroll(cx, Change::Admit(node, newcomer))
}

/// Appends a change, unless the applied log has its effect already.
fn enroll(cx: &mut Context, change: Change) -> Result<Answer, JoinRefusal> {
    let now = cx.cluster_time();
    if !cx.cluster_state.enrollment().is_needed(now.elapsed(), &change)? {
        return Ok(Answer::Done);
    }
    cx.handle_raft(raft::Input::Note(Note::Enroll(Box::new(change)).seal(now)));
    cx.decided_at = cx.last_index();
    Ok(Answer::Pending)
}

/// Closes an admission that is complete, or records the time.
pub(super) fn tend_enrollment(cx: &mut Context) {
    if !is_enrolling(cx) || !cx.has_applied_decisions() {
        return;
    }
    let (now, logged) = (cx.cluster_time().elapsed(), cx.cluster_state.time().elapsed());
    let (Some(membership), enrollment) = (cx.membership(), cx.cluster_state.enrollment()) else {
        return;
    };
    let complete = enrollment.admissions.iter().find(|(node, open)| {
        membership.has_known(**node)
            && open.newcomer.replaces.is_none_or(|former| !membership.contains(former))
    });
    let is_due = enrollment.expiries(logged).fold(logged.saturating_add(TICK), Duration::min) <= now;
    if let Some(change) = complete.map(|(node, _)| Change::Close(*node)).or(is_due.then_some(Change::Tick)) {
        // Neither is ever refused.
        let _ = enroll(cx, change);
    }
}

/// Returns whether a node has a partition of which no other one is in sync.
pub(super) fn has_last_copy(cx: &Context, node: NodeId) -> bool {
    let mut held = cx.metadata().partitions_of(node).filter_map(|id| cx.metadata().partition(id));
    held.any(|partition| partition.in_sync.iter().all(|other| *other == node))
}

/// Returns whether the log has a valid token or an open admission.
pub(super) fn is_enrolling(cx: &Context) -> bool {
    let enrollment = cx.cluster_state.enrollment();
    !enrollment.admissions.is_empty()
        || enrollment.expiries(cx.cluster_state.time().elapsed()).next().is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::about::About;
    use crate::enrollment::token_id;
    use crate::kv::KeyValue;
    use crate::ledger::ClusterState;
    use crate::node::Request;
    use crate::node::tests::cluster::Cluster;
    use crate::raft::Step;

    const TOKEN: [u8; 32] = [7; 32];
    const SECOND: Duration = Duration::from_secs(1);

    fn order(cluster: &mut Cluster<KeyValue>, order: &Order) -> Answer {
        loop {
            let request = Request::QueryStale { query: About::Enroll(order.clone()).query() };
            let Reply::Answer { answer, .. } = cluster.ask(cluster.leader(), Caller::Operator, request)
            else {
                panic!("rejected")
            };
            match about::unmark(&answer).unwrap() {
                Answer::Pending => cluster.pass(SECOND / 100),
                answer @ (Answer::Done
                | Answer::Refused(_)
                | Answer::Admitted(..)
                | Answer::Tokens(_)
                | Answer::Uncertified(_)) => return answer,
            }
        }
    }

    fn create() -> Order {
        Order::Change(Change::Create { key: TOKEN, authority: [0; 20], uses: 2, lifetime: SECOND * 100 })
    }

    fn with_token() -> Cluster<KeyValue> {
        let mut cluster = Cluster::form(vec![KeyValue::default(); 3]);
        assert_eq!(order(&mut cluster, &create()), Answer::Done);
        cluster
    }

    /// Returns the ID of the newcomer with this key, at the address of this node.
    fn admit(cluster: &mut Cluster<KeyValue>, key: u8, at: u64) -> Result<u64, Answer> {
        let address = format!("node{at}:9093").parse().unwrap();
        let answer =
            order(cluster, &Order::Admit(Newcomer { token: TOKEN, key: [key; 32], address, replaces: None }));
        if let Answer::Admitted(node, ..) = answer { Ok(node.value()) } else { Err(answer) }
    }

    fn refused(reason: fn(String) -> JoinRefusal) -> Result<u64, Answer> {
        Err(Answer::Refused(reason(token_id(&TOKEN))))
    }

    #[test]
    fn a_key_takes_one_use_and_gets_one_id_that_no_member_ever_had() {
        let mut cluster = with_token();
        cluster.start(9, KeyValue::default()).unwrap();
        cluster.pass(SECOND * 5);
        let removal = Request::ChangeMembers(vec![Step::Remove(NodeId::new(9).unwrap())]);
        cluster.ask(cluster.leader(), Caller::Operator, removal);
        let ids = [1, 1, 2, 3, 2].map(|key| admit(&mut cluster, key, 20));
        assert_eq!(ids, [Ok(10), Ok(10), Ok(11), refused(JoinRefusal::UsedUp), Ok(11)]);
        let state = &cluster.nodes[&1].cx.cluster_state;
        assert_eq!(ClusterState::restore(&state.snapshot(b"")).unwrap().0, *state);
    }

    #[test]
    fn a_token_stays_expired_after_a_restart_of_all_nodes() {
        let mut cluster = with_token();
        cluster.pass(SECOND * 101);
        (1..=3).for_each(|node| drop(cluster.stop(node)));
        (1..=3).for_each(|node| cluster.start(node, KeyValue::default()).unwrap());
        cluster.pass(SECOND * 5);
        assert_eq!(admit(&mut cluster, 1, 4), refused(JoinRefusal::Expired));
    }

    #[test]
    fn only_an_operator_creates_tokens() {
        let mut cluster = Cluster::form(vec![KeyValue::default()]);
        for caller in [Caller::Client, Caller::Node(NodeId::new(1).unwrap())] {
            let request = Request::QueryStale { query: About::Enroll(create()).query() };
            assert_eq!(cluster.ask(1, caller, request), Reply::Rejected(Rejection::Forbidden));
        }
    }

    #[test]
    fn a_member_is_replaced_only_after_its_silence() {
        let mut cluster = with_token();
        let former = NodeId::new(if cluster.leader() == 3 { 2 } else { 3 }).unwrap();
        assert_eq!(
            admit(&mut cluster, 1, former.value()),
            Err(Answer::Refused(JoinRefusal::StillAnswers(former)))
        );
        cluster.stop(former.value());
        cluster.pass(SECOND * 3);
        assert_eq!(admit(&mut cluster, 1, former.value()), Ok(4));
        cluster.start(4, KeyValue::default()).unwrap();
        cluster.pass(SILENCE / 2);
        assert_eq!(cluster.nodes[&1].membership().unwrap().voters().len(), 4);
        cluster.pass(SILENCE);
        assert!(cluster.nodes[&1].membership().unwrap().removed().contains(&former));
        assert!(cluster.nodes[&1].cx.cluster_state.enrollment().admissions.is_empty());
    }
}
