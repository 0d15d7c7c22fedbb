//! Scenarios about replication: lagging followers, lost proposals, elections and truncation.

use core::time::Duration;

use rivven_cluster::partition::replica::io::Acks;

use super::stage::{LAG, Stage, WriteOutcome};

/// Lets node 3 lag until it is removed from the ISR.
fn put_out_3(stage: &mut Stage) {
    stage.write(1);
    stage.pass_without(LAG * 2, &[3]);
    assert_eq!(stage.in_sync(), [1, 2]);
}

/// Lets node 3 catch up until the leader proposes to add it to the ISR. Returns the proposal, which is held back.
fn admit_3(stage: &mut Stage) -> Vec<super::stage::Packet> {
    for _ in 0..6 {
        stage.hear(3);
        stage.sync(3);
        stage.fetch(3);
        let held = stage.arrive_all_but(Stage::is_proposal);
        if !held.is_empty() {
            return held;
        }
    }
    panic!("it is not admitted");
}

/// The leader proposes to add node 3 to the ISR, and node 3 then stops fetching. Nothing is committed without node 3,
/// no matter when the proposal arrives.
pub(super) fn expansion_in_flight(stage: &mut Stage) {
    put_out_3(stage);
    let proposal = admit_3(stage);
    let before = stage.committed(1);
    let written = stage.write(1);
    stage.flow_without(&[3]);
    assert_eq!(
        (stage.outcome(written), stage.committed(1)),
        (WriteOutcome::Open, before),
        "it waits for node 3"
    );
    stage.arrive(proposal);
    assert_eq!(stage.in_sync(), [1, 2, 3]);
    stage.crash(1);
    stage.fence(1);
    stage.elect(3);
    stage.flow_without(&[1]);
    assert_eq!(stage.values(3).len(), 1, "a leader has what was committed, and need not have more");
    assert_eq!(stage.stats(2).cut, 1);
}

/// The leader's proposal to remove node 3 from the ISR is lost. Nothing is acknowledged until the leader has repeated
/// it and it was accepted.
pub(super) fn shrink_lost(stage: &mut Stage) {
    let written = stage.write(1);
    stage.flow_without(&[3]);
    stage.jump(LAG * 2);
    assert!(!stage.intercept(Stage::is_proposal).is_empty(), "it asks");
    stage.flow_without(&[3]);
    assert_eq!((stage.outcome(written), stage.in_sync()), (WriteOutcome::Open, vec![1, 2, 3]));
    stage.jump(LAG * 2);
    stage.flow_without(&[3]);
    assert_eq!((stage.outcome(written), stage.in_sync()), (WriteOutcome::Written, vec![1, 2]));
}

/// Node 3 is fenced while the proposal to add it is in flight, so the proposal is rejected. A second copy of it
/// arrives when node 3 is unfenced again. Node 3 counts as long as that copy may be accepted. The proposal that makes
/// it void arrives before or after it.
pub(super) fn refused_expansion_twice(stage: &mut Stage) {
    for is_void_first in [false, true] {
        put_out_3(stage);
        let proposal = admit_3(stage);
        stage.fence(3);
        stage.arrive(proposal.iter().cloned());
        let void = stage.arrive_all_but(Stage::is_proposal);
        assert!(!void.is_empty(), "what was refused is made void");
        stage.unfence(3);
        let written = stage.write(1);
        for node in [2, 1, 2] {
            stage.sync(node);
            stage.fetch(node);
            stage.arrive_all();
        }
        assert_eq!(stage.outcome(written), WriteOutcome::Open, "node 3 may still be admitted");
        let (first, second) = if is_void_first { (void, proposal) } else { (proposal, void) };
        stage.arrive(first.into_iter().chain(second));
        assert_eq!(stage.in_sync().contains(&3), !is_void_first);
        stage.pass(LAG);
        assert_eq!((stage.outcome(written), stage.in_sync()), (WriteOutcome::Written, vec![1, 2, 3]));
    }
}

/// A leader that does not learn that it was replaced commits nothing, and the records that it appends are truncated.
pub(super) fn leader_cut_off(stage: &mut Stage) {
    let kept = stage.write(1);
    stage.flow();
    stage.deafen(1);
    stage.fence(1);
    stage.flow();
    let vain = stage.write(1);
    let written = stage.write(2);
    stage.pass(LAG * 3);
    assert_eq!((stage.outcome(vain), stage.outcome(written)), (WriteOutcome::Open, WriteOutcome::Written));
    assert_eq!((stage.leader(), stage.in_sync()), (Some(2), vec![2, 3]));
    stage.can_hear(1);
    stage.unfence(1);
    stage.flow();
    assert_eq!(stage.outcome(vain), WriteOutcome::Ambiguous);
    assert_eq!((stage.values(1), stage.stats(1).cut), (vec![kept, written], 1));
}

/// A leader that cannot reach one follower continues without it after the lag timeout.
pub(super) fn follower_cut_off(stage: &mut Stage) {
    stage.cut(1, 3);
    let written = stage.write(1);
    stage.flow();
    assert_eq!(stage.outcome(written), WriteOutcome::Open);
    stage.pass(LAG * 2);
    assert_eq!((stage.outcome(written), stage.in_sync()), (WriteOutcome::Written, vec![1, 2]));
    stage.join();
    stage.pass(LAG);
    assert_eq!(stage.in_sync(), [1, 2, 3]);
}

/// Some leader epochs have no record. The logs can still be compared, and are truncated once.
pub(super) fn elections_without_writes(stage: &mut Stage) {
    let kept = stage.write(1);
    stage.flow();
    let vain = stage.write_with(1, Acks::Leader);
    stage.sync(1);
    assert_eq!(stage.outcome(vain), WriteOutcome::Written, "the leader alone was enough");
    for node in [2, 3, 2] {
        stage.elect(node);
        stage.hear(2);
        stage.hear(3);
    }
    let written = stage.write(2);
    stage.flow();
    assert_eq!(stage.outcome(written), WriteOutcome::Written);
    for node in [1, 2, 3] {
        assert_eq!(stage.values(node), [kept, written]);
        assert_eq!((stage.stats(node).cut, stage.stats(node).answers_malformed), (u64::from(node == 1), 0));
    }
}

/// A new leader does not know the latest high watermark. A follower that has no more than the records below the known
/// one is not added to the ISR yet.
pub(super) fn old_watermark(stage: &mut Stage) {
    stage.write(1);
    stage.flow();
    stage.fence(3);
    stage.flow();
    let second = stage.write(1);
    stage.flow();
    assert_eq!((stage.outcome(second), stage.end_of(3)), (WriteOutcome::Written, 2));
    // Node 2 has the third record, and reports it. The answer to that fetch does not arrive.
    let third = stage.write(1);
    stage.sync(1);
    stage.fetch(2);
    stage.arrive_all();
    stage.sync(2);
    stage.fetch(2);
    stage.arrive_all_but(Stage::is_answer);
    assert_eq!((stage.outcome(third), stage.committed(1), stage.committed(2)), (WriteOutcome::Written, 3, 2));
    stage.unfence(3);
    stage.crash(1);
    stage.fence(1);
    stage.hear(2);
    stage.hear(3);
    assert_eq!((stage.leader(), stage.end_of(3)), (Some(2), stage.committed(2)));
    stage.fetch(3);
    let held = stage.arrive_all_but(|packet| Stage::is_answer(packet) || Stage::is_proposal(packet));
    assert!(!held.iter().any(Stage::is_proposal), "node 3 lacks what node 1 has committed");
    stage.arrive(held);
    stage.flow_without(&[1]);
    assert_eq!((stage.in_sync(), stage.committed(2)), (vec![2, 3], 3));
}

/// Nothing is written while too few replicas are in sync. A record that was appended just before is committed once,
/// or not at all.
pub(super) fn too_few_in_sync(stage: &mut Stage) {
    stage.fence(2);
    stage.fence(3);
    stage.hear(1);
    let refused = stage.write(1);
    assert_eq!((stage.outcome(refused), stage.end_of(1)), (WriteOutcome::Refused, 0));
    stage.unfence(2);
    stage.unfence(3);
    stage.pass(LAG);
    let open = stage.write(1);
    stage.fence(2);
    stage.fence(3);
    stage.hear(1);
    assert_eq!((stage.outcome(open), stage.end_of(1)), (WriteOutcome::Ambiguous, 1));
    stage.unfence(2);
    stage.unfence(3);
    stage.pass(LAG);
    assert_eq!((stage.values(1), stage.committed(1)), (vec![open], 1));
}

/// A record that only the leader acknowledged is lost with the leader. No consumer has read it.
pub(super) fn leader_only_write(stage: &mut Stage) {
    let lost = stage.write_with(1, Acks::Leader);
    stage.sync(1);
    assert_eq!((stage.outcome(lost), stage.committed(1)), (WriteOutcome::Written, 0));
    stage.crash(1);
    stage.fence(1);
    stage.flow_without(&[1]);
    let written = stage.write(2);
    stage.flow_without(&[1]);
    stage.restart(1);
    stage.pass(LAG);
    assert_eq!((stage.values(1), stage.outcome(written)), (vec![written], WriteOutcome::Written));
}

/// While nothing can be committed, every replica has all committed records. A replica that does not keep up must not
/// be added to the ISR because of that, only to be removed again, over and over (KAFKA-19996).
pub(super) fn frozen_watermark(stage: &mut Stage) {
    stage.fence(2);
    stage.fence(3);
    stage.hear(1);
    stage.write_with(1, Acks::Leader);
    stage.sync(1);
    stage.unfence(2);
    stage.hear(1);
    stage.hear(2);
    stage.jump(LAG * 2);
    for _ in 0..20 {
        stage.jump(LAG / 2);
        stage.fetch(2);
        let held = stage.arrive_all_but(|packet| Stage::is_answer(packet) || Stage::is_proposal(packet));
        assert!(!held.iter().any(Stage::is_proposal), "it is not admitted");
    }
    stage.flow();
    assert_eq!(stage.in_sync(), [1, 2]);
}

/// The leader has trimmed the records that a follower lacks. The follower restarts its log at the start of the
/// leader's log.
pub(super) fn log_begins_behind_follower(stage: &mut Stage) {
    put_out_3(stage);
    stage.write(1);
    stage.write(1);
    stage.flow_without(&[3]);
    stage.trim(1, 2);
    stage.flow_without(&[3]);
    assert_eq!((stage.start_of(1), stage.start_of(2), stage.end_of(3)), (2, 2, 0));
    stage.pass(LAG);
    assert_eq!((stage.start_of(3), stage.committed(3), stage.stats(3).restarted), (2, 3, 1));
    assert_eq!(stage.in_sync(), [1, 2, 3]);
}

/// The clock jumps by an hour. A follower that has all records does not lag.
pub(super) fn clock_jumps(stage: &mut Stage) {
    stage.write(1);
    stage.flow();
    stage.jump(Duration::from_secs(3600));
    stage.flow();
    assert_eq!((stage.in_sync(), stage.stats(1).put_out), (vec![1, 2, 3], 0));
}

/// A new leader appends a record before any follower could fetch from it. No follower lags because of that.
pub(super) fn first_write(stage: &mut Stage) {
    stage.write(1);
    stage.flow();
    stage.jump(LAG * 10);
    stage.elect(2);
    stage.hear(2);
    let written = stage.write(2);
    stage.jump(LAG / 2 - Duration::from_millis(50));
    assert!(stage.intercept(Stage::is_proposal).is_empty(), "no replica is dropped from the ISR");
    stage.flow();
    assert_eq!((stage.outcome(written), stage.stats(2).put_out), (WriteOutcome::Written, 0));
}

/// A follower never fetches from a new leader. It leaves the ISR before a call with the default timeout fails.
pub(super) fn silent_after_election(stage: &mut Stage) {
    stage.write(1);
    stage.flow();
    stage.elect(2);
    stage.hear(2);
    let written = stage.write(2);
    stage.pass_without(LAG * 3 / 4, &[3]);
    assert_eq!((stage.in_sync(), stage.outcome(written)), (vec![1, 2], WriteOutcome::Written));
}
