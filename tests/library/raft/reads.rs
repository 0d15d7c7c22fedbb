//! Reads without a log entry (Raft thesis §6.4): how the leader confirms them, and at which index.

use std::time::Duration;

use crate::support::{Group, Member, at, drain, newborn, node, raft};
use bytes::Bytes;
use rivven_cluster::id::{BootId, LogIndex, Term};
use rivven_cluster::machine::Machine as _;
use rivven_cluster::raft::{
    Ballot, Body, Flow, Input, Message, Output, Position, Raft, Refusal, Role, Timing,
};
use rivven_cluster::time::Instant;

/// Returns the result of each read round: its number, and the read index or `None` if it failed.
fn reads(member: &mut Member) -> Vec<(u64, Option<u64>)> {
    let read = |output: Output| match output {
        Output::ReadAt { round, index } => Some((round, Some(index.value()))),
        Output::ReadLost { round } => Some((round, None)),
        _ => None,
    };
    core::mem::take(&mut member.others).into_iter().filter_map(read).collect()
}

fn contexts(messages: &[Message]) -> Vec<Bytes> {
    let context = |message: &Message| match &message.body {
        Body::Heartbeat { context, .. } if !context.is_empty() => Some(context.clone()),
        _ => None,
    };
    messages.iter().filter_map(context).collect()
}

#[test]
fn quorum_confirms_a_read_at_the_commit_index() {
    let mut group = Group::new(3);
    group.elect(1);
    group.member(1).handle(Input::ReadIndex(1));
    assert_eq!(reads(group.member(1)), []);
    group.settle();
    assert_eq!(reads(group.member(1)), [(1, Some(2))]);
}

#[test]
fn single_voter_confirms_its_own_reads() {
    let mut group = Group::new(1);
    group.elect(1);
    group.member(1).handle(Input::ReadIndex(1));
    assert_eq!(reads(group.member(1)), [(1, Some(2))]);
}

#[test]
fn a_follower_confirms_nothing() {
    let mut group = Group::new(3);
    group.elect(1);
    group.member(2).handle(Input::ReadIndex(1));
    assert_eq!(reads(group.member(2)), [(1, None)]);
}

#[test]
fn a_new_leader_answers_only_after_an_entry_of_its_own_term_is_committed() {
    let mut leader = Member::new(1, newborn(3));
    leader.time_out();
    let granted = rivven_cluster::raft::Verdict { granted: true, commit: rivven_cluster::raft::BIRTH };
    leader.receive(2, 2, Body::PreVoteResponse(granted));
    leader.persist();
    leader.receive(2, 2, Body::VoteResponse(granted));
    leader.persist();
    leader.take_sent();
    leader.handle(Input::ReadIndex(1));
    leader.time_out();
    assert!(contexts(&leader.take_sent()).is_empty(), "nobody is asked yet");
    leader.receive(2, 2, Body::AppendAccepted { index: LogIndex::new(2), commit: LogIndex::new(1) });
    let asked = contexts(&leader.take_sent());
    assert_eq!(asked.len(), 2, "now both are");
    let answer = Body::HeartbeatResponse { commit: LogIndex::new(1), context: asked[0].clone() };
    leader.receive(3, 2, answer);
    assert_eq!(reads(&mut leader), [(1, Some(2))]);
}

#[test]
fn deposed_leader_fails_its_pending_read_round() {
    let mut group = Group::new(3);
    group.elect(1);
    group.member(1).handle(Input::ReadIndex(1));
    group.member(1).receive(2, 9, Body::Heartbeat { commit: LogIndex::new(1), context: Bytes::new() });
    assert_eq!(reads(group.member(1)), [(1, None)]);
}

#[test]
fn response_to_an_earlier_round_confirms_nothing() {
    let mut group = Group::new(3);
    group.elect(1);
    let term = group.member(1).term();
    group.member(1).handle(Input::ReadIndex(1));
    let first = contexts(&group.member(1).take_sent());
    group.member(1).handle(Input::ReadIndex(2));
    assert_eq!(reads(group.member(1)), [(1, None)], "one round at a time");
    let late = Body::HeartbeatResponse { commit: LogIndex::new(1), context: first[0].clone() };
    group.member(1).receive(2, term, late);
    assert_eq!(reads(group.member(1)), []);
}

#[test]
fn read_contexts_are_unique_across_nodes_restarts_and_rounds() {
    let mut seen = std::collections::BTreeSet::new();
    for (boot, rounds) in [(1, [1, 2]), (2, [1, 2])] {
        let mut group = Group::new(3);
        group.member(1).raft = Raft::start(
            node(1),
            BootId::new(boot),
            &Timing::default(),
            Flow::default(),
            rivven_cluster::rng::Seed::new(1),
            newborn(3),
            Instant::ORIGIN,
        )
        .expect("a sound disk");
        group.elect(1);
        for round in rounds {
            group.member(1).handle(Input::ReadIndex(round));
            let asked = contexts(&group.member(1).take_sent());
            assert!(seen.insert(asked[0].clone()), "boot {boot}, round {round}");
            group.settle();
        }
    }
}

/// Returns the heartbeat of a leader that asks whether it still leads.
fn question() -> Body {
    Body::Heartbeat { commit: LogIndex::new(1), context: Bytes::from(vec![7; 24]) }
}

/// Returns a voter that has confirmed a read of node 2, and then forgot that node 2 leads: raft-rs forgets the leader
/// when a message of a later term arrives.
fn confirmer() -> Member {
    let mut member = Member::new(1, newborn(3));
    member.receive(2, 2, question());
    member.receive(3, 3, Body::HeartbeatResponse { commit: LogIndex::new(1), context: Bytes::new() });
    assert_eq!((member.term(), member.raft.standing().leader), (3, None));
    member
}

/// Node 3 asks for a vote in term 4. Returns whether it gets the vote.
fn elects(member: &mut Member, transfer: bool) -> bool {
    member.persist();
    member.take_sent();
    let ballot = Ballot { last: at(1, 1), commit: Position::default(), transfer };
    member.receive(3, 4, Body::Vote(ballot));
    member.persist();
    let is_vote = |message: &Message| matches!(message.body, Body::VoteResponse(verdict) if verdict.granted);
    member.take_sent().iter().any(is_vote)
}

/// Raft thesis §6.4.1: the leader may rely on that, and answer reads without asking again.
#[test]
fn follower_that_confirmed_a_read_does_not_vote_for_the_minimum_election_timeout() {
    let mut member = confirmer();
    assert!(!elects(&mut member, false));
    assert_eq!(member.raft.refusals().get(&Refusal::VotePromised), Some(&1));
    member.time_out();
    assert!(elects(&mut member, false), "its own election timeout is over, and none is shorter");
}

#[test]
fn leadership_transfer_target_is_elected_immediately() {
    assert!(elects(&mut confirmer(), true));
}

/// A process that was paused owes the ticks of the pause. They must not add up to a campaign just after a heartbeat.
#[test]
fn follower_that_confirmed_a_read_does_not_campaign_early() {
    let mut voter = raft(1, newborn(3), Flow::default());
    drain(&mut voter);
    let resumed = Instant::ORIGIN + Duration::from_secs(10);
    let message = Message { to: node(1), term: Term::new(2), body: question() };
    voter.handle(resumed, Input::Message { from: node(2), message });
    drain(&mut voter);
    voter.handle_timeout(resumed);
    assert_eq!(voter.standing().role, Role::Follower);
    voter.handle_timeout(resumed + Timing::default().election_timeout.start);
    assert_eq!(voter.standing().role, Role::PreCandidate);
}
