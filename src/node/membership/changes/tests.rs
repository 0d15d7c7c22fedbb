//! What a leader does for members and newcomers, on one node of two that is fed by hand.
#![expect(clippy::wildcard_enum_match_arm, reason = "few outputs matter here")]

use core::assert_matches;

use super::*;
use crate::application::kv::KeyValue;
use crate::base::id::BootId;
use crate::base::machine::Machine as _;
use crate::formation::Refusal;
use crate::node::tests::{
    catch_up, elected, formed, formed_at, hear, id, leader, messages, settle, start, told_by_2,
};
use crate::node::{CallId, Input, Life, Node};
use crate::node::{Message, Notice};
use crate::raft::Body;

fn listing(number: u64, token: u64) -> Listing {
    Listing { address: format!("node{number}:9093").parse().unwrap(), token: Token::new(token), votes: true }
}

fn announce(node: &mut Node<KeyValue>, from: u64, message: Message) -> Vec<Output> {
    node.handle(node.core.cx.now, Input::Message { from: id(from), message });
    let outputs = settle(node);
    catch_up(node);
    outputs
}

fn says(number: u64, token: u64, life: Life, proves: Option<CallId>) -> Message {
    Message::Announce { listing: listing(number, token), life, proves }
}

fn notices(outputs: &[Output]) -> Vec<Notice> {
    let notice = |message: &Message| match message {
        Message::Notice { notice, .. } => Some(notice.clone()),
        _ => None,
    };
    messages(outputs).into_iter().filter_map(notice).collect()
}

#[test]
fn joining_node_is_listed_then_added_then_sent_a_newer_snapshot() {
    let mut node = leader();
    catch_up(&mut node);
    let hello = || says(7, 5, Life::New, None);
    assert_eq!(notices(&announce(&mut node, 7, hello())), [Notice::Noted { begins: None }]);
    assert_eq!(node.core.cx.cluster_state.directory().find(id(7)), Some(&listing(7, 5)));
    assert!(!node.membership().unwrap().contains(id(7)));
    announce(&mut node, 7, hello());
    assert!(node.membership().unwrap().learners().contains(&id(7)));
    let added = node.indexes().unwrap().applied;
    let outputs = announce(&mut node, 7, hello());
    assert_eq!(notices(&outputs), [Notice::Noted { begins: Some(added) }]);
    let outputs = announce(&mut node, 7, hello());
    let at = messages(&outputs).into_iter().find_map(|message| match message {
        Message::Transfer(crate::node::SnapshotMessage::Part { parcel, .. }) => Some(parcel.at.index),
        _ => None,
    });
    assert!(at.is_some_and(|at| at >= added), "{outputs:?}");
}

#[test]
fn member_with_different_disk_is_rejected_unless_it_reports_damage() {
    let mut node = leader();
    catch_up(&mut node);
    let refused = Notice::Refused(Refusal::OtherDisk { peer: id(1) });
    assert_eq!(notices(&told_by_2(&mut node, says(2, 5, Life::New, None))), [refused]);
    assert!(node.membership().unwrap().contains(id(2)));
}

#[test]
fn member_needed_for_quorum_is_not_removed() {
    let mut node = leader();
    catch_up(&mut node);
    let outputs = told_by_2(&mut node, says(2, 5, Life::Damaged, None));
    assert_matches!(&notices(&outputs)[..], [Notice::Refused(Refusal::NotTakenIn { .. })], "{outputs:?}");
}

fn leader_of_three() -> Node<KeyValue> {
    let mut node = leader();
    catch_up(&mut node);
    with_third_voter(&mut node);
    node
}

/// A third voter, so that there is a majority without it.
fn with_third_voter(node: &mut Node<KeyValue>) {
    for step in [Step::AddLearner(id(3)), Step::Promote(id(3))] {
        node.core.cx.handle_raft(raft::Input::Change { id: None, change: Change::one(step) });
        settle(node);
        catch_up(node);
    }
    assert!(node.membership().unwrap().voters().contains(&id(3)));
}

#[test]
fn a_member_with_a_damaged_disk_is_suspended_once_it_confirms_the_damage() {
    let mut node = leader_of_three();
    let outputs = announce(&mut node, 3, says(3, 5, Life::Damaged, None));
    let [Notice::Prove(question)] = notices(&outputs)[..] else { panic!("{outputs:?}") };
    assert!(node.membership().unwrap().contains(id(3)), "it may have said so long ago");
    let other = CallId { number: question.number + 1, ..question };
    for wrong in [other, CallId { boot: BootId::new(9), ..question }] {
        announce(&mut node, 3, says(3, 5, Life::Damaged, Some(wrong)));
        assert!(node.membership().unwrap().contains(id(3)));
    }
    let outputs = announce(&mut node, 3, says(3, 5, Life::Damaged, None));
    let [Notice::Prove(question)] = notices(&outputs)[..] else { panic!("{outputs:?}") };
    announce(&mut node, 3, says(3, 5, Life::Damaged, Some(question)));
    assert!(node.membership().unwrap().suspended().contains_key(&id(3)));
    // Back only in a later term: this leader hands over instead.
    announce(&mut node, 3, says(3, 5, Life::Damaged, None));
    assert!(node.core.cx.raft.as_ref().unwrap().is_handing_over());
}

#[test]
fn snapshot_holds_membership_as_of_its_index() {
    let mut node = leader();
    catch_up(&mut node);
    node.core.parts.snapshots.is_wanted = true;
    node.core_mut().begin_snapshot_if_due();
    while node.poll().is_some() {}
    let state = node.take_snapshot_job().unwrap().write();
    with_third_voter(&mut node);
    node.handle(node.core.cx.now, Input::SnapshotBuilt(state));
    let saved = core::iter::from_fn(|| node.poll()).find_map(|output| match output {
        Output::SaveSnapshot(snapshot) => Some(snapshot),
        _ => None,
    });
    assert!(!saved.unwrap().membership.contains(id(3)), "it came later");
}

#[test]
fn a_learner_that_lags_is_not_promoted_and_one_that_has_caught_up_is() {
    let mut node = leader();
    catch_up(&mut node);
    for _ in 0..2 {
        announce(&mut node, 7, says(7, 5, Life::New, None));
    }
    let review = |node: &mut Node<KeyValue>| {
        let at = node.core.cx.now + node.core.cx.config.timing.election_timeout.start;
        node.handle_timeout(at);
        settle(node);
    };
    review(&mut node);
    catch_up(&mut node);
    let promote = vec![Step::Promote(id(7))];
    assert_eq!(
        node.core.parts.member_tracker.check_change(
            &node.core.cx,
            &node.core.parts.proposals,
            &Change::Steps(promote)
        ),
        Err(Rejection::NotCaughtUp(id(7)))
    );
    let last = node.indexes().unwrap().last;
    let body = Body::AppendAccepted { index: last, commit: LogIndex::new(1) };
    let message = Message::Raft(raft::Message { to: id(1), term: node.standing().unwrap().term, body });
    node.handle(node.core.cx.now, Input::Message { from: id(7), message });
    settle(&mut node);
    review(&mut node);
    catch_up(&mut node);
    assert!(node.membership().unwrap().voters().contains(&id(7)), "{:?}", node.core.parts.member_tracker);
}

#[test]
fn only_operators_change_members_but_a_node_may_leave() {
    let mut node = leader_of_three();
    let mut ask = |from, steps: Vec<Step>| {
        let request = crate::node::Request::ChangeMembers(steps);
        node.handle(node.core.cx.now, Input::Request { id: RequestId::new(1), from, request });
        let outputs = settle(&mut node);
        outputs.into_iter().find_map(|output| match output {
            Output::Reply { reply, .. } => Some(reply),
            _ => None,
        })
    };
    let forbidden = Some(Reply::Rejected(Rejection::Forbidden));
    assert_eq!(ask(Caller::Client, vec![Step::Remove(id(3))]), forbidden);
    assert_eq!(ask(Caller::Node(id(2)), vec![Step::Remove(id(3))]), forbidden);
    assert_eq!(ask(Caller::Operator, vec![Step::Suspend(id(3))]), forbidden);
    assert_eq!(ask(Caller::Node(id(3)), vec![Step::Remove(id(3))]), None, "it is appended");
}

#[test]
fn sole_voter_steps_down_so_suspended_learner_can_rejoin_in_later_term() {
    let mut node = leader();
    catch_up(&mut node);
    node.core.cx.handle_raft(raft::Input::Change { id: None, change: Change::one(Step::Demote(id(2))) });
    settle(&mut node);
    catch_up(&mut node);
    let damaged = |proves| says(2, 5, Life::Damaged, proves);
    let outputs = told_by_2(&mut node, damaged(None));
    let [Notice::Prove(question)] = notices(&outputs)[..] else { panic!("{outputs:?}") };
    told_by_2(&mut node, damaged(Some(question)));
    assert!(node.membership().unwrap().suspended().contains_key(&id(2)));
    told_by_2(&mut node, damaged(None));
    assert!(!node.core.cx.is_leader(), "no other voter could take over");
    node.handle_timeout(node.deadline().unwrap());
    settle(&mut node);
    let until = node.core.cx.now + node.core.cx.config.timing.election_timeout.end * 2;
    node.handle_timeout(until);
    settle(&mut node);
    assert!(node.core.cx.is_leader());
    for _ in 0..2 {
        told_by_2(&mut node, damaged(None));
    }
    assert!(node.membership().unwrap().learners().contains(&id(2)));
}

#[test]
fn a_node_with_the_log_of_another_cluster_is_rejected() {
    let mut node = leader();
    catch_up(&mut node);
    let outputs = announce(&mut node, 7, says(7, 5, Life::Member, None));
    assert_matches!(&notices(&outputs)[..], [Notice::Refused(Refusal::NotTakenIn { .. })], "{outputs:?}");
    assert_eq!(node.core.cx.cluster_state.directory().find(id(7)), None);
}

fn is_put_out(outputs: &[Output]) -> bool {
    use crate::node::{Event, Halt};
    outputs.iter().any(|output| *output == Output::Event(Event::Halted { reason: Halt::Removed }))
}

#[test]
fn removal_notice_from_a_single_peer_does_not_halt_node() {
    let dismissed = || Message::Dismissed { node: id(1) };
    let mut node = start(formed(), Instant::ORIGIN);
    settle(&mut node);
    assert!(!is_put_out(&told_by_2(&mut node, dismissed())), "a lie, as far as it knows");
    // Its removal in its own log is its own word, and makes a majority of two.
    let at = raft::Position { index: LogIndex::new(2), term: crate::base::id::Term::new(2) };
    let content = raft::Content::Change(Change::one(Step::Remove(id(1))));
    let entries = vec![raft::Entry { at, content }];
    hear(&mut node, 2, Body::Append { previous: raft::BIRTH, commit: LogIndex::new(1), entries });
    settle(&mut node);
    assert!(is_put_out(&told_by_2(&mut node, dismissed())));
}

#[test]
fn removed_node_keeps_running_until_notified() {
    let mut node = start(formed(), Instant::ORIGIN);
    settle(&mut node);
    let at = raft::Position { index: LogIndex::new(2), term: crate::base::id::Term::new(2) };
    let content = raft::Content::Change(Change::one(Step::Remove(id(1))));
    let entries = vec![raft::Entry { at, content }];
    hear(&mut node, 2, Body::Append { previous: raft::BIRTH, commit: LogIndex::new(2), entries });
    assert!(!is_put_out(&settle(&mut node)), "others may need its vote");
    assert!(!node.membership().unwrap().contains(id(1)));
    assert!(node.deadline().is_some(), "it will ask");
    assert!(is_put_out(&told_by_2(&mut node, Message::Dismissed { node: id(1) })));
}

#[test]
fn removed_member_is_notified_once_commit_of_removal_is_durable() {
    use crate::node::LinkState;
    let mut node = start(formed(), Instant::ORIGIN);
    let name = "node2:9093".parse().unwrap();
    node.handle(node.core.cx.now, Input::Link { name, state: LinkState::Up { node: id(2) } });
    settle(&mut node);
    let at = raft::Position { index: LogIndex::new(2), term: crate::base::id::Term::new(2) };
    let content = raft::Content::Change(Change::one(Step::Remove(id(2))));
    let entries = vec![raft::Entry { at, content }];
    hear(&mut node, 2, Body::Append { previous: raft::BIRTH, commit: LogIndex::new(1), entries });
    settle(&mut node);
    hear(&mut node, 2, Body::Heartbeat { commit: at.index, context: bytes::Bytes::new() });
    let mut outputs = Vec::new();
    let mut written = None;
    while let Some(output) = node.poll() {
        match output {
            Output::Write(batch) => written = Some(batch),
            other => outputs.push(other),
        }
    }
    assert!(!node.membership().unwrap().contains(id(2)));
    let told = Message::Dismissed { node: id(2) };
    assert!(!messages(&outputs).contains(&&told), "a crash would make this node forget it");
    let batch = written.expect("the commit index is written");
    assert_eq!(batch.hard_state.map(|hard_state| hard_state.commit), Some(at.index));
    node.handle(node.core.cx.now, Input::Written(batch.id));
    assert!(messages(&settle(&mut node)).contains(&&told));
}

/// A member acknowledges everything.
fn acknowledge(node: &mut Node<KeyValue>, from: u64) {
    let last = node.indexes().unwrap().last;
    let body = Body::AppendAccepted { index: last, commit: LogIndex::new(1) };
    let message = Message::Raft(raft::Message { to: id(1), term: node.standing().unwrap().term, body });
    node.handle(node.core.cx.now, Input::Message { from: id(from), message });
}

/// Time passes in which node 2 is up, and so are these.
fn pass(node: &mut Node<KeyValue>, time: Duration, others: &[u64]) {
    let until = node.core.cx.now + time;
    while node.core.cx.now < until {
        node.handle_timeout(node.core.cx.now + Duration::from_millis(20));
        settle(node);
        catch_up(node);
        for from in others {
            acknowledge(node, *from);
            settle(node);
        }
    }
}

fn change(node: &mut Node<KeyValue>, steps: Vec<Step>) -> Vec<Output> {
    let request = crate::node::Request::ChangeMembers(steps);
    node.handle(node.core.cx.now, Input::Request { id: RequestId::new(1), from: Caller::Operator, request });
    settle(node)
}

fn rejection(outputs: &[Output]) -> Option<Rejection> {
    outputs.iter().find_map(|output| match output {
        Output::Reply { reply: Reply::Rejected(rejection), .. } => Some(rejection.clone()),
        _ => None,
    })
}

/// Whom the leader asks to campaign.
fn successors(outputs: &[Output]) -> Vec<NodeId> {
    let successor = |output: &Output| match output {
        Output::Send { message: Message::Raft(message), .. } if message.body == Body::TimeoutNow => {
            Some(message.to)
        }
        _ => None,
    };
    outputs.iter().filter_map(successor).collect()
}

/// A fourth member, which stands by.
fn with_standby(node: &mut Node<KeyValue>) {
    append_listing(&mut node.core.cx, id(4), Listing { votes: false, ..listing(4, 5) }).unwrap();
    commit(node, Step::AddLearner(id(4)));
    assert!(node.membership().unwrap().learners().contains(&id(4)));
}

#[test]
fn unresponsive_standby_is_not_promoted_automatically_or_manually() {
    let mut node = leader();
    node.core.cx.config.limits.replace_after = Duration::from_secs(5);
    catch_up(&mut node);
    with_third_voter(&mut node);
    with_standby(&mut node);
    pass(&mut node, Duration::from_secs(2), &[3, 4]);
    // There are no writes, so both have all there is.
    pass(&mut node, Duration::from_secs(8), &[]);
    assert!(node.core.cx.is_leader());
    let membership = node.membership().unwrap();
    assert!(membership.removed().is_empty(), "a dead node took the place of a dead one: {membership:?}");
    let refused = rejection(&change(&mut node, vec![Step::Promote(id(4))]));
    assert_eq!(refused, Some(Rejection::NotCaughtUp(id(4))));
    // It comes back, and voter 3 does not.
    pass(&mut node, Duration::from_secs(1), &[4]);
    let membership = node.membership().unwrap();
    assert!(membership.removed().contains(&id(3)) && membership.voters().contains(&id(4)), "{membership:?}");
}

#[test]
fn departing_leader_transfers_leadership_to_a_remaining_voter() {
    let mut node = leader_of_three();
    acknowledge(&mut node, 3);
    settle(&mut node);
    let outputs = change(&mut node, vec![Step::Remove(id(1)), Step::Remove(id(3))]);
    assert_eq!(rejection(&outputs), Some(Rejection::HandingOver));
    assert_eq!(successors(&outputs), [id(2)], "node 3 is to go, too");
}

#[test]
fn departing_leader_replaced_by_learners_completes_the_change() {
    let mut node = leader();
    catch_up(&mut node);
    with_standby(&mut node);
    pass(&mut node, Duration::from_secs(1), &[4]);
    let outputs = change(&mut node, vec![Step::Promote(id(4)), Step::Remove(id(1)), Step::Remove(id(2))]);
    assert_eq!((rejection(&outputs), successors(&outputs)), (None, vec![]), "no voter stays");
    pass(&mut node, Duration::from_secs(1), &[4]);
    let membership = node.membership().unwrap();
    assert!(!membership.is_joint() && membership.voters().iter().eq([&id(4)]), "{membership:?}");
    assert!(!node.core.cx.is_leader(), "it is out");
}

#[test]
fn a_voter_that_was_demoted_stays_a_learner_until_it_is_promoted() {
    let mut node = leader_of_three();
    let member = || says(3, 0, Life::Member, None);
    announce(&mut node, 3, member());
    change(&mut node, vec![Step::Demote(id(3))]);
    catch_up(&mut node);
    let is_learner = |node: &Node<KeyValue>| node.membership().unwrap().learners().contains(&id(3));
    assert!(is_learner(&node));
    // It goes on saying what its file says, as a node of an earlier version does.
    for _ in 0..5 {
        pass(&mut node, Duration::from_millis(200), &[3]);
        announce(&mut node, 3, member());
    }
    assert!(is_learner(&node), "{:?}", node.membership());
    assert_eq!(rejection(&change(&mut node, vec![Step::Promote(id(3))])), None);
    catch_up(&mut node);
    pass(&mut node, Duration::from_secs(1), &[3]);
    assert!(!is_learner(&node));
    assert_eq!(node.core.cx.cluster_state.directory().find(id(3)), Some(&listing(3, 0)));
}

#[test]
fn a_demotion_is_in_the_directory_before_it_is_in_the_membership() {
    let mut node = leader_of_three();
    announce(&mut node, 3, says(3, 0, Life::Member, None));
    change(&mut node, vec![Step::Demote(id(3))]);
    let last = node.indexes().unwrap().last;
    // The leader dies when the followers have all but the last entry.
    let body = Body::AppendAccepted { index: LogIndex::new(last.value() - 1), commit: LogIndex::new(1) };
    hear(&mut node, 2, body);
    settle(&mut node);
    assert!(node.membership().unwrap().voters().contains(&id(3)));
    assert!(
        !node.core.cx.cluster_state.directory().find(id(3)).unwrap().votes,
        "the next leader knows what was decided"
    );
}

#[test]
fn node_added_as_learner_stays_learner_regardless_of_its_config() {
    let mut node = leader();
    catch_up(&mut node);
    let address = "node7:9093".parse().unwrap();
    let request = crate::node::Request::AddMember { node: id(7), address, votes: false };
    node.handle(node.core.cx.now, Input::Request { id: RequestId::new(1), from: Caller::Operator, request });
    settle(&mut node);
    catch_up(&mut node);
    for _ in 0..3 {
        announce(&mut node, 7, says(7, 5, Life::New, None));
    }
    assert_eq!(
        node.core.cx.cluster_state.directory().find(id(7)),
        Some(&Listing { votes: false, ..listing(7, 5) })
    );
    pass(&mut node, Duration::from_secs(2), &[7]);
    assert!(node.membership().unwrap().learners().contains(&id(7)));
}

#[test]
fn leadership_is_transferred_only_to_voters() {
    let mut node = leader();
    catch_up(&mut node);
    with_standby(&mut node);
    let request = crate::node::Request::HandOver { to: Some(id(4)) };
    node.handle(node.core.cx.now, Input::Request { id: RequestId::new(1), from: Caller::Operator, request });
    assert_eq!(rejection(&settle(&mut node)), Some(Rejection::NoSuccessor));
}

#[test]
fn leadership_is_not_transferred_to_a_voter_that_is_losing_its_vote() {
    for step in [Step::Remove(id(3)), Step::Demote(id(3))] {
        let mut node = leader_of_three();
        pass(&mut node, Duration::from_millis(100), &[3]);
        node.core.cx.handle_raft(raft::Input::Change { id: None, change: Change::one(step) });
        settle(&mut node);
        assert!(node.membership().unwrap().voters().contains(&id(3)));
        let request = crate::node::Request::HandOver { to: Some(id(3)) };
        node.handle(
            node.core.cx.now,
            Input::Request { id: RequestId::new(1), from: Caller::Operator, request },
        );
        assert_eq!(rejection(&settle(&mut node)), Some(Rejection::NoSuccessor));
    }
}

#[test]
fn leader_without_a_successor_stays_unless_it_is_the_only_voter() {
    let mut node = leader();
    catch_up(&mut node);
    node.core.cx.record_state_request(id(2));
    node.core.parts.member_tracker.hand_over_or_step_down(&mut node.core.cx);
    assert_eq!(successors(&settle(&mut node)), []);
    assert!(node.core.cx.is_leader());
}

#[test]
fn leader_never_retires_itself() {
    let mut node = leader_of_three();
    node.core.cx.now = Instant::ORIGIN + retirement_delay() * 2;
    for member in [2, 3] {
        node.core.parts.member_tracker.record_message(&node.core.cx, id(member));
    }
    assert_eq!(node.core.parts.member_tracker.plan_retirement_of(&node.core.cx, id(1), id(3)), None);
}

#[test]
fn added_learner_is_not_promoted_before_it_has_announced_itself() {
    let mut node = leader();
    catch_up(&mut node);
    let request = RequestId::new(1);
    let address = listing(7, 5).address;
    node.core.parts.member_tracker.add_member(
        &mut node.core.cx,
        &node.core.parts.proposals,
        request,
        id(7),
        address,
        true,
    );
    pass(&mut node, Duration::from_secs(2), &[7]);
    assert!(node.membership().unwrap().learners().contains(&id(7)));
    announce(&mut node, 7, says(7, 5, Life::Member, None));
    pass(&mut node, Duration::from_secs(2), &[7]);
    assert!(node.membership().unwrap().is_voter(id(7)));
}

#[test]
fn suspension_waits_while_a_voter_of_the_quorum_fetches_its_state() {
    let mut node = leader_of_three();
    node.core.cx.record_state_request(id(2));
    let outputs = announce(&mut node, 3, says(3, 5, Life::Damaged, None));
    assert_eq!(notices(&outputs), [Notice::Noted { begins: None }]);
}

fn commit(node: &mut Node<KeyValue>, step: Step) {
    node.core.cx.handle_raft(raft::Input::Change { id: None, change: Change::one(step) });
    settle(node);
    catch_up(node);
}

fn leader_of_three_at(level: u16) -> Node<KeyValue> {
    let mut node = elected(start(formed_at(level), Instant::ORIGIN));
    node.core.cx.config.limits.replace_after = Duration::from_secs(3);
    catch_up(&mut node);
    with_third_voter(&mut node);
    node
}

/// Node 3 reports a damaged disk, and confirms it.
fn suspend_third(node: &mut Node<KeyValue>) {
    let outputs = announce(node, 3, says(3, 5, Life::Damaged, None));
    let [Notice::Prove(question)] = notices(&outputs)[..] else { panic!("{outputs:?}") };
    announce(node, 3, says(3, 5, Life::Damaged, Some(question)));
    assert!(is_suspended(&node.core.cx, id(3)));
}

#[test]
fn standby_replaces_a_suspended_voter_however_it_was_listed() {
    for listed in [Some(true), Some(false), None] {
        let mut node = leader_of_three_at(6);
        if let Some(votes) = listed {
            append_listing(&mut node.core.cx, id(3), Listing { votes, ..listing(3, 0) }).unwrap();
            pass(&mut node, Duration::from_millis(20), &[]);
        }
        with_standby(&mut node);
        suspend_third(&mut node);
        pass(&mut node, Duration::from_secs(2), &[4]);
        assert!(is_suspended(&node.core.cx, id(3)));
        pass(&mut node, Duration::from_secs(2), &[4]);
        assert_eq!(*node.membership().unwrap().voters(), BTreeSet::from([1, 2, 4].map(id)), "{listed:?}");
        assert_eq!(node.core.cx.listing_of(id(3)), None);
    }
}

#[test]
fn standby_does_not_replace_a_suspended_learner() {
    for level in [5, 6] {
        let mut node = leader_of_three_at(level);
        with_standby(&mut node);
        commit(&mut node, Step::Demote(id(3)));
        suspend_third(&mut node);
        pass(&mut node, Duration::from_secs(4), &[4]);
        assert!(is_suspended(&node.core.cx, id(3)), "level {level}");
    }
}

#[test]
fn demotion_outlasts_a_suspension_from_level_6() {
    for (level, votes) in [(5, true), (6, false)] {
        let mut node = leader_of_three_at(level);
        announce(&mut node, 3, says(3, 0, Life::Member, None));
        change(&mut node, vec![Step::Demote(id(3))]);
        catch_up(&mut node);
        suspend_third(&mut node);
        assert_eq!(
            effective_listing(&node.core.cx, id(3), &listing(3, 5)),
            Listing { votes, ..listing(3, 5) }
        );
    }
}

#[test]
fn member_is_not_listed_behind_its_removal() {
    for is_joint in [false, true] {
        let mut node = leader_of_three();
        if is_joint {
            change(&mut node, vec![Step::Remove(id(3)), Step::Demote(id(2))]);
            catch_up(&mut node);
            assert!(node.membership().unwrap().is_joint());
        } else {
            change(&mut node, vec![Step::Remove(id(3))]);
        }
        announce(&mut node, 3, says(3, 0, Life::Member, None));
        assert!(node.core.cx.was_removed(id(3)));
        assert_eq!(
            node.core.cx.listing_of(id(3)),
            None,
            "it would never register for a higher feature level"
        );
    }
}
