//! Each guard of the Raft state machine against invalid messages: the message is dropped and counted, and nothing
//! else changes.
//!
//! Without the guards, most of these messages would make raft-rs panic or accept false claims.

use core::assert_matches;

use crate::support::{Group, Member, at, entry, newborn, node, with_log};
use bytes::Bytes;
use rivven_cluster::id::{LogIndex, Term};
use rivven_cluster::machine::Machine as _;
use rivven_cluster::raft::{
    Ballot, Body, Change, Entry, Input, Membership, Message, Output, Position, Refusal, Role, Step, Verdict,
};
use rivven_cluster::time::Instant;

/// Returns a follower of three nodes, in term 3, with entries 2 to 5, of which 2 and 3 are committed.
fn follower() -> Member {
    let log = vec![entry(2, 2), entry(3, 2), entry(4, 3), entry(5, 3)];
    Member::new(1, with_log(3, 3, 3, log))
}

/// Returns node 1 of three, which is the leader.
fn leader() -> Member {
    let mut group = Group::new(3);
    group.elect(1);
    let leader = group.members.remove(&1).expect("node 1");
    assert_eq!(leader.role(), Role::Leader);
    leader
}

/// Returns node 1 of three, which is a candidate in term 2.
fn candidate() -> Member {
    let mut candidate = Member::new(1, newborn(3));
    candidate.time_out();
    candidate.persist();
    candidate.receive(2, 2, Body::PreVoteResponse(Verdict { granted: true, commit: Position::default() }));
    assert_eq!(candidate.role(), Role::Candidate);
    candidate
}

fn append(previous: Position, entries: Vec<Entry>) -> Body {
    Body::Append { previous, commit: LogIndex::new(3), entries }
}

fn accepted(index: u64) -> Body {
    Body::AppendAccepted { index: LogIndex::new(index), commit: LogIndex::new(1) }
}

fn rejected(index: u64, hint: Position) -> Body {
    Body::AppendRejected { index: LogIndex::new(index), hint, commit: LogIndex::new(1) }
}

fn ballot(last: Position) -> Body {
    Body::Vote(Ballot { last, commit: Position::default(), transfer: false })
}

fn heartbeat(commit: u64) -> Body {
    Body::Heartbeat { commit: LogIndex::new(commit), context: Bytes::new() }
}

/// Checks that the message is dropped and counted, and does not change the state machine.
#[track_caller]
fn assert_refused(mut member: Member, from: u64, term: u64, body: Body, refusal: Refusal) {
    let message = Message { to: node(1), term: Term::new(term), body };
    assert_message_refused(&mut member, from, message, refusal);
}

#[track_caller]
fn assert_message_refused(member: &mut Member, from: u64, message: Message, refusal: Refusal) {
    let before = (member.raft.standing(), member.raft.indexes());
    member.sent.clear();
    member.held.clear();
    member.others.clear();
    member.handle(Input::Message { from: node(from), message });
    assert_eq!(member.others, [Output::Refused { from: node(from), refusal }]);
    assert_eq!(member.raft.refusals().get(&refusal), Some(&1));
    assert_eq!((member.raft.standing(), member.raft.indexes()), before);
    assert_eq!(member.sent, []);
    assert!(member.held.is_empty());
}

/// Checks that the message is accepted.
#[track_caller]
fn assert_admitted(member: &mut Member, from: u64, term: u64, body: Body) {
    member.receive(from, term, body);
    assert!(member.raft.refusals().is_empty(), "{:?}", member.raft.refusals());
}

#[test]
fn a_message_for_another_node_is_dropped() {
    let message = Message { to: node(2), term: Term::new(3), body: accepted(2) };
    assert_message_refused(&mut leader(), 3, message, Refusal::Misaddressed);
}

#[test]
fn responses_from_non_members_and_messages_with_our_own_id_are_dropped() {
    let accepted = Body::AppendAccepted { index: LogIndex::new(1), commit: LogIndex::new(1) };
    assert_refused(follower(), 9, 3, accepted, Refusal::Stranger);
    assert_refused(follower(), 9, 3, Body::TimeoutNow, Refusal::Stranger);
    assert_refused(follower(), 1, 3, heartbeat(2), Refusal::Stranger);
}

#[test]
fn term_zero_is_dropped_because_raft_rs_treats_it_as_a_local_message() {
    assert_refused(candidate(), 2, 0, append(at(1, 1), vec![]), Refusal::TermZero);
    assert_refused(follower(), 2, 0, ballot(at(9, 9)), Refusal::TermZero);
}

#[test]
fn implausibly_high_term_is_dropped_but_advances_ours_by_a_bounded_step() {
    const LEAP: u64 = 1 << 20;
    for (term, expected) in [(u64::MAX, 3 + LEAP), (3 + LEAP + 1, 3 + LEAP)] {
        let mut member = follower();
        member.receive(2, term, ballot(at(9, 9)));
        assert_eq!(member.raft.refusals().get(&Refusal::TermTooFarAhead), Some(&1));
        assert_eq!((member.term(), member.role()), (expected, Role::Follower));
        member.persist();
        assert_eq!(member.take_sent(), [], "it does not vote");
    }
    assert_admitted(&mut follower(), 2, 3 + LEAP, ballot(at(9, 9)));
}

#[test]
fn node_that_missed_the_admission_of_its_leader_catches_up_with_a_high_term() {
    const TERM: u64 = 3 << 20;
    let mut member = follower();
    member.receive(9, TERM, ballot(at(9, 9)));
    assert_eq!(member.term(), 3, "only a leader is believed");
    for _ in 0..3 {
        member.receive(9, TERM, heartbeat(2));
    }
    assert_eq!(member.term(), TERM);
}

/// Otherwise a member whose term was pushed far ahead and the other members would drop each other's messages.
#[test]
fn members_catch_up_with_a_term_that_was_pushed_far_ahead() {
    let mut group = Group::new(3);
    group.elect(1);
    for push in 1..=3 {
        group.member(3).receive(2, push << 20, accepted(1));
    }
    group.members.remove(&2);
    for _ in 0..200 {
        group.member(1).time_out();
        group.settle();
        group.member(3).time_out();
        group.settle();
        if [1, 3]
            .into_iter()
            .any(|id| group.member(id).role() == Role::Leader && group.member(id).term() > 1 << 21)
        {
            return;
        }
    }
    panic!("two of three never elect a leader again");
}

#[test]
fn an_append_with_a_gap_is_dropped() {
    assert_refused(follower(), 2, 3, append(at(5, 3), vec![entry(7, 3)]), Refusal::MalformedAppend);
    let gap_inside = vec![entry(6, 3), entry(8, 3)];
    assert_refused(follower(), 2, 3, append(at(5, 3), gap_inside), Refusal::MalformedAppend);
}

#[test]
fn append_with_inconsistent_terms_is_dropped() {
    let decreasing = vec![entry(6, 3), entry(7, 2)];
    assert_refused(follower(), 2, 3, append(at(5, 3), decreasing), Refusal::MalformedAppend);
    assert_refused(follower(), 2, 3, append(at(5, 3), vec![entry(6, 4)]), Refusal::MalformedAppend);
    assert_refused(follower(), 2, 3, append(at(5, 4), vec![]), Refusal::MalformedAppend);
}

#[test]
fn append_with_zero_previous_index_or_term_is_dropped_since_raft_rs_would_match_it() {
    assert_refused(follower(), 2, 3, append(at(9, 0), vec![entry(10, 3)]), Refusal::MalformedAppend);
    assert_refused(follower(), 2, 3, append(at(0, 3), vec![entry(1, 3)]), Refusal::MalformedAppend);
}

#[test]
fn append_that_would_overflow_the_index_is_dropped() {
    let end = at(u64::MAX - 1, 3);
    assert_refused(follower(), 2, 3, append(end, vec![entry(u64::MAX, 3)]), Refusal::MalformedAppend);
    assert_refused(follower(), 2, 3, append(at(u64::MAX, 3), vec![]), Refusal::MalformedAppend);
    assert_refused(follower(), 2, 3, append(at(1 << 61, 3), vec![]), Refusal::MalformedAppend);
}

#[test]
fn append_that_contradicts_committed_entries_is_dropped_with_an_alarm() {
    let body = append(at(2, 2), vec![entry(3, 3)]);
    assert_refused(follower(), 2, 3, body, Refusal::ContradictsCommitted);
    assert!(Refusal::ContradictsCommitted.is_alarming());
}

#[test]
fn message_from_an_earlier_term_raises_no_alarm() {
    let mut member = follower();
    assert_admitted(&mut member, 2, 2, append(at(1, 1), vec![entry(2, 1)]));
    let mut leader = leader();
    assert_admitted(&mut leader, 2, 1, accepted(100));
    assert_admitted(&mut leader, 2, 1, heartbeat(100));
}

#[test]
fn append_that_replaces_uncommitted_entries_is_accepted() {
    let mut member = follower();
    assert_admitted(&mut member, 2, 4, append(at(3, 2), vec![entry(4, 4)]));
    assert_eq!(member.raft.indexes().last, LogIndex::new(4));
}

#[test]
fn a_heartbeat_whose_commit_lies_beyond_our_log_is_dropped_with_an_alarm() {
    assert_refused(follower(), 2, 3, heartbeat(6), Refusal::CommitBeyondLog);
    assert!(Refusal::CommitBeyondLog.is_alarming());
    assert_admitted(&mut follower(), 2, 3, heartbeat(5));
}

#[test]
fn acknowledgement_of_unsent_entries_is_dropped() {
    let term = leader().term();
    assert_refused(leader(), 2, term, accepted(3), Refusal::AckBeyondLog);
    assert_refused(leader(), 2, term, accepted(u64::MAX), Refusal::AckBeyondLog);
    assert_admitted(&mut leader(), 2, term, accepted(2));
}

#[test]
fn invalid_rejection_hint_is_dropped() {
    let term = leader().term();
    assert_refused(leader(), 2, term, rejected(2, at(3, 1)), Refusal::AckBeyondLog);
    assert_refused(leader(), 2, term, rejected(9, at(9, 1)), Refusal::AckBeyondLog);
    assert_refused(leader(), 2, term, rejected(2, at(2, term + 1)), Refusal::AckBeyondLog);
    assert_refused(leader(), 2, term, rejected(2, at(0, 0)), Refusal::AckBeyondLog);
    assert_admitted(&mut leader(), 2, term, rejected(2, at(1, 1)));
}

#[test]
fn vote_that_arrives_before_its_request_was_sent_is_dropped() {
    let mut member = follower();
    member.receive(2, 3, append(at(5, 3), vec![entry(6, 3)]));
    member.time_out();
    assert_eq!(member.role(), Role::PreCandidate);
    let granted = Body::PreVoteResponse(Verdict { granted: true, commit: Position::default() });
    let message = Message { to: node(1), term: Term::new(4), body: granted };
    assert_message_refused(&mut member, 2, message, Refusal::PrematureVote);
}

/// The log may look durable although only an older write of the same entry was confirmed. raft-rs panics if it is
/// elected while the newer write is in progress.
#[test]
fn a_vote_is_premature_as_long_as_any_append_is_not_confirmed() {
    let mut member = Member::new(1, newborn(3));
    let command = Body::Append { previous: at(1, 1), commit: LogIndex::new(1), entries: vec![entry(2, 2)] };
    member.receive(2, 2, command.clone());
    let first = member.unconfirmed.take().expect("a write");
    member.receive(
        2,
        3,
        Body::Append { previous: at(1, 1), commit: LogIndex::new(1), entries: vec![entry(2, 3)] },
    );
    member.receive(2, 4, command);
    member.handle(Input::Persisted(first));
    assert_eq!(member.raft.indexes().persisted, member.raft.indexes().last, "it looks durable");
    member.time_out();
    assert_eq!(member.role(), Role::PreCandidate);
    let granted = Body::PreVoteResponse(Verdict { granted: true, commit: Position::default() });
    let message = Message { to: node(1), term: Term::new(5), body: granted };
    assert_message_refused(&mut member, 2, message, Refusal::PrematureVote);
}

#[test]
fn vote_message_with_only_an_index_or_only_a_term_is_dropped() {
    assert_refused(follower(), 2, 4, ballot(at(9, 0)), Refusal::MalformedBallot);
    assert_refused(follower(), 2, 4, ballot(at(0, 9)), Refusal::MalformedBallot);
    let half = Verdict { granted: false, commit: at(9, 0) };
    assert_refused(candidate(), 2, 2, Body::VoteResponse(half), Refusal::MalformedBallot);
}

#[test]
fn heartbeat_with_a_malformed_read_context_is_dropped() {
    let body = Body::Heartbeat { commit: LogIndex::new(2), context: Bytes::from(vec![0; 100]) };
    assert_refused(follower(), 2, 3, body, Refusal::MalformedContext);
}

/// No Raft message can contain a snapshot or a local message of raft-rs. A snapshot would replace the log and the
/// voters, so nodes transfer snapshots with messages of their own.
#[test]
fn snapshots_and_local_messages_cannot_be_sent_as_raft_messages() {
    use rivven_cluster::wire::codec;
    let kinds = codec::encode(&Body::TimeoutNow);
    assert_eq!(kinds.len(), 1, "the last kind is a single byte");
    for unknown in kinds[0] + 1..=u8::MAX {
        assert!(codec::decode::<Body>(&[unknown, 0, 0, 0]).is_err(), "kind {unknown}");
    }
}

#[test]
fn only_the_current_leader_may_transfer_leadership() {
    assert_refused(follower(), 2, 3, Body::TimeoutNow, Refusal::NotFromLeader);
    let mut member = follower();
    assert_admitted(&mut member, 2, 3, heartbeat(3));
    assert_admitted(&mut member, 2, 3, Body::TimeoutNow);
    assert_eq!(member.role(), Role::Candidate);
}

/// raft-rs elects a single voter at once, and requires that its log is durable. So a malicious learner could make it
/// panic.
#[test]
fn timeout_now_is_dropped_while_the_log_is_not_durable() {
    let mut recovered = newborn(1);
    recovered.snapshot.membership = Membership::of_voters([node(1), node(2)])
        .after(&Change::one(Step::Demote(node(2))), Term::new(1))
        .expect("it makes sense");
    let mut member = Member::new(1, recovered);
    assert_admitted(&mut member, 2, 3, heartbeat(1));
    let entries = vec![entry(2, 3)];
    let body = Body::Append { previous: at(1, 1), commit: LogIndex::new(1), entries };
    for body in [body, Body::TimeoutNow] {
        let message = Message { to: node(1), term: Term::new(3), body };
        // Both messages arrive before the outputs of the state machine are handled.
        member.raft.handle(Instant::ORIGIN, Input::Message { from: node(2), message });
    }
    assert_eq!(member.raft.refusals().get(&Refusal::PrematureHandOver), Some(&1));
    assert_eq!(member.role(), Role::Follower);
}

/// A suspended member may have returned and lead the cluster. A node that is behind must accept its messages, or it
/// never learns that.
#[test]
fn suspended_member_is_treated_as_a_non_member_and_a_removed_one_is_ignored() {
    let with = |step| {
        let membership = Membership::of_voters([1, 2, 3].map(node)).after(&Change::one(step), Term::new(1));
        let mut recovered = newborn(3);
        recovered.snapshot.membership = membership.expect("it makes sense");
        Member::new(1, recovered)
    };
    let mut member = with(Step::Suspend(node(3)));
    assert_admitted(&mut member, 3, 3, heartbeat(1));
    assert_refused(with(Step::Suspend(node(3))), 3, 3, accepted(1), Refusal::Stranger);
    assert_refused(with(Step::Remove(node(3))), 3, 3, heartbeat(1), Refusal::Departed);
}

#[test]
fn a_second_leader_of_our_term_is_dropped_with_an_alarm() {
    let term = leader().term();
    assert_refused(leader(), 2, term, heartbeat(1), Refusal::SecondLeader);
    assert_refused(leader(), 2, term, append(at(2, term), vec![]), Refusal::SecondLeader);
    assert!(Refusal::SecondLeader.is_alarming());
}

#[test]
fn proposals_at_a_follower_never_reach_raft_rs_which_would_forward_them() {
    let mut member = follower();
    assert_admitted(&mut member, 2, 3, heartbeat(3));
    member.persist();
    member.take_sent();
    member.propose(2);
    assert_matches!(member.others.last(), Some(Output::Declined { ids, .. }) if ids.len() == 2);
    assert_eq!(member.take_sent(), []);
}

#[test]
fn empty_proposal_is_ignored_because_raft_rs_panics_on_it() {
    let mut member = leader();
    member.propose(0);
    assert_eq!(member.raft.indexes().last, leader().raft.indexes().last);
}

#[test]
fn single_voter_does_not_campaign_while_its_log_is_not_durable() {
    let mut member = Member::new(1, newborn(1));
    member.time_out();
    member.persist();
    assert_eq!(member.role(), Role::Leader);
    member.propose(1);
    assert_eq!(member.raft.indexes().commit, LogIndex::new(2), "the proposal is not durable yet");
    let body = Body::AppendAccepted { index: LogIndex::new(3), commit: LogIndex::new(2) };
    let message = Message { to: node(1), term: Term::new(member.term()), body };
    member.handle(Input::Message { from: node(2), message });
    assert_eq!(member.raft.refusals().get(&Refusal::Stranger), Some(&1), "nobody else is a member");
}
