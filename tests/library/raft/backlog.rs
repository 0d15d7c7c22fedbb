//! A log of hundreds of thousands of entries: each step processes a bounded part of it.

use std::assert_matches;
use std::collections::VecDeque;

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::machine::Machine;
use rivven_cluster::raft::{BIRTH, Body, Entry, Flow, Input, Message, Raft, Role, Verdict};
use rivven_cluster::time::Instant;

use crate::support::{Member, at, drain, node, raft, with_log};

/// Number of entries in the log before the node starts.
const LENGTH: u64 = 300_000;

fn log() -> Vec<Entry> {
    (2..LENGTH + 2).map(|index| Entry::of_command(at(index, 1), Bytes::from_static(&[7; 64]))).collect()
}

/// Returns the number of entries in these messages.
fn entries(messages: &[Message]) -> usize {
    let count = |message: &Message| {
        if let Body::Append { entries, .. } = &message.body { entries.len() } else { 0 }
    };
    messages.iter().map(count).sum()
}

/// Returns the leader of three nodes, one of which has no entry after [`BIRTH`].
fn leader() -> Member {
    let mut leader = Member::new(1, with_log(3, 1, LENGTH + 1, log()));
    while leader.role() == Role::Follower {
        leader.time_out();
    }
    let granted = Verdict { granted: true, commit: BIRTH };
    leader.receive(2, 2, Body::PreVoteResponse(granted));
    leader.persist();
    leader.receive(2, 2, Body::VoteResponse(granted));
    leader.persist();
    assert_eq!(leader.role(), Role::Leader);
    leader.take_sent();
    leader
}

#[test]
fn lagging_follower_catches_up_in_bounded_steps() {
    let mut leader = leader();
    let last = leader.raft.indexes().last;
    let hint = BIRTH;
    let refused = Body::AppendRejected { index: LogIndex::new(last.value() - 1), hint, commit: BIRTH.index };
    leader.receive(3, 2, refused);
    let mut under_way = VecDeque::new();
    let mut acknowledged = BIRTH.index;
    while acknowledged < last {
        let sent = leader.take_sent();
        let count = entries(&sent);
        assert!(count <= 16_384, "{count} entries in one step, after {acknowledged}");
        under_way.extend(sent.iter().filter(|message| message.to.value() == 3).filter_map(|message| {
            let Body::Append { entries, .. } = &message.body else { return None };
            entries.last().map(|entry| entry.at.index)
        }));
        acknowledged = under_way.pop_front().expect("something is under way until all is there");
        leader.receive(3, 2, Body::AppendAccepted { index: acknowledged, commit: BIRTH.index });
    }
}

#[test]
fn starting_node_delivers_committed_entries_in_chunks_and_is_due_immediately() {
    let mut raft: Raft = raft(1, with_log(3, 1, LENGTH + 1, log()), Flow::default());
    let mut applied = 1;
    let mut steps = 0;
    while applied < LENGTH + 1 {
        let mut now = 0;
        for output in drain(&mut raft) {
            if let rivven_cluster::raft::Output::Commit(entries) = output {
                now += entries.len();
                applied = entries.last().expect("a commit has entries").at.index.value();
            }
        }
        assert!(now <= 16_384, "{now} entries in one step");
        steps += 1;
        assert!(steps < LENGTH, "it stops at {applied}");
        if applied < LENGTH + 1 {
            assert_eq!(raft.deadline(), Some(Instant::ORIGIN), "there is more, at once");
            raft.handle_timeout(Instant::ORIGIN);
        }
    }
}

#[test]
fn unacknowledged_entries_are_resent_only_if_they_were_lost() {
    let mut leader = leader();
    let last = leader.raft.indexes().last;
    let accepted = |index| Body::AppendAccepted { index, commit: BIRTH.index };
    let alive =
        |context| Body::HeartbeatResponse { commit: BIRTH.index, context: Bytes::from_static(context) };
    let known = LogIndex::new(last.value() - 100);
    leader.receive(3, 2, accepted(known));
    leader.handle(Input::Unreachable(node(3)));
    leader.take_sent();
    leader.receive(3, 2, alive(b""));
    assert_eq!(entries(&leader.take_sent()), 100);

    for _ in 0..50 {
        leader.receive(3, 2, alive(b"a read"));
    }
    assert_eq!(leader.take_sent(), [], "they are on their way");
    // While clients read all the time, the periodic heartbeat carries a read, too.
    leader.time_out();
    leader.take_sent();
    for _ in 0..50 {
        leader.receive(3, 2, alive(b"a read"));
    }
    let asked = leader.take_sent();
    assert_matches!(&asked[..], [Message { body: Body::Append { previous, entries, .. }, .. }]
        if previous.index == known && entries.is_empty(),
        "one question, and not one for each read: {asked:?}");

    leader.receive(3, 2, accepted(known));
    assert_eq!(entries(&leader.take_sent()), 100, "what went before the question did not arrive");
    leader.receive(3, 2, accepted(last));
    assert_matches!(leader.take_sent()[..], [Message { body: Body::Heartbeat { .. }, .. }], "the commit");
    leader.receive(3, 2, alive(b""));
    assert_eq!(leader.take_sent(), [], "it has all");
}

#[test]
fn late_rejection_does_not_interrupt_the_appends_that_replace_its_own() {
    let mut leader = leader();
    let last = leader.raft.indexes().last.value();
    let accepted = |count| Body::AppendAccepted { index: LogIndex::new(last + count), commit: BIRTH.index };
    let rejected = |count| Body::AppendRejected {
        index: LogIndex::new(last + count),
        hint: at(last, 2),
        commit: BIRTH.index,
    };
    leader.receive(3, 2, accepted(0));
    for _ in 0..4 {
        leader.propose(1);
        leader.persist();
    }
    leader.take_sent();

    // The other appends overtake the first, and the follower's answers arrive out of order.
    leader.receive(3, 2, rejected(1));
    assert_eq!(entries(&leader.take_sent()), 4);
    leader.receive(3, 2, accepted(1));
    leader.take_sent();
    leader.receive(3, 2, rejected(2));
    leader.receive(3, 2, rejected(3));
    assert_eq!(entries(&leader.take_sent()), 0);
}
