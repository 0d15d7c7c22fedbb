//! Rules of a single member in states that a running group rarely reaches.

use core::assert_matches;
use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;

use super::machine::TRANSFEREE_BACKLOG_MAX;
use super::*;
use crate::base::id::{BootId, LogIndex, NodeId, Term};
use crate::base::machine::Machine;
use crate::base::rng::Seed;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;

/// The term in which node 1 becomes the leader.
const TERM: Term = Term::new(2);

fn node(id: u64) -> NodeId {
    NodeId::new(id).unwrap()
}

/// Starts node 1 of three voters, with entries of term 1 up to `last`.
fn follower(last: u64, commit: LogIndex) -> Raft {
    let membership = Membership::of_voters([1, 2, 3].map(node));
    let entry = |index| Entry {
        at: Position { index: LogIndex::new(index), ..BIRTH },
        content: Content::Command(Bytes::new()),
    };
    let recovered = Recovered {
        snapshot: Snapshot { at: BIRTH, membership, state: Bytes::new() },
        hard_state: HardState { term: BIRTH.term, vote: None, commit },
        entries: (2..=last).map(entry).collect(),
    };
    let flow = Flow { appends_in_flight_max: 2, ..Flow::default() };
    Raft::start(node(1), BootId::new(1), &Timing::default(), flow, Seed::new(1), recovered, Instant::ORIGIN)
        .unwrap()
}

/// Returns a leader that has inherited entry 2 and appended entry 3. Neither is committed.
fn leader() -> Raft {
    let mut raft = follower(2, BIRTH.index);
    hand_over(&mut raft);
    receive(&mut raft, 2, Body::VoteResponse(Verdict { granted: true, commit: BIRTH }));
    assert_eq!((raft.standing().role, raft.standing().term), (Role::Leader, TERM));
    drain(&mut raft);
    raft
}

/// Lets node 2 transfer its leadership to this node.
fn hand_over(raft: &mut Raft) {
    receive(raft, 2, Body::Heartbeat { commit: BIRTH.index, context: Bytes::new() });
    receive(raft, 2, Body::TimeoutNow);
}

/// Delivers a message of the current term, which the guard must admit.
fn receive(raft: &mut Raft, from: u64, body: Body) {
    let message = Message { to: node(1), term: raft.standing().term, body };
    raft.handle(raft.now, Input::Message { from: node(from), message });
    assert_eq!(raft.refusals(), &BTreeMap::new());
}

/// Returns all outputs but the writes, which complete at once.
fn drain(raft: &mut Raft) -> Vec<Output> {
    let mut outputs = Vec::new();
    while let Some(output) = raft.poll() {
        if let Output::Persist(write) = output {
            raft.handle(raft.now, Input::Persisted(write.number));
        } else {
            outputs.push(output);
        }
    }
    raft.assert_invariants();
    outputs
}

/// Returns a leader that has compacted its log up to entry 6, while entries 4 and 5 are in flight to node 3.
fn compacted_leader() -> Raft {
    let mut raft = leader();
    let accepted = |index| Body::AppendAccepted { index: LogIndex::new(index), commit: BIRTH.index };
    receive(&mut raft, 3, accepted(3));
    for index in 4..=6 {
        raft.handle(Instant::ORIGIN, Input::Note(Bytes::from_static(b"command")));
        receive(&mut raft, 2, accepted(index));
        drain(&mut raft);
    }
    raft.handle(Instant::ORIGIN, Input::Applied(LogIndex::new(6)));
    let at = raft.applied_position();
    let membership = raft.membership().clone();
    raft.handle(Instant::ORIGIN, Input::Compact { at, membership, retained: 0 });
    drain(&mut raft);
    assert_eq!(raft.raw.raft.prs().get(3).unwrap().next_idx, 6);
    raft
}

fn rejection_after_entry_4() -> Body {
    let hint = Position { index: LogIndex::new(3), term: TERM };
    Body::AppendRejected { index: LogIndex::new(4), hint, commit: BIRTH.index }
}

#[test]
fn only_a_leader_restores_a_commit_index_and_only_at_an_inherited_entry() {
    for (is_leader, index, commit) in [(true, 2, 2), (true, 3, 1), (true, 4, 1), (false, 2, 1)] {
        let mut raft = leader();
        if !is_leader {
            raft.handle(Instant::ORIGIN, Input::StepDown);
        }
        raft.commit_previously_applied(LogIndex::new(index));
        assert_eq!(raft.indexes().commit.value(), commit, "leader: {is_leader}, index {index}");
    }
}

#[test]
fn follower_with_a_long_backlog_ignores_a_leadership_transfer() {
    for (backlog, role) in [(1, Role::Candidate), (TRANSFEREE_BACKLOG_MAX + 1, Role::Follower)] {
        let mut raft = follower(1 + backlog, LogIndex::new(1 + backlog));
        hand_over(&mut raft);
        assert_eq!(raft.standing().role, role);
    }
}

#[test]
fn rejection_of_compacted_entries_starts_a_snapshot_and_sets_no_barrier() {
    let mut raft = compacted_leader();
    receive(&mut raft, 3, rejection_after_entry_4());
    assert_eq!(drain(&mut raft), [Output::SendSnapshot { to: node(3) }]);
    assert_eq!(raft.append_barriers, SortedMap::new());
}

#[test]
fn snapshot_is_postponed_until_the_term_is_durable() {
    let mut raft = compacted_leader();
    // The next write that completes makes the term durable.
    raft.pending_vote_write = Some(ReadyNumber::default());
    receive(&mut raft, 3, rejection_after_entry_4());
    assert_eq!(drain(&mut raft), []);
    receive(&mut raft, 3, Body::HeartbeatResponse { commit: BIRTH.index, context: Bytes::new() });
    assert_eq!(drain(&mut raft), [Output::SendSnapshot { to: node(3) }]);
}

#[test]
fn lost_probe_is_sent_again_once_however_many_queries_report_it() {
    let mut raft = leader();
    let accepted = Body::AppendAccepted { index: LogIndex::new(3), commit: BIRTH.index };
    receive(&mut raft, 3, accepted.clone());
    raft.handle(Instant::ORIGIN, Input::Unreachable(node(3)));
    raft.handle(Instant::ORIGIN, Input::Note(Bytes::from_static(b"command")));
    let count_copies = |raft: &mut Raft| {
        let is_copy = |output: &&Output| {
            matches!(output, Output::Send { message: Message { to, body: Body::Append { entries, .. }, .. }, .. }
                if *to == node(3) && !entries.is_empty())
        };
        drain(raft).iter().filter(is_copy).count()
    };
    assert_eq!(count_copies(&mut raft), 1);
    for _ in 0..5 {
        receive(&mut raft, 3, accepted.clone());
    }
    assert_eq!(count_copies(&mut raft), 1);
}

#[test]
fn acknowledgment_of_an_earlier_term_does_not_end_the_probing() {
    let mut raft = leader();
    let body = Body::AppendAccepted { index: LogIndex::new(2), commit: BIRTH.index };
    let message = Message { to: node(1), term: Term::new(TERM.value() - 1), body };
    raft.handle(raft.now, Input::Message { from: node(3), message });
    let progress = raft.raw.raft.prs().get(3).unwrap();
    assert_eq!((progress.state, progress.next_idx), (::raft::ProgressState::Probe, 3));
}

#[test]
fn follower_never_repeats_a_barrier() {
    let mut raft = follower(2, BIRTH.index);
    raft.append_barriers.insert(node(3), LogIndex::new(2));
    receive(&mut raft, 3, Body::HeartbeatResponse { commit: BIRTH.index, context: Bytes::new() });
    assert_eq!(drain(&mut raft), []);
    assert_eq!(raft.append_barriers, SortedMap::new());
}

#[test]
fn read_is_not_confirmed_before_the_leader_has_committed_in_its_term() {
    let mut raft = leader();
    raft.handle(Instant::ORIGIN, Input::ReadIndex(7));
    let context = [1, 1, 7].map(u64::to_le_bytes).concat();
    let index = LogIndex::new(3);
    assert_eq!(raft.read_rounds.confirm(&context, BIRTH.index), None);
    receive(&mut raft, 2, Body::AppendAccepted { index, commit: BIRTH.index });
    drain(&mut raft);
    assert_eq!(raft.read_rounds.confirm(&context, index), Some(Output::ReadAt { round: 7, index }));
}

#[test]
fn only_appends_and_heartbeats_count_as_messages_of_a_leader() {
    let commit = BIRTH.index;
    let context = Bytes::new();
    let bodies = [
        Body::Append { previous: BIRTH, commit, entries: Vec::new() },
        Body::Heartbeat { commit, context: context.clone() },
        Body::HeartbeatResponse { commit, context },
    ];
    assert_eq!(
        bodies.map(|body| is_well_formed_leader_message(&Message { to: node(1), term: TERM, body })),
        [true, true, false]
    );
}

/// Lets both followers store the whole log. Returns the outputs of the leader.
fn replicate(raft: &mut Raft) -> Vec<Output> {
    drain(raft);
    let Indexes { last, commit, .. } = raft.indexes();
    for follower in [2, 3] {
        receive(raft, follower, Body::AppendAccepted { index: last, commit });
    }
    drain(raft)
}

fn answer_heartbeat(raft: &mut Raft, followers: &[u64]) {
    for follower in followers {
        let commit = raft.indexes().commit;
        receive(raft, *follower, Body::HeartbeatResponse { commit, context: Bytes::new() });
    }
    drain(raft);
}

fn is_heartbeat(output: &Output) -> bool {
    matches!(output, Output::Send { message: Message { body: Body::Heartbeat { .. }, .. }, .. })
}

/// Returns the milliseconds until the next heartbeat.
fn wait_for_heartbeat(raft: &mut Raft) -> u128 {
    let began = raft.now;
    while !drain(raft).iter().any(is_heartbeat) {
        assert_eq!(raft.standing().role, Role::Leader);
        raft.handle_timeout(raft.deadline().unwrap());
    }
    raft.now.saturating_since(began).as_millis()
}

#[test]
fn transfer_waits_longer_for_a_successor_that_may_be_campaigning() {
    for (has_log, responders, millis) in
        [(false, &[2, 3][..], 500), (true, &[2, 3], 1000), (true, &[2], 2000)]
    {
        let mut raft = leader();
        if has_log {
            replicate(&mut raft);
        }
        raft.handle(Instant::ORIGIN, Input::HandOver(node(3)));
        while raft.is_handing_over() {
            answer_heartbeat(&mut raft, responders);
            raft.handle_timeout(raft.deadline().unwrap());
        }
        assert_eq!(raft.standing().role, Role::Leader);
        assert_eq!(raft.now, Instant::ORIGIN + Duration::from_millis(millis), "{responders:?}");
    }
}

#[test]
fn heartbeat_is_postponed_only_after_all_followers_have_answered() {
    let mut raft = leader();
    replicate(&mut raft);
    let rounds = [(&[2, 3][..], 120), (&[2, 3], 120), (&[2], 50), (&[], 50), (&[3], 50)];
    for (followers, millis) in rounds.into_iter().cycle().take(50) {
        answer_heartbeat(&mut raft, followers);
        assert_eq!(wait_for_heartbeat(&mut raft), millis, "after answers from {followers:?}");
    }
}

#[test]
fn heartbeat_is_not_postponed_while_an_entry_or_a_read_waits() {
    for input in [Input::Note("command".into()), Input::ReadIndex(1)] {
        let mut raft = leader();
        replicate(&mut raft);
        raft.handle(raft.now, input);
        answer_heartbeat(&mut raft, &[2, 3]);
        assert_eq!(wait_for_heartbeat(&mut raft), 50);
    }
}

#[test]
fn announcement_follows_its_commit_and_replaces_a_heartbeat() {
    let mut raft = leader();
    replicate(&mut raft);
    // raft-rs broadcasts each commit itself until the inherited entries are applied.
    raft.handle(raft.now, Input::Applied(raft.indexes().commit));
    raft.handle_timeout(raft.now + TICK);
    for _ in 0..8 {
        raft.handle(raft.now, Input::Note("command".into()));
        let outputs = replicate(&mut raft);
        assert_matches!(outputs[0], Output::Commit(_), "{outputs:?}");
        assert_eq!(outputs.iter().filter(|output| is_heartbeat(output)).count(), 2);
        answer_heartbeat(&mut raft, &[2, 3]);
        raft.handle_timeout(raft.now + 6 * TICK);
        assert_eq!(drain(&mut raft), []);
    }
}

#[test]
fn postponed_entries_leave_room_in_the_next_step() {
    let mut raft = follower(2, LogIndex::new(2));
    let Some(Output::Commit(entries)) = drain(&mut raft).pop() else { panic!("entry 2 is committed") };
    raft.postpone_entries(core::iter::repeat_n(entries[0].clone(), 10_000));
    raft.reset_apply_work();
    assert_matches!(raft.poll(), Some(Output::Commit(_)));
    raft.record_apply_work(1);
    assert!(!raft.is_step_budget_spent());
}

#[test]
fn voter_with_a_slow_disk_waits_for_the_candidate_of_one_pre_vote() {
    let sync_time = Duration::from_secs(1);
    // Returns when a node campaigns that has synced a vote in a failed election, and then grants pre-votes at these times.
    let campaign_time = |pre_vote_times: &[Duration]| {
        let mut raft = follower(1, BIRTH.index);
        let ballot = Ballot { last: BIRTH, commit: BIRTH, transfer: false };
        let ask = |raft: &mut Raft, now, term, body| {
            raft.handle(now, Input::Message { from: node(2), message: Message { to: node(1), term, body } });
        };
        ask(&mut raft, Instant::ORIGIN + sync_time, TERM, Body::Vote(ballot));
        let write = core::iter::from_fn(|| raft.poll())
            .find_map(|output| if let Output::Persist(write) = output { Some(write.number) } else { None });
        let durable_at = raft.now + sync_time;
        raft.handle(durable_at, Input::Persisted(write.unwrap()));
        while raft.standing().role == Role::Follower {
            let now = raft.now + TICK;
            if pre_vote_times.contains(&now.saturating_since(durable_at)) {
                ask(&mut raft, now, TERM.next(), Body::PreVote(ballot));
            }
            drain(&mut raft);
            raft.handle_timeout(now);
        }
        raft.now.saturating_since(durable_at)
    };
    let granted_at = campaign_time(&[]).saturating_sub(TICK);
    let delayed_campaign_time = campaign_time(&[granted_at]);
    assert_eq!(delayed_campaign_time, granted_at + 2 * sync_time);
    assert_eq!(campaign_time(&[granted_at, granted_at + sync_time]), delayed_campaign_time);
}

#[test]
fn voter_grants_no_pre_vote_until_its_vote_is_durable() {
    let mut raft = follower(1, BIRTH.index);
    let ballot = Ballot { last: BIRTH, commit: BIRTH, transfer: false };
    let now = Instant::ORIGIN + Duration::from_secs(1);
    let ask = |raft: &mut Raft, from, term, body| {
        raft.handle(now, Input::Message { from: node(from), message: Message { to: node(1), term, body } });
    };
    let has_grant = |outputs: Vec<Output>| {
        outputs.iter().any(|output| {
            matches!(output, Output::Send { message: Message { body: Body::PreVoteResponse(verdict), .. }, .. } if verdict.granted)
        })
    };
    ask(&mut raft, 2, TERM, Body::Vote(ballot));
    // One pre-vote arrives in the same batch as the vote, and one during its write.
    ask(&mut raft, 3, TERM.next(), Body::PreVote(ballot));
    let write = core::iter::from_fn(|| raft.poll())
        .find_map(|output| if let Output::Persist(write) = output { Some(write.number) } else { None });
    ask(&mut raft, 3, TERM.next(), Body::PreVote(ballot));
    raft.handle(now, Input::Persisted(write.unwrap()));
    assert!(!has_grant(drain(&mut raft)));

    ask(&mut raft, 3, TERM.next(), Body::PreVote(ballot));
    assert!(has_grant(drain(&mut raft)));
}
