//! Scenarios about processes, disks and nodes that are lost and return.

use super::stage::{LAG, Stage, WriteOutcome};
use crate::cluster::world::identities::node_id;

/// A node sends a fetch, then crashes and loses its disk. The fetch arrives late, and is ignored (KIP-903).
pub(super) fn late_fetch_of_a_lost_disk(stage: &mut Stage) {
    stage.write(1);
    stage.flow();
    stage.fetch(3);
    let late = stage.intercept(|packet| Stage::is_fetch_of(packet, 3));
    assert_eq!(late.len(), 1);
    stage.crash(3);
    stage.lose_disk(3, 0);
    stage.restart(3);
    stage.hear(1);
    assert_eq!(stage.in_sync(), [1, 2]);
    stage.arrive(late);
    assert!(stage.intercept(Stage::is_proposal).is_empty(), "another process said that");
    stage.pass(LAG);
    assert_eq!((stage.in_sync(), stage.end_of(3)), (vec![1, 2, 3], 1));
}

/// A node crashes and loses its disk while the proposal to add it to the ISR is in flight.
pub(super) fn session_ends_in_flight(stage: &mut Stage) {
    stage.write(1);
    stage.pass_without(LAG * 2, &[3]);
    stage.hear(3);
    let mut held = Vec::new();
    while held.is_empty() {
        stage.sync(3);
        stage.fetch(3);
        held = stage.arrive_all_but(Stage::is_proposal);
    }
    let before = stage.session(3);
    stage.crash(3);
    stage.lose_disk(3, 0);
    stage.restart(3);
    assert!(stage.session(3) > before);
    stage.arrive(held);
    assert_eq!(stage.in_sync(), [1, 2], "that was said of another process");
    stage.pass(LAG * 2);
    assert_eq!((stage.in_sync(), stage.end_of(3)), (vec![1, 2, 3], 1));
}

/// Only the leader is left in sync, and loses its disk. An eligible replica, which was in sync before, has all
/// acknowledged records.
pub(super) fn last_in_sync_loses_disk(stage: &mut Stage) {
    let kept = stage.write(1);
    stage.flow();
    let open = stage.write(1);
    stage.pass_without(LAG * 2, &[2, 3]);
    assert_eq!((stage.in_sync(), stage.outcome(open)), (vec![1], WriteOutcome::Ambiguous));
    stage.crash(1);
    stage.lose_disk(1, 0);
    stage.fence(1);
    assert!(matches!(stage.leader(), Some(2 | 3)), "who was eligible leads");
    stage.restart(1);
    stage.pass(LAG);
    assert_eq!((stage.values(1), stage.in_sync()), (vec![kept], vec![1, 2, 3]));
}

/// All replicas lose power, and the last one in sync also loses its disk. There is no leader until a replica returns
/// that has all acknowledged records.
pub(super) fn all_lose_power(stage: &mut Stage) {
    let kept = stage.write(1);
    stage.flow();
    for node in [2, 3, 1] {
        stage.crash(node);
        stage.fence(node);
    }
    stage.lose_disk(1, 0);
    stage.restart(1);
    assert_eq!(stage.leader(), None, "it lacks what was acknowledged");
    stage.restart(3);
    assert_eq!(stage.leader(), Some(3));
    stage.restart(2);
    stage.pass(LAG);
    assert_eq!(stage.values(1), [kept]);
}

/// No replica is left that has all records. There is no leader until an operator elects one, whatever records it
/// lacks.
pub(super) fn no_complete_replica_is_left(stage: &mut Stage) {
    for node in [1, 2, 3] {
        stage.crash(node);
        stage.fence(node);
        stage.lose_disk(node, 0);
    }
    for node in [1, 2, 3] {
        stage.restart(node);
    }
    let record = stage.record();
    assert_eq!((record.leader, record.in_sync.len(), record.eligible.len()), (None, 0, 0));
    stage.elect_uncleanly(2);
    assert!(stage.leader() == Some(2) && stage.record().is_recovering);
    stage.pass(LAG);
    assert!(!stage.record().is_recovering);
    assert_eq!(stage.in_sync(), [1, 2, 3]);
}

/// `min_in_sync` is lowered, so that one replica alone can commit. The others lack what it commits, so they are no
/// longer eligible.
pub(super) fn fewer_in_sync_needed(stage: &mut Stage) {
    stage.write(1);
    stage.flow();
    stage.fence(2);
    stage.fence(3);
    assert_eq!(stage.record().eligible, [node_id(3)]);
    stage.needs_in_sync(1);
    assert_eq!(stage.record().eligible.len(), 0);
    stage.hear(1);
    let written = stage.write(1);
    stage.flow_without(&[2, 3]);
    assert_eq!(stage.outcome(written), WriteOutcome::Written);
    stage.crash(1);
    stage.fence(1);
    stage.unfence(2);
    stage.unfence(3);
    assert_eq!(stage.leader(), None, "they lack it");
    stage.restart(1);
    assert_eq!(stage.leader(), Some(1));
    stage.needs_in_sync(2);
    stage.pass(LAG);
}

/// A node is removed from the replicas and added again while it receives no metadata. It is in sync only after it has
/// fetched from the current leader.
pub(super) fn removed_and_added(stage: &mut Stage) {
    stage.write(1);
    stage.flow();
    stage.deafen(3);
    stage.move_to(&[1, 2, 4]);
    stage.pass(LAG);
    assert_eq!(stage.replicas(), [1, 2, 4]);
    stage.write(1);
    stage.flow();
    stage.move_to(&[1, 2, 3]);
    stage.flow_without(&[3]);
    assert!(!stage.in_sync().contains(&3));
    stage.can_hear(3);
    stage.pass(LAG);
    assert_eq!((stage.replicas(), stage.in_sync()), (vec![1, 2, 3], vec![1, 2, 3]));
    assert_eq!(stage.values(3), stage.values(1));
}

/// The leader crashes during a reassignment. The reassignment continues, and the old logs are deleted when it is
/// done.
pub(super) fn leader_dies_while_moving(stage: &mut Stage) {
    let kept = stage.write(1);
    stage.flow();
    stage.move_to(&[3, 4, 5]);
    stage.flow_without(&[4, 5]);
    assert!(stage.has_replica(2));
    stage.crash(1);
    stage.fence(1);
    stage.pass(LAG * 2);
    assert_eq!((stage.replicas(), stage.in_sync()), (vec![3, 4, 5], vec![3, 4, 5]));
    assert!(!stage.has_replica(2), "its log is deleted");
    stage.restart(1);
    stage.flow();
    assert!(!stage.has_replica(1));
    assert_eq!(stage.values(5), [kept]);
}

/// The target of a reassignment crashes, and the reassignment is cancelled. The replicas are the same as before.
pub(super) fn target_dies(stage: &mut Stage) {
    stage.write(1);
    stage.flow();
    stage.move_to(&[1, 2, 4]);
    stage.flow_without(&[4]);
    stage.crash(4);
    stage.fence(4);
    let written = stage.write(1);
    stage.flow();
    assert_eq!(stage.outcome(written), WriteOutcome::Written);
    stage.take_back_move();
    stage.flow();
    assert_eq!((stage.replicas(), stage.in_sync()), (vec![1, 2, 3], vec![1, 2, 3]));
}

/// A reassignment removes the leader. Another replica leads in a later epoch, and what the old leader still appends
/// is not committed.
pub(super) fn move_drops_leader(stage: &mut Stage) {
    let kept = stage.write(1);
    stage.flow();
    let before = stage.record().leader_epoch;
    stage.move_to(&[2, 3, 4]);
    stage.hear(1);
    stage.flow_without(&[1]);
    stage.sync(1);
    stage.arrive_all();
    stage.deafen(1);
    stage.pass(LAG);
    assert_eq!(stage.replicas(), [2, 3, 4]);
    assert!(stage.record().leader_epoch > before && stage.leader() != Some(1));
    let vain = stage.write(1);
    stage.pass(LAG);
    assert_eq!(stage.outcome(vain), WriteOutcome::Open);
    stage.can_hear(1);
    stage.flow();
    assert_eq!(stage.outcome(vain), WriteOutcome::Ambiguous);
    assert!(!stage.has_replica(1));
    assert_eq!(stage.values(4), [kept]);
}

/// Each node shuts down and returns in turn, with a write each time. All writes are acknowledged.
pub(super) fn shut_down_in_turn(stage: &mut Stage) {
    let mut written = Vec::new();
    for node in [1, 2, 3] {
        stage.shut_down(node);
        stage.flow();
        let leader = stage.leader().expect("a leader");
        assert!(leader != node && stage.in_sync().len() == 2);
        let value = stage.write(leader);
        stage.flow();
        assert_eq!(stage.outcome(value), WriteOutcome::Written);
        written.push(value);
        stage.crash(node);
        stage.fence(node);
        stage.restart(node);
        stage.pass(LAG);
        assert_eq!(stage.in_sync(), [1, 2, 3]);
    }
    assert_eq!(stage.values(2), written);
}

/// A leader learns late that another node was leader in between. Fetches that followers sent before that no longer
/// count.
pub(super) fn skipped_views(stage: &mut Stage) {
    let first = stage.write(1);
    stage.sync(1);
    stage.fetch(2);
    let late = stage.intercept(|packet| Stage::is_fetch_of(packet, 2));
    stage.elect(2);
    stage.elect(1);
    for node in [1, 2, 3] {
        stage.hear(node);
    }
    stage.arrive(late);
    assert_eq!((stage.committed(1), stage.outcome(first)), (0, WriteOutcome::Open));
    stage.flow();
    assert_eq!(
        (stage.committed(1), stage.outcome(first)),
        (1, WriteOutcome::Written),
        "its producers wait on"
    );
}
