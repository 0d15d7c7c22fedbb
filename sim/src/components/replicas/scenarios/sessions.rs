//! Scenarios about restarts, lost disks and reassignments.
//!
//! Numbers that are passed to the fixture are node IDs. At the start, node 1 leads, the nodes 2 and 3 follow, and the nodes 4 and
//! 5 have no replica. `min_in_sync` is 2. A write returns the unique value of its record.
//!
//! Nodes work only when the scenario lets them. To *settle*, they apply metadata, sync and fetch for some rounds, in which no time
//! passes. As in Kafka, the controller *fences* a node that it considers down, which removes the node from the ISR.

use super::fixture::{Fixture, REPLICA_LAG_MAX, WriteOutcome};
use crate::cluster::world::identities::node_id;

/// A node sends a fetch, then crashes and loses its disk. The fetch arrives late, and is ignored, because it is from the node's
/// previous process (KIP-903).
pub(super) fn late_fetch_of_a_lost_disk(fixture: &mut Fixture) {
    fixture.write_to(1);
    fixture.settle();
    fixture.send_fetch_from(3);
    let late_fetches = fixture.intercept(|packet| Fixture::is_fetch_from(packet, 3));
    assert_eq!(late_fetches.len(), 1);
    fixture.crash(3);
    fixture.lose_disk(3);
    fixture.restart(3);
    fixture.apply_metadata(1);
    assert_eq!(fixture.isr(), [1, 2]);
    fixture.deliver(late_fetches);
    assert!(fixture.intercept(Fixture::is_isr_proposal).is_empty(), "another process said that");
    fixture.run_for(REPLICA_LAG_MAX);
    assert_eq!(fixture.isr(), [1, 2, 3]);
    assert_eq!(fixture.log_end(3), 1);
}

/// A node crashes and loses its disk while the proposal to add it to the ISR is in flight. The proposal is rejected, because it
/// has the epoch of the node's previous process.
pub(super) fn restart_during_isr_expansion(fixture: &mut Fixture) {
    fixture.write_to(1);
    // Node 3 drops out of the ISR, and then catches up.
    fixture.run_with_idle_nodes_for(REPLICA_LAG_MAX * 2, &[3]);
    fixture.apply_metadata(3);
    let mut held_proposals = Vec::new();
    while held_proposals.is_empty() {
        fixture.sync_log(3);
        fixture.send_fetch_from(3);
        held_proposals = fixture.deliver_all_except(Fixture::is_isr_proposal);
    }
    let old_node_epoch = fixture.node_epoch(3);
    fixture.crash(3);
    fixture.lose_disk(3);
    fixture.restart(3);
    assert!(fixture.node_epoch(3) > old_node_epoch);
    fixture.deliver(held_proposals);
    assert_eq!(fixture.isr(), [1, 2], "that was said of another process");
    fixture.run_for(REPLICA_LAG_MAX * 2);
    assert_eq!(fixture.isr(), [1, 2, 3]);
    assert_eq!(fixture.log_end(3), 1);
}

/// Only the leader is left in sync, and loses its disk. An eligible leader replica (KIP-966), which was in sync before, has all
/// acknowledged records.
pub(super) fn last_in_sync_loses_disk(fixture: &mut Fixture) {
    let committed_value = fixture.write_to(1);
    fixture.settle();
    let ambiguous_value = fixture.write_to(1);
    fixture.run_with_idle_nodes_for(REPLICA_LAG_MAX * 2, &[2, 3]);
    assert_eq!(fixture.isr(), [1]);
    assert_eq!(fixture.write_outcome(ambiguous_value), WriteOutcome::Ambiguous);
    fixture.crash(1);
    fixture.lose_disk(1);
    fixture.fence(1);
    assert!(matches!(fixture.leader(), Some(2 | 3)), "who was eligible leads");
    fixture.restart(1);
    fixture.run_for(REPLICA_LAG_MAX);
    assert_eq!(fixture.log_values(1), [committed_value]);
    assert_eq!(fixture.isr(), [1, 2, 3]);
}

/// All replicas lose power, and the last one in sync also loses its disk. There is no leader until a replica returns
/// that has all acknowledged records.
pub(super) fn all_lose_power(fixture: &mut Fixture) {
    let committed_value = fixture.write_to(1);
    fixture.settle();
    // The loss of node 3 takes the ISR below its minimum size, so node 3 stays eligible to lead. Node 2 drops out before that.
    for node in [2, 3, 1] {
        fixture.crash(node);
        fixture.fence(node);
    }
    fixture.lose_disk(1);
    fixture.restart(1);
    assert_eq!(fixture.leader(), None, "it lacks what was acknowledged");
    fixture.restart(3);
    assert_eq!(fixture.leader(), Some(3));
    fixture.restart(2);
    fixture.run_for(REPLICA_LAG_MAX);
    assert_eq!(fixture.log_values(1), [committed_value]);
}

/// No replica is left that has all records. There is no leader until an operator elects one, whatever records it
/// lacks.
pub(super) fn no_complete_replica_is_left(fixture: &mut Fixture) {
    for node in [1, 2, 3] {
        fixture.crash(node);
        fixture.fence(node);
        fixture.lose_disk(node);
    }
    for node in [1, 2, 3] {
        fixture.restart(node);
    }
    let partition = fixture.partition_metadata();
    assert_eq!(partition.leader, None);
    assert!(partition.in_sync.is_empty());
    assert!(partition.eligible.is_empty());
    fixture.elect_uncleanly(2);
    assert_eq!(fixture.leader(), Some(2));
    assert!(fixture.partition_metadata().is_recovering);
    fixture.run_for(REPLICA_LAG_MAX);
    assert!(!fixture.partition_metadata().is_recovering);
    assert_eq!(fixture.isr(), [1, 2, 3]);
}

/// `min_in_sync` is lowered, so that one replica alone can commit. The others lack what it commits, so they are no
/// longer eligible.
pub(super) fn lowered_min_in_sync(fixture: &mut Fixture) {
    fixture.write_to(1);
    fixture.settle();
    fixture.fence(2);
    fixture.fence(3);
    // Nothing was committed after node 3 left, because the ISR was then too small. So node 3 has all committed records.
    assert_eq!(fixture.partition_metadata().eligible, [node_id(3)]);
    fixture.set_min_in_sync(1);
    assert!(fixture.partition_metadata().eligible.is_empty());
    fixture.apply_metadata(1);
    let value = fixture.write_to(1);
    fixture.settle_with_idle_nodes(&[2, 3]);
    assert_eq!(fixture.write_outcome(value), WriteOutcome::Acknowledged);
    fixture.crash(1);
    fixture.fence(1);
    fixture.unfence(2);
    fixture.unfence(3);
    assert_eq!(fixture.leader(), None, "they lack it");
    fixture.restart(1);
    assert_eq!(fixture.leader(), Some(1));
    fixture.set_min_in_sync(2);
    fixture.run_for(REPLICA_LAG_MAX);
}

/// A node is removed from the replicas and added again while it receives no metadata. It is in sync only after it has
/// fetched from the current leader.
pub(super) fn replica_removed_and_added(fixture: &mut Fixture) {
    fixture.write_to(1);
    fixture.settle();
    fixture.cut_off_metadata(3);
    fixture.reassign_to(&[1, 2, 4]);
    fixture.run_for(REPLICA_LAG_MAX);
    assert_eq!(fixture.replicas(), [1, 2, 4]);
    fixture.write_to(1);
    fixture.settle();
    fixture.reassign_to(&[1, 2, 3]);
    fixture.settle_with_idle_nodes(&[3]);
    assert!(!fixture.isr().contains(&3));
    fixture.restore_metadata(3);
    fixture.run_for(REPLICA_LAG_MAX);
    assert_eq!(fixture.replicas(), [1, 2, 3]);
    assert_eq!(fixture.isr(), [1, 2, 3]);
    assert_eq!(fixture.log_values(3), fixture.log_values(1));
}

/// The leader crashes during a reassignment. The reassignment continues, and the old logs are deleted when it is
/// done.
pub(super) fn leader_crashes_during_reassignment(fixture: &mut Fixture) {
    let committed_value = fixture.write_to(1);
    fixture.settle();
    fixture.reassign_to(&[3, 4, 5]);
    fixture.settle_with_idle_nodes(&[4, 5]);
    assert!(fixture.has_replica(2));
    fixture.crash(1);
    fixture.fence(1);
    fixture.run_for(REPLICA_LAG_MAX * 2);
    assert_eq!(fixture.replicas(), [3, 4, 5]);
    assert_eq!(fixture.isr(), [3, 4, 5]);
    assert!(!fixture.has_replica(2), "its log is deleted");
    fixture.restart(1);
    fixture.settle();
    assert!(!fixture.has_replica(1));
    assert_eq!(fixture.log_values(5), [committed_value]);
}

/// The target of a reassignment crashes, and the reassignment is cancelled. The replicas are the same as before.
pub(super) fn reassignment_target_crashes(fixture: &mut Fixture) {
    fixture.write_to(1);
    fixture.settle();
    fixture.reassign_to(&[1, 2, 4]);
    fixture.settle_with_idle_nodes(&[4]);
    fixture.crash(4);
    fixture.fence(4);
    let value = fixture.write_to(1);
    fixture.settle();
    assert_eq!(fixture.write_outcome(value), WriteOutcome::Acknowledged);
    fixture.cancel_reassignment();
    fixture.settle();
    assert_eq!(fixture.replicas(), [1, 2, 3]);
    assert_eq!(fixture.isr(), [1, 2, 3]);
}

/// A reassignment removes the leader. Another replica leads in a later epoch, and what the old leader still appends
/// is not committed.
pub(super) fn reassignment_removes_leader(fixture: &mut Fixture) {
    let committed_value = fixture.write_to(1);
    fixture.settle();
    let old_leader_epoch = fixture.partition_metadata().leader_epoch;
    // Node 1 learns that the reassignment has begun, but not that it completes.
    fixture.reassign_to(&[2, 3, 4]);
    fixture.apply_metadata(1);
    fixture.settle_with_idle_nodes(&[1]);
    fixture.sync_log(1);
    fixture.deliver_all();
    fixture.cut_off_metadata(1);
    fixture.run_for(REPLICA_LAG_MAX);
    assert_eq!(fixture.replicas(), [2, 3, 4]);
    assert!(fixture.partition_metadata().leader_epoch > old_leader_epoch);
    assert_ne!(fixture.leader(), Some(1));
    let uncommitted_value = fixture.write_to(1);
    fixture.run_for(REPLICA_LAG_MAX);
    assert_eq!(fixture.write_outcome(uncommitted_value), WriteOutcome::Pending);
    fixture.restore_metadata(1);
    fixture.settle();
    assert_eq!(fixture.write_outcome(uncommitted_value), WriteOutcome::Ambiguous);
    assert!(!fixture.has_replica(1));
    assert_eq!(fixture.log_values(4), [committed_value]);
}

/// Each node shuts down and returns in turn, with a write each time. All writes are acknowledged.
pub(super) fn rolling_restart(fixture: &mut Fixture) {
    let mut values = Vec::new();
    for node in [1, 2, 3] {
        fixture.begin_shutdown(node);
        fixture.settle();
        let leader = fixture.leader().expect("a leader");
        assert_ne!(leader, node);
        assert_eq!(fixture.isr().len(), 2);
        let value = fixture.write_to(leader);
        fixture.settle();
        assert_eq!(fixture.write_outcome(value), WriteOutcome::Acknowledged);
        values.push(value);
        fixture.crash(node);
        fixture.fence(node);
        fixture.restart(node);
        fixture.run_for(REPLICA_LAG_MAX);
        assert_eq!(fixture.isr(), [1, 2, 3]);
    }
    assert_eq!(fixture.log_values(2), values);
}

/// Node 1 loses the leadership and regains it, and applies both changes at once. A fetch from its first leader epoch no longer
/// advances the high watermark.
pub(super) fn leader_skips_metadata(fixture: &mut Fixture) {
    let value = fixture.write_to(1);
    fixture.sync_log(1);
    fixture.send_fetch_from(2);
    let late_fetches = fixture.intercept(|packet| Fixture::is_fetch_from(packet, 2));
    fixture.elect(2);
    fixture.elect(1);
    for node in [1, 2, 3] {
        fixture.apply_metadata(node);
    }
    fixture.deliver(late_fetches);
    assert_eq!(fixture.high_watermark(1), 0);
    assert_eq!(fixture.write_outcome(value), WriteOutcome::Pending);
    fixture.settle();
    assert_eq!(fixture.high_watermark(1), 1);
    // The write has stayed pending, because node 1 never saw that it had lost the leadership.
    assert_eq!(fixture.write_outcome(value), WriteOutcome::Acknowledged, "its producers wait on");
}
